//! Resolves a path as the program sees it: its working directory, its root and its mounts may differ from the
//! supervisor's.

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat};
use nix::libc;
use nix::sys::stat::{Mode, fstat, fstatat};
use quire_vfs::gate::MARKER;
use quire_vfs::shim::vfs::EXTENSION;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The maximum number of symlinks to follow, as they may form a loop.
const MAX_LINKS: usize = 40;
/// How many times to try a path resolution that fails because of concurrent renames.
const MAX_RESOLVE_ATTEMPTS: usize = 1000;

/// One of a database's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    Main,
    Wal,
    /// `-shm`, the wal-index.
    Index,
    Journal,
}

impl FileKind {
    /// Splits a file name into its kind and the name of its main file.
    pub(super) fn split(name: &OsStr) -> (FileKind, &OsStr) {
        let split = |kind: FileKind| Some((kind, name.as_bytes().strip_suffix(kind.suffix().as_bytes())?));
        let found = [FileKind::Wal, FileKind::Index, FileKind::Journal].into_iter().find_map(split);
        found.map_or((FileKind::Main, name), |(kind, main)| (kind, OsStr::from_bytes(main)))
    }

    /// The suffix that this kind of file adds to the main file's name.
    pub(super) const fn suffix(self) -> &'static str {
        match self {
            FileKind::Main => "",
            FileKind::Wal => "-wal",
            FileKind::Index => "-shm",
            FileKind::Journal => "-journal",
        }
    }
}

/// A directory, and a name in it.
#[derive(Debug)]
pub(super) struct DirEntry {
    pub(super) directory: OwnedFd,
    pub(super) name: OsString,
}

/// A file of a replicated database.
#[derive(Debug)]
pub(super) struct DbFile {
    /// The main file.
    main: DirEntry,
    pub(super) kind: FileKind,
}

/// The target of a path.
#[derive(Debug)]
pub(super) enum Resolved {
    Database(DbFile),
    /// The path should be a link to a replicated database, but is missing or is a regular file.
    MissingLink,
    /// Any other file, whether or not it exists.
    Other(DirEntry),
    /// A path without a file name, such as `..`, or a pseudo-file.
    Directory,
}

/// The links to replicated databases: device and inode of the directory, and the name.
#[derive(Debug)]
pub(super) struct Links(Vec<(u64, u64, OsString)>);

impl Links {
    pub(super) fn new(links: &[PathBuf]) -> Links {
        let identify = |link: &PathBuf| {
            let directory = link.parent()?.metadata().ok()?;
            Some((directory.dev(), directory.ino(), link.file_name()?.to_owned()))
        };
        Links(links.iter().filter_map(identify).collect())
    }

    fn has(&self, entry: &DirEntry) -> bool {
        let mut named = self.0.iter().filter(|(_, _, name)| *name == entry.name).peekable();
        named.peek().is_some()
            && fstat(&entry.directory)
                .is_ok_and(|found| named.any(|(dev, ino, _)| (*dev, *ino) == (found.st_dev, found.st_ino)))
    }
}

/// Flags for opening a directory only to resolve names in it.
const DIRECTORY_FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

fn open_directory(path: &str) -> nix::Result<OwnedFd> {
    nix::fcntl::open(path, DIRECTORY_FLAGS, Mode::empty())
}

/// Opens a directory below the root of a thread.
fn open_in_root(thread: u32, path: &Path) -> nix::Result<OwnedFd> {
    let root = open_directory(&format!("/proc/{thread}/root"))?;
    let how = OpenHow::new().flags(DIRECTORY_FLAGS).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    // During any concurrent rename, the kernel may fail a `..` lookup with EAGAIN.
    let result = (0..MAX_RESOLVE_ATTEMPTS)
        .map(|_| openat2(&root, path, how))
        .find(|result| !matches!(result, Err(Errno::EAGAIN)));
    result.unwrap_or(Err(Errno::EAGAIN))
}

/// Replaces a leading link to one of the thread's own files, such as `/dev/fd/3` or `/proc/self/cwd`, with its target.
/// The supervisor would otherwise follow the link to a file of its own, or not at all.
fn expand_own_link(thread: u32, path: &Path) -> Option<PathBuf> {
    let own = [("/dev/fd", "fd"), ("/proc/self/fd", "fd"), ("/proc/self", "")];
    let (directory, rest) = own.iter().find_map(|(from, to)| Some((to, path.strip_prefix(from).ok()?)))?;
    let mut names = rest.iter();
    let target =
        std::fs::read_link(Path::new(&format!("/proc/{thread}/{directory}")).join(names.next()?)).ok()?;
    target.is_absolute().then(|| target.iter().chain(names).collect())
}

/// The path by which the supervisor can follow a thread's path; `None` for a device or another pseudo-file.
fn on_disk(thread: u32, path: &Path) -> Option<PathBuf> {
    let path = expand_own_link(thread, path).unwrap_or_else(|| path.to_owned());
    let is_pseudo_fs = ["/dev", "/proc", "/sys"].iter().any(|prefix| path.starts_with(prefix));
    (!is_pseudo_fs || path.starts_with("/dev/shm")).then_some(path)
}

/// Opens the parent directory of a path, without following the last component. `base` anchors a relative path.
fn open_parent(thread: u32, base: OwnedFd, path: &Path) -> nix::Result<Option<DirEntry>> {
    let (Some(name), Some(parent)) = (path.file_name(), path.parent()) else { return Ok(None) };
    let expanded = expand_own_link(thread, parent);
    let directory = if let Ok(inside) = expanded.as_deref().unwrap_or(parent).strip_prefix("/") {
        open_in_root(thread, if inside.as_os_str().is_empty() { Path::new(".") } else { inside })?
    } else if parent.as_os_str().is_empty() {
        base
    } else {
        openat(&base, parent, DIRECTORY_FLAGS, Mode::empty())?
    };
    Ok(Some(DirEntry { directory, name: name.to_owned() }))
}

/// Follows a path to the last name that isn't a link.
fn follow(thread: u32, base: OwnedFd, path: &Path) -> nix::Result<Option<DirEntry>> {
    let (mut base, mut path) = (base, path.to_owned());
    for _ in 0..MAX_LINKS {
        let Some(entry) = open_parent(thread, base, &path)? else { return Ok(None) };
        match readlinkat(&entry.directory, &*entry.name) {
            Ok(target) => match on_disk(thread, Path::new(&target)) {
                Some(target) => (base, path) = (entry.directory, target),
                None => return Ok(None),
            },
            Err(_) => return Ok(Some(entry)),
        }
    }
    Err(Errno::ELOOP)
}

/// Opens the directory that a thread's `dirfd` argument refers to.
fn base(thread: u32, directory: i32) -> nix::Result<OwnedFd> {
    match directory {
        libc::AT_FDCWD => open_directory(&format!("/proc/{thread}/cwd")),
        number => open_directory(&format!("/proc/{thread}/fd/{number}")),
    }
}

/// Whether a resolution error is transient, such as running out of descriptors. The path's target is unknown then.
pub(super) fn is_transient(error: Errno) -> bool {
    matches!(error, Errno::EAGAIN | Errno::EINTR | Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM)
}

/// The directory entry that a path of a thread names, which may be a link.
pub(super) fn entry(thread: u32, directory: i32, path: &Path) -> nix::Result<Option<DirEntry>> {
    open_parent(thread, base(thread, if path.is_absolute() { libc::AT_FDCWD } else { directory })?, path)
}

/// Resolves a path of a thread, relative to the descriptor `directory`.
pub(super) fn resolve(thread: u32, directory: i32, path: &Path, links: &Links) -> nix::Result<Resolved> {
    let Some(path) = &on_disk(thread, path) else { return Ok(Resolved::Directory) };
    let directory = if path.is_absolute() { libc::AT_FDCWD } else { directory };
    let Some(entry) = follow(thread, base(thread, directory)?, path)? else { return Ok(Resolved::Directory) };
    Ok(match target(thread, &entry)? {
        Some(target) => Resolved::Database(target),
        None if links.has(&entry) => Resolved::MissingLink,
        None => Resolved::Other(entry),
    })
}

fn target(thread: u32, entry: &DirEntry) -> nix::Result<Option<DbFile>> {
    let (kind, name) = FileKind::split(&entry.name);
    let directory = || openat(&entry.directory, ".", DIRECTORY_FLAGS, Mode::empty());
    if is_replicated(&entry.directory, name) {
        return Ok(Some(DbFile { main: DirEntry { directory: directory()?, name: name.to_owned() }, kind }));
    }
    if kind == FileKind::Main || readlinkat(&entry.directory, name).is_err() {
        return Ok(None);
    }
    // Some drivers open a database by a link, and derive the names of its other files from the link's name. Map those
    // names to the database's real files.
    let main = follow(thread, directory()?, Path::new(name))?;
    Ok(main.filter(|main| is_replicated(&main.directory, &main.name)).map(|main| DbFile { main, kind }))
}

/// Whether a file is in a node's database directory, and has a database's file extension.
fn is_replicated(directory: &OwnedFd, name: &OsStr) -> bool {
    Path::new(name).extension() == Some(OsStr::new(EXTENSION))
        && fstatat(directory, MARKER, AtFlags::empty())
            .is_ok_and(|it| it.st_mode & libc::S_IFMT == libc::S_IFREG)
}

impl DbFile {
    /// The main file's path in the supervisor. It is valid as long as this value lives.
    pub(super) fn path(&self) -> PathBuf {
        self.main.path()
    }

    /// Whether `main` is the main file: the same name in the same directory, through whichever mount.
    pub(super) fn has_main(&self, main: &Path) -> bool {
        main.file_name() == Some(self.main.name.as_os_str())
            && main.parent().is_some_and(|directory| is_same(directory, &self.main.directory_path()))
    }
}

/// Whether two paths lead to the same file.
fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino())).ok();
    id(one).is_some_and(|one| Some(one) == id(other))
}

impl DirEntry {
    fn directory_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.directory.as_raw_fd()).into()
    }

    /// The entry's path in the supervisor. It is valid as long as this value lives.
    pub(super) fn path(&self) -> PathBuf {
        let fd_path = self.directory_path();
        // A file on a mount that only the program has is reachable only through the descriptor.
        let named = std::fs::read_link(&fd_path).ok().filter(|named| is_same(named, &fd_path));
        named.unwrap_or(fd_path).join(&self.name)
    }

    /// The entry's path below `root`, even if the program sees `root` at another path; otherwise [`Self::path`].
    pub(super) fn path_below(&self, root: &Path) -> PathBuf {
        let fd_path = self.directory_path();
        let named = std::fs::read_link(&fd_path).unwrap_or_default();
        let mut candidates =
            named.ancestors().filter_map(|top| Some(root.join(named.strip_prefix(top).ok()?)));
        let found = candidates
            .find(|path| is_same(path, &fd_path) && path.canonicalize().is_ok_and(|real| real == *path));
        found.map_or_else(|| self.path(), |directory| directory.join(&self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn files_of_databases_are_found_through_links() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (node, app) = (root.join("node/db"), root.join("app"));
        std::fs::create_dir_all(&node).unwrap();
        std::fs::create_dir_all(&app).unwrap();
        std::fs::write(node.join(MARKER), "").unwrap();
        // The link dangles until the app creates the database.
        symlink("../node/db/shop.db", app.join("data.sqlite")).unwrap();
        symlink(&app, root.join("moved")).unwrap();
        let links = Links::new(&[app.join("data.sqlite"), app.join("lost.db")]);
        let found = |path: &Path| match resolve(std::process::id(), libc::AT_FDCWD, path, &links) {
            Ok(Resolved::Database(target)) => Some((target.path(), target.kind)),
            Ok(Resolved::MissingLink) => Some((PathBuf::new(), FileKind::Main)),
            Ok(Resolved::Other(_) | Resolved::Directory) | Err(_) => None,
        };
        let shop = node.join("shop.db");
        for (path, kind) in [
            (shop.clone(), FileKind::Main),
            (node.join("shop.db-wal"), FileKind::Wal),
            (node.join("../db/shop.db-shm"), FileKind::Index),
            (node.join("shop.db-journal"), FileKind::Journal),
            (app.join("data.sqlite"), FileKind::Main),
            (root.join("moved/data.sqlite"), FileKind::Main),
            (root.join("moved/data.sqlite-wal"), FileKind::Wal),
        ] {
            assert_eq!(found(&path), Some((shop.clone(), kind)), "{}", path.display());
        }
        for other in
            ["node/db/shop.txt", "node/db/.quire", "app/data.db", "app/data.db-wal", "missing/a.db", ".."]
        {
            assert_eq!(found(&root.join(other)), None, "{other}");
        }
        assert_eq!(found(&root.join("moved/lost.db")), Some((PathBuf::new(), FileKind::Main)));
    }

    /// A concurrent rename makes the kernel fail `..` lookups.
    #[test]
    fn paths_are_followed_while_files_are_renamed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        std::fs::write(root.join(MARKER), "").unwrap();
        std::fs::write(root.join("a"), "").unwrap();
        let path = root.join("../").join(root.file_name().unwrap()).join("shop.db");
        std::thread::scope(|scope| {
            let resolver = scope.spawn(|| {
                let found = || resolve(std::process::id(), libc::AT_FDCWD, &path, &Links::new(&[]));
                (0..5_000).all(|_| matches!(found(), Ok(Resolved::Database(_))))
            });
            while !resolver.is_finished() {
                std::fs::rename(root.join("a"), root.join("b")).unwrap();
                std::fs::rename(root.join("b"), root.join("a")).unwrap();
            }
            assert!(resolver.join().unwrap());
        });
    }
}
