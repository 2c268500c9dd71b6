//! Reads the state of an app's process from `/proc`.
//!
//! A `/proc` with `hidepid`, as under systemd's `ProtectProc=`, hides other users' processes. Their session and their CPU
//! time can still be read.

use nix::libc;
use nix::unistd::{Pid, getsid};
use procfs_core::process::Stat;
use procfs_core::{FromRead as _, ProcessCGroups};
use std::fs::read_to_string;

/// The pid of the app that uses a connection held by process `peer`. `quire run` holds the connections of the programs
/// that it supervises, so the pid that the app has `reported` is trusted if it is a descendant of `peer`, or
/// if it is hidden and in the session of `peer`.
pub fn app_pid(peer: u32, reported: u32) -> u32 {
    let session = |pid: u32| getsid(Some(Pid::from_raw(pid.cast_signed()))).ok().filter(|_| pid != 0);
    let is_in_session = || session(reported).is_some_and(|found| Some(found) == session(peer));
    if is_descendant(reported, peer) || stat(reported).is_none() && is_in_session() { reported } else { peer }
}

/// Whether a process is stopped by a signal, or frozen, or may be.
pub fn is_stopped(pid: u32) -> bool {
    probe(pid).0
}

/// Returns whether a process is stopped by a signal or frozen, and a number that changes when it uses CPU time. A hidden
/// process counts as stopped, so only that number can prove that it runs.
pub fn probe(pid: u32) -> (bool, u64) {
    match stat(pid) {
        Some(stat) => (stat.state == 'T' || is_frozen(pid), stat.utime + stat.stime),
        None => (true, cpu_nanos(pid).unwrap_or_default()),
    }
}

/// The state of a process, unless it has ended or is hidden.
pub fn stat(pid: u32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok()
}

fn cpu_nanos(pid: u32) -> Option<u64> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both pointers are to variables that outlive the calls.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid.try_into().ok()?, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    is_read.then(|| time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// Whether a process descends from another one.
fn is_descendant(pid: u32, from: u32) -> bool {
    pid != from && ancestors(pid).any(|parent| parent == from)
}

/// A process's parent, the parent of that, and so on, as far as they are visible.
pub fn ancestors(pid: u32) -> impl Iterator<Item = u32> {
    /// Maximum number of ancestors to check.
    const MAX_DEPTH: usize = 64;
    let parent = |pid: &u32| u32::try_from(stat(*pid)?.ppid).ok();
    std::iter::successors(parent(&pid), parent).take(MAX_DEPTH)
}

/// Whether a process's control group is frozen, as by `docker pause`. `/proc` shows such a process as sleeping.
fn is_frozen(pid: u32) -> bool {
    let groups = ProcessCGroups::from_file(format!("/proc/{pid}/cgroup"));
    groups.into_iter().flatten().any(|group| {
        let path = &group.pathname;
        let contains = |file: String, what| read_to_string(file).is_ok_and(|text| text.contains(what));
        match group.controllers.join(",").as_str() {
            "" => contains(format!("/sys/fs/cgroup{path}/cgroup.events"), "frozen 1"),
            "freezer" => contains(format!("/sys/fs/cgroup/freezer{path}/freezer.state"), "FROZEN"),
            _ => false,
        }
    })
}

/// The kernel's random id of the current boot, with its newline.
pub fn boot_id() -> std::io::Result<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

#[cfg(test)]
mod tests {
    use super::{cpu_nanos, is_descendant, probe};
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use std::io::Read as _;
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    #[test]
    fn a_stopped_process_differs_from_a_sleeping_one() {
        // The process's name looks like a state, and isn't UTF-8.
        let rename = r"printf 'a) T (\377' >/proc/$$/comm; echo; read line";
        let mut child = Command::new("sh")
            .args(["-c", rename])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let pid = Pid::from_raw(child.id() as i32);
        let until = |is_stopped| {
            let began = Instant::now();
            while probe(child.id()).0 != is_stopped {
                assert!(began.elapsed() < Duration::from_secs(10));
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        until(false);
        kill(pid, Signal::SIGSTOP).unwrap();
        until(true);
        kill(pid, Signal::SIGCONT).unwrap();
        until(false);
        let own = std::process::id();
        assert!(is_descendant(child.id(), own) && !is_descendant(own, child.id()));
        assert!(!is_descendant(own, own));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// `ProtectProc=invisible` makes an app's process unreadable, but a stopped app must still lose its lease.
    #[test]
    fn only_cpu_time_proves_that_an_unreadable_process_runs() {
        assert_eq!(probe(u32::MAX), (true, 0));
        let before = cpu_nanos(std::process::id()).unwrap();
        assert!((0..10_000_000).any(|_| cpu_nanos(std::process::id()).unwrap() > before));
    }
}
