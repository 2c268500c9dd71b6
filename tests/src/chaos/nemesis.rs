//! Injects the faults of a [`Step`], and heals them.

use super::clients::{Endpoint, Process};
use super::files::{self, OfflineChange};
use super::history::Outcome;
use super::idle::LargeCommit;
use super::links::Link;
use super::liveness;
use super::nodes::Nodes;
use super::plan::{Fault, Step, Target};
use super::pollers::Poller;
use super::run::Shared;
use super::store::Store;
use super::tally::Tally;
use nix::libc::{EIO, ENOSPC};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// How long a node may exit because of a disk fault, unless the fault is healed sooner.
const DISK_FAULT_EXIT_WINDOW: Duration = Duration::from_secs(120);
/// How long a node may still exit after its disk fault is healed.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long before its node resumes an app begins the transaction of [`Fault::PauseWithLease`].
const RESUME_DELAY: Duration = Duration::from_millis(100);

/// The state needed to heal an injected fault.
#[derive(Debug)]
enum Injected<'a> {
    Nothing,
    Flap(u64),
    PausedApp(Process),
    /// The poller of the paused node, which waits until the node is about to resume.
    PausedWithLease(MutexGuard<'a, Poller>, Endpoint),
    Large(LargeCommit),
    AbandonedLarge(LargeCommit),
    OfflineChange(OfflineChange),
    Removing {
        id: u64,
        slot: usize,
    },
    Wiped {
        name: String,
        slot: usize,
    },
    Rotating,
    Replica(u64),
    /// A failing disk, with its count of failed operations before this fault.
    Disk {
        id: u64,
        kind: &'static str,
        before: u64,
    },
}

/// Injects faults.
#[derive(Debug)]
pub struct Nemesis<'a> {
    shared: &'a Shared,
    /// The nodes.
    pub nodes: Nodes,
    /// Index `i` has an app of slot `i` modulo the number of slots.
    apps: Vec<Process>,
    /// By slot.
    pollers: &'a [Mutex<Poller>],
    store: &'a Store,
    /// The faults so far.
    pub tally: Tally,
    /// The number of large transactions that committed although other faults interrupted them.
    pub large_commits: u64,
}

impl<'a> Nemesis<'a> {
    /// A nemesis for these nodes, these apps and pollers, and the archive's store.
    pub fn new(
        shared: &'a Shared,
        nodes: Nodes,
        apps: Vec<Process>,
        pollers: &'a [Mutex<Poller>],
        store: &'a Store,
    ) -> Nemesis<'a> {
        Nemesis { shared, nodes, apps, pollers, store, tally: Tally::default(), large_commits: 0 }
    }

    /// Injects a step's faults, waits for its duration, and heals them.
    pub fn step(&mut self, step: &Step) {
        let mut injected = Vec::new();
        for fault in &step.faults {
            match self.inject(fault) {
                Ok(what) => {
                    self.tally.add(fault.kind());
                    injected.push(what);
                }
                Err(why) => self.tally.skip(fault.kind(), format!("{why:#}")),
            }
        }
        let flaps =
            injected.iter().filter_map(|what| if let Injected::Flap(id) = what { Some(*id) } else { None });
        self.nodes.flap(step.duration, &flaps.collect::<Vec<_>>());
        if let Err(why) = self.heal(injected) {
            self.shared.report_violation(format!("after {:?}: {why:#}", step.faults));
        }
        self.nodes.violations.drain(..).for_each(|why| self.shared.report_violation(why));
    }

    fn resolve(&self, target: Target) -> anyhow::Result<u64> {
        let up = self.nodes.up();
        anyhow::ensure!(!up.is_empty(), "no node is up");
        let among = |ids: &[u64], pick: u64| ids.get(pick as usize % ids.len().max(1)).copied();
        let found = match target {
            Target::Any(pick) => among(&up, pick),
            Target::Leader => self.nodes.leader(),
            Target::Follower(pick) => {
                let leader = self.nodes.leader();
                let others: Vec<u64> = up.into_iter().filter(|id| Some(*id) != leader).collect();
                among(&others, pick)
            }
        };
        found.ok_or_else(|| anyhow::anyhow!("no node matches {target:?}"))
    }

    fn inject(&mut self, fault: &Fault) -> anyhow::Result<Injected<'a>> {
        if fault.needs_network() && self.nodes.network.is_none() {
            anyhow::bail!("there is no virtual network");
        }
        if fault.changes_files() && self.nodes.cluster.ids().len() < 3 {
            anyhow::bail!("a repair needs a majority without that node");
        }
        match *fault {
            Fault::Kill(target) => {
                let id = self.resolve(target)?;
                anyhow::ensure!(self.nodes.kill(id)?, "node {id} had ended already");
            }
            Fault::KillAll => {
                for id in self.nodes.cluster.ids() {
                    self.nodes.kill(id)?;
                }
            }
            Fault::Stop(target) => self.nodes.stop(self.resolve(target)?)?,
            Fault::Pause(target) => self.nodes.pause(self.resolve(target)?)?,
            Fault::PauseWithLease(pick) => return self.pause_with_lease(Target::Follower(pick)),
            Fault::Reject(target) => self.reject(target)?,
            Fault::Cut(target) => self.nodes.cut(self.resolve(target)?, true, true),
            Fault::OneWay(target, outward) => self.nodes.cut(self.resolve(target)?, outward, !outward),
            Fault::NarrowPath(target, inward) => self.nodes.narrow(self.resolve(target)?, inward),
            Fault::Flap(target) => return Ok(Injected::Flap(self.resolve(target)?)),
            Fault::Loss(loss) => self.nodes.set_all_links(Link { loss, ..Link::default() }),
            Fault::Delay(ms) => {
                let delay = Duration::from_millis(ms);
                self.nodes.set_all_links(Link { delay, jitter: delay, ..Link::default() });
            }
            Fault::Disorder => {
                self.nodes.set_all_links(Link { duplication: 200, reordering: 200, ..Link::default() })
            }
            Fault::Clock(target, seconds) => {
                let (skewed, _) = self.disk(target)?;
                // Of three clocks, two must be right.
                for id in self.nodes.cluster.ids() {
                    let disk = self.nodes.disk(id);
                    disk.map_or(Ok(()), |disk| {
                        disk.set_clock_offset(if id == skewed { seconds } else { 0 })
                    })?;
                }
            }
            Fault::SlowDisk(target, ms) => {
                let time = Duration::from_millis(ms);
                self.disk(target)?.1.set_latency(time, time / 10)?;
            }
            Fault::FrozenDisk(target) => self.disk(target)?.1.hang(true)?,
            Fault::Wipe(target) => return self.wipe(target),
            Fault::RotateKey => {
                // Other faults may interrupt it.
                rotate_key(&self.nodes, Duration::from_secs(2));
                return Ok(Injected::Rotating);
            }
            Fault::BadDisk(target, count) => return self.fail(fault.kind(), target, EIO, Some(count as i32)),
            Fault::FullDisk(target) => return self.fail(fault.kind(), target, ENOSPC, None),
            Fault::Corrupt(target, database, pick) => {
                files::corrupt(&self.nodes, self.resolve(target)?, database, pick)?
            }
            Fault::CorruptAndRestart(target, database, pick) => {
                let id = self.resolve(target)?;
                files::corrupt_and_stop(&mut self.nodes, id, database, pick)?;
            }
            Fault::RemoveFile(target, database, suffix) => {
                files::remove(&self.nodes, self.resolve(target)?, database, suffix)?
            }
            Fault::OfflineChange(target, pick) => {
                let id = self.resolve(target)?;
                return OfflineChange::make(self.shared, &mut self.nodes, id, pick)
                    .map(Injected::OfflineChange);
            }
            Fault::RollBack(pick, takes_new_backup) => {
                let id = self.resolve(Target::Follower(pick))?;
                let apps = self.apps.iter().skip(self.slot_of(id)?).step_by(self.shared.slots());
                let kill_apps = || apps.clone().for_each(|app| _ = signal(app, Signal::SIGKILL));
                files::roll_back(self.shared, &mut self.nodes, id, takes_new_backup, kill_apps)?;
            }
            Fault::Large(target, pick) => return self.large(target, pick).map(Injected::Large),
            Fault::AbandonedLarge(target, pick) => {
                return self.large(target, pick).map(Injected::AbandonedLarge);
            }
            Fault::StalledLog(pick) => {
                liveness::stall_log(self.shared, &self.nodes, self.resolve(Target::Follower(pick))?)?;
            }
            Fault::Transfer => self.nodes.transfer()?,
            Fault::Replace(target) => return self.remove(target),
            Fault::Replica => {
                let id = self.nodes.add(&["--non-voter"])?;
                self.nodes.start(id)?;
                return Ok(Injected::Replica(id));
            }
            Fault::Store(pick) => self.store.fail(pick)?,
            Fault::KillApp(pick) => {
                anyhow::ensure!(signal(&self.app(pick)?, Signal::SIGKILL), "the app does not run");
            }
            Fault::PauseApp(pick) => {
                let app = self.app(pick)?;
                anyhow::ensure!(signal(&app, Signal::SIGSTOP), "the app does not run");
                return Ok(Injected::PausedApp(app));
            }
        }
        Ok(Injected::Nothing)
    }

    fn app(&self, pick: u64) -> anyhow::Result<Process> {
        let app = self.apps.get(pick as usize % self.apps.len().max(1));
        app.cloned().ok_or_else(|| anyhow::anyhow!("there is no app"))
    }

    fn slot_of(&self, id: u64) -> anyhow::Result<usize> {
        self.shared.slot_of(id).ok_or_else(|| anyhow::anyhow!("node {id} has no clients"))
    }

    /// Makes sure that another node changes the version, so that a fault leaves this one with stale state.
    fn move_writer_from(&self, id: u64) {
        if self.shared.slot_of(id) == Some(self.shared.writer_slot()) {
            self.shared.rotate_writer();
        }
    }

    fn reject(&self, target: Target) -> anyhow::Result<()> {
        let id = self.resolve(target)?;
        self.move_writer_from(id);
        // Wait until the pollers are idle. An isolated leader grants no lease while a transaction is undecided.
        let slots = self.nodes.up().into_iter().filter_map(|id| self.shared.slot_of(id));
        let _idle: Vec<_> = slots.map(|slot| self.pollers[slot].lock().unwrap()).collect();
        self.nodes.reject(id);
        Ok(())
    }

    fn pause_with_lease(&mut self, target: Target) -> anyhow::Result<Injected<'a>> {
        let id = self.resolve(target)?;
        self.move_writer_from(id);
        let endpoint = self.nodes.endpoint(id)?;
        let mut poller = self.pollers[self.slot_of(id)?].lock().unwrap();
        poller.write_back_to_back(self.shared, &endpoint)?;
        self.nodes.pause(id)?;
        Ok(Injected::PausedWithLease(poller, endpoint))
    }

    fn disk(&self, target: Target) -> anyhow::Result<(u64, &super::disk::Disk)> {
        let id = self.resolve(target)?;
        let disk = self.nodes.disk(id);
        Ok((id, disk.ok_or_else(|| anyhow::anyhow!("disks can't be made to fail here"))?))
    }

    fn fail(
        &mut self,
        kind: &'static str,
        target: Target,
        errno: i32,
        count: Option<i32>,
    ) -> anyhow::Result<Injected<'a>> {
        let (id, disk) = self.disk(target)?;
        let before = disk.injected();
        disk.fail(errno, count)?;
        self.nodes.allow_exit(id, DISK_FAULT_EXIT_WINDOW);
        Ok(Injected::Disk { id, kind, before })
    }

    fn large(&self, target: Target, pick: u64) -> anyhow::Result<LargeCommit> {
        LargeCommit::begin(self.shared, &self.nodes, self.resolve(target)?, pick)
    }

    fn remove(&mut self, target: Target) -> anyhow::Result<Injected<'a>> {
        let id = self.resolve(target)?;
        let slot = self.slot_of(id)?;
        request_removal(&self.nodes, id);
        Ok(Injected::Removing { id, slot })
    }

    fn wipe(&mut self, target: Target) -> anyhow::Result<Injected<'a>> {
        let id = self.resolve(target)?;
        let slot = self.slot_of(id)?;
        let name = self.nodes.cluster.node(id)?.store()["node_name"].take();
        for other in self.nodes.cluster.nodes.iter().filter(|other| other.id != id) {
            let names: Value = serde_json::from_slice(&std::fs::read(other.dir.join("names"))?)?;
            anyhow::ensure!(name.is_string() && names[id.to_string()] == name, "its name is not known yet");
        }
        // With a voter that still catches up, two of three would have lost entries.
        self.nodes.wait_until("all nodes to have the log", |nodes| {
            nodes.cluster.nodes.iter().all(|node| {
                nodes
                    .request(node.id, "GET", "/readyz?sync", "", REQUEST_TIMEOUT)
                    .is_ok_and(|response| response.status == 200)
            })
        })?;
        self.shared.set_endpoint(slot, None);
        self.nodes.forget(id)?;
        Ok(Injected::Wiped { name: name.as_str().unwrap_or_default().to_owned(), slot })
    }

    /// Heals all faults, and completes pending operations.
    fn heal(&mut self, mut injected: Vec<Injected<'a>>) -> anyhow::Result<()> {
        self.store.heal()?;
        let shared = self.shared;
        std::thread::scope(|scope| {
            for what in &mut injected {
                match what {
                    Injected::PausedApp(app) => _ = signal(app, Signal::SIGCONT),
                    Injected::PausedWithLease(poller, endpoint) => {
                        let poller = &mut **poller;
                        scope.spawn(|| poller.poll_from_app(shared, endpoint));
                        std::thread::sleep(RESUME_DELAY);
                    }
                    _ => {}
                }
            }
            self.nodes.heal()
        })?;
        let mut offline_change = None;
        for what in injected {
            match what {
                Injected::Nothing
                | Injected::Flap(_)
                | Injected::PausedApp(_)
                | Injected::PausedWithLease(..) => {}
                Injected::Disk { id, kind, before } => {
                    if self.nodes.disk(id).is_some_and(|disk| disk.injected() == before) {
                        self.tally.record_ineffective(kind, "no operation hit it");
                    }
                }
                Injected::Large(large) => {
                    if matches!(large.finish(self.shared)?, Outcome::Done(_)) {
                        self.large_commits += 1;
                    }
                }
                Injected::AbandonedLarge(large) => large.abandon(self.shared),
                Injected::OfflineChange(change) => offline_change = Some(change),
                Injected::Removing { id, slot } => {
                    self.shared.set_endpoint(slot, None);
                    self.complete_removal(id)?;
                    self.fill_slot(slot, &[])?;
                }
                Injected::Wiped { name, slot } => self.fill_slot(slot, &["--node-name", &name])?,
                Injected::Rotating => {
                    self.nodes
                        .wait_until("the key to be rotated", |nodes| rotate_key(nodes, REQUEST_TIMEOUT))?;
                    self.nodes.share_key(self.nodes.cluster.ids()[0])?;
                }
                Injected::Replica(id) => {
                    self.nodes.wait_until("a read replica to be a member", |nodes| {
                        is_member(nodes, id) == Some(true)
                    })?;
                    self.complete_removal(id)?;
                }
            }
        }
        offline_change.map_or(Ok(()), |change| change.check(&mut self.nodes))
    }

    /// Removes a member, which may have been removed already, and its process.
    fn complete_removal(&mut self, id: u64) -> anyhow::Result<()> {
        self.nodes.wait_until(&format!("node {id} to be removed"), |nodes| {
            let is_gone = is_member(nodes, id) == Some(false);
            if !is_gone {
                request_removal(nodes, id);
            }
            is_gone
        })?;
        self.nodes.forget(id)
    }

    /// Starts a new node for the clients of a slot, and waits until the running nodes are the voters.
    fn fill_slot(&mut self, slot: usize, flags: &[&str]) -> anyhow::Result<()> {
        let new = self.nodes.add(flags)?;
        self.nodes.start(new)?;
        self.shared.set_endpoint(slot, Some(self.nodes.endpoint(new)?));
        let voters = self
            .nodes
            .cluster
            .nodes
            .iter()
            .filter(|node| !node.flags.iter().any(|flag| flag == "--non-voter"));
        let ids: Vec<_> = voters.map(|node| node.id).collect();
        self.nodes.wait_until("the new member to vote", |nodes| {
            nodes.cluster.node(new).is_ok_and(|node| node.voters().is_some_and(|voters| voters == ids))
        })
    }

    /// After a disk fault has healed, excuses a node's exit only for a grace period.
    pub fn limit_exit_window(&mut self, step: &Step) {
        if step.faults.iter().any(|fault| matches!(fault, Fault::BadDisk(..) | Fault::FullDisk(_))) {
            self.nodes.shorten_exit_window(EXIT_GRACE_PERIOD);
        }
    }
}

fn request_removal(nodes: &Nodes, id: u64) {
    let other = nodes.up().into_iter().find(|other| *other != id);
    let body = json!({ "id": id.to_string() }).to_string();
    // The caller checks the outcome in the membership.
    let _ = other.map(|other| nodes.request(other, "DELETE", "/remove", &body, REQUEST_TIMEOUT));
}

fn rotate_key(nodes: &Nodes, timeout: Duration) -> bool {
    let rotate = |id| {
        nodes.request(id, "POST", "/rotate-key", "", timeout).is_ok_and(|response| response.status == 200)
    };
    nodes.up().last().copied().is_some_and(rotate)
}

/// Whether the leader lists a node as a member. `None` while no leader responds.
fn is_member(nodes: &Nodes, id: u64) -> Option<bool> {
    let store = nodes.cluster.node(nodes.leader()?).ok()?.store();
    Some(store["nodes"].as_array()?.iter().any(|node| node["id"] == id.to_string().as_str()))
}

/// Sends a signal to an app; false if it doesn't run.
fn signal(app: &Process, signal: Signal) -> bool {
    let mut app = app.lock().unwrap();
    let Some(child) = app.as_mut() else { return false };
    matches!(child.try_wait(), Ok(None)) && kill(Pid::from_raw(child.id() as i32), signal).is_ok()
}
