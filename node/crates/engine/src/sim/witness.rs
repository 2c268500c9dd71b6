//! Runs of a pair: two nodes with `--witness`. In addition to the checks of every run, this must hold:
//!
//! - While a node's log makes it the only voter, the other's doesn't, and the other has committed nothing that it lacks.
//! - After one failure of a pair whose nodes both reported `Ready` for their membership, a survivor writes again.
//! - Once all faults are healed, both report `Ready` without an operator.
//!
//! The steps of a takeover or a membership change take milliseconds, so faults wait for a [`Milestone`].

use super::nemesis::{self, End};
use super::raft::Replica;
use super::world::{World, note};
use super::{MAIN, Visit, liveness, until};
use crate::cluster::vote_lending::lend_vote;
use crate::maintenance::drain;
use quire_node_core::witness::WitnessStatus;
use quire_raft::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A stalled disk takes longest to detect. This is well below the archive's lease, which a survivor must not wait for.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// The archive's lease and a takeover. A node waits for that lease unless it has met the archive's last writer.
const OWNER_LEASE_TAKEOVER_TIMEOUT: Duration = Duration::from_secs(70);
/// Allows for that lease, its extension after an outage of the store, and the uploader's backoff.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a fault waits for a milestone.
const MILESTONE_TIMEOUT: Duration = Duration::from_secs(6);

/// A step that a node has just taken. Neither its peer nor the store knows of it yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Milestone {
    /// It has sent the create of `M.open`.
    Open,
    /// It has sent the create of `M.winner`.
    Contend,
    Fence,
    /// It has appended the dummy leader's membership.
    Append,
    Promotion,
    /// It has appended an identical membership.
    Repeat,
    Demotion,
}

impl World {
    pub(super) fn reach(&self, node: u64, milestone: Milestone) {
        note!(self, "node {node}: {milestone:?}");
        self.milestone.send_replace(Some((node, milestone)));
    }

    /// Waits while the disk of a node's log is stalled.
    pub(super) async fn wait_for_disk(&self, node: u64) {
        while self.inner().members[&node].replica.is_disk_stalled {
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(super) fn set_disk_stalled(&self, node: u64, is_stalled: bool) {
        let was_stalled = std::mem::replace(
            &mut self.inner().members.get_mut(&node).expect("a member").replica.is_disk_stalled,
            is_stalled,
        );
        if was_stalled != is_stalled {
            note!(self, "node {node}: its disk {}", if is_stalled { "stalls" } else { "works again" });
        }
    }

    /// Whether a node's election timer has no effect, as its peer can't respond to a pre-vote.
    pub(super) fn fails_pre_vote(&self, node: u64) -> bool {
        self.profile.has_pre_vote
            && !is_sole_voter(self, node)
            && (self.live(peer_of(node)).is_none() || !self.inner().cut.is_empty())
    }
}

fn peer_of(node: u64) -> u64 {
    3 - node
}

fn is_sole_voter(world: &World, node: u64) -> bool {
    world.inner().members[&node].replica.is_sole_voter()
}

pub(super) fn status(world: &World, node: u64) -> Option<WitnessStatus> {
    world.live(node)?.node.witness.lock().unwrap().clone()
}

/// Checks after each step of Raft that only one node can commit. A node that is down counts, as it may return.
pub(super) fn check(world: &World) {
    let inner = world.inner();
    let position =
        |replica: &Replica, index: u64| replica.log.get(index as usize).map(|entry| entry.position);
    for (node, member) in inner.members.iter().filter(|(_, member)| member.replica.is_sole_voter()) {
        let other = &inner.members[&peer_of(*node)].replica;
        let committed = other.commit.saturating_sub(1);
        if other.is_sole_voter() {
            return world.fail("SPLIT BRAIN: each node is the only voter in its own log");
        }
        if position(&member.replica, committed) != position(other, committed) {
            world.fail(format!(
                "LOST: node {node} is the only voter, and lacks the committed entry {committed}"
            ));
        }
    }
}

/// Heals all faults, and waits until both nodes report `Ready` for the last membership in their logs.
pub(super) async fn heal(world: &Arc<World>) {
    liveness::end_faults(world);
    *world.bucket.down_until.lock().unwrap() = None;
    let is_ready = || {
        let [first, second] = [1, 2].map(|node| world.inner().members[&node].replica.membership);
        let ready = Some(WitnessStatus::Ready { membership: first.to_string() });
        first == second && status(world, 1) == ready && status(world, 2) == ready
    };
    let mut ready = std::pin::pin!(until(world, READY_TIMEOUT, "the pair is not ready", is_ready));
    if timeout(MILESTONE_TIMEOUT, &mut ready).await.is_err() {
        // A minute of writes during the archive's lease would only slow the run.
        world.lull(READY_TIMEOUT);
        ready.await;
    }
    world.end_lull();
    note!(world, "the pair is ready");
}

/// Like [`heal`], but messages, requests and apps then fail as often as before.
pub(super) async fn reset(world: &Arc<World>) {
    let rates = world.rates();
    heal(world).await;
    *world.rates.lock().unwrap() = rates;
}

/// Returns the next node that reaches a milestone, unless that takes too long.
async fn wait_for(world: &World, milestone: Milestone) -> Option<u64> {
    let mut reached = world.milestone.subscribe();
    let next = async {
        loop {
            reached.changed().await.expect("the world has the sender");
            if let Some((node, _)) = reached.borrow_and_update().filter(|(_, it)| *it == milestone) {
                return node;
            }
        }
    };
    timeout(MILESTONE_TIMEOUT, next).await.ok()
}

fn partition(world: &World) {
    world.cut([(1, 2), (2, 1)]);
}

/// Cuts a node off from its peer and the store. It stays out of the way then, even if an earlier fault restarts it.
fn unplug(world: &World, node: u64) {
    partition(world);
    note!(world, "node {node} can't reach the store");
    *world.bucket.unreachable_from.lock().unwrap() = Some(node);
}

/// Whether a node has sent a create for its membership. Its peer may have to wait for it then, as the design admits.
fn has_contended(world: &World, node: u64) -> bool {
    let name = format!("{}.winner", world.inner().members[&node].replica.membership);
    world.bucket.contenders.lock().unwrap().contains(&(node, name))
}

/// Requires that a node becomes the only voter, reports that, and commits.
async fn demand_takeover(world: &Arc<World>, time_limit: Duration) {
    let survivor = || [1, 2].into_iter().find(|node| is_sole_voter(world, *node));
    until(world, time_limit, "no node of a ready pair takes over", || survivor().is_some()).await;
    let Some(node) = survivor() else { return };
    world.end_lull();
    let is_reported = || status(world, node) == Some(WitnessStatus::Alone);
    until(world, TAKEOVER_TIMEOUT, "the survivor doesn't report that it is alone", is_reported).await;
    let commits = || world.checker.commits((node, 1, MAIN));
    let before = commits();
    until(world, TAKEOVER_TIMEOUT, "the survivor can't write", || commits() > before).await;
    world.saw(Visit::Survived);
}

/// Injects one failure into a ready pair, which must survive it.
pub(super) async fn fail_one(world: &Arc<World>, node: u64, rng: &mut Rng) {
    let rates = world.rates();
    heal(world).await;
    let is_excused = has_contended(world, node);
    match rng.below(8) {
        0..=2 => {
            nemesis::end(world, node, End::random(world)).await;
            unplug(world, node);
        }
        3 => unplug(world, node),
        4 => partition(world),
        5 => world.cut([(node, peer_of(node))]),
        6 if world.leader() == Some(peer_of(node)) => {
            note!(world, "node {node} receives no entries");
            world.inner().stalled_log = Some(node);
        }
        _ => world.set_disk_stalled(node, true),
    }
    if !is_excused {
        demand_takeover(world, TAKEOVER_TIMEOUT).await;
    }
    *world.rates.lock().unwrap() = rates;
}

/// Both machines of a ready pair lose power, and one returns. It must take over once the archive's lease has ended.
pub(super) async fn black_out(world: &Arc<World>, node: u64) {
    let rates = world.rates();
    heal(world).await;
    if !has_contended(world, peer_of(node)) {
        return_alone(world, node).await;
        demand_takeover(world, OWNER_LEASE_TAKEOVER_TIMEOUT).await;
    }
    *world.rates.lock().unwrap() = rates;
}

async fn return_alone(world: &Arc<World>, node: u64) {
    unplug(world, peer_of(node));
    for id in world.nodes() {
        nemesis::end(world, id, End::Power).await;
    }
    world.lull(OWNER_LEASE_TAKEOVER_TIMEOUT);
    world.start(node);
}

/// Partitions a ready pair, and disturbs the takeover at one of its steps.
pub(super) async fn interrupt_takeover(world: &Arc<World>, rng: &mut Rng) {
    reset(world).await;
    if rng.chance(500) {
        // Longer than the leader's head start, so that both nodes contend.
        *world.bucket.contend_delay.lock().unwrap() = rng.millis(400, 1500);
    }
    partition(world);
    let milestone = rng.pick(&[Milestone::Contend, Milestone::Contend, Milestone::Fence, Milestone::Append]);
    let Some(node) = wait_for(world, milestone).await else { return };
    match rng.below(6) {
        0 | 1 => nemesis::crash(world, node, rng.chance(500), rng.millis(5, 3000)).await,
        2 => world.cut([]),
        3 => {
            world.cut([]);
            world.rush(peer_of(node));
        }
        4 => unplug(world, node),
        _ => world.set_disk_stalled(node, true),
    }
    sleep(rng.millis(0, 2000)).await;
}

/// Lets one node take over. The link then fails again and again while the other is promoted, and a node may crash.
pub(super) async fn flap(world: &Arc<World>, node: u64, rng: &mut Rng) {
    if !is_sole_voter(world, 1) && !is_sole_voter(world, 2) {
        fail_one(world, node, rng).await;
    }
    // A promotion needs seconds without a lost message.
    let rates = world.rates();
    liveness::end_faults(world);
    for milestone in [Milestone::Promotion, Milestone::Repeat, Milestone::Open] {
        if rng.chance(300) || wait_for(world, milestone).await.is_none() {
            continue;
        }
        world.saw(Visit::Flapped);
        if rng.chance(500) {
            sleep(rng.millis(1, 6)).await;
        }
        world.cut(rng.pick(&[&[(1, 2), (2, 1)][..], &[(1, 2)], &[(2, 1)]]).iter().copied());
        if rng.chance(200) {
            nemesis::crash(world, rng.pick(&[1, 2]), true, rng.millis(5, 1000)).await;
        }
        sleep(rng.millis(50, 2000)).await;
        world.cut([]);
    }
    *world.rates.lock().unwrap() = rates;
}

/// Stops a node as its server does, so that it lends its vote. The link may fail meanwhile, and then both machines.
pub(super) async fn stop_cleanly(world: &Arc<World>, id: u64, rng: &mut Rng) {
    let Some(node) = world.live(id).map(|live| live.node.clone()) else { return };
    note!(world, "node {id} stops");
    let mut stopped = node.clone().spawn(async move {
        drain::run(&node, || ()).await;
        drain::resign(&node).await;
        lend_vote(&node).await;
    });
    let (milestone, is_cut) = (rng.pick(&[Milestone::Repeat, Milestone::Demotion]), rng.chance(500));
    tokio::select! {
        biased;
        _ = &mut stopped => {}
        Some(_) = wait_for(world, milestone), if is_cut => {
            unplug(world, peer_of(id));
            let _ = stopped.await;
            if rng.chance(300) {
                // The archive doesn't show that the peer has committed alone. Only the close keeps this node waiting.
                return_alone(world, id).await;
                return sleep(OWNER_LEASE_TAKEOVER_TIMEOUT).await;
            }
        }
    }
    nemesis::crash(world, id, false, rng.millis(5, 3000)).await;
}
