//! Which apps have data on this machine that their `quire run` is about to import.
//!
//! The command announces that with a lock on one byte of the directory `DIR/db`. Unlike a report, a lock can precede the
//! node's start, so no cluster is founded before the node knows of the data. And it ends with its command.

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use quire_node_apps::data::PendingImport;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

/// Limits the size of a response.
const MAX_LISTED: usize = 1000;

/// Announces an import, until it is dropped.
#[derive(Debug)]
pub struct ImportAnnouncement {
    _directory: File,
}

impl ImportAnnouncement {
    /// Takes the lock in the directory of a node's databases.
    pub fn new(databases: &Path, import: PendingImport) -> io::Result<ImportAnnouncement> {
        let (directory, byte) = (File::open(databases)?, i64::from(import.0));
        // A directory can have only shared locks.
        fcntl(&directory, FcntlArg::F_OFD_SETLK(&lock_on(byte..byte + 1, libc::F_RDLCK)))?;
        Ok(ImportAnnouncement { _directory: directory })
    }
}

/// The imports that are announced in the directory of a node's databases.
pub(crate) fn list(databases: &Path) -> io::Result<Vec<PendingImport>> {
    let directory = File::open(databases)?;
    let all_bytes = 0..i64::from(u32::MAX) + 1;
    let (mut unsearched, mut found) = (vec![all_bytes], Vec::new());
    while let Some(bytes) = unsearched.pop()
        && found.len() < MAX_LISTED
    {
        // The kernel names any one of the locks in the range.
        let mut lock = lock_on(bytes.clone(), libc::F_WRLCK);
        fcntl(&directory, FcntlArg::F_OFD_GETLK(&mut lock))?;
        if lock.l_type == libc::F_UNLCK as libc::c_short || lock.l_len != 1 {
            continue;
        }
        found.extend(u32::try_from(lock.l_start).map(PendingImport));
        let sides = [bytes.start..lock.l_start, lock.l_start + 1..bytes.end];
        unsearched.extend(sides.into_iter().filter(|side| !side.is_empty()));
    }
    Ok(found)
}

fn lock_on(bytes: Range<i64>, kind: libc::c_int) -> libc::flock {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    libc::flock { l_type, l_whence, l_start: bytes.start, l_len: bytes.end - bytes.start, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};

    #[test]
    fn an_import_is_listed_for_as_long_as_it_is_announced() {
        let dir = tempfile::tempdir().unwrap();
        let listed = || {
            let mut all = Vec::from_iter(list(dir.path()).unwrap().into_iter().map(|import| import.0));
            all.sort_unstable();
            all
        };
        let announce = |byte| ImportAnnouncement::new(dir.path(), PendingImport(byte)).unwrap();
        let mut announced = Vec::from([8, u32::MAX, 0, 8, 7].map(announce));
        assert_eq!(listed(), [0, 7, 8, u32::MAX]);
        announced.truncate(2);
        // A child that another test is starting has the descriptors until it executes its program.
        let deadline = Instant::now() + Duration::from_secs(60);
        while listed() != [8, u32::MAX] {
            assert!(listed().contains(&8) && Instant::now() < deadline, "{:?}", listed());
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
