//! Which files aren't replicated, and the list of those that were met.

use super::index::at_and_below;
use super::tree::is_missing;
use crate::FilesConfig;
use quire_node_apps::{SkippedFile, printable};
use quire_node_archive::url::directory_of;
use quire_node_local::ignore::Ignored;
use quire_node_local::note;
use quire_node_local::paths::{AppPath, database_of_own_file, follow};
use quire_node_util::lock::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// How many skipped files are remembered, and how many of them are printed and reported.
const MAX_REMEMBERED: usize = 1000;
pub(super) const MAX_LISTED: usize = 10;
/// Reported paths are truncated to this many characters, as a report has a limited size.
pub(super) const MAX_PATH_CHARS: usize = 200;

/// Why a file isn't replicated. The more surprising reasons come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Skip {
    Unreadable,
    /// Its content is there, but not its owner, mode or ACL.
    Owner,
    /// On a standby: the link to a database has its place.
    Linked,
    /// These three are stored, but a failover is [likely to damage them](super::open::OpenFiles::at_risk).
    Torn,
    Mapped,
    WalIndex,
    MountPoint,
    /// Standbys use its name for themselves.
    Reserved,
    Special,
    /// This and the following cause no warning.
    Socket,
    /// It matches `--ignore`, or is a cache that Python rebuilds.
    Ignored,
    /// It has a [lock file's name](is_lock_file), and the app began with format 1.
    LockFile,
    /// It belongs to Quire or to the file system, or has its own `--files`.
    Separate,
}

impl Skip {
    fn is_at_risk(self) -> bool {
        matches!(self, Skip::Torn | Skip::Mapped | Skip::WalIndex)
    }

    pub(super) fn reason(self) -> &'static str {
        match self {
            Skip::Unreadable => "unreadable",
            Skip::Owner => {
                "without its owner, group or ACL here: only root can restore another user's or group's file, and an ACL needs a file system that has them"
            }
            Skip::Linked => "a database's link here, but another file on the machine that runs the app",
            Skip::Torn => {
                "overwritten faster than it can be read, so a failover may get a damaged or outdated copy"
            }
            Skip::Mapped => {
                "written through a memory mapping, which only ext4, XFS, Btrfs and F2FS report in time"
            }
            Skip::WalIndex => "written through a memory mapping; a SQLite database needs --db or --dir",
            Skip::MountPoint => "a mount point, which needs its own --files",
            Skip::Special | Skip::Socket => "a pipe or a device",
            Skip::Reserved => "named like Quire's own files",
            Skip::Ignored | Skip::LockFile | Skip::Separate => "excluded",
        }
    }
}

#[derive(Debug)]
pub(super) struct Rules {
    ignored: Ignored,
    /// Whether [`Skip::LockFile`] applies, which the database decides.
    pub excludes_lock_files: AtomicBool,
    /// The patterns of `--ignore '!PATTERN'`, which lift that exclusion.
    included: Ignored,
    /// The node's directory, and that of its databases.
    pub data_dir: PathBuf,
    pub databases: PathBuf,
    /// The node's directory, those of `--files`, and those that the node may archive to. Replicating an archive would
    /// archive it again, without end.
    separate: Vec<PathBuf>,
    /// The paths of `--db`, and the directory of `--dir`.
    linked: Vec<PathBuf>,
    directory: Option<PathBuf>,
    skipped: Mutex<BTreeMap<PathBuf, Skip>>,
    /// The paths with [`Skip::LockFile`].
    excluded: Mutex<BTreeSet<PathBuf>>,
}

/// Whether a name is `*.lock` or `*.pid`.
pub(super) fn is_lock_file(name: &Path) -> bool {
    [".lock", ".pid"].iter().any(|suffix| name.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes()))
}

/// As much of these paths as a report has room for.
pub(super) fn abridge(paths: impl Iterator<Item = PathBuf>) -> Vec<String> {
    paths.take(MAX_LISTED).map(|path| path.to_string_lossy().chars().take(MAX_PATH_CHARS).collect()).collect()
}

/// The canonical form of a path, or the absolute one if it doesn't exist yet.
fn resolve(path: &Path) -> Option<PathBuf> {
    path.canonicalize().or_else(|_| std::path::absolute(path)).ok()
}

fn is_gone(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| is_missing(&error))
}

impl Rules {
    pub(super) fn from_args(args: FilesConfig<'_>, data_dir: &Path) -> anyhow::Result<Rules> {
        let link = |file: &PathBuf| match follow(file).ok()? {
            AppPath::Ordinary(link) | AppPath::Interrupted { link, .. } => Some(link),
            AppPath::Replicated { link, .. } => link,
        };
        Ok(Rules {
            linked: args.db.iter().filter_map(link).collect(),
            directory: args.dir.and_then(resolve),
            ..Rules::new(args.files, args.ignore, args.archive, data_dir)?
        })
    }

    /// The arguments are those of `--files`, `--ignore`, `--archive` and `--data-dir`.
    pub(super) fn new(
        files: &[PathBuf],
        ignore: &[String],
        archive: Option<&String>,
        data_dir: &Path,
    ) -> anyhow::Result<Rules> {
        let (data_dir, databases) = (data_dir.canonicalize()?, data_dir.join("db").canonicalize()?);
        let last_archive = std::fs::read_to_string(data_dir.join("archive")).ok();
        let archives = archive
            .into_iter()
            .chain(&last_archive)
            .filter_map(|url| resolve(&directory_of(url.trim_end())?));
        let roots = files.iter().filter_map(|directory| directory.canonicalize().ok());
        let separate = archives.chain(roots).chain([data_dir.clone()]).collect();
        let included =
            ignore.iter().filter_map(|pattern| pattern.strip_prefix('!').filter(|it| !it.is_empty()));
        let (excludes_lock_files, linked, directory, skipped, excluded) = Default::default();
        Ok(Rules {
            ignored: Ignored::new(ignore)?,
            excludes_lock_files,
            included: Ignored::new(&Vec::from_iter(included.map(str::to_owned)))?,
            data_dir,
            databases,
            separate,
            linked,
            directory,
            skipped,
            excluded,
        })
    }

    /// Whether `--db` or `--dir` decides if a path is a link to a database.
    pub(super) fn is_database_path(&self, path: &Path) -> bool {
        let covers = |top: &PathBuf| path.starts_with(top) && !self.ignored.matches(top, path);
        self.linked.iter().any(|link| link == path) || self.directory.as_ref().is_some_and(covers)
    }

    /// Whether a name below `root` is excluded, if its parent isn't.
    pub(super) fn exclusion(&self, root: &Path, name: &Path) -> Option<Skip> {
        let (path, leaf) = (root.join(name), name.file_name()?);
        // An upload may have the name of an original, but isn't beside the link to a database.
        let is_linked = |file: PathBuf| {
            matches!(follow(&file), Ok(AppPath::Replicated { .. } | AppPath::Interrupted { .. }))
        };
        if name.as_os_str() == "lost+found"
            || self.separate.contains(&path)
            || database_of_own_file(&path).is_some_and(is_linked)
        {
            return Some(Skip::Separate);
        }
        if leaf == "__pycache__" || self.ignored.matches_pattern(root, &path) {
            return Some(Skip::Ignored);
        }
        let is_excluded = self.excludes_lock_files.load(Relaxed) && is_lock_file(name);
        (is_excluded && !self.included.matches_pattern(root, &path)).then_some(Skip::LockFile)
    }

    /// Whether an excluded name is stored if it is a directory. A lock may be a directory, whose mere existence counts.
    pub(super) fn ignores_only_content(&self, root: &Path, name: &Path) -> bool {
        self.exclusion(root, name) == Some(Skip::Ignored)
            && !name.ends_with("__pycache__")
            && !is_lock_file(name)
    }

    /// Like [`Rules::exclusion`], for a name that was found or has changed. Updates [`Rules::excluded`].
    pub(super) fn record_exclusion(&self, root: &Path, name: &Path) -> Option<Skip> {
        let skip = self.exclusion(root, name);
        if skip == Some(Skip::LockFile) {
            let (path, mut excluded) = (root.join(name), lock(&self.excluded));
            if is_gone(&path) {
                excluded.remove(&path);
            } else if excluded.len() < MAX_REMEMBERED {
                excluded.insert(path);
            }
        }
        skip
    }

    /// The first lock files that stay on this machine.
    pub(super) fn excluded(&self) -> Vec<String> {
        abridge(lock(&self.excluded).iter().filter(|_| self.excludes_lock_files.load(Relaxed)).cloned())
    }

    /// Records whether a path is skipped.
    pub(super) fn record(&self, path: PathBuf, skip: Option<Skip>) {
        let mut skipped = lock(&self.skipped);
        let Some(skip) = skip.filter(|skip| *skip < Skip::Socket) else {
            // Only `set_at_risk` knows whether that has ended.
            if !skipped.get(&path).is_some_and(|skip| skip.is_at_risk()) {
                skipped.remove(&path);
            }
            return;
        };
        if skipped.get(&path) == Some(&skip) {
            return;
        }
        let similar = skipped.values().filter(|other| **other == skip).count();
        if similar < MAX_LISTED {
            let state = if skip.is_at_risk() { "at risk" } else { "not replicated" };
            note!("warning: {} is {state}: it is {}", printable(&path.to_string_lossy()), skip.reason());
        }
        if similar < MAX_REMEMBERED {
            skipped.insert(path, skip);
        }
    }

    /// Replaces the list of files that are at risk.
    pub(super) fn set_at_risk(&self, paths: BTreeMap<PathBuf, Skip>) {
        lock(&self.skipped).retain(|path, skip| !skip.is_at_risk() || paths.contains_key(path));
        paths.into_iter().for_each(|(path, skip)| self.record(path, Some(skip)));
    }

    /// Whether anything at or below a path was unreadable.
    pub(super) fn has_unreadable(&self, top: &Path) -> bool {
        at_and_below(&lock(&self.skipped), top).any(|(_, skip)| *skip == Skip::Unreadable)
    }

    /// The first file that a standby couldn't restore as it is.
    pub(super) fn first_unusable(&self) -> Option<(PathBuf, Skip)> {
        let skipped = lock(&self.skipped);
        let first = skipped.iter().find(|(_, skip)| matches!(skip, Skip::Owner | Skip::Linked));
        first.map(|(path, skip)| (path.clone(), *skip))
    }

    /// The links at and below a path that hide a file.
    pub(super) fn hiding_links(&self, top: &Path) -> Vec<PathBuf> {
        let skipped = lock(&self.skipped);
        at_and_below(&skipped, top)
            .filter(|(_, skip)| **skip == Skip::Linked)
            .map(|(path, _)| path.clone())
            .collect()
    }

    /// Forgets the links that no longer hide a file. Returns whether there were any.
    pub(super) fn forget_removed_links(&self) -> bool {
        let mut skipped = lock(&self.skipped);
        let before = skipped.len();
        skipped.retain(|path, skip| *skip != Skip::Linked || path.is_symlink());
        skipped.len() < before
    }

    /// Forgets the skipped paths that no longer exist.
    pub(super) fn forget_missing(&self) {
        lock(&self.skipped).retain(|path, _| !is_gone(path));
        lock(&self.excluded).retain(|path| !is_gone(path));
    }

    /// The first skipped files, and the number of the others.
    pub(super) fn skipped(&self) -> (Vec<SkippedFile>, usize) {
        let skipped = lock(&self.skipped);
        let mut all: Vec<_> = skipped.iter().collect();
        all.sort_by_key(|(_, skip)| **skip);
        let listed = all.iter().take(MAX_LISTED).map(|(path, skip)| SkippedFile {
            is_stored: skip.is_at_risk(),
            is_special: matches!(skip, Skip::Special | Skip::Socket),
            path: path.to_string_lossy().chars().take(MAX_PATH_CHARS).collect(),
            reason: skip.reason().into(),
        });
        (listed.collect(), all.len().saturating_sub(MAX_LISTED))
    }
}
