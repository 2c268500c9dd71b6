//! Turns the inotify events of a directory into the names that have to be stored.
//!
//! The kernel queues an event before the app's system call returns. So once the queue is empty, every earlier change is
//! known here.

use super::attributes::Accounts;
use super::index::at_and_below;
use super::progress::WorkProgress;
use super::root::{Root, ScannedFile};
use super::tree::path_of;
use super::version::Fingerprint;
use anyhow::anyhow;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags as Event, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

const MOUNTS: &str = "/proc/self/mountinfo";
/// The events that change a directory's entries.
const STRUCTURAL: Event = Event::IN_MOVE.union(Event::IN_CREATE).union(Event::IN_DELETE);
const WATCHED: Event = STRUCTURAL
    .union(Event::IN_MODIFY)
    .union(Event::IN_ATTRIB)
    .union(Event::IN_CLOSE_WRITE)
    .union(Event::from_bits_retain(nix::libc::IN_EXCL_UNLINK));
/// The most reads of the queue at once, of about 100 events each. More count as an overflow.
const MAX_READS: usize = 10_000;

/// What may have happened to a file's content, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ContentChange {
    /// Nothing: it was renamed, or has other attributes.
    Metadata,
    /// Only what its fingerprint shows.
    Scanned,
    /// It was written, and is still open.
    Written,
    /// Anything: it is new, or a writer has closed it.
    Replaced,
}

pub(super) struct Watcher {
    inotify: Inotify,
    directories: HashMap<WatchDescriptor, PathBuf>,
    /// Names to look at.
    due: BTreeMap<PathBuf, ContentChange>,
    /// Names that were looked at, and aren't committed yet.
    taken: BTreeMap<PathBuf, ContentChange>,
    /// Directories to scan.
    unscanned: BTreeSet<PathBuf>,
    /// Whether names have appeared or disappeared since the last [`Watcher::take`].
    is_restructured: bool,
    /// The cookie of the last rename, and what had happened to its file.
    rename: Option<(u32, ContentChange)>,
    /// Signals changes of mounts, which cause no event.
    mount_table: File,
    mounts: Vec<String>,
}

/// The mount points below a directory. Empty if they can't be read.
fn mounts_below(root: &Root) -> Vec<String> {
    let escaped = root.path.to_string_lossy().replace('\\', "\\134").replace(' ', "\\040");
    let table = std::fs::read(MOUNTS).unwrap_or_default();
    String::from_utf8_lossy(&table)
        .lines()
        .filter(|line| line.contains(&escaped))
        .map(str::to_owned)
        .collect()
}

fn raise(
    changes: &mut BTreeMap<PathBuf, ContentChange>,
    name: PathBuf,
    change: ContentChange,
) -> ContentChange {
    let known = changes.entry(name).or_insert(change);
    *known = change.max(*known);
    *known
}

impl Watcher {
    /// The first [`Watcher::take`] begins to watch, and compares all files with the index.
    pub(super) fn new(root: &Root) -> anyhow::Result<Watcher> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).map_err(|error| {
            anyhow!("can't watch files: {error}; raise the sysctl fs.inotify.max_user_instances")
        })?;
        let (mount_table, mounts, unscanned) =
            (File::open(MOUNTS)?, mounts_below(root), [PathBuf::new()].into());
        let (directories, due, taken, is_restructured, rename) = Default::default();
        Ok(Watcher {
            inotify,
            directories,
            due,
            taken,
            unscanned,
            is_restructured,
            rename,
            mount_table,
            mounts,
        })
    }

    fn watch(&mut self, directory: &File, name: &Path) -> anyhow::Result<()> {
        let watch = self.inotify.add_watch(&path_of(directory), WATCHED).map_err(|error| match error {
            Errno::ENOSPC => {
                anyhow!("too many directories to watch; raise the sysctl fs.inotify.max_user_watches")
            }
            error => anyhow!("can't watch {}: {error}", name.display()),
        })?;
        self.directories.insert(watch, name.to_owned());
        Ok(())
    }

    /// Has all files compared with the index.
    pub(super) fn rescan(&mut self) {
        self.unscanned.insert(PathBuf::new());
    }

    pub(super) fn mark(&mut self, name: PathBuf, change: ContentChange) {
        raise(&mut self.due, name, change);
    }

    /// Empties the queue, without blocking.
    pub(super) fn read_events(&mut self, root: &Root) {
        let mut ready = [
            PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.mount_table.as_fd(), PollFlags::POLLPRI),
        ];
        if poll(&mut ready, PollTimeout::ZERO) == Ok(0) {
            return;
        }
        if ready[1].any() != Some(false)
            && std::mem::replace(&mut self.mounts, mounts_below(root)) != self.mounts
        {
            self.rescan();
        }
        for _ in 0..MAX_READS {
            match self.inotify.read_events() {
                Ok(events) => events.into_iter().for_each(|event| self.record(root, event)),
                Err(Errno::EAGAIN) => return,
                Err(_) => break,
            }
        }
        self.rescan();
    }

    fn record(&mut self, root: &Root, InotifyEvent { wd, mask, cookie, name }: InotifyEvent) {
        if mask.contains(Event::IN_Q_OVERFLOW) {
            return self.rescan();
        }
        if mask.contains(Event::IN_IGNORED) {
            self.directories.remove(&wd);
        }
        let Some(parent) = self.directories.get(&wd).cloned() else { return };
        // An event without a name is about the directory itself.
        let name = name.map_or_else(|| parent.clone(), |leaf| parent.join(leaf));
        if root.rules.record_exclusion(&root.path, &name).is_some() {
            return;
        }
        if mask.intersects(STRUCTURAL) {
            self.is_restructured = true;
            self.mark(parent, ContentChange::Metadata);
        }
        if mask.contains(Event::IN_ISDIR | Event::IN_MOVED_FROM) {
            // It may have left the directory. Otherwise the scan of its new name watches it again.
            for (watch, _) in self.directories.extract_if(|_, directory| directory.starts_with(&name)) {
                let _ = self.inotify.rm_watch(watch);
            }
        }
        if mask.contains(Event::IN_ISDIR)
            && (mask.intersects(STRUCTURAL) || root.rules.has_unreadable(&root.path.join(&name)))
        {
            self.unscanned.insert(name.clone());
        }
        if mask.contains(Event::IN_MOVED_FROM) {
            let earlier = self.due.get(&name).max(self.taken.get(&name));
            self.rename = Some((cookie, earlier.copied().unwrap_or(ContentChange::Metadata)));
        }
        let change = match self.rename {
            Some((last, change)) if mask.contains(Event::IN_MOVED_TO) && last == cookie => change,
            _ if mask.intersects(Event::IN_CREATE | Event::IN_MOVED_TO | Event::IN_CLOSE_WRITE) => {
                ContentChange::Replaced
            }
            _ if mask.contains(Event::IN_MODIFY) => ContentChange::Written,
            _ => ContentChange::Metadata,
        };
        self.mark(name, change);
    }

    /// Whether nothing is due.
    pub(super) fn is_idle(&self) -> bool {
        self.due.is_empty() && self.unscanned.is_empty()
    }

    /// The number of files that were changed since they were last taken; `None` if any name may have appeared or gone.
    pub(super) fn changed_in_place(&self) -> Option<usize> {
        (!self.is_restructured && self.unscanned.is_empty()).then_some(self.due.len())
    }

    /// Scans what has to be scanned, and returns the due names with all that has happened to them since the last commit.
    pub(super) fn take(
        &mut self,
        root: &Root,
        accounts: &mut Accounts,
        progress: &WorkProgress,
    ) -> anyhow::Result<Vec<(PathBuf, ContentChange)>> {
        if !self.unscanned.is_empty() {
            root.rules.forget_missing();
        }
        while let Some(top) = self.unscanned.first().cloned() {
            let mut due: HashSet<PathBuf> =
                root.index.names_at(&top).into_iter().chain([top.clone()]).collect();
            let mut visit = |name: PathBuf, found: Option<ScannedFile<'_>>| {
                match (root.index.get(&name), found) {
                    (Some(indexed), Some((path, found)))
                        if indexed.fingerprint == Fingerprint::of(found)
                            && accounts.is_stored(path, found, &indexed.file.attributes)? =>
                    {
                        due.remove(&name)
                    }
                    _ => {
                        progress
                            .found_bytes
                            .fetch_add(found.map_or(0, |(_, it)| Fingerprint::of(it).size), Relaxed);
                        due.insert(name)
                    }
                };
                progress.advance()
            };
            root.scan(&top, &mut |directory, name| self.watch(directory, name), &mut visit)?;
            due.extend(at_and_below(&self.taken, &top).map(|(name, _)| name.clone()));
            due.into_iter().for_each(|name| self.mark(name, ContentChange::Scanned));
            while self.unscanned.first().is_some_and(|next| next.starts_with(&top)) {
                self.unscanned.pop_first();
            }
        }
        self.is_restructured = false;
        let due = std::mem::take(&mut self.due).into_iter();
        Ok(due.map(|(name, change)| (name.clone(), raise(&mut self.taken, name, change))).collect())
    }

    /// Forgets the taken names if they are committed. Otherwise they are due again.
    pub(super) fn settle(&mut self, is_committed: bool) {
        let taken = std::mem::take(&mut self.taken).into_iter().filter(|_| !is_committed);
        taken.for_each(|(name, change)| self.mark(name, change));
    }
}
