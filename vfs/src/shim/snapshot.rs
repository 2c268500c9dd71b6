//! Reads a database's real files for a pipelined connection, whose SQLite sees neither the WAL nor the wal-index. It
//! follows SQLite's protocol for readers (`walTryBeginRead` and `sqlite3WalFindFrame`), so checkpoints and restarts of
//! the WAL respect these snapshots like those of any other reader.
//!
//! The functions between `xShmLock` and the host's lock are marked for inlining, as returns that follow a system call
//! are slow enough to show in a loop of point reads.

use super::ffi::*;
use super::host::HostFile;
use crate::format::wal::{self, FRAME_HEADER_SIZE};
use crate::format::wal_index::{
    self, IndexHeader, NoSuchRegion, READ_MARK_COUNT, REGION_SIZE, Region, WalIndex,
};
use crate::format::{FrameNo, PageNo, PageSize};
use crate::guard::Guarded;
use std::ffi::c_int;
use std::ptr::NonNull;
use std::sync::atomic::{Ordering, fence};

/// The files that all connections share, as the host's VFS has them open for one connection.
pub(super) struct SharedFiles {
    main: HostFile,
    wal: HostFile,
    page_size: PageSize,
    regions: Vec<&'static Region>,
    /// Truncation guards for all regions but the first, which the connection itself guards.
    guards: Vec<Guarded>,
    /// The header of the last snapshot, as stored and decoded.
    last: Option<([u32; 12], IndexHeader)>,
}

/// A published state, and the reader slot that preserves it.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub header: IndexHeader,
    /// The last frame that has been checkpointed into the database file.
    backfilled: FrameNo,
    slot: usize,
}

impl WalIndex for SharedFiles {
    type Error = NoSuchRegion;

    fn region(&self, n: u32) -> Result<&Region, NoSuchRegion> {
        self.regions.get(n as usize).copied().ok_or(NoSuchRegion)
    }
}

impl SharedFiles {
    /// The returned value must be dropped before the wal-index is unmapped.
    pub(super) fn new(
        main: HostFile,
        wal: HostFile,
        page_size: PageSize,
        region0: &'static Region,
    ) -> SharedFiles {
        SharedFiles { main, wal, page_size, regions: vec![region0], guards: Vec::new(), last: None }
    }

    /// Whether a mapped region was truncated.
    pub(super) fn is_lost(&self) -> bool {
        self.guards.iter().any(Guarded::is_lost)
    }

    /// Takes a snapshot of the current state. `SQLITE_BUSY` means that the state changed meanwhile, or that no slot was
    /// free: the caller retries.
    #[inline]
    pub(super) fn acquire(&mut self) -> Result<Snapshot, c_int> {
        let region0 = self.regions[0];
        let (raw, header) = match self.last.filter(|(raw, _)| *raw == wal_index::raw_header(region0)) {
            Some(unchanged) => unchanged,
            None => {
                let header = wal_index::read_header(region0).ok_or(SQLITE_BUSY)?;
                *self.last.insert((header.to_words(), header))
            }
        };
        let is_backfilled = wal_index::backfilled(region0) == header.max_frame;
        // Slot 0 is for readers that ignore the WAL. A checkpoint holds it while it copies.
        let (slot, mark) = match is_backfilled && self.lock(0, SQLITE_SHM_SHARED)? {
            true => (0, wal_index::read_mark(region0, 0)),
            false => self.lock_mark(header.max_frame)?,
        };
        let backfilled = if slot == 0 { header.max_frame } else { wal_index::backfilled(region0) };
        let snapshot = Snapshot { header, backfilled, slot };
        fence(Ordering::Acquire);
        let is_unchanged =
            wal_index::raw_header(region0) == raw && wal_index::read_mark(region0, slot) == mark;
        match if is_unchanged { self.map_up_to(header.max_frame) } else { Err(SQLITE_BUSY) } {
            Ok(()) => Ok(snapshot),
            Err(code) => {
                self.release(snapshot);
                Err(code)
            }
        }
    }

    #[inline]
    pub(super) fn release(&self, Snapshot { slot, .. }: Snapshot) {
        self.unlock(slot, SQLITE_SHM_SHARED);
    }

    /// The frame that holds a page in this snapshot; `None` if the database file has it.
    pub(super) fn find(&self, snapshot: &Snapshot, page: PageNo) -> Result<Option<FrameNo>, c_int> {
        wal_index::find_after(self, page, snapshot.backfilled, snapshot.header.max_frame)
            .map_err(|_| SQLITE_IOERR_READ)
    }

    /// Reads from a page, beginning `within` bytes into it.
    pub(super) fn read(&self, snapshot: &Snapshot, page: PageNo, within: u64, out: &mut [u8]) -> c_int {
        match self.find(snapshot, page) {
            Ok(Some(frame)) => {
                let offset = wal::frame_offset(frame, self.page_size) + FRAME_HEADER_SIZE as u64 + within;
                match self.wal.read(out, offset) {
                    // The WAL was truncated. SQLite believes that it reads the main file, whose short reads are zeros.
                    SQLITE_IOERR_SHORT_READ => SQLITE_IOERR_READ,
                    code => code,
                }
            }
            Ok(None) => self.main.read(out, u64::from(page.0 - 1) * u64::from(self.page_size.get()) + within),
            Err(code) => code,
        }
    }

    /// Locks the slot with the highest read mark that doesn't exceed `last`, after raising a free slot's mark to `last`
    /// if necessary. Returns the slot and its mark, which may have changed before the lock was taken.
    #[inline]
    fn lock_mark(&self, last: FrameNo) -> Result<(usize, u32), c_int> {
        let marks = (1..READ_MARK_COUNT).map(|slot| (slot, wal_index::read_mark(self.regions[0], slot)));
        let mut best = marks.filter(|(_, mark)| *mark <= last.0).max_by_key(|(_, mark)| *mark);
        for slot in 1..READ_MARK_COUNT {
            if best.is_none_or(|(_, mark)| mark < last.0) && self.lock(slot, SQLITE_SHM_EXCLUSIVE)? {
                wal_index::set_read_mark(self.regions[0], slot, last);
                self.unlock(slot, SQLITE_SHM_EXCLUSIVE);
                best = Some((slot, last.0));
            }
        }
        match best {
            Some((slot, mark)) if self.lock(slot, SQLITE_SHM_SHARED)? => Ok((slot, mark)),
            _ => Err(SQLITE_BUSY),
        }
    }

    /// Tries to lock a reader slot.
    #[inline]
    fn lock(&self, slot: usize, mode: c_int) -> Result<bool, c_int> {
        match self.main.shm_lock(WAL_READ_LOCK0 + slot as c_int, 1, SQLITE_SHM_LOCK | mode) {
            SQLITE_OK => Ok(true),
            code if code & 0xff == SQLITE_BUSY => Ok(false),
            code => Err(code),
        }
    }

    #[inline]
    fn unlock(&self, slot: usize, mode: c_int) {
        self.main.shm_lock(WAL_READ_LOCK0 + slot as c_int, 1, SQLITE_SHM_UNLOCK | mode);
    }

    fn map_up_to(&mut self, last: FrameNo) -> Result<(), c_int> {
        for n in self.regions.len() as u32..wal_index::regions_for(last) {
            let mapped = self.main.shm_map(n as c_int, REGION_SIZE as c_int, 0)?;
            let region = NonNull::new(mapped.cast::<Region>()).ok_or(SQLITE_IOERR_SHMMAP)?;
            self.guards.push(Guarded::new(region));
            // SAFETY: the host has mapped REGION_SIZE bytes, which stay there until xShmUnmap; this value is dropped
            // before that. All access is atomic.
            self.regions.push(unsafe { region.as_ref() });
        }
        Ok(())
    }
}
