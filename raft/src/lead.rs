//! A leader's view of its vote and its voters.

use std::collections::BTreeSet;

use openraft::async_runtime::WatchReceiver;

use crate::log::LogStore;
use crate::machine::Core;
use crate::types::Vote;
use crate::{NodeId, Peer};

/// This node's state as leader, as openraft reports it.
pub(crate) struct LeaderView {
    pub(crate) vote: Vote,
    /// The voters: two groups in a joint configuration.
    pub(crate) groups: Vec<BTreeSet<NodeId>>,
    pub(crate) peers: Vec<(NodeId, Peer)>,
    /// Whether the groups come from the newest membership in the log. openraft's metrics may lag behind it.
    pub(crate) is_newest: bool,
}

impl LeaderView {
    /// Reads the view from openraft's metrics. Returns `None` if this node is not the leader.
    pub(crate) fn of(core: &Core, log: &LogStore) -> Option<LeaderView> {
        let metrics = core.metrics();
        let metrics = metrics.borrow_watched();
        // After a restart, the stored vote still names this node as the leader.
        let is_leader = metrics.state == openraft::ServerState::Leader && metrics.vote.is_committed();
        let vote = Some(metrics.vote).filter(|vote| is_leader && log.follows(vote))?;
        let stored = &metrics.membership_config;
        let membership = stored.membership();
        Some(LeaderView {
            vote,
            groups: membership.get_joint_config().clone(),
            peers: membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect(),
            is_newest: stored.log_id().as_ref().map(|id| id.index()) >= log.last_membership(),
        })
    }
}
