//! Applies the leadership policy ([`quire_node_core::leadership`]) while this node leads.

use super::progress::can_others_vote;
use crate::cluster::fitness;
use crate::cluster::handover::{self, HandoverError};
use crate::config::leader::LeaderPolicy;
use crate::node::Node;
use crate::runtime::clock;
use quire_node_core::leadership::{Fitness, LeaderMonitor, Motive, Rank};
use quire_raft::ServerState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{debug, warn};

/// How often the leader checks whether another node should lead.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Transfers the leadership when another node should have it, for as long as the node runs.
pub async fn run(node: Arc<Node>) {
    let (mut monitor, mut term) = (LeaderMonitor::new(clock::now()), 0);
    let (mut has_warned_of_setting, mut has_warned_of_disk) = (false, false);
    loop {
        sleep(CHECK_INTERVAL).await;
        let (mut commits, status) = (node.leadership().take_commits(), node.raft_status());
        if status.state != ServerState::Leader {
            continue;
        }
        if std::mem::replace(&mut term, status.term) != status.term {
            monitor = LeaderMonitor::new(clock::now());
        }
        let policy = node.settings().get(|shared| shared.leader.clone());
        if policy == LeaderPolicy::Manual {
            commits.clear();
        }
        let excludes_all = !status.voters.iter().any(|&id| policy.allows(id));
        if !std::mem::replace(&mut has_warned_of_setting, excludes_all) && excludes_all {
            warn!(
                "the setting `leader` allows no voter, so it has no effect; correct it with `quire config set leader`"
            );
        }
        let own = fitness::of_leader(&node);
        let has_disk_fault = own.rank == Rank::DiskFault;
        has_warned_of_disk &= has_disk_fault;
        if let Some(motive) = monitor.poll(&own, commits, node.config().leader_window, clock::now())
            && let Err(error) = transfer(&node, own.clone(), motive).await
        {
            debug!(?motive, "leadership not transferred: {error}");
            if has_disk_fault && !std::mem::replace(&mut has_warned_of_disk, true) {
                warn!("this node still leads, so writes are refused: {}; {error}", own.why);
            }
        }
    }
}

/// Transfers the leadership, unless the successor would need a vote that this node can't save.
async fn transfer(node: &Arc<Node>, own: Fitness, motive: Motive) -> Result<(), HandoverError> {
    if !node.counts_towards_quorum() && !can_others_vote(node).await {
        return Err(HandoverError::NoMajority);
    }
    handover::transfer(node, own, motive).await
}
