//! Replaces, allocates, removes and names files.

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::fstatvfs;
use rustix::fs::{AtFlags, StatxFlags, statx};
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Replaces a file's content, durably and atomically. Only this user can access the file.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&new, path)?;
    sync_dir(path)
}

/// Syncs the directory that contains `file`, which makes the file's directory entry durable.
pub fn sync_dir(file: &Path) -> io::Result<()> {
    File::open(file.parent().unwrap_or(Path::new(".")))?.sync_all()
}

/// Allocates disk space for a file to grow to `length` bytes, without changing its length. Fails if there is no room.
pub fn allocate(file: &File, length: u64) -> io::Result<()> {
    let start = file.metadata()?.len();
    let Some(growth) = length.checked_sub(start).filter(|growth| *growth > 0) else { return Ok(()) };
    // A failed `fallocate` may keep all free blocks, and some file systems don't support it.
    let disk = fstatvfs(file)?;
    if disk.blocks() > 0 && disk.blocks_free().saturating_mul(disk.fragment_size()) < growth {
        return Err(Errno::ENOSPC.into());
    }
    match fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, start.cast_signed(), growth.cast_signed()) {
        Err(errno @ (Errno::ENOSPC | Errno::EDQUOT | Errno::EFBIG)) => Err(errno.into()),
        _ => Ok(()),
    }
}

/// The disk space that a file has; `None` if that is unknown.
///
/// Unlike `fstat`, this doesn't request the timestamps. Since Linux 6.13, a write after that advances the timestamps of all
/// files, and ext4 without a journal then writes the log's inode in each `fdatasync`.
pub fn allocated_bytes(file: &File) -> Option<u64> {
    Some(statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BLOCKS).ok()?.stx_blocks * 512)
}

/// Whether an error proves that nothing is at a path. Any other, such as `EACCES`, leaves that open.
pub fn is_absent(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::ENAMETOOLONG))
}

/// The metadata of what a path leads to; `None` only if it is [absent](is_absent). An error names the path.
pub fn stat(path: &Path) -> io::Result<Option<Metadata>> {
    match path.metadata() {
        Ok(found) => Ok(Some(found)),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// Like [`Path::exists`], which takes an unreadable path for an absent one, but fails for such a path.
pub fn exists(path: &Path) -> io::Result<bool> {
    Ok(stat(path)?.is_some())
}

/// Whether a path exists or is unreadable.
pub fn may_exist(path: &Path) -> bool {
    exists(path).unwrap_or(true)
}

/// Removes a file, if it exists; returns whether it existed.
pub fn remove_if_there(path: &Path) -> io::Result<bool> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The path of `file` with `suffix` appended.
pub fn beside(file: &Path, suffix: &str) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// A path that leads to an open file, wherever that is by now.
pub fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The directory that an environment variable names, if the path is absolute.
pub fn directory_from_env(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

/// Encodes a path for SQLite's URIs.
pub fn uri_path(path: &Path) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte);
    let escape = |byte: &u8| if plain(*byte) { char::from(*byte).into() } else { format!("%{byte:02x}") };
    path.as_os_str().as_bytes().iter().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose disk was full at its first start must be able to start later.
    #[test]
    fn a_file_that_can_not_be_replaced_is_not_left_half_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity");
        let obstacle = dir.path().join("identity.new");
        std::fs::create_dir(&obstacle).unwrap();
        assert!(replace_file(&path, b"new").is_err());
        assert!(!path.exists());
        std::fs::remove_dir(&obstacle).unwrap();
        replace_file(&path, b"old").unwrap();
        replace_file(&path, b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert!(!obstacle.exists());
    }

    #[test]
    fn paths_in_uris_are_escaped() {
        assert_eq!(uri_path(Path::new("/a b/c?d#e%f/x-1.db")), "/a%20b/c%3fd%23e%25f/x-1.db");
    }
}
