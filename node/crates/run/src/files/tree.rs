//! Access to the files below a directory. Each name is resolved by `openat2`, which follows no symbolic link and enters
//! no mount point, so no stored name or link leads outside.

use super::progress::WorkProgress;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::libc::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG};
use quire_node_util::user_files;
use ring::digest::{Context, SHA256};
use std::ffi::OsStr;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// The name under which a file is written, before it is renamed.
pub(super) const TEMPORARY_NAME: &str = ".quire-part";
const BUFFER_BYTES: usize = 64 << 10;
const MAX_LINK_BYTES: u64 = 4096;

/// What is replicated of a file, besides its name. Files of the same version are interchangeable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Version {
    /// The type and the permissions, as in `st_mode`.
    pub mode: u32,
    /// The SHA-256 of the content, or of a link's target.
    pub hash: [u8; 32],
}

impl Version {
    pub(super) fn kind(self) -> u32 {
        self.mode & S_IFMT
    }

    pub(super) fn is_dir(self) -> bool {
        self.kind() == S_IFDIR
    }
}

/// The mode that is replicated: without set-user-ID and the like. The owner must be able to fill a directory.
pub(super) fn mode(metadata: &Metadata) -> u32 {
    metadata.mode() & (S_IFMT | 0o777) | if metadata.is_dir() { 0o700 } else { 0 }
}

/// Metadata that changes whenever a file's version does.
pub(super) type Fingerprint = [u8; 32];
/// In the index, it matches no file.
pub(super) const NO_FINGERPRINT: Fingerprint = [0; 32];

pub(super) fn fingerprint(metadata: &Metadata) -> Fingerprint {
    let changed = metadata.ctime().wrapping_mul(1_000_000_000).wrapping_add(metadata.ctime_nsec());
    let mode = u64::from(mode(metadata));
    let fields = match metadata.is_dir() {
        true => [mode, 0, 0, 0],
        false => [mode, metadata.ino(), metadata.len(), changed.cast_unsigned()],
    };
    let mut bytes = Fingerprint::default();
    bytes.copy_from_slice(fields.map(u64::to_le_bytes).as_flattened());
    bytes
}

/// Copies a stream, and returns its hash.
pub(super) fn copy(mut from: impl Read, mut to: impl Write, progress: &WorkProgress) -> io::Result<[u8; 32]> {
    let (mut hasher, mut buffer) = (Context::new(&SHA256), [0; BUFFER_BYTES]);
    loop {
        progress.advance()?;
        let n = from.read(&mut buffer)?;
        if n == 0 {
            return hasher.finish().as_ref().try_into().map_err(io::Error::other);
        }
        hasher.update(&buffer[..n]);
        to.write_all(&buffer[..n])?;
    }
}

/// A path that leads to an open file, wherever that is by now.
pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Whether an error means that a name leads to nothing, or only through a link.
pub(super) fn is_missing(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP))
}

#[derive(Debug)]
pub(super) struct Tree {
    directory: File,
    /// Whether what is written is synced, and keeps the mode and owner of what it replaces. A replica needs neither.
    is_durable: bool,
}

/// A name in an open directory.
pub(super) struct TreeEntry {
    parent: File,
    /// Valid while `parent` is open.
    pub path: PathBuf,
}

impl Tree {
    pub(super) fn open(path: &Path) -> io::Result<Tree> {
        let directory = File::options().read(true).custom_flags(OFlag::O_DIRECTORY.bits()).open(path)?;
        Ok(Tree { directory, is_durable: false })
    }

    /// Opens a directory that isn't a replica.
    pub(super) fn open_durable(path: &Path) -> io::Result<Tree> {
        Ok(Tree { is_durable: true, ..Tree::open(path)? })
    }

    /// Opens a name; the empty one is the directory itself.
    pub(super) fn resolve(&self, name: &Path, flags: OFlag) -> io::Result<File> {
        let limits =
            ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
        let how = OpenHow::new().flags(flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC).resolve(limits);
        let name = if name.as_os_str().is_empty() { Path::new(".") } else { name };
        Ok(openat2(&self.directory, name, how)?.into())
    }

    pub(super) fn entry(&self, name: &Path) -> io::Result<TreeEntry> {
        let is_plain = |part: &[u8]| !matches!(part, b"" | b"." | b"..");
        let leaf = name
            .file_name()
            .filter(|_| name.as_os_str().as_bytes().split(|byte| *byte == b'/').all(is_plain));
        let (Some(parent), Some(leaf)) = (name.parent(), leaf) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the name is not below the directory"));
        };
        let parent = self.resolve(parent, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
        Ok(TreeEntry { path: path_of(&parent).join(leaf), parent })
    }

    /// Lets the owner change a directory, as its replicated mode does.
    pub(super) fn make_writable(&self, name: &Path) -> io::Result<()> {
        let directory = self.resolve(name, OFlag::O_DIRECTORY)?;
        directory.set_permissions(Permissions::from_mode(directory.metadata()?.mode() | 0o700))
    }

    /// `None` if the name can't be found.
    pub(super) fn fingerprint(&self, name: &Path) -> Option<Fingerprint> {
        Some(fingerprint(&self.entry(name).ok()?.path.symlink_metadata().ok()?))
    }

    /// Creates or atomically replaces a file, if `content` has the version's hash. `modified` is in seconds since 1970.
    /// `make_room` gets the fingerprint of a file that is about to be replaced.
    pub(super) fn write(
        &self,
        name: &Path,
        version: Version,
        modified: u64,
        content: impl Read,
        progress: &WorkProgress,
        make_room: impl FnOnce(Fingerprint) -> io::Result<()>,
    ) -> io::Result<Metadata> {
        let entry = self.entry(name)?;
        let permissions = Permissions::from_mode(version.mode & 0o777);
        if version.is_dir() {
            match std::fs::create_dir(&entry.path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => self.resolve(name, OFlag::O_DIRECTORY)?.set_permissions(permissions)?,
            }
            return entry.path.symlink_metadata();
        }
        let verify = |hash| match hash == version.hash {
            true => Ok(()),
            false => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "its stored content doesn't match its hash"))
            }
        };
        let temporary = path_of(&entry.parent).join(TEMPORARY_NAME);
        user_files::remove(&temporary)?;
        let rename = |()| match user_files::rename_new(&temporary, &entry.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.fingerprint(name).map_or(Ok(()), make_room)?;
                user_files::rename(&temporary, &entry.path)
            }
            renamed => renamed,
        };
        let write = || match version.kind() {
            S_IFLNK => {
                let mut target = Vec::new();
                verify(copy(content.take(MAX_LINK_BYTES), &mut target, progress)?)?;
                #[expect(clippy::disallowed_methods, reason = "a temporary name")]
                symlink(OsStr::from_bytes(&target), &temporary)
            }
            S_IFREG => {
                let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
                verify(copy(content, &file, progress)?)?;
                file.set_modified(
                    UNIX_EPOCH.checked_add(Duration::from_secs(modified)).unwrap_or(UNIX_EPOCH),
                )?;
                file.set_permissions(permissions)?;
                if self.is_durable { user_files::seal(&file, &entry.path) } else { Ok(()) }
            }
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "its stored mode is invalid")),
        };
        if let Err(error) = write().and_then(rename) {
            // The first error is the cause.
            let _ = user_files::remove(&temporary);
            return Err(error);
        }
        if self.is_durable {
            user_files::sync_parent(&entry.path)?;
        }
        entry.path.symlink_metadata()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Empty content, during whose reading another process writes the file.
    struct Racing(PathBuf);

    impl Read for Racing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            std::fs::write(&self.0, "local").map(|()| 0)
        }
    }

    #[test]
    fn a_file_that_is_written_during_a_copy_is_not_silently_replaced() {
        let (directory, progress) = (tempfile::tempdir().unwrap(), WorkProgress::default());
        let tree = Tree::open(directory.path()).unwrap();
        let version =
            Version { mode: S_IFREG | 0o600, hash: copy(io::empty(), io::sink(), &progress).unwrap() };
        let refuse = |_| Err(io::ErrorKind::AlreadyExists.into());
        let path = directory.path().join("raced");
        tree.write(Path::new("new"), version, 0, io::empty(), &progress, refuse).unwrap();
        assert!(tree.write(Path::new("raced"), version, 0, Racing(path.clone()), &progress, refuse).is_err());
        assert_eq!(std::fs::read_to_string(path).unwrap(), "local");
    }
}
