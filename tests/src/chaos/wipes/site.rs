//! The machines of a run with lost disks, and what their operator does.

use super::node::{Machine, Node};
use crate::admin::quire_json;
use crate::chaos::disk::{self, Disk};
use crate::chaos::store::Store;
use crate::cluster::unique_loopback_address;
use crate::deadline::OutputInTime as _;
use crate::{poll, programs, retry, scaled_timeout};
use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use quire_raft::ClusterKey;
use quire_raft::rng::Rng;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Small logs, so that new members get snapshots.
const FLAGS: &str = "--log-segment-mib 1 --log-retain-mib 1 --checkpoint-mib 1 --heartbeat-ms 200 \
                     --election-timeout-ms 1000";
/// The machines that members run on. One more is a spare, for volumes that return elsewhere.
pub(super) const MACHINES: usize = 3;
const MAX_LOST_VOLUMES: usize = 8;
const SHORT_LOG: &str = "its log lacks entries that the archive needs";

/// A volume that the cluster has gone on without.
#[derive(Debug)]
pub(super) struct LostVolume {
    pub(super) node: Node,
    /// [`Site::incarnation`] when it was lost.
    pub(super) incarnation: u64,
    /// Whether it was its cluster's only voter, and so is a quorum by itself.
    pub(super) was_alone: bool,
}

/// A machine whose wall clock is wrong.
#[derive(Clone, Copy, Debug)]
pub(super) struct Skew {
    pub(super) machine: usize,
    pub(super) days: i64,
}

/// A cluster and its archive. The key and the addresses never change.
#[derive(Debug)]
pub(super) struct Site<'a> {
    /// The current members.
    pub(super) nodes: Vec<Node>,
    /// Oldest first.
    pub(super) lost: Vec<LostVolume>,
    /// Counts the clusters that were founded.
    pub(super) incarnation: u64,
    /// The current archive's URL.
    pub(super) url: String,
    /// The archive's store.
    pub(super) store: &'a Store,
    dir: &'a Path,
    ip: IpAddr,
    volumes: u64,
    /// The machine whose next volume gets a wrong clock, and the control of the last such clock.
    skew: Option<Skew>,
    pub(super) wrong_clock: Option<Disk>,
    shim: PathBuf,
    /// The last `--node-id` of this incarnation, as with Compose. `None`: nodes choose their ids, as with Helm.
    last_id: Option<u64>,
}

impl<'a> Site<'a> {
    /// A site without nodes.
    pub(super) fn new(store: &'a Store, dir: &'a Path) -> anyhow::Result<Site<'a>> {
        ClusterKey::generate(dir.join("cluster.key"))?;
        let (nodes, lost, url, ip) = (Vec::new(), Vec::new(), store.url(), unique_loopback_address());
        let shim = disk::build(dir)?;
        Ok(Site {
            nodes,
            lost,
            incarnation: 0,
            url,
            store,
            dir,
            ip,
            volumes: 0,
            skew: None,
            wrong_clock: None,
            shim,
            last_id: None,
        })
    }

    pub(super) fn machine(&self, number: usize) -> Machine {
        Machine { ip: self.ip, number }
    }

    fn join_flag(&self) -> String {
        let all: Vec<_> = (0..MACHINES).map(|number| self.machine(number).raft()).collect();
        format!("--join {}", all.join(","))
    }

    /// The flags with which a machine founds a cluster of `count`. Only the last one has the archive's flag.
    pub(super) fn founding_flags(&self, machine: Machine, count: usize) -> String {
        let flags = [
            (count > 1).then(|| format!("--bootstrap-expect {count} {}", self.join_flag())),
            (machine.number + 1 == count).then(|| format!("--archive-keep-days 30 --archive {}", self.url)),
        ];
        flags.map(Option::unwrap_or_default).join(" ")
    }

    /// A node on an empty volume, which isn't started.
    pub(super) fn empty_node(&mut self, machine: Machine, fixed_id: Option<u64>, flags: &str) -> Node {
        self.volumes += 1;
        let volume = self.dir.join(format!("volume{}", self.volumes));
        let flags = FLAGS.split_whitespace().chain(flags.split_whitespace()).map(str::to_owned).collect();
        Node { machine, volume, fixed_id, flags, env: self.store.environment(), service: None }
    }

    /// Makes a node's clock wrong from its next start on, and returns its control.
    pub(super) fn set_clock(&self, node: &mut Node, days: i64) -> anyhow::Result<Disk> {
        let clock = Disk::create(node.volume.with_extension("clock"))?;
        clock.set_clock_offset(days * 86_400)?;
        node.env.extend(clock.environment(&self.shim, &node.volume));
        Ok(clock)
    }

    fn start_member(&mut self, machine: Machine, flags: &str, extra: &[&str]) -> anyhow::Result<()> {
        self.last_id = self.last_id.map(|id| id + 1);
        let mut node = self.empty_node(machine, self.last_id, flags);
        if let Some(skew) = self.skew.take_if(|skew| skew.machine == machine.number) {
            self.wrong_clock = Some(self.set_clock(&mut node, skew.days)?);
        }
        node.start(extra)?;
        self.nodes.push(node);
        Ok(())
    }

    /// Loses all volumes, and starts `count` empty nodes together. Fixed ids start at 1 again.
    pub(super) fn found(
        &mut self,
        count: usize,
        has_fixed_ids: bool,
        takes_over: bool,
        skew: Option<Skew>,
    ) -> anyhow::Result<()> {
        let was_alone = self.nodes.len() == 1;
        // The volume that is lost last has the lowest id, which the new cluster is likely to use again.
        self.nodes.sort_by_key(|node| node.fixed_id);
        while let Some(node) = self.nodes.pop() {
            self.lose(node, was_alone)?;
        }
        (self.incarnation, self.last_id) = (self.incarnation + 1, has_fixed_ids.then_some(0));
        self.skew = skew;
        let extra: &[&str] = if takes_over { &["--archive-takeover"] } else { &[] };
        for number in 0..count {
            let machine = self.machine(number);
            self.start_member(machine, &self.founding_flags(machine, count), extra)?;
        }
        Ok(())
    }

    /// Kills a node, and keeps its volume for a late return.
    pub(super) fn lose(&mut self, mut node: Node, was_alone: bool) -> anyhow::Result<()> {
        node.stop(Signal::SIGKILL)?;
        self.lost.push(LostVolume { node, incarnation: self.incarnation, was_alone });
        if self.lost.len() > MAX_LOST_VOLUMES {
            std::fs::remove_dir_all(self.lost.remove(0).node.volume)?;
        }
        Ok(())
    }

    /// Starts a node on a free machine, with only `--join`.
    pub(super) fn add_member(&mut self) -> anyhow::Result<()> {
        let mut machines = (0..MACHINES).map(|number| self.machine(number));
        let free = machines.find(|machine| self.nodes.iter().all(|node| node.machine != *machine));
        self.start_member(free.context("a free machine")?, &self.join_flag(), &[])
    }

    /// Gives a member's machine an empty volume. A node without a fixed id replaces the member by itself. One with a
    /// fixed id must be refused, until the operator removes the member and configures a new id.
    pub(super) fn replace_member(&mut self, index: usize) -> anyhow::Result<()> {
        let old = self.nodes.remove(index);
        let (machine, fixed_id) = (old.machine, old.fixed_id);
        self.lose(old, false)?;
        let flags = self.founding_flags(machine, MACHINES);
        let Some(id) = fixed_id else { return self.start_member(machine, &flags, &[]) };
        let mut empty = self.empty_node(machine, fixed_id, &flags);
        empty.start(&[])?;
        self.wait(&format!("{empty} to be refused twice"), || {
            empty.check_not_serving()?;
            Ok(empty.failures() >= 2)
        })?;
        empty.stop(Signal::SIGKILL)?;
        let id = id.to_string();
        retry(|| {
            let members = self.leader()?.store()["nodes"].take();
            if members.as_array().is_none_or(|members| members.iter().any(|member| member["id"] == id)) {
                self.command(&["remove", &id])?;
            }
            Ok(())
        })?;
        self.add_member()
    }

    /// Kills nodes from index `first` on, `times` in all. Each kill follows the node's next visible step, such as the
    /// start of a restore, its first entry or its promotion, or else a random delay.
    pub(super) fn kill_at_steps(&self, first: usize, times: usize, rng: &mut Rng) -> anyhow::Result<()> {
        for _ in 0..times {
            let node = &self.nodes[first + rng.index(self.nodes.len() - first)];
            let step = || {
                let store = node.store();
                let raft = &store["raft"];
                json!([store["restoring"], store["nodes"], store["epochs"], raft["state"], raft["term"]])
            };
            let (mut last, mut steps) = (step(), 1 + rng.index(3));
            poll(rng.millis(200, 2500), || {
                let next = step();
                steps -= usize::from(next != last);
                last = next;
                Ok((steps == 0).then_some(()))
            })?;
            node.restart(Signal::SIGKILL);
        }
        Ok(())
    }

    /// Waits for a condition, and fails if a member crashes meanwhile.
    pub(super) fn wait(
        &self,
        what: &str,
        mut condition: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let timeout = scaled_timeout();
        let met = poll(timeout, || {
            self.nodes.iter().try_for_each(Node::check_crash)?;
            Ok(condition()?.then_some(()))
        })?;
        met.with_context(|| format!("waited {timeout:?} for {what}"))
    }

    /// Waits until all nodes are ready, and list exactly each other as members, all of them voters.
    pub(super) fn wait_ready(&self) -> anyhow::Result<()> {
        self.wait("all nodes to vote and be ready", || {
            let stores: Vec<_> = self.nodes.iter().map(Node::store).collect();
            let member =
                |store: &Value| json!({ "id": store["node_id"], "addr": store["addr"], "suffrage": "voter" });
            let lists_all = |store: &Value| {
                store["nodes"].as_array().is_some_and(|listed| {
                    listed.len() == stores.len() && stores.iter().all(|other| listed.contains(&member(other)))
                })
            };
            Ok(stores.iter().all(lists_all) && self.nodes.iter().all(|node| node.is_ready("sync")))
        })
    }

    /// The leader, once there is one.
    pub(super) fn leader(&self) -> anyhow::Result<&Node> {
        let leads = |node: &&Node| node.store()["raft"]["state"] == "Leader" && node.is_ready("");
        retry(|| self.nodes.iter().find(leads).context("there is no leader"))
    }

    /// Transfers the leadership to the newest member, which may lack the archive's flag. While the store fails, the
    /// archive may end before that member's snapshot. The transfer is refused then, as it would leave a gap.
    pub(super) fn make_newest_lead(&self, store_fails: bool) -> anyhow::Result<()> {
        let newest = self.nodes.last().context("a member")?;
        retry(|| {
            let leader = self.leader()?;
            if leader.machine == newest.machine {
                return Ok(());
            }
            match leader.post("/leader?wait", &json!({ "id": newest.id()? })) {
                Err(why) if store_fails && why.to_string().contains(SHORT_LOG) => {
                    println!("        the transfer is refused: {SHORT_LOG}");
                    Ok(())
                }
                result => result.map(drop),
            }
        })
    }

    /// Kills all nodes at once, and doesn't restart them.
    pub(super) fn kill_all(&mut self) -> anyhow::Result<()> {
        let services = self.nodes.iter().filter_map(|node| node.service.as_ref());
        services.for_each(|service| service.stop(Signal::SIGKILL));
        self.nodes.iter_mut().try_for_each(|node| node.stop(Signal::SIGKILL))
    }

    /// Continues with one of the killed nodes alone.
    pub(super) fn recover(&mut self, index: usize) -> anyhow::Result<()> {
        let mut survivor = self.nodes.remove(index);
        while let Some(node) = self.nodes.pop() {
            self.lose(node, false)?;
        }
        let dir = survivor.volume.display().to_string();
        quire_json(&["recover", "--data-dir", &dir, "--yes"]);
        survivor.start(&[])?;
        self.nodes.push(survivor);
        Ok(())
    }

    /// Runs a command against the leader, and returns its output.
    pub(super) fn command(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&programs().quire);
        command.args(args).args(["--http-addr", &self.leader()?.machine.http()]);
        let done = command.envs(self.store.environment()).output_in_time()?;
        let printed = [&done.stdout[..], &done.stderr].concat();
        ensure!(done.status.success(), "quire {args:?}: {}", String::from_utf8_lossy(&printed));
        Ok(String::from_utf8(done.stdout)?)
    }
}
