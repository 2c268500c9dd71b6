//! Turns the inotify events of a directory into the names that have to be stored.
//!
//! The kernel queues an event before the app's system call returns. So once the queue is empty, every earlier change is
//! known here.
//!
//! | a file that was | is due |
//! |---|---|
//! | closed, renamed, linked or deleted, or whose mode was changed | at once |
//! | written and is still open | when the app commits or responds, or after [`IDLE_TIMEOUT`] without a write |
//! | created, is still open and exceeds [`MAX_NEW_OPEN_BYTES`], like an upload in progress | only after that timeout, or with a deletion: it may hold the deleted data |

use super::progress::WorkProgress;
use super::root::Root;
use super::tree::path_of;
use anyhow::anyhow;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags as Event, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use std::collections::{BTreeSet, HashMap};
use std::fs::{File, Metadata};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_NEW_OPEN_BYTES: u64 = 1 << 20;
const MOUNTS: &str = "/proc/self/mountinfo";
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
    /// The files that may be open for writing.
    open: HashMap<PathBuf, OpenFile>,
    /// Those that have changes, with the time of the last one.
    written: HashMap<PathBuf, Instant>,
    /// The cookie of the last rename of an open file.
    open_rename: Option<u32>,
    /// Signals changes of mounts, which cause no event.
    mount_table: File,
    mounts: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenFile {
    /// It hasn't been written, so it may be a link, which is never closed.
    Created,
    New,
    Existing,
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

impl Watcher {
    pub(super) fn new(root: &Root) -> anyhow::Result<Watcher> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).map_err(|error| {
            anyhow!("can't watch files: {error}; raise the sysctl fs.inotify.max_user_instances")
        })?;
        let (mount_table, mounts) = (File::open(MOUNTS)?, mounts_below(root));
        let (directories, due, unscanned, open, written, open_rename) = Default::default();
        Ok(Watcher { inotify, directories, due, unscanned, open, written, open_rename, mount_table, mounts })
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
        let mut ready = [
            PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.mount_table.as_fd(), PollFlags::POLLPRI),
        ];
        if poll(&mut ready, PollTimeout::ZERO) == Ok(0) {
            return false;
        }
        if ready[1].any() != Some(false)
            && std::mem::replace(&mut self.mounts, mounts_below(root)) != self.mounts
        {
            self.rescan();
        }
        let mut has_moves = false;
        for _ in 0..MAX_READS {
            match self.inotify.read_events() {
                Ok(events) => {
                    has_moves |= events.iter().any(|it| {
                        it.mask.intersects(Event::IN_MOVE | Event::IN_DELETE | Event::IN_Q_OVERFLOW)
                    });
                    events.into_iter().for_each(|event| self.record(root, event));
                }
                Err(Errno::EAGAIN) => return has_moves,
                Err(_) => break,
            }
        }
        self.rescan();
        true
    }

    fn record(&mut self, root: &Root, InotifyEvent { wd, mask, cookie, name }: InotifyEvent) {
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
        if mask.contains(Event::IN_ISDIR | Event::IN_MOVED_FROM) {
            // It may have left the directory. Otherwise the scan of its new name watches it again.
            for (watch, _) in self.directories.extract_if(|_, directory| directory.starts_with(&name)) {
                let _ = self.inotify.rm_watch(watch);
            }
        }
        if mask.contains(Event::IN_ISDIR) {
            self.unscanned.insert(name.clone());
            self.due.insert(name);
        } else if mask == Event::IN_CREATE {
            self.open.insert(name.clone(), OpenFile::Created);
            self.written.insert(name, Instant::now());
        } else if mask == Event::IN_MODIFY {
            let state = self.open.entry(name.clone()).or_insert(OpenFile::Existing);
            *state = if *state == OpenFile::Created { OpenFile::New } else { *state };
            self.written.insert(name, Instant::now());
        } else if mask == Event::IN_ATTRIB && self.open.contains_key(&name) {
            self.written.insert(name, Instant::now());
        } else {
            if self.open.remove(&name).is_some() && mask == Event::IN_MOVED_FROM {
                self.open_rename = Some(cookie);
            }
            if mask == Event::IN_MOVED_TO && self.open_rename == Some(cookie) {
                self.open.insert(name.clone(), OpenFile::Existing);
            }
            self.written.remove(&name);
            self.due.insert(name);
        }
    }

    /// Takes the open files that have changes, including those that aren't due.
    pub(super) fn take_written(&mut self) -> Vec<PathBuf> {
        let has_content = |name: &PathBuf, _: &mut Instant| self.open.get(name) != Some(&OpenFile::Created);
        self.written.extract_if(has_content).map(|(name, _)| name).collect()
    }

    pub(super) fn is_open(&self, name: &Path) -> bool {
        self.open.contains_key(name)
    }

    /// Whether nothing can be due.
    pub(super) fn is_idle(&self) -> bool {
        self.due.is_empty() && self.unscanned.is_empty() && self.written.is_empty()
    }

    /// Adds the scans' results and the open files to `due`. `is_barrier` means that the app waits.
    pub(super) fn collect(
        &mut self,
        root: &Root,
        is_barrier: bool,
        progress: &WorkProgress,
    ) -> anyhow::Result<()> {
        if !self.unscanned.is_empty() {
            root.rules.forget_missing();
        }
        while let Some(top) = self.unscanned.first().cloned() {
            let mut indexed = root.index.below(&top);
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
        let is_due = |name: &PathBuf, written_at: &mut Instant| {
            let metadata = root.tree.resolve(name, OFlag::O_PATH).and_then(|file| file.metadata()).ok();
            // Only a write gives a file equal times; making a link or setting its time doesn't.
            let is_written = |it: &Metadata| {
                it.is_file() && (it.mtime(), it.mtime_nsec()) == (it.ctime(), it.ctime_nsec())
            };
            let size = metadata.filter(is_written).map(|it| it.len());
            let state = self.open.get(name).copied();
            if state == Some(OpenFile::Created) && size != Some(0) {
                self.open.remove(name);
                return true;
            }
            let Some(size) = size else { return true };
            if written_at.elapsed() >= IDLE_TIMEOUT {
                self.open.insert(name.clone(), OpenFile::Existing);
                return true;
            }
            is_barrier && (state != Some(OpenFile::New) || size <= MAX_NEW_OPEN_BYTES)
        };
        self.due.extend(self.written.extract_if(is_due).map(|(name, _)| name));
        Ok(())
    }
}
