//! Reads a database's pages directly from the WAL and the database file, and runs checkpoints through SQLite.

use super::Storage;
use super::growth::OldSnapshot;
use super::stamp::Stamp;
use super::wal::wal_path;
use crate::db::{DbError, sql};
use quire_node_util::files::{allocate, allocated_bytes};
use quire_node_util::text::hex;
use quire_vfs::format::checksum::page_hash;
use quire_vfs::format::wal::{FRAME_HEADER_SIZE, Salts, frame_offset};
use quire_vfs::format::wal_index::{self, IndexHeader, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::holder::{Holder, IndexLock};
use ring::digest::SHA256;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

/// A growing WAL is allocated ahead, as the next pipelined writer waits for each allocation.
const MAX_ALLOCATE_AHEAD_BYTES: u64 = 1 << 20;

/// The frames of the WAL that pages are read from.
#[derive(Clone, Copy, Default)]
pub(crate) struct FrameRange {
    /// The last frame that a checkpoint has copied. SQLite reads the pages of frames up to here from the database file
    /// (`minFrame`), so corruption in the file must be detected even while the WAL still has those pages.
    pub copied: FrameNo,
    pub last: FrameNo,
}

impl Storage {
    /// The header of the wal-index; `None` while it is being written, or if it is invalid.
    pub(in crate::db) fn index_header(&self) -> Option<IndexHeader> {
        self.holder.region(0).ok().and_then(wal_index::read_header)
    }

    /// The length of a WAL with this many frames.
    pub(in crate::db) fn wal_bytes(&self, frames: FrameNo) -> u64 {
        if frames.0 == 0 { 0 } else { frame_offset(FrameNo(frames.0 + 1), self.page_size) }
    }

    /// The length of the WAL's file, which a restart doesn't change; 0 if it is unknown.
    pub(in crate::db) fn wal_file_bytes(&self) -> u64 {
        self.wal_file.metadata().map_or(0, |metadata| metadata.len())
    }

    /// Allocates the disk space for appending this many frames to the WAL and its index.
    pub(in crate::db) fn allocate_frames(&self, count: usize) -> io::Result<()> {
        let last = wal_index::raw_max_frame(&wal_index::raw_header(
            self.holder.region(0).map_err(io::Error::other)?,
        ));
        let last = FrameNo(last.0.saturating_add(count.try_into().unwrap_or(u32::MAX)));
        let (length, allocated) = (self.wal_bytes(last), self.preallocated_bytes.load(Ordering::Relaxed));
        self.allocated_bytes.store(length, Ordering::SeqCst);
        // A truncation frees what was allocated.
        if length > allocated || allocated_bytes(&self.wal_file) < Some(allocated) {
            let allocate = |length| allocate(&self.wal_file, length).map(|()| length);
            let ahead = (length / 4).min(MAX_ALLOCATE_AHEAD_BYTES);
            self.preallocated_bytes
                .store(allocate(length + ahead).or_else(|_| allocate(length))?, Ordering::Relaxed);
        }
        self.holder.region(wal_index::regions_for(last) - 1).map(drop).map_err(io::Error::other)
    }

    /// The oldest snapshot that is being read now, unless it is the newest state. Its reader may be an app, a stock
    /// SQLite or the node itself.
    pub(in crate::db) fn oldest_snapshot(&self) -> Option<OldSnapshot> {
        let region0 = self.holder.region(0).ok()?;
        let header = wal_index::read_header(region0)?;
        let mut oldest: Option<OldSnapshot> = None;
        for slot in 0..wal_index::READ_MARK_COUNT {
            // Readers in slot 0 see only the database file, and no checkpoint copies anything meanwhile.
            let frame = match slot {
                0 => wal_index::backfilled(region0),
                _ => FrameNo(wal_index::read_mark(region0, slot)),
            };
            if frame >= oldest.map_or(header.max_frame, |oldest| oldest.frame) {
                continue;
            }
            let lock = IndexLock::Reader(slot);
            if self.holder.try_lock(lock).ok()? {
                self.holder.unlock(lock);
            } else {
                oldest = Some(OldSnapshot { salts: header.salts, frame, pid: self.holder.lock_owner(lock) });
            }
        }
        oldest
    }

    /// Reads consecutive pages without locking or waiting. During a write or a checkpoint, a page may be stale, too new
    /// or torn, so the caller must verify it.
    pub fn read_unlocked(&self, first: PageNo, out: &mut [u8]) -> Result<(), DbError> {
        let region0 = self.holder.region(0)?;
        let last = wal_index::read_header(region0).map_or(FrameNo(0), |header| header.max_frame);
        let frames = FrameRange { last, ..FrameRange::default() };
        let path = wal_path(self.path());
        let wal = File::open(&path).map_err(DbError::io(&path, "opening it"))?;
        for (n, page) in (0..).zip(out.chunks_exact_mut(self.page_size.bytes())) {
            self.read_at(&wal, frames, PageNo(first.0.saturating_add(n)), page)?;
        }
        Ok(())
    }

    /// Reads a page from these frames of the WAL, or else from the file.
    pub(in crate::db) fn read_at(
        &self,
        wal: &File,
        frames: FrameRange,
        page: PageNo,
        out: &mut [u8],
    ) -> Result<(), DbError> {
        let newest = wal_index::find(&self.holder, page, frames.last).map_err(DbError::index(self.path()))?;
        match newest.filter(|frame| *frame > frames.copied) {
            None => Ok(self.holder.read_page(page, self.page_size, out)?),
            Some(frame) => {
                let at = frame_offset(frame, self.page_size) + FRAME_HEADER_SIZE as u64;
                let read = wal.read_exact_at(out, at);
                read.map_err(DbError::io(&wal_path(self.path()), "reading a frame"))
            }
        }
    }

    /// Reads a page from the database file. Returns whether it matches the hash that the last checkpoint recorded.
    pub(crate) fn read_stored(&self, page: PageNo, out: &mut [u8]) -> Result<bool, DbError> {
        self.holder.read_page(page, self.page_size, out)?;
        let hash = self.files().read_hash(page)?;
        Ok(hash == page_hash(page, out))
    }

    /// The database file's present stamp.
    pub(in crate::db) fn stamp(&self) -> Result<Stamp, DbError> {
        stamp_of(&self.holder, self.page_size)
    }

    /// The SHA-256 of the database file's current content.
    pub(in crate::db) fn hash_file(&self) -> Result<String, DbError> {
        let pages = self.holder.file_size()? / u64::from(self.page_size.get());
        let mut page = vec![0; self.page_size.bytes()];
        let mut hash = ring::digest::Context::new(&SHA256);
        for number in (1..).take(pages as usize) {
            self.holder.read_page(PageNo(number), self.page_size, &mut page)?;
            hash.update(&page);
        }
        Ok(hex(hash.finish().as_ref()))
    }

    /// Runs SQLite's checkpoint, which copies the WAL into the database file. Returns whether all frames up to `frame`
    /// were copied.
    pub(in crate::db) fn copy_wal(&self, salts: Salts, frame: FrameNo) -> Result<bool, DbError> {
        let writer = sql::checkpointer(self.path())?;
        self.ensure_present()?;
        let error = sql::error(self.path(), "checkpointing it");
        let is_busy: bool =
            writer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| row.get(0)).map_err(error)?;
        Ok(!is_busy && wal_index::is_copied(self.holder.region(0)?, salts, frame))
    }
}

/// The present stamp of a database file.
pub(crate) fn stamp_of(holder: &Holder, page_size: PageSize) -> Result<Stamp, DbError> {
    let mut page = vec![0; page_size.bytes()];
    holder.read_page(PageNo(1), page_size, &mut page)?;
    Stamp::of(holder.path(), &page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_vfs::format::wal_index::{REGION_SIZE, Region, is_copied};
    use std::sync::atomic::AtomicU32;
    /// A torn wal-index header proves nothing, and pages that are only in the WAL must not count as durable.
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
        assert!(!is_copied(9), "a torn header identifies no WAL");
        wal_index::publish(&region, &of(8, 2));
        assert!(is_copied(9), "the next WAL has begun");
    }
}
