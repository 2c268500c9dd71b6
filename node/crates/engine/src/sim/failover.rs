//! Runs whose only faults are leader changes. In them, each transaction that has its lease must commit, unless its own
//! node is the one that fails. All other runs check only that resuming is safe, some with wrong lists of lease holders.

use super::nemesis::{self, End};
use super::world::{World, note};
use crate::cluster::{LeaseHolder, PeerResponse};
use crate::node::Node;
use crate::runtime::clock;
use quire_raft::rng::Rng;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A false holder is one of this many last sessions of its node.
const RECENT_SESSIONS: u64 = 24;

/// When the transactions of a node may fail.
#[derive(Debug)]
pub(super) struct Outage {
    node: u64,
    /// `None` while it lasts.
    until: Option<Instant>,
}

/// Changes the leader, and waits until all nodes follow the next one.
pub(super) async fn change_leader(world: &Arc<World>, rng: &mut Rng) {
    let Some(leader) = world.leader() else { return };
    let (nodes, down) = (world.nodes(), rng.millis(5, 1500));
    match rng.below(4) {
        0 => {
            // Each election may interrupt the one before, or the reacquisition of a lease.
            for _ in 0..=rng.below(3) {
                let node = rng.pick(&nodes);
                note!(world, "node {node} triggers an election");
                world.rush(node);
                sleep(rng.millis(0, 30)).await;
            }
        }
        1 => {
            let (Some(live), to) = (world.live(leader), rng.pick(&nodes)) else { return };
            note!(world, "node {leader} transfers the leadership to node {to}, without a drain");
            let _ = live.node.raft().hand_over(to).await;
        }
        2 => {
            world.inner().outages.push(Outage { node: leader, until: None });
            nemesis::end(world, leader, End::Killed).await;
            sleep(down).await;
            world.start(leader);
        }
        _ => {
            world.inner().outages.push(Outage { node: leader, until: None });
            world.cut(nodes.iter().filter(|id| **id != leader).flat_map(|id| [(leader, *id), (*id, leader)]));
            // Without an election, it is the writers on other nodes that were cut off from their leader.
            super::until(world, RECOVERY_TIMEOUT, "there is no election", || world.leader() != Some(leader))
                .await;
            sleep(down).await;
            world.cut([]);
        }
    }
    let follows = |id: &u64| {
        let term = world.inner().members.values().map(|member| member.replica.term).max();
        world
            .live(*id)
            .is_some_and(|it| it.node.is_ready() && Some(it.node.leadership().applied_term()) == term)
    };
    super::until(world, RECOVERY_TIMEOUT, "a node has no leader", || nodes.iter().all(follows)).await;
    for outage in &mut world.inner().outages {
        outage.until.get_or_insert_with(clock::now);
    }
}

/// Checks a transaction that has failed on a node, and began at `began`.
pub(super) fn check_failure(world: &World, app: (u64, u64), began: Instant, why: &str) {
    let is_excused =
        |outage: &Outage| outage.node == app.0 && outage.until.is_none_or(|until| until >= began);
    let must_commit = world.inner().must_commit;
    if must_commit && !world.inner().outages.iter().any(is_excused) {
        world.fail(format!("FAILOVER: a transaction of app {app:?} failed although its node was up: {why}"));
    }
}

/// A response to `Holders` that may omit holders, misorder them, or name sessions that hold nothing.
pub(super) fn falsify(world: &World, node: &Node, response: PeerResponse) -> PeerResponse {
    let PeerResponse::Holders(mut holders) = response else { return response };
    let databases: Vec<_> = world.model().histories().map(|(id, _)| id.0).collect();
    world.rng(|rng| {
        holders.retain(|_| rng.chance(600));
        for database in databases {
            if rng.chance(400) {
                holders.push(LeaseHolder {
                    database,
                    session: node.new_session() - rng.below(RECENT_SESSIONS),
                    term: 0,
                    token: 0,
                });
            }
        }
        holders.iter_mut().for_each(|holder| (holder.term, holder.token) = (rng.below(9), rng.number()));
    });
    PeerResponse::Holders(holders)
}
