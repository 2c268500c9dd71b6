//! One directory of `--files` on this machine: its files, its index, and what was set aside.

use super::index::Index;
use super::progress::WorkProgress;
use super::rules::{MAX_FILE_BYTES, Rules, Skip};
use super::tree::{self, Fingerprint, Tree, Version, is_missing, path_of};
use crate::ignore::STATE_DIRECTORY;
use anyhow::{Context as _, ensure};
use nix::errno::Errno;
use nix::fcntl::{OFlag, readlinkat};
use quire_node_util::header::has_sqlite_header;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const ASIDE: &str = "aside";
/// Below `PATH_MAX`, with room for a suffix.
const MAX_ASIDE_PATH_BYTES: usize = 4000;

pub(super) struct Root {
    /// The directory's name in the database.
    pub label: String,
    /// The absolute path as it was given, which may lead through links.
    given: PathBuf,
    pub path: PathBuf,
    pub tree: Tree,
    pub index: Index,
    pub rules: Arc<Rules>,
    /// The state directory. Its lock keeps two commands from changing the files at once.
    pub state: File,
    /// The device and inode of the state directory.
    state_id: (u64, u64),
    pub boot: String,
}

/// What a name is on this machine.
pub(super) enum Found {
    Missing,
    Skipped(Skip),
    Present(Box<LocalFile>),
}

/// A regular file, directory or link that can be replicated.
pub(super) struct LocalFile {
    handle: File,
    pub metadata: Metadata,
}

impl LocalFile {
    /// The file's content, or the link's target.
    pub(super) fn content(&self) -> io::Result<Box<dyn Read>> {
        Ok(match self.metadata.file_type() {
            kind if kind.is_file() => Box::new(File::open(path_of(&self.handle))?.take(self.metadata.len())),
            kind if kind.is_symlink() => Box::new(io::Cursor::new(readlinkat(&self.handle, "")?.into_vec())),
            _ => Box::new(io::empty()),
        })
    }

    pub(super) fn version(&self, progress: &WorkProgress) -> io::Result<Version> {
        Ok(Version {
            mode: tree::mode(&self.metadata),
            hash: tree::copy(self.content()?, io::sink(), progress)?,
        })
    }

    pub(super) fn has_changed(&self) -> io::Result<bool> {
        Ok(tree::fingerprint(&self.handle.metadata()?) != tree::fingerprint(&self.metadata))
    }
}

/// The reason to skip a name that can't be opened. Other errors may be transient, and must not count as an answer.
fn skip_for(error: &io::Error) -> Option<Skip> {
    match Errno::from_raw(error.raw_os_error()?) {
        Errno::EXDEV => Some(Skip::MountPoint),
        Errno::EACCES | Errno::EPERM | Errno::ENAMETOOLONG => Some(Skip::Unreadable),
        _ => None,
    }
}

impl Root {
    /// Opens a directory, and creates its index if that is missing.
    pub(super) fn create(label: String, given: &Path, rules: Arc<Rules>) -> anyhow::Result<Root> {
        ensure!(
            !given.canonicalize()?.starts_with(&rules.data_dir),
            "it is inside the node's data directory"
        );
        DirBuilder::new().recursive(true).mode(0o700).create(given.join(STATE_DIRECTORY))?;
        Root::open(label, std::path::absolute(given)?, rules)
    }

    fn open(label: String, given: PathBuf, rules: Arc<Rules>) -> anyhow::Result<Root> {
        let path = given.canonicalize()?;
        let tree = Tree::open(&path)?;
        let state = tree.resolve(Path::new(STATE_DIRECTORY), OFlag::O_DIRECTORY);
        let state =
            state.with_context(|| format!("can't open {STATE_DIRECTORY} with openat2, of Linux 5.6"))?;
        let (metadata, boot) = (state.metadata()?, std::fs::read_to_string(BOOT_ID).context(BOOT_ID)?);
        let (boot, state_id) = (boot.trim().to_owned(), (metadata.dev(), metadata.ino()));
        let index = Index::open(path.join(STATE_DIRECTORY).join("index"), &boot);
        Ok(Root { label, given, path, tree, index, rules, state, state_id, boot })
    }

    /// Identifies this directory, but not its copies.
    pub(super) fn machine(&self) -> String {
        format!("{} {}", self.index.id(), self.state_id.1)
    }

    /// Fails if the path no longer leads to the directory that was opened, or its index is gone.
    pub(super) fn check_present(&self) -> anyhow::Result<()> {
        let state = self.given.join(STATE_DIRECTORY).symlink_metadata();
        ensure!(
            state.is_ok_and(|state| (state.dev(), state.ino()) == self.state_id),
            "{} was unmounted, replaced or emptied; bring it back, or restart this command to fill it again",
            self.given.display()
        );
        Ok(())
    }

    /// Switches to the directory that has replaced this one, if that has been used before.
    pub(super) fn reopen_if_replaced(&mut self) -> anyhow::Result<bool> {
        let Err(error) = self.check_present() else { return Ok(false) };
        *self = Root::open(self.label.clone(), self.given.clone(), self.rules.clone()).map_err(|_| error)?;
        Ok(true)
    }

    /// Finds out what a name is, and records whether it is skipped.
    pub(super) fn inspect(&self, name: &Path) -> io::Result<Found> {
        let found = match self.open_file(name) {
            Err(error) if is_missing(&error) => Found::Missing,
            Err(error) => Found::Skipped(skip_for(&error).ok_or(error)?),
            Ok(found) => found,
        };
        self.rules
            .record(self.path.join(name), if let Found::Skipped(skip) = found { Some(skip) } else { None });
        Ok(found)
    }

    fn open_file(&self, name: &Path) -> io::Result<Found> {
        // Only stored names get here; scans and events report the others.
        if name.ancestors().any(|name| self.rules.exclusion(&self.path, name).is_some()) {
            return Ok(Found::Skipped(Skip::Ignored));
        }
        let (entry, handle) = (self.tree.entry(name)?, self.tree.resolve(name, OFlag::O_PATH)?);
        let metadata = handle.metadata()?;
        let is_journal = || {
            let path = entry.path.as_os_str().as_bytes();
            let database =
                ["-wal", "-shm", "-journal"].iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes()));
            database.is_some_and(|database| has_sqlite_header(Path::new(OsStr::from_bytes(database))))
        };
        let skip = match metadata.file_type() {
            kind if kind.is_symlink() => Path::new(&readlinkat(&handle, "")?)
                .starts_with(&self.rules.databases)
                .then_some(Skip::DatabaseFile),
            kind if !kind.is_dir() && !kind.is_file() => Some(Skip::Special),
            kind if kind.is_file() && has_sqlite_header(&entry.path) => Some(Skip::Database),
            kind if kind.is_file() && is_journal() => Some(Skip::DatabaseFile),
            kind if kind.is_file() && metadata.len() > MAX_FILE_BYTES => Some(Skip::TooLarge),
            _ => File::open(path_of(&handle)).map(|_| None)?,
        };
        Ok(skip.map_or_else(|| Found::Present(Box::new(LocalFile { handle, metadata })), Found::Skipped))
    }

    /// Lists the names below `top`. `watch` gets each directory before that is read, so no new entry is missed.
    pub(super) fn scan(
        &self,
        top: &Path,
        watch: &mut dyn FnMut(&File, &Path) -> anyhow::Result<()>,
        progress: &WorkProgress,
    ) -> anyhow::Result<HashMap<OsString, Fingerprint>> {
        let (mut found, mut directories) = (HashMap::new(), vec![top.to_owned()]);
        while let Some(parent) = directories.pop() {
            let directory = match self.tree.resolve(&parent, OFlag::O_DIRECTORY) {
                // An invalid fingerprint has it inspected.
                Err(error)
                    if !parent.as_os_str().is_empty()
                        && (is_missing(&error) || skip_for(&error).is_some()) =>
                {
                    found.insert(parent.into_os_string(), [0xff; 32]);
                    continue;
                }
                opened => opened.with_context(|| self.path.join(&parent).display().to_string())?,
            };
            watch(&directory, &parent)?;
            for entry in std::fs::read_dir(path_of(&directory))? {
                progress.advance()?;
                let entry = entry?;
                let name = parent.join(entry.file_name());
                if let Some(skip) = self.rules.exclusion(&self.path, &name) {
                    self.rules.record(self.path.join(name), Some(skip));
                    continue;
                }
                let metadata = entry.metadata();
                if metadata.as_ref().is_ok_and(Metadata::is_dir) {
                    directories.push(name.clone());
                }
                found.insert(name.into_os_string(), metadata.map_or([0xff; 32], |it| tree::fingerprint(&it)));
            }
        }
        Ok(found)
    }

    /// The directory with all that was set aside.
    pub(super) fn aside(&self) -> PathBuf {
        self.path.join(STATE_DIRECTORY).join(ASIDE)
    }

    /// Moves a file or directory to the same name below `to`, or directly into `to` if that path would be too long.
    pub(super) fn set_aside(&self, name: &Path, to: &Path) -> io::Result<()> {
        let mut target = to.join(name);
        if target.as_os_str().len() > MAX_ASIDE_PATH_BYTES {
            target = to.join(name.file_name().unwrap_or_default());
        }
        quire_node_util::user_files::set_aside(&self.tree.entry(name)?.path, &target).map(drop)
    }
}
