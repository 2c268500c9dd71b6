//! Detects that a file was truncated, even if it has grown again. inotify reports a truncation like any write.
//!
//! A truncation removes the pages beyond the new end from all mappings, including the copies in private ones. So a random
//! marker in a private copy of the file's last page lasts until the file is truncated below that page.

use memmap2::{MmapMut, MmapOptions};
use std::fs::File;
use std::io::{self, Read as _, Write as _};

const MARKER_BYTES: usize = 16;
/// Each page size is a multiple of this.
const MIN_PAGE_BYTES: u64 = 4096;

pub(super) struct TruncationDetector {
    page: MmapMut,
    marker: [u8; MARKER_BYTES],
}

/// Copies bytes through the kernel. For a page beyond a file's end, that fails where a plain copy would raise SIGBUS.
fn copy(from: &[u8], to: &mut [u8]) -> io::Result<()> {
    let (mut reader, mut writer) = io::pipe()?;
    writer.write_all(from)?;
    reader.read_exact(to)
}

impl TruncationDetector {
    /// Fails if the file has less than this size already, or can't be mapped.
    pub(super) fn new(file: &File, size: u64) -> io::Result<TruncationDetector> {
        let mut marker = [0; MARKER_BYTES];
        getrandom::fill(&mut marker).map_err(|error| io::Error::other(error.to_string()))?;
        let last_page = size.saturating_sub(1) / MIN_PAGE_BYTES * MIN_PAGE_BYTES;
        // SAFETY: the mapping is private, so it never changes the file. Only the kernel accesses it, in `copy`.
        let mut page = unsafe { MmapOptions::new().offset(last_page).len(MARKER_BYTES).map_copy(file) }?;
        copy(&marker, &mut page)?;
        Ok(TruncationDetector { page, marker })
    }

    /// Whether the file is known to have kept its last page.
    pub(super) fn is_intact(&self) -> bool {
        let mut found = [0; MARKER_BYTES];
        copy(&self.page, &mut found).is_ok() && found == self.marker
    }
}
