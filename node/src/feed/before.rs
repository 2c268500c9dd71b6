//! Reads the pages of a database before and after the next transaction: from the log entries since the
//! durable one, or else from the database file.

use crate::archive::history::overlay::{NextPages, PageOverlay, SharedPool};
use crate::core::rows::{Pages, RowsError};
use crate::db::database::Database;
use bytes::Bytes;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::Transaction;
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;

/// Pages that were read from the database file, and are held in memory for the next transactions.
const RECENT: usize = 128;

#[derive(Debug)]
pub(crate) struct Before {
    /// The last entry of the database file, when that was last checked.
    durable: u64,
    written: PageOverlay,
    /// Some pages of the database file.
    recent: RefCell<HashMap<u32, Bytes>>,
}

/// One of the two states.
pub(crate) struct FeedState<'a> {
    pub(crate) before: &'a Before,
    /// `None`: that before the transaction.
    pub(crate) next: Option<&'a NextPages>,
    pub(crate) database: &'a Database,
}

impl Before {
    /// A database as its file has it: with so many pages, up to this entry.
    pub(crate) fn new(images: SharedPool, durable: u64, count: u32) -> Before {
        Before { durable, written: PageOverlay::new(images, count), recent: RefCell::default() }
    }

    /// Takes a transaction, or a part of it.
    pub(crate) fn take(&self, next: &mut NextPages, txn: &Transaction<'_>) -> io::Result<()> {
        self.written.take(next, txn).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => io::Error::other("the disk is nearly full"),
            _ => error,
        })
    }

    /// Moves on to the state after the transaction.
    pub(crate) fn apply(&mut self, index: u64, next: NextPages) {
        let (recent, count) = (self.recent.get_mut(), self.written.count(Some(&next)));
        next.pages().iter().for_each(|page| _ = recent.remove(page));
        recent.retain(|page, _| *page <= count);
        self.written.apply(index, next);
    }

    /// Notes that the database file has everything up to this entry.
    pub(crate) fn is_durable(&mut self, durable: u64) {
        if durable > self.durable {
            self.durable = durable;
            self.written.forget(durable);
        }
    }

    /// Whether the database file has all pages.
    pub(crate) fn is_empty(&self) -> bool {
        self.written.is_empty()
    }
}

impl FeedState<'_> {
    fn stored(&self, page: u32) -> Result<Bytes, RowsError> {
        let mut image = vec![0; self.database.page_size.bytes()];
        match self.database.storage.read_stored(PageNo(page), &mut image) {
            Ok(true) => Ok(image.into()),
            Ok(false) => Err(RowsError::Read(format!(
                "page {page} of the database file is not as it was after entry {}",
                self.before.durable
            ))),
            Err(error) => Err(RowsError::Read(error.to_string())),
        }
    }
}

impl Pages for FeedState<'_> {
    fn count(&self) -> u32 {
        self.before.written.count(self.next)
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        if let Some(image) = self.before.written.read(self.next, page)? {
            return Ok(image);
        }
        let mut recent = self.before.recent.borrow_mut();
        if let Some(image) = recent.get(&page) {
            return Ok(image.clone());
        }
        let image = self.stored(page)?;
        if recent.len() >= RECENT {
            recent.clear();
        }
        recent.insert(page, image.clone());
        Ok(image)
    }
}
