//! Limits of the operating system on the process.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::statvfs::statvfs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The node needs no more open files than this.
const MAX_OPEN_FILES: u64 = 65_536;
/// The limit on open files that is assumed if the real limit can't be read.
const ASSUMED_OPEN_FILES: u64 = 1024;

/// Raises the soft limit on open files as far as possible, and returns it.
pub fn raise_open_file_limit() -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return ASSUMED_OPEN_FILES };
    let raised = hard.min(MAX_OPEN_FILES).max(soft);
    if setrlimit(Resource::RLIMIT_NOFILE, raised, hard).is_ok() { raised } else { soft }
}

/// Whether accepting a connection still leaves 1/`divisor` of the descriptors for the node's own files, without which
/// its log would fail. The kernel hands out the lowest free number, so all numbers below the connection's are in use.
pub fn leaves_descriptors(connection: &impl AsRawFd, divisor: u64) -> bool {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(ASSUMED_OPEN_FILES, |(soft, _)| soft);
    u64::try_from(connection.as_raw_fd())
        .is_ok_and(|number| number < limit - limit.min(MAX_OPEN_FILES) / divisor)
}

/// The bytes available to unprivileged users on the file system of `path`.
pub fn free_disk_bytes(path: &Path) -> io::Result<u64> {
    let stat = statvfs(path)?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}
