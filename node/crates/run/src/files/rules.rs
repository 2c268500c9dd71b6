//! Which files aren't replicated, and the list of those that were met.

use super::tree::TEMPORARY_NAME;
use crate::config::RunConfig;
use crate::databases::paths::is_own_file;
use crate::ignore::Ignored;
use quire_node_core::apps::{SkippedFile, printable};
use quire_node_util::lock::lock;
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// An app's commit waits for whole files, and a transaction needs this much free space several times.
pub(super) const MAX_FILE_BYTES: u64 = 100 << 20;
const EXCLUDED_NAMES: [&str; 3] = ["__pycache__", "node_modules", "lost+found"];
const EXCLUDED_SUFFIXES: [&str; 3] = [".log", ".pid", ".lock"];
/// How many skipped files are remembered, and how many of them are printed and reported.
const MAX_REMEMBERED: usize = 1000;
const MAX_LISTED: usize = 10;
/// Reported paths are truncated to this many characters, as a report has a limited size.
const MAX_PATH_CHARS: usize = 200;

/// Why a file isn't replicated. The more surprising reasons come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Skip {
    TooLarge,
    Database,
    Unreadable,
    MountPoint,
    Special,
    Excluded,
    /// The link to a replicated database, or the journal of another one. It isn't reported.
    DatabaseFile,
    /// It matches `--ignore`, or belongs to Quire. It isn't reported.
    Ignored,
}

impl Skip {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Skip::TooLarge => "larger than 100 MiB",
            Skip::Database | Skip::DatabaseFile => {
                "a SQLite database, which only --db or --dir can replicate"
            }
            Skip::Unreadable => "unreadable",
            Skip::MountPoint => "a mount point, which needs its own --files",
            Skip::Special => "a socket, pipe or device",
            Skip::Excluded | Skip::Ignored => "excluded by its name, unless you add --ignore '!PATTERN'",
        }
    }
}

#[derive(Debug)]
pub(super) struct Rules {
    ignored: Ignored,
    /// The patterns of `--ignore '!PATTERN'`, which lift the default exclusions.
    included: Ignored,
    /// The node's directory, and that of its databases.
    pub data_dir: PathBuf,
    pub databases: PathBuf,
    /// The directories that the node may archive to. Replicating one would archive it again, without end.
    archives: Vec<PathBuf>,
    /// The directories of `--files`. One that is mounted inside another is no part of that.
    roots: Vec<PathBuf>,
    skipped: Mutex<BTreeMap<PathBuf, Skip>>,
}

impl Rules {
    pub(super) fn new(args: &RunConfig, data_dir: PathBuf, databases: PathBuf) -> anyhow::Result<Rules> {
        let (patterns, last_archive) = (&args.ignore, std::fs::read_to_string(data_dir.join("archive")).ok());
        let archives = args.archive.iter().chain(&last_archive).filter_map(|url| {
            let path = Path::new(url.trim_end().strip_prefix("file://").unwrap_or(url.trim_end()));
            path.canonicalize().or_else(|_| std::path::absolute(path)).ok()
        });
        let archives = archives.collect();
        let roots = args.files.iter().filter_map(|directory| directory.canonicalize().ok()).collect();
        let included: Vec<_> =
            patterns.iter().filter_map(|pattern| Some(pattern.strip_prefix('!')?.to_owned())).collect();
        let (ignored, included) = (Ignored::new(patterns)?, Ignored::new(&included)?);
        Ok(Rules { ignored, included, data_dir, databases, archives, roots, skipped: Mutex::default() })
    }

    /// Whether a name below `root` is excluded, if its parent isn't.
    pub(super) fn exclusion(&self, root: &Path, name: &Path) -> Option<Skip> {
        let (path, leaf) = (root.join(name), name.file_name()?.as_bytes());
        let is_own = leaf == TEMPORARY_NAME.as_bytes() || path == self.data_dir || is_own_file(name);
        let is_separate = self.archives.contains(&path) || self.roots.contains(&path);
        if is_own || is_separate || self.ignored.matches(root, &path) {
            return Some(Skip::Ignored);
        }
        // Rotated logs have a number.
        let digits = leaf.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let is_excluded = EXCLUDED_NAMES.iter().any(|name| leaf == name.as_bytes())
            || EXCLUDED_SUFFIXES.iter().any(|suffix| leaf.ends_with(suffix.as_bytes()))
            || digits > 0 && leaf[..leaf.len() - digits].ends_with(b".log.");
        (is_excluded && !self.included.matches(root, &path)).then_some(Skip::Excluded)
    }

    /// Records whether a path is skipped.
    pub(super) fn record(&self, path: PathBuf, skip: Option<Skip>) {
        let mut skipped = lock(&self.skipped);
        let Some(skip) = skip.filter(|skip| *skip < Skip::DatabaseFile) else {
            skipped.remove(&path);
            return;
        };
        if skipped.get(&path) == Some(&skip) {
            return;
        }
        let similar = skipped.values().filter(|other| **other == skip).count();
        if similar < MAX_LISTED && skip != Skip::Special {
            note!(
                "warning: {} is not replicated: it is {}",
                printable(&path.to_string_lossy()),
                skip.reason()
            );
        }
        if similar < MAX_REMEMBERED {
            skipped.insert(path, skip);
        }
    }

    /// Forgets the skipped paths that no longer exist.
    pub(super) fn forget_missing(&self) {
        lock(&self.skipped).retain(|path, _| path.symlink_metadata().is_ok());
    }

    /// The first skipped files, and the number of the others.
    pub(super) fn skipped(&self) -> (Vec<SkippedFile>, usize) {
        let skipped = lock(&self.skipped);
        let mut all: Vec<_> = skipped.iter().collect();
        all.sort_by_key(|(_, skip)| **skip);
        let listed = all.iter().take(MAX_LISTED).map(|(path, skip)| SkippedFile {
            path: path.to_string_lossy().chars().take(MAX_PATH_CHARS).collect(),
            reason: skip.reason().into(),
        });
        (listed.collect(), all.len().saturating_sub(MAX_LISTED))
    }
}
