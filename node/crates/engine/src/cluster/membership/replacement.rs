//! On the leader: a node that has lost its disk joins under a new id, and replaces its former member.
//!
//! The former member is the one with the same Raft address, or else the only one with the same name. It is
//! removed only if it is down, and the other voters form a quorum without it. So a wrong guess loses no commit:
//! the member learns that it was removed when it returns.

use super::{Removal, remove_other};
use crate::cluster::admission::AdmissionError;
use crate::cluster::client::{PROBE_TIMEOUT, call_address};
use crate::cluster::message::{PeerRequest, PeerResponse};
use crate::cluster::reachability::is_down;
use crate::node::Node;
use quire_raft::{NodeId, Peer};
use std::sync::Arc;
use tracing::warn;

/// Removes the member that a joining node replaces, if there is one. After an error the node retries.
pub(super) async fn remove_predecessor(
    node: &Arc<Node>,
    id: NodeId,
    peer: &Peer,
    votes: bool,
) -> Result<(), AdmissionError> {
    let status = node.raft_status();
    if status.leader != Some(node.id()) || status.peers.contains_key(&id) {
        return Ok(());
    }
    let name = match call_address(node, &peer.raft_addr, &PeerRequest::Hello, PROBE_TIMEOUT).await {
        Ok(PeerResponse::Hello { node_id, name, .. }) if node_id == id => name,
        other => {
            let address = peer.raft_addr.clone();
            return Err(AdmissionError::Unidentified { id, address, response: other.into() });
        }
    };
    node.names.set(id, &name);
    let at_address =
        status.peers.iter().find(|(_, member)| member.raft_addr == peer.raft_addr).map(|(old, _)| *old);
    let named = node.names.find(&name, status.peers.keys().copied());
    let only_named = <[NodeId; 1]>::try_from(named).ok().map(|[old]| old);
    let Some(old) = at_address.or(only_named) else { return Ok(()) };
    if old == node.id() || !votes && status.voters.contains(&old) || !is_down(node, old).await {
        return Ok(());
    }
    let stays = |error| AdmissionError::PredecessorStays { label: node.label(old), error: Box::new(error) };
    remove_other(node, old, Removal::Replace).await.map_err(stays)?;
    warn!(node = old, by = id, name, "replaced an unresponsive member");
    Ok(())
}
