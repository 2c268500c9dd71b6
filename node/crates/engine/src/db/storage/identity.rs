//! Detects files of an open database that were removed, renamed, replaced or truncated. The node still has the original
//! files open, but opening them by name fails or yields different files.

use super::Storage;
use super::wal::wal_path;
use crate::db::DbError;
use quire_node_util::files::beside;
use quire_vfs::format::FrameNo;
use quire_vfs::format::wal::{FRAME_HEADER_SIZE, FrameHeader, frame_offset};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::Ordering;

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

    /// Whether the WAL still has its published frames. If not, requests a rebuild of the files.
    ///
    /// An append after a truncation restores the file's length, and the lost frames then read as zeros. Writers check
    /// the length before each append, but a truncation may follow that check. So this also checks the headers of the
    /// first and the last published frame. Call it after each append, and before anything that was read from the WAL is
    /// replicated or made durable.
    ///
    /// It trusts the wal-index header, so check that first where possible: a corrupt header needs no rebuild.
    pub(in crate::db) fn check_wal(&self) -> bool {
        if let Some(header) = self.index_header().filter(|header| header.max_frame.0 > 0) {
            let is_present = |frame| {
                let mut bytes = [0; FRAME_HEADER_SIZE];
                let read = self.wal_file.read_exact_at(&mut bytes, frame_offset(frame, self.page_size));
                // An app may just have published frames that `Wal::accept` has yet to complete.
                read.is_ok() && (bytes[8..16] == header.salts.0 || FrameHeader::lacks_checksum(&bytes))
            };
            // A writer may have restarted the WAL since the header was read.
            let has_restarted = || self.index_header().is_none_or(|now| now.salts != header.salts);
            let has_last_byte =
                self.wal_file.read_exact_at(&mut [0], self.wal_bytes(header.max_frame) - 1).is_ok();
            let is_intact = has_last_byte && is_present(FrameNo(1)) && is_present(header.max_frame);
            if !is_intact && !has_restarted() {
                self.report_lost_frames();
            }
        }
        !self.has_lost_frames.load(Ordering::SeqCst)
    }

    /// Records that the WAL has lost frames, and requests a rebuild of the files.
    pub(super) fn report_lost_frames(&self) {
        if !self.has_lost_frames.swap(true, Ordering::SeqCst) {
            self.request_repair();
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
        let is_short = std::fs::metadata(&wal).is_ok_and(|metadata| metadata.len() < needed);
        if is_short && header() == before || self.has_lost_frames.load(Ordering::SeqCst) {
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
