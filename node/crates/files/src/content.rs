//! Reads a changed file, and stages the blocks that the database lacks.
//!
//! inotify gives no offsets, so the whole file is [read again](blocks). That is too slow for a large log or upload, of which
//! only the end is read while it stays open and grows. Its other blocks then count as unverified, until they are compared
//! [in the background](super::open).
//!
//! A file that is overwritten during a *pass* would be read as a mixture of its states, which can corrupt a database such as
//! LMDB. So passes are repeated until one finds nothing overwritten since the previous one. New blocks wait in memory
//! meanwhile, as a pass that stored them would rarely be short enough.

use super::blocks;
use super::chunks::FileExtent;
use super::file_system::FileSystem;
use super::index::Indexed;
use super::open::{LARGE_FILE_BYTES, OpenFileState, SMALL_FILE_BYTES};
use super::root::{LocalFile, Root};
use super::transaction::FileTransaction;
use super::truncation::TruncationDetector;
use super::version::{BLOCK_BYTES, FileContent, Fingerprint, Sha256, ZERO_BLOCK, sha256};
use super::watcher::{ContentChange, Watcher};
use quire_node_local::procfs::write_descriptors;
use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The last block is merged once appends have given it this many extents.
const MAX_TAIL_EXTENTS: usize = 64;
/// Comparing a stored extent takes about as long as reading this much.
const EXTENT_COST_BYTES: u64 = 8 << 10;
const TICK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How much of a file waits in memory. Each file that isn't large fits.
const MAX_BUFFERED_BYTES: usize = LARGE_FILE_BYTES as usize + BLOCK_BYTES as usize;
/// A file gets at least the first number of passes, and more until it has had the second, or they have read this much.
const MIN_PASSES: usize = 3;
const MAX_PASSES: usize = 64;
const MAX_PASS_BYTES: u64 = 128 << 20;
/// A file whose zeros are merely being filled gets fewer, as a download may last long.
const MAX_FILLED_PASSES: usize = 4;
/// Such a file may be filled in any order, but each part of this size from its beginning.
const PAGE_BYTES: usize = 4096;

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
    pub consistency: Consistency,
}

/// Which state of a file was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Consistency {
    /// The one that was inspected.
    Inspected,
    /// A later one.
    Later,
    /// None, as it was overwritten during each pass. Each block is at least as new as the inspected state.
    Mixed,
    /// The same, but only zeros were overwritten, as in a preallocated file.
    Filled,
    /// None, as it was truncated during the last pass. Nothing is staged.
    Truncated,
}

/// One read of a file.
struct Pass {
    extents: Vec<FileExtent>,
    /// Those of its blocks.
    hashes: Vec<Sha256>,
    /// Whether it lacks any byte of the extents that it was compared with.
    is_overwritten: bool,
    /// Whether any of those bytes is known not to have been a trailing zero of its page.
    has_replaced_data: bool,
    /// Whether the file was truncated meanwhile.
    is_truncated: bool,
    truncation: Option<TruncationDetector>,
}

/// Reads one file, and keeps its new chunks until they are staged.
struct PassReader<'a, 'b> {
    unread: &'a Unread,
    root: &'a Root,
    watcher: &'a mut Watcher,
    transaction: &'a mut FileTransaction<'b>,
    chunks: Vec<(Sha256, Vec<u8>)>,
    buffered_bytes: usize,
    /// By offset, the blocks that a pass has found overwritten: for each page, its size without trailing zeros, and the
    /// checksum of that part.
    data: HashMap<u64, Vec<(usize, u32)>>,
}

fn end_of(extents: &[FileExtent]) -> u64 {
    extents.last().map_or(0, |last| last.start + last.size)
}

impl Unread {
    /// Stages the file's new blocks. If it is open for writing, this also completes `open`.
    pub(super) fn stage(
        &self,
        name: &Path,
        mut open: Option<&mut OpenFileState>,
        root: &Root,
        watcher: &mut Watcher,
        transaction: &mut FileTransaction<'_>,
    ) -> anyhow::Result<StagedContent> {
        let before = Fingerprint::of(&self.file.metadata);
        let old = match &self.base {
            Some(base) => transaction.table.extents(base.file.id, 0)?,
            None => Vec::new(),
        };
        let old_blocks = &old[..old.iter().take_while(|extent| extent.size == BLOCK_BYTES).count()];
        // The new detector begins before the previous one is asked, so no truncation falls between them.
        let truncation = self.detect_truncation(before.size);
        let previous = watcher.open.get(name).filter(|it| open.is_some() && it.inode == before.inode);
        let previous =
            previous.filter(|it| it.truncation.as_ref().is_some_and(TruncationDetector::is_intact));
        let had_new_middle = previous.map(|it| it.has_new_middle);
        let reads_only_end = had_new_middle == Some(false) && self.seems_appended(old_blocks)?;

        if let Some(open) = open.as_deref_mut().filter(|_| self.bytes.is_none() && !reads_only_end) {
            let file_system = watcher.open.file_system;
            if before.size > LARGE_FILE_BYTES && file_system == FileSystem::WriteProtecting {
                // That is quicker than reading it a second time.
                while before.is_in_current_tick()? {
                    std::thread::sleep(TICK_POLL_INTERVAL);
                }
            }
            open.is_write_protected =
                file_system.write_protect(&self.file.handle, before, transaction.progress)?;
        }

        let mut reader = PassReader {
            unread: self,
            root,
            watcher,
            transaction,
            chunks: Vec::new(),
            buffered_bytes: 0,
            data: HashMap::new(),
        };
        let skipped_blocks = if reads_only_end { old_blocks.len() } else { 0 };
        let first = reader.read(&old, skipped_blocks, self.file.size(), truncation)?;
        let is_overwritten = first.is_overwritten;

        let after = Fingerprint::of(&self.file.handle.metadata()?);
        let has_changed = !before.has_same_data(after);
        let may_have_changed = has_changed || open.as_ref().is_some_and(|open| !open.is_write_protected);
        // A new file has nothing to be compared with.
        let is_new = old.is_empty();
        // A small file is left to this function only if it has changed during each read.
        let may_be_mixed = before.size <= SMALL_FILE_BYTES
            || first.is_truncated
            || may_have_changed && (is_overwritten || is_new)
            || has_changed && after.size <= before.size;
        let is_repeated = self.bytes.is_none() && may_be_mixed;
        let (pass, consistency) =
            if is_repeated { reader.read_until_stable(first)? } else { (first, Consistency::Inspected) };
        if consistency != Consistency::Truncated {
            reader.stage_chunks()?;
        }
        if is_repeated {
            // Those of an earlier pass may be unused.
            transaction.list_staged()?;
        }

        let content = FileContent::new(end_of(&pass.extents), &pass.hashes);
        if let Some(open) = open {
            open.size = content.size;
            open.is_partly_read = reads_only_end && !is_repeated;
            open.is_overwritten = is_overwritten;
            if content.size > LARGE_FILE_BYTES && consistency != Consistency::Truncated {
                // `seems_appended` notices a changed header by itself.
                let mut later_blocks = old_blocks.iter().zip(&pass.hashes).skip(1);
                let has_new_middle = later_blocks.any(|(old, new)| old.hash != *new);
                open.has_new_middle = had_new_middle.is_some_and(|had| had || has_new_middle);
                open.truncation = pass.truncation;
            }
            open.hashes = pass.hashes;
        }
        Ok(StagedContent { content, extents: pass.extents, consistency })
    }

    fn detect_truncation(&self, size: u64) -> Option<TruncationDetector> {
        if self.bytes.is_some() || size == 0 {
            return None;
        }
        TruncationDetector::new(&self.file.handle, size).ok()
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

impl PassReader<'_, '_> {
    /// Repeats passes until one finds the file as the previous one did, apart from appends.
    fn read_until_stable(&mut self, mut previous: Pass) -> anyhow::Result<(Pass, Consistency)> {
        let (inspected, read_bytes) = (&self.unread.file.metadata, &self.transaction.progress.read_bytes);
        let (mut passes, read_before) = (1, read_bytes.load(Relaxed));
        let mut has_replaced_data = false;
        loop {
            let now = self.unread.file.handle.metadata()?;
            let pass =
                self.read(&previous.extents, 0, now.len(), self.unread.detect_truncation(now.len()))?;
            passes += 1;
            let used: HashSet<&Sha256> = pass.extents.iter().map(|extent| &extent.hash).collect();
            self.chunks.retain(|(hash, _)| used.contains(hash));
            self.buffered_bytes = self.chunks.iter().map(|(_, bytes)| bytes.len()).sum();

            if !pass.is_overwritten && !pass.is_truncated {
                let is_inspected =
                    passes == 2 && Fingerprint::of(inspected).has_same_data(Fingerprint::of(&now));
                return Ok((pass, if is_inspected { Consistency::Inspected } else { Consistency::Later }));
            }
            let has_read_much = read_bytes.load(Relaxed) - read_before >= MAX_PASS_BYTES;
            has_replaced_data |= pass.has_replaced_data || pass.is_truncated;
            let max_passes = if has_replaced_data { MAX_PASSES } else { MAX_FILLED_PASSES };
            if passes >= max_passes || passes >= MIN_PASSES && has_read_much {
                let consistency = match (pass.is_truncated, has_replaced_data) {
                    (true, _) => Consistency::Truncated,
                    (false, true) => Consistency::Mixed,
                    (false, false) => Consistency::Filled,
                };
                return Ok((pass, consistency));
            }
            previous = pass;
        }
    }

    /// Reads the file up to `size`, and compares it with `old`. Its first `skipped_blocks` are taken from there.
    fn read(
        &mut self,
        old: &[FileExtent],
        skipped_blocks: usize,
        size: u64,
        truncation: Option<TruncationDetector>,
    ) -> anyhow::Result<Pass> {
        let (unread, progress) = (self.unread, self.transaction.progress);
        let mut extents = old[..skipped_blocks].to_vec();
        let mut hashes: Vec<_> = extents.iter().map(|extent| extent.hash).collect();
        let mut is_overwritten = size < end_of(old);
        let mut has_replaced_data = is_overwritten;
        progress.reread_bytes.fetch_add(old.len() as u64 * EXTENT_COST_BYTES, Relaxed);
        let old_from = |start| &old[old.partition_point(|extent| extent.start < start)..];
        let is_changed = |block: &FileExtent| old_from(block.start).first() != Some(block);
        let mut visit = |whole: FileExtent, read: Option<&[u8]>| {
            let (start, block) = (whole.start, read.unwrap_or_else(|| &ZERO_BLOCK.1));
            let mut kept = unchanged_prefix(old_from(start), &whole, block);
            let unchanged_end = end_of(kept).max(start);
            if unchanged_end < end_of(old).min(start + whole.size) {
                is_overwritten = true;
                has_replaced_data |= self.record_overwritten(start, block);
            }
            // A full block is never in pieces.
            if is_changed(&whole) && (whole.size == BLOCK_BYTES || kept.len() >= MAX_TAIL_EXTENTS) {
                kept = &[];
            }
            let kept_bytes: u64 = kept.iter().map(|extent| extent.size).sum();
            extents.extend(kept);
            if let Some(rest) = block.get(kept_bytes as usize..).filter(|rest| !rest.is_empty()) {
                let hash = if kept_bytes == 0 { whole.hash } else { sha256(rest) };
                self.add_chunk(hash, rest)?;
                extents.push(FileExtent { start: start + kept_bytes, size: whole.size - kept_bytes, hash });
            }
            if read.is_some() {
                progress.read_bytes.fetch_add(whole.size, Relaxed);
                progress.reread_bytes.fetch_add(kept_bytes, Relaxed);
            }
            hashes.push(whole.hash);
            anyhow::Ok(())
        };
        let range = skipped_blocks as u64 * BLOCK_BYTES..size;
        match unread.bytes.as_deref() {
            None => blocks::scan(&unread.file.handle, range, progress, is_changed, visit)?,
            Some([]) => {}
            Some(bytes) => {
                progress.advance()?;
                visit(FileExtent { start: 0, size: bytes.len() as u64, hash: sha256(bytes) }, Some(bytes))?;
            }
        }
        let is_truncated = end_of(&extents) < size || truncation.as_ref().is_some_and(|it| !it.is_intact());
        Ok(Pass { extents, hashes, is_overwritten, has_replaced_data, is_truncated, truncation })
    }

    /// Records a block that was overwritten. Returns whether it has lost data since the last time.
    fn record_overwritten(&mut self, start: u64, block: &[u8]) -> bool {
        let (mut pages, old_pages) = (Vec::new(), self.data.remove(&start).unwrap_or_default());
        let mut has_lost_data = false;
        for (number, page) in block.chunks(PAGE_BYTES).enumerate() {
            if let Some(&(size, checksum)) = old_pages.get(number) {
                has_lost_data |= page.get(..size).is_none_or(|data| crc32fast::hash(data) != checksum);
            }
            let size = size_without_trailing_zeros(page);
            pages.push((size, crc32fast::hash(&page[..size])));
        }
        self.data.insert(start, pages);
        has_lost_data
    }

    fn add_chunk(&mut self, hash: Sha256, bytes: &[u8]) -> anyhow::Result<()> {
        if self.transaction.table.has_chunk(&hash)? {
            return Ok(());
        }
        if self.buffered_bytes + bytes.len() > MAX_BUFFERED_BYTES {
            return self.stage_chunk(hash, bytes);
        }
        self.buffered_bytes += bytes.len();
        self.chunks.push((hash, bytes.to_vec()));
        Ok(())
    }

    fn stage_chunks(mut self) -> anyhow::Result<()> {
        for (hash, bytes) in std::mem::take(&mut self.chunks) {
            self.transaction.progress.advance()?;
            self.stage_chunk(hash, &bytes)?;
        }
        Ok(())
    }

    fn stage_chunk(&mut self, hash: Sha256, bytes: &[u8]) -> anyhow::Result<()> {
        self.transaction.stage(hash, bytes)?;
        // Storing a file can take long, and the app's reads fill the queue, too.
        self.watcher.read_events(self.root);
        Ok(())
    }
}

fn size_without_trailing_zeros(mut page: &[u8]) -> usize {
    for zeros in [&[0; 1024][..], &[0; 32], &[0]] {
        while let Some(rest) = page.strip_suffix(zeros) {
            page = rest;
        }
    }
    page.len()
}

/// Those of the `old` extents with which a block still begins.
fn unchanged_prefix<'a>(old: &'a [FileExtent], whole: &FileExtent, block: &[u8]) -> &'a [FileExtent] {
    if old.first() == Some(whole) {
        return &old[..1];
    }
    let mut next = whole.start;
    let is_unchanged = |extent: &&FileExtent| {
        let offset = (next - whole.start) as usize;
        let bytes = block.get(offset..offset + extent.size as usize).filter(|_| extent.start == next);
        next += extent.size;
        extent.size < BLOCK_BYTES && bytes.is_some_and(|bytes| sha256(bytes) == extent.hash)
    };
    &old[..old.iter().take_while(is_unchanged).count()]
}
