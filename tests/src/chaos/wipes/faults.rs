//! The faults of a run with lost disks, and what must hold while each lasts.

use super::node::Node;
use super::site::{LostVolume, MACHINES, Skew};
use super::{DATABASES, Run};
use crate::admin::quire_json;
use crate::poll;
use anyhow::{Context as _, anyhow, ensure};
use nix::sys::signal::Signal::{SIGCONT, SIGKILL, SIGSTOP, SIGTERM};
use serde_json::json;
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long nodes get to do what they must not do: two elections. A slow machine can only miss a violation.
const OBSERVATION: Duration = Duration::from_secs(5);
/// The failure mode in which the store refuses every request.
const STORE_OUTAGE: u64 = 0;

/// What happens in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A member loses its disk, and is replaced.
    WipeOne,
    /// All nodes lose their disks, and restart.
    WipeAll,
    /// The same for a lone node.
    WipeLone,
    /// All nodes restart without their volumes, which are then mounted one by one.
    Unmount,
    /// A lost volume returns, to its machine or to another one.
    Return,
    /// Two of three nodes are lost, and the third one, which may lag, is recovered.
    Recover,
    /// The copy of a member's volume runs on a spare machine, after a recovery unless the member is alone.
    Copy,
    /// A lone node gets two members without flags.
    Grow,
    /// The same, but first one of two voters is restarted and stopped cleanly.
    StopOneOfTwo,
    /// The leader is killed, and then any nodes while they start.
    Restart,
}

/// A fault and its circumstances.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) fault: Fault,
    /// The store's failure mode, from before the fault until after it.
    pub(super) store_fault: Option<u64>,
    /// How often nodes are killed while they join, found or restore.
    pub(super) kills: usize,
    /// For a new cluster.
    pub(super) has_fixed_ids: bool,
    /// Without a takeover, new nodes wait a minute for the archive's previous writer.
    pub(super) takes_over: bool,
    /// Whether the volume that returns is the one lost last, to its own machine. Otherwise both are random.
    pub(super) returns_last: bool,
    /// How far the clock of a copy, or of one of three founders, is ahead.
    pub(super) skew_days: i64,
}

impl Run<'_> {
    /// Injects a fault and ends it. Afterwards all members are ready.
    pub(super) fn inject(&mut self, round: Round) -> anyhow::Result<()> {
        let victim = self.rng.index(self.site.nodes.len());
        let lags = matches!(round.fault, Fault::Recover | Fault::Unmount) && self.rng.chance(600);
        self.with_clients(|run| {
            round.store_fault.into_iter().try_for_each(|pick| run.site.store.fail(pick))?;
            if lags {
                run.site.nodes[victim].stop(SIGKILL)?;
            }
            run.clients.wait_commits()?;
            sleep(run.rng.millis(0, 2500));
            match round.fault {
                Fault::WipeOne => run.site.replace_member(victim).and_then(|()| run.finish_join(round)),
                Fault::Grow | Fault::StopOneOfTwo => run.grow(round),
                Fault::Restart => {
                    run.site.leader()?.restart(SIGKILL);
                    run.site.kill_at_steps(0, round.kills, &mut run.rng)
                }
                Fault::WipeAll | Fault::WipeLone | Fault::Recover | Fault::Unmount => run.site.kill_all(),
                Fault::Return | Fault::Copy => Ok(()),
            }
        })?;
        match round.fault {
            Fault::WipeAll | Fault::WipeLone => self.restore_cluster(round),
            Fault::Recover => {
                let ended = self.end_era();
                self.site.recover(victim)?;
                self.heal(round)?;
                self.begin_era(ended, true)
            }
            Fault::Unmount => self.mount_late(victim, round).and_then(|()| self.heal(round)),
            Fault::Return => self.return_volume(round).and_then(|()| self.heal(round)),
            Fault::Copy => self.heal(round).and_then(|()| self.run_copy(victim, round)),
            _ => self.heal(round),
        }
    }

    /// Heals the store, and waits for the cluster.
    fn heal(&mut self, round: Round) -> anyhow::Result<()> {
        if round.store_fault.is_some() {
            sleep(self.rng.millis(0, 2500));
        }
        self.site.store.heal()?;
        self.site.wait_ready()
    }

    /// Kills the newest member while it joins, and perhaps another. Then makes it the leader.
    fn finish_join(&mut self, round: Round) -> anyhow::Result<()> {
        self.site.kill_at_steps(self.site.nodes.len() - 1, round.kills / 2, &mut self.rng)?;
        self.site.kill_at_steps(0, round.kills % 2, &mut self.rng)?;
        self.site.wait_ready()?;
        self.site.make_newest_lead(round.store_fault.is_some())
    }

    fn grow(&mut self, round: Round) -> anyhow::Result<()> {
        self.site.add_member()?;
        self.finish_join(round)?;
        if round.fault == Fault::StopOneOfTwo {
            self.clients.connect(&self.site);
            let node = &mut self.site.nodes[self.rng.index(2)];
            for _ in 0..round.kills {
                node.stop(SIGTERM)?;
                node.start(&[])?;
                sleep(self.rng.millis(0, 1500));
            }
            node.stop(SIGTERM)?;
            self.clients.wait_commits().context("after the clean stop of one of two voters")?;
            node.start(&[])?;
            self.site.wait_ready()?;
        }
        self.site.add_member()?;
        self.finish_join(round)
    }

    /// Starts all nodes on empty volumes. Clients write from the start, and nothing that they commit may be lost.
    fn restore_cluster(&mut self, round: Round) -> anyhow::Result<()> {
        let ended = self.end_era();
        self.last_id_of_earlier_incarnations = self.clients.last_id.load(Relaxed);
        // With fixed ids, the first machine is the one that restores.
        let skew = (round.fault == Fault::WipeAll).then_some(Skew { machine: 0, days: round.skew_days });
        self.site.found(self.site.nodes.len(), round.has_fixed_ids, round.takes_over, skew)?;
        self.with_clients(|run| {
            if round.store_fault.is_some() {
                run.site.kill_at_steps(0, 1, &mut run.rng)?;
                sleep(run.rng.millis(0, 2500));
                run.site.store.heal()?;
            }
            run.site.kill_at_steps(0, round.kills, &mut run.rng)?;
            run.site.wait_ready()?;
            run.clients.wait_commits()
        })?;
        // A later fault may leave that node alone, with no clock to outvote its own.
        self.site.wrong_clock.take().map_or(Ok(()), |clock| clock.set_clock_offset(0))?;
        self.begin_era(ended, false)
    }

    /// Runs a copy of a member while the cluster is idle, so that only the lease keeps it from the archive. It gets a
    /// row that the ledgers don't allow.
    fn run_copy(&mut self, index: usize, round: Round) -> anyhow::Result<()> {
        self.with_clients(|run| run.clients.wait_archived(&run.site))?;
        self.site.wait_ready()?;
        let mut copy = self.site.empty_node(self.site.machine(MACHINES), None, "");
        let original = &self.site.nodes[index];
        original.restart(SIGSTOP);
        let copied = Command::new("cp").arg("-a").args([&original.volume, &copy.volume]).status();
        original.restart(SIGCONT);
        ensure!(copied?.success(), "{original} was not copied");
        if self.site.nodes.len() > 1 {
            let dir = copy.volume.display().to_string();
            quire_json(&["recover", "--data-dir", &dir, "--yes"]);
        }
        self.site.set_clock(&mut copy, round.skew_days)?;
        copy.start(&[])?;
        let observed = self.site.wait(&format!("{copy} to leave the archive alone"), || {
            let is_written =
                copy.post("/db/execute?timeout=1s", &json!(["INSERT INTO t VALUES (0)"])).is_ok();
            Ok(is_written && copy.store()["archive"]["error"].is_string())
        });
        observed.map_err(|why| anyhow!("{why:#}\n{}", copy.log_tail()))?;
        println!("        the copy: {}", copy.store()["archive"]["error"]);
        copy.stop(SIGKILL)?;
        Ok(std::fs::remove_dir_all(&copy.volume)?)
    }

    /// Starts the killed nodes on empty volumes, while they can't restore the archive. Then mounts their volumes
    /// again, beginning with `first`, which is no quorum with the empty ones. No commit may be lost.
    fn mount_late(&mut self, first: usize, round: Round) -> anyhow::Result<()> {
        self.site.store.fail(STORE_OUTAGE)?;
        let mut unmounted = std::mem::take(&mut self.site.nodes);
        unmounted.swap(0, first);
        for node in &unmounted {
            let flags = self.site.founding_flags(node.machine, MACHINES);
            let mut empty = self.site.empty_node(node.machine, node.fixed_id, &flags);
            empty.start(&[])?;
            self.site.nodes.push(empty);
        }
        let is_waiting = |node: &Node| node.store()["restoring"].is_string();
        self.site.wait("a node to wait for the archive", || Ok(self.site.nodes.iter().any(is_waiting)))?;
        self.site.kill_at_steps(0, round.kills / 2, &mut self.rng)?;
        for (index, mut node) in unmounted.into_iter().enumerate() {
            // Once the others are a quorum, an empty node without a fixed id replaces its machine's member.
            if index == MACHINES - 1 && node.fixed_id.is_none() {
                return self.site.lose(node, false);
            }
            self.site.nodes[index].stop(SIGKILL)?;
            node.start(&[])?;
            self.site.nodes[index] = node;
            if index == 0 {
                let check = || self.site.nodes.iter().try_for_each(Node::check_not_serving);
                poll(OBSERVATION, || check().map(|()| None::<()>))
                    .context("with two of three nodes empty")?;
            } else if index == 1 {
                // Now only its peers keep the remaining empty node from restoring.
                self.site.store.heal()?;
                sleep(self.rng.millis(0, 2500));
            }
        }
        Ok(())
    }

    /// Runs a lost volume for a while. If its machine has a member, that is stopped meanwhile.
    fn return_volume(&mut self, round: Round) -> anyhow::Result<()> {
        let count = self.site.lost.len();
        let mut lost =
            self.site.lost.remove(if round.returns_last { count - 1 } else { self.rng.index(count) });
        let mut occupant = self.site.nodes.iter().position(|node| node.machine == lost.node.machine);
        if (occupant.is_some() && self.site.nodes.len() == 1) || (!round.returns_last && self.rng.chance(400))
        {
            (lost.node.machine, occupant) = (self.site.machine(MACHINES), None);
        }
        let mut displaced = occupant.map(|index| self.site.nodes.remove(index));
        displaced.iter_mut().try_for_each(|node| node.stop(self.rng.pick(&[SIGTERM, SIGKILL])))?;
        println!("        {}, of incarnation {} of {}", lost.node, lost.incarnation, self.site.incarnation);
        lost.node.start(&[])?;
        let observed = self.with_clients(|run| run.observe_returned(&lost));
        observed.map_err(|why| anyhow!("{why:#}\n{}", lost.node.log_tail()))?;
        lost.node.stop(SIGKILL)?;
        std::fs::remove_dir_all(&lost.node.volume)?;
        if let Some(mut node) = displaced {
            node.start(&[])?;
            self.site.nodes.push(node);
        }
        Ok(())
    }

    /// Waits until the node on a lost volume reports a refusal. The cluster must go on meanwhile.
    ///
    /// A former sole voter is a cluster of its own, which need not be refused. It gets a row that the ledgers don't
    /// allow, so that they fail if that reaches a member or the archive.
    fn observe_returned(&self, lost: &LostVolume) -> anyhow::Result<()> {
        let (node, began) = (&lost.node, Instant::now());
        let is_foreign = lost.incarnation != self.site.incarnation;
        // One node of another incarnation doesn't disprove that the volume's two other voters exist.
        let may_stay = lost.was_alone || (is_foreign && self.site.nodes.len() == 1);
        let failures = || self.site.nodes.iter().map(Node::failures).sum::<usize>();
        let failures_before = failures();
        self.site.wait(&format!("{node} to be refused"), || {
            let is_written =
                node.post("/db/execute?timeout=1s", &json!(["INSERT INTO t VALUES (0)"])).is_ok();
            if !lost.was_alone {
                ensure!(!is_written, "{node} has committed a write");
                node.check_not_serving()?;
            }
            if is_foreign {
                let newest =
                    DATABASES.iter().filter_map(|name| node.read(name, "none").ok()?.pop_last()).max();
                ensure!(
                    newest <= Some(self.last_id_of_earlier_incarnations),
                    "{node} has received rows of another incarnation"
                );
            }
            let is_refused = node.failures() >= 2 || node.store()["removed"].is_string();
            Ok((is_refused || may_stay) && began.elapsed() >= OBSERVATION)
        })?;
        self.clients.wait_commits()?;
        ensure!(failures() == failures_before, "a member has exited because of {node}");
        Ok(())
    }
}
