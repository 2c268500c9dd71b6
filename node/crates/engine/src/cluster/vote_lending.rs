//! Lets one of two voters stop, although the other one alone is not a majority. The stopping node lends its vote (it
//! is demoted to a learner), and takes it back when it returns (`announce.rs`). Until then, only the remaining voter
//! has everything that was committed.

use super::client::call_leader;
use super::message::PeerRequest;
use crate::node::Node;
use quire_raft::{NodeId, RaftError, RaftStatus, ServerState};
use quire_vfs::fault;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tracing::{info, warn};

/// Timeout for a stopping node to lend its vote.
const LEND_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a test can delay a node's exit after it has lent its vote.
const TEST_EXIT_DELAY: Duration = Duration::from_millis(1500);

/// The file that makes this node reclaim its vote, whatever its flags are.
fn path(node: &Node) -> PathBuf {
    node.config().data_dir.join("vote-lent")
}

/// Whether this node has lent its vote.
pub(super) fn has_lent(node: &Node) -> bool {
    path(node).exists()
}

/// Records that this node has its vote back.
pub(super) fn clear_lent(node: &Node) {
    if let Err(error) = std::fs::remove_file(path(node)) {
        warn!("{}: {error}", path(node).display());
    }
}

/// The other voter, if this node is one of exactly two voters.
fn other(status: &RaftStatus) -> Option<NodeId> {
    let is_one_of_two = status.voters.len() == 2 && status.voters.contains(&status.node_id);
    status.voters.iter().copied().find(|id| is_one_of_two && *id != status.node_id)
}

/// Lends this node's vote, if the other voter responds.
pub async fn lend_vote(node: &Arc<Node>) {
    let Some(other) = other(&node.raft_status()) else { return };
    let lend = async {
        if node.raft_status().state == ServerState::Leader {
            node.raft().transfer_leader(other).await.map_err(|error| error.to_string())?;
        }
        std::fs::write(path(node), "").map_err(|error| format!("{}: {error}", path(node).display()))?;
        let lent = call_leader(node, PeerRequest::LendVote { node_id: node.id() }, LEND_TIMEOUT).await;
        lent.map_err(|error| error.to_string())
    };
    match timeout(LEND_TIMEOUT, lend).await {
        Ok(Ok(_)) => {
            info!(to = other, "this node lent its vote until it is back: the other node can write alone")
        }
        Ok(Err(why)) => info!("this node keeps its vote: {why}"),
        Err(_) => info!("this node keeps its vote: node {other} did not respond in time"),
    }
    if fault::delays_shutdown() {
        tokio::time::sleep(TEST_EXIT_DELAY).await;
    }
}

/// On the leader: demotes a stopping voter to a learner.
pub(super) async fn serve(node: &Arc<Node>, id: NodeId) -> Result<(), RaftError> {
    if other(&node.raft_status()) != Some(id) {
        return Err(RaftError::Refused("a vote can be lent only in a cluster of exactly two voters".into()));
    }
    node.raft().demote(id).await
}
