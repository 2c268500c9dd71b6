//! Finds the files that the app has written. It only reads.
//!
//! Below the working directory, links are followed, as a release links to its data. A database there counts even if the app
//! has only opened it for writing, which inotify reports. Elsewhere, only the samples tell what the app has used.

use super::processes::ProcessSamples;
use crate::unreplicated::{CODE_DIRECTORIES, FileTime, file_clock, is_quire_directory, is_written_since};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use nix::unistd::geteuid;
use quire_node_local::paths::is_own_file;
use quire_node_local::procfs;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::user_files::is_journal;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use walkdir::{DirEntry, WalkDir};

/// How many entries of one tree are inspected: some seconds of work.
const MAX_ENTRIES: usize = 500_000;
/// How deep the temporary directory is searched, which all programs share.
const TEMPORARY_DEPTH: usize = 2;
/// By the Filesystem Hierarchy Standard, these hold nothing that another machine needs.
const MACHINE_DIRECTORIES: [&str; 6] = ["/dev", "/proc", "/run", "/sys", "/var/cache", "/var/log"];
/// The size of every database is a multiple of this.
const MIN_PAGE_SIZE: u64 = 512;

/// What the app has written. Paths are relative if the working directory leads to them.
#[derive(Debug, Default)]
pub(super) struct WrittenFiles {
    pub databases: BTreeSet<PathBuf>,
    /// Each with its canonical path, if a link leads there.
    pub others: BTreeMap<PathBuf, Option<PathBuf>>,
    pub temporary: BTreeSet<PathBuf>,
    /// Whether the working directory was too large to search.
    pub is_truncated: bool,
}

pub(super) struct TreeWatch {
    top: PathBuf,
    since: FileTime,
    inotify: Inotify,
    /// The canonical paths of the databases that existed before the app's start.
    databases: BTreeMap<WatchDescriptor, PathBuf>,
}

impl TreeWatch {
    pub(super) fn begin() -> anyhow::Result<TreeWatch> {
        let top = std::env::current_dir()?;
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let mut databases = BTreeMap::new();
        for (path, found) in files(WalkDir::new(&top).follow_links(true)).0 {
            if found.len() % MIN_PAGE_SIZE == 0
                && let Ok(real) = path.canonicalize()
                && has_sqlite_header(&real)
                // Without a watch, the database is still found if the app changes it.
                && let Ok(watch) = inotify.add_watch(&real, AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_ONESHOT)
            {
                databases.insert(watch, real);
            }
        }
        // Files get the time of the clock's last tick, so one that was just written would count as the app's.
        let tick = file_clock();
        while file_clock() == tick {
            std::thread::yield_now();
        }
        Ok(TreeWatch { top, since: file_clock(), inotify, databases })
    }

    /// The app must have exited.
    pub(super) fn finish(self, samples: &ProcessSamples) -> WrittenFiles {
        let mut opened = samples.files.clone();
        while let Ok(events) = self.inotify.read_events() {
            opened.extend(events.iter().filter_map(|event| self.databases.get(&event.wd)).cloned());
        }
        let inodes = BTreeSet::from_iter(
            opened.iter().flat_map(|path| path.metadata()).map(|it| (it.dev(), it.ino())),
        );
        // The app inherits this runner's output, which is no data.
        let mut known =
            BTreeSet::from_iter(procfs::descriptors(std::process::id()).flat_map(std::fs::read_link));
        let (below, is_truncated) = files(WalkDir::new(&self.top).follow_links(true));
        let mut written = WrittenFiles { is_truncated, ..WrittenFiles::default() };
        for (path, found) in below {
            let is_used =
                is_written_since(&found, self.since) || inodes.contains(&(found.dev(), found.ino()));
            if is_used
                && let Ok(real) = path.canonicalize()
                && known.insert(real.clone())
            {
                let shortest = if real.starts_with(&self.top) { &real } else { &path };
                written.add(shortest, &real, &self.top);
            }
        }

        let temporary = std::env::temp_dir();
        for path in opened.difference(&known).filter(|path| path.is_file()) {
            if has_sqlite_header(path) {
                written.add(path, path, &self.top);
            } else if path.starts_with(&self.top) || is_journal(path) {
                // It is in a directory of code, or part of a database.
            } else if path.starts_with(&temporary) {
                written.temporary.insert(path.clone());
            } else if !MACHINE_DIRECTORIES.iter().any(|directory| path.starts_with(directory)) {
                written.add(path, path, &self.top);
            }
        }
        for (path, found) in files(WalkDir::new(&temporary).max_depth(TEMPORARY_DEPTH)).0 {
            let is_apps_user = found.uid() == geteuid().as_raw() || samples.users.contains_key(&found.uid());
            let is_listed = known.contains(&path) || opened.contains(&path);
            if is_apps_user && !is_listed && is_written_since(&found, self.since) {
                written.temporary.insert(path);
            }
        }
        written
    }
}

impl WrittenFiles {
    fn add(&mut self, path: &Path, real: &Path, top: &Path) {
        if is_journal(real) || is_own_file(real) {
            return;
        }
        let name = path.strip_prefix(top).unwrap_or(path).to_owned();
        if has_sqlite_header(real) {
            self.databases.insert(name);
        } else {
            self.others.insert(name, (real != path).then(|| real.to_owned()));
        }
    }
}

/// The regular files of a tree that this user can see, and whether there are more.
fn files(walk: WalkDir) -> (Vec<(PathBuf, Metadata)>, bool) {
    let mut entries = walk.into_iter().filter_entry(|entry| !is_skipped(entry)).flatten();
    let files = entries.by_ref().take(MAX_ENTRIES).filter(|entry| entry.file_type().is_file());
    let files = files.filter_map(|entry| Some((entry.path().to_owned(), entry.metadata().ok()?))).collect();
    (files, entries.next().is_some())
}

fn is_skipped(entry: &DirEntry) -> bool {
    if entry.depth() == 0 || !entry.file_type().is_dir() {
        return false;
    }
    let path = entry.path();
    let is_code =
        CODE_DIRECTORIES.iter().any(|name| path.ends_with(name)) || path.join("pyvenv.cfg").is_file();
    is_code || is_quire_directory(path)
}
