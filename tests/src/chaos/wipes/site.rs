//! The cluster of a run with lost disks, and what its operator does.

use crate::admin::quire_json;
use crate::chaos::store::Store;
use crate::cluster::{Members as _, NodeState as _, TestCluster};
use crate::http::request;
use crate::{programs, retry, wait};
use anyhow::ensure;
use std::process::Command;

/// Small logs, so that new members get snapshots.
const FLAGS: &str = "--log-segment-mib 1 --log-retain-mib 1 --checkpoint-mib 1";

/// A cluster and its archive.
#[derive(Debug)]
pub(super) struct Site<'a> {
    /// The current nodes.
    pub(super) test: TestCluster,
    /// The current archive's URL.
    pub(super) url: String,
    /// The archive's store.
    pub(super) store: &'a Store,
}

impl<'a> Site<'a> {
    /// Starts empty nodes together. Only the last one has the archive's flag.
    pub(super) fn start(store: &'a Store, url: String, nodes: u64, takes_over: bool) -> Site<'a> {
        let mut test = TestCluster::prepare(nodes, &[]);
        let all: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
        for id in 1..=nodes {
            // Each node but the first joins the first.
            let others = all[usize::from(id > 1)..].join(",");
            let flags = [
                Some(FLAGS.to_owned()),
                (nodes > 1).then(|| format!("--bootstrap-expect {nodes} --join {others}")),
                (id == nodes).then(|| format!("--archive {url}")),
                takes_over.then(|| "--archive-takeover".to_owned()),
            ];
            test.node_mut(id).set_flags(&flags.iter().flatten().map(String::as_str).collect::<Vec<_>>());
            test.node_mut(id).env = store.environment();
            test.start_node(id);
        }
        Site { test, url, store }
    }

    /// Waits until all nodes vote and are ready.
    pub(super) fn wait_ready(&self) -> anyhow::Result<()> {
        self.test.cluster.wait_voters(&self.test.cluster.ids())?;
        let is_ready =
            |address| request(address, "GET", "/readyz?sync", &[], b"").is_ok_and(|it| it.status == 200);
        wait("all nodes to be ready", || self.test.cluster.nodes.iter().all(|node| is_ready(&node.http)))
    }

    /// Adds a member without the archive's flag, and makes it the leader.
    pub(super) fn add_member(&mut self) -> anyhow::Result<()> {
        let id = self.test.cluster.add()?;
        self.test.node_mut(id).set_flags(&[FLAGS]);
        self.test.node_mut(id).env = self.store.environment();
        self.test.start_node(id);
        self.test.cluster.wait_voters(&self.test.cluster.ids())?;
        self.test.make_leader(id);
        Ok(())
    }

    /// Loses a node with its disk, and removes it from the cluster.
    pub(super) fn remove_member(&mut self, id: u64) -> anyhow::Result<()> {
        self.test.cluster.forget(id)?;
        retry(|| {
            let leader = self.test.node(self.test.leader());
            if leader.voters().is_none_or(|voters| voters.contains(&id)) {
                self.command(&["remove", &id.to_string()])?;
            }
            Ok(())
        })
    }

    /// Kills all nodes that still run.
    pub(super) fn kill_all(&mut self) {
        let running = self.test.cluster.nodes.iter().filter(|node| node.is_running());
        running.map(|node| node.id).collect::<Vec<_>>().into_iter().for_each(|id| self.test.kill(id));
    }

    /// Continues with one of the killed nodes alone.
    pub(super) fn recover(&mut self, survivor: u64) {
        self.test.cluster.nodes.retain(|node| node.id == survivor);
        let dir = self.test.node(survivor).dir.display().to_string();
        quire_json(&["recover", "--data-dir", &dir, "--yes-i-know-what-may-be-lost"]);
        self.test.start_node(survivor);
    }

    /// Runs a command against the leader, and returns its output.
    pub(super) fn command(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&programs().quire);
        command.args(args).args(["--http-addr", &self.test.node(self.test.leader()).http]);
        let done = command.envs(self.store.environment()).output()?;
        let printed = [&done.stdout[..], &done.stderr].concat();
        ensure!(done.status.success(), "quire {args:?}: {}", String::from_utf8_lossy(&printed));
        Ok(String::from_utf8(done.stdout)?)
    }
}
