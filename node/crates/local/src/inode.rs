//! Tells files, and the mounts that they are on, from others at the same path.

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// Identifies a file, but not its copies, by its inode and its time of creation. A device's number may change at a reboot.
pub fn identity(file: &Metadata, separator: char) -> String {
    let created = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    format!("{}{separator}{}", file.ino(), created.unwrap_or_default().as_nanos())
}

/// A path's device and mount. Before Linux 5.8, all mounts of a device look the same.
pub fn mount_id(path: &Path) -> io::Result<(u64, u64)> {
    let mount = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map_or(0, |found| found.stx_mnt_id);
    Ok((path.metadata()?.dev(), mount))
}

/// Where the file system of a canonical path is mounted.
pub fn mount_point(path: &Path) -> io::Result<&Path> {
    let own = mount_id(path)?;
    Ok(path.ancestors().take_while(|it| mount_id(it).is_ok_and(|id| id == own)).last().unwrap_or(path))
}
