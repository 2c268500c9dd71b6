//! Reads the pages of a database before and after the next transaction: from the log entries after the durable entry,
//! or else from the database file.

use crate::db::database::Database;
use bytes::Bytes;
use quire_node_archive::history::overlay::{NextPages, PageOverlay, SharedPool};
use quire_node_rowdiff::{Pages, RowsError};
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::Transaction;
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;

/// The maximum number of pages from the database file that are cached for later transactions.
const MAX_CACHED_PAGES: usize = 128;

/// A database's pages before the next transaction that the change feed reads.
#[derive(Debug)]
pub struct PreImages {
    /// The last entry in the database file, as of the latest check.
    durable: u64,
    written: PageOverlay,
    /// Cached pages of the database file.
    cache: RefCell<HashMap<u32, Bytes>>,
}

/// The database's pages before or after a transaction.
pub struct FeedState<'a> {
    /// The pages before the transaction.
    pub before: &'a PreImages,
    /// The pages that the transaction writes. `None` selects the state before it.
    pub next: Option<&'a NextPages>,
    /// Supplies the pages that were not written after the durable entry.
    pub database: &'a Database,
}

impl PreImages {
    /// Starts from the database file, which has `count` pages and all entries up to `durable`.
    pub fn new(images: SharedPool, durable: u64, count: u32) -> PreImages {
        PreImages { durable, written: PageOverlay::new(images, count), cache: RefCell::default() }
    }

    /// Adds the pages of a transaction, or of a part of it.
    pub fn take(&self, next: &mut NextPages, txn: &Transaction<'_>) -> io::Result<()> {
        self.written.take(next, txn).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => io::Error::other("the disk is nearly full"),
            _ => error,
        })
    }

    /// Advances to the state after the transaction.
    pub fn apply(&mut self, index: u64, next: NextPages) {
        let (cache, count) = (self.cache.get_mut(), self.written.count(Some(&next)));
        next.pages().iter().for_each(|page| _ = cache.remove(page));
        cache.retain(|page, _| *page <= count);
        self.written.apply(index, next);
    }

    /// Records that the database file has everything up to this entry.
    pub fn advance_durable(&mut self, durable: u64) {
        if durable > self.durable {
            self.durable = durable;
            self.written.forget(durable);
        }
    }

    /// Whether no pages are held beyond those in the database file.
    pub fn is_empty(&self) -> bool {
        self.written.is_empty()
    }
}

impl FeedState<'_> {
    fn stored(&self, page: u32) -> Result<Bytes, RowsError> {
        let mut image = vec![0; self.database.page_size.bytes()];
        match self.database.storage.read_stored(PageNo(page), &mut image) {
            Ok(true) => Ok(image.into()),
            Ok(false) => Err(RowsError::Read(format!(
                "page {page} of the database file does not match its hash at entry {}",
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
        let mut cache = self.before.cache.borrow_mut();
        if let Some(image) = cache.get(&page) {
            return Ok(image.clone());
        }
        let image = self.stored(page)?;
        if cache.len() >= MAX_CACHED_PAGES {
            cache.clear();
        }
        cache.insert(page, image.clone());
        Ok(image)
    }
}
