//! Finds out whether the operating system has been running since the node last ran.
//!
//! If it has, other programs have seen everything that the node wrote, synced or not. Otherwise the power may have been
//! cut, and only changes made since the boot can be attributed to another program.

use procfs_core::{FromRead as _, Uptime};
use quire_node_util::files::remove_if_there;
use quire_vfs::fault;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tracing::warn;

/// The file in the directory of databases that stores the boot id of the node's last run.
const FILE: &str = ".boot";

/// The prefix of that file's content after a simulated power cut; the boot time follows.
#[cfg(test)]
const CUT: &str = "cut ";

/// The current boot, compared with that of the node's last run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Boot {
    last_start: LastStart,
    began: SystemTime,
}

/// The boot in which the node last ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastStart {
    ThisBoot,
    EarlierBoot,
    Unknown,
}

impl Boot {
    /// Compares this boot with that of the directory's last use, and records it. Fails if the id of an earlier boot can
    /// be neither replaced nor removed: the next start would conclude that no process has outlived this node.
    pub(crate) fn of(directory: &Path) -> io::Result<Boot> {
        let path = directory.join(FILE);
        let (id, began) = now().unwrap_or_else(|| (String::new(), SystemTime::now()));
        let before = std::fs::read_to_string(&path).unwrap_or_default();
        let last_start = if id.is_empty() || before.is_empty() {
            LastStart::Unknown
        } else if before == id {
            LastStart::ThisBoot
        } else {
            LastStart::EarlierBoot
        };
        #[cfg(test)]
        let began = before
            .strip_prefix(CUT)
            .and_then(|at| at.parse().ok())
            .map_or(began, |at| UNIX_EPOCH + Duration::from_secs(at));
        if last_start != LastStart::ThisBoot
            && let Err(error) = std::fs::write(&path, id)
        {
            // A full disk must not prevent the start.
            warn!("can't write {}, so the next start can't detect a reboot: {error}", path.display());
            remove_if_there(&path)?;
        }
        Ok(Boot { last_start, began })
    }

    /// Whether the node last ran in this boot, so that no write can have been lost.
    pub(crate) fn is_same(&self) -> bool {
        self.last_start == LastStart::ThisBoot
    }

    /// Whether the system has certainly been restarted, so that no process has outlived the node.
    pub(crate) fn is_other(&self) -> bool {
        self.last_start == LastStart::EarlierBoot
    }

    /// Whether a file may have been changed by a program other than the node.
    pub(crate) fn may_have_changed(&self, path: &Path) -> bool {
        self.is_same()
            || std::fs::metadata(path).is_ok_and(|metadata| {
                let (seconds, nanoseconds) = (metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32);
                UNIX_EPOCH + Duration::new(seconds, nanoseconds) >= self.began
            })
    }

    /// Whether a file was written in this boot. A reader that runs as root only changes the ctime, by `fchown`.
    pub(crate) fn was_written(&self, path: &Path) -> bool {
        std::fs::metadata(path).and_then(|metadata| metadata.modified()).is_ok_and(|time| time >= self.began)
    }

    /// Simulates a power cut, after which the machine boots at this time, in seconds since 1970.
    #[cfg(test)]
    pub(crate) fn cut(directory: &Path, booted: i64) {
        let _ = std::fs::write(directory.join(FILE), format!("{CUT}{booted}"));
    }
}

/// The id and the start time of the current boot.
fn now() -> Option<(String, SystemTime)> {
    if let Some(began) = fault::boot_time_override() {
        return Some((format!("{began:?}"), began));
    }
    let uptime = Uptime::from_file("/proc/uptime").ok()?;
    let began = SystemTime::now().checked_sub(uptime.uptime_duration())?;
    Some((quire_node_util::process::boot_id().ok()?, began))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::{Uid, setfsuid};
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::fs::PermissionsExt;

    /// A stale id makes every later start look like a reboot, so a start fails if it can't remove the id.
    #[test]
    fn an_earlier_boot_id_never_outlasts_a_start() {
        let dir = tempfile::tempdir().unwrap();
        let chmod = |path: &Path, mode| set_permissions(path, Permissions::from_mode(mode)).unwrap();
        // Root ignores permissions, unless its thread accesses files as another user.
        let start = || {
            let unprivileged = || {
                setfsuid(Uid::from_raw(65534));
                Boot::of(dir.path()).map(|boot| boot.last_start).map_err(|error| error.kind())
            };
            std::thread::scope(|scope| scope.spawn(unprivileged).join().unwrap())
        };
        std::fs::write(dir.path().join(FILE), "an earlier boot").unwrap();
        chmod(&dir.path().join(FILE), 0o444);
        chmod(dir.path(), 0o555);
        assert_eq!(start(), Err(io::ErrorKind::PermissionDenied));
        chmod(dir.path(), 0o777);
        let expected = [LastStart::EarlierBoot, LastStart::Unknown, LastStart::ThisBoot];
        assert_eq!([start(), start(), start()], expected.map(Ok));
    }
}
