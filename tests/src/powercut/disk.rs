//! What a power cut leaves of a machine's files.
//!
//! A [`Recording`] is what was on the disk when the machine was switched on, and all that its processes did since then.
//! [`Recording::image`] makes of it one of the states that ext4 or XFS may leave with their default options. The rules:
//!
//! 1. **Names, sizes, times** go through the file system's own journal, in their order: a cut leaves some first part of
//!    these changes, each of them whole. A sync of a directory makes its changes durable, and a sync of a file the last of
//!    its own, such as its creation; with them everything that came before. `fdatasync` does not care for a time alone.
//! 2. **Data** is written back page by page (4 KiB), at any time and in any order. So of each page that was written since the
//!    file was last synced, some version of that time is there. The last write-back may have been torn: then some of its
//!    sectors (512 bytes) are there, and the others have what an earlier one left.
//! 3. **A new page** (behind the end of the file, or in a hole) appears once it has been written as a whole, and that is a
//!    change of the first kind. Until then there are zeros, or the file is shorter. A file that grows within its last page may
//!    have the new size and zeros.
//! 4. What lies behind a **truncation** that did not become durable is as it was before.
//! 5. A sync covers what had ended before it began. One that had not ended covers nothing.
//!
//! `-shm` files are lost: SQLite's index lives in memory. Sockets are not kept, either.
//!
//! The time at which an inode was changed can't be put back. So each database file looks touched to a node that starts, which
//! then reads all of it: pages that a checkpoint lost show at once, and not only in a scrub.

use super::loss::{DataLoss, PageOutcome};
use super::tree::{Contents, Entry, Tree};
use anyhow::{Context as _, bail, ensure};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const PAGE: usize = 4096;
const SECTOR: usize = 512;

/// An operation as the journal has it.
#[derive(Clone, Debug)]
pub struct Op {
    /// Where its record begins.
    pub at: usize,
    /// When the file was changed, in nanoseconds since 1970.
    pub time: u64,
    /// What it did.
    pub change: Change,
}

/// What an operation did.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Change {
    /// The data stands in the journal.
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
    /// Covers what the journal had before this place.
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
    /// Operations, and whether each is more than a change of data in place.
    events: Vec<(usize, bool)>,
    /// Those before this one were synced.
    synced: usize,
    /// To find out what is new.
    state: State,
}

/// How far a file reaches, and which of its pages have a place on the disk.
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
        // One that has no name, as a temporary file may, is nobody's.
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

    /// The same, had the power gone right after the so many-th operation that changed names of files that begin so.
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

    /// What is there after the cut, with this loss.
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

    /// Fails if nothing lost makes other files than there are: something was done that isn't recorded.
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
        // Behind here all is as it was before a truncation that is lost.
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
    /// Whether the file's time was another one before this operation.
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

/// The parts of a range that lie within blocks of so many bytes.
fn split(range: Range<usize>, block: usize) -> impl Iterator<Item = Range<usize>> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let end = range.end.min((at / block + 1) * block);
        let part = at..end;
        at = end;
        (!part.is_empty()).then_some(part)
    })
}
