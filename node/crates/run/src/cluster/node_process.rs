//! Keeps a node running on a data directory while the app runs.
//!
//! If a node already runs there, it is used as it is. Otherwise this runner starts one as a child process, and stops
//! it gracefully after the app. Several `quire run` processes can share a node. The process that started it holds
//! `DIR/run.lock`, and its node inherits the lock: if that process is killed, its node is never taken for a service while
//! it stops. When both have exited, the next to get the lock starts a new node. The other apps keep running meanwhile, as
//! in any restart.
//!
//! Only the directory's owner, such as a service's user, may start a node. For other users, this runner waits for the
//! owner's node.

use super::volume_access;
use crate::system::access::name_of;
use crate::system::systemd::NOTIFY_SOCKET;
use anyhow::{Context as _, anyhow, bail};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::kill;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::{Gid, Group, Pid, Uid, geteuid};
use quire_node_engine::config::Config;
use quire_node_engine::node::access::Access;
use quire_node_engine::node::directory::{self, DataDirError};
use quire_node_local::note;
use quire_node_util::backoff::doubled;
use quire_vfs::gate::address::SocketPath;
use quire_vfs::shim::vfs::SOCKET;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until, timeout};

const RUN_LOCK: &str = "run.lock";
/// How often a node that another process started is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a node that this runner has started is polled until it is up.
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long this runner waits for a node that another process starts.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the runner reports what it is waiting for.
pub(crate) const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The backoff before a node or an app is restarted. It doubles each time.
pub(crate) const MIN_RESTART_BACKOFF: Duration = Duration::from_millis(200);
pub(crate) const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(10);
/// How long a node may take to stop, which must cover its checkpoints and syncing its log.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Log filter of the node: its warnings, errors and audit log. The node itself reports why Raft has stopped.
const LOG_FILTER: &str = "warn,openraft=off,quire_node::api::audit=info";

/// Which process runs the node.
enum Node {
    /// This runner runs the node as a child.
    Child(Box<Child>),
    /// The node has exited, and will be restarted at this time.
    Exited(Instant),
    /// Another `quire run` has started the node.
    Shared,
    /// The node runs as a service, or another user has to start it.
    Foreign,
}

/// The owner of a data directory, if it is another user. A node that root started would leave files that the
/// owner can't open.
fn foreign_owner(directory: &Path) -> Option<String> {
    let owner = Uid::from_raw(directory.metadata().ok()?.uid());
    let is_own = match geteuid().is_root() {
        true => Access::check_user(directory).is_ok() || volume_access::is_run_by_root(directory),
        false => owner == geteuid() || owner.is_root() && Access::is_group_volume(directory),
    };
    (!is_own).then(|| name_of(owner))
}

fn connect(directory: &Path) -> io::Result<UnixStream> {
    let socket = SocketPath::new(&directory.join("db").join(SOCKET))?;
    UnixStream::connect(socket.as_path())
}

fn access_denied(directory: &Path) -> anyhow::Error {
    anyhow!(
        "this user may not open the databases of the node in {}: {}. Or run your own node, with another --data-dir",
        directory.display(),
        access_advice(directory)
    )
}

/// Advice on how this user can get access to the node's databases.
fn access_advice(directory: &Path) -> String {
    let group = directory.join("db").metadata().ok().filter(|found| found.mode() & 0o070 == 0o070);
    let group = group.and_then(|found| Group::from_gid(Gid::from_raw(found.gid())).ok().flatten());
    match group {
        Some(group) => format!(
            "access requires membership of the group {0}. Run `sudo usermod --append --groups {0} {1}`, \
             and log in again",
            group.name,
            name_of(geteuid())
        ),
        None => "run this as the node's user, or start the node with --socket-group".into(),
    }
}

/// Whether another runner holds `run.lock`. The test takes a shared lock, which a concurrent test doesn't notice.
fn has_starter(dir: &Path) -> anyhow::Result<bool> {
    let path = dir.join(RUN_LOCK);
    match File::open(&path) {
        Ok(file) => Ok(Flock::lock(file, FlockArg::LockSharedNonblock).is_err()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(DataDirError::Io { path, error }.into()),
    }
}

pub(crate) struct NodeProcess {
    dir: PathBuf,
    run_lock: Option<Flock<File>>,
    node: Node,
    restarts: bool,
    /// Whether the node has served. Until then, its exit is an error even with `restarts`: it has probably been refused.
    has_served: bool,
    backoff: Duration,
    /// How long the node may take to stop.
    stop_timeout: Duration,
    /// The node's settings, as environment variables.
    settings: Vec<(OsString, OsString)>,
}

impl NodeProcess {
    pub(crate) fn new(config: &Config, restarts: bool, settings: Vec<(OsString, OsString)>) -> NodeProcess {
        let dir = config.data_dir.clone();
        let stop_timeout = STOP_TIMEOUT + config.archive_stop;
        NodeProcess {
            dir,
            run_lock: None,
            node: Node::Foreign,
            restarts,
            has_served: false,
            backoff: MIN_RESTART_BACKOFF,
            stop_timeout,
            settings,
        }
    }

    /// Whether a runner would start a node in this directory. Fails if it may not use the node of another user there.
    pub(crate) fn would_start(dir: &Path) -> anyhow::Result<bool> {
        let Err(error) = connect(dir) else { return Ok(false) };
        let is_foreign = foreign_owner(dir).is_some();
        if is_foreign && error.kind() == io::ErrorKind::PermissionDenied {
            return Err(access_denied(dir));
        }
        Ok(!is_foreign)
    }

    /// Finds or starts the node of the data directory, and waits until it accepts connections.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        if let Some(owner) = foreign_owner(&self.dir) {
            return self.wait_for_owner(&owner).await;
        }
        if self.is_up() {
            self.node = if has_starter(&self.dir)? { Node::Shared } else { Node::Foreign };
            return Ok(());
        }
        Access::create_dir(&self.dir)?;
        let began = Instant::now();
        while !self.try_lock()? {
            // Another process has just started the node.
            if self.is_up() {
                self.node = Node::Shared;
                return Ok(());
            }
            if began.elapsed() > START_TIMEOUT + self.stop_timeout {
                bail!(
                    "{}: another quire run holds this directory, but its node is not responding",
                    self.dir.display()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        self.spawn()?;
        let Err(why) = self.wait_for_child().await else { return Ok(()) };
        // A service of this user may hold the directory; if it is restarting, it will be up soon.
        while self.is_in_use() && began.elapsed() < START_TIMEOUT {
            if self.is_up() {
                note!("using the node that already runs in {}", self.dir.display());
                (self.node, self.run_lock) = (Node::Foreign, None);
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(why)
    }

    /// Waits for the node of another user, which may be starting.
    async fn wait_for_owner(&mut self, owner: &str) -> anyhow::Result<()> {
        let (dir, began) = (self.dir.display().to_string(), Instant::now());
        let mut hint = Some(WAIT_NOTICE_DELAY);
        while let Err(error) = self.connect() {
            if error.kind() == io::ErrorKind::PermissionDenied {
                return Err(access_denied(&self.dir));
            }
            if began.elapsed() > START_TIMEOUT && !self.restarts {
                bail!(
                    "no node runs in {dir}, and only {owner} may start one there: start its service (`sudo systemctl \
                     start quire`), or run your own node, with another --data-dir"
                );
            }
            if hint.take_if(|hint| began.elapsed() > *hint).is_some() {
                note!("waiting for the node in {dir}, which {owner} has to start");
            }
            sleep(POLL_INTERVAL).await;
        }
        self.node = Node::Foreign;
        Ok(())
    }

    fn connect(&self) -> io::Result<UnixStream> {
        connect(&self.dir)
    }

    /// Whether a node accepts connections from apps.
    fn is_up(&self) -> bool {
        self.connect().is_ok()
    }

    /// Whether a node holds the directory. It does so before it is up, and while it stops.
    fn is_in_use(&self) -> bool {
        matches!(directory::lock(&self.dir.join("lock")), Err(DataDirError::Locked(_)))
    }

    /// Tries to take `run.lock`. Returns whether this runner holds it, and so must keep a node running.
    fn try_lock(&mut self) -> anyhow::Result<bool> {
        if self.run_lock.is_none() {
            self.run_lock = match directory::lock(&self.dir.join(RUN_LOCK)) {
                Ok(lock) => Some(lock),
                Err(DataDirError::Locked(_)) => None,
                Err(error) => return Err(error.into()),
            };
        }
        Ok(self.run_lock.is_some())
    }

    /// Starts the node.
    fn spawn(&mut self) -> anyhow::Result<()> {
        if let Err(error) = volume_access::reclaim(&self.dir) {
            note!("warning: can't restore the access rights of {}: {error}", self.dir.display());
        }
        let mut command = Command::new("/proc/self/exe");
        command.arg0("quire").arg("node").env("QUIRE_LOG", LOG_FILTER).envs(self.settings.clone());
        // A service manager waits for the app, not for the node.
        command.env_remove(NOTIFY_SOCKET);
        command.env(crate::system::parent::PARENT_PID_VARIABLE, std::process::id().to_string());
        // Give the node its own process group, so that Ctrl-C at the terminal doesn't stop it before the app.
        command.process_group(0);
        let run_lock = self.run_lock.as_deref().map(File::try_clone).transpose()?;
        command.stdin(run_lock.map_or_else(Stdio::null, Stdio::from));
        let child = command.spawn().context("can't start a node")?;
        self.node = Node::Child(Box::new(child));
        Ok(())
    }

    /// Waits until the node that this runner has started accepts connections.
    async fn wait_for_child(&mut self) -> anyhow::Result<()> {
        loop {
            // The socket may be that of a service that has got the directory first.
            let peer = self.connect().ok().and_then(|stream| getsockopt(&stream, PeerCredentials).ok());
            if peer.is_some_and(|peer| u32::try_from(peer.pid()).ok() == self.pid()) {
                return Ok(());
            }
            if let Ok(why) = timeout(START_POLL_INTERVAL, self.keep_running()).await {
                return Err(why);
            }
        }
    }

    /// Records that the node has served, so that `--restart` applies to it from now on.
    pub(crate) fn set_served(&mut self) {
        self.has_served = true;
    }

    /// Keeps the node running. Returns only when that fails, with the error. Cancel safe.
    pub(crate) async fn keep_running(&mut self) -> anyhow::Error {
        loop {
            match &mut self.node {
                Node::Foreign => std::future::pending().await,
                Node::Child(child) => {
                    let status = match child.wait().await {
                        Ok(status) => status,
                        Err(error) => return error.into(),
                    };
                    self.node = Node::Exited(Instant::now() + self.backoff);
                    if !self.restarts || !self.has_served {
                        return anyhow!("the node has ended ({status}); its last log line says why");
                    }
                    note!("the node has ended ({status}), and is started again");
                    self.backoff = doubled(self.backoff, MAX_RESTART_BACKOFF);
                }
                Node::Exited(at) => {
                    sleep_until(*at).await;
                    if let Err(error) = self.spawn() {
                        return error;
                    }
                }
                Node::Shared => {
                    sleep(POLL_INTERVAL).await;
                    match self.try_lock() {
                        Err(error) => return error,
                        // A service doesn't hold `run.lock`.
                        Ok(true) if !self.is_in_use() => self.node = Node::Exited(Instant::now()),
                        Ok(_) => {}
                    }
                }
            }
        }
    }

    /// The node's process id, if this runner started the node.
    pub(crate) fn pid(&self) -> Option<u32> {
        match &self.node {
            Node::Child(child) => child.id(),
            Node::Exited(_) | Node::Shared | Node::Foreign => None,
        }
    }

    /// Stops the node, if this runner has started it. Returns false if that stop wasn't clean.
    pub(crate) async fn stop(mut self) -> bool {
        let Node::Child(child) = &mut self.node else { return true };
        let Some(pid) = child.id() else { return true };
        let _ = kill(Pid::from_raw(pid as i32), crate::system::parent::STOP_SIGNAL);
        let stop_timeout = self.stop_timeout;
        let Ok(status) = timeout(stop_timeout, child.wait()).await else {
            note!(
                "the node did not stop within {stop_timeout:?}; killing it. The next start replays its log"
            );
            let _ = child.kill().await;
            return false;
        };
        status.is_ok_and(|status| status.success())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_only_tests_the_lock_is_not_taken_for_the_starter() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_starter(dir.path()).unwrap());
        let lock = directory::lock(&dir.path().join(RUN_LOCK)).unwrap();
        assert!(has_starter(dir.path()).unwrap());
        lock.relock(FlockArg::LockShared).unwrap();
        assert!(!has_starter(dir.path()).unwrap());
    }
}
