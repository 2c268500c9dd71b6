//! An overlay of the pages that transactions have written since a base state. They are kept in memory up to a
//! limit, and spilled to a temporary file beyond it.

use super::spill::SpillFile;
use bytes::Bytes;
use quire_node_rowdiff::RowsError;
use quire_node_util::lock::lock;
use quire_vfs::format::transaction::Transaction;
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

/// Bytes that a [`Pool`] may hold in memory.
pub const MAX_MEMORY_BYTES: usize = 16 << 20;
/// The page map shrinks once its capacity exceeds its length by this factor.
const SHRINK_FACTOR: usize = 16;

/// A pool shared by all databases that have the same page size.
pub type SharedPool = Arc<Mutex<Pool>>;

/// Memory and a spill file for pages of one size.
#[derive(Debug)]
pub struct Pool {
    /// Bytes that may still be held in memory.
    free_bytes: usize,
    images: SpillFile,
    /// The number of pages in the spill file.
    spilled: usize,
}

#[derive(Debug)]
enum Image {
    Memory(Bytes),
    /// The offset and length in the spill file.
    Spilled(u64, usize),
}

/// The pages written since the base state.
#[derive(Debug)]
pub struct PageOverlay {
    pool: SharedPool,
    count: u32,
    /// Each page's image, with the log index of the transaction that last wrote the page.
    pages: HashMap<u32, (u64, Image)>,
}

/// The pages of the next transaction.
#[derive(Debug, Default)]
pub struct NextPages {
    count: u32,
    pages: HashMap<u32, Image>,
}

impl Pool {
    /// Keeps up to `max_memory_bytes` bytes in memory, and spills the rest to `images`.
    pub fn new(images: SpillFile, max_memory_bytes: usize) -> Pool {
        Pool { free_bytes: max_memory_bytes, images, spilled: 0 }
    }

    fn add(&mut self, image: &[u8]) -> io::Result<Image> {
        if let Some(free_bytes) = self.free_bytes.checked_sub(image.len()) {
            self.free_bytes = free_bytes;
            return Ok(Image::Memory(Bytes::copy_from_slice(image)));
        }
        let at = self.images.add(image)?;
        self.spilled += 1;
        Ok(Image::Spilled(at, image.len()))
    }

    fn forget(&mut self, images: impl IntoIterator<Item = Image>) {
        for image in images {
            match image {
                Image::Memory(bytes) => self.free_bytes += bytes.len(),
                Image::Spilled(at, _) => {
                    self.images.forget(at);
                    self.spilled -= 1;
                    if self.spilled == 0 {
                        self.images.clear();
                    }
                }
            }
        }
    }
}

impl PageOverlay {
    /// An empty overlay on a base state with `count` pages.
    pub fn new(pool: SharedPool, count: u32) -> PageOverlay {
        PageOverlay { pool, count, pages: HashMap::new() }
    }

    /// Adds a transaction, or a part of one, to `next`.
    pub fn take(&self, next: &mut NextPages, txn: &Transaction<'_>) -> io::Result<()> {
        let mut pool = lock(&self.pool);
        next.count = txn.db_size();
        for (page, image) in txn.pages() {
            let image = pool.add(image)?;
            pool.forget(next.pages.insert(page.0, image));
        }
        Ok(())
    }

    /// Applies the transaction of entry `index`.
    pub fn apply(&mut self, index: u64, next: NextPages) {
        let mut pool = lock(&self.pool);
        for (page, image) in next.pages {
            pool.forget(self.pages.insert(page, (index, image)).map(|(_, old)| old));
        }
        if next.count < self.count {
            pool.forget(self.pages.extract_if(|page, _| *page > next.count).map(|(_, (_, old))| old));
        }
        self.count = next.count;
    }

    /// Discards the pages written up to this entry.
    pub fn forget(&mut self, upto: u64) {
        let old = self.pages.extract_if(|_, (index, _)| *index <= upto);
        lock(&self.pool).forget(old.map(|(_, (_, old))| old));
        // A large transaction leaves much unused capacity.
        if self.pages.capacity() > SHRINK_FACTOR * self.pages.len().max(SHRINK_FACTOR) {
            self.pages.shrink_to_fit();
        }
    }

    /// Whether the overlay holds no pages.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The database size in pages. If `next` is given, the size after that transaction.
    pub fn count(&self, next: Option<&NextPages>) -> u32 {
        next.map_or(self.count, |next| next.count)
    }

    /// Reads a page; `None` if it wasn't written since the base state. If `next` is given, its writes are included.
    pub fn read(&self, next: Option<&NextPages>, page: u32) -> Result<Option<Bytes>, RowsError> {
        let written = || self.pages.get(&page).map(|(_, image)| image);
        let Some(image) = next.and_then(|next| next.pages.get(&page)).or_else(written) else {
            return Ok(None);
        };
        match image {
            Image::Memory(image) => Ok(Some(image.clone())),
            Image::Spilled(at, size) => {
                let mut image = vec![0; *size];
                let read = lock(&self.pool).images.read(*at, &mut image);
                read.map_err(|error| {
                    RowsError::Read(format!("can't read the spill file of changed pages: {error}"))
                })?;
                Ok(Some(image.into()))
            }
        }
    }
}

impl Drop for PageOverlay {
    fn drop(&mut self) {
        lock(&self.pool).forget(self.pages.drain().map(|(_, (_, old))| old));
    }
}

impl NextPages {
    /// The numbers of the pages that the transaction writes, in no particular order.
    pub fn pages(&self) -> Vec<u32> {
        self.pages.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discarded_pages_free_their_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut pool = Pool::new(SpillFile::new(dir.path()).unwrap(), MAX_MEMORY_BYTES);
        let image = vec![7; 1 << 16];
        let images: Vec<_> =
            (0..2 * MAX_MEMORY_BYTES / image.len()).map(|_| pool.add(&image).unwrap()).collect();
        assert_eq!((pool.free_bytes, pool.images.size()), (0, MAX_MEMORY_BYTES as u64));
        pool.forget(images);
        assert_eq!((pool.free_bytes, pool.images.size()), (MAX_MEMORY_BYTES, 0));
    }
}
