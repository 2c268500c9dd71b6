//! The workers of `quire run --file`. Each is a `quire run --with`, as under systemd.
//!
//! All descendants of this runner count as the app's, and end with each of its instances. So the workers belong to a
//! manager process that is detached by a double fork. The two share a socket pair: when this runner's end closes, even
//! by SIGKILL, the manager stops the workers, and its own end closes once they have exited.

use super::signals::forward;
use crate::cluster::report::app_startup;
use crate::config::RunConfig;
use crate::system::parent::PARENT_PID_VARIABLE;
use crate::system::systemd::{self, NOTIFY_SOCKET};
use anyhow::{Context as _, ensure};
use nix::errno::Errno;
use nix::libc::SIGTERM;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, setsid};
use quire_node_local::note;
use std::io::{self, ErrorKind, Read as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio, exit};
use std::time::Duration;

/// How often the manager looks for a runner that has exited. Each restarts its own worker.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The `quire run` of a worker.
#[derive(Debug)]
pub struct WorkerCommand {
    /// Its arguments, without the node's directory.
    pub arguments: Vec<String>,
    /// The same, parsed.
    pub config: RunConfig,
}

/// This runner's end of the socket pair.
pub(crate) struct WorkerManager(UnixStream);

impl WorkerManager {
    /// Must be called before any thread starts.
    pub(crate) fn start(
        app: &str,
        workers: &[WorkerCommand],
        data_dir: &Path,
    ) -> anyhow::Result<WorkerManager> {
        let (own, managers) = UnixStream::pair()?;
        // SAFETY: the process has one thread.
        if let ForkResult::Parent { child } = unsafe { fork() }? {
            // There is no status if SIGCHLD is ignored.
            let is_started =
                matches!(waitpid(child, None), Ok(WaitStatus::Exited(_, 0)) | Err(Errno::ECHILD));
            ensure!(is_started, "can't start the workers");
            return Ok(WorkerManager(own));
        }
        drop(own);
        if let Err(error) = detach().and_then(|()| manage(app, workers, data_dir, &managers)) {
            note!("can't run the workers: {error:#}");
            exit(1);
        }
        exit(0)
    }

    /// Stops the workers, and waits for them.
    pub(crate) fn stop(mut self) -> io::Result<()> {
        self.0.shutdown(Shutdown::Write)?;
        self.0.read_to_end(&mut Vec::new()).map(drop)
    }
}

/// Returns in a child process that gets no signals from the terminal.
fn detach() -> anyhow::Result<()> {
    setsid()?;
    // SAFETY: the process has one thread.
    if unsafe { fork() }?.is_parent() {
        exit(0);
    }
    systemd::close_sockets();
    Ok(())
}

fn manage(app: &str, workers: &[WorkerCommand], data_dir: &Path, command: &UnixStream) -> anyhow::Result<()> {
    let quire = std::env::current_exe()?;
    command.set_read_timeout(Some(POLL_INTERVAL))?;
    // Until the node knows the app, a worker would report a wrong name.
    while app_startup(data_dir, app).is_none_or(|summary| summary.startup.is_none()) {
        if wait_closed(command)? {
            return Ok(());
        }
    }
    let start = |worker| spawn(&quire, worker, data_dir);
    let mut children = workers.iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
    while !wait_closed(command)? {
        for (worker, child) in workers.iter().zip(&mut children) {
            if let Some(status) = child.try_wait()? {
                let name = worker.config.given_name().unwrap_or_default();
                note!("the command of {name} has ended ({status}), and is started again");
                *child = start(worker)?;
            }
        }
    }
    children.iter().for_each(|child| forward(SIGTERM, child.id()));
    for child in &mut children {
        child.wait()?;
    }
    Ok(())
}

/// Returns whether the other end closes within the socket's timeout.
fn wait_closed(mut socket: &UnixStream) -> io::Result<bool> {
    match socket.read(&mut [0]) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(false),
        read => Ok(read? == 0),
    }
}

/// Starts a worker's command through [`crate::exec_app`], so that it ends with the manager.
fn spawn(quire: &Path, worker: &WorkerCommand, data_dir: &Path) -> anyhow::Result<Child> {
    let mut command = Command::new("/proc/self/exe");
    command
        .args(["exec-app", "--"])
        .arg(quire)
        .args(["run", "--data-dir"])
        .arg(data_dir)
        .args(&worker.arguments);
    command.env(PARENT_PID_VARIABLE, std::process::id().to_string()).stdin(Stdio::null());
    // These are for the app or its node, and the paths may be relative to another directory.
    for name in [NOTIFY_SOCKET, "QUIRE_JOIN_FILE", "QUIRE_CONFIG"] {
        command.env_remove(name);
    }
    if let Some(release) = super::deployment::PATH.as_ref().filter(|path| path.is_dir()) {
        command.current_dir(release);
    }
    command.spawn().context("can't start a worker")
}
