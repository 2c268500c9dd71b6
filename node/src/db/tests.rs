//! What tests see of a database.

use super::applier::wal_path;
use super::database::{Database, State};
use super::view::FrameRange;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::wal_index::{self, WalIndex};

impl Database {
    /// All pages as a reader sees them, and the expected checksum.
    pub(crate) fn contents(&self) -> (Vec<Vec<u8>>, DbChecksum) {
        let region0 = self.holder.region(0).unwrap();
        let last = wal_index::read_header(region0).unwrap().max_frame;
        let frames = FrameRange { copied: wal_index::backfilled(region0), last };
        let wal = std::fs::File::open(wal_path(self.path())).unwrap();
        let state = self.state();
        let page = |number| {
            let mut out = vec![0; self.page_size.bytes()];
            self.read_at(&wal, frames, PageNo(number), &mut out).unwrap();
            out
        };
        ((1..=state.applied.pages()).map(page).collect(), state.applied.hashes().checksum())
    }

    /// Whether a page matches its hash.
    pub(crate) fn is_sound(&self, page: u32, found: &[Vec<u8>]) -> bool {
        let hash = page_hash(PageNo(page), &found[page as usize - 1]);
        self.state().applied.hashes().get(PageNo(page)) == Some(hash)
    }

    /// Its state in words.
    pub(crate) fn debug(&self) -> String {
        let state = self.state();
        let State { lessor, writers, pending, publishing, queue, running, .. } = &*state;
        let pending = pending.as_ref().map(|p| p.id);
        let publishing = publishing.as_ref().map(|p| (p.session, p.ended));
        format!(
            "last {}, head {:?}, {lessor:?}, {writers:?}, pending {pending:?}, publishing {publishing:?}, {} queued, \
             running {running}",
            state.applied.last(),
            state.head,
            queue.len()
        )
    }
}
