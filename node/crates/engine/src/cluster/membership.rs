//! Changes the membership on the leader: nodes join, move and are removed, and leadership is transferred.

mod replacement;

use super::admission::AdmissionError;
use super::client::{Attempts, LeaderError, PROBE_TIMEOUT, attempt, call, call_address};
use super::message::{PeerRequest, PeerResponse, nonce};
use super::{discovery, fitness, handover, pair, voters};
use crate::node::Node;
use quire_node_core::command::Command;
use quire_raft::quorum::is_majority;
use quire_raft::{LogPosition, NodeId, Peer, RaftError, RaftStatus, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

/// How long a removal waits for the remaining voters to store an entry.
const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a removal waits for the upload of entries that only the leaving member has.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a leader checks for a joint configuration.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// On the leader: adds a node as a learner, and promotes it once it has caught up. After an error the node retries, and
/// the join resumes where it stopped.
pub(crate) async fn join(
    node: &Arc<Node>,
    id: NodeId,
    peer: Peer,
    voter: bool,
) -> Result<(), AdmissionError> {
    let raft = node.raft();
    check_new_member(node, id, &peer).await?;
    replacement::remove_predecessor(node, id, &peer, voter).await?;
    pair::prove_peer(node).await?;
    raft.add_learner(id, peer.clone(), node.config().catch_up_timeout).await?;
    if voter && !raft.status().voters.contains(&id) {
        promote(node, id).await?;
    }
    info!(node = id, name = node.names.get(id), raft_addr = peer.raft_addr, voter, "joined");
    Ok(())
}

/// On the leader: promotes a learner, unless it is stopping (`vote_lending.rs`).
async fn promote(node: &Arc<Node>, id: NodeId) -> Result<(), AdmissionError> {
    pair::prove_learner(node, id).await?;
    let _guard = node.changing_voters.lock().await;
    match call(node, id, &PeerRequest::Hello, PROBE_TIMEOUT).await {
        PeerResponse::Hello { stopping: false, .. } => {
            voters::update(node, |intended| intended.add(id)).await?;
            pair::prove_peer(node).await?;
            Ok(node.raft().promote(id).await?)
        }
        _ => Err(AdmissionError::Stopping { label: node.label(id) }),
    }
}

/// Checks whether a node with an empty directory may join under this id. Fails if a member with this id is a voter or
/// has stored entries, as the node has then lost its log and its votes.
pub(crate) async fn may_join(node: &Arc<Node>, id: NodeId, peer: Peer) -> Result<(), AdmissionError> {
    let raft = node.raft();
    discovery::record_joiner(node, id, &peer.raft_addr);
    // Any node that knows the id as a voter can refuse without the leader: the id is still a voter, or has been removed
    // since.
    check_lost_disk(&raft.status(), id, &peer)?;
    raft.confirm_member(id).await?;
    check_lost_disk(&raft.status(), id, &peer)?;
    check_new_member(node, id, &peer).await
}

/// Fails if a member has this id at another address. The new node probably uses the id by mistake.
fn check_id(status: &RaftStatus, id: NodeId, peer: &Peer) -> Result<(), RaftError> {
    match status.peers.get(&id) {
        Some(listed) if listed != peer => Err(RaftError::Refused(format!(
            "node id {id} belongs to the member at {}; give the new node an id of its own",
            listed.raft_addr
        ))),
        _ => Ok(()),
    }
}

fn check_lost_disk(status: &RaftStatus, id: NodeId, peer: &Peer) -> Result<(), RaftError> {
    check_id(status, id, peer)?;
    let what = if status.voters.contains(&id) {
        "is a voter of this cluster"
    } else if status.replication.get(&id).is_some_and(|&matched| matched > 0) {
        "belongs to a member that has entries of the log"
    } else {
        return Ok(());
    };
    Err(RaftError::Refused(format!(
        "node id {id} {what}, but this node's data directory is empty. A node that has lost its log and its votes \
         must not rejoin under the same id. If the old directory still exists, start the node with it. \
         Otherwise remove the old node (`quire remove {id}`), and start the new one with a --node-id that was never used, \
         and an empty data directory. Without --node-id, a node that joins does both by itself"
    )))
}

async fn check_new_member(node: &Arc<Node>, id: NodeId, peer: &Peer) -> Result<(), AdmissionError> {
    let raft = node.raft();
    let status = raft.status();
    if !node.lifecycle().admits_nodes() {
        return Err(AdmissionError::Starting);
    }
    if node.config().ephemeral {
        return Err(RaftError::Refused(
            "this cluster's node has --ephemeral, and so must stay alone: give it a disk, and remove that flag".into(),
        )
        .into());
    }
    if raft.is_abandoned(id) {
        return Err(RaftError::Refused(format!(
            "node id {id} belonged to a member that this cluster was recovered without; use an id that was never used"
        )).into());
    }
    // Waits for the entries that the leader knows to be committed, as they may remove members. A node without a cluster
    // has no such entries.
    if let Some(committed) = status.committed_index {
        node.wait_dispatched(committed).await;
    }
    if !status.peers.contains_key(&id) && node.machine().was_removed(id) {
        return Err(RaftError::Refused(format!(
            "node id {id} was removed from this cluster, and ids are not used again: start the new node with a \
             --node-id that was never used, and an empty data directory"
        )).into());
    }
    Ok(check_id(&status, id, peer)?)
}

/// On the leader: updates a member's addresses, and promotes it if it wants a vote.
pub(crate) async fn serve_announce(
    node: &Arc<Node>,
    id: NodeId,
    peer: Peer,
    voter: bool,
    committed: Option<LogPosition>,
) -> Result<PeerResponse, AdmissionError> {
    let raft = node.raft();
    if let Some(address) = find_running_original(node, id, &peer.raft_addr).await {
        // Only the leader knows which of the two processes is the member.
        raft.confirm_member(id).await?;
        warn!(
            node = id,
            member = address,
            duplicate = peer.raft_addr,
            "refused a duplicate of a running member"
        );
        return Ok(PeerResponse::Duplicate(address));
    }
    raft.record_peer_address(id, &peer.raft_addr);
    if !raft.confirm_member(id).await? {
        // Report `NotMember` only to a former member. The sender may belong to another cluster with the same key.
        return Ok(if raft.is_abandoned(id) || committed.is_some_and(|at| raft.has_entry(at)) {
            PeerResponse::NotMember
        } else {
            PeerResponse::Unavailable("the node is not a member, and its log is not from this cluster".into())
        });
    }
    let status = raft.status();
    if status.peers.get(&id) != Some(&peer) {
        info!(
            node = id,
            name = node.names.get(id),
            raft_addr = peer.raft_addr,
            http_addr = peer.http_addr,
            "a member has moved"
        );
        pair::prove_peer(node).await?;
        match raft.add_learner(id, peer, Duration::ZERO).await {
            Ok(()) | Err(RaftError::NotCaughtUp { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if voter && !status.voters.contains(&id) {
        promote(node, id).await?;
        info!(node = id, name = node.names.get(id), "a learner has caught up and is now a voter");
    }
    Ok(PeerResponse::Index(0))
}

/// On any member: learns the new address of a member, unless it still responds at its old one.
pub(super) async fn check_address(node: &Arc<Node>, id: NodeId, moved: &str) -> PeerResponse {
    if node.raft_status().peers.is_empty() {
        return PeerResponse::Unavailable("this node knows no members".into());
    }
    if let Some(original) = find_running_original(node, id, moved).await {
        return PeerResponse::Duplicate(original);
    }
    node.raft().record_peer_address(id, moved);
    PeerResponse::Index(0)
}

/// Checks a member that seems to have moved. Returns its old address if another process with its id still responds
/// there.
pub(super) async fn find_running_original(node: &Arc<Node>, id: NodeId, moved: &str) -> Option<String> {
    let mut status = node.raft_status();
    let listed = status.peers.remove(&id)?.raft_addr;
    // The clone of a lone node is a cluster of its own.
    if listed == moved || status.peers.is_empty() {
        return None;
    }
    match call_address(node, &listed, &PeerRequest::Hello, PROBE_TIMEOUT).await.ok()? {
        // A node that has only changed its advertised address responds at both, and is not a duplicate.
        PeerResponse::Hello { node_id, raft_addr, .. } if node_id == id && raft_addr != moved => Some(listed),
        _ => None,
    }
}

/// On the leader: removes a member. A leader that is to be removed hands over first, and its successor
/// removes it.
pub(crate) async fn serve_remove(node: &Arc<Node>, id: NodeId) -> Result<PeerResponse, RaftError> {
    let raft = node.raft();
    if !raft.confirm_member(id).await? {
        return Ok(PeerResponse::NotMember);
    }
    if raft.status().voters == BTreeSet::from([id]) {
        return Err(RaftError::Refused(format!(
            "node {} is the only voter, and a cluster needs one: let another node join first",
            node.label(id)
        )));
    }
    check_archive_without(node, id).await?;
    if id == node.id() {
        check_quorum_without(node, id).await?;
        return Ok(match handover::resign(node, "it is being removed").await.map_err(PeerResponse::from) {
            Ok(()) => PeerResponse::NotLeader(None),
            Err(PeerResponse::Refused(why)) => {
                PeerResponse::Refused(format!("node {} leads, and {why}", node.label(id)))
            }
            Err(response) => response,
        });
    }
    remove_other(node, id, Removal::Shrink).await?;
    info!(node = id, name = node.names.get(id), "removed from the cluster");
    Ok(PeerResponse::Index(0))
}

/// On the leader: fails if the archive needs entries that only node `id` has, and doesn't get them in time.
async fn check_archive_without(node: &Arc<Node>, id: NodeId) -> Result<(), RaftError> {
    if handover::has_voter_with_log(node, id).await
        || fitness::reads_archive(node, id).await.is_none()
        || node.archive().wait_recorded(node.dispatched_index(), UPLOAD_TIMEOUT).await
    {
        return Ok(());
    }
    Err(RaftError::Refused(format!(
        "the archive lacks commits that are only in the log of node {}: try again once `quire verify --archive` \
         succeeds, or accept a gap by stopping that node first",
        node.label(id)
    )))
}

/// What a removal does to the intended number of voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// It falls, if the member has voted.
    Shrink,
    /// It stays, as another node is joining in the member's place.
    Replace,
}

/// On the leader: removes another member, unless that would cost the quorum.
pub(crate) async fn remove_other(node: &Node, id: NodeId, removal: Removal) -> Result<(), RaftError> {
    // The quorum check is valid only for the current set of voters.
    let _guard = node.changing_voters.lock().await;
    node.raft().leave_joint().await?;
    check_quorum_without(node, id).await?;
    voters::update(node, |intended| {
        if removal == Removal::Replace {
            intended.vacate(id);
        }
    })
    .await?;
    node.raft().remove(id).await
}

/// On the leader: fails unless the other voters have a quorum without node `id`. They prove it by storing a new entry,
/// as a voter with a full or stalled disk may still respond to probes.
async fn check_quorum_without(node: &Node, id: NodeId) -> Result<(), RaftError> {
    let barrier = node.raft().propose(Command::Barrier { nonce: nonce() }.encode()).await;
    let index = barrier?.index;
    let lagging = |status: &RaftStatus| -> Vec<NodeId> {
        let others = status.voters.iter().filter(|voter| ![id, status.node_id].contains(voter));
        others
            .filter(|voter| status.replication.get(voter).is_none_or(|matched| *matched < index))
            .copied()
            .collect()
    };
    let has_quorum = |status: &RaftStatus| {
        let remaining = status.voters.iter().copied().filter(|voter| *voter != id).collect();
        let lagging = lagging(status);
        is_majority(&[remaining], |voter| !lagging.contains(voter))
    };
    let _ = timeout(QUORUM_CHECK_TIMEOUT, node.raft().watch().wait_for(has_quorum)).await;
    let status = node.raft_status();
    match lagging(&status).first() {
        _ if status.state != ServerState::Leader => Err(RaftError::NotLeader { leader: None }),
        Some(other) if !has_quorum(&status) => Err(RaftError::Refused(format!(
            "removing node {id} would leave the cluster without a quorum, as node {other} is down or not replicating: \
             bring node {other} back, or remove it first",
            id = node.label(id),
            other = node.label(*other)
        ))),
        _ => Ok(()),
    }
}

/// Whenever this node leads, ends a change of voters that a timeout or a failover has interrupted.
pub async fn end_interrupted_changes(node: Arc<Node>) {
    loop {
        sleep(POLL_INTERVAL).await;
        if node.leadership().leading().is_ok() && node.raft().joint_voters().is_some() {
            match node.raft().leave_joint().await {
                Ok(Some(voters)) => warn!(?voters, "ended an interrupted membership change"),
                Ok(None) => {}
                Err(error) => debug!("the configuration is still joint: {error}"),
            }
        }
    }
}

/// Removes a member of the cluster, whichever node leads.
pub async fn remove(node: &Arc<Node>, id: NodeId, timeout: Duration) -> Result<(), LeaderError> {
    let mut attempts = Attempts::within(timeout);
    let mut tried = false;
    while let Some(left) = attempts.next().await {
        let response = attempt(node, &PeerRequest::Remove { node_id: id }, left, left).await;
        match &response {
            // An earlier attempt may have removed the member, though its response was lost.
            PeerResponse::NotMember if tried => return Ok(()),
            PeerResponse::NotMember => {
                let why = format!("node {id} is not a member; `quire status` lists them");
                return Err(LeaderError::Refused(why));
            }
            PeerResponse::Refused(_) if tried && id == node.id() && node.leadership().removed().is_some() => {
                return Ok(());
            }
            PeerResponse::Unavailable(_) => tried = true,
            PeerResponse::NotLeader(_) => tried |= id == node.id(),
            _ => {}
        }
        if let Some(result) = attempts.definite_result(response) {
            return result.map(drop);
        }
    }
    Err(attempts.into_error())
}

/// Transfers leadership to `to`, or else to the best candidate among the voters. With `wait`, returns once this node
/// knows the new leader; otherwise, once the old leader has confirmed the transfer.
pub async fn step_down(
    node: &Arc<Node>,
    to: Option<NodeId>,
    wait: bool,
    timeout: Duration,
) -> Result<(), LeaderError> {
    let mut attempts = Attempts::within(timeout);
    let (mut from, mut done) = (None, false);
    let has_changed = |leader: Option<NodeId>, from| leader.is_some() && leader != from;
    let is_over = |from| {
        // Use the leader that `GET /leader` reports, which may lag slightly behind Raft's status.
        let leader = node.raft().leader().ok();
        !wait || if to.is_some() { leader == to } else { has_changed(leader, from) }
    };
    while let Some(left) = attempts.next().await {
        if done {
            if is_over(from) {
                return Ok(());
            }
            continue;
        }
        let leader = node.raft_status().leader;
        if to.is_none() && from.is_some() && has_changed(leader, from) {
            // An earlier attempt has handed over, though its response was lost.
            done = true;
            continue;
        }
        if leader.is_none() {
            continue;
        }
        from = from.or(leader);
        let response = attempt(node, &PeerRequest::StepDown { to }, left, left).await;
        match attempts.definite_result(response) {
            Some(Ok(_)) if is_over(from) => return Ok(()),
            Some(Ok(_)) => done = true,
            Some(Err(why)) => return Err(why),
            None => {}
        }
    }
    Err(attempts.into_error())
}
