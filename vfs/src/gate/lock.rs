//! The gate lock: an OFD lock on the file `NAME.db-gate` beside a database. A process must hold it to change the WAL on
//! this machine. An app holds it from its grant to its release; at other times the node's applier may take it.
//!
//! The kernel releases the lock when its holder exits, and never earlier (`fcntl(2)`, "Open file description locks").
//! So a paused app keeps other writers out, and a dead app blocks no writer. Unlike a POSIX lock, an OFD lock belongs
//! to the open file, so two connections of one process exclude each other. A forked child doesn't inherit the lock
//! ([`super::fork`]).

use super::fork::PrivateFd;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64;

/// The refusal message for a writer that has a grant but can't take the gate lock, and must retry.
pub const HELD: &str = "another process still holds the gate file";

/// An open gate file, locked or not.
#[derive(Debug)]
pub struct GateLock {
    file: PrivateFd,
}

/// The path of a database's gate file.
pub fn gate_path(database: &Path) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push("-gate");
    path.into()
}

/// Signals to `quire run` that the extension has opened a database in this process, by mapping the gate file for the
/// life of the process and its forks. SQLite without the extension never opens that file. The database works even if
/// marking fails.
pub fn mark(database: &Path) {
    /// Linux limits a process to about 65,000 mappings.
    const MAX_MARKS: usize = 1024;
    // Hashes of the marked paths. Lock-free, because a fork could leave a lock held.
    static MARKED: [AtomicU64; MAX_MARKS] = [const { AtomicU64::new(0) }; MAX_MARKS];
    let hash = xxh3_64(database.as_os_str().as_bytes()) | 1;
    let Some(slot) = MARKED.iter().find(|slot| [0, hash].contains(&slot.load(Ordering::Acquire))) else {
        return;
    };
    if slot.load(Ordering::Acquire) == hash {
        return;
    }
    let Ok(file) = File::open(gate_path(database)) else { return };
    // SAFETY: a new mapping at an address that the kernel chooses, which nothing reads or writes.
    unsafe { libc::mmap(std::ptr::null_mut(), 1, libc::PROT_NONE, libc::MAP_PRIVATE, file.as_raw_fd(), 0) };
    slot.store(hash, Ordering::Release);
}

/// Whether `maps`, the content of `/proc/PID/maps`, shows the [`mark`] of a database. Only the file name is compared:
/// the process may see the directory under another path.
pub fn is_marked_in(maps: &str, database: &Path) -> bool {
    maps.contains(&format!("/{}", gate_path(database).file_name().unwrap_or_default().display()))
}

impl GateLock {
    /// Opens the gate file of a database, creating it if `create`.
    pub fn open(database: &Path, create: bool) -> io::Result<GateLock> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(create).truncate(false).custom_flags(libc::O_CLOEXEC);
        let file = PrivateFd::new(|| Ok(options.open(gate_path(database))?.into()))?;
        Ok(GateLock { file })
    }

    /// Takes the lock if it is free.
    pub fn try_lock(&self) -> io::Result<bool> {
        match self.set(libc::F_WRLCK) {
            Ok(()) => Ok(true),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Whether another open file holds the lock.
    pub fn is_locked_by_other(&self) -> io::Result<bool> {
        let mut conflict = region(libc::F_WRLCK);
        fcntl(self.file.as_fd(), FcntlArg::F_OFD_GETLK(&mut conflict))?;
        Ok(i32::from(conflict.l_type) != libc::F_UNLCK)
    }

    /// Releases the lock.
    pub fn unlock(&self) -> io::Result<()> {
        Ok(self.set(libc::F_UNLCK)?)
    }

    /// The open file that holds the lock.
    pub fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn set(&self, kind: i32) -> nix::Result<()> {
        fcntl(self.file.as_fd(), FcntlArg::F_OFD_SETLK(&region(kind))).map(drop)
    }
}

fn region(kind: i32) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 1,
        l_pid: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_exclude_each_other_and_closing_unlocks() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        assert!(GateLock::open(&db, false).is_err());
        let one = GateLock::open(&db, true).unwrap();
        let two = GateLock::open(&db, false).unwrap();
        assert!(one.try_lock().unwrap());
        assert!(one.try_lock().unwrap(), "the holder may lock it again");
        assert!(!two.try_lock().unwrap());
        one.unlock().unwrap();
        assert!(two.try_lock().unwrap());
        drop(two);
        // A child that another test has just forked may hold the lock briefly.
        let until = std::time::Instant::now() + std::time::Duration::from_secs(30);
        while !one.try_lock().unwrap() {
            assert!(std::time::Instant::now() < until, "it is still locked");
            std::thread::yield_now();
        }
    }
}
