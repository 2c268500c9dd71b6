//! Clusters of real nodes, each in a directory of its own, and the check that all replicas are identical.

use crate::deadline::process_timeout;
use crate::hosts::{rows, uri};
use crate::http::request;
use crate::{programs, scaled_timeout};
use anyhow::ensure;
use nix::libc::SIGTERM;
use nix::sys::signal::Signal;
use quire_node::cli::host;
use quire_node::cli::local::{LocalCluster, LocalNode};
use quire_node::cli::verify::verify;
use rusqlite::Connection;
use serde_json::Value;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::ExitStatus;
use tempfile::TempDir;

/// Among a node's flags: keep the product's default timeouts, so that a silent leader is replaced within seconds. For
/// tests that kill or isolate a leader, or are about elections. A busy machine may cause further elections.
pub const QUICK_ELECTIONS: &str = "<quick-elections>";

/// Among a node's flags: don't checkpoint a database because it is idle or has doubled in size. For tests that need
/// commits to stay in the WAL, or must know which checkpoint comes next.
pub const NO_IDLE_CHECKPOINTS: &str = "--checkpoint-idle-s 0";

/// A node's arguments for these flags. One string may hold several, separated by spaces.
///
/// By default the leader stays and commits wait for it, however busy the machine is. [`QUICK_ELECTIONS`] or an explicit
/// election timeout turns that off. All other settings have the product's defaults.
fn node_args(flags: &[&str]) -> Vec<String> {
    let mut args: Vec<_> = flags.iter().flat_map(|flags| flags.split(' ')).collect();
    let mut defaults = Vec::new();
    if !args.contains(&QUICK_ELECTIONS) && !args.contains(&"--election-timeout-ms") {
        defaults.extend([
            ["--heartbeat-ms", "200"],
            ["--election-timeout-ms", "6000"],
            ["--commit-timeout-ms", "60000"],
        ]);
    }
    defaults.retain(|[flag, _]| !args.contains(flag));
    args.retain(|arg| *arg != QUICK_ELECTIONS);
    args.into_iter().chain(defaults.into_iter().flatten()).map(str::to_owned).collect()
}

/// Status queries and flags of a node's process.
pub trait NodeState {
    /// Its Raft status; null if it doesn't respond.
    fn raft(&self) -> Value;
    /// The status of its first database's change feed; null if it doesn't respond.
    fn feed(&self) -> Value;
    /// Whether it responds to status requests.
    fn is_responding(&self) -> bool;
    /// Whether it serves its databases.
    fn is_ready(&self) -> bool;
    /// Whether it is the leader.
    fn is_leader(&self) -> bool;
    /// Sets the further flags of its next start, with the defaults of [`TestCluster::prepare`].
    fn set_flags(&mut self, flags: &[&str]);
}

impl NodeState for LocalNode {
    fn raft(&self) -> Value {
        self.store()["raft"].take()
    }

    fn feed(&self) -> Value {
        self.store()["changes"]["databases"][0].clone()
    }

    fn is_responding(&self) -> bool {
        !self.store().is_null()
    }

    fn is_ready(&self) -> bool {
        self.store()["ready"] == true
    }

    fn is_leader(&self) -> bool {
        self.raft()["state"] == "Leader"
    }

    fn set_flags(&mut self, flags: &[&str]) {
        self.flags = node_args(flags);
    }
}

/// Changes of a cluster's members.
pub trait Members {
    /// Kills a node and forgets it; its id is not used again.
    fn forget(&mut self, id: u64) -> anyhow::Result<()>;
    /// Gives a node, which must not run, other addresses.
    fn readdress(&mut self, id: u64) -> anyhow::Result<()>;
}

impl Members for LocalCluster {
    fn forget(&mut self, id: u64) -> anyhow::Result<()> {
        if self.node(id)?.is_running() {
            self.kill(id)?;
        }
        self.nodes.retain(|node| node.id != id);
        Ok(())
    }

    fn readdress(&mut self, id: u64) -> anyhow::Result<()> {
        let (http, raft) = self.unused_ports()?;
        let node = self.node_mut(id)?;
        (node.http, node.raft) = (http, raft);
        Ok(())
    }
}

/// A cluster in a temporary directory. An operation that fails or takes longer than [`scaled_timeout`] fails the test.
///
/// Its actions return in a settled state. A test of the moments before that calls those of [`LocalCluster`].
#[derive(Debug)]
pub struct TestCluster {
    /// The nodes.
    pub cluster: LocalCluster,
    /// The parent of their data directories.
    pub dir: TempDir,
}

/// A loopback address that no other test uses.
pub fn unique_loopback_address() -> IpAddr {
    let random = RandomState::new().hash_one(std::process::id());
    let [a, b, c, ..] = random.to_le_bytes();
    Ipv4Addr::new(127, a | 1, b, c.clamp(1, 254)).into()
}

impl TestCluster {
    /// Prepares nodes without starting them. One string in `flags` may hold several flags. The timeouts are long
    /// enough that a busy machine causes no election, unless `flags` has [`QUICK_ELECTIONS`] or an election timeout.
    pub fn prepare(count: u64, flags: &[&str]) -> TestCluster {
        let dir = tempfile::Builder::new().prefix("quire-test-").tempdir().unwrap();
        let mut cluster =
            LocalCluster::on(unique_loopback_address(), &programs().quire, dir.path(), count).unwrap();
        cluster.nodes.iter_mut().for_each(|node| node.set_flags(flags));
        TestCluster { cluster, dir }
    }

    /// Starts such nodes, as [`TestCluster::start_all`] does.
    pub fn start(count: u64, flags: &[&str]) -> TestCluster {
        let mut test = TestCluster::prepare(count, flags);
        test.start_all();
        test
    }

    /// The same with `--pipeline on`, and waits until that applies to new connections.
    pub fn start_pipelined(count: u64, flags: &[&str]) -> TestCluster {
        let test = TestCluster::start(count, &[flags, &["--pipeline on"]].concat());
        test.wait_setting("pipeline", "on");
        test
    }

    /// A node.
    pub fn node(&self, id: u64) -> &LocalNode {
        self.cluster.node(id).unwrap()
    }

    /// A node.
    pub fn node_mut(&mut self, id: u64) -> &mut LocalNode {
        self.cluster.node_mut(id).unwrap()
    }

    /// Starts the prepared nodes. Returns once all vote, have finished joining, and have stored the names of their flags.
    pub fn start_all(&mut self) {
        self.cluster.start().unwrap();
        let nodes = &self.cluster.nodes;
        self.wait("all nodes to finish joining", || {
            nodes.iter().all(|node| node.store()["phase"] == "member")
        });
        if nodes.iter().flat_map(|node| &node.flags).any(|flag| flag == "--node-name") {
            self.wait_names_stored();
        }
    }

    /// Starts a node, for the first time or again. Returns once it listens, commands find it, and SIGTERM stops it
    /// cleanly; or once it has ended. It needn't have a leader.
    pub fn start_node(&mut self, id: u64) {
        self.cluster.start_node(id).unwrap();
        self.wait_started(id);
    }

    /// Starts a node that kills itself at the fault point, if one is given.
    pub fn start_with_fault(&mut self, id: u64, fault: Option<&str>) {
        self.node_mut(id).env = fault.map(|fault| ("QUIRE_FAULT".into(), fault.into())).into_iter().collect();
        self.start_node(id);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, id: u64) {
        self.cluster.kill(id).unwrap();
    }

    /// Stops a node with SIGTERM, and requires a clean shutdown.
    pub fn stop(&mut self, id: u64) {
        self.wait_started(id);
        self.node(id).signal(Signal::SIGTERM).unwrap();
        let status = self.cluster.wait_exit(id, process_timeout()).unwrap();
        assert!(status.success(), "node {id}: {status}\n{}", self.cluster.logs(15));
    }

    /// Waits until a node handles SIGTERM, which is the last step of its start, or has ended, or is at a breakpoint.
    fn wait_started(&self, id: u64) {
        let path = format!("/proc/{}/status", self.node(id).pid().expect("a running node"));
        self.wait(&format!("node {id} to start"), || {
            let status = std::fs::read_to_string(&path).unwrap();
            let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
            let caught = u64::from_str_radix(field("SigCgt:"), 16).unwrap();
            caught & (1 << (SIGTERM - 1)) != 0 || field("State:").starts_with(['Z', 'T'])
        });
    }

    /// Waits for a node to exit.
    pub fn wait_exit(&mut self, id: u64) -> ExitStatus {
        self.cluster.wait_exit(id, scaled_timeout()).unwrap()
    }

    /// Waits until a node has died at its fault point.
    pub fn wait_killed(&mut self, id: u64) {
        let status = self.wait_exit(id);
        assert!(crate::was_killed(status), "node {id}: {status}\n{}", self.cluster.logs(20));
    }

    /// Waits for a condition.
    pub fn wait(&self, what: &str, mut condition: impl FnMut() -> bool) {
        self.cluster.wait(what, scaled_timeout(), |_| condition()).unwrap();
    }

    /// Waits until all running nodes have applied what the leader has.
    pub fn wait_applied(&self, name: &str) {
        self.cluster.wait_applied(name).unwrap();
    }

    /// Waits until the running nodes have stored each other's names. If one stops before that, the others may call it by
    /// its id.
    pub fn wait_names_stored(&self) {
        let running = || self.cluster.nodes.iter().filter(|node| node.is_running());
        for node in running() {
            self.wait(&format!("node {} to store the others' names", node.id), || {
                let file = std::fs::read(node.dir.join("names")).unwrap_or_default();
                let names: Value = serde_json::from_slice(&file).unwrap_or_default();
                running().all(|other| other.id == node.id || names[other.id.to_string()].is_string())
            });
        }
    }

    /// Waits until all running nodes see exactly these voters.
    pub fn wait_voters(&self, ids: &[u64]) {
        self.cluster.wait_voters(ids).unwrap();
    }

    /// Waits until all nodes have this value of a cluster setting.
    pub fn wait_setting(&self, key: &str, value: &str) {
        let is_set = || self.cluster.nodes.iter().all(|node| node.store()["settings"][key] == value);
        self.wait(&format!("{key} to be {value}"), is_set);
    }

    /// The leader, once there is one.
    pub fn leader(&self) -> u64 {
        self.cluster.wait_leader().unwrap()
    }

    /// The running nodes that don't lead.
    pub fn followers(&self) -> Vec<u64> {
        self.roles().1
    }

    /// The leader, and the running nodes that don't lead.
    pub fn roles(&self) -> (u64, Vec<u64>) {
        let leader = self.leader();
        let others = self.cluster.nodes.iter().filter(|node| node.is_running() && node.id != leader);
        (leader, others.map(|node| node.id).collect())
    }

    /// Transfers leadership to `node`. Every node runs before and after.
    pub fn make_leader(&self, node: u64) {
        self.wait(&format!("node {node} to lead"), || {
            let leader = self.leader();
            // The leader refuses this while the voter is unresponsive.
            let body = format!(r#"{{"id":"{node}"}}"#);
            leader == node || {
                let _ = request(&self.node(leader).http, "POST", "/leader?wait", &[], body.as_bytes());
                false
            }
        });
    }

    /// Opens a database on a node, as an app that waits for its turn.
    pub fn open(&self, node: u64, name: &str) -> Connection {
        let connection = host::open(Some(&programs().extension), &uri(&self.node(node).database(name)));
        let connection = connection.unwrap();
        connection.busy_timeout(scaled_timeout()).unwrap();
        connection
    }

    /// Asserts that stock SQLite gets the same results on all nodes, and that the files are intact and identical.
    pub fn assert_identical(&self, name: &str, queries: &[&str]) {
        self.wait_applied(name);
        for query in queries {
            let mut found = self.cluster.nodes.iter().map(|node| rows(&node.database(name), query));
            let first = found.next();
            assert!(found.all(|other| Some(other) == first), "{query} of {name} differs between nodes");
        }
        verify_identical(&self.cluster, &[name]).unwrap();
    }
}

/// Verifies that these databases are identical on all nodes, which must be running, and that their files are intact.
pub fn verify_identical(cluster: &LocalCluster, databases: &[&str]) -> anyhow::Result<()> {
    for name in databases {
        cluster.wait_applied(name)?;
    }
    let leader = cluster.wait_leader()?;
    let report = verify(&cluster.node(leader)?.http, true, false, scaled_timeout())?;
    ensure!(report.identical, "{databases:?}: {report:#?}\n{}", cluster.logs(30));
    for name in databases {
        ensure!(report.databases.contains_key(*name), "there is no {name}: {report:#?}");
        for node in &cluster.nodes {
            let integrity = rows(&node.database(name), "PRAGMA integrity_check");
            ensure!(integrity == ["ok"], "{name} on node {}: {integrity:?}", node.id);
        }
    }
    Ok(())
}

/// Creates a database with these tables, and waits until all nodes have it. `main` already exists.
pub fn create(cluster: &LocalCluster, name: &str, tables: &Value) -> anyhow::Result<()> {
    let leader = &cluster.node(cluster.wait_leader()?)?.http;
    let requests = [
        (format!("/db/create?db={name}"), String::new()),
        (format!("/db/execute?db={name}&transaction"), tables.to_string()),
    ];
    for (path, body) in &requests[usize::from(name == "main")..] {
        let response = request(leader, "POST", path, &[], body.as_bytes())?;
        ensure!(response.is_done(), "{path}: {response:?}");
    }
    cluster.wait_applied(name)
}

/// Writes the key of another cluster.
pub fn write_other_key(path: &Path) {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path).unwrap();
    file.write_all(&[0x51; 32]).unwrap();
}
