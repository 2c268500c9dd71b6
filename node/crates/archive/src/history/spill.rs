//! Page images spilled to an unnamed temporary file, to bound memory.

use quire_node_util::limits;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Free disk space that spilling leaves for the node's own writes, and how much the file grows between checks.
const MIN_FREE_BYTES: u64 = 256 << 20;
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Page images of one size, addressed by their offsets in the file.
#[derive(Debug)]
pub struct SpillFile {
    directory: PathBuf,
    file: File,
    end: u64,
    free: Vec<u64>,
}

impl SpillFile {
    /// Creates an empty spill file in this directory.
    pub fn new(directory: &Path) -> io::Result<SpillFile> {
        let file = tempfile::tempfile_in(directory)?;
        Ok(SpillFile { directory: directory.to_owned(), file, end: 0, free: Vec::new() })
    }

    /// Stores an image, and returns its offset.
    pub(crate) fn add(&mut self, image: &[u8]) -> io::Result<u64> {
        let size = image.len() as u64;
        let at = self.free.pop().unwrap_or(self.end);
        if at == self.end {
            if self.end / SPACE_CHECK_BYTES != (self.end + size) / SPACE_CHECK_BYTES
                && limits::free_disk_bytes(&self.directory)? < MIN_FREE_BYTES
            {
                let why =
                    "not enough free disk space on this node for the changed pages; request a shorter period";
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
            self.end += size;
        }
        self.file.write_all_at(image, at)?;
        Ok(at)
    }

    pub(crate) fn read(&self, at: u64, image: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(image, at)
    }

    pub(crate) fn forget(&mut self, at: u64) {
        self.free.push(at);
    }

    /// Discards all images, and frees their disk space.
    pub(crate) fn clear(&mut self) {
        // If truncation fails, the file keeps its length and is overwritten.
        if self.end >= SPACE_CHECK_BYTES {
            let _ = self.file.set_len(0);
        }
        (self.end, self.free) = (0, Vec::new());
    }

    /// The file's size.
    #[cfg(test)]
    pub(crate) fn size(&self) -> u64 {
        self.file.metadata().unwrap().len()
    }
}
