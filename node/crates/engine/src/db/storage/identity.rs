//! Detects files of an open database that were removed, renamed, replaced or truncated. The node still has the original
//! files open, but opening them by name fails or yields different files.

use super::Storage;
use super::wal::wal_path;
use crate::db::DbError;
use quire_node_util::files::beside;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Suffixes of the files that stay open.
const OPEN_SUFFIXES: [&str; 5] = ["", "-wal", "-shm", "-quire", "-gate"];

/// Device and inode; `None` where there is no file.
type Identity = Option<(u64, u64)>;

/// The identities of a database's files when they were opened.
#[derive(Debug)]
pub(super) struct Identities([Identity; OPEN_SUFFIXES.len()]);

fn identity(path: &Path) -> Identity {
    std::fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

impl Identities {
    /// The identities of the files of a database that was just opened.
    pub(crate) fn of(database: &Path) -> Identities {
        Identities(OPEN_SUFFIXES.map(|suffix| identity(&beside(database, suffix))))
    }

    /// Describes the first of these files that was removed, renamed or replaced.
    fn missing(&self, database: &Path, suffixes: &[&str]) -> Option<String> {
        let all = OPEN_SUFFIXES.iter().zip(self.0).filter(|(suffix, _)| suffixes.contains(suffix));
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

impl Storage {
    /// Describes the file that was removed, replaced or truncated, if any. `exact_size` gives the size that the
    /// database file must have, if that is known; no checkpoint runs during that call.
    pub(in crate::db) fn find_lost_file(&self, exact_size: impl FnOnce() -> Option<u64>) -> Option<String> {
        self.identities.missing(self.path(), &OPEN_SUFFIXES).or_else(|| self.find_truncated(exact_size))
    }

    /// Fails if the database was dropped, or its file was removed. To be called after a file was opened by its name,
    /// and before it is read, as another database may have that name by now.
    pub fn ensure_present(&self) -> Result<(), DbError> {
        if self.is_dropped() {
            let gone = io::Error::new(io::ErrorKind::NotFound, "the database was dropped");
            return Err(DbError::io(self.path(), "using it")(gone));
        }
        self.ensure_in_place().map_err(DbError::io(self.path(), "using it"))
    }

    /// Fails unless the database's path names the file that the node has open. Call it after opening the file by name
    /// and before reading it: SQLite would treat another file as a database without connections, and reset the
    /// wal-index that is still in use.
    pub(in crate::db) fn ensure_in_place(&self) -> io::Result<()> {
        match self.identities.missing(self.path(), &[""]) {
            None => Ok(()),
            Some(why) => {
                self.request_repair();
                Err(io::Error::new(io::ErrorKind::NotFound, why))
            }
        }
    }

    fn find_truncated(&self, exact_size: impl FnOnce() -> Option<u64>) -> Option<String> {
        let truncated = |path: &Path| Some(format!("{} was emptied or truncated", path.display()));
        if self.holder.has_lost_index() {
            return truncated(&beside(self.path(), "-shm"));
        }
        // Read the header twice, as the wal-index may change during the comparison.
        let header = || self.index_header();
        let (before, wal) = (header(), wal_path(self.path()));
        let needed = before.map_or(0, |header| self.wal_bytes(header.max_frame));
        if std::fs::metadata(&wal).is_ok_and(|metadata| metadata.len() < needed) && header() == before {
            return truncated(&wal);
        }
        // A checkpoint changes the file's length.
        let _no_checkpoint = self.try_lock_checkpoints()?;
        // Without an exact size, require only the one page that SQLite needs to open the file: an interrupted
        // checkpoint may have shortened the file, or pages may not have been copied yet.
        let min_size = exact_size().unwrap_or(u64::from(self.page_size.get()));
        if self.holder.file_size().is_ok_and(|size| size < min_size) { truncated(self.path()) } else { None }
    }
}
