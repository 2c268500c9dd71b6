//! Reads a changed file, and stages the blocks that the database lacks.
//!
//! inotify gives no offsets, so the whole file is [read again](blocks). That is too slow for a large log or upload, of which
//! only the end is read while it stays open and grows. Its other blocks then count as unverified, until they are compared
//! [in the background](super::open).

use super::blocks;
use super::chunks::FileExtent;
use super::file_system::FileSystem;
use super::index::Indexed;
use super::open::{LARGE_FILE_BYTES, OpenFile};
use super::root::{LocalFile, Root};
use super::transaction::FileTransaction;
use super::truncation::TruncationDetector;
use super::version::{BLOCK_BYTES, FileContent, Fingerprint, ZERO_BLOCK, sha256};
use super::watcher::{ContentChange, Watcher};
use crate::system::procfs::write_descriptors;
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The last block is merged once appends have given it this many extents.
const MAX_TAIL_EXTENTS: usize = 64;
/// Comparing a stored extent takes about as long as reading this much.
const EXTENT_COST_BYTES: u64 = 8 << 10;
const TICK_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A file whose content is yet to be stored.
pub(super) struct Unread {
    pub file: Box<LocalFile>,
    pub change: ContentChange,
    /// The content of a small file.
    pub bytes: Option<Vec<u8>>,
    /// What the index has of this inode.
    pub base: Option<Indexed>,
}

pub(super) struct StagedContent {
    pub content: FileContent,
    pub extents: Vec<FileExtent>,
    /// Whether the file was truncated or overwritten while it was read.
    pub is_torn: bool,
}

impl Unread {
    /// Stages the file's new blocks. If it is open for writing, this also completes `open`.
    pub(super) fn stage(
        &self,
        name: &Path,
        mut open: Option<&mut OpenFile>,
        root: &Root,
        watcher: &mut Watcher,
        transaction: &mut FileTransaction<'_>,
    ) -> anyhow::Result<StagedContent> {
        let (progress, before) = (transaction.progress, Fingerprint::of(&self.file.metadata));
        let old = match &self.base {
            Some(base) => transaction.table.extents(base.file.id, 0)?,
            None => Vec::new(),
        };
        let old_blocks = &old[..old.iter().take_while(|extent| extent.size == BLOCK_BYTES).count()];
        // The new detector begins before the previous one is asked, so no truncation falls between them.
        let truncation = match self.bytes {
            Some(_) => None,
            None => TruncationDetector::new(&self.file.handle, before.size).ok(),
        };
        let previous = watcher.open.get(name).filter(|it| open.is_some() && it.inode == before.inode);
        let previous =
            previous.filter(|it| it.truncation.as_ref().is_some_and(TruncationDetector::is_intact));
        let was_overwritten = previous.map(|it| it.is_overwritten);
        let reads_only_end = was_overwritten == Some(false) && self.seems_appended(old_blocks)?;

        if let Some(open) = open.as_deref_mut().filter(|_| self.bytes.is_none() && !reads_only_end) {
            let file_system = watcher.open.file_system;
            if before.size > LARGE_FILE_BYTES && file_system == FileSystem::WriteProtecting {
                // That is quicker than reading it a second time.
                while before.is_in_current_tick()? {
                    std::thread::sleep(TICK_POLL_INTERVAL);
                }
            }
            open.is_write_protected = file_system.write_protect(&self.file.handle, before, progress)?;
        }

        let mut extents = if reads_only_end { old_blocks.to_vec() } else { Vec::new() };
        let mut hashes: Vec<_> = extents.iter().map(|extent| extent.hash).collect();
        let first = hashes.len() as u64 * BLOCK_BYTES;
        progress.reread_bytes.fetch_add(old.len() as u64 * EXTENT_COST_BYTES, Relaxed);
        let stored_from = |start| &old[old.partition_point(|extent| extent.start < start)..];
        let is_changed = |block: &FileExtent| stored_from(block.start).first() != Some(block);
        let mut visit = |whole: FileExtent, read: Option<&[u8]>| {
            let (start, block) = (whole.start, read.unwrap_or_else(|| &ZERO_BLOCK.1));
            let kept = unchanged_prefix(stored_from(start), &whole, block);
            let size: u64 = kept.iter().map(|extent| extent.size).sum();
            extents.extend(kept);
            if let Some(rest) = block.get(size as usize..).filter(|rest| !rest.is_empty()) {
                let hash = if size == 0 { whole.hash } else { sha256(rest) };
                transaction.stage(hash, rest)?;
                extents.push(FileExtent { start: start + size, size: whole.size - size, hash });
                // Storing a file can take long, and the app's reads fill the queue, too.
                watcher.read_events(root);
            }
            if read.is_some() {
                progress.read_bytes.fetch_add(whole.size, Relaxed);
                progress.reread_bytes.fetch_add(size, Relaxed);
            }
            hashes.push(whole.hash);
            anyhow::Ok(())
        };
        match self.bytes.as_deref() {
            None => blocks::scan(&self.file.handle, first..self.file.size(), progress, is_changed, visit)?,
            Some([]) => {}
            Some(bytes) => {
                progress.advance()?;
                visit(FileExtent { start: 0, size: bytes.len() as u64, hash: sha256(bytes) }, Some(bytes))?;
            }
        }
        let size = extents.last().map_or(0, |last| last.start + last.size);
        let content = FileContent::new(size, &hashes);

        let after = Fingerprint::of(&self.file.handle.metadata()?);
        let is_truncated = size < self.file.size() || truncation.as_ref().is_some_and(|it| !it.is_intact());
        let is_written_in_place =
            self.bytes.is_none() && !before.has_same_data(after) && after.size <= before.size;
        if let Some(open) = open {
            (open.size, open.is_partly_read) = (size, reads_only_end);
            if size > LARGE_FILE_BYTES {
                // `seems_appended` notices a changed header by itself.
                let has_new_middle =
                    old_blocks.iter().zip(&hashes).skip(1).any(|(old, new)| old.hash != *new);
                open.is_overwritten = was_overwritten.is_some_and(|was| was || has_new_middle);
                (open.hashes, open.truncation) = (hashes, truncation);
            }
        }
        Ok(StagedContent { content, extents, is_torn: is_truncated || is_written_in_place })
    }

    /// Whether a large file has grown, and nothing shows another change. That is no proof. `blocks` are its full blocks
    /// in the database.
    fn seems_appended(&self, blocks: &[FileExtent]) -> io::Result<bool> {
        let stored = self.base.as_ref().map_or(0, |base| base.file.content.size);
        if self.change != ContentChange::Written || self.file.size() <= stored {
            return Ok(false);
        }
        let writers = write_descriptors(&self.file.metadata);
        if writers.is_empty() || writers.iter().any(|writer| !writer.appends && writer.offset < stored) {
            return Ok(false);
        }
        // It may have a header that changes, or have been truncated within its last page.
        for extent in blocks.first().into_iter().chain(blocks.last()) {
            if sha256(&self.file.block(extent.start)?) != extent.hash {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Those of the `stored` extents with which a block still begins. A full block is never in pieces.
fn unchanged_prefix<'a>(stored: &'a [FileExtent], whole: &FileExtent, block: &[u8]) -> &'a [FileExtent] {
    if stored.first() == Some(whole) {
        return &stored[..1];
    }
    let mut next = whole.start;
    let is_unchanged = |extent: &&FileExtent| {
        let offset = (next - whole.start) as usize;
        let bytes = block.get(offset..offset + extent.size as usize).filter(|_| extent.start == next);
        next += extent.size;
        whole.size < BLOCK_BYTES && bytes.is_some_and(|bytes| sha256(bytes) == extent.hash)
    };
    let count = stored.iter().take_while(is_unchanged).count();
    &stored[..if count < MAX_TAIL_EXTENTS { count } else { 0 }]
}
