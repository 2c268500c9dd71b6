//! The lock on the two files that the node writes itself: the WAL and the side file.
//!
//! Lock order: take this lock before the database's state lock, as a sync must not block threads that need the
//! state. A thread that holds the state lock may only use `try_files`.

use super::Storage;
use super::side_file::{Durable, Record, ScrubMark, SideFile};
use super::wal::{TakePage, Wal};
use crate::db::DbError;
use quire_node_core::recovery::Publication;
use quire_node_util::files::allocate;
use quire_node_util::lock::lock;
use quire_vfs::format::PageNo;
use quire_vfs::format::wal_index::{self, IndexHeader, WalIndex};
use quire_vfs::holder::Holder;
use std::fs::File;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;

#[derive(Debug)]
pub(super) struct WritableFiles {
    pub wal: Wal,
    pub side: SideFile,
}

/// Exclusive write access to a database's WAL and side file. Changing the WAL or its index also needs the gate lock.
pub(crate) struct LockedFiles<'a> {
    storage: &'a Storage,
    files: MutexGuard<'a, WritableFiles>,
}

impl Storage {
    pub(in crate::db) fn files(&self) -> LockedFiles<'_> {
        LockedFiles { storage: self, files: lock(&self.files) }
    }

    pub(in crate::db) fn try_files(&self) -> Option<LockedFiles<'_>> {
        Some(LockedFiles { storage: self, files: self.files.try_lock().ok()? })
    }

    /// Repairs the wal-index after a writer died; needs the gate lock. Fails if another program has changed the index.
    /// A retired index stays invalid, or its apps would keep reading the old files.
    pub(in crate::db) fn repair_index(&self) -> Result<(), DbError> {
        if wal_index::is_retired(self.holder.region(0)?) && self.retired().is_some() {
            return Ok(());
        }
        self.files().repair_index()
    }

    /// Makes sure that stock SQLite could recover all of the WAL. Returns false if that needs a repair, and an app
    /// holds the gate lock. The caller ensures that the worker publishes nothing meanwhile.
    pub(in crate::db) fn ensure_checksums(&self) -> Result<bool, DbError> {
        let wal = &self.files().files.wal;
        if let Some(header) = self.index_header()
            && wal.first_without_checksum(&header)?.is_none()
        {
            return Ok(true);
        }
        if !matches!(self.try_lock_gate(), Ok(true)) {
            return Ok(false);
        }
        let repaired = self.index_header().map(|header| wal.repair_checksums(&self.holder, header));
        self.unlock_gate();
        repaired.transpose().map(|_| true)
    }
}

/// Operations on the WAL.
impl LockedFiles<'_> {
    /// Writes pages as one transaction, which is invisible until the returned header is published.
    pub(crate) fn prepare<'a>(
        &mut self,
        pages: impl ExactSizeIterator<Item = (PageNo, &'a [u8])> + Clone,
        db_size: u32,
    ) -> Result<IndexHeader, DbError> {
        self.append(|wal, holder| wal.prepare(holder, pages, db_size))
    }

    /// As `prepare`, for pages that don't fit into memory: `feed` delivers them in the order of `numbers`.
    pub(crate) fn prepare_from(
        &mut self,
        numbers: impl ExactSizeIterator<Item = PageNo>,
        db_size: u32,
        feed: impl FnOnce(&mut TakePage<'_>) -> Result<(), DbError>,
    ) -> Result<IndexHeader, DbError> {
        self.append(|wal, holder| wal.prepare_from(holder, numbers, db_size, feed))
    }

    /// Runs an append, and requests a rebuild if the WAL was truncated before or during it. The append continues, as
    /// the rebuild uses the frames that remain.
    fn append<T>(&mut self, append: impl FnOnce(&mut Wal, &Holder) -> T) -> T {
        let result = append(&mut self.files.wal, &self.storage.holder);
        if self.files.wal.has_gap() || !self.storage.check_wal() {
            self.storage.report_lost_frames();
        }
        result
    }

    /// Makes prepared frames visible.
    pub(crate) fn publish(&mut self, prepared: IndexHeader) -> Result<(), DbError> {
        self.files.wal.publish(&self.storage.holder, prepared)
    }

    /// Whether the wal-index shows a publication that an app was instructed to make. Repairs the index if the app has
    /// died.
    pub(crate) fn confirm_published(&mut self, record: &Record) -> Result<bool, DbError> {
        let Publication { salts, frame, .. } = record.publication;
        let header = self.files.wal.repair_index(&self.storage.holder, Some((salts, frame)))?;
        let is_published = self.files.wal.ends_with(&header, (salts, frame));
        if is_published {
            self.files.wal.accept(&self.storage.holder, header)?;
        }
        Ok(is_published)
    }

    /// Repairs the wal-index after a writer died. Fails if another program has changed the index.
    pub(crate) fn repair_index(&self) -> Result<(), DbError> {
        self.files.wal.repair_index(&self.storage.holder, None).map(drop)
    }

    /// Whether this header of the wal-index can come from the node or its apps.
    pub(crate) fn is_known_header(&self, header: &IndexHeader) -> bool {
        self.files.wal.is_known_header(header)
    }

    /// Whether the next append may be slow: it syncs the header if it restarts or unhides the WAL, and it scans an
    /// inherited WAL.
    pub(crate) fn may_block(&self) -> bool {
        let has_frames_to_copy = |region0| {
            wal_index::backfilled(region0) < wal_index::raw_max_frame(&wal_index::raw_header(region0))
        };
        self.is_wal_hidden()
            || self.files.wal.is_inherited()
            || !self.storage.holder.region(0).is_ok_and(has_frames_to_copy)
    }

    /// Lets a truncation take the space that pipelined commits have allocated. None may be pending.
    pub(crate) fn release_allocation(&self) {
        self.storage.allocated_bytes.store(0, Ordering::Relaxed);
    }

    /// Restarts the WAL if it is checkpointed and has no readers; returns its header. No writer may be active.
    pub(crate) fn restart_unused_wal(&mut self, header: IndexHeader) -> Result<IndexHeader, DbError> {
        self.files.wal.restart_unused(&self.storage.holder, header)
    }

    /// Truncates the WAL file towards `target` bytes. Keeps the frames of `header`, and the allocated space.
    pub(crate) fn truncate_wal(&self, header: &IndexHeader, target: u64) -> Result<(), DbError> {
        let allocated = || self.storage.allocated_bytes.load(Ordering::SeqCst);
        let length = target.max(self.storage.wal_bytes(header.max_frame)).max(allocated());
        if length >= self.storage.wal_file_bytes() {
            return Ok(());
        }
        self.files.wal.truncate(header, length)?;
        // A pipelined commit may have allocated its space meanwhile.
        allocate(self.wal_file(), allocated()).map_err(DbError::io(self.storage.path(), "extending its WAL"))
    }

    pub(crate) fn is_wal_hidden(&self) -> bool {
        self.files.wal.is_hidden()
    }

    /// Writes the WAL's header if it was hidden, and returns whether it was.
    pub(crate) fn unhide_wal(&mut self) -> Result<bool, DbError> {
        self.files.wal.unhide()
    }

    /// The open WAL file, which stays readable even if it has been renamed or removed.
    pub(crate) fn wal_file(&self) -> &File {
        self.files.wal.file()
    }

    #[cfg(test)]
    pub(crate) fn wal_mut(&mut self) -> &mut Wal {
        &mut self.files.wal
    }
}

/// Operations on the side file.
impl LockedFiles<'_> {
    /// Records a publication before it happens; not synced.
    pub(crate) fn record(&mut self, record: &Record) -> Result<(), DbError> {
        self.files.side.record(record)
    }

    /// Marks the newest publication as seen; not synced.
    pub(crate) fn mark_seen(&mut self, record: &Record) -> Result<(), DbError> {
        self.files.side.mark_seen(record)
    }

    /// Writes page hashes, synced.
    pub(crate) fn write_hashes(&self, hashes: &[(PageNo, u64)]) -> Result<(), DbError> {
        self.files.side.write_hashes(hashes)
    }

    pub(super) fn read_hash(&self, page: PageNo) -> Result<u64, DbError> {
        self.files.side.read_hash(page)
    }

    /// Writes the durable slot, synced.
    pub(crate) fn set_durable(&mut self, durable: &Durable) -> Result<(), DbError> {
        self.files.side.set_durable(durable)
    }

    pub(crate) fn set_scrub_mark(&self, mark: ScrubMark) -> Result<(), DbError> {
        self.files.side.set_scrub_mark(mark)
    }
}
