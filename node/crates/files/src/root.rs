//! One directory of `--files` on this machine: its files, its index, and what was set aside.
//!
//! The last two are in `DIR/db/.files-HASH` of the node, which all users of databases may write. The hash is that of the
//! app's name and the directory's path, as two containers may have different directories at one path.

use super::blocks;
use super::chunks::FileExtent;
use super::first_sync::FirstSync;
use super::ignored;
use super::index::Index;
use super::legacy;
use super::progress::WorkProgress;
use super::rules::{Rules, Skip};
use super::tree::{TEMPORARY_NAME, Tree, is_missing, path_of};
use super::version::{BLOCK_BYTES, DATABASE_PREFIX, FileContent, sha256};
use super::watches::{WatchCount, WatchLimit};
use anyhow::{Context as _, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, readlinkat};
use nix::libc;
use quire_node_local::ignore::STATE_DIRECTORY;
use quire_node_local::inode::{identity, mount_id, mount_point};
use quire_node_local::procfs::{boot_id, is_same};
use quire_node_util::text::hex;
use ring::digest::{Context, SHA256};
use std::fs::{DirBuilder, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const ASIDE: &str = "aside";
pub(super) const INDEX: &str = "index";
/// Below `PATH_MAX`, with room for a suffix.
const MAX_ASIDE_PATH_BYTES: usize = 4000;

pub(super) struct Root {
    /// The directory's name in the database.
    pub label: String,
    /// The value of `--files`, and its absolute form, which may lead through links.
    argument: PathBuf,
    given: PathBuf,
    pub path: PathBuf,
    mount_point: PathBuf,
    pub tree: Tree,
    /// The directory when it was opened.
    opened: Metadata,
    pub index: Index,
    pub first_sync: FirstSync,
    pub rules: Arc<Rules>,
    state_path: PathBuf,
    /// The state directory.
    state: File,
    pub boot: String,
    pub watch_limit: WatchLimit,
    pub watch_count: WatchCount,
}

/// A path to a file, which is valid while its directory is scanned, and its metadata.
pub(super) type ScannedFile<'a> = (&'a Path, &'a Metadata);

/// What a name is on this machine.
pub(super) enum Found {
    Missing,
    Skipped(Skip),
    Present(Box<LocalFile>),
}

/// A regular file, directory or link that can be replicated.
pub(super) struct LocalFile {
    /// It reads a regular file.
    pub handle: File,
    pub metadata: Metadata,
    /// A link's target, as it is stored.
    target: Option<Vec<u8>>,
}

impl LocalFile {
    pub(super) fn directory(handle: File) -> io::Result<LocalFile> {
        Ok(LocalFile { metadata: handle.metadata()?, handle, target: None })
    }

    pub(super) fn is_database_link(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.starts_with(DATABASE_PREFIX))
    }

    /// The block that begins at `start`, up to the size in `metadata`. It is shorter if the file has shrunk since.
    pub(super) fn block(&self, start: u64) -> io::Result<Vec<u8>> {
        if let Some(target) = &self.target {
            return Ok(target.clone());
        }
        let mut block = Vec::new();
        blocks::read(&self.handle, start..self.size(), &mut block).map(|()| block)
    }

    pub(super) fn size(&self) -> u64 {
        match &self.target {
            Some(target) => target.len() as u64,
            None if self.metadata.is_dir() => 0,
            None => self.metadata.len(),
        }
    }

    /// Which of these contents the file has. It is read only if a size matches.
    pub(super) fn matches<const N: usize>(
        &self,
        contents: [Option<FileContent>; N],
        progress: &WorkProgress,
    ) -> io::Result<[bool; N]> {
        let size = self.size();
        if !contents.iter().flatten().any(|content| content.size == size) {
            return Ok([false; N]);
        }
        let mut hashes = Vec::from_iter(self.target.as_deref().map(sha256));
        if self.target.is_none() {
            let visit = |block: FileExtent, _: Option<&[u8]>| {
                hashes.push(block.hash);
                io::Result::Ok(())
            };
            blocks::scan(&self.handle, 0..size, progress, |_| false, visit)?;
        }
        let found = contents.map(|content| content == Some(FileContent::new(size, &hashes)));
        if found.contains(&true) || hashes.len() <= 1 || size > legacy::MAX_FILE_BYTES {
            return Ok(found);
        }
        let mut whole = Context::new(&SHA256);
        for start in (0..size).step_by(BLOCK_BYTES as usize) {
            progress.advance()?;
            whole.update(&self.block(start)?);
        }
        let whole = whole.finish();
        Ok(contents.map(|content| content.is_some_and(|it| it.size == size && it.hash == whole.as_ref())))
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

fn first_byte(kind: libc::c_int) -> libc::flock {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    libc::flock { l_type, l_whence, l_start: 0, l_len: 1, l_pid: 0 }
}

fn lock_directory(directory: &File) -> io::Result<()> {
    // A directory can have only shared locks of this kind. `flock` is left to the app.
    fcntl(directory, FcntlArg::F_OFD_SETLK(&first_byte(libc::F_RDLCK)))?;
    let mut other = first_byte(libc::F_WRLCK);
    fcntl(directory, FcntlArg::F_OFD_GETLK(&mut other))?;
    if other.l_type == libc::F_UNLCK as libc::c_short {
        Ok(())
    } else {
        Err(io::Error::other("it belongs to another app"))
    }
}

impl Root {
    /// Opens a directory, and creates its index if that is missing.
    pub(super) fn open(app: &str, label: String, given: &Path, rules: Arc<Rules>) -> anyhow::Result<Root> {
        let (argument, given, path) = (given.to_owned(), std::path::absolute(given)?, given.canonicalize()?);
        let mount_point = mount_point(&path)?.to_owned();
        ensure!(!path.starts_with(&rules.data_dir), "it is inside the node's data directory");
        let tree = Tree::open(&path)?;
        let opened = tree
            .resolve(Path::new(""), OFlag::O_PATH)
            .context("can't use openat2, of Linux 5.6")?
            .metadata()?;
        let hash = sha256(&[app.as_bytes(), path.as_os_str().as_bytes()].concat());
        let state_path = rules.databases.join(format!(".files-{}", hex(&hash[..8])));
        let state = DirBuilder::new().recursive(true).mode(0o700).create(&state_path);
        let state =
            state.and_then(|()| File::open(&state_path)).with_context(|| state_path.display().to_string())?;
        let boot = boot_id()?;
        let index = Index::open(state_path.join(INDEX), &boot);
        let first_sync = FirstSync::new(&rules.databases, app, &label);
        Ok(Root {
            label,
            argument,
            given,
            path,
            mount_point,
            tree,
            opened,
            index,
            first_sync,
            rules,
            state_path,
            state,
            boot,
            watch_limit: WatchLimit::read(),
            watch_count: WatchCount::default(),
        })
    }

    /// Keeps other runners from changing the files: this app's by a lock on the state, and others' by one on the directory.
    pub(super) fn try_lock(&self) -> io::Result<()> {
        self.state.try_lock()?;
        lock_directory(&self.tree.directory)
    }

    pub(super) fn unlock(&self) {
        // Unlocking an open file can't fail.
        let _ = fcntl(&self.tree.directory, FcntlArg::F_OFD_SETLK(&first_byte(libc::F_UNLCK)));
        let _ = self.state.unlock();
    }

    /// Makes the index that of this directory. The caller has the lock. Returns whether another runner has changed it.
    pub(super) fn attach_index(&mut self) -> anyhow::Result<bool> {
        let has_changed = self.index.refresh();
        self.index.set_directory(identity(&self.opened, ' '), false);
        self.migrate_state().with_context(|| self.path.join(STATE_DIRECTORY).display().to_string())?;
        Ok(has_changed)
    }

    /// Stops depending on an earlier working directory, which a deploy may delete.
    pub(super) fn follow_working_directory(&mut self) {
        if let Ok(given) = std::path::absolute(&self.argument)
            && given != self.given
            && given.canonicalize().is_ok_and(|path| path == self.path)
        {
            self.given = given;
        }
    }

    /// Whether the path still leads to the directory that was opened.
    pub(super) fn is_present(&self) -> bool {
        self.given.metadata().is_ok_and(|found| is_same(&found, &self.opened))
    }

    /// Switches to the directory that has replaced this one, and locks it. Fails if that may only be what a mount has hidden.
    ///
    /// While the app runs, the new directory's content replaces the replicated one. So the app must have made it:
    /// it is on the same mount, and it has entries or the old one was deleted.
    pub(super) fn reopen(&mut self, is_active: bool) -> anyhow::Result<()> {
        let open = || {
            let tree = Tree::open(&self.given).ok()?;
            let found = tree.directory.metadata().ok()?;
            let is_deleted = self.tree.directory.metadata().is_ok_and(|old| old.nlink() == 0);
            let has_entries = || self.given.read_dir().is_ok_and(|mut entries| entries.next().is_some());
            let top = mount_point(&self.path).ok()?.to_owned();
            let is_same_mount =
                mount_id(&path_of(&tree.directory)).ok()? == mount_id(&path_of(&self.tree.directory)).ok()?;
            ((found.dev() == self.opened.dev() || top.starts_with(&self.mount_point))
                && self.given.canonicalize().is_ok_and(|path| path == self.path)
                && (!is_active || is_same_mount && (is_deleted || has_entries())))
            .then_some((tree, found, top))
        };
        let Some(new) = open() else {
            bail!(
                "{} was mounted over, unmounted, moved or removed; bring it back, or restart this command to fill it again",
                self.given.display()
            )
        };
        lock_directory(&new.0.directory)
            .with_context(|| format!("another command uses {}", self.path.display()))?;
        (self.tree, self.opened, self.mount_point) = new;
        self.index.set_directory(identity(&self.opened, ' '), is_active);
        Ok(())
    }

    /// Finds out what a name is.
    pub(super) fn find(&self, name: &Path) -> io::Result<Found> {
        match self.open_file(name) {
            Err(error) if is_missing(&error) => Ok(Found::Missing),
            Err(error) => Ok(Found::Skipped(skip_for(&error).ok_or(error)?)),
            found => found,
        }
    }

    /// The same, and records whether it is skipped.
    pub(super) fn inspect(&self, name: &Path) -> io::Result<Found> {
        let found = self.find(name)?;
        let skip = match &found {
            Found::Skipped(skip) => Some(*skip),
            Found::Present(file) => self.index.unrestored(name, &file.metadata).map(|_| Skip::Owner),
            Found::Missing => None,
        };
        self.record(name, skip);
        Ok(found)
    }

    /// Whether a regular file has the content that the index has for its name.
    pub(super) fn was_replicated(
        &self,
        name: &Path,
        local: &LocalFile,
        progress: &WorkProgress,
    ) -> io::Result<bool> {
        let indexed = self.index.get(name).filter(|it| it.file.attributes.is_regular());
        Ok(local.matches([indexed.map(|it| it.file.content)], progress)? == [true])
    }

    /// Records whether the file of the row `id` has got all its stored attributes.
    pub(super) fn record_attributes(&self, name: &Path, id: i64, file: &Metadata, has_all: bool) {
        self.index.set_unrestored(id, (!has_all).then_some(file));
        self.record(name, (!has_all).then_some(Skip::Owner));
    }

    pub(super) fn record(&self, name: &Path, skip: Option<Skip>) {
        self.rules.record(self.path.join(name), skip);
    }

    /// Whether a name, or a directory above it, is excluded.
    pub(super) fn exclusion(&self, name: &Path) -> Option<Skip> {
        name.ancestors().find_map(|name| self.rules.exclusion(&self.path, name))
    }

    fn open_file(&self, name: &Path) -> io::Result<Found> {
        if let Some(skip) = self.exclusion(name) {
            return Ok(Found::Skipped(skip));
        }
        let handle = self.tree.resolve(name, OFlag::O_PATH)?;
        if [TEMPORARY_NAME, STATE_DIRECTORY].iter().any(|reserved| name.starts_with(reserved)) {
            return Ok(Found::Skipped(Skip::Reserved));
        }
        let metadata = handle.metadata()?;
        let (handle, target) = match metadata.file_type() {
            kind if kind.is_file() || kind.is_dir() => (File::open(path_of(&handle))?, None),
            kind if kind.is_socket() => return Ok(Found::Skipped(Skip::Socket)),
            kind if !kind.is_symlink() => return Ok(Found::Skipped(Skip::Special)),
            _ => {
                let target = readlinkat(&handle, "")?;
                let stored = match Path::new(&target).strip_prefix(&self.rules.databases) {
                    Ok(database) => [DATABASE_PREFIX, database.as_os_str().as_bytes()].concat(),
                    Err(_) => target.as_bytes().to_vec(),
                };
                (handle, Some(stored))
            }
        };
        Ok(Found::Present(Box::new(LocalFile { handle, metadata, target })))
    }

    /// Passes each name below `top` to `visit`, with its metadata if that can be read. `watch` gets each directory before
    /// that is read, so no new entry is missed.
    pub(super) fn scan(
        &self,
        top: &Path,
        watch: &mut dyn FnMut(&File, &Path) -> anyhow::Result<()>,
        visit: &mut dyn FnMut(PathBuf, Option<ScannedFile<'_>>) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        let mut directories = vec![top.to_owned()];
        while let Some(parent) = directories.pop() {
            let directory = match self.tree.resolve(&parent, OFlag::O_DIRECTORY) {
                Err(error)
                    if parent.parent().is_some() && (is_missing(&error) || skip_for(&error).is_some()) =>
                {
                    visit(parent, None)?;
                    continue;
                }
                opened => opened.with_context(|| self.path.join(&parent).display().to_string())?,
            };
            watch(&directory, &parent)?;
            self.list(&directory, &parent, &mut |name, found| {
                directories.extend(found.is_some_and(|(_, found)| found.is_dir()).then(|| name.clone()));
                visit(name, found)
            })?;
        }
        Ok(())
    }

    /// Passes the entries of one directory to `visit`.
    pub(super) fn list(
        &self,
        directory: &File,
        parent: &Path,
        visit: &mut dyn FnMut(PathBuf, Option<ScannedFile<'_>>) -> io::Result<()>,
    ) -> io::Result<()> {
        for entry in std::fs::read_dir(path_of(directory))? {
            let entry = entry?;
            let name = parent.join(entry.file_name());
            if self.rules.record_exclusion(&self.path, &name).is_none() {
                visit(name, Some(entry.path().as_path()).zip(entry.metadata().ok().as_ref()))?;
            } else if entry.file_type().is_ok_and(|kind| kind.is_dir())
                && ignored::keeps_directory(self, &name)
            {
                visit(name, None)?;
            }
        }
        Ok(())
    }

    /// The directory with all that was set aside.
    pub(super) fn aside(&self) -> PathBuf {
        self.state_path.join(ASIDE)
    }

    /// Moves a file or directory to the same name below `to`, or directly into `to` if that path is too long, or
    /// leads through an earlier file.
    pub(super) fn set_aside(&self, name: &Path, to: &Path) -> io::Result<()> {
        let mut target = to.join(name);
        let is_file = |parent: &Path| to.join(parent).symlink_metadata().is_ok_and(|it| !it.is_dir());
        if target.as_os_str().len() > MAX_ASIDE_PATH_BYTES || name.ancestors().skip(1).any(is_file) {
            target = to.join(name.file_name().unwrap_or_default());
        }
        super::aside::move_aside(&self.tree.entry(name)?.path, &target)
    }
}
