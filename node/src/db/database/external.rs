//! Finds out whether a program has changed the files of an open database without the VFS, and without
//! SQLite's locks, which would prevent that.
//!
//! - *Removed, renamed, replaced, emptied or truncated*, by a framework, a script or a person. The node still
//!   has the right files open, but apps that open the database from then on find others. So the database gets
//!   new files ([`crate::db::repair::rebuild`]), and this object is *retired*.
//! - *Written.* The header of the index is compared with that of the last publication every two seconds, and before
//!   frames are appended or copied out. If it differs, `Wal::tidy` restores it. If the database file has changed
//!   without a checkpoint, all of it is read. Pages that were changed in place in the WAL are found by the scrub, or
//!   are overwritten. All these changes fence the database, and the repair overwrites them.
//!
//! From the discovery of a write until a complete read without another one, the side file gets only blank stamps.
//! So a node that stops or closes the database meanwhile reads all of it when it opens it again.

use crate::core::blocking;
use crate::core::files::beside;
use crate::db::DbError;
use crate::db::database::Database;
use crate::db::database::scrub;
use crate::db::repair::on_open::remove_journal;
use crate::db::storage::side_file::{Durable, Stamp};
use crate::db::storage::wal::wal_path;
use quire_vfs::format::wal_index::{self, WalIndex};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tracing::warn;

/// Suffixes of the files that stay open.
const OPEN: [&str; 5] = ["", "-wal", "-shm", "-quire", "-gate"];

/// Device and inode; `None` where there is no file.
type Identity = Option<(u64, u64)>;

/// The identities of a database's files, and what has happened to them.
#[derive(Debug, Default)]
pub(in crate::db) struct Placement {
    opened: [Identity; OPEN.len()],
    /// Why the node uses other files by now.
    retired: OnceLock<String>,
    /// Whether another program has changed its file, and no read has begun since.
    is_doubtful: AtomicBool,
    /// Whether another program has changed its file, which is being read.
    is_read: AtomicBool,
}

fn identity(path: &Path) -> Identity {
    std::fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

impl Placement {
    /// The places of the files of a database that was just opened.
    pub(in crate::db) fn of(database: &Path) -> Placement {
        let opened = OPEN.map(|suffix| identity(&beside(database, suffix)));
        Placement { opened, ..Placement::default() }
    }

    /// Names the first of these files that isn't in its place, and the reason.
    fn missing(&self, database: &Path, suffixes: &[&str]) -> Option<String> {
        let all = OPEN.iter().zip(self.opened).filter(|(suffix, _)| suffixes.contains(suffix));
        all.filter_map(|(suffix, before)| {
            let path = beside(database, suffix);
            match identity(&path) {
                now if now == before => None,
                None => Some(format!("{} was removed or renamed", path.display())),
                Some(_) => Some(format!("{} was replaced by another file", path.display())),
            }
        })
        .next()
    }
}

impl Database {
    /// The file that was removed, replaced or truncated, and how; `None` if all are in their place.
    pub fn displaced(&self) -> Option<String> {
        self.placement.missing(self.path(), &OPEN).or_else(|| self.cut_short())
    }

    /// Fails unless the database file is the one that the node has open. To be called after the file was
    /// opened by its name, and before it is read: SQLite considers another file a database that nobody has
    /// open, and would empty the wal-index that is still in use.
    pub(in crate::db) fn in_place(&self) -> io::Result<()> {
        match self.placement.missing(self.path(), &[""]) {
            None => Ok(()),
            Some(why) => {
                self.ask_repair();
                Err(io::Error::new(io::ErrorKind::NotFound, why))
            }
        }
    }

    fn cut_short(&self) -> Option<String> {
        let cut = |path: &Path| Some(format!("{} was emptied or cut short", path.display()));
        if self.holder.has_lost_index() {
            return cut(&beside(self.path(), "-shm"));
        }
        // The index may change during the comparison.
        let header = || self.holder.region(0).ok().and_then(wal_index::read_header);
        let (before, wal) = (header(), wal_path(self.path()));
        let needed = before.map_or(0, |header| self.wal_bytes(header.max_frame));
        if std::fs::metadata(&wal).is_ok_and(|metadata| metadata.len() < needed) && header() == before {
            return cut(&wal);
        }
        // A checkpoint changes the file's length.
        let Ok(_no_checkpoint) = self.checkpointing.try_lock() else { return None };
        let least = {
            let state = self.state();
            let durable = state.applied.durable;
            match durable.is_exact() {
                true if state.fenced.is_none() && state.applied.installed.is_none() => durable.stamp.size,
                // An interrupted checkpoint may have shortened it, and pages may be on their way to it. But
                // SQLite must be able to open it.
                _ => u64::from(self.page_size.get()),
            }
        };
        if self.holder.file_size().is_ok_and(|size| size < least) { cut(self.path()) } else { None }
    }

    /// Notes a foreign write if the file has lost the stamp of the last checkpoint. No checkpoint may be copying.
    pub(in crate::db) fn check_stamp(&self, durable: Durable) {
        if durable.stamp.is_clean() && !durable.stamp.is_of(self.path()) {
            self.placement.is_doubtful.store(true, Ordering::SeqCst);
        }
    }

    /// The stamp as it may outlive this object: blank while a foreign write is unresolved.
    pub(in crate::db) fn lasting_stamp(&self, stamp: Stamp) -> Stamp {
        let Placement { is_doubtful, is_read, .. } = &self.placement;
        let is_in_doubt = is_doubtful.load(Ordering::SeqCst) || is_read.load(Ordering::SeqCst);
        if is_in_doubt && stamp.mark.is_none() { stamp.blank() } else { stamp }
    }

    /// Retires this object, as the node uses other files from now on.
    pub(in crate::db) fn retire(&self, why: &str) {
        let _ = self.placement.retired.set(why.to_owned());
    }

    /// Why this object is retired, if it is.
    pub fn retired(&self) -> Option<&str> {
        self.placement.retired.get().map(String::as_str)
    }

    /// Fences the database if its files lacked pages when they were opened, and the replacements aren't
    /// complete.
    pub(in crate::db) fn lacks_pages(self: &Arc<Self>, why: String) {
        let mut state = self.state();
        let durable = state.applied.durable;
        let is_checked = durable.target == durable.position.index;
        // The replacements have no valid content.
        let is_changed = state.applied.found.take().is_some();
        if state.fenced.is_some() || !is_checked || is_changed {
            self.fence(&mut state, why);
        }
    }
}

impl Database {
    /// Repairs the index after a writer that died, with the gate lock. Fails if another program has changed
    /// it, too. A retired index stays invalid, or its apps would go on reading the old files.
    pub(in crate::db) fn tidy(&self) -> Result<(), DbError> {
        if wal_index::is_retired(self.holder.region(0)?) && self.retired().is_some() {
            return Ok(());
        }
        self.files().wal.tidy(&self.holder, None).map(drop)
    }

    /// Checks whether another program has changed the index or the file. To be called regularly.
    pub fn watch_files(self: &Arc<Self>) {
        if self.is_dropped() || self.retired().is_some() {
            return;
        }
        if self.displaced().is_some() {
            return self.ask_repair();
        }
        if let Err(error) = remove_journal(self.path()) {
            warn!(database = self.name, "{error}");
        }
        let mut state = self.state();
        if !state.is_quiet() || state.fenced.is_some() {
            return;
        }
        // The thread that has them may change the compared data.
        let Ok(files) = self.files.try_lock() else { return };
        let header = self.holder.region(0).ok().and_then(wal_index::read_header);
        if !header.is_some_and(|header| files.wal.is_ours(&header)) {
            // The holder of the gate lock may be publishing, or may leave a torn header.
            if !matches!(self.gate_lock.try_lock(), Ok(true)) {
                return;
            }
            let tidied = files.wal.tidy(&self.holder, None);
            self.unlock_gate();
            if let Err(error) = tidied {
                return self.fence(&mut state, &error);
            }
        }
        drop(files);
        let Ok(_no_checkpoint) = self.checkpointing.try_lock() else { return };
        self.check_stamp(state.applied.durable);
        if self.placement.is_doubtful.load(Ordering::SeqCst)
            && !self.placement.is_read.swap(true, Ordering::SeqCst)
        {
            warn!(database = self.name, "its file was touched by another process; reading all of it");
            self.context.spawn(scrub::after_touch(self.clone()));
        }
    }

    /// Takes the file's stamp before it is read, so that a write during the read shows. Blocks.
    pub(in crate::db) fn begin_reading(&self) -> Result<(), DbError> {
        let _no_checkpoint = blocking::lock(&self.checkpointing);
        self.placement.is_doubtful.store(false, Ordering::SeqCst);
        let durable = self.state().applied.durable;
        if !durable.stamp.is_clean() {
            return Ok(());
        }
        self.record(Durable { stamp: self.stamp()?, ..durable })
    }

    /// Records the stamp if all pages were read and the file wasn't written meanwhile. Otherwise it is read again,
    /// unless it is marked corrupt. Blocks.
    pub(in crate::db) fn end_reading(&self, is_complete: bool) -> Result<(), DbError> {
        let _no_checkpoint = blocking::lock(&self.checkpointing);
        let durable = self.state().applied.durable;
        self.check_stamp(durable);
        // The scrub skips a fenced database.
        if !(is_complete && self.fenced().is_none() || durable.stamp.is_corrupt()) {
            self.placement.is_doubtful.store(true, Ordering::SeqCst);
        }
        let is_sound = !self.placement.is_doubtful.load(Ordering::SeqCst) && durable.stamp.is_clean();
        self.placement.is_read.store(false, Ordering::SeqCst);
        if is_sound
            && durable.is_exact()
            && self.holder.file_size()? > u64::from(durable.pages) * u64::from(self.page_size.get())
        {
            // Bytes after the last page don't belong to any page. The cut changes the stamp, so another read follows.
            self.placement.is_doubtful.store(true, Ordering::SeqCst);
            self.holder.cut_and_sync(durable.pages, self.page_size)?;
        }
        self.put_on_record(|durable| durable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::created;
    use crate::db::storage::side_file::SideFile;
    use std::io::Write as _;

    /// The stamp was taken after the read, so it vouched for a page that was written behind the reader.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_during_the_read_of_a_touched_file_is_not_stamped() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let reads = move || {
            let stored =
                || SideFile::glance(database.path(), database.id, database.page_size).unwrap().0.stamp;
            for is_written in [true, false] {
                database.placement.is_read.store(true, Ordering::SeqCst);
                database.begin_reading().unwrap();
                assert!(stored().is_blank());
                if is_written {
                    let mut file = std::fs::File::options().append(true).open(database.path()).unwrap();
                    file.write_all(b"x").unwrap();
                }
                database.end_reading(true).unwrap();
                assert_eq!(database.placement.is_doubtful.load(Ordering::SeqCst), is_written);
                assert_eq!(stored().is_of(database.path()), !is_written);
                assert_eq!(database.summary().durable.stamp.is_blank(), is_written);
                if is_written {
                    let pages = database.summary().durable.pages;
                    database.holder.cut_and_sync(pages, database.page_size).unwrap();
                }
            }
        };
        tokio::task::spawn_blocking(reads).await.unwrap();
    }

    /// A larger file that was copied over the database was truncated before any of it had been read.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_touched_file_is_truncated_only_after_a_complete_read() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let reads = move || {
            let size = database.holder.file_size().unwrap();
            let mut file = std::fs::File::options().append(true).open(database.path()).unwrap();
            let mut read = |appended: &[u8], is_complete| {
                database.placement.is_read.store(true, Ordering::SeqCst);
                database.begin_reading().unwrap();
                file.write_all(appended).unwrap();
                database.end_reading(is_complete).unwrap();
                let is_stamped = database.summary().durable.stamp.is_of(database.path());
                (database.holder.file_size().unwrap() - size, is_stamped)
            };
            assert_eq!(read(b"more", true), (4, false));
            assert_eq!(read(b"", false), (4, false));
            assert_eq!(read(b"", true), (0, false));
            assert_eq!(read(b"", true), (0, true));
        };
        tokio::task::spawn_blocking(reads).await.unwrap();
    }
}
