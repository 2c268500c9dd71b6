//! Passes the service manager's protocols (systemd's) through from `quire run` to the app.
//!
//! | variable | what it is for | what the app gets |
//! |---|---|---|
//! | `LISTEN_PID`, `WATCHDOG_PID` | the process that the sockets, or the watchdog, are for | its own process id (`sd_listen_fds(3)`) |
//! | `NOTIFY_SOCKET` | where a service reports that it is ready | a socket of this runner, which relays the notifications |
//!
//! By default, a service manager accepts notifications only from a service's main process, which is this runner. So
//! this runner relays the app's notifications as its own, with their file descriptors. `MAINPID` is removed: this
//! runner must remain the process that is signalled, so that it can stop the node gracefully.

use crate::system::parent::PARENT_PID_VARIABLE;
use anyhow::Context as _;
use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::sockopt::PassCred;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, UnixCredentials, recvmsg, sendmsg, setsockopt,
};
use nix::unistd::{close, geteuid};
use quire_node_local::procfs::with_descendants;
use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram as StdDatagram};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// The variable that names the notification socket.
pub(crate) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// The start of a relay's name.
const RELAY_PREFIX: &str = "quire-app-";
/// Variables that name the process for which the sockets or the watchdog are meant.
const PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];
/// The first descriptor that a service manager passes (`SD_LISTEN_FDS_START`).
const FIRST_FD: RawFd = 3;
/// The longest message that systemd takes (`NOTIFY_BUFFER_MAX`), and the most files that Linux passes with one
/// (`SCM_MAX_FD`).
const MAX_MESSAGE: usize = 4096;
const MAX_FILES: usize = 253;

static IS_APP_READY: AtomicBool = AtomicBool::new(false);

/// Whether a service manager waits for this runner. A job that another runner's app starts has that one's relay.
pub(crate) fn is_service() -> bool {
    let relay = format!("@{RELAY_PREFIX}");
    std::env::var_os(NOTIFY_SOCKET).is_some_and(|to| !to.as_bytes().starts_with(relay.as_bytes()))
}

/// Whether systemd has started this very process, which it tells since version 248.
pub(crate) fn is_main_process() -> bool {
    std::env::var("SYSTEMD_EXEC_PID") == Ok(std::process::id().to_string())
}

/// Whether the app has told the service manager that it is ready, as a server does, unlike an `ExecStartPre`.
pub(crate) fn was_app_ready() -> bool {
    IS_APP_READY.load(Relaxed)
}

/// Whether a service manager has passed sockets or a watchdog to the `quire run` that started this process.
fn is_addressed_to_parent(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|pid| Some(pid) == std::env::var_os(PARENT_PID_VARIABLE))
}

/// Replaces the parent's process id with that of this process, which becomes the app.
pub(crate) fn redirect_pid_variables(app: &mut Command) {
    let own = std::process::id().to_string();
    for variable in PID_VARIABLES.iter().filter(|variable| is_addressed_to_parent(variable)) {
        app.env(variable, &own);
    }
    // This variable still identifies the parent, by its pidfd id, so remove it.
    app.env_remove("LISTEN_PIDFDID");
}

/// Takes over the sockets and the watchdog that are meant for process 1, which has forked this process.
///
/// # Safety
///
/// The process must have only one thread.
pub unsafe fn inherit_pid_variables() {
    for variable in PID_VARIABLES.iter().filter(|name| std::env::var_os(name).is_some_and(|pid| pid == "1")) {
        // SAFETY: no other thread reads the environment.
        unsafe { std::env::set_var(variable, std::process::id().to_string()) };
    }
}

/// Closes the app's sockets in a node that `quire run` has started. Otherwise the node would keep them open, and
/// clients' connections would hang for as long as it runs. Must be called before the process opens anything.
pub fn close_sockets() {
    let number = std::env::var("LISTEN_FDS").ok().and_then(|number| number.parse::<u16>().ok());
    if let Some(number) = number.filter(|_| is_addressed_to_parent("LISTEN_PID")) {
        (FIRST_FD..FIRST_FD + RawFd::from(number)).for_each(|file| {
            let _ = close(file);
        });
    }
}

/// Notifies the service manager, if there is one (`sd_notify(3)`).
pub fn notify(state: &[u8]) -> io::Result<()> {
    match std::env::var_os(NOTIFY_SOCKET) {
        Some(to) => send(&StdDatagram::unbound()?, &address(&to)?, state, &[]),
        None => Ok(()),
    }
}

/// Binds a socket for the app's notifications, and returns its name without the `@`. The name is random, as
/// containers may share a network namespace and have equal process ids.
fn listen() -> io::Result<(String, StdDatagram)> {
    let own = std::process::id();
    let name = format!("{RELAY_PREFIX}{own}-{:x}", RandomState::new().hash_one(own));
    let socket = StdDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    socket.set_nonblocking(true)?;
    Ok((name, socket))
}

fn address(socket: &OsStr) -> nix::Result<UnixAddr> {
    match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => UnixAddr::new_abstract(name),
        None => UnixAddr::new(socket),
    }
}

fn send(socket: &StdDatagram, to: &UnixAddr, state: &[u8], files: &[RawFd]) -> io::Result<()> {
    let rights = [ControlMessage::ScmRights(files)];
    let rights = &rights[..usize::from(!files.is_empty())];
    sendmsg(socket.as_raw_fd(), &[IoSlice::new(state)], rights, MsgFlags::MSG_NOSIGNAL, Some(to))?;
    Ok(())
}

/// Relays the app's notifications to the service manager.
pub(crate) struct Relay {
    name: String,
    from: UnixDatagram,
    socket: StdDatagram,
    to: UnixAddr,
}

impl Relay {
    /// Creates a relay, if there is a service manager.
    pub(crate) fn new() -> anyhow::Result<Option<Relay>> {
        // Only Unix sockets are relayed; a virtual machine may have another kind of address.
        let is_local = |to: &OsString| matches!(to.as_bytes().first(), Some(b'/' | b'@'));
        let Some(to) = std::env::var_os(NOTIFY_SOCKET).filter(is_local) else { return Ok(None) };
        let relay = || -> io::Result<Relay> {
            let to = address(&to)?;
            let (name, from) = listen()?;
            setsockopt(&from, PassCred, &true)?;
            Ok(Relay { name, from: UnixDatagram::from_std(from)?, socket: StdDatagram::unbound()?, to })
        };
        relay().map(Some).with_context(|| format!("{NOTIFY_SOCKET}={}", to.display()))
    }

    /// The `NOTIFY_SOCKET` variable for the app's environment.
    pub(crate) fn variable(&self) -> (&'static str, OsString) {
        (NOTIFY_SOCKET, format!("@{}", self.name).into())
    }

    /// Relays notifications until the future is dropped.
    pub(crate) async fn run(self) {
        loop {
            // A message that can't be received or sent is lost, as it would be without the relay.
            let _ = self.from.async_io(Interest::READABLE, || self.relay_one()).await;
        }
    }

    fn relay_one(&self) -> io::Result<()> {
        let mut message = [0; MAX_MESSAGE];
        let mut control = cmsg_space!([RawFd; MAX_FILES], UnixCredentials);
        let mut parts = [IoSliceMut::new(&mut message)];
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
        let received = recvmsg::<()>(self.from.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
        let (mut files, mut sender) = (Vec::new(), None);
        for part in received.cmsgs()? {
            match part {
                ControlMessageOwned::ScmRights(passed_files) => files.extend(passed_files),
                ControlMessageOwned::ScmCredentials(credentials) => sender = Some(credentials),
                _ => {}
            }
        }
        let len = received.bytes;
        let state = without_main_process(&message[..len]);
        let sent = match sender {
            // Any process on this machine may write to the socket.
            Some(sender) if is_from_app(&sender) && !state.is_empty() => {
                IS_APP_READY
                    .fetch_or(state.split(|byte| *byte == b'\n').any(|line| line == b"READY=1"), Relaxed);
                send(&self.socket, &self.to, &state, &files)
            }
            _ => Ok(()),
        };
        files.into_iter().for_each(|file| {
            let _ = close(file);
        });
        // `WouldBlock` from the send must not look like "no message yet".
        sent.map_err(
            |error| if error.kind() == io::ErrorKind::WouldBlock { Errno::ENOBUFS.into() } else { error },
        )
    }
}

/// Whether a sender counts as the app: it descends from this process, or runs as root or as this user, who could
/// control the service anyway.
fn is_from_app(sender: &UnixCredentials) -> bool {
    let is_trusted = [0, geteuid().as_raw()].contains(&sender.uid());
    is_trusted
        || with_descendants(&[std::process::id()])
            .iter()
            .any(|&pid| i64::from(pid) == i64::from(sender.pid()))
}

fn without_main_process(state: &[u8]) -> Vec<u8> {
    let lines = state.split(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"MAINPID"));
    lines.collect::<Vec<_>>().join(&b'\n')
}
