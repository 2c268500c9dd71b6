//! Checkpoints: SQLite copies the WAL into the database file, and the durable index moves forward.
//!
//! A checkpoint may copy only what this node's log has on disk: a committed entry can still be unsynced
//! here, and a file that is ahead of the log could not be rebuilt from it. So:
//!
//! 1. with the worker paused for a moment, so that nobody publishes, a reader takes a snapshot at entry `I`: its read mark keeps
//!    SQLite from copying anything newer;
//! 2. wait until the log is on disk up to `I`; put the *target* `I` on record, synced;
//! 3. `PRAGMA wal_checkpoint(PASSIVE)`, beside readers and writers;
//! 4. if everything up to `I` was copied: sync the database file, write the hashes of the pages that changed, sync
//!    them, and only then put `I` on record as durable, synced.
//!
//! SQLite skips a page that was written again since the snapshot: its newest image stays in the WAL, which a
//! restart may drop. So if something was committed meanwhile, the file has the state of `I` except for such
//! pages, and the last entry by then is recorded as the target. A restarted node serves the file only after
//! it has read the log up to there.
//!
//! Where the database has a change feed, steps 2 and 4 also wait until that has read and synced all that they copy and record
//! ([`crate::db::storage::feed_watermark`]).
//!
//! The node makes the syncs of step 4 itself. SQLite syncs the file only if it has copied the WAL up to its
//! end, which one commit after the snapshot prevents. The log is purged up to the durable entry, so those
//! pages would be lost after a power cut.
//!
//! Under steady load, such a checkpoint never reaches the WAL's end, which the WAL needs to restart. So a WAL
//! far beyond the limit gets a second, short checkpoint on the worker, while nobody publishes
//! (`checkpoint_all`). A writer without pauses would still keep the WAL from restarting, as it takes its read
//! mark before that checkpoint ends. So the VFS lets it wait a moment (`Connection::await_checkpoint`).

use crate::core::lock::try_lock;
use crate::core::text::hex;
use crate::core::{blocking, clock, holds};
use crate::db::DbError;
use crate::db::database::view::Rest;
use crate::db::database::{Database, Hashed, State};
use crate::db::sql;
use crate::db::storage::side_file::{Durable, Stamp};
use quire_vfs::fault;
use quire_vfs::format::checksum::page_hash;
use quire_vfs::format::wal::Salts;
use quire_vfs::format::wal_index::{self, Region, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::holder::Holder;
use ring::digest::{Context, SHA256};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use tracing::{debug, warn};

/// How long a checkpoint waits for the log, for a pause, or for readers.
pub(in crate::db) const PATIENCE: Duration = Duration::from_secs(10);
/// How long a checkpoint on the worker waits for the change feed, as writers wait meanwhile.
pub(in crate::db) const BRIEF: Duration = Duration::from_millis(100);
/// The pause between attempts at a checkpoint beside commits. Each attempt pauses the worker, and may sync.
const AGAIN: Duration = Duration::from_millis(50);
/// The same on the worker, where writers wait meanwhile.
const AGAIN_ON_WORKER: Duration = Duration::from_millis(20);
/// A WAL with this many times the usual limit is checkpointed on the worker.
const CLOSE_FACTOR: u64 = 4;

/// The state that a checkpoint is to make durable.
struct Snapshot {
    /// Its target is the entry up to which the files may be ahead.
    durable: Durable,
    /// Pages that changed since the last checkpoint, and their hashes.
    hashes: Vec<(PageNo, u64)>,
    salts: Salts,
    frame: FrameNo,
    filled: bool,
    /// Whether it contains an installed state. A repair that comes later may have the same last entry.
    has_installed: bool,
}

impl Database {
    /// Makes a checkpoint beside commits. `Ok(false)`: it isn't possible now; try again later.
    pub fn checkpoint(self: &Arc<Self>) -> Result<bool, DbError> {
        self.checkpoint_if_fed(PATIENCE)
    }

    /// The same, but waits for readers and other checkpoints until the deadline. Blocks.
    pub fn checkpoint_by(self: &Arc<Self>, deadline: Instant) -> Result<bool, DbError> {
        try_until(deadline, AGAIN, || self.checkpoint())
    }

    /// Makes a checkpoint, with this patience for the change feed.
    pub(in crate::db) fn checkpoint_if_fed(self: &Arc<Self>, patience: Duration) -> Result<bool, DbError> {
        self.state().growth.checkpoint_begins();
        if !self.durable().1 {
            return Ok(true);
        }
        self.checkpoint_now(patience)
    }

    /// The same, even if the log needn't be kept for the database, as it is behind.
    pub(in crate::db) fn checkpoint_now(self: &Arc<Self>, patience: Duration) -> Result<bool, DbError> {
        if self.is_changed() {
            return Ok(false);
        }
        let Some(Rest { reader, checkpointing, go_on }) = self.rest(false)? else { return Ok(false) };
        let Some(snapshot) = self.snapshot(&mut self.state())? else { return Ok(false) };
        drop(go_on);
        let index = snapshot.durable.position.index;
        let done = self.make_durable(snapshot, patience);
        drop((reader, checkpointing));
        let done = done?;
        debug!(database = self.name, index, done, "checkpoint");
        Ok(done)
    }

    /// Waits until no checkpoint is under way, but not beyond the deadline. Blocks.
    pub fn await_checkpoint(&self, deadline: Instant) {
        while try_lock(&self.checkpointing).is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Bytes of pages in the WAL from which it is checkpointed on the worker.
    pub fn wal_limit(&self) -> u64 {
        CLOSE_FACTOR * self.context.settings.checkpoint_bytes
    }

    /// Checkpoints everything, on the worker, so that nobody publishes meanwhile. `Ok(false)`: readers or
    /// another checkpoint have prevented it.
    pub(in crate::db) fn checkpoint_all(&self) -> Result<bool, DbError> {
        // The worker doesn't wait for other checkpoints.
        let Some(_guard) = try_lock(&self.checkpointing) else { return Ok(false) };
        let Some(snapshot) = self.snapshot(&mut self.state())? else { return Ok(false) };
        self.make_durable(snapshot, BRIEF)
    }

    /// A checkpoint for an installed state whose file is to be free for the next one, where publishing an entry after it
    /// failed: what is in the WAL is copied, though that isn't what the hashes say; the installed state becomes durable,
    /// with the failed entry as the target up to which the log is to be read again. `Ok(false)`: nothing of that kind,
    /// or something is in the way.
    pub(in crate::db) fn checkpoint_installed(self: &Arc<Self>) -> Result<bool, DbError> {
        let failed = |state: &State| !state.applied.is_published(state.applied.last());
        if !failed(&self.state()) {
            return Ok(false);
        }
        let Some(Rest { reader, checkpointing, go_on }) = self.rest(false)? else { return Ok(false) };
        let (installed, index) = {
            let state = self.state();
            let Some(installed) = state.applied.installed.as_ref().filter(|_| failed(&state)) else {
                return Ok(false);
            };
            (installed.clone(), state.applied.last())
        };
        let header = wal_index::read_header(self.holder.region(0)?);
        let Some((salts, frame)) = header.map(|header| (header.salts, header.max_frame)) else {
            return Ok(false);
        };
        drop(go_on);
        let hashes = &installed.hashes;
        let snapshot = Snapshot {
            durable: Durable::of(installed.target.position, index, hashes),
            hashes: (1u32..).zip(hashes.as_slice()).map(|(page, hash)| (PageNo(page), *hash)).collect(),
            salts,
            frame,
            filled: false,
            has_installed: true,
        };
        // Dirty pages stay dirty, as the side file has their hashes of the installed state.
        let done = self.context.wait_flushed(index, PATIENCE) && self.copy_and_record(&snapshot, PATIENCE)?;
        drop((reader, checkpointing));
        warn!(
            database = self.name,
            index, done, "publishing failed; the state installed before is made durable"
        );
        Ok(done)
    }

    /// Hashes the database file with everything up to `index`, for the verification there. Called on the
    /// worker, which continues once no checkpoint can change the file.
    pub(in crate::db) fn begin_hashing(self: &Arc<Self>, index: u64) {
        if let Err(error) = self.complete_file(index) {
            return self.has_hashed(index, Err(error));
        }
        let (locked, is_locked) = sync_channel(1);
        let database = self.clone();
        self.context.run_blocking(move || {
            let checkpointing = blocking::lock(&database.checkpointing);
            // If the worker has continued, the file may have later entries.
            if locked.send(()).is_ok() {
                let hash = database.hash_file();
                drop(checkpointing);
                database.has_hashed(index, hash);
            }
        });
        if blocking::receive(&is_locked, PATIENCE).is_err() {
            self.has_hashed(index, Err(self.io("hashing it", "no thread became free for it")));
        }
    }

    fn has_hashed(&self, index: u64, hash: Result<String, DbError>) {
        let file = hash.map_or_else(|error| Hashed::Failed(error.to_string()), Hashed::Sha256);
        self.verified(index, |verification| verification.file = file);
    }

    /// Checkpoints everything up to `index`, the last entry.
    fn complete_file(&self, index: u64) -> Result<(), DbError> {
        if let Some(why) = self.unreadable() {
            return Err(self.io("hashing it", &format!("it {why}")));
        }
        if !try_until(clock::now() + PATIENCE, AGAIN_ON_WORKER, || self.checkpoint_all())? {
            return Err(self.io(
                "checkpointing it for a verification",
                "a reader of an old snapshot or another checkpoint is in the way",
            ));
        }
        let size = self.holder.file_size()?;
        let expected = u64::from(self.pages()) * u64::from(self.page_size.get());
        if size != expected {
            let why = format!("the file has {size} bytes, at entry {index} it should have {expected}");
            return Err(self.io("hashing it", &why));
        }
        Ok(())
    }

    /// SHA-256 of the database file as it is.
    fn hash_file(&self) -> Result<String, DbError> {
        let pages = self.holder.file_size()? / u64::from(self.page_size.get());
        let mut page = vec![0; self.page_size.bytes()];
        let mut hash = Context::new(&SHA256);
        for number in (1..).take(pages as usize) {
            self.holder.read_page(PageNo(number), self.page_size, &mut page)?;
            hash.update(&page);
        }
        Ok(hex(hash.finish().as_ref()))
    }

    fn io(&self, what: &'static str, why: &str) -> DbError {
        DbError::Io { path: self.path().to_owned(), what, error: io::Error::other(why.to_owned()) }
    }

    /// Records the present state; the caller ensures that nobody publishes. `None` if the files lack it, as
    /// publishing its last entry failed.
    fn snapshot(&self, state: &mut State) -> Result<Option<Snapshot>, DbError> {
        let applied = &mut state.applied;
        // An unproven file stays as it is, unless an installed state has to make way for the next one.
        let is_in_doubt =
            applied.found.is_some() || applied.unproven.is_some() && applied.installed.is_none();
        if !applied.is_published(applied.last()) || is_in_doubt {
            return Ok(None);
        }
        let region0 = self.holder.region(0)?;
        let header = wal_index::read_header(region0).ok_or_else(|| DbError::Index {
            path: self.path().to_owned(),
            reason: "the wal-index has no valid header".into(),
        })?;
        // Changes by other programs must not get into the file.
        if self.files.try_lock().is_ok_and(|files| !files.wal.is_ours(&header)) {
            return Ok(None);
        }
        Ok(Some(Snapshot {
            durable: Durable::of(applied.position, applied.consistent_from, applied.hashes()),
            hashes: applied.begin_copying(),
            salts: header.salts,
            frame: header.max_frame,
            filled: wal_index::backfilled(region0) >= header.max_frame,
            has_installed: applied.installed.is_some(),
        }))
    }

    /// Copies the snapshot's frames, and records its entry as durable. Waits for the change feed up to
    /// `patience`.
    fn make_durable(&self, snapshot: Snapshot, patience: Duration) -> Result<bool, DbError> {
        let result = self.copy_and_record(&snapshot, patience);
        self.state().applied.end_copying(matches!(result, Ok(true)));
        result
    }

    fn copy_and_record(&self, snapshot: &Snapshot, patience: Duration) -> Result<bool, DbError> {
        let Durable { position, target: ahead, .. } = snapshot.durable;
        let index = position.index;
        let before = self.state().applied.durable;
        // A repair clears the file's mark, even if it had no page to write.
        let clears_mark = before.stamp.mark.is_some() && snapshot.has_installed;
        let finish = || if snapshot.has_installed { self.installed_is_durable(index) } else { Ok(()) };
        if before.position == position && snapshot.filled && !clears_mark {
            return finish().map(|()| true);
        }
        // An installed state has a file of its own, and may be ahead of the log.
        let installed =
            self.state().applied.installed.as_ref().is_some_and(|i| i.target.position == position);
        if !installed && !self.context.wait_flushed(index, PATIENCE) {
            warn!(database = self.name, index, "checkpoint: the log is not on disk yet");
            return Ok(false);
        }
        // After a start, the WAL may have more than the snapshot's entry.
        let target = before.target.max(ahead).max(index);
        if !self.is_fed(target, patience) {
            return Ok(false);
        }
        self.check_stamp(before);
        // From now on file and hashes may be ahead of the durable entry, and the file's times prove nothing.
        if target != before.target || !before.stamp.is_blank() {
            self.record(Durable { target, stamp: before.stamp.blank(), ..before })?;
        }
        fault::point("checkpoint.begun");
        let is_copied = snapshot.filled || self.copy(snapshot)?;
        let newest = if snapshot.filled { index } else { self.state().applied.last() };
        if !is_copied || newest > index && !self.is_fed(newest, patience) {
            // A reader may prevent the next checkpoint for long, and foreign writes must show meanwhile.
            let stamp = Stamp { mark: before.stamp.mark, ..self.stamp()? };
            self.record(Durable { target, stamp, ..before })?;
            return Ok(false);
        }
        // Done even if there was nothing to copy, as an earlier checkpoint may have ended before this.
        if holds!(Checkpoint) {
            self.holder.sync()?;
        }
        self.files().side.write_hashes(&snapshot.hashes)?;
        self.record(Durable { target: ahead.max(newest), stamp: self.stamp()?, ..snapshot.durable })?;
        finish().map(|()| true)
    }

    /// Waits until the change feed, if there is one, has read everything that a checkpoint up to this entry
    /// changes. It doesn't wait for an installed state: the feed has a gap there, as the pages didn't come
    /// from the log.
    fn is_fed(&self, index: u64, patience: Duration) -> bool {
        if self.state().applied.installed.is_some() {
            return true;
        }
        let is_fed = self.context.wait_fed(&self.name, index, patience);
        if !is_fed && patience == PATIENCE {
            warn!(database = self.name, index, "checkpoint: the change feed has not read this entry yet");
        }
        fault::point("checkpoint.fed");
        is_fed
    }

    /// Lets SQLite copy the WAL into the database file. False if some frames of the snapshot are missing.
    fn copy(&self, snapshot: &Snapshot) -> Result<bool, DbError> {
        let writer = sql::checkpointer(self.path())?;
        self.still_there()?;
        let error = sql::error(self.path(), "checkpointing it");
        let is_busy: bool =
            writer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| row.get(0)).map_err(error)?;
        Ok(!is_busy && is_copied(self.holder.region(0)?, snapshot.salts, snapshot.frame))
    }

    /// The database file's present stamp.
    pub(in crate::db) fn stamp(&self) -> Result<Stamp, DbError> {
        stamp(&self.holder, self.page_size)
    }

    pub(in crate::db) fn record(&self, durable: Durable) -> Result<(), DbError> {
        self.put_on_record(|_| durable)
    }

    /// Replaces the durable slot. Only one caller does this at a time. A corruption mark stays until a repair has
    /// lifted the fence, and an unproven or touched file gets no stamp.
    pub(in crate::db) fn put_on_record(&self, next: impl FnOnce(Durable) -> Durable) -> Result<(), DbError> {
        let mut files = self.files();
        let (before, is_fenced, is_unproven) = {
            let state = self.state();
            (state.applied.durable, state.fenced.is_some(), state.applied.unproven.is_some())
        };
        let mut durable = next(before);
        if is_unproven {
            durable.stamp = durable.stamp.blank();
        }
        if before.stamp.is_corrupt() && is_fenced {
            durable.stamp = durable.stamp.corrupt();
        }
        files.side.set_durable(&Durable { stamp: self.lasting_stamp(durable.stamp), ..durable })?;
        self.state().applied.durable = durable;
        Ok(())
    }
}

/// The database file as a checkpoint has left it, for the change feed, which adds what the log has since.
impl Database {
    /// The database file's last entry, and the one up to which a checkpoint may have copied pages.
    pub fn stored(&self) -> Durable {
        self.state().applied.durable
    }

    /// Whether an installed state of another node isn't in the file yet.
    pub fn has_come(&self) -> bool {
        let has_come = self.state().applied.installed.is_some();
        if has_come {
            let _ = self.context.checkpoints.send(self.id);
        }
        has_come
    }

    /// Reads a page from the database file. False: it isn't the one that the checkpoint wrote.
    pub fn read_stored(&self, page: PageNo, out: &mut [u8]) -> Result<bool, DbError> {
        self.holder.read_page(page, self.page_size, out)?;
        let hash = self.files().side.read_hash(page)?;
        Ok(hash == page_hash(page, out))
    }
}

/// Repeats a checkpoint that something prevents. False: it is still prevented at the deadline.
fn try_until(
    deadline: Instant,
    pause: Duration,
    attempt: impl Fn() -> Result<bool, DbError>,
) -> Result<bool, DbError> {
    while !attempt()? {
        if clock::now() >= deadline {
            return Ok(false);
        }
        blocking::sleep(pause);
    }
    Ok(true)
}

/// Whether the database file has all frames of a WAL up to this one. False while a writer publishes, or after
/// one has died doing that, as the header doesn't identify the WAL then.
fn is_copied(region0: &Region, salts: Salts, frame: FrameNo) -> bool {
    // The WAL can only have restarted after all of it was copied.
    wal_index::read_header(region0)
        .is_some_and(|header| header.salts != salts || wal_index::backfilled(region0) >= frame)
}

/// How a database file looks now.
pub(in crate::db) fn stamp(holder: &Holder, page_size: PageSize) -> Result<Stamp, DbError> {
    let mut page = vec![0; page_size.bytes()];
    holder.read_page(PageNo(1), page_size, &mut page)?;
    Stamp::of(holder.path(), &page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::{created, install_with, pages, take_at};
    use crate::db::storage::incoming::incoming_path;
    use quire_vfs::format::wal_index::{IndexHeader, REGION_SIZE};
    use std::sync::atomic::{AtomicU32, Ordering};

    /// SQLite skips the pages that the repair has written again, so the file has neither image of them.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_checkpoint_does_not_count_for_a_repair_that_came_after_its_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let state = pages(database.path(), 10);
        take_at(&database, 10, 1, &state);
        database.settled().await;
        let (ours, runtime, repaired) = (database.clone(), tokio::runtime::Handle::current(), state.clone());
        let checkpoints = move || {
            let Rest { reader, checkpointing, go_on } = ours.rest(true).unwrap().unwrap();
            let snapshot = ours.snapshot(&mut ours.state()).unwrap().unwrap();
            drop(go_on);
            ours.fence(&mut ours.state(), "for a test");
            runtime.block_on(install_with(&ours, &repaired, 10, true));
            assert!(ours.make_durable(snapshot, BRIEF).unwrap());
            drop((reader, checkpointing));
            assert!(incoming_path(ours.path()).exists());
            ours.settle_installed().unwrap();
        };
        tokio::task::spawn_blocking(checkpoints).await.unwrap();
        let mut image = vec![0; database.page_size.bytes()];
        for (page, expected) in &state {
            assert!(database.read_stored(*page, &mut image).unwrap() && image == *expected);
        }
    }

    /// A header whose copies differ counted as "all was copied", so that pages counted as durable which were in the WAL
    /// alone.
    #[test]
    fn a_checkpoint_beside_a_writer_that_publishes_is_not_taken_for_complete() {
        let region: Box<Region> = Box::new([const { AtomicU32::new(0) }; REGION_SIZE / 4]);
        let of = |salts: u8, frame| IndexHeader {
            salts: Salts([salts; 8]),
            max_frame: FrameNo(frame),
            ..IndexHeader::empty()
        };
        let is_copied = |frame| is_copied(&region, Salts([7; 8]), FrameNo(frame));
        wal_index::publish(&region, &of(7, 9));
        assert!(!is_copied(9), "nothing was copied");
        region[0].fetch_xor(1, Ordering::SeqCst);
        assert!(!is_copied(9), "the header does not say of which WAL it is");
        wal_index::publish(&region, &of(8, 2));
        assert!(is_copied(9), "the next WAL has begun");
    }
}
