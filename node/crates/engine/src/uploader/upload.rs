//! Encodes and uploads transactions, as an LTX file and a journal, and full snapshots.

use super::error::{EncodeError, SnapshotReadError, UploaderError};
use super::log::read_part;
use crate::db::database::Database;
use crate::db::database::view::View;
use crate::node::Node;
use crate::runtime::blocking;
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use quire_node_archive::format::chain::{File, JOURNAL, SNAPSHOT};
use quire_node_archive::format::{journal, ltx};
use quire_node_archive::store::Archive;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::Transaction;
use quire_vfs::gate::proto::PART_BYTES;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The size of the chunks in which a snapshot passes from the reading thread to the upload.
const CHUNK_BYTES: usize = 1 << 20;
/// A transaction with larger parts is streamed to files of its own. It then fills them as well as a batch would, so
/// the store's latency limits neither. The simulation's transactions have only a few pages, and must take both paths.
const MAX_BATCHED_BYTES: usize = if cfg!(test) { 512 } else { 16 << 20 };

/// A committed transaction. The parts of a large one stay in the log until its upload.
#[derive(Debug)]
pub(super) struct QueuedTransaction {
    pub(super) record: journal::JournalRecord,
    /// The entries of its parts, except for the last part.
    pub(super) parts: Vec<u64>,
    /// The size of the pages in those parts.
    pub(super) part_bytes: usize,
    /// The whole transaction, or its last part.
    pub(super) last: Bytes,
}

impl QueuedTransaction {
    /// The first entry that the log must keep until the upload has ended.
    pub(super) fn first_entry(&self) -> u64 {
        self.parts.first().copied().unwrap_or(self.record.index)
    }

    /// Whether it is too large to hold in memory. It then is alone in its batch.
    pub(super) fn is_streamed(&self) -> bool {
        self.part_bytes > MAX_BATCHED_BYTES
    }

    /// How much of it is in memory during the upload.
    pub(super) fn resident_bytes(&self) -> usize {
        self.last.len() + if self.is_streamed() { 0 } else { self.part_bytes }
    }
}

/// The transactions of one database that are uploaded together.
pub(super) struct Batch {
    pub(super) name: String,
    /// The first entry that the files cover.
    pub(super) min: u64,
    pub(super) transactions: Vec<QueuedTransaction>,
}

fn header(record: &journal::JournalRecord, min: u64, txn: &Transaction<'_>) -> ltx::Header {
    ltx::Header {
        page_size: txn.page_size(),
        pages: txn.db_size(),
        min,
        max: record.index,
        time: record.time,
        checksum: record.checksum,
    }
}

fn file_of(header: &ltx::Header) -> File {
    File::new(if header.min == 1 { SNAPSHOT } else { 0 }, header.min, header.max)
}

impl Batch {
    /// The entry of the last transaction.
    pub(super) fn last(&self) -> u64 {
        self.transactions.last().map_or(self.min, |transaction| transaction.record.index)
    }

    /// Uploads the journal and the LTX file, and returns their total size.
    pub(super) async fn upload(self, archive: &Archive, node: &Node) -> Result<u64, UploaderError> {
        let Batch { name, min, transactions } = self;
        if let [transaction] = &transactions[..]
            && transaction.is_streamed()
        {
            let (parts, last) = (transaction.parts.clone(), transaction.last.clone());
            let large = LargeUpload { name, min, record: transaction.record, parts, last };
            return large.upload(archive, node, |index| read_part(node, index).err_into()).await;
        }
        let mut loaded = Vec::new();
        for QueuedTransaction { record, parts, last, .. } in transactions {
            let mut pieces = Vec::new();
            for index in parts {
                pieces.push(read_part(node, index).await?);
            }
            pieces.push(last);
            loaded.push((record, pieces));
        }
        let encoded = node.context().on_thread(move || encode(min, &loaded)).await?;
        let (header, pages, journal) =
            encoded.map_err(|error| UploaderError::Batch { database: name.clone(), error })?;
        let bytes = (pages.len() + journal.len()) as u64;
        // Write the journal first, so that it never lacks what the LTX file has.
        let file = File::new(JOURNAL, min, header.max);
        let folder = archive.of(&name);
        folder.create(file, header.time).finish(journal).await?;
        folder.create(file_of(&header), header.time).finish(pages).await?;
        Ok(bytes)
    }
}

/// Encodes transactions with their pieces. Returns the LTX file's header, that file, and the journal.
fn encode(
    min: u64,
    transactions: &[(journal::JournalRecord, Vec<Bytes>)],
) -> Result<(ltx::Header, Vec<u8>, Vec<u8>), EncodeError> {
    let mut journal = journal::JournalEncoder::new()?;
    let (mut pages, mut last) = (BTreeMap::<PageNo, &[u8]>::new(), None);
    for (record, pieces) in transactions {
        journal.record(record)?;
        for body in pieces {
            let txn = Transaction::decode(body)?;
            journal.piece(body)?;
            pages.extend(txn.pages());
            last = Some(header(record, min, &txn));
        }
        // Drop truncated pages, which may come back as zeros.
        pages.split_off(&PageNo(last.ok_or(EncodeError::Empty)?.pages + 1));
    }
    let header = last.ok_or(EncodeError::Empty)?;
    let mut encoder = ltx::LtxEncoder::new(header);
    pages.iter().for_each(|(page, image)| encoder.page(*page, image));
    Ok((header, encoder.finish(), journal.finish()?))
}

/// A large transaction, which gets its own files. Its parts are read one at a time.
pub(super) struct LargeUpload {
    pub(super) name: String,
    /// The first entry that the files cover.
    pub(super) min: u64,
    pub(super) record: journal::JournalRecord,
    /// Where to read the transaction's parts, except for the last part.
    pub(super) parts: Vec<u64>,
    pub(super) last: Bytes,
}

/// Encodes a large transaction, part by part.
struct Encoders {
    journal: journal::JournalEncoder,
    pages: ltx::LtxEncoder,
}

impl Encoders {
    /// Encodes a part, and returns the next bytes of the journal and of the LTX file.
    fn encode_part(&mut self, body: &Bytes) -> Result<(Vec<u8>, Vec<u8>), EncodeError> {
        self.journal.piece(body)?;
        for (page, image) in Transaction::decode(body)?.pages() {
            self.pages.page(page, image);
        }
        Ok((self.journal.take(), self.pages.take()))
    }
}

impl LargeUpload {
    /// Uploads the journal and the LTX file, and returns their total size.
    pub(super) async fn upload<F: Future<Output = Result<Bytes, UploaderError>>>(
        self,
        archive: &Archive,
        node: &Node,
        read_part: impl Fn(u64) -> F,
    ) -> Result<u64, UploaderError> {
        let LargeUpload { name, min, record, parts, last } = self;
        let failed = |error: EncodeError| UploaderError::LargeTransaction {
            database: name.clone(),
            index: record.index,
            error,
        };
        let header = header(&record, min, &Transaction::decode(&last).map_err(|error| failed(error.into()))?);
        let mut journal = journal::JournalEncoder::new().map_err(|error| failed(error.into()))?;
        journal.record(&record).map_err(|error| failed(error.into()))?;
        let mut encoders = Encoders { journal, pages: ltx::LtxEncoder::new(header) };
        let size = (parts.len() as u64 + 1) * u64::from(PART_BYTES);
        let file = File { size, ..File::new(JOURNAL, min, header.max) };
        let folder = archive.of(&name);
        let mut to_journal = folder.create(file, header.time);
        let mut to_pages = folder.create(File { size, ..file_of(&header) }, header.time);
        let mut bytes = 0;
        for at in parts.into_iter().map(Some).chain([None]) {
            let body = match at {
                Some(index) => read_part(index).await?,
                None => last.clone(),
            };
            let encoded = node.context().on_thread(move || {
                let encoded = encoders.encode_part(&body);
                (encoders, encoded)
            });
            let encoded = encoded.await.map_err(|error| failed(error.into()))?;
            encoders = encoded.0;
            let (journal, pages) = encoded.1.map_err(failed)?;
            bytes += (journal.len() + pages.len()) as u64;
            to_journal.put(journal).await?;
            to_pages.put(pages).await?;
            node.archive().record_progress();
        }
        let (journal, pages) =
            (encoders.journal.finish().map_err(|error| failed(error.into()))?, encoders.pages.finish());
        bytes += (journal.len() + pages.len()) as u64;
        to_journal.finish(journal).await?;
        to_pages.finish(pages).await?;
        Ok(bytes)
    }
}

/// Uploads a full snapshot of a database, and returns the file's size.
pub(super) async fn upload_snapshot(
    archive: &Archive,
    node: &Node,
    database: &Arc<Database>,
    view: View,
    time: u64,
) -> Result<u64, UploaderError> {
    let header = ltx::Header {
        page_size: view.page_size(),
        pages: view.pages,
        min: 1,
        max: view.position.index,
        time,
        checksum: view.checksum,
    };
    let (sender, mut chunks) = mpsc::channel(2);
    let owned = database.clone();
    let reading = node.context().on_thread(move || {
        let mut encoder = ltx::LtxEncoder::new(header);
        let (mut image, mut chunk) = (vec![0; header.page_size.bytes()], Vec::new());
        for page in (1..=view.pages).map(PageNo) {
            let failed = |error| UploaderError::Snapshot { database: owned.name.clone(), error };
            let is_intact = view.read_verified(page, &mut image);
            if !is_intact.map_err(|error| failed(SnapshotReadError::Replica(error.into())))? {
                owned.report_corrupt_page(page, view.position.index);
                return Err(failed(SnapshotReadError::CorruptPage(page)));
            }
            encoder.page(page, &image);
            chunk.append(&mut encoder.take());
            if chunk.len() >= CHUNK_BYTES && !blocking::send(&sender, std::mem::take(&mut chunk)) {
                return Err(failed(SnapshotReadError::Cancelled));
            }
        }
        chunk.append(&mut encoder.finish());
        Ok(chunk)
    });
    let size = u64::from(header.pages) * header.page_size.bytes() as u64;
    let file = File { size, ..file_of(&header) };
    let (mut upload, mut bytes) = (archive.of(&database.name).create(file, time), 0);
    while let Some(chunk) = chunks.recv().await {
        bytes += chunk.len() as u64;
        upload.put(chunk).await?;
    }
    let last = reading.await??;
    bytes += last.len() as u64;
    upload.finish(last).await?;
    Ok(bytes)
}
