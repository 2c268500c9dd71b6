//! Replays a database's transactions in order, on top of a historical view.

use super::diff::{CancelCheck, CancellableView};
use super::overlay::{NextPages, PageOverlay, Pool};
use super::spill::SpillFile;
use bytes::Bytes;
use quire_node_rowdiff::{Pages, RowsError};
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::Transaction;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// The state of a database during a replay.
pub(super) struct Replay<'a> {
    base: Option<CancellableView<'a>>,
    limit: CancelCheck<'a>,
    /// Pages up to this number come from `base`, unless they were written since; higher pages were truncated away.
    base_pages: u32,
    page_size: PageSize,
    written: PageOverlay,
}

/// The current pages of a replay. If `next` is given, its writes are included.
pub(super) struct ReplayedState<'r, 'a> {
    pub(super) replay: &'r Replay<'a>,
    pub(super) next: Option<&'r NextPages>,
}

impl<'a> Replay<'a> {
    /// Starts from a view, or from an empty database.
    pub(super) fn new(
        base: Option<CancellableView<'a>>,
        limit: CancelCheck<'a>,
        directory: &Path,
    ) -> io::Result<Replay<'a>> {
        let pool = Arc::new(Mutex::new(Pool::new(SpillFile::new(directory)?, 0)));
        let base_pages = base.as_ref().map_or(0, Pages::count);
        let page_size = base.as_ref().map_or(PageSize::DEFAULT, |base| base.view.page_size());
        Ok(Replay { base, limit, base_pages, page_size, written: PageOverlay::new(pool, base_pages) })
    }

    /// Resets to an empty database after a drop. A new incarnation may follow.
    pub(super) fn clear(&mut self) {
        (self.base, self.base_pages) = (None, 0);
        // Apply an empty transaction, which truncates the overlay to zero pages.
        self.written.apply(0, NextPages::default());
    }

    /// Adds a transaction, or a piece of one, to `next`.
    pub(super) fn take(&mut self, next: &mut NextPages, txn: &Transaction<'_>) -> io::Result<()> {
        if txn.page_size() != self.page_size {
            self.clear();
            self.page_size = txn.page_size();
        }
        self.written.take(next, txn)
    }

    /// Moves on to the state after the transaction.
    pub(super) fn apply(&mut self, next: NextPages) {
        self.base_pages = self.base_pages.min(self.written.count(Some(&next)));
        self.written.apply(0, next);
    }
}

impl Pages for ReplayedState<'_, '_> {
    fn count(&self) -> u32 {
        self.replay.written.count(self.next)
    }

    fn admit(&self, bytes: usize) -> Result<(), RowsError> {
        self.replay.limit.admit(bytes).map_err(|why| RowsError::Read(why.to_string()))
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        let Replay { base, base_pages, page_size, written, .. } = self.replay;
        match (written.read(self.next, page)?, base) {
            (Some(image), _) => Ok(image),
            (None, Some(base)) if page <= *base_pages => base.read(page),
            _ => Ok(vec![0; page_size.bytes()].into()),
        }
    }
}
