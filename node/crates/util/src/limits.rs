//! Limits of the operating system on the process.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::statvfs::statvfs;
use procfs_core::{FromRead as _, ProcessCGroup, ProcessCGroups};
use std::fs::read_to_string;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

/// The node needs no more open files than this.
const MAX_OPEN_FILES: u64 = 65_536;
/// The limit on open files that is assumed if the real limit can't be read.
const ASSUMED_OPEN_FILES: u64 = 1024;

/// The soft limit on open files before it was raised.
static ORIGINAL_OPEN_FILES: OnceLock<u64> = OnceLock::new();

/// Raises the soft limit on open files as far as possible, and returns it.
pub fn raise_open_file_limit() -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return ASSUMED_OPEN_FILES };
    ORIGINAL_OPEN_FILES.get_or_init(|| soft);
    let raised = hard.min(MAX_OPEN_FILES).max(soft);
    if setrlimit(Resource::RLIMIT_NOFILE, raised, hard).is_ok() { raised } else { soft }
}

/// Gives a command the limit on open files that this process began with. A higher one breaks programs that use `select`.
pub fn restore_open_file_limit(command: &mut Command) {
    if let (Some(&soft), Ok((_, hard))) = (ORIGINAL_OPEN_FILES.get(), getrlimit(Resource::RLIMIT_NOFILE)) {
        // SAFETY: between fork and exec, the closure only makes one async-signal-safe system call.
        unsafe { command.pre_exec(move || Ok(setrlimit(Resource::RLIMIT_NOFILE, soft.min(hard), hard)?)) };
    }
}

/// Whether accepting a connection still leaves 1/`divisor` of the descriptors for the node's own files, without which
/// its log would fail. The kernel hands out the lowest free number, so all numbers below the connection's are in use.
pub fn leaves_descriptors(connection: &impl AsRawFd, divisor: u64) -> bool {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(ASSUMED_OPEN_FILES, |(soft, _)| soft);
    u64::try_from(connection.as_raw_fd())
        .is_ok_and(|number| number < limit - limit.min(MAX_OPEN_FILES) / divisor)
}

/// The bytes of memory that the process may use: the least that the machine, its cgroups and its rlimits allow.
pub fn memory_bytes() -> usize {
    // These two also count stacks and arenas that are reserved, but never touched.
    let mapped = rlimit(Resource::RLIMIT_AS).min(rlimit(Resource::RLIMIT_DATA)) / 2;
    let machine = read_to_string("/proc/meminfo").unwrap_or_default();
    let cgroups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = [proc_bytes(&machine, "MemTotal:"), cgroup_memory(Path::new("/sys/fs/cgroup"), &cgroups)];
    let least = limits.into_iter().flatten().fold(mapped.min(rlimit(Resource::RLIMIT_RSS)), u64::min);
    usize::try_from(least).unwrap_or(usize::MAX)
}

/// The lowest memory limit of the listed cgroups and their ancestors, in version 1 or 2. In a container, only the root
/// of the hierarchy may be visible.
fn cgroup_memory(mount: &Path, cgroups: &str) -> Option<u64> {
    let files = |group: ProcessCGroup| {
        let (controllers, path) = (group.controllers.join(","), group.pathname.strip_prefix('/')?);
        let names: &[&str] = match controllers.as_str() {
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => return None,
        };
        let directories = Path::new(path).ancestors().map(|group| mount.join(&controllers).join(group));
        Some(directories.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect::<Vec<_>>())
    };
    ProcessCGroups::from_read(cgroups.as_bytes())
        .ok()?
        .into_iter()
        .filter_map(files)
        .flatten()
        .filter_map(|file| read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

/// How much of [`memory_bytes`] the process uses: its resident memory that no file backs, or its mappings beyond the half
/// of their rlimit that is set aside. 0 if that is unknown.
pub fn used_memory_bytes() -> usize {
    let status = read_to_string("/proc/self/status").unwrap_or_default();
    let beyond = |key, spare| proc_bytes(&status, key).unwrap_or(0).saturating_sub(spare);
    let mapped = beyond("VmSize:", rlimit(Resource::RLIMIT_AS) / 2)
        .max(beyond("VmData:", rlimit(Resource::RLIMIT_DATA) / 2));
    mapped.max(beyond("RssAnon:", 0)) as usize
}

/// Whether the process has a limit on its address space.
pub fn is_address_space_limited() -> bool {
    rlimit(Resource::RLIMIT_AS) != u64::MAX
}

fn rlimit(resource: Resource) -> u64 {
    getrlimit(resource).map_or(u64::MAX, |(soft, _)| soft)
}

/// Finds a line such as `MemTotal: 1024 kB`.
fn proc_bytes(text: &str, key: &str) -> Option<u64> {
    let kib: u64 = text.split_once(key)?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The bytes available to unprivileged users on the file system of `path`.
pub fn free_disk_bytes(path: &Path) -> io::Result<u64> {
    let stat = statvfs(path)?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let mount = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(mount.path().join("pod/node")).unwrap();
        std::fs::create_dir_all(mount.path().join("memory")).unwrap();
        for (file, limit) in [
            ("pod/node/memory.max", "max\n"),
            ("pod/node/memory.high", "3000\n"),
            ("pod/memory.max", "2000\n"),
            ("memory/memory.limit_in_bytes", "1000\n"),
        ] {
            std::fs::write(mount.path().join(file), limit).unwrap();
        }
        assert_eq!(cgroup_memory(mount.path(), "0::/pod/node\n"), Some(2000));
        assert_eq!(cgroup_memory(mount.path(), "5:cpu:/pod\n4:memory:/docker/hidden\n0::/\n"), Some(1000));
        assert_eq!(cgroup_memory(mount.path(), "0::/\n"), None);
    }
}
