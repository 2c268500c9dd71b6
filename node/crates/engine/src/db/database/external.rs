//! Detects changes to the files of an open database by programs that bypass both the VFS and SQLite's locks.
//!
//! - *Removed, renamed, replaced, emptied or truncated*, by a framework, a script or a person. The node still has the
//!   original files open, but apps that open the database by name no longer reach them. So the database gets new files
//!   ([`crate::db::repair::rebuild`]), and the old `Database` is *retired*. An append hides the truncation of a WAL,
//!   so every commit and checkpoint checks for it (`Storage::check_wal`).
//! - *Written.* The wal-index header is compared with that of the last publication every two seconds, and before
//!   frames are appended or copied out. If it differs, `Wal::repair_index` restores it. If the database file has
//!   changed without a checkpoint, all its pages are verified. Pages that were changed in place in the WAL are found by
//!   the scrub, or are overwritten. All these changes fence the database, and the repair overwrites them.

use super::{Database, scrub};
use crate::db::DbError;
use crate::db::repair::on_open::remove_journal;
use crate::db::repair::rebuild::Rebuild;
use crate::db::storage::side_file::Durable;
use crate::runtime::{blocking, clock};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::info;

/// How long a rebuild waits for dispatched entries to be applied to the old files, as an app may hold the gate lock.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Database {
    /// Describes which file was removed, replaced or truncated; `None` if all files are intact.
    pub(crate) fn find_lost_file(&self) -> Option<String> {
        self.storage.find_lost_file(|| {
            let state = self.state();
            let durable = state.applied.durable();
            let is_exact =
                durable.is_exact() && !state.health.is_fenced() && state.applied.installed().is_none();
            is_exact.then_some(durable.stamp.size)
        })
    }

    /// Writes new files with all entries up to `last`, and replaces the old files. Returns a description of the first
    /// missing page, if any. Missing entries are detected later, by the comparison with the head. Blocks. The caller
    /// must keep other threads from opening the database meanwhile.
    pub(in crate::db) fn rebuild(self: &Arc<Self>, last: u64) -> Result<Option<String>, DbError> {
        self.rebuild_by(last, clock::now() + DRAIN_TIMEOUT)
    }

    pub(super) fn rebuild_by(
        self: &Arc<Self>,
        last: u64,
        deadline: Instant,
    ) -> Result<Option<String>, DbError> {
        let is_drained =
            || self.is_idle() && self.processed_index() >= last && !self.state().write.has_unsent_proposal();
        while !is_drained() && clock::now() < deadline {
            blocking::sleep(DRAIN_POLL_INTERVAL);
        }
        // The next lessor would not know about an unsent proposal, so its barriers could overtake the proposal.
        if self.state().write.has_unsent_proposal() {
            let why = Some("a proposal has not reached Raft yet");
            return Err(DbError::Busy { path: self.path().into(), what: "writing new files", why });
        }
        let _no_checkpoint = self.storage.lock_checkpoints();
        let rebuild = {
            let state = &mut *self.state();
            let why = "another program has changed the database's files, and they are being rebuilt";
            self.step(state, |path| path.report_unknown(why));
            Rebuild {
                storage: &self.storage,
                id: self.id,
                position: state.applied.position(),
                hashes: state.applied.hashes().clone(),
                durable: state.applied.durable(),
                dirty: state.applied.dirty().clone(),
                unpublished: state.apply.publishing().map(|(_, entry)| entry.body().clone()),
            }
        };
        let index = rebuild.position.index;
        let (missing, in_log) = rebuild.run()?;
        let pages = self.pages();
        info!(database = self.name, index, pages, missing = missing.len(), "rebuilt the database's files");
        // The old hashes must not be used any more, even through a remaining reference.
        self.state().applied.discard_hashes(self.page_size);
        Ok(missing.first().map(|page| match in_log {
            true => format!("page {page} was only in its WAL; a restart of the node reads it from the log"),
            false => format!("page {page} was lost"),
        }))
    }

    /// Fences a database whose files were found to lack pages when it was opened, unless the replacement files have
    /// been verified as complete.
    pub(in crate::db) fn fence_for_missing_pages(self: &Arc<Self>, why: String) {
        let mut state = self.state();
        let durable = state.applied.durable();
        let is_checked = durable.target == durable.position.index;
        // Placeholder files have no valid content, so they must not be adopted as an offline change.
        let is_changed = state.applied.take_offline_change().is_some();
        if state.health.is_fenced() || !is_checked || is_changed {
            self.fence(&mut state, why);
        }
    }

    /// Checks whether another program has changed the wal-index or the database file. Call it periodically.
    pub(crate) fn watch_files(self: &Arc<Self>) {
        if self.is_dropped() || self.storage.retired().is_some() {
            return;
        }
        if self.find_lost_file().is_some() {
            return self.storage.request_repair();
        }
        if let Err(error) = remove_journal(self.path()) {
            self.warn(error);
        }
        let mut state = self.state();
        if !state.apply.is_idle() || state.health.is_fenced() {
            return;
        }
        // A thread that holds the files' lock may be changing the header that is compared below.
        let Some(files) = self.storage.try_files() else { return };
        let header = self.storage.index_header();
        if !header.is_some_and(|header| files.is_known_header(&header)) {
            // The holder of the gate lock may be publishing, or may leave a torn header.
            if !matches!(self.storage.try_lock_gate(), Ok(true)) {
                return;
            }
            let repaired = files.repair_index();
            self.storage.unlock_gate();
            if let Err(error) = repaired {
                return self.fence(&mut state, &error);
            }
        }
        drop(files);
        if !self.storage.check_wal() {
            return;
        }
        let Some(_no_checkpoint) = self.storage.try_lock_checkpoints() else { return };
        self.external.check_stamp(state.applied.durable().stamp, self.path());
        if self.external.claim_scan() {
            self.warn("its file was modified by another process; verifying all pages");
            self.context.spawn(scrub::after_external_write(self.clone()));
        }
    }

    /// Takes the file's stamp before a scan, so that a write during the scan is detected. Blocks.
    pub(super) fn begin_scan(&self) -> Result<(), DbError> {
        let _no_checkpoint = self.storage.lock_checkpoints();
        self.external.begin_scan();
        let durable = self.state().applied.durable();
        if !durable.stamp.is_clean() {
            return Ok(());
        }
        let stamp = self.storage.stamp()?;
        self.update_durable(|_| Durable { stamp, ..durable })
    }

    /// Records the stamp if the scan read all pages and the file wasn't written meanwhile. Otherwise requests another
    /// scan, unless the file is marked corrupt. Blocks.
    pub(super) fn end_scan(&self, is_complete: bool) -> Result<(), DbError> {
        let _no_checkpoint = self.storage.lock_checkpoints();
        let durable = self.state().applied.durable();
        self.external.check_stamp(durable.stamp, self.path());
        // The scrub skips a fenced database.
        if !(is_complete && self.fenced().is_none() || durable.stamp.is_corrupt()) {
            self.external.request_scan();
        }
        let is_valid = !self.external.needs_scan() && durable.stamp.is_clean();
        self.external.end_scan();
        if is_valid
            && durable.is_exact()
            && self.storage.holder().file_size()? > u64::from(durable.pages) * u64::from(self.page_size.get())
        {
            // Truncate bytes beyond the last page. That changes the stamp, so another scan must follow.
            self.external.request_scan();
            self.storage.holder().truncate_and_sync(durable.pages, self.page_size)?;
        }
        self.update_durable(|durable| durable)
    }
}

#[cfg(test)]
mod tests {
    use crate::db::database::regressions::created;
    use crate::db::storage::side_file::SideFile;
    use std::io::Write;

    /// The stamp was taken after the scan, so it hid a write to a page that the scan had already passed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_during_the_scan_of_an_externally_written_file_is_not_stamped() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let reads = move || {
            let stored =
                || SideFile::read_summary(database.path(), database.id, database.page_size).unwrap().0.stamp;
            for is_written in [true, false] {
                database.external.request_scan();
                assert!(database.external.claim_scan());
                database.begin_scan().unwrap();
                assert!(stored().is_blank());
                if is_written {
                    let mut file = std::fs::File::options().append(true).open(database.path()).unwrap();
                    file.write_all(b"x").unwrap();
                }
                database.end_scan(true).unwrap();
                assert_eq!(database.external.needs_scan(), is_written);
                assert_eq!(stored().matches_file(database.path()), !is_written);
                assert_eq!(database.summary().durable.stamp.is_blank(), is_written);
                if is_written {
                    let pages = database.summary().durable.pages;
                    database.storage.holder().truncate_and_sync(pages, database.page_size).unwrap();
                }
            }
        };
        tokio::task::spawn_blocking(reads).await.unwrap();
    }

    /// A larger file that was copied over the database was truncated before any of it had been read.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_externally_written_file_is_truncated_only_after_a_complete_scan() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let reads = move || {
            let size = database.storage.holder().file_size().unwrap();
            let mut file = std::fs::File::options().append(true).open(database.path()).unwrap();
            let mut read = |appended: &[u8], is_complete| {
                database.external.request_scan();
                assert!(database.external.claim_scan());
                database.begin_scan().unwrap();
                file.write_all(appended).unwrap();
                database.end_scan(is_complete).unwrap();
                let is_stamped = database.summary().durable.stamp.matches_file(database.path());
                (database.storage.holder().file_size().unwrap() - size, is_stamped)
            };
            assert_eq!(read(b"more", true), (4, false));
            assert_eq!(read(b"", false), (4, false));
            assert_eq!(read(b"", true), (0, false));
            assert_eq!(read(b"", true), (0, true));
        };
        tokio::task::spawn_blocking(reads).await.unwrap();
    }
}
