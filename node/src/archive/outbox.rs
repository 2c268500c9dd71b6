//! Uploads a file to the store, however large it is and however long that takes.
//!
//! A small file is sent as a whole. Others are sent in parts, of which stores take 10,000: the size of a part follows
//! from the expected size of the file, and all but the last are equal, as some stores demand. A part that fails is
//! repeated alone.

use super::ArchiveError;
use super::client::{StoreClient, Uploads};
use super::patience::StoreTimeouts;
use super::unfinished::{Note, OpenUpload, OpenUploads};
use object_store::multipart::PartId;
use object_store::path::Path;
use object_store::{Attributes, Error, ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

const MIB: u64 = 1 << 20;
/// Size of a part, at least.
const PART: u64 = 8 * MIB;
/// Parts that a file should have at most. Stores take some more, for one that gets larger than expected.
const PARTS: u64 = 9_000;
/// Parts on their way at once, of all files, in MiB; a larger one goes alone.
const ON_THE_WAY: u32 = 64;
/// Limit for a store to combine the parts, which takes minutes for a large file.
const COMPLETE: Duration = Duration::from_secs(900);
/// Limit for aborting a failed upload; the node tries again later.
const ABORT: Duration = Duration::from_secs(10);

/// State that all uploads to a store share.
#[derive(Clone, Debug)]
pub(super) struct Outbox {
    url: String,
    store: Arc<dyn Uploads>,
    room: Arc<Semaphore>,
    pub(super) patience: StoreTimeouts,
    /// The uploads that this node has begun.
    pub(super) unfinished: Option<OpenUploads>,
}

fn part_size(expected: u64) -> usize {
    expected.div_ceil(PARTS).next_multiple_of(MIB).max(PART) as usize
}

impl Outbox {
    pub(super) fn new(url: &str, client: &StoreClient) -> Outbox {
        Outbox {
            url: url.to_owned(),
            store: client.uploads.clone(),
            room: Arc::new(Semaphore::new(ON_THE_WAY as usize)),
            patience: StoreTimeouts::default(),
            unfinished: None,
        }
    }

    /// Begins a file of about so many bytes.
    pub(super) fn send(&self, path: Path, attributes: Attributes, expected: u64) -> Sending {
        let (outbox, part_size) = (self.clone(), part_size(expected));
        Sending { outbox, path, attributes, part_size, buffer: Vec::new(), parts: None }
    }

    /// Makes the store remove the parts of a file.
    pub(super) async fn abort(&self, path: &Path, upload: &String) -> Result<(), ArchiveError> {
        match timeout(ABORT, self.store.abort_multipart(path, upload)).await {
            Ok(Ok(()) | Err(Error::NotFound { .. })) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(ArchiveError::Node("the store timed out".into())),
        }
    }
}

/// A file that is being uploaded to a store.
#[derive(Debug)]
pub(crate) struct Sending {
    outbox: Outbox,
    path: Path,
    attributes: Attributes,
    part_size: usize,
    /// Bytes that weren't sent yet.
    buffer: Vec<u8>,
    /// Its upload in parts, if it has one.
    parts: Option<InParts>,
}

/// A file that goes in parts.
#[derive(Debug)]
struct InParts {
    upload: String,
    note: Option<Note>,
    /// Bytes that were sent, and the number of parts.
    bytes: u64,
    count: usize,
    on_the_way: JoinSet<object_store::Result<(usize, PartId)>>,
    there: BTreeMap<usize, PartId>,
}

impl InParts {
    fn arrived(
        &mut self,
        part: Result<object_store::Result<(usize, PartId)>, JoinError>,
    ) -> object_store::Result<()> {
        let (number, id) = part.map_err(|source| Error::JoinError { source })??;
        self.there.insert(number, id);
        Ok(())
    }
}

impl Sending {
    pub(super) async fn put(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        let done = self.buffer(bytes).await;
        self.settle(done, false).await
    }

    /// Completes the file.
    pub(super) async fn finish(mut self) -> Result<(), ArchiveError> {
        let done = self.send_rest().await;
        self.settle(done, true).await
    }

    async fn buffer(&mut self, mut bytes: &[u8]) -> object_store::Result<()> {
        while !bytes.is_empty() {
            // The last part is sent by the end of the file.
            if self.buffer.len() == self.part_size {
                self.send_part().await?;
                self.buffer.reserve_exact(self.part_size);
            }
            let room = self.part_size - self.buffer.len();
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.buffer.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    async fn send_part(&mut self) -> object_store::Result<()> {
        let (outbox, path) = (self.outbox.clone(), self.path.clone());
        let payload = PutPayload::from(std::mem::take(&mut self.buffer));
        let parts = match self.parts.take() {
            Some(parts) => parts,
            None => self.begin().await?,
        };
        let parts = self.parts.insert(parts);
        while let Some(part) = parts.on_the_way.try_join_next() {
            parts.arrived(part)?;
        }
        let bytes = payload.content_length();
        let mib = (bytes as u64).div_ceil(MIB) as u32;
        let room = outbox.room.clone().acquire_many_owned(mib.min(ON_THE_WAY)).await;
        let (number, upload) = (parts.count, parts.upload.clone());
        parts.count += 1;
        parts.bytes += bytes as u64;
        parts.on_the_way.spawn(async move {
            let put = || outbox.store.put_part(&path, &upload, number, payload.clone());
            let part = outbox.patience.repeat(bytes, put).await;
            drop(room);
            Ok((number, part?))
        });
        Ok(())
    }

    async fn begin(&self) -> object_store::Result<InParts> {
        let Outbox { url, store, patience, unfinished, .. } = &self.outbox;
        let options = || PutMultipartOptions::from(self.attributes.clone());
        let begun = patience.repeat(0, || store.create_multipart_opts(&self.path, options())).await;
        let upload = match begun {
            // Azure takes no metadata with parts, so the file's time is that of its last change.
            Err(Error::NotSupported { .. }) => {
                patience.repeat(0, || store.create_multipart(&self.path)).await?
            }
            begun => begun?,
        };
        let begun = OpenUpload { archive: url.clone(), path: self.path.to_string(), upload: upload.clone() };
        let unfinished = unfinished.as_ref().filter(|_| !upload.is_empty());
        let note = unfinished.and_then(|unfinished| unfinished.note(&begun));
        let (on_the_way, there) = (JoinSet::new(), BTreeMap::new());
        Ok(InParts { upload, note, bytes: 0, count: 0, on_the_way, there })
    }

    async fn send_rest(&mut self) -> object_store::Result<()> {
        let Outbox { store, patience, .. } = &self.outbox.clone();
        if self.parts.is_none() {
            let payload = PutPayload::from(std::mem::take(&mut self.buffer));
            let put = || {
                let options = PutOptions { attributes: self.attributes.clone(), ..PutOptions::default() };
                store.put_opts(&self.path, payload.clone(), options)
            };
            return patience.repeat(payload.content_length(), put).await.map(drop);
        }
        self.send_part().await?;
        let Some(parts) = &mut self.parts else { return Ok(()) };
        while let Some(part) = parts.on_the_way.join_next().await {
            parts.arrived(part)?;
        }
        let ids: Vec<PartId> = parts.there.values().cloned().collect();
        let complete = || store.complete_multipart(&self.path, &parts.upload, ids.clone());
        match patience.repeat_within(COMPLETE, 0, complete).await {
            Ok(_) => Ok(()),
            // The answer to an earlier attempt may have been lost.
            Err(lost @ Error::NotFound { .. }) => match patience.repeat(0, || store.head(&self.path)).await {
                Ok(file) if file.size == parts.bytes => Ok(()),
                _ => Err(lost),
            },
            Err(error) => Err(error),
        }
    }

    /// Aborts the upload if its last step, `done`, has failed.
    async fn settle(&mut self, done: object_store::Result<()>, is_end: bool) -> Result<(), ArchiveError> {
        if done.is_ok() && !is_end {
            return Ok(());
        }
        let Some(mut parts) = self.parts.take() else { return Ok(done?) };
        parts.on_the_way.shutdown().await;
        let is_gone = match &done {
            Ok(()) => true,
            Err(_) => self.outbox.abort(&self.path, &parts.upload).await.is_ok(),
        };
        if let Some(note) = parts.note.filter(|_| is_gone) {
            note.remove();
        }
        let lost = |error| match error {
            Error::NotFound { .. } => {
                let why = format!("{}: the store has lost the uploaded parts", self.path);
                ArchiveError::Node(why)
            }
            error => error.into(),
        };
        done.map_err(lost)
    }
}

#[cfg(test)]
mod tests {
    use super::super::client::Dialect;
    use super::*;
    use object_store::Attribute;
    use object_store::azure::MicrosoftAzureBuilder;

    #[test]
    fn ten_thousand_parts_have_the_largest_file() {
        let tib = 1 << 40;
        for (expected, size) in [(0, PART), (PART * PARTS, PART), (100 << 30, 12 * MIB), (5 * tib, 583 * MIB)]
        {
            let found = part_size(expected) as u64;
            assert_eq!(found, size, "{expected}");
            assert!(expected + expected / 10 <= 10_000 * found, "{expected}: some may be added");
        }
    }

    /// It refuses attributes with parts, and every large file with them. No request is sent here.
    #[tokio::test]
    async fn a_large_file_begins_on_azure() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = MicrosoftAzureBuilder::new().with_container_name("c").with_use_emulator(true);
        let outbox = Outbox::new("", &StoreClient::new(Dialect::Azure, |_| builder.clone().build()).unwrap());
        let time = [(Attribute::Metadata("litestreamtimestamp".into()), "now")];
        let sending = outbox.send(Path::from("a"), Attributes::from_iter(time), 0);
        assert_eq!(sending.begin().await.unwrap().count, 0);
    }

    #[tokio::test]
    async fn a_file_arrives_as_it_was_sent() {
        let client = StoreClient::in_memory();
        let outbox = Outbox::new("", &client);
        for size in [0, 1, PART, PART + 1, 3 * PART - 5] {
            let whole: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            let mut sending = outbox.send(Path::from("a"), Attributes::default(), 0);
            for piece in whole.chunks(3 << 20) {
                sending.put(piece).await.unwrap();
            }
            sending.finish().await.unwrap();
            let found = client.store.get(&Path::from("a")).await.unwrap().bytes().await.unwrap();
            assert!(found == whole, "{size}");
        }
    }
}
