//! Checkpoints: SQLite copies the WAL into the database file, and the durable index moves forward.
//!
//! A checkpoint may copy only what this node's log has on disk: a committed entry can still be unsynced
//! here, and a file that is ahead of the log could not be rebuilt from it. So:
//!
//! 1. with the worker paused briefly, so that nothing is published, a reader takes a snapshot at entry `I`: its read
//!    mark keeps SQLite from copying anything newer;
//! 2. wait until the log is on disk up to `I`; record the *target* `I`, and sync it;
//! 3. `PRAGMA wal_checkpoint(PASSIVE)`, concurrently with readers and writers;
//! 4. if everything up to `I` was copied: sync the database file, write the hashes of the pages that changed, sync
//!    them, and only then record `I` as durable, and sync that.
//!
//! SQLite skips a page that was written again since the snapshot: its newest image stays in the WAL, which a
//! restart may drop. So if something was committed meanwhile, the file has the state of `I` except for such
//! pages, and the newest applied entry is recorded as the target. A restarted node serves the file only after it has
//! replayed the log up to the target.
//!
//! If the database has a change feed, steps 2 and 4 also wait until the feed has read and synced the entries that they
//! copy and record ([`crate::db::storage::feed_watermark`]).
//!
//! The node performs the syncs of step 4 itself, because SQLite syncs the file only if it has copied the entire WAL,
//! and a single commit after the snapshot prevents that. The log is purged up to the durable entry, so unsynced pages
//! would be lost in a power cut.
//!
//! A file with skipped pages is no valid database by itself. So the checkpoints that apps request, and the periodic ones
//! that keep a copy of the file recent, end with a short one during which nothing is published (`checkpoint_completely`).
//!
//! Under steady load, a concurrent checkpoint never reaches the end of the WAL, so the WAL can't restart. A WAL far beyond
//! the limit therefore gets a second, short checkpoint on the worker, while nothing is published (`checkpoint_all`). A
//! continuous writer would still prevent the restart, as it takes its read mark before that checkpoint ends, so the VFS
//! makes the writer wait briefly (`Connection::await_checkpoint`). If that fails, backpressure stops all writers until
//! a checkpoint is complete ([`quire_vfs::gate::BACKPRESSURE_FACTOR`]).

use super::view::PausedRead;
use super::worker::Worker;
use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::queue::Work;
use crate::db::storage::behind;
use crate::db::storage::feed_watermark::SHORT_FEED_TIMEOUT;
use crate::db::storage::growth::CheckpointKind;
use crate::db::storage::side_file::Durable;
use crate::db::storage::stamp::Stamp;
use crate::runtime::{blocking, clock, holds};
use quire_vfs::fault;
use quire_vfs::format::wal::Salts;
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{FrameNo, PageNo};
use rusqlite::Connection;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{debug, warn};

/// How long a checkpoint waits for the log, the change feed, or readers.
pub(super) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between attempts at a background checkpoint. Each attempt pauses the worker, and may sync.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A checkpoint in progress, with the snapshot that it is to make durable. Its creator holds the checkpoint lock.
struct Checkpoint<'a> {
    database: &'a Database,
    /// The state to record as durable. Its `target` is the last entry whose pages the files may contain.
    durable: Durable,
    /// Pages that changed since the last checkpoint, and their hashes.
    hashes: Vec<(PageNo, u64)>,
    salts: Salts,
    frame: FrameNo,
    is_backfilled: bool,
    /// Whether the snapshot contains an installed state. The log index doesn't show this, as a later repair may end at
    /// the same entry.
    has_installed_state: bool,
}

impl Database {
    /// Runs a checkpoint concurrently with commits. Returns `Ok(false)` if it is blocked; the caller may retry later.
    pub(crate) fn checkpoint(self: &Arc<Self>) -> Result<bool, DbError> {
        self.checkpoint_with_feed_timeout(CHECKPOINT_TIMEOUT)
    }

    /// Runs a checkpoint after which the file is a valid database with all earlier commits. Commits wait only while those
    /// are copied that came during a first, concurrent checkpoint. Returns `Ok(false)` if it is blocked.
    pub(crate) fn checkpoint_completely(self: &Arc<Self>) -> Result<bool, DbError> {
        if !self.checkpoint()? {
            return Ok(false);
        }
        if !self.log_requirement().needs_later_entries || self.is_dropped() {
            return Ok(true);
        }
        let Some(PausedRead { reader, checkpointing, resume_worker }) = self.pause(false)? else {
            return Ok(false);
        };
        let Some(checkpoint) = Checkpoint::begin(self)? else { return Ok(false) };
        let done = checkpoint.run(Some(reader), SHORT_FEED_TIMEOUT);
        drop((checkpointing, resume_worker));
        done
    }

    /// Runs a checkpoint, and retries while readers or other checkpoints prevent it, until the deadline. Blocks.
    pub(crate) fn checkpoint_by(self: &Arc<Self>, deadline: Instant) -> Result<bool, DbError> {
        try_until(deadline, RETRY_DELAY, || self.checkpoint())
    }

    /// Runs a checkpoint, and waits for the change feed up to the timeout.
    pub(in crate::db) fn checkpoint_with_feed_timeout(
        self: &Arc<Self>,
        feed_timeout: Duration,
    ) -> Result<bool, DbError> {
        self.state().growth.begin_checkpoint();
        if !self.log_requirement().needs_later_entries {
            return Ok(true);
        }
        let done = self.checkpoint_now(feed_timeout);
        // A database that was dropped meanwhile has nothing left to make durable.
        if self.is_dropped() { Ok(true) } else { done }
    }

    /// Runs a checkpoint unconditionally, even for a database that is behind and so doesn't hold back log purging.
    pub(super) fn checkpoint_now(self: &Arc<Self>, feed_timeout: Duration) -> Result<bool, DbError> {
        if self.has_offline_change() {
            return Ok(false);
        }
        let Some(PausedRead { reader, checkpointing, resume_worker }) = self.pause(false)? else {
            return Ok(false);
        };
        let Some(checkpoint) = Checkpoint::begin(self)? else { return Ok(false) };
        drop(resume_worker);
        let index = checkpoint.durable.position.index;
        let done = checkpoint.run(Some(reader), feed_timeout);
        drop(checkpointing);
        let done = done?;
        debug!(database = self.name, index, done, "checkpoint");
        self.start_due_checkpoint(&mut self.state());
        Ok(done)
    }

    /// Checkpoints an installed state after publishing a later entry has failed, so that the incoming file can be
    /// removed. Copies the WAL although it doesn't match the current hashes, and records the installed state as
    /// durable, with the failed entry as the target up to which the log must be replayed. Returns `Ok(false)` if there
    /// is no such state, or the checkpoint is blocked.
    pub(super) fn checkpoint_installed(self: &Arc<Self>) -> Result<bool, DbError> {
        let failed = |state: &State| !state.applied.is_published(state.applied.last());
        if !failed(&self.state()) {
            return Ok(false);
        }
        let Some(PausedRead { reader, checkpointing, resume_worker }) = self.pause(false)? else {
            return Ok(false);
        };
        let (installed, index) = {
            let state = self.state();
            let Some(installed) = state.applied.installed().filter(|_| failed(&state)) else {
                return Ok(false);
            };
            (installed.clone(), state.applied.last())
        };
        let header = wal_index::read_header(self.storage.holder().region(0)?);
        let Some((salts, frame)) = header.map(|header| (header.salts, header.max_frame)) else {
            return Ok(false);
        };
        drop(resume_worker);
        let hashes = &installed.hashes;
        let checkpoint = Checkpoint {
            database: self,
            durable: Durable::of(installed.target.position, index, hashes),
            hashes: (1u32..).zip(hashes.as_slice()).map(|(page, hash)| (PageNo(page), *hash)).collect(),
            salts,
            frame,
            is_backfilled: false,
            has_installed_state: true,
        };
        // Dirty pages stay dirty, as the hashes written to the side file are those of the installed state.
        let done = self.context.wait_flushed(index, CHECKPOINT_TIMEOUT)
            && checkpoint.copy_and_record(Some(reader), CHECKPOINT_TIMEOUT)?;
        drop(checkpointing);
        warn!(
            database = self.name,
            index, done, "publishing an entry failed; checkpointing the previously installed state"
        );
        Ok(done)
    }

    /// Replaces the durable slot, under the files' lock. A corruption mark stays until a repair has lifted the fence,
    /// and an unproven or externally written file gets a blank stamp.
    pub(super) fn update_durable(&self, next: impl FnOnce(Durable) -> Durable) -> Result<(), DbError> {
        let mut files = self.storage.files();
        let (before, is_fenced, is_unproven) = {
            let state = self.state();
            (state.applied.durable(), state.health.is_fenced(), state.applied.unproven().is_some())
        };
        let mut durable = next(before);
        if is_unproven {
            durable.stamp = durable.stamp.blank();
        }
        if before.stamp.is_corrupt() && is_fenced {
            durable.stamp = durable.stamp.corrupt();
        }
        files.set_durable(&Durable { stamp: self.external.stamp_to_store(durable.stamp), ..durable })?;
        self.state().applied.set_durable(durable);
        Ok(())
    }

    /// Whether a state installed from another node is not yet in the database file. If so, requests a checkpoint.
    pub fn poll_installed(&self) -> bool {
        let is_installed = self.state().applied.installed().is_some();
        if is_installed {
            let _ = self.context.checkpoints.send(self.id);
        }
        is_installed
    }

    /// Starts the checkpoint that the WAL's length calls for, if any.
    pub(super) fn start_due_checkpoint(self: &Arc<Self>, state: &mut State) {
        let Ok(region0) = self.storage.holder().region(0) else { return };
        let Some(header) = wal_index::read_header(region0) else { return };
        let (backfilled, file_pages) = (wal_index::backfilled(region0), state.applied.durable().pages);
        let is_checkpointing = || self.storage.try_lock_checkpoints().is_none();
        match state.growth.poll(&header, backfilled, file_pages, clock::now(), is_checkpointing) {
            Some(CheckpointKind::Background) => _ = self.context.checkpoints.send(self.id),
            Some(CheckpointKind::Full) => {
                state.apply.push(Work::Checkpoint);
                self.wake(state);
            }
            None => {}
        }
    }

    /// If the file is due for [`Database::refresh_file`]: since when it may lack commits. Call it periodically.
    pub(crate) fn stale_since(&self) -> Option<Instant> {
        let State { applied, growth, .. } = &mut *self.state();
        growth.poll_stale(applied.last() > applied.durable().position.index, clock::now())
    }

    /// Runs the periodic checkpoint that keeps a copy of the file recent.
    pub(crate) fn refresh_file(self: &Arc<Self>) -> Result<bool, DbError> {
        self.state().growth.begin_refresh();
        self.checkpoint_completely()
    }

    /// Looks for a long read that holds much of the WAL or the log, for the status and a warning. `log_bytes_after`
    /// measures the log after an entry. Call it periodically.
    pub(crate) fn watch_readers(&self, log_bytes_after: impl FnOnce(u64) -> u64) {
        // A running checkpoint also holds a read mark, and logs its own waits.
        if self.storage.try_lock_checkpoints().is_none() {
            return;
        }
        let Some(header) = self.storage.index_header() else { return };
        let wal_bytes = self.storage.wal_bytes(header.max_frame);
        let log = self.log_requirement();
        let log_bytes = if log.needs_later_entries { log_bytes_after(log.durable.index) } else { 0 };
        // Probing the locks makes readers retry.
        let holds_much = self.state().growth.is_long(wal_bytes.max(log_bytes));
        let oldest = if holds_much { self.storage.oldest_snapshot() } else { None };
        let report = {
            let growth = &mut self.state().growth;
            growth.observe_readers(oldest, wal_bytes, log_bytes, clock::now());
            growth.poll_report()
        };
        if let Some(read) = report {
            warn!(
                database = self.name,
                wal_mib = wal_bytes >> 20,
                pid = read.pid,
                "its WAL grows: a reader of an old snapshot on this node keeps it from restarting"
            );
        }
    }
}

impl Worker {
    /// Checkpoints the entire WAL. Runs on the worker, so nothing is published meanwhile. Returns `Ok(false)` if a
    /// reader or another checkpoint blocks it.
    pub(super) fn checkpoint_all(&self) -> Result<bool, DbError> {
        // The worker doesn't wait for other checkpoints.
        let Some(_guard) = self.database.storage.try_lock_checkpoints() else { return Ok(false) };
        let Some(checkpoint) = Checkpoint::begin(&self.database)? else { return Ok(false) };
        checkpoint.run(None, SHORT_FEED_TIMEOUT)
    }
}

impl<'a> Checkpoint<'a> {
    /// Captures the current state; the caller ensures that nothing is published meanwhile. Returns `None` if publishing
    /// the last entry failed, another program may have changed the files, or the WAL's checksums await a repair.
    fn begin(database: &'a Database) -> Result<Option<Checkpoint<'a>>, DbError> {
        if !database.storage.ensure_checksums()? {
            return Ok(None);
        }
        let applied = &mut database.state().applied;
        // An unproven file isn't checkpointed, unless an installed state must be flushed to free the incoming file.
        let is_in_doubt = applied.offline_change().is_some()
            || applied.unproven().is_some() && applied.installed().is_none();
        if !applied.is_published(applied.last()) || is_in_doubt {
            return Ok(None);
        }
        let region0 = database.storage.holder().region(0)?;
        let header = wal_index::read_header(region0).ok_or_else(|| DbError::Index {
            path: database.path().to_owned(),
            reason: "the wal-index has no valid header".into(),
        })?;
        // Changes by other programs must not get into the file.
        if database.storage.try_files().is_some_and(|files| !files.is_known_header(&header)) {
            return Ok(None);
        }
        Ok(Some(Checkpoint {
            database,
            durable: Durable::of(applied.position(), applied.consistent_from(), applied.hashes()),
            hashes: applied.begin_copying(),
            salts: header.salts,
            frame: header.max_frame,
            is_backfilled: wal_index::backfilled(region0) >= header.max_frame,
            has_installed_state: applied.installed().is_some(),
        }))
    }

    /// Copies the snapshot's frames, and records its entry as durable. `reader` holds the snapshot; the worker needs
    /// none.
    fn run(self, reader: Option<Connection>, feed_timeout: Duration) -> Result<bool, DbError> {
        let result = self.copy_and_record(reader, feed_timeout);
        self.database.state().applied.end_copying(matches!(result, Ok(true)));
        result
    }

    fn copy_and_record(&self, reader: Option<Connection>, feed_timeout: Duration) -> Result<bool, DbError> {
        let Durable { position, target: captured_target, .. } = self.durable;
        let index = position.index;
        let before = self.database.state().applied.durable();
        // A repair clears the file's corruption mark, even if the repair changed no page.
        let clears_mark = before.stamp.mark.is_some() && self.has_installed_state;
        let finish = || if self.has_installed_state { self.remove_installed(index) } else { Ok(()) };
        if before.position == position && self.is_backfilled && !clears_mark {
            return finish().map(|()| true);
        }
        // An installed state is durable in its incoming file, so it may be ahead of the log.
        let installed =
            self.database.state().applied.installed().is_some_and(|i| i.target.position == position);
        if !installed && !self.database.context.wait_flushed(index, CHECKPOINT_TIMEOUT) {
            self.database.warn(format_args!("checkpoint: the log is not on disk yet, up to entry {index}"));
            return Ok(false);
        }
        // After a restart, the WAL may contain entries beyond the snapshot's entry.
        let target = before.target.max(captured_target).max(index);
        if !self.await_feed(target, feed_timeout) {
            return Ok(false);
        }
        self.database.external.check_stamp(before.stamp, self.database.path());
        // From here on, file and hashes may be ahead of the durable entry, and the file's timestamps prove nothing.
        if target != before.target || !before.stamp.is_blank() {
            self.database.update_durable(|_| Durable { target, stamp: before.stamp.blank(), ..before })?;
        }
        fault::point("checkpoint.begun");
        // Lost frames read as zeros, which must neither overwrite pages nor be recorded as durable.
        let storage = &self.database.storage;
        let is_copied = self.is_backfilled
            || storage.check_wal() && storage.copy_wal(self.salts, self.frame)? && storage.check_wal();
        let newest = if self.is_backfilled { index } else { self.database.state().applied.last() };
        // Writers may restart the WAL during the remaining steps, which don't read it. A restart requires that SQLite
        // has copied all frames, and then it has synced the file.
        drop(reader);
        if !is_copied || newest > index && !self.await_feed(newest, feed_timeout) {
            // Record a stamp, so that external writes are detected even if a reader delays the next checkpoint.
            let stamp = Stamp { mark: before.stamp.mark, ..self.database.storage.stamp()? };
            self.database.update_durable(|_| Durable { target, stamp, ..before })?;
            return Ok(false);
        }
        // Sync even if there was nothing to copy, as an earlier checkpoint may have stopped before its sync.
        if holds!(Checkpoint) {
            self.database.storage.holder().sync()?;
        }
        self.database.storage.files().write_hashes(&self.hashes)?;
        let stamp = self.database.storage.stamp()?;
        self.database.update_durable(|_| Durable {
            target: captured_target.max(newest),
            stamp,
            ..self.durable
        })?;
        finish().map(|()| true)
    }

    /// Waits until the change feed, if there is one, has read all entries up to `index`. Doesn't wait when
    /// checkpointing an installed state: its pages didn't come from the log, so the feed has a gap there.
    fn await_feed(&self, index: u64, feed_timeout: Duration) -> bool {
        if self.database.state().applied.installed().is_some() {
            return true;
        }
        let has_read = self.database.context.wait_for_feed(&self.database.name, index, feed_timeout);
        if !has_read && feed_timeout == CHECKPOINT_TIMEOUT {
            self.database
                .warn(format_args!("checkpoint: the change feed has not read this entry yet: {index}"));
        }
        fault::point("checkpoint.feed_read");
        has_read
    }

    /// Removes the incoming file of an installed state, once a checkpoint up to `index` has made that state durable.
    fn remove_installed(&self, index: u64) -> Result<(), DbError> {
        let mut state = self.database.state();
        let Some(incoming) = state.applied.take_installed(index) else { return Ok(()) };
        if state.apply.behind().is_none() {
            behind::clear(self.database.path());
        }
        drop(state);
        incoming.remove()
    }
}

/// Retries a blocked checkpoint. Returns false if it is still blocked at the deadline.
pub(super) fn try_until(
    deadline: Instant,
    retry_delay: Duration,
    attempt: impl Fn() -> Result<bool, DbError>,
) -> Result<bool, DbError> {
    while !attempt()? {
        if clock::now() >= deadline {
            return Ok(false);
        }
        blocking::sleep(retry_delay);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::{created, dispatch_at, install_with, pages};
    use crate::db::storage::incoming::incoming_path;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn work_that_a_drop_overtakes_logs_no_warning() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, database) = created(dir.path()).await;
        dispatch_at(&database, 10, 1, &pages(database.path(), 10));
        database.wait_until_applied().await;
        let log = dir.path().join("log");
        let logger = tracing_subscriber::fmt().with_writer(std::fs::File::create(&log).unwrap());
        let work = move || {
            let _logging =
                tracing::subscriber::set_default(logger.with_max_level(tracing::Level::WARN).finish());
            database.warn("before the drop");
            registry.drop_database(database.id).unwrap();
            assert!(database.checkpoint().unwrap());
            database.warn("after the drop");
            database.fence_now("its files are gone");
        };
        tokio::task::spawn_blocking(work).await.unwrap();
        let log = std::fs::read_to_string(log).unwrap();
        assert!(log.contains("before the drop") && log.lines().count() == 1, "{log}");
    }

    /// SQLite skips the pages that the repair has written again, so the file has neither image of them.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_checkpoint_does_not_count_for_a_repair_that_came_after_its_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let state = pages(database.path(), 10);
        dispatch_at(&database, 10, 1, &state);
        database.wait_until_applied().await;
        let (shared, runtime, repaired) =
            (database.clone(), tokio::runtime::Handle::current(), state.clone());
        let checkpoints = move || {
            let PausedRead { reader, checkpointing, resume_worker } = shared.pause(true).unwrap().unwrap();
            let snapshot = Checkpoint::begin(&shared).unwrap().unwrap();
            drop(resume_worker);
            shared.fence(&mut shared.state(), "for a test");
            runtime.block_on(install_with(&shared, &repaired, 10, true));
            assert!(snapshot.run(Some(reader), SHORT_FEED_TIMEOUT).unwrap());
            drop(checkpointing);
            assert!(incoming_path(shared.path()).exists());
            shared.flush_installed().unwrap();
        };
        tokio::task::spawn_blocking(checkpoints).await.unwrap();
        let mut image = vec![0; database.page_size.bytes()];
        for (page, expected) in &state {
            assert!(database.storage.read_stored(*page, &mut image).unwrap() && image == *expected);
        }
    }
}
