//! A program's user, its privileges, and its limit on open files.

use super::Supervisor;
use super::kernel::SyscallReply;
use super::notification::Notification;
use super::refusals::RefusalSubject;
use nix::errno::Errno;
use nix::libc;
use nix::unistd::{AccessFlags, access, geteuid};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

/// The values in the line `name` of `/proc/PID/status`.
fn status_values<'a>(status: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace()
}

/// Runs `run` with the credentials of a program's thread. `user` overrides the thread's user id.
pub(super) fn as_user_of<T: Send>(
    thread: u32,
    user: Option<u32>,
    run: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    if !geteuid().is_root() {
        return run();
    }
    let status = std::fs::read_to_string(format!("/proc/{thread}/status"))?;
    let ids =
        |name| status_values(&status, name).filter_map(|id| id.parse().ok()).collect::<Vec<libc::gid_t>>();
    // The last of the four ids is the filesystem id.
    let (user, group, groups) = (user.or(ids("Uid:").pop()), ids("Gid:").pop(), ids("Groups:"));
    let (Some(user @ 1..), Some(group)) = (user, group) else { return run() };
    // Change credentials on a temporary thread, which exits afterwards.
    let as_user = move || {
        // SAFETY: these calls take integers and a valid array. Unlike the C library's wrappers, they affect only this
        // thread.
        let is_changed = unsafe {
            libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) == 0
                && libc::syscall(libc::SYS_setresgid, group, group, -1) == 0
                && libc::syscall(libc::SYS_setresuid, user, user, -1) == 0
        };
        if is_changed { run() } else { Err(Errno::EACCES.into()) }
    };
    std::thread::scope(|scope| scope.spawn(as_user).join()).unwrap_or_else(|_| Err(Errno::EIO.into()))
}

/// Whether a program has setuid, setgid or file capabilities that it won't get under a supervisor. Without root,
/// a filter requires `no_new_privs`.
pub fn loses_privileges(program: &Path) -> bool {
    let has_capabilities = CString::new(program.as_os_str().as_bytes()).is_ok_and(|path| {
        // SAFETY: takes two C strings; with a size of 0, it writes nothing.
        unsafe { libc::getxattr(path.as_ptr(), c"security.capability".as_ptr(), std::ptr::null_mut(), 0) > 0 }
    });
    let sets_id = program.metadata().is_ok_and(|found| found.mode() & (libc::S_ISUID | libc::S_ISGID) != 0);
    !geteuid().is_root() && (has_capabilities || sets_id)
}

/// Returns the open-file limits of a thread's process, and sets them to `new` if given.
fn swap_limits(thread: u32, new: Option<libc::rlimit>) -> nix::Result<libc::rlimit> {
    let swap = || {
        let mut before = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        let new = new.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: reads `new`, if there is one, and writes `before`.
        let done = unsafe { libc::prlimit(thread as i32, libc::RLIMIT_NOFILE, new, &raw mut before) };
        Errno::result(done).map(|_| before)
    };
    // In a container, root may lack the capability to change the limits of other users' processes.
    swap().or_else(|error| as_user_of(thread, None, || Ok(swap()?)).map_err(|_| error))
}

/// Runs a function with the descriptor limit of a thread's process temporarily raised to at least `limit`.
pub(super) fn with_descriptor_limit(
    thread: u32,
    limit: u64,
    run: impl FnOnce() -> nix::Result<()>,
) -> nix::Result<()> {
    let before = swap_limits(thread, None)?;
    let raised = libc::rlimit { rlim_cur: before.rlim_cur.max(limit), rlim_max: before.rlim_max.max(limit) };
    swap_limits(thread, Some(raised))?;
    let done = run();
    swap_limits(thread, Some(before))?;
    done
}

/// Whether the supervisor may raise hard limits.
fn can_raise_limits() -> bool {
    const CAP_SYS_RESOURCE: u64 = 1 << 24;
    let read = |file| std::fs::read_to_string(file).unwrap_or_default();
    let effective = status_values(&read("/proc/self/status"), "CapEff:")
        .find_map(|set| u64::from_str_radix(set, 16).ok());
    // The capability counts only in the initial user namespace, which maps all ids.
    effective.is_some_and(|set| set & CAP_SYS_RESOURCE != 0)
        && read("/proc/self/uid_map").contains("4294967295")
}

impl Supervisor {
    /// Handles a change of `RLIMIT_NOFILE`; `new` and `old` are addresses in the program. A hard limit below the
    /// reserved descriptor range would keep databases from opening. So unless the supervisor can raise hard limits
    /// later, the new hard limit is kept at the end of that range. The soft limit, which the kernel enforces, is set as
    /// requested.
    pub(super) fn set_limit(&self, notification: &Notification<'_>, new: u64, old: u64) -> SyscallReply {
        let (thread, needed) = (notification.thread(), u64::from(self.reserved_fds.lowest().end));
        let mut limits = [[0; 8]; 2];
        let read = notification.read(new, limits.as_flattened_mut());
        let [soft, hard] = limits.map(u64::from_ne_bytes);
        if read.is_err() || hard >= needed || soft > hard || can_raise_limits() {
            return SyscallReply::Continue;
        }
        let Ok(before) = swap_limits(thread, Some(libc::rlimit { rlim_cur: soft, rlim_max: needed })) else {
            return SyscallReply::Continue;
        };
        let before = [before.rlim_cur, before.rlim_max].map(u64::to_ne_bytes);
        if old != 0 && notification.write(old, before.as_flattened()).is_err() {
            return SyscallReply::Fail(libc::EFAULT);
        }
        SyscallReply::Done(0)
    }

    /// Warns if a program switches to a user who can't reach the databases. The databases would appear missing to that
    /// user.
    pub(super) fn check_user(&self, notification: &Notification<'_>, user: u32) -> SyscallReply {
        notification.yield_listener();
        if user != u32::MAX && !self.has_access(notification.thread(), Some(user)) {
            let text = format!(
                "the app switches to user {user}, who may not open {}, so its databases will seem to be missing. Start quire \
                 run as that user, or give it --socket-group with a group of that user and a --data-dir that the user can reach",
                self.settings.databases.display()
            );
            // Once the app has used a database, this process may be a helper that needs none.
            if self.warn_once(&text) {
                self.refusals.record(RefusalSubject::User, text, !self.has_used_database.load(Relaxed));
            }
        }
        SyscallReply::Continue
    }

    /// Whether a thread can reach the databases. `user` overrides the thread's user id.
    pub(super) fn has_access(&self, thread: u32, user: Option<u32>) -> bool {
        let databases = &self.settings.databases;
        as_user_of(thread, user, || Ok(access(databases, AccessFlags::R_OK | AccessFlags::X_OK)?)).is_ok()
    }
}
