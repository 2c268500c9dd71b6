//! Lets one of two voters stop, although the other one alone is not a majority. The stopping node lends its vote (it
//! is demoted to a learner), and asks for it again when it returns. Until then, only the remaining voter has everything
//! that was committed. So only a cluster that is meant to have two voters allows it ([`super::voters`]).
//!
//! The leader serves this request under the same lock as a promotion, and promotes no node that is stopping
//! (`membership.rs`). So a promotion either ends before the request is served, or doesn't take place.

use super::client::call_leader;
use super::lifecycle::observe;
use super::message::PeerRequest;
use super::{pair, voters};
use crate::node::Node;
use quire_node_core::lifecycle::LifecycleEvent;
use quire_node_core::voters::IntendedVoters;
use quire_node_util::lock::lock;
use quire_raft::{NodeId, RaftError, RaftStatus};
use quire_vfs::fault;
use std::sync::Arc;
use std::time::Duration;
use tracing::info;

/// Timeout for a stopping node to lend its vote.
const LEND_TIMEOUT: Duration = Duration::from_secs(3);
/// The same with a witness, if the leader is alive. The leader first closes the membership, and can't take over if this
/// node leaves before it has stored that entry.
const WITNESS_LEND_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a test can delay a node's exit after it has lent its vote.
const TEST_EXIT_DELAY: Duration = Duration::from_millis(1500);

/// Lends this node's vote, if there is one other voter, and it responds. That voter must lead by now.
pub async fn lend_vote(node: &Arc<Node>) {
    let mut lifecycle = node.lifecycle();
    lifecycle.step(LifecycleEvent::Observed(observe(node)));
    let status = node.raft_status();
    let other = status.voters.iter().copied().find(|id| *id != node.id());
    let Some(other) = other.filter(|_| lifecycle.lends_vote()) else { return };
    let has_contact = node.raft().time_since_contact().is_some_and(|silence| silence < LEND_TIMEOUT);
    let is_following = status.leader == Some(other) && has_contact;
    let timeout = if is_following && pair::has_witness(node) { WITNESS_LEND_TIMEOUT } else { LEND_TIMEOUT };
    match call_leader(node, PeerRequest::LendVote { node_id: node.id() }, timeout).await {
        Ok(_) => {
            let name = node.names.get(other);
            info!(
                to = other,
                name, "this node lent its vote until it is back: the other node can write alone"
            )
        }
        Err(why) => info!("this node has not lent its vote: {why}"),
    }
    if fault::delays_shutdown() {
        tokio::time::sleep(TEST_EXIT_DELAY).await;
    }
}

/// On the leader: demotes a stopping voter to a learner.
pub(super) async fn serve(node: &Arc<Node>, id: NodeId) -> Result<(), RaftError> {
    let _guard = node.changing_voters.lock().await;
    node.raft().confirm_member(id).await?;
    let intended = voters::update(node, |_| ()).await?;
    let RaftStatus { voters, peers, .. } = node.raft_status();
    // A member that is still catching up counts only from its promotion on. One that has never responded may be such.
    let profiles = lock(&node.names.profiles).clone();
    let is_joining = |id: &&NodeId| {
        !intended.ids.contains(id) && profiles.get(id).is_none_or(|profile| profile.wants_vote)
    };
    let count = intended.count.max(intended.ids.len() + peers.keys().filter(is_joining).count());
    let intended = IntendedVoters { count, ..intended };
    if voters.contains(&id) && (voters.len() != 2 || !intended.allows_lending() || id == node.id()) {
        return Err(RaftError::Refused(format!(
            "only a follower in a cluster of two lends its vote, and this one is meant to have {count} voters"
        )));
    }
    pair::prove_peer(node).await?;
    node.raft().demote(id).await
}
