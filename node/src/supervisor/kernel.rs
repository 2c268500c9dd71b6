//! Speaks with the kernel by seccomp's user notification (`seccomp_unotify(2)`): a thread of the program waits in a
//! system call until this process has answered it.
//!
//! | Linux | what it brings |
//! |---|---|
//! | 5.9 | descriptors that are put into the program: nothing works without |
//! | 5.14 | the same together with the answer |
//! | 5.19 | a signal doesn't interrupt a call that this process has received, unless it kills |
//! | 6.6 | the answer's thread goes on at once, on the same core |

use nix::errno::Errno;
use nix::libc::{self, seccomp_notif, seccomp_notif_addfd, seccomp_notif_resp, sock_filter};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use quire_vfs::fault::is_on_old_kernel;
use std::ffi::c_void;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const _: () = assert!(size_of::<seccomp_notif>() == 80 && size_of::<seccomp_notif_addfd>() == 24);

/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`.
const SYNC_WAKE_UP: usize = 1;

#[derive(Debug)]
pub(super) struct Installed {
    /// Gets the questions.
    pub(super) listener: OwnedFd,
    /// Whether a signal can interrupt a call that is being answered, which the program then makes again.
    pub(super) is_interruptible: bool,
}

/// Installs a filter in this thread, for good. Processes that it starts inherit it.
pub(super) fn install(filter: &[sock_filter]) -> io::Result<Installed> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
    let killable = if is_on_old_kernel() { 0 } else { libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV };
    let mut flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW | killable;
    let mut may_gain_rights = true;
    loop {
        // SAFETY: `program` describes `filter`, which the kernel copies.
        let installed = unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
        };
        match Errno::result(installed) {
            Ok(number) => {
                // SAFETY: a new descriptor, which nobody else has.
                let listener = unsafe { OwnedFd::from_raw_fd(number as i32) };
                return Ok(Installed { listener, is_interruptible: killable == 0 || flags & killable == 0 });
            }
            // Without root, the process must first give up gaining rights by setuid programs.
            Err(Errno::EACCES) if std::mem::take(&mut may_gain_rights) => {
                nix::sys::prctl::set_no_new_privs()?;
            }
            Err(Errno::EINVAL) if flags & killable != 0 => flags &= !killable,
            Err(errno) => return Err(errno.into()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyscallReply {
    /// The kernel runs it.
    GoOn,
    /// It returns this value without being run.
    Done(i64),
    /// It fails with this error without being run.
    Fail(i32),
}

/// The source of the questions.
#[derive(Debug)]
pub(super) struct Listener {
    fd: OwnedFd,
    /// Whether this kernel leaves a listening thread asleep when no process with the filter is left.
    polls: bool,
    /// The id of the last question. The kernel numbers them consecutively.
    last: AtomicU64,
    interrupted: AtomicU64,
}

impl Listener {
    pub(super) fn new(fd: OwnedFd) -> Listener {
        let mut listener =
            Listener { fd, polls: false, last: AtomicU64::new(0), interrupted: AtomicU64::new(0) };
        let flag = SYNC_WAKE_UP as *mut c_void;
        listener.polls =
            is_on_old_kernel() || listener.ask(libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, flag).is_err();
        listener
    }

    fn ask<T>(&self, request: libc::Ioctl, argument: *mut T) -> nix::Result<i32> {
        // SAFETY: each caller passes the struct that the request is defined with, and that may be written to.
        Errno::result(unsafe { libc::ioctl(self.fd.as_raw_fd(), request, argument) })
    }

    /// Waits for the program's next call, or its end.
    fn poll(&self, patience: PollTimeout) -> PollFlags {
        let mut polled = [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut polled, patience);
        polled[0].revents().unwrap_or(PollFlags::empty())
    }

    /// The next question; `None` once no process has the filter any more.
    pub(super) fn next(&self) -> Option<seccomp_notif> {
        loop {
            if self.polls && self.poll(PollTimeout::NONE).contains(PollFlags::POLLHUP) {
                return None;
            }
            // SAFETY: it is made of numbers, and has to be zero.
            let mut notice: seccomp_notif = unsafe { std::mem::zeroed() };
            match self.ask(libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notice) {
                Ok(_) => {
                    if self.last.swap(notice.id, Relaxed).wrapping_add(1) != notice.id {
                        self.interrupted.fetch_add(1, Relaxed);
                    }
                    return Some(notice);
                }
                // ENOENT: the asking thread was interrupted or killed meanwhile, or no process is left.
                Err(error @ (Errno::EINTR | Errno::ENOENT)) => {
                    self.interrupted.fetch_add(u64::from(error == Errno::ENOENT), Relaxed);
                    if self.poll(PollTimeout::ZERO).contains(PollFlags::POLLHUP) {
                        return None;
                    }
                }
                Err(_) => return None,
            }
        }
    }

    /// A number that grows whenever a call turns out to have been interrupted.
    pub(super) fn interrupted(&self) -> u64 {
        self.interrupted.load(Relaxed)
    }

    /// Whether the thread still waits for the answer to this call.
    pub(super) fn is_pending(&self, mut id: u64) -> bool {
        let is_pending = self.ask(libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw mut id).is_ok();
        self.interrupted.fetch_add(u64::from(!is_pending), Relaxed);
        is_pending
    }

    /// Answers a call. If a signal arrives at the same time, the thread may not get the answer.
    pub(super) fn answer(&self, id: u64, reply: SyscallReply) {
        let (val, error, flags) = match reply {
            SyscallReply::GoOn => (0, 0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
            SyscallReply::Done(value) => (value, 0, 0),
            SyscallReply::Fail(errno) => (0, -errno, 0),
        };
        let mut answer = seccomp_notif_resp { id, val, error, flags };
        let is_late = self.ask(libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut answer).is_err();
        self.interrupted.fetch_add(u64::from(is_late), Relaxed);
    }

    /// Puts a file into the asking program. It replaces any other under that number.
    pub(super) fn put(&self, id: u64, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.add(id, file, number, libc::SECCOMP_ADDFD_FLAG_SETFD)
    }

    /// The same; the number is what the call returns.
    pub(super) fn answer_with(&self, id: u64, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        let both = libc::SECCOMP_ADDFD_FLAG_SETFD | libc::SECCOMP_ADDFD_FLAG_SEND;
        let done = if is_on_old_kernel() { Err(Errno::EINVAL) } else { self.add(id, file, number, both) };
        match done {
            Err(Errno::EINVAL) => {
                self.put(id, file, number)?;
                self.answer(id, SyscallReply::Done(number.into()));
                Ok(())
            }
            done => done,
        }
    }

    fn add(&self, id: u64, file: BorrowedFd<'_>, number: u32, flags: libc::c_ulong) -> nix::Result<()> {
        let mut add = seccomp_notif_addfd {
            id,
            flags: flags as u32,
            srcfd: file.as_raw_fd() as u32,
            newfd: number,
            newfd_flags: libc::O_CLOEXEC as u32,
        };
        self.ask(libc::SECCOMP_IOCTL_NOTIF_ADDFD, &raw mut add).map(drop)
    }

    /// Whether this kernel can put files into a program.
    pub(super) fn can_put(&self) -> bool {
        // No call has this number.
        self.put(u64::MAX, self.fd.as_fd(), 0) == Err(Errno::ENOENT)
    }
}
