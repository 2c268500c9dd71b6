//! Launches a program with its supervisor: installs the filter in a new process before it execs the program, and sends
//! the listener to `quire run` over a socket.

use super::SupervisorSettings;
use super::filter::{Extras, ReservedFds, filter};
use super::kernel::{Installed, Listener, install};
use nix::cmsg_space;
use nix::errno::Errno;
use nix::libc::{self, SECCOMP_RET_ALLOW, sock_filter};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use quire_node_util::limits;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Environment variable with the socket's descriptor number, followed by the `Extras` to enable.
pub const VARIABLE: &str = "QUIRE_SUPERVISOR";
/// Environment variable that marks a program with a supervisor.
pub const SUPERVISED: &str = quire_vfs::shim::interrupts::SUPERVISED;
const RENAMES: &str = "+renames";
const HANDLERS: &str = "+handlers";

/// Checks that programs can be supervised on this machine.
pub fn check() -> Result<(), Unsupported> {
    // A filter can't be removed, so probe on a temporary thread.
    let probe_thread = std::thread::spawn(|| {
        let all = [sock_filter { code: 0x06, jt: 0, jf: 0, k: SECCOMP_RET_ALLOW }];
        let installed = install(&all)?;
        match Listener::new(installed.listener).can_add_fd() {
            true => Ok(()),
            false => Err(io::Error::from(Errno::EINVAL)),
        }
    });
    probe_thread.join().unwrap_or_else(|_| Err(io::Error::other("the probe thread panicked")))?;
    let scope = std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    match scope.trim() {
        "3" => Err(Unsupported::PtraceScope(3)),
        "2" if !nix::unistd::geteuid().is_root() => Err(Unsupported::PtraceScope(2)),
        _ => Ok(()),
    }
}

/// Why programs can't be supervised on this machine.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    /// Yama forbids reading the program's memory.
    #[error(
        "the setting kernel.yama.ptrace_scope={0} keeps quire run from reading what the program writes; set it to 1"
    )]
    PtraceScope(u8),
    /// A process can have only one seccomp listener.
    #[error("another program already intercepts system calls here, as WSL and other supervisors do")]
    ListenerInUse,
    /// This kernel release lacks a seccomp feature.
    #[error(
        "this kernel ({0}) can't pass a program's writes to the node; that requires Linux 5.9 or later, without gVisor"
    )]
    OldKernel(String),
    /// The filter can't be installed for another reason.
    #[error("the kernel doesn't let quire run watch a program's system calls: {0}")]
    Other(io::Error),
}

impl From<io::Error> for Unsupported {
    /// Classifies a failure to install the filter.
    fn from(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EBUSY) => Unsupported::ListenerInUse,
            Some(libc::EINVAL | libc::ENOSYS) => {
                let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
                Unsupported::OldKernel(release.trim().to_owned())
            }
            _ => Unsupported::Other(error),
        }
    }
}

/// Passes one end of a socket pair to a command that will call [`attach`]. Returns the other end.
pub(super) fn prepare_command(
    command: &mut Command,
    settings: &SupervisorSettings,
) -> io::Result<UnixStream> {
    let (supervisor_end, program_end) = UnixStream::pair()?;
    let renames = if settings.directory.is_some() { RENAMES } else { "" };
    let handlers = if settings.restarts_syscalls { HANDLERS } else { "" };
    command.env(VARIABLE, format!("{}{renames}{handlers}", program_end.as_raw_fd()));
    // The supervisor opens one file for each database connection of a program.
    limits::raise_open_file_limit();
    limits::restore_open_file_limit(command);
    let before_exec = move || {
        // SAFETY: `fcntl` takes only integers, and is async-signal-safe. This closure owns the descriptor.
        Errno::result(unsafe { libc::fcntl(program_end.as_raw_fd(), libc::F_SETFD, 0) })?;
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only makes one async-signal-safe system call.
    unsafe { command.pre_exec(before_exec) };
    Ok(supervisor_end)
}

/// Puts this process, and every program that it execs or starts, under the supervisor named in the environment. Returns
/// whether a filter was installed.
pub fn attach() -> io::Result<bool> {
    let variable_value = std::env::var(VARIABLE).unwrap_or_default();
    let Some(Ok(number)) = variable_value.split('+').next().map(str::parse::<RawFd>) else {
        return Ok(false);
    };
    let (renames, handlers) = (variable_value.contains(RENAMES), variable_value.contains(HANDLERS));
    let extras = Extras { renames, handlers, users: nix::unistd::geteuid().is_root() };
    // SAFETY: `prepare_command` left this socket open for this process, and nothing else uses it.
    let socket = unsafe { UnixStream::from_raw_fd(number) };
    let limit = u32::try_from(getrlimit(Resource::RLIMIT_NOFILE)?.1).unwrap_or(u32::MAX);
    let install_result =
        reserved_fds_below(limit).and_then(|reserved_fds| install(&filter(&reserved_fds, extras)));
    let (words, listener) = match &install_result {
        Ok(installed) => {
            ([0, limit, u32::from(installed.is_interruptible)], Some(installed.listener.as_raw_fd()))
        }
        Err(error) => ([error.raw_os_error().unwrap_or(libc::EIO) as u32, 0, 0], None),
    };
    let bytes: Vec<u8> = words.into_iter().flat_map(u32::to_ne_bytes).collect();
    let descriptors: Vec<RawFd> = listener.into_iter().collect();
    let rights = [ControlMessage::ScmRights(&descriptors)];
    let rights = if descriptors.is_empty() { &[][..] } else { &rights[..] };
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&bytes)], rights, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(listener.is_some())
}

fn reserved_fds_below(limit: u32) -> io::Result<ReservedFds> {
    ReservedFds::below(limit.into()).ok_or_else(|| Errno::EMFILE.into())
}

/// Waits for the listener from [`attach`], and the descriptor numbers of the program's databases; `None` if the process
/// exited first.
pub(super) fn receive(socket: &UnixStream) -> io::Result<Option<(Installed, ReservedFds)>> {
    let mut bytes = [0; 12];
    let mut control = cmsg_space!(RawFd);
    let (len, listener) = {
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let message =
            recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let mut rights = message.cmsgs()?.filter_map(|part| match part {
            ControlMessageOwned::ScmRights(descriptors) => descriptors.first().copied(),
            _ => None,
        });
        (message.bytes, rights.next())
    };
    if len < bytes.len() {
        return Ok(None);
    }
    let word = |n: usize| bytes[4 * n..].first_chunk().map_or(0, |word| u32::from_ne_bytes(*word));
    let Some(listener) = listener else { return Err(io::Error::from_raw_os_error(word(0) as i32)) };
    // SAFETY: a new descriptor that nothing else owns.
    let listener = unsafe { OwnedFd::from_raw_fd(listener) };
    let installed = Installed { listener, is_interruptible: word(2) != 0 };
    Ok(Some((installed, reserved_fds_below(word(1))?)))
}
