//! The WAL and the wal-index that SQLite sees on a pipelined connection. Both belong to that connection alone, and
//! hold only what the connection has written in its current read transaction.

use super::ffi::{SQLITE_FULL, SQLITE_IOERR_READ, SQLITE_IOERR_SHORT_READ, SQLITE_IOERR_WRITE, SQLITE_OK};
use crate::format::wal::Salts;
use crate::format::wal_index::{self, IndexHeader, Region};
use crate::format::{FrameNo, PageSize};
use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU32;

/// The bytes of the WAL that are kept in memory. The rest of a large transaction goes to a temporary file.
const MEMORY_BYTES: usize = 4 << 20;
/// The buffer capacity that is retained between transactions.
const RETAINED_BYTES: usize = 64 << 10;

pub(super) struct PrivateWal {
    page_size: PageSize,
    /// Where the temporary file is preferably created: on the disk that would hold an ordinary WAL.
    directory: PathBuf,
    /// Boxed, as SQLite keeps their addresses.
    #[allow(clippy::vec_box, reason = "the regions must not move")]
    regions: Vec<Box<Region>>,
    memory: Vec<u8>,
    overflow: Option<File>,
}

impl PrivateWal {
    pub(super) fn new(page_size: PageSize, directory: PathBuf) -> PrivateWal {
        let mut wal =
            PrivateWal { page_size, directory, regions: Vec::new(), memory: Vec::new(), overflow: None };
        let region0 = wal.region(0);
        wal_index::publish(region0, &IndexHeader::empty());
        wal_index::reset_checkpoint_info(region0, FrameNo(0));
        wal
    }

    /// A region of the wal-index. It stays at its address until this value is dropped.
    pub(super) fn region(&mut self, n: usize) -> &Region {
        while self.regions.len() <= n {
            self.regions.push(Box::new([const { AtomicU32::new(0) }; _]));
        }
        &self.regions[n]
    }

    /// The header that SQLite last read or wrote.
    pub(super) fn header(&self) -> IndexHeader {
        wal_index::read_header(&self.regions[0]).unwrap_or_else(IndexHeader::empty)
    }

    /// Resets the WAL to empty, for a database of `pages` pages. The header differs from the previous header, so SQLite
    /// clears its page cache.
    pub(super) fn reset(&mut self, pages: u32) {
        let change = self.header().change.wrapping_add(1);
        let (page_size, salts) = (Some(self.page_size), Salts::default().next(change));
        wal_index::publish(
            &self.regions[0],
            &IndexHeader { change, pages, page_size, salts, ..IndexHeader::empty() },
        );
        wal_index::reset_checkpoint_info(&self.regions[0], FrameNo(0));
    }

    /// Discards the frames, as if a checkpoint had copied them. SQLite keeps its page cache, reads only the database
    /// file, and restarts the WAL when it next writes.
    pub(super) fn discard_frames(&mut self) {
        if !self.memory.is_empty() {
            wal_index::set_backfilled(&self.regions[0], self.header().max_frame);
            self.memory.clear();
            self.memory.shrink_to(RETAINED_BYTES);
            self.overflow = None;
        }
    }

    /// `xRead`.
    pub(super) fn read(&self, out: &mut [u8], offset: u64) -> c_int {
        let (memory_part, file_part) = out.split_at_mut(in_memory(offset, out.len()));
        if !memory_part.is_empty() {
            let Some(bytes) = self.memory.get(offset as usize..offset as usize + memory_part.len()) else {
                out.fill(0);
                return SQLITE_IOERR_SHORT_READ;
            };
            memory_part.copy_from_slice(bytes);
        }
        let offset = offset + memory_part.len() as u64;
        if file_part.is_empty()
            || self.overflow.as_ref().is_some_and(|file| file.read_exact_at(file_part, offset).is_ok())
        {
            return SQLITE_OK;
        }
        SQLITE_IOERR_READ
    }

    /// `xWrite`. Fails with SQLite's result code and the cause.
    pub(super) fn write(&mut self, data: &[u8], offset: u64) -> Result<(), (c_int, io::Error)> {
        let (memory_part, file_part) = data.split_at(in_memory(offset, data.len()));
        if !memory_part.is_empty() {
            let range = offset as usize..offset as usize + memory_part.len();
            self.memory.resize(self.memory.len().max(range.end), 0);
            self.memory[range].copy_from_slice(memory_part);
        }
        if file_part.is_empty() {
            return Ok(());
        }
        self.open_overflow()
            .and_then(|file| file.write_all_at(file_part, offset + memory_part.len() as u64))
            .map_err(|error| {
                let is_full =
                    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
                (if is_full { SQLITE_FULL } else { SQLITE_IOERR_WRITE }, error)
            })
    }

    fn open_overflow(&mut self) -> io::Result<&File> {
        match &mut self.overflow {
            Some(file) => Ok(file),
            // An app of the node's group may be unable to create files in the node's directory.
            none => {
                Ok(none.insert(tempfile::tempfile_in(&self.directory).or_else(|_| tempfile::tempfile())?))
            }
        }
    }
}

/// How many of `len` bytes at this offset are in memory.
fn in_memory(offset: u64, len: usize) -> usize {
    (MEMORY_BYTES as u64).saturating_sub(offset).min(len as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_transaction_continues_in_a_file_without_a_name() {
        let directory = tempfile::tempdir().unwrap();
        let mut wal = PrivateWal::new(PageSize::DEFAULT, directory.path().to_owned());
        let offsets = [0, MEMORY_BYTES as u64 - 100, 3 * MEMORY_BYTES as u64];
        let page = |offset: u64| (0..4096).map(|n| (n + offset) as u8 | 1).collect::<Vec<_>>();
        offsets.iter().for_each(|&offset| wal.write(&page(offset), offset).unwrap());
        let mut out = vec![0; 4096];
        for offset in offsets {
            assert_eq!((wal.read(&mut out, offset), &out), (SQLITE_OK, &page(offset)));
        }
        assert_eq!((wal.memory.len(), directory.path().read_dir().unwrap().count()), (MEMORY_BYTES, 0));

        wal.discard_frames();
        assert!(wal.memory.capacity() <= RETAINED_BYTES);
        assert!(offsets.iter().all(|&offset| wal.read(&mut out, offset) != SQLITE_OK));
    }
}
