//! Test-only accessors of a database.

use super::{Database, State};
use crate::db::storage::pages::FrameRange;
use crate::db::storage::wal::wal_path;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::wal_index::{self, WalIndex};

impl Database {
    /// All pages as a reader sees them, and the expected checksum.
    pub(crate) fn contents(&self) -> (Vec<Vec<u8>>, DbChecksum) {
        let region0 = self.storage.holder().region(0).unwrap();
        let last = wal_index::read_header(region0).unwrap().max_frame;
        let frames = FrameRange { copied: wal_index::backfilled(region0), last };
        let wal = std::fs::File::open(wal_path(self.path())).unwrap();
        let state = self.state();
        let page = |number| {
            let mut out = vec![0; self.page_size.bytes()];
            self.storage.read_at(&wal, frames, PageNo(number), &mut out).unwrap();
            out
        };
        ((1..=state.applied.pages()).map(page).collect(), state.applied.hashes().checksum())
    }

    /// The pages that a new reader would see, which may be ahead of the applied state after a start.
    pub(crate) fn visible_pages(&self) -> Option<Vec<Vec<u8>>> {
        let region0 = self.storage.holder().region(0).ok()?;
        let header = wal_index::read_header(region0)?;
        let frames = FrameRange { copied: wal_index::backfilled(region0), last: header.max_frame };
        let wal = std::fs::File::open(wal_path(self.path())).ok()?;
        let count = if header.max_frame.0 > 0 { header.pages } else { self.pages() };
        let page = |number| {
            let mut out = vec![0; self.page_size.bytes()];
            self.storage.read_at(&wal, frames, PageNo(number), &mut out).ok().map(|()| out)
        };
        (1..=count).map(page).collect()
    }

    /// The checksum of the applied state.
    pub(crate) fn checksum(&self) -> DbChecksum {
        self.state().applied.hashes().checksum()
    }

    /// Describes the database's state, for failure messages.
    pub(crate) fn debug(&self) -> String {
        let State { write, apply, applied, .. } = &*self.state();
        let (last, head, publisher, queued) =
            (applied.last(), apply.head(), apply.publisher(), apply.queued());
        let running = apply.is_worker_running();
        format!(
            "last {last}, head {head:?}, {write:?}, publishing {publisher:?}, {queued} queued, running {running}"
        )
    }
}
