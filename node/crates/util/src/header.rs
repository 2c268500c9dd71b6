//! Recognizes SQLite databases among an app's files.
//!
//! Closing any descriptor of a file drops all POSIX locks that the process has on it. So a file that this process
//! has locked is [registered](Locked), and isn't opened again.

use super::lock::lock;
use nix::libc;
use quire_vfs::format::database::MAGIC;
use std::fs::{File, Metadata};
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Mutex;

const MIN_PAGE_SIZE: u64 = 512;

/// Device and inode of each locked database. The mutex is held while [`has_sqlite_header`] has a file open.
static LOCKED: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

/// Marks a database as one that this process may hold locks on, until the value is dropped.
#[derive(Debug)]
pub struct Locked((u64, u64));

impl Locked {
    /// Registers the file. Call this before taking locks on it.
    pub fn new(file: &Metadata) -> Locked {
        lock(&LOCKED).push((file.dev(), file.ino()));
        Locked((file.dev(), file.ino()))
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        let mut all = lock(&LOCKED);
        if let Some(index) = all.iter().position(|file| *file == self.0) {
            all.swap_remove(index);
        }
    }
}

/// Whether the path is a regular file, not a link, with a SQLite header.
pub fn has_sqlite_header(path: &Path) -> bool {
    // Devices, pipes and files in /proc aren't even opened.
    let found = path.symlink_metadata().ok().filter(|found| found.is_file() && found.len() >= MIN_PAGE_SIZE);
    let Some(found) = found else { return false };
    let locked = lock(&LOCKED);
    let open = || File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    let mut head = [0; MAGIC.len()];
    locked.contains(&(found.dev(), found.ino()))
        || open().and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == *MAGIC
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Closing any descriptor of a file drops the process's POSIX locks on it, so the header check must not do that during
    /// an import.
    #[test]
    fn a_locked_database_keeps_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let db = rusqlite::Connection::open(&path).unwrap();
        db.execute_batch("CREATE TABLE t(a)").unwrap();
        // This descriptor stays open. Its OFD lock queries see this process's POSIX locks as conflicts.
        let observer = File::open(&path).unwrap();
        let is_locked = || {
            let mut any =
                libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
            nix::fcntl::fcntl(&observer, nix::fcntl::FcntlArg::F_OFD_GETLK(&mut any)).unwrap();
            i32::from(any.l_type) != libc::F_UNLCK
        };
        let locked = Locked::new(&path.metadata().unwrap());
        db.execute_batch("BEGIN IMMEDIATE").unwrap();
        assert!(has_sqlite_header(&path) && is_locked());
        drop(locked);
        assert!(has_sqlite_header(&path) && !is_locked());
    }
}
