//! Reports the databases and other files that the app writes outside its replicated databases.
//!
//! The monitor polls, so it works regardless of how the app writes. Candidates are the files below the working directory
//! and the directories of `--db` and `--dir`, the directories that a release links to, and the databases that the app's
//! processes have open for writing. A scan of a large tree is spread over many steps.
//!
//! A file is reported if it was created or modified since the app's start. Linux doesn't tell an unprivileged process who
//! did that, so the monitor rules out what it can: files that the app's user can't write, and files that another process
//! has open for writing while the app hasn't. In a release that was deployed since that start, only later changes count.

use crate::config::RunConfig;
use nix::libc;
use nix::unistd::{AccessFlags, access, geteuid};
use quire_node_apps::{RunReport, Unreplicated, printable};
use quire_node_local::ignore::Ignored;
use quire_node_local::note;
use quire_node_local::paths::is_own_file;
use quire_node_local::paths::locate;
use quire_node_local::procfs::{self, children, with_descendants};
use quire_node_util::files::beside;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::lock::lock;
use quire_vfs::gate::MARKER;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use walkdir::WalkDir;

/// The interval between the steps of a scan. The interval between scans starts at this value, and grows up to
/// `MAX_SCAN_INTERVAL`.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(15);
/// How many directory entries, and how many descriptors, one step inspects: about 20 ms of work.
const STEP_ENTRIES: usize = 5000;
/// How many directory entries the final scan inspects. That scan follows the app's exit, and delays its restart.
const FINAL_SCAN_ENTRIES: usize = 20_000;
/// Timeout of the final scan, in case a file system hangs.
const FINAL_SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// The top levels of all roots are scanned first, so that one large subtree can't use up the final scan.
const SHALLOW_DEPTH: usize = 2;
/// Maximum length of each list: databases, and other paths.
const MAX_LISTED: usize = 10;
/// Longer paths are truncated at the front, so that a report fits into a gate message.
const MAX_PATH_CHARS: usize = 200;
/// Maximum number of descriptors inspected per process. A server opens its databases before its many sockets.
const MAX_DESCRIPTORS: usize = 1024;
/// Maximum number of open files that are remembered, to check them after they were closed.
const MAX_OPEN_FILES: usize = 256;
/// Directories that hold code, not an app's data. A job unpacks the extension into the last one.
pub(crate) const CODE_DIRECTORIES: [&str; 4] = [".git", "node_modules", "__pycache__", ".cache/quire"];

/// Seconds and nanoseconds since 1970.
pub(crate) type FileTime = (i64, i64);

/// Scans in the background, prints newly found paths, and adds them to the runner's report.
pub(crate) struct FileMonitor {
    scanner: Arc<Mutex<Scanner>>,
    is_quiet: bool,
}

impl FileMonitor {
    /// `unpacked` is the directory of the extension and the hooks.
    pub(crate) fn new(args: &RunConfig, data_dir: &Path, unpacked: &Path) -> anyhow::Result<FileMonitor> {
        let replicated: Vec<PathBuf> = args.db.iter().filter_map(|file| locate(file)).collect();
        let parents = replicated.iter().filter_map(|file| Some(file.parent()?.to_owned()));
        let outputs = [1, 2].iter().filter_map(|fd| std::fs::read_link(format!("/proc/self/fd/{fd}")).ok());
        let cwd = std::env::current_dir().unwrap_or_else(|_| "/".into());
        // Services and containers start in `/` by default, which isn't theirs.
        let directories = args.dir.iter().chain(cwd.parent().map(|_| &cwd));
        let scanner = Scanner {
            roots: parents.chain(directories.filter_map(|dir| dir.canonicalize().ok())).collect(),
            // `link_monitor` reports a file that replaces a link.
            skipped: replicated
                .into_iter()
                .chain(outputs)
                .chain(data_dir.canonicalize())
                .chain(args.files.iter().filter_map(|directory| directory.canonicalize().ok()))
                .chain([unpacked.to_owned()])
                .collect(),
            ignored: Ignored::new(&args.ignore)?,
            patterns: args.ignore.clone(),
            cwd,
            parent: Some(std::process::id()),
            ..Scanner::default()
        };
        Ok(FileMonitor { scanner: Arc::new(Mutex::new(scanner)), is_quiet: args.quiet })
    }

    /// Drives one run of the app, and scans meanwhile and afterwards.
    pub(crate) async fn observe<T>(
        &self,
        report: &watch::Sender<RunReport>,
        run: impl Future<Output = T>,
    ) -> T {
        let (since, start_directory) = (file_clock(), std::env::current_dir().ok());
        let scan = |entries| {
            let start_directory = start_directory.clone();
            move |scanner: &mut Scanner| {
                scanner.follow_working_directory(start_directory.as_deref());
                scanner.step(since, entries)
            }
        };
        let mut run = Box::pin(run);
        let (mut interval, mut delay) = (STEP_INTERVAL, STEP_INTERVAL);
        let outcome = loop {
            let step = async {
                sleep(delay).await;
                self.step(report, scan(STEP_ENTRIES)).await
            };
            tokio::select! {
                outcome = &mut run => break outcome,
                is_complete = step => {
                    interval = if is_complete { MAX_SCAN_INTERVAL.min(interval * 5 / 4) } else { interval };
                    delay = if is_complete { interval } else { STEP_INTERVAL };
                }
            }
        };
        let final_scan = scan(FINAL_SCAN_ENTRIES);
        let last = self.step(report, move |scanner| {
            scanner.pending = None;
            final_scan(scanner)
        });
        let _ = timeout(FINAL_SCAN_TIMEOUT, last).await;
        outcome
    }

    async fn step(
        &self,
        report: &watch::Sender<RunReport>,
        step: impl FnOnce(&mut Scanner) -> bool + Send + 'static,
    ) -> bool {
        let scanner = self.scanner.clone();
        let stepped = spawn_blocking(move || {
            let mut scanner = lock(&scanner);
            (step(&mut scanner), scanner.found.clone(), scanner.cwd.clone())
        });
        let Ok((is_complete, found, cwd)) = stepped.await else { return true };
        report.send_if_modified(|report| {
            let before = std::mem::replace(&mut report.unreplicated, found);
            for line in messages(&before, &report.unreplicated, &cwd, self.is_quiet) {
                note!("{line}");
            }
            before != report.unreplicated
        });
        is_complete
    }
}

/// The messages about paths that were found since `before`.
fn messages(before: &Unreplicated, now: &Unreplicated, cwd: &Path, is_quiet: bool) -> Vec<String> {
    let prefix = printable(&cwd.join("").to_string_lossy());
    let new = |all: &[String], reported: &[String]| {
        let new = all.iter().filter(|path| !reported.contains(path));
        let relative = new.map(|path| path.strip_prefix(&prefix).unwrap_or(path));
        Some(relative.collect::<Vec<_>>().join(", ")).filter(|list| !list.is_empty())
    };
    let databases = new(&now.databases, &before.databases).map(|list| {
        format!(
            "ATTENTION: unreplicated SQLite database: {list}. Its commits stay on this machine, and a failover loses \
             them. Replicate it with --db FILE or --dir DIR, or silence this with --ignore PATTERN"
        )
    });
    let files = new(&now.files, &before.files)
        .map(|list| format!("changed on this machine only: {list} (--single --files DIR replicates data; --ignore PATTERN silences this)"));
    let more =
        (now.truncated && !before.truncated).then(|| "more unreplicated paths are not listed".to_owned());
    databases.into_iter().chain(files.into_iter().chain(more).filter(|_| !is_quiet)).collect()
}

/// The coarse clock that the kernel uses for file timestamps. It lags the system's clock by up to a tick.
pub(crate) fn file_clock() -> FileTime {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a `timespec` that outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_REALTIME_COARSE, &raw mut now) };
    (now.tv_sec, now.tv_nsec)
}

#[derive(Default)]
struct Scanner {
    roots: BTreeSet<PathBuf>,
    /// Those of them that links near the top of the working directory lead to.
    linked: BTreeSet<PathBuf>,
    /// Files and directories that are never reported.
    skipped: Vec<PathBuf>,
    ignored: Ignored,
    patterns: Vec<String>,
    cwd: PathBuf,
    /// When the scanner last followed a deploy while the app was running.
    deployed: FileTime,
    /// The process whose descendants are the app.
    parent: Option<u32>,
    /// The remaining directory walks of the current scan, as a stack.
    pending: Option<Vec<(PathBuf, walkdir::IntoIter)>>,
    open_files: BTreeSet<PathBuf>,
    /// The files below the roots that only other processes were seen to have open for writing.
    foreign_files: BTreeSet<PathBuf>,
    found: Unreplicated,
    /// The index and the path of each entry of `found.files`, by the child of a root that contains it.
    entries: BTreeMap<PathBuf, (usize, PathBuf)>,
}

impl Scanner {
    /// Moves on to the directory of a new release.
    fn follow_working_directory(&mut self, start_directory: Option<&Path>) {
        let Some(new) = std::env::current_dir().ok().filter(|new| *new != self.cwd) else { return };
        let rebase =
            |path: &PathBuf| path.strip_prefix(&self.cwd).map_or(path.clone(), |name| new.join(name));
        let linked = std::mem::take(&mut self.linked);
        self.roots = self.roots.difference(&linked).map(|root| rebase(root).components().collect()).collect();
        self.skipped = self.skipped.iter().map(rebase).collect();
        self.ignored = Ignored::new(&self.patterns).unwrap_or_default();
        if start_directory != Some(&new) {
            self.deployed = file_clock();
        }
        (self.cwd, self.pending) = (new, None);
    }

    /// Continues the scan, or begins one. Returns whether the scan is complete.
    fn step(&mut self, since: FileTime, entries: usize) -> bool {
        // `--dir` imports a database when the app opens it.
        self.found.databases.retain(|path| !Path::new(path).is_symlink());
        self.check_open_files(since);
        let mut pending = self.pending.take().unwrap_or_else(|| {
            let roots =
                self.roots.iter().filter(|root| !self.is_skipped(root, root) && !is_quire_directory(root));
            [usize::MAX, SHALLOW_DEPTH]
                .iter()
                .flat_map(|depth| roots.clone().map(|root| begin_walk(root, *depth)))
                .collect()
        });
        for _ in 0..entries {
            let Some((root, walk)) = pending.last_mut() else { return true };
            match walk.next() {
                None => drop(pending.pop()),
                Some(Ok(entry)) if entry.file_type().is_dir() => {
                    let path = entry.path();
                    // walkdir hasn't entered a mount point, and would skip the rest of its parent.
                    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
                    let is_excluded = CODE_DIRECTORIES.iter().any(|name| path.ends_with(name))
                        || self.roots.contains(path)
                        || self.is_skipped(root, path)
                        || is_quire_directory(path);
                    if is_excluded && device(path) == device(root) {
                        walk.skip_current_dir();
                    }
                }
                Some(Ok(entry)) if entry.file_type().is_file() => self.check(Some(root), entry.path(), since),
                Some(Ok(entry)) if *root == self.cwd && entry.depth() <= SHALLOW_DEPTH => {
                    if let Some(target) = self.new_root_behind(entry.path()) {
                        pending.insert(0, begin_walk(&target, usize::MAX));
                        self.roots.insert(target.clone());
                        self.linked.insert(target);
                    }
                }
                // Skip other links, sockets, and entries that were removed or can't be read.
                Some(_) => {}
            }
        }
        self.pending = Some(pending);
        false
    }

    /// The directory that a link leads to, unless it is scanned already, or holds no data of the app's own.
    fn new_root_behind(&self, link: &Path) -> Option<PathBuf> {
        let target = link.canonicalize().ok().filter(|target| target.is_dir())?;
        let is_excluded = CODE_DIRECTORIES.iter().any(|name| link.ends_with(name))
            || self.roots.iter().any(|root| target.starts_with(root) || root.starts_with(&target))
            || self.is_skipped(&self.cwd, link)
            || self.is_skipped(&target, &target)
            || is_quire_directory(&target);
        (!is_excluded).then_some(target)
    }

    fn check_open_files(&mut self, since: FileTime) {
        // Listed first, so that a process that the app starts meanwhile isn't among the others.
        let all: Vec<u32> = self.pending.is_none().then(procfs::all).into_iter().flatten().collect();
        let processes = with_descendants(&self.parent.map(children).unwrap_or_default());
        let mut files = std::mem::take(&mut self.open_files);
        let others = all.into_iter().filter(|pid| !processes.contains(pid));
        let is_below_root = |path: &PathBuf| self.roots.iter().any(|root| path.starts_with(root));
        self.foreign_files.retain(|path| path.exists());
        let room = MAX_OPEN_FILES.saturating_sub(self.foreign_files.len());
        self.foreign_files.extend(open_for_writing(others).filter(is_below_root).take(room));
        for path in open_for_writing(processes.iter().copied()) {
            self.foreign_files.remove(&path);
            if files.len() < MAX_OPEN_FILES
                && !files.contains(&path)
                && !self.is_skipped(&self.cwd, &path)
                && !path.parent().is_some_and(is_quire_directory)
                && has_sqlite_header(&path)
            {
                files.insert(path);
            }
        }
        files.retain(|path| path.exists());
        for path in &files {
            self.check(None, path, since);
            self.check(None, &beside(path, "-wal"), since);
        }
        self.open_files = files;
    }

    /// Adds a file to `found` if it has changed. If `root` is `None`, only databases are added.
    fn check(&mut self, root: Option<&Path>, path: &Path, since: FileTime) {
        // The files of a new release are younger than the app's start, too.
        let since = if path.starts_with(&self.cwd) { since.max(self.deployed) } else { since };
        // An empty file is a lock, or a database that can't be recognized yet.
        let is_written =
            |found: Metadata| found.len() > 0 && is_written_since(&found, since) && may_write(path, &found);
        if !path.symlink_metadata().is_ok_and(is_written) || self.foreign_files.contains(path) {
            return;
        }
        let bytes = path.as_os_str().as_bytes();
        let owner =
            ["-wal", "-journal", "-shm"].iter().find_map(|suffix| bytes.strip_suffix(suffix.as_bytes()));
        let owner = owner.map(|owner| Path::new(std::ffi::OsStr::from_bytes(owner)));
        let file = owner.filter(|owner| owner.symlink_metadata().is_ok()).unwrap_or(path);
        let own_root = self.roots.iter().rfind(|root| file.starts_with(root)).unwrap_or(&self.cwd);
        // Skip links, which lead to replicated databases, and new databases, which are empty until their first commit.
        let has_content = file.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() > 0);
        // Readers change the wal-index, too.
        if file != path && bytes.ends_with(b"-shm") || !has_content || self.is_skipped(own_root, file) {
            return;
        }
        let is_database = has_sqlite_header(file);
        let (list, shown) = match root {
            _ if is_database => (&mut self.found.databases, shorten(file)),
            Some(root) => {
                // Files below the same child of a root share an entry: the deepest directory that contains them all.
                // A linked root is such a child itself.
                let depth = root.iter().count() + usize::from(!self.linked.contains(root));
                let child: PathBuf = file.iter().take(depth).collect();
                if let Some((index, listed)) = self.entries.get_mut(&child) {
                    let common = listed.ancestors().find(|above| file.starts_with(above)).unwrap_or(&child);
                    *listed = if common == file { file.to_owned() } else { common.join("") };
                    self.found.files[*index] = shorten(listed);
                    return;
                }
                if self.found.files.len() < MAX_LISTED {
                    self.entries.insert(child, (self.found.files.len(), file.to_owned()));
                }
                (&mut self.found.files, shorten(file))
            }
            None => return,
        };
        if !is_database || !list.contains(&shown) {
            self.found.truncated |= list.len() >= MAX_LISTED;
            list.extend((list.len() < MAX_LISTED).then_some(shown));
        }
    }

    /// Whether a path is never reported. `--ignore` patterns apply below the root, and also below the working
    /// directory, as paths are printed relative to it.
    fn is_skipped(&self, root: &Path, path: &Path) -> bool {
        is_own_file(path)
            || self.skipped.iter().any(|skipped| path.starts_with(skipped))
            || self.ignored.matches(root, path)
            || path.starts_with(&self.cwd) && self.ignored.matches(&self.cwd, path)
    }
}

fn begin_walk(root: &Path, depth: usize) -> (PathBuf, walkdir::IntoIter) {
    (root.to_owned(), WalkDir::new(root).min_depth(1).max_depth(depth).same_file_system(true).into_iter())
}

/// Whether a directory is a node's data directory, its database directory, or an archive.
pub(crate) fn is_quire_directory(directory: &Path) -> bool {
    [directory.join("db").join(MARKER), directory.join(MARKER), directory.join("quire.json")]
        .iter()
        .any(|marker| marker.is_file())
}

/// The files that these processes have open for writing.
pub(crate) fn open_for_writing(processes: impl Iterator<Item = u32>) -> impl Iterator<Item = PathBuf> {
    let descriptors =
        processes.flat_map(|pid| procfs::descriptors(pid).take(MAX_DESCRIPTORS)).take(STEP_ENTRIES);
    // The link's permissions are the descriptor's access mode.
    let writable =
        descriptors.filter(|link| link.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0));
    writable.filter_map(|link| std::fs::read_link(link).ok()).filter(|path| path.is_absolute())
}

/// Whether a file was created or modified since a time. A copy may keep the modification time of its original.
pub(crate) fn is_written_since(file: &Metadata, since: FileTime) -> bool {
    let created = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let changed = (file.ctime(), file.ctime_nsec());
    let created = created.map_or(changed, |time| (time.as_secs().cast_signed(), time.subsec_nanos().into()));
    changed >= since && created.max((file.mtime(), file.mtime_nsec())) >= since
}

/// Whether this user, and so the app, can have written a file.
fn may_write(path: &Path, file: &Metadata) -> bool {
    file.uid() == geteuid().as_raw() || access(path, AccessFlags::W_OK).is_ok()
}

fn shorten(path: &Path) -> String {
    let text = printable(&path.to_string_lossy());
    match text.chars().count().saturating_sub(MAX_PATH_CHARS) {
        0 => text,
        excess => std::iter::once('…').chain(text.chars().skip(excess)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[&str]) -> (tempfile::TempDir, Scanner) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        for file in files {
            let path = root.join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let header: &[u8] = if file.contains(".db") { b"SQLite format 3\0" } else { b"text" };
            std::fs::write(path, [header, &[0; 512]].concat()).unwrap();
        }
        (dir, Scanner { roots: [root.clone()].into(), cwd: root, ..Scanner::default() })
    }

    /// Paths relative to the root.
    fn relative(scanner: &Scanner, list: &[String]) -> Vec<String> {
        let root = scanner.cwd.join("").display().to_string();
        let mut list: Vec<_> =
            list.iter().filter_map(|path| path.strip_prefix(&root)).map(str::to_owned).collect();
        list.sort();
        list
    }

    #[test]
    fn changes_are_collapsed_and_quires_own_files_are_skipped() {
        let (_dir, mut scanner) = tree(&[
            "uploads/a/1.png",
            "uploads/2.png",
            "public/uploads/1.png",
            "public/uploads/2.png",
            "secrets/key",
            "uploads/a/b/index.db",
            "two\nlines",
            "other.db",
            "other.db-wal",
            "app.db-shm",
            "new.db-journal",
            "app.db.before-quire",
            "app.db.quire-undo",
            "data/db/.quire",
            "data/raft/vote",
            "archive/quire.json",
            "__pycache__/app.pyc",
            ".cache/quire/0.5.0-1f/libquire_vfs.so",
            "cache/a.db",
            "app.log",
        ]);
        std::os::unix::fs::symlink("other.db", scanner.cwd.join("app.db")).unwrap();
        std::fs::write(scanner.cwd.join("new.db"), "").unwrap();
        scanner.ignored = Ignored::new(&["cache".into(), "*.log".into()]).unwrap();
        assert!(scanner.step((i64::MAX, 0), STEP_ENTRIES));
        assert_eq!(scanner.found, Unreplicated::default());
        assert!(scanner.step((0, 0), STEP_ENTRIES));
        assert_eq!(relative(&scanner, &scanner.found.databases), ["other.db", "uploads/a/b/index.db"]);
        assert_eq!(
            relative(&scanner, &scanner.found.files),
            ["public/uploads/", "secrets/key", "two\\nlines", "uploads/"]
        );

        std::fs::remove_file(scanner.cwd.join("other.db")).unwrap();
        std::os::unix::fs::symlink("data/db/other.db", scanner.cwd.join("other.db")).unwrap();
        assert!(scanner.step((0, 0), STEP_ENTRIES));
        assert_eq!(
            relative(&scanner, &scanner.found.databases),
            ["uploads/a/b/index.db"],
            "it is a link now"
        );
    }

    /// Uploads are often in a shared directory that each release links to.
    #[test]
    fn directories_behind_a_releases_links_are_scanned() {
        let (_dir, mut scanner) =
            tree(&["1/app.py", "media/a.png", "media/b.png", "logs/a", "files/a", "other"]);
        let top = scanner.cwd.clone();
        scanner.cwd.push("1");
        (scanner.roots, scanner.skipped) = ([scanner.cwd.clone()].into(), vec![top.join("files")]);
        scanner.ignored = Ignored::new(&["logs".into(), "*.py".into()]).unwrap();
        for (link, target) in
            [("media", "../media"), ("logs", "../logs"), ("files", "../files"), ("up", "..")]
        {
            std::os::unix::fs::symlink(target, scanner.cwd.join(link)).unwrap();
        }
        assert!(scanner.step((0, 0), STEP_ENTRIES));
        assert_eq!(scanner.found.files, [top.join("media/").display().to_string()]);
    }

    /// A new link to a file doesn't count as a write, and neither does another process's log.
    #[test]
    fn files_that_the_app_has_not_written_are_not_listed() {
        let (_dir, mut scanner) = tree(&["old", "other.log"]);
        let log = std::fs::File::options().append(true).open(scanner.cwd.join("other.log")).unwrap();
        // On a busy machine, the scanner's limit on descriptors may hide this process.
        scanner.foreign_files.extend(open_for_writing([std::process::id()].into_iter()));
        assert!(scanner.step((0, 0), STEP_ENTRIES));
        assert_eq!(relative(&scanner, &scanner.found.files), ["old"]);
        drop(log);

        let old = scanner.cwd.join("old");
        let created = old.metadata().unwrap();
        let since =
            std::iter::repeat_with(file_clock).find(|now| *now > (created.ctime(), created.ctime_nsec()));
        std::fs::hard_link(&old, scanner.cwd.join("link")).unwrap();
        assert!(!is_written_since(&old.metadata().unwrap(), since.unwrap()));
    }

    #[test]
    fn a_large_tree_takes_several_steps_and_the_list_is_bounded() {
        let files: Vec<String> = (0..30).map(|n| format!("{n}/deep/er/file")).collect();
        let (_dir, mut scanner) = tree(&files.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(!scanner.step((0, 0), 10));
        while !scanner.step((0, 0), 10) {}
        assert_eq!((scanner.found.files.len(), scanner.found.truncated), (MAX_LISTED, true));
        let lines = |before, is_quiet| messages(before, &scanner.found, &scanner.cwd, is_quiet).len();
        let none = Unreplicated::default();
        assert_eq!((lines(&none, false), lines(&none, true), lines(&scanner.found, false)), (2, 0, 0));
    }
}
