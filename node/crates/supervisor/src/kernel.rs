//! The kernel interface, seccomp user notification (`seccomp_unotify(2)`): a thread of the program blocks in a system
//! call until the supervisor replies.
//!
//! | Linux | feature |
//! |---|---|
//! | 5.9 | adding descriptors to the program (required) |
//! | 5.14 | adding a descriptor and replying in one step |
//! | 5.19 | only fatal signals interrupt a call that the supervisor has received |
//! | 6.6 | the woken thread runs at once, on the same core |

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
    /// Receives the notifications.
    pub(super) listener: OwnedFd,
    /// Whether a signal can interrupt a call while it is being handled. The program then restarts the call.
    pub(super) is_interruptible: bool,
}

/// Installs a filter on this thread, irrevocably. Child processes inherit it.
pub(super) fn install(filter: &[sock_filter]) -> io::Result<Installed> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
    let killable = if is_on_old_kernel() { 0 } else { libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV };
    let mut flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW | killable;
    let mut may_gain_privileges = true;
    loop {
        // SAFETY: `program` describes `filter`, which the kernel copies.
        let installed = unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
        };
        match Errno::result(installed) {
            Ok(number) => {
                // SAFETY: a new descriptor that nothing else owns.
                let listener = unsafe { OwnedFd::from_raw_fd(number as i32) };
                return Ok(Installed { listener, is_interruptible: killable == 0 || flags & killable == 0 });
            }
            // Without root, a filter requires `no_new_privs`.
            Err(Errno::EACCES) if std::mem::take(&mut may_gain_privileges) => {
                nix::sys::prctl::set_no_new_privs()?;
            }
            Err(Errno::EINVAL) if flags & killable != 0 => flags &= !killable,
            Err(errno) => return Err(errno.into()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyscallReply {
    /// The kernel runs the call.
    Continue,
    /// The call returns this value without running.
    Done(i64),
    /// The call fails with this errno without running.
    Fail(i32),
}

/// The seccomp listener, which delivers notifications.
#[derive(Debug)]
pub(super) struct Listener {
    fd: OwnedFd,
    /// Whether to poll before receiving: older kernels don't wake a blocked receiver when the last filtered process
    /// exits.
    needs_poll: bool,
    /// The id of the last notification. The kernel numbers them consecutively.
    last_id: AtomicU64,
    interrupted: AtomicU64,
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Listener {
    pub(super) fn new(fd: OwnedFd) -> Listener {
        let mut listener =
            Listener { fd, needs_poll: false, last_id: AtomicU64::new(0), interrupted: AtomicU64::new(0) };
        let flag = SYNC_WAKE_UP as *mut c_void;
        listener.needs_poll =
            is_on_old_kernel() || listener.ioctl(libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, flag).is_err();
        listener
    }

    fn ioctl<T>(&self, request: libc::Ioctl, argument: *mut T) -> nix::Result<i32> {
        // SAFETY: each caller passes a writable struct of the type that the request expects.
        Errno::result(unsafe { libc::ioctl(self.fd.as_raw_fd(), request, argument) })
    }

    /// Waits for the program's next call, or for its exit.
    fn poll(&self, timeout: PollTimeout) -> PollFlags {
        let mut polled = [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut polled, timeout);
        polled[0].revents().unwrap_or(PollFlags::empty())
    }

    /// The next notification; `None` once no process has the filter any more.
    pub(super) fn next(&self) -> Option<seccomp_notif> {
        loop {
            if self.needs_poll && self.poll(PollTimeout::NONE).contains(PollFlags::POLLHUP) {
                return None;
            }
            // SAFETY: the struct consists of integers, and the kernel requires it to be zeroed.
            let mut notification: seccomp_notif = unsafe { std::mem::zeroed() };
            match self.ioctl(libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notification) {
                Ok(_) => {
                    if self.last_id.swap(notification.id, Relaxed).wrapping_add(1) != notification.id {
                        self.interrupted.fetch_add(1, Relaxed);
                    }
                    return Some(notification);
                }
                // ENOENT: the calling thread was interrupted or killed meanwhile, or no process is left.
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

    /// A counter that increases whenever a call is found to have been interrupted.
    pub(super) fn interrupted(&self) -> u64 {
        self.interrupted.load(Relaxed)
    }

    /// Whether the thread is still blocked in this call.
    pub(super) fn is_pending(&self, mut id: u64) -> bool {
        let is_pending = self.ioctl(libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw mut id).is_ok();
        self.interrupted.fetch_add(u64::from(!is_pending), Relaxed);
        is_pending
    }

    /// Replies to a call. If a signal arrives at the same time, the thread may not get the reply.
    pub(super) fn reply(&self, id: u64, reply: SyscallReply) {
        let (val, error, flags) = match reply {
            SyscallReply::Continue => (0, 0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
            SyscallReply::Done(value) => (value, 0, 0),
            SyscallReply::Fail(errno) => (0, -errno, 0),
        };
        let mut response = seccomp_notif_resp { id, val, error, flags };
        let was_interrupted = self.ioctl(libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response).is_err();
        self.interrupted.fetch_add(u64::from(was_interrupted), Relaxed);
    }

    /// Installs a file in the calling process under `number`, replacing any descriptor with that number.
    pub(super) fn add_fd(&self, id: u64, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.add_fd_with_flags(id, file, number, libc::SECCOMP_ADDFD_FLAG_SETFD)
    }

    /// Like `add_fd`, and makes the call return `number`.
    pub(super) fn reply_with_fd(&self, id: u64, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        let both = libc::SECCOMP_ADDFD_FLAG_SETFD | libc::SECCOMP_ADDFD_FLAG_SEND;
        let done = if is_on_old_kernel() {
            Err(Errno::EINVAL)
        } else {
            self.add_fd_with_flags(id, file, number, both)
        };
        match done {
            Err(Errno::EINVAL) => {
                self.add_fd(id, file, number)?;
                self.reply(id, SyscallReply::Done(number.into()));
                Ok(())
            }
            done => done,
        }
    }

    fn add_fd_with_flags(
        &self,
        id: u64,
        file: BorrowedFd<'_>,
        number: u32,
        flags: libc::c_ulong,
    ) -> nix::Result<()> {
        let mut add = seccomp_notif_addfd {
            id,
            flags: flags as u32,
            srcfd: file.as_raw_fd() as u32,
            newfd: number,
            newfd_flags: libc::O_CLOEXEC as u32,
        };
        self.ioctl(libc::SECCOMP_IOCTL_NOTIF_ADDFD, &raw mut add).map(drop)
    }

    /// Whether this kernel can add descriptors to a process.
    pub(super) fn can_add_fd(&self) -> bool {
        // No notification has this id, so a kernel with the feature returns ENOENT.
        self.add_fd(u64::MAX, self.fd.as_fd(), 0) == Err(Errno::ENOENT)
    }
}
