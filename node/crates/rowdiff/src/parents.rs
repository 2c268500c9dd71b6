//! Finds the ancestors of changed pages.
//!
//! [`Parents`] maps each page of a table to its parent: the b-tree page that points to it, or the previous page in an
//! overflow chain. The map is built from the interior pages alone, about one page in a hundred, so it initially omits
//! the overflow pages. SQLite writes an overflow page without also writing its row's b-tree page only when it
//! overwrites a value with one of the same length. If a changed page may be an overflow page, it is therefore looked up
//! on the freelist, then in the rows on changed pages, and as a last resort in a one-time scan of all tables.
//!
//! The map may also contain pages that no table uses any more. They only make [`DirtyPages`] larger than necessary.

use super::page::{Item, PageCell, u32_at};
use super::side::Side;
use super::tree::height;
use super::{RowsError, Table};
use std::cell::LazyCell;
use std::collections::HashSet;

/// In a database with at least this many pages, an overflow page may look like a b-tree page.
const AMBIGUOUS_PAGE_COUNT: u32 = 1 << 25;

/// The changed pages and their ancestors.
#[derive(Debug)]
pub(super) struct DirtyPages {
    /// Whether every page counts as changed.
    all: bool,
    /// Sorted for binary search: there are few dirty pages, and every child of an interior page is looked up.
    pages: Vec<u32>,
}

impl DirtyPages {
    pub(super) fn all() -> DirtyPages {
        DirtyPages { all: true, pages: Vec::new() }
    }

    pub(super) fn has(&self, page: u32) -> bool {
        self.all || self.pages.binary_search(&page).is_ok()
    }
}

/// The parent of each page; 0 if the page has none, or its parent is unknown.
#[derive(Debug, Default)]
pub struct Parents {
    parent_by_page: Vec<u32>,
    /// Whether the overflow pages of all rows are known.
    is_complete: bool,
}

impl Parents {
    /// Reads the interior pages of some tables.
    pub fn build(side: &Side<'_>, tables: &[impl AsRef<Table>]) -> Result<Parents, RowsError> {
        let mut parents = Parents::default();
        parents.read(side, tables)?;
        Ok(parents)
    }

    /// Reads the interior pages, and if `is_complete` is set, also the leaves and the overflow pages.
    fn read(&mut self, side: &Side<'_>, tables: &[impl AsRef<Table>]) -> Result<(), RowsError> {
        side.reset_budget();
        for table in tables {
            let root = table.as_ref().root;
            let mut pages = vec![(root, height(side, root)?)];
            while let Some((number, height)) = pages.pop() {
                if height == 0 && !self.is_complete {
                    continue;
                }
                let page = side.page(number)?;
                if page.is_leaf() != (height == 0) {
                    return Err(RowsError::Corrupt(number));
                }
                for n in 0..page.items() {
                    match page.item(n).ok_or(RowsError::Corrupt(number))? {
                        Item::Page(child) => {
                            self.link(child, number, side)?;
                            pages.push((child, height - 1));
                        }
                        Item::Row(cell) => {
                            self.link(cell.overflow, number, side)?;
                            if self.is_complete {
                                self.link_overflow_chain(side, &cell)?;
                            }
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn link(&mut self, page: u32, parent: u32, side: &Side<'_>) -> Result<(), RowsError> {
        if page == 0 {
            return Ok(());
        }
        // Validate the page number before growing the map.
        if page > side.count() {
            return Err(RowsError::Corrupt(parent));
        }
        if self.parent_by_page.len() <= page as usize {
            self.parent_by_page.resize(side.count() as usize + 1, 0);
        }
        self.parent_by_page[page as usize] = parent;
        Ok(())
    }

    fn parent_of(&self, page: u32) -> u32 {
        self.parent_by_page.get(page as usize).copied().unwrap_or(0)
    }

    /// Records that a table's root page has no parent.
    pub(super) fn set_root(&mut self, page: u32) {
        self.parent_by_page.get_mut(page as usize).into_iter().for_each(|parent| *parent = 0);
    }

    /// Records b-tree page `number` as the parent of its children and of its rows' first overflow pages.
    pub(super) fn link_children(&mut self, side: &Side<'_>, number: u32) -> Result<(), RowsError> {
        let page = side.page(number)?;
        for n in 0..page.items() {
            match page.item(n).ok_or(RowsError::Corrupt(number))? {
                Item::Page(child) => self.link(child, number, side)?,
                Item::Row(cell) => self.link(cell.overflow, number, side)?,
            }
        }
        Ok(())
    }

    /// Records the links of a row's overflow chain. The first overflow page is linked with its b-tree page.
    pub(super) fn link_overflow_chain(&mut self, side: &Side<'_>, cell: &PageCell) -> Result<(), RowsError> {
        let mut last = 0;
        for part in side.overflow(cell) {
            let (page, _) = part?;
            if last != 0 {
                self.link(page, last, side)?;
            }
            last = page;
        }
        Ok(())
    }

    /// The changed pages and their ancestors in the old state, which has these tables.
    pub(super) fn dirty_pages(
        &mut self,
        old: &Side<'_>,
        new: &Side<'_>,
        changed: &[u32],
        tables: &[impl AsRef<Table>],
    ) -> Result<DirtyPages, RowsError> {
        if !self.is_complete && !self.find_overflow_owners(old, new, changed, tables)? {
            self.is_complete = true;
            self.read(old, tables)?;
        }
        let mut dirty = HashSet::with_capacity(2 * changed.len());
        for page in changed {
            let mut at = *page;
            while at != 0 && dirty.insert(at) {
                at = self.parent_of(at);
            }
        }
        let mut pages: Vec<u32> = dirty.into_iter().collect();
        pages.sort_unstable();
        Ok(DirtyPages { all: false, pages })
    }

    /// Finds the rows that own the changed overflow pages. Returns false if some owners may still be unknown.
    fn find_overflow_owners(
        &mut self,
        old: &Side<'_>,
        new: &Side<'_>,
        changed: &[u32],
        tables: &[impl AsRef<Table>],
    ) -> Result<bool, RowsError> {
        if old.count() >= AMBIGUOUS_PAGE_COUNT {
            return Ok(false);
        }
        old.reset_budget();
        new.reset_budget();
        let roots =
            LazyCell::new(|| tables.iter().map(|table| table.as_ref().root).collect::<HashSet<u32>>());
        let is_in_tree = |parents: &Parents, page: u32| parents.parent_of(page) != 0 || roots.contains(&page);
        let mut unlocated = HashSet::new();
        for page in changed.iter().copied().filter(|page| !is_in_tree(self, *page)) {
            if may_be_overflow(old, page)? && may_be_overflow(new, page)? {
                unlocated.insert(page);
            }
        }
        if unlocated.is_empty() {
            return Ok(true);
        }
        let mut changed: HashSet<u32> = changed.iter().copied().collect();
        old.for_each_free_page(|page| {
            unlocated.remove(&page);
            // A page that was free holds no old rows, so don't search it.
            changed.remove(&page);
        })?;
        for number in changed.into_iter().filter(|page| *page <= old.count()) {
            if unlocated.is_empty() {
                break;
            }
            if !is_in_tree(self, number) {
                continue;
            }
            let Some(page) = old.tree_page(number)? else { continue };
            for n in 0..page.items() {
                let Item::Row(cell) = page.item(n).ok_or(RowsError::Corrupt(number))? else { continue };
                if cell.overflow != 0 {
                    self.link(cell.overflow, number, old)?;
                    self.link_overflow_chain(old, &cell)?;
                    for part in old.overflow(&cell) {
                        unlocated.remove(&part?.0);
                    }
                }
            }
        }
        Ok(unlocated.is_empty())
    }
}

/// Whether a page may be an overflow page, which begins with the next page's number. The first bytes of a b-tree page
/// read as a number beyond the database's end, unless the database has [`AMBIGUOUS_PAGE_COUNT`] pages or more.
fn may_be_overflow(side: &Side<'_>, page: u32) -> Result<bool, RowsError> {
    Ok(page <= side.count() && u32_at(&side.bytes(page)?, 0).is_some_and(|next| next <= side.count()))
}
