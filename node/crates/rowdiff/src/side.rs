//! Reads one state of a database from its pages, without SQL.

use super::page::{self, Encoding, Item, MIN_USABLE_SIZE, Page, PageCell, Value, u32_at};
use super::{Pages, Row, RowsError, ScanControl, Table, tree};
use bytes::Bytes;
use std::cell::Cell as Counter;

/// A reader for one state of a database.
///
/// Corrupt pages may form cycles, or point to one page many times. A valid database references each page once, so
/// reading fails once the reads far exceed the number of pages.
pub struct Side<'s> {
    pages: &'s dyn Pages,
    usable: usize,
    encoding: Encoding,
    read_budget: Counter<u64>,
}

/// A pass may read [`MAX_READS_PER_PAGE`] times as many pages as the database has, plus [`MIN_READ_BUDGET`].
const MAX_READS_PER_PAGE: u64 = 16;
const MIN_READ_BUDGET: u64 = 1000;

/// A table, index, view or trigger, as recorded in `sqlite_schema`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// `table`, `index`, `view` or `trigger`.
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// The root page; 0 if the object has none.
    pub(crate) root: u32,
    /// The CREATE statement; `None` for an index that a table constraint has created.
    pub sql: Option<String>,
    /// Whether the object is a table without rowids, which is stored like an index.
    pub(crate) is_index: bool,
    /// The database's text encoding, as `PRAGMA encoding` names it. The values of defaults may depend on it.
    pub(crate) encoding: &'static str,
}

impl Object {
    /// Whether the object is a virtual table, which stores no rows itself.
    pub fn is_virtual_table(&self) -> bool {
        self.kind == "table" && self.root == 0
    }
}

impl<'s> Side<'s> {
    /// Opens a state by reading the database header on page 1.
    pub fn new(pages: &'s dyn Pages) -> Result<Side<'s>, RowsError> {
        let side = Side { pages, usable: 0, encoding: Encoding::Utf8, read_budget: Counter::new(0) };
        if pages.count() == 0 {
            return Ok(side);
        }
        let first = pages.read(1)?;
        let reserved = usize::from(*first.get(20).ok_or(RowsError::Corrupt(1))?);
        let usable = first.len().checked_sub(reserved).filter(|usable| *usable >= MIN_USABLE_SIZE);
        let encoding = u32_at(&first, 56).and_then(Encoding::new);
        let (usable, encoding) = usable.zip(encoding).ok_or(RowsError::Corrupt(1))?;
        let side = Side { usable, encoding, ..side };
        side.reset_budget();
        Ok(side)
    }

    /// Resets the number of page reads allowed, before a pass.
    pub(super) fn reset_budget(&self) {
        self.read_budget.set(u64::from(self.count()) * MAX_READS_PER_PAGE + MIN_READ_BUDGET);
    }

    pub(super) fn count(&self) -> u32 {
        self.pages.count()
    }

    pub(super) fn bytes(&self, page: u32) -> Result<Bytes, RowsError> {
        let left = self.read_budget.get().checked_sub(1).ok_or(RowsError::Corrupt(page))?;
        self.read_budget.set(left);
        if page == 0 || page > self.count() {
            return Err(RowsError::Corrupt(page));
        }
        self.pages.read(page).and_then(|bytes| match bytes.len() < self.usable {
            true => Err(RowsError::Corrupt(page)),
            false => Ok(bytes),
        })
    }

    pub(super) fn page(&self, page: u32) -> Result<Page, RowsError> {
        Page::new(page, self.bytes(page)?, self.usable).ok_or(RowsError::Corrupt(page))
    }

    /// Reads a page; `None` if it isn't a b-tree page.
    pub(super) fn tree_page(&self, page: u32) -> Result<Option<Page>, RowsError> {
        Ok(Page::new(page, self.bytes(page)?, self.usable))
    }

    /// Whether another state certainly has the same schema. The schema cookie alone isn't enough, as a replacement file
    /// may have the same cookie.
    pub(crate) fn has_schema_of(&self, other: &Side<'_>) -> Result<bool, RowsError> {
        if self.count().min(other.count()) == 0 {
            return Ok(self.count() == other.count());
        }
        let (own_page, other_page) = (self.bytes(1)?, other.bytes(1)?);
        let schema_fits_on_page_1 = || self.page(1).map(|page| page.is_leaf());
        Ok(own_page == other_page
            || own_page[40..44] == other_page[40..44]
                && own_page[100..] == other_page[100..]
                && schema_fits_on_page_1()?)
    }

    /// Calls `take` with the number of each free page.
    pub(super) fn for_each_free_page(&self, mut take: impl FnMut(u32)) -> Result<(), RowsError> {
        let first = |bytes: Bytes| u32_at(&bytes, 32).ok_or(RowsError::Corrupt(1));
        let mut trunk = if self.count() == 0 { 0 } else { self.bytes(1).and_then(first)? };
        while trunk != 0 {
            let bytes = self.bytes(trunk)?;
            take(trunk);
            let leaves = u32_at(&bytes, 4).ok_or(RowsError::Corrupt(trunk))? as usize;
            let leaves = bytes.get(8..8 + 4 * leaves.min(bytes.len())).ok_or(RowsError::Corrupt(trunk))?;
            leaves.chunks_exact(4).filter_map(|leaf| u32_at(leaf, 0)).for_each(&mut take);
            trunk = u32_at(&bytes, 0).ok_or(RowsError::Corrupt(trunk))?;
        }
        Ok(())
    }

    /// The overflow pages of a row: each page's number, and the part of the record on that page.
    pub(super) fn overflow(&self, cell: &PageCell) -> impl Iterator<Item = Result<(u32, Bytes), RowsError>> {
        let (mut next, mut left) = (cell.overflow, cell.size - cell.local.len());
        std::iter::from_fn(move || {
            (left > 0).then(|| {
                let (page, bytes) = (next, self.bytes(next)?);
                next = u32_at(&bytes, 0).ok_or(RowsError::Corrupt(page))?;
                let part = left.min(self.usable - 4);
                left -= part;
                Ok((page, bytes.slice(4..4 + part)))
            })
        })
    }

    /// The values of a row as they are stored.
    pub(super) fn record(&self, cell: &PageCell, of: u32) -> Result<Vec<Value>, RowsError> {
        if cell.overflow == 0 {
            return page::record(&cell.local, self.encoding).ok_or(RowsError::Corrupt(of));
        }
        self.pages.admit(cell.size)?;
        let mut bytes = cell.local.to_vec();
        for part in self.overflow(cell) {
            bytes.extend_from_slice(&part?.1);
        }
        page::record(&bytes, self.encoding).ok_or(RowsError::Corrupt(of))
    }

    /// Calls `take` with all rows of a table, in the order of storage.
    pub fn rows(
        &self,
        table: &Table,
        mut take: impl FnMut(Row) -> Result<ScanControl, RowsError>,
    ) -> Result<ScanControl, RowsError> {
        tree::all(self, table, |row, _| take(row))
    }

    /// All objects of the schema, sorted by kind and name.
    pub fn schema(&self) -> Result<Vec<Object>, RowsError> {
        self.reset_budget();
        let mut pages = if self.count() == 0 { vec![] } else { vec![1] };
        let mut objects = Vec::new();
        while let Some(number) = pages.pop() {
            let page = self.page(number)?;
            for n in 0..page.items() {
                match page.item(n).ok_or(RowsError::Corrupt(number))? {
                    Item::Page(child) => pages.push(child),
                    Item::Row(cell) => objects.extend(self.object(self.record(&cell, number)?)?),
                }
            }
        }
        objects.sort();
        Ok(objects)
    }

    fn object(&self, row: Vec<Value>) -> Result<Option<Object>, RowsError> {
        let text = |value: &Value| match value {
            Value::Text(text) => Some(String::from_utf8_lossy(text).into_owned()),
            _ => None,
        };
        let [kind, name, _, root, sql, ..] = row.as_slice() else { return Ok(None) };
        let Some((kind, name)) = text(kind).zip(text(name)) else { return Ok(None) };
        let root = match root {
            Value::Integer(root) => u32::try_from(*root).map_err(|_| RowsError::Corrupt(1))?,
            _ => 0,
        };
        let is_index = kind == "table" && root != 0 && self.page(root)?.is_index();
        Ok(Some(Object { kind, name, root, sql: text(sql), is_index, encoding: self.encoding.name() }))
    }
}
