//! The metadata that the node records about a database file, to determine later who has changed the file. The side file
//! stores it ([`super::side_file`]).
//!
//! | since the stamp was taken | the file is |
//! |---|---|
//! | size and ctime are the same | unchanged, and isn't read |
//! | size and mtime are the same (`chown`, `cp -a`) | `FileHistory::Unwritten` |
//! | the same inode has a later mtime | `FileHistory::Written` |
//! | anything else (`mv`, `cp -r`), or the stamp is blank | `FileHistory::Unknown` |
//!
//! A stamp is *blank* while the node itself writes the file, as its times prove nothing then.

use crate::db::DbError;
use quire_node_util::files::beside;
use quire_vfs::format::checksum::DbChecksum;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// The metadata of a database file. Times are in nanoseconds since 1970. The default is blank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    pub(crate) size: u64,
    /// The ctime if [`IS_CTIME`] is set, otherwise the mtime. Programs can't set the ctime back.
    pub(crate) changed: u64,
    /// SQLite's change counter in the file's header.
    pub(crate) counter: u32,
    /// The mtime; 0 in a stamp of side file version 2.
    pub(crate) modified: u64,
    /// The inode number; 0 in a stamp of side file version 2.
    pub(crate) inode: u64,
    /// The mtime of `NAME.db-gate`; 0: unknown. Nothing writes that file, so its time only changes when the entire
    /// directory is copied, or its times are set.
    pub(crate) gate: u64,
    /// Set while the file is known to differ from its page hashes.
    pub mark: Option<FileMark>,
}

/// Why a database file differs from the side file's hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileMark {
    /// A corrupt page was found. Stays until the file is repaired, or all its pages match their hashes.
    Corrupt,
    /// An offline change is unresolved ([`crate::db::repair::offline`]).
    Changed {
        /// The last entry in the files when they were changed. `None` if unknown; such a change is never adopted.
        base: Option<u64>,
        /// The checksum of the state that the node has proposed on top of `base`, with unknown outcome.
        proposed: Option<DbChecksum>,
    },
}

/// What a file's metadata proves about writes since its stamp was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileHistory {
    /// No program has written the file, so any difference is corruption.
    Unwritten,
    /// A program has written the file in place.
    Written,
    Unknown,
}

/// A flag in [`Stamp::changed`]. Only the first release wrote stamps without it.
pub(crate) const IS_CTIME: u64 = 1 << 63;

impl Stamp {
    /// The stamp of a file whose first bytes are `head`. Doesn't open the file.
    pub(crate) fn of(path: &Path, head: &[u8]) -> Result<Stamp, DbError> {
        let metadata = std::fs::metadata(path).map_err(DbError::io(path, "reading its metadata"))?;
        Ok(Stamp {
            size: metadata.len(),
            changed: ctime(&metadata),
            counter: head.get(24..28).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_be_bytes(*b)),
            modified: mtime(&metadata),
            inode: metadata.ino(),
            gate: gate_time(path),
            mark: None,
        })
    }

    /// The same stamp with a corruption mark.
    pub(crate) fn corrupt(self) -> Stamp {
        Stamp { mark: Some(FileMark::Corrupt), ..self }
    }

    /// A blank stamp with the same mark.
    pub(crate) fn blank(self) -> Stamp {
        Stamp { mark: self.mark, ..Stamp::default() }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.mark == Some(FileMark::Corrupt)
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.size == 0
    }

    /// Whether the stamp was taken of a file that matched its hashes.
    pub(crate) fn is_clean(&self) -> bool {
        !self.is_blank() && self.mark.is_none()
    }

    /// Whether the stamp is clean, and still matches the file. Doesn't open the file.
    pub(crate) fn matches_file(&self, path: &Path) -> bool {
        self.is_clean()
            && std::fs::metadata(path).is_ok_and(|metadata| {
                let changed = if self.changed & IS_CTIME == 0 { mtime(&metadata) } else { ctime(&metadata) };
                (metadata.len(), changed) == (self.size, self.changed)
            })
    }

    /// What has happened to the file since this stamp was taken. Doesn't open the file.
    pub(crate) fn history(&self, path: &Path) -> Result<FileHistory, DbError> {
        if self.is_blank() {
            return Ok(if self.is_corrupt() { FileHistory::Unwritten } else { FileHistory::Unknown });
        }
        let metadata = std::fs::metadata(path).map_err(DbError::io(path, "reading its metadata"))?;
        let taken = self.changed & !IS_CTIME;
        // A version 2 stamp has only one timestamp. A write sets both mtime and ctime, so either will do.
        let modified = if self.modified == 0 { taken } else { self.modified };
        if (metadata.len(), mtime(&metadata)) == (self.size, modified) {
            return Ok(FileHistory::Unwritten);
        }
        // Inode numbers are reused, and not every file system has a birth time.
        let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let is_in_place = born.map_or(self.inode != 0, |born| born.as_nanos() <= u128::from(taken))
            && [0, metadata.ino()].contains(&self.inode)
            && [0, gate_time(path)].contains(&self.gate);
        Ok(if is_in_place && mtime(&metadata) > modified {
            FileHistory::Written
        } else {
            FileHistory::Unknown
        })
    }
}

fn gate_time(database: &Path) -> u64 {
    std::fs::metadata(beside(database, "-gate")).map_or(0, |metadata| mtime(&metadata))
}

fn mtime(metadata: &Metadata) -> u64 {
    nanoseconds(metadata.mtime(), metadata.mtime_nsec())
}

fn ctime(metadata: &Metadata) -> u64 {
    IS_CTIME | nanoseconds(metadata.ctime(), metadata.ctime_nsec())
}

/// Saturates, as a program can set a file's mtime to any value.
fn nanoseconds(seconds: i64, nanoseconds: i64) -> u64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds).max(0) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::time::{Duration, Instant, SystemTime};

    fn set_mtime(path: &Path, time: SystemTime) {
        File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
    }

    /// Creates a database file. Returns its mtime and three stamps: the current format, and the older formats with only
    /// ctime and only mtime. Waits until the file system's clock has advanced.
    fn stamped(path: &Path) -> (SystemTime, [Stamp; 3]) {
        let clock = beside(path, "-clock");
        std::fs::write(beside(path, "-gate"), b"").unwrap();
        std::fs::write(path, b"before").unwrap();
        let now = Stamp::of(path, &[]).unwrap();
        let old = |changed| Stamp { size: now.size, changed, ..Stamp::default() };
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            std::fs::write(&clock, b"tick").unwrap();
            let tick = std::fs::metadata(&clock).unwrap();
            std::fs::remove_file(&clock).unwrap();
            let born = tick.created().or(tick.modified()).unwrap();
            let modified = std::fs::metadata(path).unwrap().modified().unwrap();
            if born > modified {
                return (modified, [now, old(now.changed), old(now.modified)]);
            }
            assert!(Instant::now() < deadline, "the clock is not advancing");
        }
    }

    #[test]
    fn only_a_write_in_place_counts_as_written() {
        use FileHistory::{Unknown, Unwritten, Written};
        type Change = fn(&Path, SystemTime);
        fn replace(path: &Path, _: SystemTime) {
            std::fs::copy(path, beside(path, "-copy")).unwrap();
            std::fs::rename(beside(path, "-copy"), path).unwrap();
        }
        let write: Change = |path, _| std::fs::write(path, b"after!").unwrap();
        let cp_a: Change = |path, time| {
            replace(path, time);
            set_mtime(path, time);
        };
        let cases: [(&str, Change, FileHistory); 5] = [
            ("write", write, Written),
            ("ctime alone", set_mtime, Unwritten),
            ("cp -a", cp_a, Unwritten),
            ("cp -r", replace, Unknown),
            ("an older mtime", |path, time| set_mtime(path, time - Duration::from_secs(9)), Unknown),
        ];
        for (name, change, expected) in cases {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("a.db");
            let (time, stamps) = stamped(&path);
            assert!(
                stamps.iter().all(|stamp| stamp.matches_file(&path) && !stamp.corrupt().matches_file(&path))
            );
            change(&path, time);
            let has_birth_time = std::fs::metadata(&path).unwrap().created().is_ok();
            for stamp in stamps {
                let is_provable = expected != Written || has_birth_time || stamp.inode != 0;
                let expected = if is_provable { expected } else { Unknown };
                assert_eq!(stamp.history(&path).unwrap(), expected, "{name}: {stamp:?}");
                let goes_by_mtime = stamp.changed & IS_CTIME == 0;
                assert_eq!(
                    stamp.matches_file(&path),
                    goes_by_mtime && expected == Unwritten,
                    "{name}: {stamp:?}"
                );
            }
            assert_eq!(Stamp::default().history(&path).unwrap(), Unknown, "{name}");
        }
    }

    #[test]
    fn a_directory_that_was_overwritten_in_place_proves_no_write() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let (time, [stamp, ..]) = stamped(&path);
        for file in [beside(&path, "-gate"), path.clone()] {
            set_mtime(&file, time + Duration::from_secs(9));
        }
        assert_eq!(stamp.history(&path).unwrap(), FileHistory::Unknown);
    }
}
