//! What a file system reveals about writes through a shared mapping, which cause no event.
//!
//! - **Who could make one.** The kernel grants a read lease only while no process has the file open for writing. A
//!   writable mapping counts as that, even after its descriptor is closed.
//! - **When one was made.** A write to a clean page faults, and the fault sets the file's times. Further writes to that
//!   page change nothing, until writeback makes it read-only again.

use super::progress::WorkProgress;
use super::version::Fingerprint;
use nix::errno::Errno;
use nix::libc;
use quire_node_local::file_systems::{BCACHEFS, BTRFS, EXT4, F2FS, OVERLAYFS, TMPFS, XFS, ZFS};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// The `libc` crate lacks it for some targets.
const F_SETSIG: libc::c_int = 10;
/// Writeback reports its progress after each part of this size.
const WRITEBACK_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileSystem {
    /// It reveals both.
    WriteProtecting,
    /// It has leases, but isn't known to set a file's times for each mapped write.
    Local,
    /// The same, except that its leases miss a mapping whose descriptor is closed.
    Overlay,
    /// It reveals neither. On NFS or SMB, the server decides about a lease.
    Other,
}

impl FileSystem {
    pub(super) fn of(directory: &File) -> io::Result<FileSystem> {
        Ok(match rustix::fs::fstatfs(directory)?.f_type as u32 {
            EXT4 | XFS | BTRFS | F2FS => FileSystem::WriteProtecting,
            TMPFS | ZFS | BCACHEFS => FileSystem::Local,
            OVERLAYFS => FileSystem::Overlay,
            _ => FileSystem::Other,
        })
    }

    /// Whether any process has a regular file open for writing. `None` if the kernel doesn't say: only the file's owner
    /// may take a lease, or a process with `CAP_LEASE`. This can make [a concurrent open fail](super::recent).
    pub(super) fn has_writer(self, file: &File) -> Option<bool> {
        if self == FileSystem::Other {
            return None;
        }
        let fcntl = |command: libc::c_int, value: libc::c_int| {
            // SAFETY: the descriptor is open, and these commands take an integer.
            Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
        };
        // A writer that arrives during the lease causes a signal. The default, SIGIO, would end this process.
        fcntl(F_SETSIG, libc::SIGURG).ok()?;
        match fcntl(libc::F_SETLEASE, libc::F_RDLCK) {
            Ok(_) => fcntl(libc::F_SETLEASE, libc::F_UNLCK).ok().map(|_| false),
            Err(Errno::EAGAIN) => Some(true),
            Err(_) => None,
        }
    }

    /// Writes a file's dirty pages back. Returns whether any later write through a mapping changes this fingerprint.
    pub(super) fn write_protect(
        self,
        file: &File,
        fingerprint: Fingerprint,
        progress: &WorkProgress,
    ) -> io::Result<bool> {
        if self != FileSystem::WriteProtecting || fingerprint.is_in_current_tick()? {
            return Ok(false);
        }
        // With fewer flags, the kernel may skip pages. Unlike `fdatasync`, this waits for no journal or disk cache.
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        for start in (0..fingerprint.size).step_by(WRITEBACK_BYTES as usize) {
            progress.advance()?;
            let (start, size) = (start.cast_signed(), WRITEBACK_BYTES.cast_signed());
            // SAFETY: the descriptor is open, and the other arguments are integers.
            if unsafe { libc::sync_file_range(file.as_raw_fd(), start, size, flags) } != 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
