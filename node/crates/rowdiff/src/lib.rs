//! Finds the rows that differ between two states of a database, from its pages, without SQL and without I/O.
//!
//! A page doesn't record which table it belongs to, and changing some rows moves other rows between pages. So:
//!
//! 1. [`Parents`] traces each changed page up to the root of its table. Unchanged tables are skipped.
//! 2. `tree` reads both b-trees of a changed table side by side, and skips what they have in common.
//! 3. Rows that differ are paired by their primary keys. So `INSERT OR REPLACE` counts as an update, although
//!    the row gets a new rowid, and `VACUUM` changes nothing.
//!
//! The running time depends on the size of the difference, not of the database. Corrupt pages cause an error.
//!
//! | module | what it does |
//! |---|---|
//! | `page` | b-tree pages, records and values |
//! | `side` | one state: its pages, its schema |
//! | `table` | what the records of a table mean, as [`schema`] derives it with an in-memory SQLite |
//! | `pair` | matches the tables and columns of two states |
//! | `parents` | the ancestors of changed pages |
//! | `tree` | the rows that differ between two b-trees |
//! | `keyed` | pairs those rows by their primary keys |
//! | [`changed`] | follows a database from one transaction to the next |

pub mod changed;
mod keyed;
mod page;
mod pair;
mod parents;
pub mod schema;
mod side;
mod table;
#[cfg(test)]
mod tests;
mod tree;

pub use page::Value;
pub use pair::Pair;
pub use parents::Parents;
pub use side::{Object, Side};
pub use table::{Change, Column, Row, SortOrder, Table};

use bytes::Bytes;
use keyed::KeyJoin;
use parents::DirtyPages;
use std::sync::Arc;
use tree::RowAddress;

/// Memory for pairing the changed rows of a table.
const MAX_PAIRING_BYTES: usize = 64 << 20;

/// The pages of one state of a database.
pub trait Pages {
    /// The size of the database, in pages.
    fn count(&self) -> u32;
    /// The bytes of a page; page numbers start at 1.
    fn read(&self, page: u32) -> Result<Bytes, RowsError>;
    /// Called before a record that spans several pages is read into memory, with its size.
    fn admit(&self, _bytes: usize) -> Result<(), RowsError> {
        Ok(())
    }
}

/// Why rows can't be compared.
#[derive(Debug, thiserror::Error)]
pub enum RowsError {
    /// The page with this number is not valid, or doesn't exist.
    #[error("page {0} is corrupt")]
    Corrupt(u32),
    /// SQLite rejects the definition of a table.
    #[error("the schema can't be read: {0}")]
    Schema(String),
    /// A page can't be read, for the reason that [`Pages::read`] gave.
    #[error("{0}")]
    Read(String),
    /// The callback that receives the rows has failed.
    #[error(transparent)]
    Visitor(#[from] std::io::Error),
}

/// Whether the callback that receives the rows wants more of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanControl {
    /// Deliver the next row.
    Continue,
    /// End the scan.
    Stop,
}

/// One state of a database, with the tables to compare.
#[derive(Clone, Copy)]
pub struct TablesAt<'s> {
    /// The state's pages.
    pub side: &'s Side<'s>,
    /// The tables whose rows are compared.
    pub tables: &'s [Arc<Table>],
}

/// Compares two states.
pub struct Comparison<'s> {
    old: &'s Side<'s>,
    new: &'s Side<'s>,
    dirty: DirtyPages,
    /// [`MAX_PAIRING_BYTES`], or less in a test.
    max_pairing_bytes: usize,
}

impl<'s> Comparison<'s> {
    /// Compares two states that can only differ in these pages. `parents` must describe the old state.
    pub fn new(
        old: TablesAt<'s>,
        new: &'s Side<'s>,
        changed: &[u32],
        parents: &mut Parents,
    ) -> Result<Comparison<'s>, RowsError> {
        let dirty = parents.dirty_pages(old.side, new, changed, old.tables)?;
        Ok(Comparison { old: old.side, new, dirty, max_pairing_bytes: MAX_PAIRING_BYTES })
    }

    /// Compares two states that may differ in all pages.
    pub fn of_all(old: &'s Side<'s>, new: &'s Side<'s>) -> Comparison<'s> {
        Comparison { old, new, dirty: DirtyPages::all(), max_pairing_bytes: MAX_PAIRING_BYTES }
    }

    /// Whether rows of a table may have changed, if it has the same root page in both states.
    pub(crate) fn touches(&self, table: &Table) -> bool {
        self.dirty.has(table.root)
    }

    /// Calls `take` with all rows that a table had in the old state.
    pub(crate) fn old_rows(
        &self,
        table: &Table,
        take: impl FnMut(Row) -> Result<ScanControl, RowsError>,
    ) -> Result<ScanControl, RowsError> {
        self.old.rows(table, take)
    }

    /// Whether no row of a table has changed.
    fn is_same(&self, pair: &Pair) -> bool {
        match (&pair.old, &pair.new) {
            (Some(old), Some(new)) => {
                old.root == new.root && !self.dirty.has(new.root) && pair.has_same_layout()
            }
            (_, None) => true,
            _ => false,
        }
    }

    /// Calls `take` with the rows of a table whose records differ, in the order of storage. A row that has moved is
    /// delivered twice. The rows of a dropped table are left out. `parents` is updated to the new state.
    pub fn changed_records(
        &self,
        pair: &Pair,
        parents: &mut Parents,
        mut take: impl FnMut(Change) -> Result<ScanControl, RowsError>,
    ) -> Result<ScanControl, RowsError> {
        self.changed_records_with_addresses(pair, parents, |change, _| take(change))
    }

    /// Like [`Self::changed_records`], with the address of each old row.
    fn changed_records_with_addresses(
        &self,
        pair: &Pair,
        parents: &mut Parents,
        mut take: impl FnMut(Change, RowAddress) -> Result<ScanControl, RowsError>,
    ) -> Result<ScanControl, RowsError> {
        let Some(new) = pair.new.as_deref().filter(|_| !self.is_same(pair)) else {
            return Ok(ScanControl::Continue);
        };
        let old = pair.old.as_deref();
        if old.is_none_or(|old| old.root != new.root) {
            parents.set_root(new.root);
        }
        // The two b-trees are sorted differently, so report all old rows as deleted and all new rows as inserted.
        if let Some(was) = old
            && (was.order != new.order)
        {
            let report_deleted = |row, address| take(Change { before: Some(row), after: None }, address);
            if tree::all(self.old, was, report_deleted)? == ScanControl::Stop {
                return Ok(ScanControl::Stop);
            }
            return tree::compare((self.old, None), (self.new, new), None, parents, take);
        }
        let dirty = Some(&self.dirty).filter(|_| pair.has_same_layout());
        tree::compare((self.old, old), (self.new, new), dirty, parents, take)
    }

    /// Calls `take` with the rows of a table that have changed, by their primary keys.
    pub fn rows(
        &self,
        pair: &Pair,
        parents: &mut Parents,
        mut take: impl FnMut(Change) -> Result<ScanControl, RowsError>,
    ) -> Result<ScanControl, RowsError> {
        let Some(new) = pair.new.as_deref() else { return Ok(ScanControl::Continue) };
        let old = pair.old.as_deref();
        if new.is_by_rowid() && old.is_none_or(Table::is_by_rowid) {
            return self.changed_records(pair, parents, |change| match pair.is_changed(&change) {
                true => take(change),
                false => Ok(ScanControl::Continue),
            });
        }
        // A row that was deleted and inserted again may have moved.
        KeyJoin { comparison: self, pair, old: old.unwrap_or(new), new }.run(parents, &mut take)
    }
}
