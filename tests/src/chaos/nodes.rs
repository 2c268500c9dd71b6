//! The nodes of a run. Each is a `quire` process, in its own network namespace where possible, with a disk and a
//! clock that accept faults.

use super::clients::Endpoint;
use super::disk::{self, Disk};
use super::links::Link;
use super::net::{HARNESS, Network};
use super::store::Store;
use crate::cluster::{Members as _, NodeState as _, unique_loopback_address, verify_identical};
use crate::hosts::skip;
use crate::http::{self, Response};
use crate::{poll, retry, scaled_timeout};
use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use quire_node::cli::local::{LocalCluster, LocalNode};
use quire_node::cli::verify::verify;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How often a flapping link changes state.
const FLAP_INTERVAL: Duration = Duration::from_millis(150);

/// Small sizes make checkpoints, purges and snapshots happen within a step. With short timeouts and a fast scrub, the
/// cluster recovers before the next one.
const FLAGS: &str = "--log-segment-mib 1 --checkpoint-mib 1 --log-retain-mib 1 --commit-timeout-ms 5000 \
                     --catch-up-ms 5000 --scrub-rate-mib 64 --changes main,idle";

/// Configurations, selected by the seed: the part size in KiB, and further flags. With the smallest size, many of the
/// clients' transactions are split into parts, too.
const VARIANTS: [(u64, &[&str]); 4] =
    [(256, &[]), (8, &[]), (64, &["--election-timeout-ms", "1000"]), (64, &["--pipeline", "on"])];

/// A seed that selects `--pipeline on`.
pub const PIPELINED_SEED: u64 = 3;

/// The nodes.
#[derive(Debug)]
pub struct Nodes {
    /// Their processes.
    pub cluster: LocalCluster,
    /// Their network, unless they are on loopback.
    pub network: Option<Network>,
    /// The `quire` that new nodes run.
    pub program: PathBuf,
    disks: BTreeMap<u64, Disk>,
    dir: PathBuf,
    shim: Option<PathBuf>,
    part_kib: u64,
    variant: &'static [&'static str],
    /// Additional flags and environment variables for all nodes.
    flags: Vec<String>,
    environment: Vec<(String, String)>,
    /// Whether a writer loses its turn after 3 s. If not, a stopped app keeps it through a step, as by default.
    pub has_lease_timeout: bool,
    /// Nodes that have exited and are to be restarted.
    pub down: BTreeSet<u64>,
    /// Nodes that were sent SIGSTOP.
    pub paused: BTreeSet<u64>,
    /// Nodes that were sent SIGTERM and have not exited yet.
    pub stopping: BTreeSet<u64>,
    /// For each node, the time until which a disk fault excuses an exit.
    exit_allowed_until: BTreeMap<u64, Instant>,
    /// How many operations of each disk have failed.
    failed: BTreeMap<u64, u64>,
    /// The violations found so far.
    pub violations: Vec<String>,
}

impl Nodes {
    /// Sets up the fault library and the network, without nodes. The calling thread enters the network.
    pub fn prepare(dir: &Path, seed: u64) -> anyhow::Result<Nodes> {
        let shim = match disk::prepare(dir) {
            Ok(library) => Some(library),
            Err(why) => {
                skip(&format!("faults of disk and clock: {why}"));
                None
            }
        };
        let network = match Network::start(seed) {
            Ok(network) => Some(network),
            Err(why) => {
                skip(&format!("faults of the network, which need root and /dev/net/tun: {why}"));
                None
            }
        };
        let program = &crate::programs().quire;
        // A namespace has its own loopback interface, so ports can't collide.
        let ip = if network.is_some() { Ipv4Addr::LOCALHOST.into() } else { unique_loopback_address() };
        let cluster = LocalCluster::on(ip, program, dir, 0)?;
        let (part_kib, variant) = VARIANTS[(seed % VARIANTS.len() as u64) as usize];
        Ok(Nodes {
            cluster,
            network,
            program: program.clone(),
            disks: BTreeMap::new(),
            dir: dir.to_owned(),
            shim,
            part_kib,
            variant,
            flags: Vec::new(),
            has_lease_timeout: true,
            environment: Vec::new(),
            down: BTreeSet::new(),
            paused: BTreeSet::new(),
            stopping: BTreeSet::new(),
            exit_allowed_until: BTreeMap::new(),
            failed: BTreeMap::new(),
            violations: Vec::new(),
        })
    }

    /// All nodes archive to this store from now on.
    pub fn archive_to(&mut self, store: &Store) {
        self.flags = vec!["--archive".into(), store.url()];
        self.environment = store.environment();
    }

    /// The same, with that store as their witness.
    pub fn use_witness(&mut self, store: &Store) {
        self.archive_to(store);
        self.flags.push("--witness".into());
    }

    /// Keeps a busy machine from causing elections among the nodes that are added from now on.
    pub fn slow_elections(&mut self) {
        self.variant = &["--election-timeout-ms", "3000"];
    }

    /// Starts `count` nodes, and waits until all are voters.
    pub fn start_all(&mut self, count: u64) -> anyhow::Result<()> {
        for _ in 0..count {
            self.add(&[])?;
        }
        Network::start_all(self.network.as_ref(), &mut self.cluster)
    }

    /// Prepares another node and returns its id.
    pub fn add(&mut self, flags: &[&str]) -> anyhow::Result<u64> {
        let id = self.cluster.add()?;
        let disk = Disk::create(self.dir.join(format!("control{id}")))?;
        let node = self.cluster.node_mut(id)?;
        node.program.clone_from(&self.program);
        let flags = FLAGS.split_whitespace().chain(self.variant.iter().chain(flags).copied());
        node.flags = flags.map(str::to_owned).chain(self.flags.iter().cloned()).collect();
        if !node.flags.iter().any(|flag| flag == "--node-name") {
            node.flags.extend(["--node-name".into(), format!("node{id}")]);
        }
        node.flags.extend(["--part-kib".into(), self.part_kib.to_string()]);
        if self.has_lease_timeout {
            node.flags.extend(["--lease-timeout-ms".into(), "3000".into()]);
        }
        if let Some(shim) = &self.shim {
            node.env = disk.environment(shim, &node.dir);
        }
        node.env.extend(self.environment.iter().cloned());
        self.disks.insert(id, disk);
        if let Some(network) = &mut self.network {
            network.attach(node)?;
        }
        Ok(id)
    }

    /// Kills a node, and removes its files and state.
    pub fn forget(&mut self, id: u64) -> anyhow::Result<()> {
        let dir = self.cluster.node(id)?.dir.clone();
        self.cluster.forget(id)?;
        self.down.remove(&id);
        self.paused.remove(&id);
        self.stopping.remove(&id);
        self.exit_allowed_until.remove(&id);
        self.disks.remove(&id);
        // Keep its namespace, so that its kernel can still reset the clients' connections.
        std::fs::remove_dir_all(&dir)?;
        let backup = Nodes::backup_dir(&dir);
        if backup.exists() {
            std::fs::remove_dir_all(backup)?;
        }
        Ok(())
    }

    /// Gives new nodes the key that a member has now.
    pub fn share_key(&self, id: u64) -> anyhow::Result<()> {
        let new = self.dir.join("cluster.key.new");
        std::fs::copy(self.cluster.node(id)?.dir.join("cluster.key"), &new)?;
        Ok(std::fs::rename(new, self.dir.join("cluster.key"))?)
    }

    /// The path of a node directory's backup.
    pub fn backup_dir(dir: &Path) -> PathBuf {
        dir.with_extension("copy")
    }

    /// The size of a large transaction's parts.
    pub fn part_bytes(&self) -> u64 {
        self.part_kib << 10
    }

    /// Starts a node, again or for the first time.
    pub fn start(&mut self, id: u64) -> anyhow::Result<()> {
        Network::start_node(self.network.as_ref(), &mut self.cluster, id)?;
        self.down.remove(&id);
        Ok(())
    }

    /// Kills a node, if it runs.
    pub fn kill(&mut self, id: u64) -> anyhow::Result<bool> {
        if !self.cluster.node(id)?.is_running() {
            return Ok(false);
        }
        self.cluster.kill(id)?;
        self.down.insert(id);
        self.paused.remove(&id);
        self.stopping.remove(&id);
        Ok(true)
    }

    /// The ids of the nodes that are not down, paused or stopping.
    pub fn up(&self) -> Vec<u64> {
        let not_up = [&self.down, &self.paused, &self.stopping];
        let up = |id: &u64| not_up.iter().all(|ids| !ids.contains(id));
        self.cluster.ids().into_iter().filter(up).collect()
    }

    /// A node's disk, unless there is no way to make it fail.
    pub fn disk(&self, id: u64) -> Option<&Disk> {
        self.shim.as_ref()?;
        self.disks.get(&id)
    }

    /// Allows a node to exit because of a disk fault, for `duration` from now.
    pub fn allow_exit(&mut self, id: u64, duration: Duration) {
        self.exit_allowed_until.insert(id, Instant::now() + duration);
    }

    /// Sends SIGTERM to a node. `Nodes::reap` collects its exit.
    pub fn stop(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.node(id)?.signal(Signal::SIGTERM)?;
        self.stopping.insert(id);
        Ok(())
    }

    /// Stops a node with SIGKILL or SIGTERM, and waits for it to exit.
    pub fn end(&mut self, id: u64, is_killed: bool) -> anyhow::Result<()> {
        if is_killed {
            self.kill(id)?;
        } else {
            self.stop(id)?;
            self.wait_stopped();
        }
        ensure!(self.down.contains(&id), "node {id} has not ended");
        Ok(())
    }

    /// Waits for the nodes that were sent SIGTERM to exit.
    pub fn wait_stopped(&mut self) {
        let ended = retry(|| {
            self.reap();
            ensure!(
                self.stopping.is_empty(),
                "hang: {:?} don't exit\n{}",
                self.stopping,
                self.cluster.logs(15)
            );
            Ok(())
        });
        if let Err(why) = ended {
            self.violations.push(why.to_string());
            self.stopping.clear();
        }
    }

    /// Limits every window of [`Nodes::allow_exit`] to `duration` from now.
    pub fn shorten_exit_window(&mut self, duration: Duration) {
        let deadline = Instant::now() + duration;
        self.exit_allowed_until.values_mut().for_each(|end| *end = deadline.min(*end));
    }

    /// Collects nodes that have exited, and records unexpected exits as violations.
    fn reap(&mut self) {
        for id in self.cluster.ids() {
            let running = self.cluster.node(id).is_ok_and(|node| node.is_running());
            let Ok(status) = (if running { self.cluster.wait_exit(id, Duration::ZERO) } else { continue })
            else {
                continue;
            };
            self.down.insert(id);
            self.paused.remove(&id);
            // Early in startup there is no handler yet, so SIGTERM kills the node.
            let by_signal = status.signal() == Some(Signal::SIGTERM as i32);
            if self.stopping.remove(&id) && (status.success() || by_signal) {
                continue;
            }
            // An exit code means that the node has logged its reason. A signal means a crash.
            let log = self.cluster.node(id).map(|node| node.log()).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            // Another fault may keep this check waiting until long after the disk has healed.
            let blames_disk = lines
                .last()
                .is_some_and(|line| line.contains("No space left") || line.contains("Input/output error"));
            let is_exit_allowed = self
                .exit_allowed_until
                .get(&id)
                .is_some_and(|deadline| blames_disk || Instant::now() <= *deadline);
            if status.code().is_none() || !is_exit_allowed {
                let end = lines[lines.len().saturating_sub(12)..].join("\n");
                self.violations.push(format!("node {id} exited unexpectedly: {status}\n{end}"));
            }
        }
    }

    /// Restarts the nodes that are down.
    pub fn restart(&mut self) {
        self.reap();
        for id in self.down.clone() {
            if let Err(why) = self.start(id) {
                self.violations.push(format!("node {id} can't be started: {why:#}"));
            }
        }
    }

    /// Waits for a condition, and meanwhile restarts nodes that exit because of a disk fault.
    pub fn wait_until(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&Nodes) -> bool,
    ) -> anyhow::Result<()> {
        let timeout = scaled_timeout();
        let met = poll(timeout, || {
            if condition(self) {
                return Ok(Some(()));
            }
            self.restart();
            Ok(None)
        })?;
        met.with_context(|| format!("waited {timeout:?} for {what}\n{}", self.cluster.logs(15)))
    }

    /// Waits for `time`, while alternately partitioning and reconnecting these nodes.
    pub fn flap(&self, time: Duration, ids: &[u64]) {
        let deadline = Instant::now() + time;
        let mut cut = false;
        while Instant::now() < deadline {
            sleep(FLAP_INTERVAL.min(deadline.saturating_duration_since(Instant::now())));
            cut = !cut;
            ids.iter().for_each(|id| self.cut(*id, cut, cut));
        }
    }

    /// Heals all link, disk and process faults, and restarts the nodes that are down.
    pub fn heal(&mut self) -> anyhow::Result<()> {
        if let Some(network) = &self.network {
            network.links().heal();
        }
        for (id, disk) in &self.disks {
            self.failed.insert(*id, disk.injected());
            disk.heal()?;
        }
        for id in std::mem::take(&mut self.paused) {
            self.cluster.node(id)?.signal(Signal::SIGCONT)?;
        }
        self.wait_stopped();
        self.restart();
        Ok(())
    }

    /// How many operations of disks have failed.
    pub fn failed_operations(&self) -> u64 {
        self.failed.values().sum()
    }

    /// Scans all logs, including those of removed nodes, for databases that were fenced for a reason that no injected
    /// fault explains.
    fn check_unexpected_fences(&mut self) -> std::io::Result<()> {
        const EXPECTED_REASONS: [&str; 7] = [
            "changed or corrupt",
            "changed while the node was down",
            "has not been repaired since",
            "removed or renamed",
            // The node was killed before it had noticed that its side file was removed.
            "db-quire: opening it: No such file",
            "No space left",
            "Input/output error",
        ];
        for entry in std::fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                let log = String::from_utf8_lossy(&std::fs::read(&path)?).into_owned();
                let fences = log.lines().filter(|line| line.contains("ERROR") && line.contains("fenced: "));
                let unexpected =
                    fences.filter(|line| EXPECTED_REASONS.iter().all(|reason| !line.contains(reason)));
                self.violations.extend(unexpected.map(|line| format!("fenced for no reason: {line}")));
            }
        }
        Ok(())
    }

    /// Partitions a node from the others in the given directions, and reconnects it in the others.
    pub fn cut(&self, id: u64, outward: bool, inward: bool) {
        let Some(network) = &self.network else { return };
        let mut links = network.links();
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            for (from, to, cut) in [(id, other, outward), (other, id, inward)] {
                let link = links.get(from as u8, to as u8);
                links.set(from as u8, to as u8, Link { cut, ..link });
            }
        }
    }

    /// Drops the large packets that a node sends, and those that it receives if `inward` is set.
    pub fn narrow(&self, id: u64, inward: bool) {
        let Some(network) = &self.network else { return };
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            network.links().narrow(id as u8, other as u8);
        }
        if inward {
            self.drop_large_packets_to(id);
        }
    }

    /// Puts a firewall that rejects all packets between a node and the others.
    pub fn reject(&self, id: u64) {
        let Some(network) = &self.network else { return };
        let mut links = network.links();
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            for (from, to) in [(id as u8, other as u8), (other as u8, id as u8)] {
                let link = links.get(from, to);
                links.set(from, to, Link { rejects: true, ..link });
            }
        }
    }

    /// Lets a node receive heartbeats and small responses, but no large entry.
    pub fn drop_large_packets_to(&self, id: u64) {
        let ids: Vec<_> = self.cluster.ids().into_iter().map(|id| id as u8).collect();
        self.network.iter().for_each(|network| network.links().drop_large_packets(&ids, id as u8));
    }

    /// Sends SIGSTOP to a node. [`Nodes::heal`] resumes it.
    pub fn pause(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.node(id)?.signal(Signal::SIGSTOP)?;
        self.paused.insert(id);
        Ok(())
    }

    /// Applies `link` to all links between nodes. Partitions stay.
    pub fn set_all_links(&self, link: Link) {
        let Some(network) = &self.network else { return };
        let mut links = network.links();
        let ids = self.cluster.ids();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from && *to != &u64::from(HARNESS)) {
                let Link { cut, rejects, max_bytes, .. } = links.get(*from as u8, *to as u8);
                links.set(*from as u8, *to as u8, Link { cut, rejects, max_bytes, ..link });
            }
        }
    }

    /// Requests a leadership transfer.
    pub fn transfer(&self) -> anyhow::Result<()> {
        let leader = self.leader().context("there is no leader")?;
        let response = self.request(leader, "POST", "/leader", "", Duration::from_secs(10))?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    }

    /// Verifies that these databases are intact and identical on all nodes, once they have healed. No app may write.
    pub fn verify(&mut self, databases: &[&str]) -> anyhow::Result<()> {
        self.wait_until("all nodes to be ready", |nodes| {
            nodes.cluster.nodes.iter().all(LocalNode::is_ready)
        })?;
        self.scrub()?;
        verify_identical(&self.cluster, databases)?;
        self.reap();
        Ok(self.check_unexpected_fences()?)
    }

    /// Scrubs all nodes, which finds and repairs corrupt pages, until their checksums agree.
    pub fn scrub(&mut self) -> anyhow::Result<()> {
        let mut report = None;
        let same = self.wait_until("corruption to be repaired", |nodes| {
            let Some(leader) = nodes.leader() else { return false };
            // Use a short timeout: a node may have just exited, and is only restarted between attempts.
            let timeout = scaled_timeout() / 6;
            let found = nodes.cluster.node(leader).and_then(|node| verify(&node.http, false, true, timeout));
            let is_same = found.as_ref().is_ok_and(|found| found.identical);
            report = Some(found);
            is_same
        });
        same.with_context(|| format!("the last report: {report:#?}"))
    }

    /// The leader with the highest term among the nodes that are up.
    pub fn leader(&self) -> Option<u64> {
        let term = |node: &LocalNode| {
            let raft = node.raft();
            (raft["state"] == "Leader").then(|| (raft["term"].as_u64(), node.id))
        };
        let up = self.up();
        let up = self.cluster.nodes.iter().filter(|node| up.contains(&node.id));
        up.filter_map(term).max().map(|(_, id)| id)
    }

    /// Sends an HTTP request to a node, with a timeout.
    pub fn request(
        &self,
        id: u64,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> anyhow::Result<Response> {
        let mut stream = http::connect(&self.cluster.node(id)?.http, timeout)?;
        http::send(&mut stream, method, path, &[], body.as_bytes())?;
        Ok(http::read(&mut stream)?)
    }

    /// A node's endpoint for clients.
    pub fn endpoint(&self, id: u64) -> anyhow::Result<Endpoint> {
        let node = self.cluster.node(id)?;
        Ok(Endpoint { id, http: node.http.clone(), dir: node.dir.clone() })
    }
}
