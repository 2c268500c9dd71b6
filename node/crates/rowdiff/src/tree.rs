//! Finds the rows that differ between two states of a table.
//!
//! Both b-trees are read in the order of their keys. Where both reach the same page at the same time, and neither that
//! page nor any descendant was written, the page is skipped with all its rows. That leaves the rows on changed pages
//! and their neighbours, most of which are equal, too.

use super::page::{Item, Page, PageCell, Value};
use super::parents::{DirtyPages, Parents};
use super::side::Side;
use super::table::{Change, Row, Table};
use super::{RowsError, ScanControl};
use std::cmp::Ordering;

/// SQLite's limit on the depth of a b-tree.
const MAX_DEPTH: usize = 20;

/// A page that is being read.
struct Frame {
    number: u32,
    page: Page,
    next: usize,
    /// The number of levels below the page. All leaves of a b-tree are equally deep.
    height: usize,
}

/// Where a row is stored.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RowAddress {
    page: u32,
    item: usize,
}

/// Reads a b-tree.
struct Cursor<'s> {
    side: &'s Side<'s>,
    path: Vec<Frame>,
    /// The values of the next row, if they were read.
    values: Option<Vec<Value>>,
}

/// Counts the levels below a page.
pub(super) fn height(side: &Side<'_>, root: u32) -> Result<usize, RowsError> {
    let (mut number, mut height) = (root, 0);
    loop {
        let page = side.page(number)?;
        if page.is_leaf() {
            return Ok(height);
        }
        match page.item(0) {
            Some(Item::Page(child)) if height < MAX_DEPTH => (number, height) = (child, height + 1),
            _ => return Err(RowsError::Corrupt(number)),
        }
    }
}

impl<'s> Cursor<'s> {
    fn new(side: &'s Side<'s>, root: Option<u32>) -> Result<Cursor<'s>, RowsError> {
        let mut cursor = Cursor { side, path: Vec::new(), values: None };
        if let Some(root) = root {
            side.reset_budget();
            cursor.push(root, height(side, root)?)?;
        }
        Ok(cursor)
    }

    fn push(&mut self, number: u32, height: usize) -> Result<(), RowsError> {
        let page = self.side.page(number)?;
        if page.is_leaf() != (height == 0) {
            return Err(RowsError::Corrupt(number));
        }
        self.path.push(Frame { number, page, next: 0, height });
        Ok(())
    }

    /// The next item; `None` at the end of the tree.
    fn peek(&mut self) -> Result<Option<Item>, RowsError> {
        while let Some(frame) = self.path.last() {
            if frame.next < frame.page.items() {
                return frame.page.item(frame.next).map(Some).ok_or(RowsError::Corrupt(frame.number));
            }
            self.path.pop();
        }
        Ok(None)
    }

    fn height(&self) -> usize {
        self.path.last().map_or(0, |frame| frame.height)
    }

    /// The address of the next item.
    fn address(&self) -> RowAddress {
        let address = |frame: &Frame| RowAddress { page: frame.number, item: frame.next };
        self.path.last().map(address).unwrap_or_default()
    }

    fn skip(&mut self) {
        self.values = None;
        self.path.last_mut().into_iter().for_each(|frame| frame.next += 1);
    }

    /// Descends to the next page.
    fn enter(&mut self, page: u32) -> Result<(), RowsError> {
        let height = self.height().checked_sub(1).ok_or(RowsError::Corrupt(page))?;
        self.skip();
        self.push(page, height)
    }

    /// The values of the next row, as stored.
    fn values(&mut self, cell: &PageCell) -> Result<&mut Vec<Value>, RowsError> {
        if self.values.is_none() {
            let page = self.path.last().map_or(0, |frame| frame.number);
            self.values = Some(self.side.record(cell, page)?);
        }
        Ok(self.values.get_or_insert_default())
    }

    /// Reads the next row, and advances past it.
    fn take(&mut self, table: &Table, cell: &PageCell) -> Result<Row, RowsError> {
        let values = std::mem::take(self.values(cell)?);
        self.skip();
        Ok(table.row(cell.rowid, values))
    }
}

/// Skips the next page of both trees, and its unchanged siblings after it. This is a fast path, as an interior page has
/// hundreds of children.
fn skip_same(before: &mut Cursor<'_>, after: &mut Cursor<'_>, dirty: &DirtyPages) {
    before.skip();
    after.skip();
    let (Some(old), Some(new)) = (before.path.last_mut(), after.path.last_mut()) else { return };
    let is_same = |new: &Frame, page: u32| new.page.table_child(new.next) == Some(page) && !dirty.has(page);
    while old.page.table_child(old.next).is_some_and(|page| is_same(new, page)) {
        old.next += 1;
        new.next += 1;
    }
}

/// Calls `take` with each row that was changed, added or deleted, in the order of the keys, until `take` stops the
/// scan. `take` also gets the address of the old row, if there is one. Updates `parents` to the new state. `dirty` is
/// `None` if equal bytes may decode to different values; all rows are then delivered.
pub(super) fn compare(
    (old, old_table): (&Side<'_>, Option<&Table>),
    (new, new_table): (&Side<'_>, &Table),
    dirty: Option<&DirtyPages>,
    parents: &mut Parents,
    mut take: impl FnMut(Change, RowAddress) -> Result<ScanControl, RowsError>,
) -> Result<ScanControl, RowsError> {
    let mut before = Cursor::new(old, old_table.map(|table| table.root))?;
    let mut after = Cursor::new(new, Some(new_table.root))?;
    let old_table = old_table.unwrap_or(new_table);
    let all = DirtyPages::all();
    let (skips_equal, dirty) = (dirty.is_some(), dirty.unwrap_or(&all));
    parents.link_children(new, new_table.root)?;
    loop {
        let change = match (before.peek()?, after.peek()?) {
            (Some(Item::Page(a)), Some(Item::Page(b))) if a == b && !dirty.has(a) => {
                skip_same(&mut before, &mut after, dirty);
                continue;
            }
            // Advance the cursor at the higher level first, so that both cursors reach shared pages together.
            (Some(Item::Page(page)), Some(Item::Page(_))) if before.height() >= after.height() => {
                before.enter(page)?;
                continue;
            }
            (_, Some(Item::Page(page))) => {
                after.enter(page)?;
                parents.link_children(new, page)?;
                continue;
            }
            (Some(Item::Page(page)), _) => {
                before.enter(page)?;
                continue;
            }
            (Some(Item::Row(a)), Some(Item::Row(b))) => {
                if skips_equal && a == b && (a.overflow == 0 || !dirty.has(a.overflow)) {
                    before.skip();
                    after.skip();
                    continue;
                }
                let order = match a.rowid.cmp(&b.rowid) {
                    Ordering::Equal if new_table.order.is_some() => {
                        new_table.compare(before.values(&a)?, after.values(&b)?)
                    }
                    order => order,
                };
                (order.is_le().then_some(a), order.is_ge().then_some(b))
            }
            (Some(Item::Row(a)), None) => (Some(a), None),
            (None, Some(Item::Row(b))) => (None, Some(b)),
            (None, None) => return Ok(ScanControl::Continue),
        };
        let (mut found, address) = (Change::default(), before.address());
        if let Some(cell) = change.0 {
            found.before = Some(before.take(old_table, &cell)?);
        }
        if let Some(cell) = change.1 {
            found.after = Some(after.take(new_table, &cell)?);
            parents.link_overflow_chain(new, &cell)?;
        }
        if take(found, address)? == ScanControl::Stop {
            return Ok(ScanControl::Stop);
        }
    }
}

/// Reads the row at an address.
pub(super) fn row_at(side: &Side<'_>, table: &Table, address: RowAddress) -> Result<Row, RowsError> {
    // A page is read once for each of its rows, which could exhaust the read budget.
    side.reset_budget();
    match side.page(address.page)?.item(address.item) {
        Some(Item::Row(cell)) => Ok(table.row(cell.rowid, side.record(&cell, address.page)?)),
        _ => Err(RowsError::Corrupt(address.page)),
    }
}

/// Calls `take` with all rows of a table, until `take` stops the scan.
pub(super) fn all(
    side: &Side<'_>,
    table: &Table,
    mut take: impl FnMut(Row, RowAddress) -> Result<ScanControl, RowsError>,
) -> Result<ScanControl, RowsError> {
    let mut cursor = Cursor::new(side, Some(table.root))?;
    while let Some(item) = cursor.peek()? {
        match item {
            Item::Page(page) => cursor.enter(page)?,
            Item::Row(cell) => {
                let address = cursor.address();
                if take(cursor.take(table, &cell)?, address)? == ScanControl::Stop {
                    return Ok(ScanControl::Stop);
                }
            }
        }
    }
    Ok(ScanControl::Continue)
}
