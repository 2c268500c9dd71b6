//! Cluster activity that runs concurrently with the writes, and the timing of the power cut.

use super::load::Load;
use super::loss::DataLoss;
use super::run::World;
use crate::cluster::NodeState as _;
use crate::http::request;
use quire_node::cli::local::LocalNode;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// How long the power stays on at most once the cut is armed.
const POWER_CUT_TIMEOUT: Duration = Duration::from_secs(3);

/// An activity that runs concurrently with the writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Nothing,
    Lagging,
    Repair,
    Joining,
    Leaving,
    LeaderTransfer,
    /// One machine loses power while the others keep running.
    Outage,
}

impl Activity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Activity::Nothing => "writes, checkpoints and purges alone",
            Activity::Lagging => "a member that lags",
            Activity::Repair => "a corrupt page",
            Activity::Joining => "a member that joins",
            Activity::Leaving => "a member that leaves",
            Activity::LeaderTransfer => "a leadership transfer",
            Activity::Outage => "a machine that comes back",
        }
    }
}

impl World {
    pub(super) fn choose(&mut self) -> Activity {
        let members = self.cluster.ids().len();
        match self.rng.below(10) {
            0..2 => Activity::Nothing,
            2..4 => Activity::Lagging,
            4 => Activity::Repair,
            5..7 if members == 3 => Activity::Joining,
            5..7 => Activity::Leaving,
            7 => Activity::LeaderTransfer,
            _ => Activity::Outage,
        }
    }

    /// Runs an activity until a machine loses power.
    pub(super) fn work(&mut self, activity: Activity, load: &Load) -> anyhow::Result<()> {
        let writes = self.rng.pick(&[10, 30, 150]);
        self.wait_for_writes(load, writes)?;
        let ids = self.cluster.ids();
        let id = self.pick(&ids);
        match activity {
            Activity::Nothing => {}
            Activity::Lagging => {
                let last = self.raft(id)["last_log_index"].as_u64();
                self.cut(&[id], Some(load))?;
                // Wait until the leader has purged the entries that this node needs next.
                self.wait_until("the log to be purged", |world| {
                    let leader = world.cluster.nodes.iter().find(|node| node.is_leader())?;
                    let _ = world.request(leader.id, "POST", "/snapshot", "");
                    (leader.raft()["purged_index"].as_u64() > last).then_some(())
                })?;
                self.resume(id, load)?;
            }
            Activity::Repair => {
                self.cut(&[id], Some(load))?;
                let file = self.cluster.node(id)?.database("main");
                self.has_corruption |= self.machine(id)?.corrupt_page(&file)?;
                self.resume(id, load)?;
                self.wait_until("the node to be ready", |world| {
                    world.cluster.node(id).ok()?.is_ready().then_some(())
                })?;
                self.request_in_background(id, "POST", "/verify?scrub", "");
            }
            Activity::Joining => {
                let new = self.add()?;
                self.cluster.start_node(new)?;
                load.add(new, self.site(new)?);
            }
            Activity::Leaving => {
                let others: Vec<u64> = ids.iter().copied().filter(|other| *other != id).collect();
                let other = self.pick(&others);
                self.leaving = Some(id);
                self.request_in_background(
                    other,
                    "DELETE",
                    "/remove",
                    &json!({ "id": id.to_string() }).to_string(),
                );
            }
            Activity::LeaderTransfer => self.request_in_background(id, "POST", "/leader", ""),
            Activity::Outage => {
                self.trigger_cut(id)?;
                self.cut(&[id], Some(load))?;
                let recording = self.machine(id)?.recording()?;
                let seed = self.rng.below(1 << 40);
                self.count_outage(&recording);
                self.power_on(id, &recording, DataLoss::seeded(seed))?;
                load.add(id, self.site(id)?);
                let more = self.rng.index(40);
                self.wait_for_writes(load, more)?;
            }
        }
        let ids = self.cluster.ids();
        if self.rng.below(2) == 0 {
            // Checkpoints of all databases, and a purge.
            let id = self.pick(&ids);
            self.request_in_background(id, "POST", "/snapshot", "");
        }
        let id = self.pick(&ids);
        self.trigger_cut(id)
    }

    /// Arms a power cut at one of a machine's next syncs or directory changes, and waits for it.
    fn trigger_cut(&mut self, id: u64) -> anyhow::Result<()> {
        let operations = 1 + self.rng.below(80) as u32;
        self.machine(id)?.arm_cut(operations)?;
        let deadline = Instant::now() + POWER_CUT_TIMEOUT;
        while !self.machine(id)?.is_off()? && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Waits until `more` further transactions are acknowledged.
    fn wait_for_writes(&mut self, load: &Load, more: usize) -> anyhow::Result<()> {
        let goal = load.done() + more;
        self.wait_until("writes to get through", |_| (load.done() >= goal).then_some(()))
    }

    /// Starts a node whose machine had power all the time.
    fn resume(&mut self, id: u64, load: &Load) -> anyhow::Result<()> {
        self.machine(id)?.resume()?;
        self.cluster.start_node(id)?;
        load.add(id, self.site(id)?);
        Ok(())
    }

    fn raft(&self, id: u64) -> Value {
        self.cluster.node(id).map(LocalNode::raft).unwrap_or_default()
    }

    /// Sends a request without waiting: the response may never arrive.
    fn request_in_background(&self, id: u64, method: &'static str, path: &'static str, body: &str) {
        let Ok(address) = self.cluster.node(id).map(|node| node.http.clone()) else { return };
        let body = body.to_owned();
        std::thread::spawn(move || drop(request(&address, method, path, &[], body.as_bytes())));
    }

    /// Completes the removal of a leaving member, if there is one.
    pub(super) fn complete_removal(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.leaving else { return Ok(()) };
        let ids = self.cluster.ids();
        let others = ids.iter().copied().filter(|other| *other != id);
        let body = json!({ "id": id.to_string() }).to_string();
        let others: Vec<u64> = others.collect();
        self.wait_until("the member to leave", |world| {
            let removal = world.request(others[0], "DELETE", "/remove", &body);
            let voters = world.cluster.node(others[0]).ok()?.voters()?;
            (removal.is_ok() || !voters.contains(&id)).then_some(())
        })?;
        self.forget(id)?;
        self.leaving = None;
        Ok(())
    }
}
