//! On the leader: what the setting `witness` adds to changes of the membership and of the settings.
//! [`crate::witness`] uses the store.
//!
//! While a membership with two voters is in the log but isn't committed, neither voter can take over. So the peer proves
//! that it can store an entry just before each such membership is proposed.

use super::admission::AdmissionError;
use super::client::{ATTEMPT_TIMEOUT, PROBE_TIMEOUT, RETRY_DELAY, call};
use super::message::{PeerRequest, PeerResponse, nonce};
use super::{report, voters};
use crate::node::Node;
use quire_node_core::command::Command;
use quire_node_core::settings::SettingChange;
use quire_raft::{LogPosition, NodeId, RaftError, RaftStatus, ServerState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a link must have worked before it is needed for every commit.
const STABLE_CONTACT: Duration = Duration::from_secs(2);

/// Whether the setting is on in the entries that this node has applied. A flag alone doesn't count.
pub(crate) fn has_witness(node: &Node) -> bool {
    node.settings().cluster().borrow().has_witness()
}

/// The other voter, if this node is one of two.
pub(crate) fn peer_of(status: &RaftStatus) -> Option<NodeId> {
    let is_pair = status.voters.len() == 2 && status.voters.contains(&status.node_id);
    status.voters.iter().copied().find(|id| is_pair && *id != status.node_id)
}

/// Before a change of the membership: has the other voter store an entry, if this is a pair with a witness.
pub(super) async fn prove_peer(node: &Node) -> Result<(), RaftError> {
    let status = node.raft_status();
    // The change itself tells the caller who leads instead.
    match peer_of(&status).filter(|_| status.state == ServerState::Leader && has_witness(node)) {
        Some(peer) => store_barrier(node, peer).await,
        None => Ok(()),
    }
}

/// Before a promotion that forms a pair with a witness: waits for unbroken contact, and has the learner store an entry.
pub(super) async fn prove_learner(node: &Arc<Node>, id: NodeId) -> Result<(), AdmissionError> {
    if !has_witness(node) || node.raft_status().voters.len() != 1 {
        return Ok(());
    }
    let (until, request) = (Instant::now() + STABLE_CONTACT, PeerRequest::Witness { node_id: node.id() });
    while Instant::now() < until {
        let limit = node.raft().liveness_timeout() / 2 + node.raft().round_trip_allowance(id);
        match call(node, id, &request, limit).await {
            PeerResponse::Index(_) => sleep(RETRY_DELAY).await,
            other => {
                return Err(AdmissionError::UnstableContact {
                    label: node.label(id),
                    response: other.into(),
                });
            }
        }
    }
    check_bucket(node, id).await?;
    Ok(store_barrier(node, id).await?)
}

/// Fails if a new node hasn't found the archive that this one writes. While that fails here too, a second copy matters more.
async fn check_bucket(node: &Arc<Node>, id: NodeId) -> Result<(), AdmissionError> {
    let has_archive = node.archive().status().is_some_and(|status| status.error.is_none());
    if !has_archive || voters::intended(node).ids.contains(&id) {
        return Ok(());
    }
    match report::fetch(node, id, None, PROBE_TIMEOUT + node.raft().round_trip_allowance(id)).await {
        Ok(report) if report["has_found_archive"] == false => {
            Err(AdmissionError::ArchiveUnread { label: node.label(id) })
        }
        Ok(_) => Ok(()),
        Err(error) => Err(AdmissionError::NoReport { label: node.label(id), error }),
    }
}

async fn store_barrier(node: &Node, id: NodeId) -> Result<(), RaftError> {
    let stored = async {
        let barrier = node.raft().propose(Command::Barrier { nonce: nonce() }.encode()).await;
        let index = barrier.ok()?.index;
        node.wait_dispatched(index).await;
        let has_entry = |status: &RaftStatus| status.replication.get(&id) >= Some(&index);
        node.raft().watch().wait_for(has_entry).await.ok().map(drop)
    };
    let stored = timeout(PROBE_TIMEOUT + node.raft().round_trip_allowance(id), stored).await;
    stored.ok().flatten().ok_or_else(|| {
        RaftError::NoQuorum(format!("node {} has not stored an entry in time", node.label(id)))
    })
}

/// Commits a membership that is identical to `last`, for the caller to open.
pub(crate) async fn repeat_membership(node: &Node, last: LogPosition) -> Result<LogPosition, RaftError> {
    let _guard = node.changing_voters.lock().await;
    // Without a stored number, a survivor would take itself for a cluster of one.
    voters::update(node, |_| ()).await?;
    prove_peer(node).await?;
    // The barrier has also settled an earlier `turn_off`.
    if !has_witness(node) {
        return Err(RaftError::Refused("the witness was turned off".into()));
    }
    node.raft().repeat_membership(last).await
}

/// Closes the membership, and then commits a change that turns the witness off. Returns that entry.
pub(super) async fn turn_off(node: &Node, change: SettingChange) -> Result<u64, RaftError> {
    let _guard = node.changing_voters.lock().await;
    node.raft().read_barrier(ATTEMPT_TIMEOUT).await?;
    let status = node.raft_status();
    if let Some((peer, last)) = peer_of(&status).zip(status.membership) {
        store_barrier(node, peer).await?;
        node.raft().repeat_membership(last).await?;
    }
    // Another leader may have opened a later membership.
    let proposed = node.raft().propose_in_term(Command::Configure(change).encode(), status.term).await;
    let index = proposed?.index;
    node.wait_dispatched(index).await;
    Ok(index)
}
