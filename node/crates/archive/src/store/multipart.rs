//! Uploads a file of any size to an object store, without an overall timeout.
//!
//! A small file takes one request; larger files use a multipart upload. Stores accept at most 10,000 parts, so the part
//! size follows from the file's expected size. All parts but the last have the same size, as some stores require. A
//! failed part is retried on its own.

use super::client::{StoreClient, UploadStore};
use super::open_uploads::{OpenUpload, OpenUploads, UploadMarker};
use super::retry::{Retrier, lacks_parts};
use crate::{ArchiveError, StoreTimeout};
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
/// The minimum size of a part.
const MIN_PART_BYTES: u64 = 8 * MIB;
/// The planned maximum number of parts per file. It leaves a margin for a file that gets larger than expected.
const MAX_PARTS: u64 = 9_000;
/// The maximum total size of the parts in flight, across all files. A larger part is sent alone.
const MAX_IN_FLIGHT_MIB: u32 = 64;
/// Timeout for a store to combine the parts, which takes minutes for a large file.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for aborting a failed upload; the node retries later.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// State that all uploads to a store share.
#[derive(Clone, Debug)]
pub(super) struct UploadClient {
    url: String,
    store: Arc<dyn UploadStore>,
    completions: Arc<dyn UploadStore>,
    permits: Arc<Semaphore>,
    pub(super) retrier: Retrier,
    /// The multipart uploads that this node has started.
    pub(super) unfinished: Option<OpenUploads>,
}

fn part_size(expected: u64) -> usize {
    expected.div_ceil(MAX_PARTS).next_multiple_of(MIB).max(MIN_PART_BYTES) as usize
}

impl UploadClient {
    pub(super) fn new(url: &str, client: &StoreClient) -> UploadClient {
        UploadClient {
            url: url.to_owned(),
            store: client.uploads.clone(),
            completions: client.completions.clone(),
            permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT_MIB as usize)),
            retrier: Retrier::default(),
            unfinished: None,
        }
    }

    /// Starts a file of about `expected` bytes.
    pub(super) fn begin_upload(&self, path: Path, attributes: Attributes, expected: u64) -> StoreUpload {
        let (uploads, part_size) = (self.clone(), part_size(expected));
        StoreUpload { uploads, path, attributes, part_size, buffer: Vec::new(), parts: None }
    }

    /// Aborts a multipart upload, so that the store removes its parts.
    pub(super) async fn abort(&self, path: &Path, upload: &String) -> Result<(), ArchiveError> {
        match timeout(ABORT_TIMEOUT, self.store.abort_multipart(path, upload)).await {
            Ok(Ok(()) | Err(Error::NotFound { .. })) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(StoreTimeout::Abort.into()),
        }
    }
}

/// A file that is being uploaded to a store.
#[derive(Debug)]
pub(super) struct StoreUpload {
    uploads: UploadClient,
    path: Path,
    attributes: Attributes,
    part_size: usize,
    /// Bytes that weren't sent yet.
    buffer: Vec<u8>,
    /// The multipart upload, once it has started.
    parts: Option<Multipart>,
}

/// A running multipart upload.
#[derive(Debug)]
struct Multipart {
    upload: String,
    marker: Option<UploadMarker>,
    /// The number of bytes and of parts sent so far.
    bytes: u64,
    count: usize,
    in_flight: JoinSet<object_store::Result<(usize, PartId)>>,
    uploaded: BTreeMap<usize, PartId>,
}

impl Multipart {
    fn record_part(
        &mut self,
        part: Result<object_store::Result<(usize, PartId)>, JoinError>,
    ) -> object_store::Result<()> {
        let (number, id) = part.map_err(|source| Error::JoinError { source })??;
        self.uploaded.insert(number, id);
        Ok(())
    }
}

impl StoreUpload {
    pub(super) async fn put(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        let done = self.buffer(bytes).await;
        self.clean_up(done, false).await
    }

    /// Completes the file.
    pub(super) async fn finish(mut self) -> Result<(), ArchiveError> {
        let done = self.send_remainder().await;
        self.clean_up(done, true).await
    }

    async fn buffer(&mut self, mut bytes: &[u8]) -> object_store::Result<()> {
        while !bytes.is_empty() {
            // Send a full buffer only when more bytes follow: `finish` sends the last part.
            if self.buffer.len() == self.part_size {
                self.send_part().await?;
                self.buffer.reserve_exact(self.part_size);
            }
            let free = self.part_size - self.buffer.len();
            let (now, later) = bytes.split_at(free.min(bytes.len()));
            self.buffer.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    async fn send_part(&mut self) -> object_store::Result<()> {
        let (uploads, path) = (self.uploads.clone(), self.path.clone());
        let payload = PutPayload::from(std::mem::take(&mut self.buffer));
        let parts = match self.parts.take() {
            Some(parts) => parts,
            None => self.begin().await?,
        };
        let parts = self.parts.insert(parts);
        while let Some(part) = parts.in_flight.try_join_next() {
            parts.record_part(part)?;
        }
        let bytes = payload.content_length();
        let mib = (bytes as u64).div_ceil(MIB) as u32;
        let permit = uploads.permits.clone().acquire_many_owned(mib.min(MAX_IN_FLIGHT_MIB)).await;
        let (number, upload) = (parts.count, parts.upload.clone());
        parts.count += 1;
        parts.bytes += bytes as u64;
        parts.in_flight.spawn(async move {
            let put = || uploads.store.put_part(&path, &upload, number, payload.clone());
            let part = uploads.retrier.retry(bytes, put).await;
            drop(permit);
            Ok((number, part?))
        });
        Ok(())
    }

    async fn begin(&self) -> object_store::Result<Multipart> {
        let UploadClient { url, store, retrier, unfinished, .. } = &self.uploads;
        let options = || PutMultipartOptions::from(self.attributes.clone());
        let begun = retrier.retry(0, || store.create_multipart_opts(&self.path, options())).await;
        let upload = match begun {
            // Azure accepts no metadata on multipart uploads, so the file's timestamp is its modification time.
            Err(Error::NotSupported { .. }) => {
                retrier.retry(0, || store.create_multipart(&self.path)).await?
            }
            begun => begun?,
        };
        let begun = OpenUpload { archive: url.clone(), path: self.path.to_string(), upload: upload.clone() };
        let unfinished = unfinished.as_ref().filter(|_| !upload.is_empty());
        let marker = unfinished.and_then(|unfinished| unfinished.track(&begun));
        let (in_flight, uploaded) = (JoinSet::new(), BTreeMap::new());
        Ok(Multipart { upload, marker, bytes: 0, count: 0, in_flight, uploaded })
    }

    async fn send_remainder(&mut self) -> object_store::Result<()> {
        let UploadClient { store, completions, retrier, .. } = &self.uploads.clone();
        if self.parts.is_none() {
            let payload = PutPayload::from(std::mem::take(&mut self.buffer));
            let put = || {
                let options = PutOptions { attributes: self.attributes.clone(), ..PutOptions::default() };
                store.put_opts(&self.path, payload.clone(), options)
            };
            return retrier.retry(payload.content_length(), put).await.map(drop);
        }
        self.send_part().await?;
        let Some(parts) = &mut self.parts else { return Ok(()) };
        while let Some(part) = parts.in_flight.join_next().await {
            parts.record_part(part)?;
        }
        let ids: Vec<PartId> = parts.uploaded.values().cloned().collect();
        let complete = || completions.complete_multipart(&self.path, &parts.upload, ids.clone());
        match retrier.retry_within(COMPLETE_TIMEOUT, 0, complete).await {
            Ok(_) => Ok(()),
            // The response to an earlier attempt may have been lost.
            Err(lost) if lacks_parts(&lost) => match retrier.retry(0, || store.head(&self.path)).await {
                Ok(file) if file.size == parts.bytes => Ok(()),
                _ => Err(lost),
            },
            Err(error) => Err(error),
        }
    }

    /// Cleans up after the final step, or after any step that failed; a failed multipart upload is aborted.
    async fn clean_up(&mut self, done: object_store::Result<()>, is_final: bool) -> Result<(), ArchiveError> {
        if done.is_ok() && !is_final {
            return Ok(());
        }
        let Some(mut parts) = self.parts.take() else { return Ok(done?) };
        parts.in_flight.shutdown().await;
        let is_completed_or_aborted = match &done {
            Ok(()) => true,
            Err(_) => self.uploads.abort(&self.path, &parts.upload).await.is_ok(),
        };
        if let Some(marker) = parts.marker.filter(|_| is_completed_or_aborted) {
            marker.remove();
        }
        let lost = |error| match error {
            Error::NotFound { .. } => ArchiveError::PartsLost(self.path.to_string()),
            error => error.into(),
        };
        done.map_err(lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::client::Dialect;
    use object_store::Attribute;
    use object_store::azure::MicrosoftAzureBuilder;

    #[test]
    fn the_largest_file_fits_into_ten_thousand_parts() {
        let tib = 1 << 40;
        for (expected, size) in [
            (0, MIN_PART_BYTES),
            (MIN_PART_BYTES * MAX_PARTS, MIN_PART_BYTES),
            (100 << 30, 12 * MIB),
            (5 * tib, 583 * MIB),
        ] {
            let found = part_size(expected) as u64;
            assert_eq!(found, size, "{expected}");
            assert!(expected + expected / 10 <= 10_000 * found, "{expected}: some may be added");
        }
    }

    /// Azure rejects attributes on multipart uploads. This test sends no request.
    #[tokio::test]
    async fn a_multipart_upload_starts_on_azure() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = MicrosoftAzureBuilder::new().with_container_name("c").with_use_emulator(true);
        let uploads =
            UploadClient::new("", &StoreClient::new(Dialect::Azure, |_| builder.clone().build()).unwrap());
        let time = [(Attribute::Metadata("litestreamtimestamp".into()), "now")];
        let upload = uploads.begin_upload(Path::from("a"), Attributes::from_iter(time), 0);
        assert_eq!(upload.begin().await.unwrap().count, 0);
    }

    #[tokio::test]
    async fn a_file_arrives_as_it_was_sent() {
        let client = StoreClient::in_memory();
        let uploads = UploadClient::new("", &client);
        for size in [0, 1, MIN_PART_BYTES, MIN_PART_BYTES + 1, 3 * MIN_PART_BYTES - 5] {
            let content: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
            let mut upload = uploads.begin_upload(Path::from("a"), Attributes::default(), 0);
            for piece in content.chunks(3 << 20) {
                upload.put(piece).await.unwrap();
            }
            upload.finish().await.unwrap();
            let found = client.store.get(&Path::from("a")).await.unwrap().bytes().await.unwrap();
            assert!(found == content, "{size}");
        }
    }
}
