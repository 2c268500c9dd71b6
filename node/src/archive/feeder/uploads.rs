//! Schedules the feeder's uploads: one at a time for each database, the longest waiting one first.

use super::{Feeder, MAX_GATHERED};
use crate::archive::moment::now;
use crate::archive::upload::LargeUpload;
use crate::archive::{ArchiveError, journal};
use crate::core::command::{DbId, TransactionHead};
use bytes::Bytes;
use tokio::task::JoinError;
use tokio::time::Instant;

/// Databases whose files are uploaded at once: to a directory, and to a store that is far away.
const AT_ONCE: (usize, usize) = (64, 32);

/// Transactions of a database that are gathered or on their way.
#[derive(Debug)]
pub(super) struct UploadQueue {
    database: DbId,
    /// When the first was committed, in milliseconds since 1970, and when it was gathered.
    pub(super) time: u64,
    since: Instant,
}

/// The result of an upload.
pub(super) struct Uploaded {
    /// The entries of the first and the last transaction.
    first: u64,
    last: u64,
    /// Bytes of what was gathered, and of the files.
    gathered: usize,
    files: u64,
}

impl Feeder<'_> {
    /// Queues a transaction.
    pub(super) fn gather(&mut self, record: journal::JournalRecord, head: &TransactionHead, body: &Bytes) {
        let Some(chain) = self.chains.get_mut(&head.database) else { return };
        if chain.gathered.is_empty() {
            let (time, since) = (record.time, Instant::now());
            self.waiting.insert(record.index, UploadQueue { database: head.database, time, since });
        }
        self.bytes += body.len();
        chain.gathered.push((record, body.clone()));
    }

    /// Begins the uploads that are due, awaited or `hurried`, the oldest first. Returns when the next one is due, if there is
    /// room for it then.
    pub(super) fn begin_uploads(&mut self, hurried: impl Fn(DbId) -> bool) -> Option<Instant> {
        let at_once = if self.archive.is_directory() { AT_ONCE.0 } else { AT_ONCE.1 };
        let (now, is_full) = (Instant::now(), self.bytes > MAX_GATHERED);
        let (mut next, awaited) = (None, self.node.archive().awaited());
        for (first, waiting) in &self.waiting {
            if self.uploads.len() >= at_once {
                return None;
            }
            let chain = self.chains.get_mut(&waiting.database).filter(|chain| !chain.is_uploading);
            let Some(chain) = chain else { continue };
            let due = waiting.since + self.interval;
            if due > now && !is_full && *first > awaited && !hurried(waiting.database) {
                next = next.or(Some(due));
                continue;
            }
            let Some(batch) = chain.batch() else { continue };
            chain.is_uploading = true;
            let (archive, first) = (self.archive.clone(), *first);
            self.uploads.spawn(async move {
                let bodies = batch.transactions.iter().map(|(_, body)| body.len());
                let (gathered, last) = (bodies.sum(), batch.last());
                Ok(Uploaded { first, last, gathered, files: batch.upload(&archive).await? })
            });
        }
        next
    }

    pub(super) fn uploaded(
        &mut self,
        done: Result<Result<Uploaded, ArchiveError>, JoinError>,
    ) -> Result<(), ArchiveError> {
        let done = done??;
        self.bytes -= done.gathered;
        let waited = self.waiting.remove(&done.first);
        if let Some(chain) = waited.as_ref().and_then(|waited| self.chains.get_mut(&waited.database)) {
            (chain.archived, chain.is_uploading) = (done.last, false);
        }
        let oldest = self.oldest();
        self.node.archive().update(|status| {
            status.uploaded(done.files);
            status.waits_since = oldest;
            if let Some(waited) = waited {
                status.delay_ms = now().saturating_sub(waited.time);
            }
        });
        Ok(())
    }

    /// Uploads the gathered transactions of some databases, and waits for that.
    pub(super) async fn finish(&mut self, of: impl Fn(DbId) -> bool) -> Result<(), ArchiveError> {
        while self.waiting.values().any(|waiting| of(waiting.database)) {
            self.begin_uploads(&of);
            let Some(done) = self.uploads.join_next().await else { break };
            self.uploaded(done)?;
        }
        Ok(())
    }

    /// Begins to upload a large transaction, which has files of its own.
    pub(super) async fn large(
        &mut self,
        record: journal::JournalRecord,
        head: &TransactionHead,
        parts: Vec<u64>,
        last: Bytes,
    ) -> Result<(), ArchiveError> {
        let index = record.index;
        self.finish(|id| id == head.database).await?;
        let Some(chain) = self.chains.get_mut(&head.database) else { return Ok(()) };
        let min = std::mem::replace(&mut chain.sent, index) + 1;
        chain.is_uploading = true;
        // The log must keep its parts until the upload ends.
        let first = parts.first().copied().unwrap_or(index);
        let waiting = UploadQueue { database: head.database, time: record.time, since: Instant::now() };
        self.waiting.insert(first, waiting);
        self.bytes += last.len();
        let gathered = last.len();
        let large = LargeUpload { name: chain.name.clone(), min, record, parts, last };
        let (archive, node) = (self.archive.clone(), self.node.clone());
        self.uploads.spawn(async move {
            Ok(Uploaded { first, last: index, gathered, files: large.upload(&archive, &node).await? })
        });
        Ok(())
    }
}
