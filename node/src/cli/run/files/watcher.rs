//! Turns the inotify events of a directory into the names that have to be stored.
//!
//! The kernel queues an event before the app's system call returns. So once the queue is empty, every earlier change is
//! known here.
//!
//! | a file that was | is due |
//! |---|---|
//! | closed, renamed, linked or deleted, or whose mode was changed | at once |
//! | written and is still open, and was stored before | when the app commits or responds |
//! | written and is still open, like an upload in progress | after [`IDLE_TIMEOUT`] without a write |

use super::progress::Progress;
use super::root::Root;
use super::tree::path_of;
use anyhow::anyhow;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::inotify::{AddWatchFlags as Event, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const WATCHED: Event = Event::IN_MODIFY
    .union(Event::IN_ATTRIB)
    .union(Event::IN_CLOSE_WRITE)
    .union(Event::IN_MOVE)
    .union(Event::IN_CREATE)
    .union(Event::IN_DELETE)
    .union(Event::from_bits_retain(nix::libc::IN_EXCL_UNLINK));
/// The most reads of the queue at once, of about 100 events each. More count as an overflow.
const MAX_READS: usize = 10_000;

pub(super) struct Watcher {
    inotify: Inotify,
    directories: HashMap<WatchDescriptor, PathBuf>,
    /// Names to store or delete.
    pub due: BTreeSet<PathBuf>,
    /// Directories to scan.
    unscanned: BTreeSet<PathBuf>,
    /// New names that haven't been written yet.
    created: BTreeSet<PathBuf>,
    /// Open files, with the time of their last write.
    written: HashMap<PathBuf, Instant>,
}

impl Watcher {
    pub(super) fn new() -> anyhow::Result<Watcher> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).map_err(|error| {
            anyhow!("can't watch files: {error}; raise the sysctl fs.inotify.max_user_instances")
        })?;
        let (due, unscanned, created) = Default::default();
        Ok(Watcher { inotify, directories: HashMap::new(), due, unscanned, created, written: HashMap::new() })
    }

    pub(super) fn watch(&mut self, directory: &File, name: &Path) -> anyhow::Result<()> {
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

    /// Empties the queue, without blocking. Returns whether something may have been renamed.
    pub(super) fn read_events(&mut self, root: &Root) -> bool {
        let mut has_moves = false;
        for _ in 0..MAX_READS {
            match self.inotify.read_events() {
                Ok(events) => {
                    has_moves |=
                        events.iter().any(|it| it.mask.intersects(Event::IN_MOVED_TO | Event::IN_Q_OVERFLOW));
                    events.into_iter().for_each(|event| self.record(root, event));
                }
                Err(Errno::EAGAIN) => return has_moves,
                Err(_) => break,
            }
        }
        self.rescan();
        true
    }

    fn record(&mut self, root: &Root, InotifyEvent { wd, mask, name, .. }: InotifyEvent) {
        if mask.contains(Event::IN_Q_OVERFLOW) {
            return self.rescan();
        }
        if mask.contains(Event::IN_IGNORED) {
            self.directories.remove(&wd);
        }
        let Some(name) = self.directories.get(&wd).zip(name).map(|(parent, leaf)| parent.join(leaf)) else {
            return;
        };
        if let Some(skip) = root.rules.exclusion(&root.path, &name) {
            let is_gone = mask.intersects(Event::IN_DELETE | Event::IN_MOVED_FROM);
            return root.rules.record(root.path.join(name), (!is_gone).then_some(skip));
        }
        let was_created = self.created.remove(&name);
        if mask.contains(Event::IN_ISDIR) {
            self.unscanned.insert(name.clone());
            self.due.insert(name);
        } else if mask == Event::IN_CREATE || mask == Event::IN_ATTRIB && was_created {
            self.created.insert(name);
        } else if mask == Event::IN_MODIFY || mask == Event::IN_ATTRIB && self.written.contains_key(&name) {
            self.written.insert(name, Instant::now());
        } else {
            self.written.remove(&name);
            self.due.insert(name);
        }
    }

    /// Whether nothing can be due.
    pub(super) fn is_idle(&self) -> bool {
        self.due.is_empty() && self.unscanned.is_empty() && self.created.is_empty() && self.written.is_empty()
    }

    /// Adds the scans' results and the open files to `due`. `is_barrier` means that the app waits.
    pub(super) fn collect(
        &mut self,
        root: &Root,
        is_barrier: bool,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        if !self.unscanned.is_empty() {
            root.rules.forget_missing();
        }
        while let Some(top) = self.unscanned.first().cloned() {
            let mut indexed = root.index.below(&top)?;
            for (name, fingerprint) in
                root.scan(&top, &mut |directory, name| self.watch(directory, name), progress)?
            {
                if indexed.remove(&name).is_none_or(|file| file.fingerprint != fingerprint) {
                    self.due.insert(name.into());
                }
            }
            self.due.extend(indexed.into_keys().map(PathBuf::from));
            while self.unscanned.first().is_some_and(|next| next.starts_with(&top)) {
                self.unscanned.pop_first();
            }
        }
        while let Some(name) = self.created.pop_first() {
            // A link is complete when it is created, and no other event follows.
            let metadata = root.tree.resolve(&name, OFlag::O_PATH).and_then(|file| file.metadata());
            match metadata.is_ok_and(|it| it.is_file() && it.len() == 0 && it.nlink() == 1) {
                true => drop(self.written.insert(name, Instant::now())),
                false => drop(self.due.insert(name)),
            }
        }
        // If the index can't be read, the file may have been stored.
        let was_stored = |name: &Path| !matches!(root.index.get(name), Ok(None));
        let due = self
            .written
            .extract_if(|name, at| at.elapsed() >= IDLE_TIMEOUT || is_barrier && was_stored(name));
        self.due.extend(due.map(|(name, _)| name));
        Ok(())
    }
}
