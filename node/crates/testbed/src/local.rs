//! A cluster of node processes on loopback, for the demo, the benchmark and the tests. Dropping it kills the
//! nodes.

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs_core::{FromRead as _, LoadAverage};
use quire_node_client::Client;
use quire_node_run::system::extension::{self, NAME};
use quire_node_run::system::libc;
use quire_raft::ClusterKey;
use quire_raft::quorum::majority_of;
use serde_json::Value;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The upper bound of [`scaled_timeout`].
pub const MAX_SCALED_TIMEOUT: Duration = Duration::from_secs(600);

/// A timeout for a wait that begins now. It grows with the load of the machine.
pub fn scaled_timeout() -> Duration {
    let load = LoadAverage::from_file("/proc/loadavg").map_or(0.0, |load| f64::from(load.one));
    timeout_for_load(load / std::thread::available_parallelism().map_or(1, usize::from) as f64)
}

/// 40 s times the load average per CPU, and at least two minutes.
fn timeout_for_load(load: f64) -> Duration {
    Duration::from_secs(((40.0 * load) as u64).max(120)).min(MAX_SCALED_TIMEOUT)
}

/// Polls until `check` returns a value or an error. Returns `None` after `timeout`. Long waits poll less often,
/// which leaves the CPUs to the nodes.
pub fn poll<T>(
    timeout: Duration,
    mut check: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let began = Instant::now();
    loop {
        let value = check()?;
        if value.is_some() || began.elapsed() >= timeout {
            return Ok(value);
        }
        sleep((began.elapsed() / 4).clamp(Duration::from_millis(10), Duration::from_millis(100)));
    }
}

/// One node's process, running or not.
#[derive(Debug)]
pub struct LocalNode {
    /// The node's id.
    pub id: u64,
    /// The node's data directory.
    pub dir: PathBuf,
    /// The node's HTTP address.
    pub http: String,
    /// The node's Raft address.
    pub raft: String,
    /// Path of the `quire` program.
    pub program: PathBuf,
    /// Additional command-line flags.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    child: Option<Child>,
}

/// The nodes of one cluster.
#[derive(Debug)]
pub struct LocalCluster {
    program: PathBuf,
    dir: PathBuf,
    ip: IpAddr,
    next_id: u64,
    /// The nodes, in order of their ids from 1.
    pub nodes: Vec<LocalNode>,
}

/// The loadable extension: at the given path, else beside the running program, else as embedded in it.
pub fn find_extension(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(path) = named {
        return path.canonicalize().with_context(|| path.display().to_string());
    }
    let program = std::env::current_exe()?;
    let program_dir = program.parent().unwrap_or(Path::new("."));
    let candidates = [
        program_dir.join(NAME),
        program_dir.join("deps").join(NAME),
        program_dir.join("../lib/quire").join(NAME),
    ];
    // Use the newest file, as cargo leaves files of earlier builds behind.
    let built = candidates
        .into_iter()
        .filter_map(|candidate| Some((candidate.metadata().ok()?.modified().ok()?, candidate)));
    built
        .max()
        .map_or_else(|| extension::unpack(None, libc::of_this_machine()), |(_, candidate)| Ok(candidate))
}

impl LocalNode {
    /// The path of the node's file for database `name`.
    pub fn database(&self, name: &str) -> PathBuf {
        self.dir.join("db").join(format!("{name}.db"))
    }

    /// A client for the node's HTTP API.
    pub fn client(&self) -> Client {
        Client::new(&self.http)
    }

    /// Whether the node's process is running.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// The node's process id.
    pub fn pid(&self) -> Option<Pid> {
        self.child.as_ref().map(|child| Pid::from_raw(child.id() as i32))
    }

    /// Sends a signal to the node's process.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = self.pid().with_context(|| format!("node {} is not running", self.id))?;
        Ok(kill(pid, signal)?)
    }

    /// The contents of the node's log file.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.with_extension("log")
    }

    /// The `store` section of the node's `/status`; null if the node is unreachable.
    pub fn store(&self) -> Value {
        let status = self.child.as_ref().and_then(|_| self.client().get("/status").ok());
        status.map(|mut status| status["store"].take()).unwrap_or_default()
    }

    /// The status of database `name` on this node; null if the node has no such database, or is unreachable.
    pub fn database_status(&self, name: &str) -> Value {
        let mut store = self.store();
        let databases = store["databases"].as_array_mut();
        databases.into_iter().flatten().find(|db| db["name"] == name).map(Value::take).unwrap_or_default()
    }

    /// The id of the leader that this node knows.
    pub fn leader(&self) -> Option<u64> {
        self.store()["leader"]["node_id"].as_str()?.parse().ok()
    }

    /// The ids of the voters in order, as this node knows them; `None` if it is unreachable.
    pub fn voters(&self) -> Option<Vec<u64>> {
        let store = self.store();
        let nodes = store["nodes"].as_array()?.iter().filter(|n| n["suffrage"] == "voter");
        nodes.map(|n| n["id"].as_str()?.parse().ok()).collect()
    }
}

impl LocalCluster {
    /// Prepares `count` nodes under `dir`, run by `program`; none is started.
    pub fn new(program: &Path, dir: &Path, count: u64) -> anyhow::Result<LocalCluster> {
        LocalCluster::on(Ipv4Addr::LOCALHOST.into(), program, dir, count)
    }

    /// Like `new`, on another loopback address, so that no other program or outgoing connection takes the port
    /// of a stopped node.
    pub fn on(ip: IpAddr, program: &Path, dir: &Path, count: u64) -> anyhow::Result<LocalCluster> {
        std::fs::create_dir_all(dir)?;
        ClusterKey::generate(dir.join("cluster.key"))?;
        let (program, dir) = (program.to_owned(), dir.to_owned());
        let mut cluster = LocalCluster { program, dir, ip, next_id: 1, nodes: Vec::new() };
        for _ in 0..count {
            cluster.add()?;
        }
        Ok(cluster)
    }

    /// Prepares one more node and returns its id.
    pub fn add(&mut self) -> anyhow::Result<u64> {
        let id = self.next_id;
        self.next_id += 1;
        let (http, raft) = self.unused_ports()?;
        let dir = self.dir.join(format!("node{id}"));
        let program = self.program.clone();
        let (flags, env) = (Vec::new(), Vec::new());
        self.nodes.push(LocalNode { id, dir, http, raft, program, flags, env, child: None });
        Ok(id)
    }

    /// Starts all nodes and waits until all are voters.
    pub fn start(&mut self) -> anyhow::Result<()> {
        self.start_by(LocalCluster::start_node)
    }

    /// Like `start`, but starts each node with `start_node`.
    pub fn start_by(
        &mut self,
        start_node: impl Fn(&mut LocalCluster, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let ids = self.ids();
        for id in &ids {
            start_node(self, *id)?;
            if *id == ids[0] {
                self.wait_leader()?;
            }
        }
        self.wait_voters(&ids)
    }

    /// The ids of all nodes, in order.
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// Waits until all running nodes see exactly these voters.
    pub fn wait_voters(&self, ids: &[u64]) -> anyhow::Result<()> {
        self.wait(&format!("{ids:?} to vote"), scaled_timeout(), |cluster| {
            let mut running = cluster.nodes.iter().filter(|node| node.is_running());
            running.all(|node| node.voters().is_some_and(|voters| voters == ids))
        })
    }

    /// Unused addresses for HTTP and Raft. The kernel may assign the same port twice before a node binds it.
    pub fn unused_ports(&self) -> anyhow::Result<(String, String)> {
        loop {
            let http = TcpListener::bind((self.ip, 0))?.local_addr()?.to_string();
            let raft = UdpSocket::bind((self.ip, 0))?.local_addr()?.to_string();
            if self.nodes.iter().all(|node| node.http != http && node.raft != raft) {
                return Ok((http, raft));
            }
        }
    }

    /// Starts or restarts a node. Each node but the first joins the first one.
    pub fn start_node(&mut self, id: u64) -> anyhow::Result<()> {
        let join = self.nodes[0].raft.clone();
        let key = self.dir.join("cluster.key");
        let node = self.node_mut(id)?;
        std::fs::create_dir_all(&node.dir)?;
        let log = File::options().create(true).append(true).open(node.log_path())?;
        let mut command = Command::new(&node.program);
        command.arg("node").arg("--data-dir").arg(&node.dir).arg("--node-id").arg(id.to_string());
        command.args(["--http-addr", &node.http, "--raft-addr", &node.raft]);
        command.arg("--cluster-key").arg(key).args(&node.flags);
        if id != 1 {
            command.args(["--join", &join]);
        }
        command.envs(node.env.iter().map(|(k, v)| (k, v))).env("NO_COLOR", "1");
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        node.child = Some(command.spawn().with_context(|| format!("can't run {}", node.program.display()))?);
        Ok(())
    }

    /// A node by its id.
    pub fn node(&self, id: u64) -> anyhow::Result<&LocalNode> {
        self.nodes.iter().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    /// A node by its id.
    pub fn node_mut(&mut self, id: u64) -> anyhow::Result<&mut LocalNode> {
        self.nodes.iter_mut().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        self.end(id, Signal::SIGKILL).map(drop)
    }

    /// Stops a node with SIGTERM and waits for it to exit.
    pub fn stop(&mut self, id: u64) -> anyhow::Result<ExitStatus> {
        self.end(id, Signal::SIGTERM)
    }

    fn end(&mut self, id: u64, signal: Signal) -> anyhow::Result<ExitStatus> {
        let node = self.node_mut(id)?;
        node.signal(signal)?;
        let mut child = node.child.take().with_context(|| format!("node {id} is not running"))?;
        Ok(child.wait()?)
    }

    /// Waits for a node's process to exit by itself.
    pub fn wait_exit(&mut self, id: u64, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let node = self.node_mut(id)?;
        let child = node.child.as_mut().with_context(|| format!("node {id} is not running"))?;
        let status = poll(timeout, || Ok(child.try_wait()?))?;
        let status = status.with_context(|| format!("node {id} still runs after {timeout:?}"))?;
        node.child = None;
        Ok(status)
    }

    /// Waits for a leader that accepts writes and that a majority of the running nodes recognise, and returns its id.
    pub fn wait_leader(&self) -> anyhow::Result<u64> {
        let mut leader_id = 0;
        self.wait("a leader", scaled_timeout(), |cluster| {
            let leads = |store: &Value| store["raft"]["state"] == "Leader" && store["ready"] == true;
            let leader = cluster.nodes.iter().find(|node| leads(&node.store()));
            let Some(leader) = leader else { return false };
            leader_id = leader.id;
            let agree = cluster.nodes.iter().filter(|node| node.leader() == Some(leader_id)).count();
            let running = cluster.nodes.iter().filter(|node| node.is_running()).count();
            agree >= majority_of(running)
        })?;
        Ok(leader_id)
    }

    /// Waits until all running nodes have applied what the leader has.
    pub fn wait_applied(&self, name: &str) -> anyhow::Result<()> {
        self.wait("all nodes to catch up", scaled_timeout(), |cluster| {
            let running = cluster.nodes.iter().filter(|node| node.is_running());
            let states: Vec<_> = running.map(|node| node.database_status(name)).collect();
            states.iter().all(|state| {
                state["queued"] == 0
                    && state["index"] == states[0]["index"]
                    && (state["unreadable"].is_null() || !state["fenced"].is_null())
            })
        })
    }

    /// Waits for a condition. On timeout, the error names `what`, and has the last lines of the nodes' logs.
    pub fn wait(
        &self,
        what: &str,
        timeout: Duration,
        mut condition: impl FnMut(&LocalCluster) -> bool,
    ) -> anyhow::Result<()> {
        poll(timeout, || Ok(condition(self).then_some(())))?
            .with_context(|| format!("waited {timeout:?} for {what}\n{}", self.logs(15)))
    }

    /// The last lines of all logs.
    pub fn logs(&self, lines: usize) -> String {
        let mut out = String::new();
        for node in &self.nodes {
            let log = node.log();
            let all: Vec<_> = log.lines().collect();
            out +=
                &format!("--- node {} ({})\n", node.id, if node.is_running() { "running" } else { "down" });
            for line in &all[all.len().saturating_sub(lines)..] {
                out += &format!("{line}\n");
            }
        }
        out
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_grows_with_the_load_within_bounds() {
        assert_eq!(
            [0.0, 3.0, 6.0, 1000.0, f64::NAN].map(|load| timeout_for_load(load).as_secs()),
            [120, 120, 240, 600, 120]
        );
    }
}
