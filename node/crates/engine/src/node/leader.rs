//! Reports who leads, as far as this node knows, and how long requests should wait for a leader.
//!
//! Raft's status names a dead or unreachable leader until another one is elected, which never happens without a
//! majority. So clients get the leader from this module.

use crate::node::Node;
use quire_raft::{NodeId, Peer};
use std::time::Duration;

/// How long a request waits for an election, after the leader counts as gone.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// The leader. `None` if this node knows of none, or was removed from its cluster.
pub fn current(node: &Node) -> Option<(NodeId, Peer)> {
    node.leadership().removed().is_none().then_some(())?;
    let id = node.raft().leader().ok()?;
    Some((id, node.raft_status().peers.get(&id)?.clone()))
}

/// The leader, if it is another node.
pub fn remote(node: &Node) -> Option<(NodeId, Peer)> {
    current(node).filter(|(id, _)| *id != node.id())
}

/// Whether there has been no leader for so long that requests shouldn't wait for one.
pub fn is_election_overdue(node: &Node) -> bool {
    remaining(node).is_zero()
}

/// Waits until [`is_election_overdue`] is true.
pub async fn wait_election_overdue(node: &Node) {
    loop {
        match remaining(node) {
            Duration::ZERO => return,
            remaining => tokio::time::sleep(remaining).await,
        }
    }
}

fn remaining(node: &Node) -> Duration {
    let limit = ELECTION_WAIT + node.raft().liveness_timeout();
    node.raft().leader().map_or_else(|silence| limit.saturating_sub(silence), |_| limit)
}
