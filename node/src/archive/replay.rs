//! Replays the transactions of a database one after the other, from a past state on.

use super::diff::AwaitedPast;
use super::images::Images;
use super::written::{NextPages, Pool, Written};
use crate::core::rows::{Pages, RowsError};
use bytes::Bytes;
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::Transaction;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// A database before the next transaction.
pub(super) struct Replay<'a> {
    base: Option<AwaitedPast<'a>>,
    /// Pages of that state up to this one are unchanged, unless they were written.
    kept: u32,
    page_size: PageSize,
    written: Written,
}

/// The same; with `next`, after that transaction.
pub(super) struct ReplayedState<'r, 'a> {
    pub(super) replay: &'r Replay<'a>,
    pub(super) next: Option<&'r NextPages>,
}

impl<'a> Replay<'a> {
    /// Begins with a state, or with no database.
    pub(super) fn new(base: Option<AwaitedPast<'a>>, directory: &Path) -> io::Result<Replay<'a>> {
        let pool = Arc::new(Mutex::new(Pool::new(Images::new(directory)?, 0)));
        let kept = base.as_ref().map_or(0, Pages::count);
        let page_size = base.as_ref().map_or(PageSize::DEFAULT, |base| base.past.page_size());
        Ok(Replay { base, kept, page_size, written: Written::new(pool, kept) })
    }

    /// Notes that the database was dropped. A new one of the same name may follow.
    pub(super) fn clear(&mut self) {
        (self.base, self.kept) = (None, 0);
        // A transaction that leaves no page.
        self.written.apply(0, NextPages::default());
    }

    /// Takes a transaction, or a piece of it.
    pub(super) fn take(&mut self, next: &mut NextPages, txn: &Transaction<'_>) -> io::Result<()> {
        if txn.page_size() != self.page_size {
            self.clear();
            self.page_size = txn.page_size();
        }
        self.written.take(next, txn)
    }

    /// Moves on to the state after the transaction.
    pub(super) fn apply(&mut self, next: NextPages) {
        self.kept = self.kept.min(self.written.count(Some(&next)));
        self.written.apply(0, next);
    }
}

impl Pages for ReplayedState<'_, '_> {
    fn count(&self) -> u32 {
        self.replay.written.count(self.next)
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        let Replay { base, kept, page_size, written } = self.replay;
        match (written.read(self.next, page)?, base) {
            (Some(image), _) => Ok(image),
            (None, Some(base)) if page <= *kept => base.read(page),
            _ => Ok(vec![0; page_size.bytes()].into()),
        }
    }
}
