//! Schedules uploads: one at a time per database, oldest first.
//!
//! An upload takes all transactions that were queued during the previous one, large ones included, so a backlog makes
//! batches larger instead of more numerous. Only a transaction that is streamed has a batch of its own.
//!
//! The catalog of a directory (`quire run --dir`) follows the earlier transactions of that directory's databases. If it
//! were ahead of them, a restore could replace a path's archived database with one that the archive lacks.
//!
//! A database is *stalled* if its upload has failed, or is still being retried while other databases wait for it. Its
//! later entries are then skipped. Its upload stays pending, so the manifest and the status stay before them. Once that
//! upload has ended, the uploader restarts, and reads them from the log again.

use super::Uploader;
use super::error::UploaderError;
use super::monitor::record_failure;
use super::upload::{Batch, QueuedTransaction};
use crate::node::Node;
use quire_node_archive::history::point_in_time::now;
use quire_node_archive::store::Archive;
use quire_node_core::command::DbId;
use quire_node_util::name::CATALOG_SUFFIX;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinError;
use tokio::time::{Instant, timeout};

/// How many databases upload concurrently: to a directory, and to an object store.
const MAX_DIRECTORY_UPLOADS: usize = 64;
const MAX_STORE_UPLOADS: usize = 32;
/// The maximum size of the pages that are queued or being uploaded. Further transactions wait in the log. The limit
/// grows by as much for each of the first few stalled databases, as their uploads keep their pages.
const MAX_QUEUED_BYTES: usize = 32 << 20;
const MAX_STALLED_QUEUES: usize = 4;
/// How long other databases wait for an upload that is being retried.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A batch that is queued or being uploaded.
#[derive(Debug)]
pub(super) struct PendingUpload {
    database: DbId,
    /// The first transaction's commit time, in milliseconds since 1970, and when it was queued or its upload began.
    pub(super) time: u64,
    since: Instant,
}

/// The result of an upload.
pub(super) struct FinishedUpload {
    /// The entries of the first and the last transaction.
    first: u64,
    last: u64,
    /// The size of the transactions, and of the uploaded files.
    queued: usize,
    files: Result<u64, UploaderError>,
}

/// The upload of a stalled database has ended.
pub(super) struct Restart {
    /// The other databases are archived up to this entry first.
    pub(super) index: u64,
    pub(super) result: Result<(), UploaderError>,
}

impl Uploader<'_> {
    pub(super) fn is_full(&self) -> bool {
        self.queued_bytes > MAX_QUEUED_BYTES * (1 + self.stalled.len().min(MAX_STALLED_QUEUES))
    }

    pub(super) fn is_stalled(&self, id: DbId) -> bool {
        self.states.get(&id).is_some_and(|state| self.stalled.contains(&state.name))
    }

    fn stall(&mut self, id: DbId) {
        self.stalled.extend(self.states.get(&id).map(|state| state.name.clone()));
    }

    /// Stalls a database from entry `index` on, until `request` to the store has ended.
    pub(super) fn stall_until(
        &mut self,
        id: DbId,
        index: u64,
        request: impl Future<Output = Result<(), UploaderError>> + Send + 'static,
    ) {
        self.stall(id);
        let time = self.node.machine().commit_clock().time(index);
        self.waiting.insert(index, PendingUpload { database: id, time, since: Instant::now() });
        self.uploads.spawn(async move {
            FinishedUpload { first: index, last: index, queued: 0, files: request.await.map(|()| 0) }
        });
    }

    /// Stalls the databases whose uploads take long, unless the store is merely slow.
    pub(super) fn stall_overdue(&mut self) {
        let overdue = self.waiting.values().filter(|waiting| waiting.since.elapsed() >= STALL_TIMEOUT);
        let states = overdue.filter_map(|waiting| self.states.get(&waiting.database));
        let failing = states.filter(|state| state.is_uploading && self.archive.retried_error().is_some());
        self.stalled.extend(failing.map(|state| state.name.clone()));
    }

    /// Adds a transaction to its database's last batch, or begins another one.
    pub(super) fn enqueue(&mut self, database: DbId, transaction: QueuedTransaction) {
        let Some(state) = self.states.get_mut(&database) else { return };
        self.queued_bytes += transaction.resident_bytes();
        match state.queued.back_mut() {
            Some(batch) if !transaction.is_streamed() && !is_closed(batch) => batch.push(transaction),
            _ => {
                let pending =
                    PendingUpload { database, time: transaction.record.time, since: Instant::now() };
                self.waiting.insert(transaction.first_entry(), pending);
                state.queued.push_back(vec![transaction]);
            }
        }
    }

    /// Starts uploads, oldest first: those that are due, that a client waits for, or whose database `is_urgent`.
    /// Returns when the next upload is due, or `None` if there is none or all upload slots are taken.
    pub(super) fn start_uploads(&mut self, is_urgent: impl Fn(DbId) -> bool) -> Option<Instant> {
        // A catalog that becomes due makes earlier transactions urgent.
        let next = loop {
            let catalogs = self.catalogs.len();
            let next = self.start_due_uploads(&is_urgent);
            if self.catalogs.len() == catalogs {
                break next;
            }
        };
        for (first, batch) in std::mem::take(&mut self.catalogs) {
            match self.has_pending_databases(&batch) {
                true => _ = self.catalogs.insert(first, batch),
                false => {
                    _ = self.uploads.spawn(upload(self.archive.clone(), self.node.clone(), first, batch))
                }
            }
        }
        next
    }

    /// Whether the directory of a catalog has a database with earlier transactions that aren't uploaded.
    fn has_pending_databases(&self, catalog: &Batch) -> bool {
        let earlier = self.waiting.range(..catalog.last());
        let mut names = earlier.filter_map(|(_, waiting)| Some(&self.states.get(&waiting.database)?.name));
        names.any(|name| is_in_catalog(name, &catalog.name))
    }

    fn start_due_uploads(&mut self, is_urgent: impl Fn(DbId) -> bool) -> Option<Instant> {
        let max_uploads = if self.archive.is_directory() { MAX_DIRECTORY_UPLOADS } else { MAX_STORE_UPLOADS };
        let (now, is_full) = (Instant::now(), self.is_full());
        let awaited = self.catalogs.values().map(Batch::last).fold(self.node.archive().awaited(), u64::max);
        let mut next = None;
        for (first, waiting) in &mut self.waiting {
            if self.uploads.len() >= max_uploads {
                return None;
            }
            let state = self.states.get_mut(&waiting.database).filter(|state| !state.is_uploading);
            let Some(state) = state else { continue };
            let due = waiting.since + self.interval;
            let may_grow = state.queued.len() == 1 && !state.queued.iter().any(|batch| is_closed(batch));
            if may_grow && due > now && !is_full && *first > awaited && !is_urgent(waiting.database) {
                next = next.or(Some(due));
                continue;
            }
            let Some(batch) = state.take_batch() else { continue };
            (state.is_uploading, waiting.since) = (true, now);
            match batch.name.ends_with(CATALOG_SUFFIX) {
                true => _ = self.catalogs.insert(*first, batch),
                false => {
                    _ = self.uploads.spawn(upload(self.archive.clone(), self.node.clone(), *first, batch))
                }
            }
        }
        next
    }

    pub(super) fn finish_upload(
        &mut self,
        done: Result<FinishedUpload, JoinError>,
    ) -> Result<(), UploaderError> {
        let done = done?;
        let Some(id) = self.waiting.get(&done.first).map(|waiting| waiting.database) else { return Ok(()) };
        let files = match done.files {
            Ok(files) if !self.is_stalled(id) => files,
            ended => {
                self.stall(id);
                let index = self.node.dispatched_index();
                let restart = self.restart.get_or_insert(Restart { index, result: Ok(()) });
                if let Err(why) = ended {
                    record_failure(self.node, &why.to_string());
                    restart.result = Err(why);
                }
                return Ok(());
            }
        };
        self.queued_bytes -= done.queued;
        let waited = self.waiting.remove(&done.first);
        if let Some(state) = self.states.get_mut(&id) {
            (state.archived, state.is_uploading) = (done.last, false);
        }
        self.node.archive().update(|status| {
            status.record_upload(files);
            if let Some(waited) = waited {
                status.delay_ms = now().saturating_sub(waited.time);
            }
        });
        Ok(())
    }

    /// Uploads the queued transactions of the selected databases, and waits for them. Returns false if one of these
    /// databases is stalled.
    pub(super) async fn flush(&mut self, is_selected: impl Fn(DbId) -> bool) -> Result<bool, UploaderError> {
        loop {
            let mut pending = self.waiting.values().map(|waiting| waiting.database);
            let Some(id) = pending.find(|id| is_selected(*id) && !self.is_stalled(*id)) else {
                return Ok(!self.waiting.values().any(|waiting| is_selected(waiting.database)));
            };
            self.start_uploads(&is_selected);
            // An upload may take longer than the lease lasts.
            self.report_lag();
            self.refresh_manifest().await?;
            match timeout(STALL_TIMEOUT / 10, self.uploads.join_next()).await {
                Ok(Some(done)) => self.finish_upload(done)?,
                // A catalog waits for a database whose upload has failed.
                Ok(None) => self.stall(id),
                Err(_) => self.stall_overdue(),
            }
        }
    }

    /// Uploads what is left of a dropped database, and its tombstone. Returns false if the database is stalled.
    pub(super) async fn upload_drop(
        &mut self,
        id: DbId,
        index: u64,
        time: u64,
    ) -> Result<bool, UploaderError> {
        // The archived catalog may still name this database.
        let name = self.states.get(&id).map_or("", |state| &state.name);
        let catalogs = self.states.iter().filter(|(_, state)| is_in_catalog(name, &state.name));
        let catalogs: Vec<DbId> = catalogs.map(|(id, _)| *id).collect();
        if !self.flush(|other| other == id || catalogs.contains(&other)).await? {
            self.stall(id);
            return Ok(false);
        }
        let Some(state) = self.states.get_mut(&id).filter(|state| state.sent > 0) else { return Ok(true) };
        state.is_uploading = true;
        self.waiting.insert(index, PendingUpload { database: id, time, since: Instant::now() });
        let (folder, entries) = (self.archive.of(&state.name), (state.sent + 1, index));
        self.uploads.spawn(async move {
            let files = folder.upload_tombstone(entries, time).await.map(|()| 0).map_err(UploaderError::from);
            FinishedUpload { first: index, last: index, queued: 0, files }
        });
        self.flush(|other| other == id).await
    }
}

/// Whether a batch takes no further transactions.
fn is_closed(batch: &[QueuedTransaction]) -> bool {
    batch.first().is_some_and(QueuedTransaction::is_streamed)
}

/// Whether a database belongs to the directory of this catalog.
fn is_in_catalog(name: &str, catalog: &str) -> bool {
    let rest = catalog.strip_suffix(CATALOG_SUFFIX).and_then(|directory| name.strip_prefix(directory));
    name != catalog && rest.is_some_and(|rest| rest.starts_with('.'))
}

async fn upload(archive: Archive, node: Arc<Node>, first: u64, batch: Batch) -> FinishedUpload {
    let (queued, last) =
        (batch.transactions.iter().map(QueuedTransaction::resident_bytes).sum(), batch.last());
    FinishedUpload { first, last, queued, files: batch.upload(&archive, &node).await }
}
