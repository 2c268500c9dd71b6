//! On the leader: monitors how far the other members are behind, and removes dead ones if the cluster is configured to.

use crate::cluster::membership::{Removal, remove_other};
use crate::cluster::reachability::is_down;
use crate::node::Node;
use crate::node::log_times::LogTimes;
use crate::runtime::clock;
use quire_node_util::lock::lock;
use quire_raft::{NodeId, ServerState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{debug, warn};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum number of voters that must remain after a removal. A smaller cluster tolerates no failure, so a removal
/// gains nothing, and the dead member might still return. In such a cluster, a learner may also be a voter that has
/// lent its vote.
const MIN_VOTERS: usize = 3;

/// Samples the log's progress, for as long as the node runs.
pub async fn sample_log(node: Arc<Node>) {
    loop {
        let status = node.raft_status();
        match status.replication.values().min().filter(|_| status.state == ServerState::Leader) {
            Some(replicated) => {
                lock(&node.log_times).sample(status.last_log_index.unwrap_or(0), *replicated, clock::now())
            }
            None => *lock(&node.log_times) = LogTimes::default(),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes members that are down, and have been silent for `remove-dead-after-s` while this node led with a quorum.
/// Silence is measured in polls, so that a pause of this process doesn't count against other members.
pub async fn remove_dead(node: Arc<Node>) {
    let mut silent = BTreeMap::<NodeId, Duration>::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let limit = node.settings().get(|shared| shared.remove_dead_after);
        let Some(limit) = limit.filter(|_| node.leadership().leading().is_ok()) else {
            silent.clear();
            continue;
        };
        let status = node.raft_status();
        // The silence of a member that is refused for its version begins only when it stops.
        let is_silent = |id: NodeId| !node.raft().is_responsive(id) && !node.raft().is_incompatible(id);
        let unresponsive = status.replication.keys().filter(|id| is_silent(**id));
        silent = unresponsive
            .map(|id| (*id, silent.get(id).map_or(Duration::ZERO, |time| *time + POLL_INTERVAL)))
            .collect();
        let is_removable = |id| status.voters.iter().filter(|voter| *voter != id).count() >= MIN_VOTERS;
        if let Some((&id, _)) = silent.iter().find(|(id, time)| **time >= limit && is_removable(*id)) {
            if !is_down(&node, id).await {
                silent.remove(&id);
                continue;
            }
            match remove_other(&node, id, Removal::Shrink).await {
                Ok(()) => warn!(
                    node = id,
                    name = node.names.get(id),
                    "removed a member that was silent for {limit:?}"
                ),
                Err(why) => debug!(node = id, "can't remove the dead member yet: {why}"),
            }
        }
    }
}
