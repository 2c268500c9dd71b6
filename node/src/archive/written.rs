//! The pages that transactions have written since a state, one after the other: in memory up to a size, and beyond it in a file without
//! a name.

use super::images::Images;
use crate::core::lock::lock;
use crate::core::rows::RowsError;
use bytes::Bytes;
use quire_vfs::format::transaction::Transaction;
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

/// Bytes that a [`Pool`] may hold in memory.
pub(crate) const HELD: usize = 16 << 20;
/// Memory for this many times the present number of pages is freed.
const ROOM: usize = 16;

/// Pages of one size, of all databases that share them.
pub(crate) type Shared = Arc<Mutex<Pool>>;

/// Memory and a file for pages of one size.
#[derive(Debug)]
pub(crate) struct Pool {
    /// Bytes that may still be held in memory.
    left: usize,
    images: Images,
    /// The number of pages in the file.
    stored: usize,
}

#[derive(Debug)]
enum Image {
    Held(Bytes),
    /// At this place in the file, with so many bytes.
    Stored(u64, usize),
}

/// The pages that were written since a state.
#[derive(Debug)]
pub(crate) struct Written {
    pool: Shared,
    count: u32,
    /// Each with the transaction that has written it last.
    pages: HashMap<u32, (u64, Image)>,
}

/// The pages of the next transaction.
#[derive(Debug, Default)]
pub(crate) struct NextPages {
    count: u32,
    pages: HashMap<u32, Image>,
}

impl Pool {
    /// Holds so many bytes in memory. The others go to this file.
    pub(crate) fn new(images: Images, held: usize) -> Pool {
        Pool { left: held, images, stored: 0 }
    }

    fn add(&mut self, image: &[u8]) -> io::Result<Image> {
        if let Some(left) = self.left.checked_sub(image.len()) {
            self.left = left;
            return Ok(Image::Held(Bytes::copy_from_slice(image)));
        }
        let at = self.images.add(image)?;
        self.stored += 1;
        Ok(Image::Stored(at, image.len()))
    }

    fn forget(&mut self, images: impl IntoIterator<Item = Image>) {
        for image in images {
            match image {
                Image::Held(bytes) => self.left += bytes.len(),
                Image::Stored(at, _) => {
                    self.images.forget(at);
                    self.stored -= 1;
                    if self.stored == 0 {
                        self.images.clear();
                    }
                }
            }
        }
    }
}

impl Written {
    /// Nothing yet, since a state with so many pages.
    pub(crate) fn new(pool: Shared, count: u32) -> Written {
        Written { pool, count, pages: HashMap::new() }
    }

    /// Takes a transaction, or a part of it.
    pub(crate) fn take(&self, next: &mut NextPages, txn: &Transaction<'_>) -> io::Result<()> {
        let mut pool = lock(&self.pool);
        next.count = txn.db_size();
        for (page, image) in txn.pages() {
            let image = pool.add(image)?;
            pool.forget(next.pages.insert(page.0, image));
        }
        Ok(())
    }

    /// The database is now as the transaction in this entry has left it.
    pub(crate) fn apply(&mut self, index: u64, next: NextPages) {
        let mut pool = lock(&self.pool);
        for (page, image) in next.pages {
            pool.forget(self.pages.insert(page, (index, image)).map(|(_, old)| old));
        }
        if next.count < self.count {
            pool.forget(self.pages.extract_if(|page, _| *page > next.count).map(|(_, (_, old))| old));
        }
        self.count = next.count;
    }

    /// Forgets what was written up to this entry.
    pub(crate) fn forget(&mut self, upto: u64) {
        let old = self.pages.extract_if(|_, (index, _)| *index <= upto);
        lock(&self.pool).forget(old.map(|(_, (_, old))| old));
        // After a large transaction, that is much.
        if self.pages.capacity() > ROOM * self.pages.len().max(ROOM) {
            self.pages.shrink_to_fit();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// How many pages the database has; with `next`, after that transaction.
    pub(crate) fn count(&self, next: Option<&NextPages>) -> u32 {
        next.map_or(self.count, |next| next.count)
    }

    /// A page, if it was written; with `next`, as it is after that transaction.
    pub(crate) fn read(&self, next: Option<&NextPages>, page: u32) -> Result<Option<Bytes>, RowsError> {
        let written = || self.pages.get(&page).map(|(_, image)| image);
        let Some(image) = next.and_then(|next| next.pages.get(&page)).or_else(written) else {
            return Ok(None);
        };
        match image {
            Image::Held(image) => Ok(Some(image.clone())),
            Image::Stored(at, size) => {
                let mut image = vec![0; *size];
                let read = lock(&self.pool).images.read(*at, &mut image);
                read.map_err(|error| RowsError::Read(format!("the pages that have changed: {error}")))?;
                Ok(Some(image.into()))
            }
        }
    }
}

impl Drop for Written {
    fn drop(&mut self) {
        lock(&self.pool).forget(self.pages.drain().map(|(_, (_, old))| old));
    }
}

impl NextPages {
    pub(crate) fn pages(&self) -> Vec<u32> {
        self.pages.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The disk had room for the pages of the largest transaction for as long as the node ran.
    #[test]
    fn pages_that_are_no_longer_needed_take_no_room_on_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut pool = Pool::new(Images::new(dir.path()).unwrap(), HELD);
        let image = vec![7; 1 << 16];
        let images: Vec<_> = (0..2 * HELD / image.len()).map(|_| pool.add(&image).unwrap()).collect();
        assert_eq!((pool.left, pool.images.size()), (0, HELD as u64));
        pool.forget(images);
        assert_eq!((pool.left, pool.images.size()), (HELD, 0));
    }
}
