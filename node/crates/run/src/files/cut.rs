//! Takes a *cut*: the state of the changed files at one instant, without stopping the app.
//!
//! The changed names are opened and their sizes noted, until no event intervenes. That is quick, as only small files are
//! read meanwhile. The others are then read through their descriptors, up to those sizes. So an index never names a file
//! that the cut lacks, however long storing takes. Only an overwrite in place can be newer than the cut; then the cut is
//! taken again.
//!
//! inotify gives no offsets, so a written file is [read again](blocks), and the blocks that differ are stored. That is too
//! slow for a large file that stays open, and [only its end is read](Appended) if its writers append.

use super::attributes::Accounts;
use super::blocks;
use super::chunks::FileExtent;
use super::index::Indexed;
use super::root::{Found, LocalFile, Root};
use super::rules::Skip;
use super::transaction::FileTransaction;
use super::tree::path_of;
use super::version::{
    BLOCK_BYTES, FileAttributes, FileContent, Fingerprint, NANOS_PER_SECOND, ZERO_BLOCK, sha256,
};
use super::watcher::{ContentChange, Watcher};
use crate::system::procfs::write_descriptors;
use anyhow::{Context as _, bail};
use nix::time::ClockId;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

/// A file of up to this size is read when it is opened.
const SMALL_FILE_BYTES: u64 = 32 << 10;
/// With this many open files, they are read before the cut is complete.
const MAX_OPEN_FILES: usize = 128;
/// After this many rounds, several files that keep being written don't prevent a cut.
const MAX_QUIET_ROUNDS: usize = 64;
const MAX_ROUNDS: usize = 10_000;
/// How often a cut is taken while files are overwritten. The last copy is stored, until the next event.
const MAX_ATTEMPTS: usize = 3;
/// The sizes from which [`Appended::Certainly`] and [`Appended::Probably`] apply.
const MIN_APPENDED_BYTES: u64 = 1 << 20;
const MIN_SEQUENTIAL_BYTES: u64 = 16 << 20;
/// The last block is merged once appends have given it this many extents.
const MAX_TAIL_EXTENTS: usize = 64;
/// Comparing a stored extent takes about as long as reading this much.
const EXTENT_COST_BYTES: u64 = 8 << 10;

/// What a name is in a cut.
pub(super) enum CutEntry {
    Absent,
    /// It is skipped, but its stored version may still be right.
    Hidden,
    Present(Box<SeenFile>),
}

pub(super) struct SeenFile {
    pub fingerprint: Fingerprint,
    pub attributes: FileAttributes,
    pub content: FileContent,
    pub extents: SeenExtents,
    /// Whether to look at it once more: a write in this tick of the clock, or through another link, might be missed.
    pub is_unsettled: bool,
    /// Whether `attributes` are the stored ones, which this machine couldn't give it.
    pub is_unrestored: bool,
}

pub(super) enum SeenExtents {
    /// Those of this node.
    Stored(i64),
    New(Vec<FileExtent>),
}

/// An open file, whose content is yet to be stored.
struct Unread {
    file: Box<LocalFile>,
    change: ContentChange,
    /// The content of a small file.
    bytes: Option<Vec<u8>>,
    /// What the index has of this inode.
    base: Option<Indexed>,
}

/// Whether a file that has grown is unchanged up to its stored size.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Appended {
    /// All its writers have `O_APPEND`.
    Certainly,
    /// They are all at its end, as in an upload. It is read again when it is closed, or written without growing.
    Probably,
    Unknown,
}

/// The cut of one directory.
pub(super) struct Cut<'a> {
    pub root: &'a Root,
    pub watcher: &'a mut Watcher,
    pub seen: BTreeMap<PathBuf, CutEntry>,
    unread: BTreeMap<PathBuf, Unread>,
}

/// Takes the cut of all directories, and stages its chunks.
pub(super) fn take(cuts: &mut [Cut<'_>], transaction: &mut FileTransaction<'_>) -> anyhow::Result<()> {
    let accounts = &mut Accounts::new();
    for _ in 0..MAX_ATTEMPTS {
        for round in 0.. {
            cuts.iter_mut().for_each(|cut| cut.watcher.read_events(cut.root));
            let changed: Option<usize> = cuts.iter().map(|cut| cut.watcher.changed_in_place()).sum();
            match changed {
                // One file was seen at some instant, at which the others had their state too.
                Some(count) if round > 0 && count <= 1 || round > MAX_QUIET_ROUNDS => break,
                _ if round > MAX_ROUNDS => {
                    bail!("files are created or renamed faster than they can be stored")
                }
                _ => cuts.iter_mut().try_for_each(|cut| cut.inspect_due(accounts, transaction))?,
            }
        }
        let mut is_overwritten = false;
        for cut in &mut *cuts {
            is_overwritten |= cut.read_open_files(transaction)?;
        }
        if !is_overwritten {
            break;
        }
        transaction.list_staged()?;
    }
    Ok(())
}

/// Whether a further write might get the same time: the clock of files advances in ticks.
fn is_in_current_tick(file: Fingerprint) -> nix::Result<bool> {
    let now = ClockId::CLOCK_REALTIME_COARSE.now()?;
    let age =
        file.changed.map(|changed| (now.tv_sec() * NANOS_PER_SECOND + now.tv_nsec()).saturating_sub(changed));
    // A time that is far ahead has come from another clock.
    Ok(age.is_some_and(|age| (-NANOS_PER_SECOND..=0).contains(&age)))
}

impl<'a> Cut<'a> {
    pub(super) fn new(root: &'a Root, watcher: &'a mut Watcher) -> Cut<'a> {
        Cut { root, watcher, seen: BTreeMap::new(), unread: BTreeMap::new() }
    }

    /// Inspects the names that are due.
    fn inspect_due(
        &mut self,
        accounts: &mut Accounts,
        transaction: &mut FileTransaction<'_>,
    ) -> anyhow::Result<()> {
        let mut due = self.watcher.take(self.root, accounts, transaction.progress)?;
        due.reverse();
        while let Some((name, change)) = due.pop() {
            transaction.progress.advance()?;
            self.unread.remove(&name);
            let found = self.root.inspect(&name).with_context(|| self.shown(&name))?;
            let others = self.outdated_links(&name, &found, accounts)?;
            due.extend(others.into_iter().map(|name| (name, ContentChange::Metadata)));
            let entry = match found {
                Found::Missing | Found::Skipped(Skip::Special | Skip::Socket) => CutEntry::Absent,
                Found::Skipped(_) => CutEntry::Hidden,
                Found::Present(file) => {
                    let seen = self
                        .inspect_file(&name, file, change, accounts)
                        .with_context(|| self.shown(&name))?;
                    CutEntry::Present(Box::new(seen))
                }
            };
            // Its earlier content may have been staged.
            if self.seen.insert(name, entry).is_some() {
                transaction.list_staged()?;
            }
            if self.unread.len() >= MAX_OPEN_FILES {
                self.read_open_files(transaction)?;
            }
        }
        Ok(())
    }

    /// The other hard links of the file that has or had this name, unless they are known to be current. They get no event.
    fn outdated_links(
        &self,
        name: &Path,
        found: &Found,
        accounts: &mut Accounts,
    ) -> anyhow::Result<Vec<PathBuf>> {
        let index = &self.root.index;
        let now = if let Found::Present(file) = found { Some(&**file) } else { None };
        let linked = now.filter(|it| !it.metadata.is_dir() && it.metadata.nlink() > 1);
        let former = index.get(name).map(|it| it.fingerprint.inode).filter(|inode| *inode != 0);
        let former = former.filter(|inode| now.is_none_or(|it| it.metadata.ino() != *inode));
        let mut outdated = former.map_or_else(Vec::new, |inode| index.names_of(inode));
        if let Some(LocalFile { handle, metadata: file, .. }) = linked {
            for other in index.names_of(file.ino()) {
                if let Some(indexed) = index.get(&other)
                    && !(indexed.fingerprint.has_same_data(Fingerprint::of(file))
                        && accounts.is_stored(&path_of(handle), file, &indexed.file.attributes)?)
                {
                    outdated.push(other);
                }
            }
        }
        outdated.retain(|other| other != name && !self.seen.contains_key(other));
        Ok(outdated)
    }

    fn inspect_file(
        &mut self,
        name: &Path,
        file: Box<LocalFile>,
        change: ContentChange,
        accounts: &mut Accounts,
    ) -> anyhow::Result<SeenFile> {
        let (index, now) = (&self.root.index, Fingerprint::of(&file.metadata));
        let mut attributes = accounts.attributes(&path_of(&file.handle), &file.metadata)?;
        let is_base = |it: &Indexed| {
            it.fingerprint.inode == now.inode && it.file.attributes.kind() == attributes.kind()
        };
        let renamed = || index.names_of(now.inode).iter().filter_map(|name| index.get(name)).find(is_base);
        let base = index.get(name).filter(is_base).or_else(renamed);
        // Another machine may have other names for the same accounts, or be able to restore what this one couldn't.
        let unrestored = index.unrestored(name, &file.metadata);
        if let Some(stored) = unrestored.as_ref().or(base.as_ref().map(|base| &base.file.attributes))
            && (unrestored.is_some() || accounts.are_equivalent(&attributes, stored)?)
        {
            attributes = FileAttributes { modified: attributes.modified, ..stored.clone() };
        }
        // An ACL that was never stored may be on another machine, which would erase it if told that there is none.
        if base.as_ref().is_some_and(|base| base.file.attributes.acl.is_none()) {
            attributes.acl.take_if(|acl| acl.is_empty());
        }
        let is_racy = !attributes.is_dir() && is_in_current_tick(now)?;
        let is_changed_link = !attributes.is_dir()
            && file.metadata.nlink() > 1
            && index.get(name).is_none_or(|it| it.fingerprint != now);
        let mut seen = SeenFile {
            fingerprint: Fingerprint { changed: now.changed.filter(|_| !is_racy), ..now },
            attributes,
            content: FileContent::new(0, &[]),
            extents: SeenExtents::New(Vec::new()),
            is_unsettled: is_racy || is_changed_link,
            is_unrestored: unrestored.is_some(),
        };
        let is_unchanged = |base: &&Indexed| match change {
            ContentChange::Metadata => base.fingerprint.has_same_data(now),
            ContentChange::Scanned => base.fingerprint == now,
            ContentChange::Written | ContentChange::Replaced => false,
        };
        if let Some(base) = base.as_ref().filter(is_unchanged) {
            (seen.content, seen.extents) = (base.file.content, SeenExtents::Stored(base.file.id));
        } else if now.size > 0 {
            let bytes = (now.size <= SMALL_FILE_BYTES).then(|| file.block(0)).transpose()?;
            self.unread.insert(name.to_owned(), Unread { file, change, bytes, base });
        }
        Ok(seen)
    }

    /// Stages the content of the open files. Returns whether any was overwritten meanwhile.
    fn read_open_files(&mut self, transaction: &mut FileTransaction<'_>) -> anyhow::Result<bool> {
        let mut is_overwritten = false;
        for (name, unread) in std::mem::take(&mut self.unread) {
            let shown = self.shown(&name);
            let Some(CutEntry::Present(seen)) = self.seen.get_mut(&name) else { continue };
            unread.stage(seen, transaction).context(shown)?;
            let (before, after) =
                (Fingerprint::of(&unread.file.metadata), Fingerprint::of(&unread.file.handle.metadata()?));
            let has_changed =
                unread.bytes.is_none() && !before.has_same_data(after) && after.size <= before.size;
            if has_changed || seen.content.size < unread.file.size() {
                seen.fingerprint = before.unverified();
                self.watcher.mark(name, ContentChange::Replaced);
                is_overwritten = true;
            }
        }
        Ok(is_overwritten)
    }

    fn shown(&self, name: &Path) -> String {
        self.root.path.join(name).display().to_string()
    }
}

impl Unread {
    /// Stages the blocks that the database lacks, and completes `seen`.
    fn stage(&self, seen: &mut SeenFile, transaction: &mut FileTransaction<'_>) -> anyhow::Result<()> {
        let old =
            self.base.as_ref().map_or(Ok(Vec::new()), |base| transaction.table.extents(base.file.id, 0))?;
        let full_blocks = old.iter().take_while(|extent| extent.size == BLOCK_BYTES).count();
        let appended = self.appended(&old[..full_blocks])?;
        let mut extents =
            if appended == Appended::Unknown { Vec::new() } else { old[..full_blocks].to_vec() };
        let mut hashes: Vec<_> = extents.iter().map(|extent| extent.hash).collect();
        let (progress, first) = (transaction.progress, hashes.len() as u64 * BLOCK_BYTES);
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
        (seen.content, seen.extents) = (FileContent::new(size, &hashes), SeenExtents::New(extents));
        let was_verified = self.base.as_ref().is_some_and(|base| base.fingerprint.size > 0);
        if appended == Appended::Probably || appended == Appended::Certainly && !was_verified {
            (seen.fingerprint, seen.is_unsettled) = (seen.fingerprint.unverified(), false);
        }
        Ok(())
    }

    /// `blocks` are the full blocks that are stored.
    fn appended(&self, blocks: &[FileExtent]) -> std::io::Result<Appended> {
        let stored = self.base.as_ref().map_or(0, |base| base.file.content.size);
        if !matches!(self.change, ContentChange::Metadata | ContentChange::Written)
            || !(MIN_APPENDED_BYTES..self.file.size()).contains(&stored)
        {
            return Ok(Appended::Unknown);
        }
        let writers = write_descriptors(&self.file.metadata);
        let appended = match &writers[..] {
            [] => return Ok(Appended::Unknown),
            all if all.iter().all(|writer| writer.appends) => Appended::Certainly,
            all if stored >= MIN_SEQUENTIAL_BYTES
                && all.iter().all(|it| it.appends || it.offset >= stored) =>
            {
                Appended::Probably
            }
            _ => return Ok(Appended::Unknown),
        };
        // It may have been truncated and rewritten, or have a header that changes.
        for extent in blocks.first().into_iter().chain(blocks.last()) {
            if sha256(&self.file.block(extent.start)?) != extent.hash {
                return Ok(Appended::Unknown);
            }
        }
        Ok(appended)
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
