//! What a power cut leaves of a machine's files.
//!
//! A [`Recording`] holds the disk's contents at power-on, and every file operation since. [`Recording::image`]
//! derives one of the states that ext4 or XFS may leave with their default options. The rules:
//!
//! 1. **Metadata** (names, sizes, times) goes through the file system's journal, in order: a cut leaves a prefix of
//!    these changes, each one atomic. Syncing a directory makes its changes durable, and syncing a file makes its
//!    last metadata change durable, such as its creation; all earlier changes become durable with them. `fdatasync`
//!    ignores a change of the time alone.
//! 2. **Data** is written back page by page (4 KiB), at any time and in any order. So each page written since the
//!    file's last sync survives in any of its versions since then. The last write-back may be torn: some of its
//!    sectors (512 bytes) are new, and the others hold an earlier version.
//! 3. **A new page** (beyond the end of the file, or in a hole) appears only once it is completely written, which is
//!    a metadata change. Until then it reads as zeros, or the file is shorter. A file that grows within its last page
//!    may have the new size and zeros.
//! 4. Data beyond a **truncation** that did not become durable is unchanged.
//! 5. A sync covers the operations that completed before it began. An unfinished sync covers nothing.
//!
//! `-shm` files are lost: SQLite's index lives in memory. Sockets are not kept, either.
//!
//! An inode's ctime can't be restored. So a starting node sees each database file as externally changed, and reads
//! all of it. Pages that a checkpoint lost are therefore detected at once, not only by a scrub.

use super::loss::{DataLoss, PageOutcome};
use super::tree::{Contents, Entry, Tree};
use anyhow::{Context as _, bail, ensure};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const PAGE: usize = 4096;
const SECTOR: usize = 512;

/// An operation in the journal.
#[derive(Clone, Debug)]
pub struct Op {
    /// The offset of its record.
    pub at: usize,
    /// When the file was changed, in nanoseconds since 1970.
    pub time: u64,
    /// What it did.
    pub change: Change,
}

/// What an operation did.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Change {
    /// `data` is a range of the journal.
    Write {
        inode: u64,
        at: usize,
        data: Range<usize>,
    },
    Size {
        inode: u64,
        len: usize,
    },
    Create {
        inode: u64,
        mode: u32,
        path: PathBuf,
    },
    MakeDir {
        path: PathBuf,
        mode: u32,
    },
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
    /// Covers the records before the journal offset `began`.
    Sync {
        inode: u64,
        began: usize,
        only_data: bool,
    },
    SyncDir {
        path: PathBuf,
        began: usize,
    },
}

impl Change {
    /// Whether it changes names in this directory.
    fn is_in(&self, dir: &Path) -> bool {
        let is_in = |path: &Path| path.parent() == Some(dir);
        match self {
            Change::Create { path, .. } | Change::Remove(path) => is_in(path),
            Change::MakeDir { path, .. } => is_in(path) || path == dir,
            Change::Rename(from, to) => is_in(from) || is_in(to),
            _ => false,
        }
    }
}

/// What happened to one file.
#[derive(Debug, Default)]
struct Log {
    base: Option<Arc<Contents>>,
    mode: u32,
    /// The file's operations, each with whether it changes metadata.
    events: Vec<(usize, bool)>,
    /// Operations before this index were synced.
    synced: usize,
    /// The current extent, to detect writes that allocate.
    state: State,
}

/// A file's length, and which of its pages are allocated.
#[derive(Clone, Debug, Default)]
struct State {
    len: usize,
    allocated: Vec<bool>,
}

impl State {
    fn of(len: usize) -> State {
        State { len, allocated: vec![true; len.div_ceil(PAGE)] }
    }

    fn is_allocated(&self, page: usize) -> bool {
        self.allocated.get(page).is_some_and(|allocated| *allocated)
    }

    fn resize(&mut self, len: usize) {
        self.len = len;
        self.allocated.resize(len.div_ceil(PAGE), false);
    }

    /// Writes; true if that made the file longer or filled a hole.
    fn write(&mut self, range: &Range<usize>) -> bool {
        let is_longer = range.end > self.len;
        if is_longer {
            self.resize(range.end);
        }
        let pages = &mut self.allocated[range.start / PAGE..range.end.div_ceil(PAGE)];
        let fills = pages.iter().any(|allocated| !allocated);
        pages.fill(true);
        is_longer || fills
    }
}

/// A machine's disk from when it was switched on until the cut.
#[derive(Debug)]
pub struct Recording {
    base: Tree,
    ops: Vec<Op>,
    journal: Vec<u8>,
    files: Vec<Log>,
    /// Which file a name of the base, or a creation, stands for.
    named: HashMap<PathBuf, usize>,
    created: HashMap<usize, usize>,
    /// Changes of names, sizes and times before this operation are durable.
    floor: usize,
}

impl Recording {
    /// `ops` are those of `journal`, which began when `base` was there.
    pub fn new(base: Tree, ops: Vec<Op>, journal: Vec<u8>) -> Recording {
        let (mut files, mut inodes, mut named) = (Vec::new(), HashMap::new(), HashMap::new());
        for (name, entry) in &base.0 {
            if let Entry::File(contents) = entry {
                inodes.insert(contents.inode, files.len());
                named.insert(name.clone(), files.len());
                let state = State::of(contents.bytes.len());
                let (base, mode) = (Some(contents.clone()), contents.mode);
                files.push(Log { base, mode, state, ..Log::default() });
            }
        }
        let mut recording =
            Recording { base, ops: Vec::new(), journal, files, named, created: HashMap::new(), floor: 0 };
        for (number, op) in ops.iter().enumerate() {
            let before = |began: usize| ops.partition_point(|op| op.at < began);
            recording.add_op(number, op, &mut inodes, &ops, before);
        }
        recording.ops = ops;
        recording
    }

    fn add_op(
        &mut self,
        number: usize,
        op: &Op,
        inodes: &mut HashMap<u64, usize>,
        ops: &[Op],
        before: impl Fn(usize) -> usize,
    ) {
        // Ignore files without a name, such as temporary ones.
        let file = |inode: &u64| inodes.get(inode).copied();
        match &op.change {
            Change::Create { inode, mode, .. } => {
                inodes.insert(*inode, self.files.len());
                self.created.insert(number, self.files.len());
                let events = vec![(number, true)];
                self.files.push(Log { mode: *mode, events, ..Log::default() });
            }
            Change::Write { inode, at, data } => {
                if let Some(file) = file(inode) {
                    let log = &mut self.files[file];
                    let changes_metadata = log.state.write(&(*at..*at + data.len()));
                    log.events.push((number, changes_metadata));
                }
            }
            Change::Size { inode, len } => {
                if let Some(file) = file(inode) {
                    self.files[file].state.resize(*len);
                    self.files[file].events.push((number, true));
                }
            }
            Change::Sync { inode, began, only_data } => {
                if let Some(file) = file(inode) {
                    let (log, began) = (&mut self.files[file], before(*began));
                    log.synced = log.synced.max(began);
                    let counts = |(number, changes_metadata): &&(usize, bool)| {
                        *number < began && (*changes_metadata || !only_data && log.has_new_time(*number, ops))
                    };
                    let last = log.events.iter().rev().find(counts);
                    self.floor = self.floor.max(last.map_or(0, |(number, _)| number + 1));
                }
            }
            Change::SyncDir { path, began } => {
                let last = ops[..before(*began)].iter().rposition(|op| op.change.is_in(path));
                self.floor = self.floor.max(last.map_or(0, |number| number + 1));
            }
            Change::MakeDir { .. } | Change::Remove(_) | Change::Rename(..) => {}
        }
    }

    /// How many operations there were.
    pub fn operations(&self) -> usize {
        self.ops.len()
    }

    /// The recording cut right after directory change number `change`, from 0, among paths with the prefix `names`.
    pub fn up_to(&self, change: usize, names: &str) -> Option<Recording> {
        let is_one = |(_, op): &(usize, &Op)| {
            let is_named = |path: &Path| path.to_str().is_some_and(|path| path.starts_with(names));
            match &op.change {
                Change::Create { path, .. } | Change::Remove(path) => is_named(path),
                Change::Rename(from, to) => is_named(from) || is_named(to),
                _ => false,
            }
        };
        let (number, _) = self.ops.iter().enumerate().filter(is_one).nth(change)?;
        Some(Recording::new(self.base.clone(), self.ops[..=number].to_vec(), self.journal.clone()))
    }

    /// The files after the cut, with this loss.
    pub fn image(&self, loss: &mut DataLoss) -> anyhow::Result<Tree> {
        let first_lost = loss.first_lost(self.floor, self.ops.len());
        let mut tree = Tree::default();
        for (name, file) in self.names(first_lost)? {
            let entry = match file {
                Named::Dir(mode) => Entry::Dir(mode),
                Named::File(file) => Entry::File(self.contents(&self.files[file], first_lost, loss)),
            };
            if !name.as_os_str().as_encoded_bytes().ends_with(b"-shm") {
                tree.0.insert(name, entry);
            }
        }
        Ok(tree)
    }

    /// Fails if the lossless image differs from the real files, which means that an operation wasn't recorded.
    pub fn check(&self, root: &Path) -> anyhow::Result<()> {
        let (expected, found) = (self.image(&mut DataLoss::none())?, Tree::scan(root)?);
        let is_kept = |name: &&PathBuf| !name.as_os_str().as_encoded_bytes().ends_with(b"-shm");
        let found_names: Vec<_> = found.0.keys().filter(is_kept).collect();
        let names: Vec<_> = expected.0.keys().collect();
        ensure!(names == found_names, "not all names are recorded: {names:?}, but there are {found_names:?}");
        for (name, entry) in &expected.0 {
            let (Entry::File(expected), Some(Entry::File(found))) = (entry, found.0.get(name)) else {
                continue;
            };
            if expected.bytes != found.bytes {
                let mut pairs = expected.bytes.iter().zip(&found.bytes);
                let at =
                    pairs.position(|(a, b)| a != b).unwrap_or(expected.bytes.len().min(found.bytes.len()));
                bail!(
                    "{}: changed by an operation that isn't recorded: {} bytes, expected {}; the first difference is at {at}",
                    root.join(name).display(),
                    found.bytes.len(),
                    expected.bytes.len()
                );
            }
            let what = root.join(name);
            ensure!(expected.time == found.time, "{}: its time isn't the one recorded", what.display());
        }
        Ok(())
    }

    fn names(&self, first_lost: usize) -> anyhow::Result<BTreeMap<PathBuf, Named>> {
        let mut names: BTreeMap<PathBuf, Named> = BTreeMap::new();
        for (name, entry) in &self.base.0 {
            let named = match entry {
                Entry::Dir(mode) => Named::Dir(*mode),
                Entry::File(_) => Named::File(self.named[name]),
            };
            names.insert(name.clone(), named);
        }
        for (number, op) in self.ops[..first_lost].iter().enumerate() {
            match &op.change {
                Change::Create { path, .. } => {
                    names.insert(path.clone(), Named::File(self.created[&number]));
                }
                Change::MakeDir { path, mode } => {
                    names.insert(path.clone(), Named::Dir(*mode));
                }
                Change::Remove(path) => {
                    names.remove(path).with_context(|| format!("{} was never made", path.display()))?;
                }
                Change::Rename(from, to) => {
                    let file = names.remove(from);
                    let file = file.with_context(|| format!("{} was never made", from.display()))?;
                    ensure!(matches!(file, Named::File(_)), "{}: a directory is renamed", from.display());
                    names.insert(to.clone(), file);
                }
                _ => {}
            }
        }
        Ok(names)
    }

    fn contents(&self, log: &Log, first_lost: usize, loss: &mut DataLoss) -> Arc<Contents> {
        if let (Some(base), true) = (&log.base, log.events.is_empty()) {
            return base.clone();
        }
        let mut out = log.base.as_ref().map_or_else(Contents::default, |base| Contents::clone(base));
        out.mode = log.mode;
        let mut state = State::of(out.bytes.len());
        let mut pages = self.versions(log);
        loss.next_file();
        let outcomes: HashMap<usize, PageOutcome> =
            pages.iter().map(|(page, versions)| (*page, loss.page(versions))).collect();
        pages.values_mut().for_each(Vec::clear);
        // Data from this offset on is unchanged, because a truncation was lost.
        let mut lost_end = usize::MAX;
        for (number, _) in &log.events {
            let (number, op) = (*number, &self.ops[*number]);
            let is_logged = number < first_lost;
            if is_logged {
                out.time = op.time;
            }
            match &op.change {
                Change::Size { len, .. } if is_logged => {
                    state.resize(*len);
                    out.bytes.resize(*len, 0);
                }
                Change::Size { len, .. } => lost_end = lost_end.min(*len),
                Change::Write { at, data, .. } if number < log.synced => {
                    state.write(&(*at..*at + data.len()));
                    copy(&mut out.bytes, *at, &self.journal[data.clone()]);
                }
                Change::Write { at, data, .. } => {
                    for part in split(*at..*at + data.len(), PAGE) {
                        let page = part.start / PAGE;
                        let versions = pages.entry(page).or_default();
                        versions.push(number);
                        let (outcome, version) = (&outcomes[&page], versions.len());
                        if page * PAGE >= lost_end {
                            continue;
                        }
                        let source = |part: &Range<usize>| {
                            &self.journal[data.start + part.start - at..data.start + part.end - at]
                        };
                        if !state.is_allocated(page) {
                            if is_logged && version <= outcome.complete {
                                state.write(&part);
                                copy(&mut out.bytes, part.start, source(&part));
                            }
                            continue;
                        }
                        if part.end > state.len && is_logged {
                            state.write(&part);
                            out.bytes.resize(part.end, 0);
                        }
                        for piece in split(part, SECTOR) {
                            let end = piece.end.min(state.len);
                            if piece.start < end && outcome.has(version, piece.start % PAGE / SECTOR) {
                                copy(&mut out.bytes, piece.start, source(&(piece.start..end)));
                            }
                        }
                    }
                }
                _ => {}
            }
        }
        Arc::new(out)
    }

    /// The writes to each page since the file was last synced.
    fn versions(&self, log: &Log) -> BTreeMap<usize, Vec<usize>> {
        let mut pages: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (number, _) in log.events.iter().filter(|(number, _)| *number >= log.synced) {
            if let Change::Write { at, data, .. } = &self.ops[*number].change {
                for page in *at / PAGE..(*at + data.len()).div_ceil(PAGE) {
                    pages.entry(page).or_default().push(*number);
                }
            }
        }
        pages
    }
}

impl Log {
    /// Whether this operation changed the file's modification time.
    fn has_new_time(&self, number: usize, ops: &[Op]) -> bool {
        let index = self.events.partition_point(|(event, _)| *event < number);
        let base = self.base.as_ref().map_or(0, |base| base.time);
        let before = index.checked_sub(1).map_or(base, |index| ops[self.events[index].0].time);
        ops[number].time != before
    }
}

#[derive(Clone, Copy, Debug)]
enum Named {
    Dir(u32),
    File(usize),
}

fn copy(bytes: &mut Vec<u8>, at: usize, data: &[u8]) {
    if bytes.len() < at + data.len() {
        bytes.resize(at + data.len(), 0);
    }
    bytes[at..at + data.len()].copy_from_slice(data);
}

/// Splits a range at multiples of `block`.
fn split(range: Range<usize>, block: usize) -> impl Iterator<Item = Range<usize>> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let end = range.end.min((at / block + 1) * block);
        let part = at..end;
        at = end;
        (!part.is_empty()).then_some(part)
    })
}
