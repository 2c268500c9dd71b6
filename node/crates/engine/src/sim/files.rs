//! The files of a database, as an app's SQLite has them open.

use super::ledger::PAGE;
use super::world::World;
use crate::db::sql;
use quire_vfs::format::wal::{FRAME_HEADER_SIZE, frame_offset};
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::gate::lock::GateLock;
use quire_vfs::holder::Holder;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;

/// The files of a database.
pub(super) struct Files {
    world: Arc<World>,
    path: PathBuf,
    pub(super) size: PageSize,
    pub(super) holder: Holder,
    pub(super) wal: File,
    pub(super) lock: GateLock,
    inode: u64,
}

impl Drop for Files {
    fn drop(&mut self) {
        self.world.attach(self.inode, false);
    }
}

impl Files {
    pub(super) fn open(world: &Arc<World>, path: PathBuf) -> Option<Files> {
        let size = PageSize::new(PAGE).unwrap();
        // SAFETY: the functions are those of the SQLite that is linked into this program.
        let holder = unsafe { Holder::open(&sql::api(), &path) }.ok()?;
        let wal =
            OpenOptions::new().read(true).write(true).open(crate::db::storage::wal::wal_path(&path)).ok()?;
        let lock = GateLock::open(&path, false).ok()?;
        let inode = std::fs::metadata(&path).ok()?.ino();
        world.attach(inode, true);
        Some(Files { world: world.clone(), path, size, holder, wal, lock, inode })
    }

    /// Whether another file now has the database's path.
    pub(super) fn is_replaced(&self) -> bool {
        std::fs::metadata(&self.path).map_or(true, |found| found.ino() != self.inode)
    }

    pub(super) fn read(&self, page: PageNo, max: FrameNo) -> Vec<u8> {
        let mut out = vec![0; self.size.bytes()];
        match wal_index::find(&self.holder, page, max).unwrap() {
            Some(frame) => {
                let at = frame_offset(frame, self.size) + FRAME_HEADER_SIZE as u64;
                self.wal.read_exact_at(&mut out, at).unwrap();
            }
            None => self.holder.read_page(page, self.size, &mut out).unwrap(),
        }
        out
    }

    /// All pages, as a new reader sees them; `None` if the wal-index requires the database to be reopened.
    pub(super) fn pages(&self) -> Option<Vec<Vec<u8>>> {
        let header = wal_index::read_header(self.holder.region(0).ok()?)?;
        let in_file = (self.holder.file_size().ok()? / u64::from(PAGE)) as u32;
        let count = if header.max_frame.0 > 0 { header.pages } else { in_file };
        Some((1..=count).map(|page| self.read(PageNo(page), header.max_frame)).collect())
    }
}
