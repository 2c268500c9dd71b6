//! Rotates the cluster key while the cluster runs, in the three phases of [`KeyPhase`].
//!
//! The new secret goes straight to each member over TLS, and is in no log, snapshot or archive. So all members must be
//! up: a member that missed the secret would be locked out. An interrupted rotation leaves a working cluster that may
//! still trust the old key, and the next rotation cleans up after it.

use super::client::{ATTEMPT_TIMEOUT, Attempts, LeaderError, ServeLocally as _, call, call_leader};
use super::message::{PeerRequest, PeerResponse, RotationStep};
use crate::node::Node;
use futures_util::future::try_join_all;
use quire_raft::{KeyPhase, KeySecret, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// How long a member may take for one phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(10);
const PHASES: [KeyPhase; 3] = [KeyPhase::Trust, KeyPhase::Use, KeyPhase::Retire];

/// Rotates the key. Returns the new generation, once no member trusts an earlier one.
pub async fn rotate(node: &Arc<Node>) -> Result<u64, LeaderError> {
    let members = current_members(node).await?;
    let latest = call_all(node, &members, &PeerRequest::KeyGeneration).await?;
    let generation = latest.into_iter().max().unwrap_or_default().saturating_add(1);
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|error| LeaderError::Unavailable(format!("can't generate random numbers: {error}")))?;
    for phase in 0..PHASES.len() {
        if current_members(node).await? != members {
            return Err(LeaderError::Unavailable("the members have changed: rotate the key again".into()));
        }
        call_all(node, &members, &PeerRequest::RotateKey(RotationStep { phase, generation, bytes })).await?;
    }
    Ok(generation)
}

/// The current members, confirmed by a quorum.
async fn current_members(node: &Arc<Node>) -> Result<BTreeSet<NodeId>, LeaderError> {
    let index = call_leader(node, PeerRequest::ReadIndex { confirm: true }, PHASE_TIMEOUT).await?;
    let behind = |_| LeaderError::Unavailable("this node is behind: try another one".into());
    tokio::time::timeout(PHASE_TIMEOUT, node.wait_dispatched(index)).await.map_err(behind)?;
    Ok(node.raft_status().peers.into_keys().collect())
}

/// Sends a request to all members. Retries, as the last phase closes the connection that carries the request.
async fn call_all(
    node: &Arc<Node>,
    members: &BTreeSet<NodeId>,
    request: &PeerRequest,
) -> Result<Vec<u64>, LeaderError> {
    let call_one = async |id: NodeId| {
        let mut attempts = Attempts::within(PHASE_TIMEOUT);
        let failed = loop {
            let Some(left) = attempts.next().await else { break attempts.into_error() };
            let response = match id == node.id() {
                true => node.serve_locally(request.clone()).await,
                false => call(node, id, request, left.min(ATTEMPT_TIMEOUT)).await,
            };
            match attempts.definite_result(response) {
                Some(Ok(number)) => return Ok(number),
                Some(Err(error)) => break error,
                None => {}
            }
        };
        Err(LeaderError::Unavailable(format!(
            "the old key may still be valid, as node {} didn't take part: {failed}. Rotate the key again when all \
             members are up and run this version",
            node.label(id)
        )))
    };
    try_join_all(members.iter().copied().map(call_one)).await
}

/// Applies one phase on this node.
pub(super) async fn serve(node: &Arc<Node>, step: RotationStep) -> PeerResponse {
    let Some(&phase) = PHASES.get(step.phase) else {
        return PeerResponse::Refused("unknown key rotation phase".into());
    };
    let (node, secret) = (node.clone(), KeySecret { generation: step.generation, bytes: step.bytes });
    match spawn_blocking(move || node.rotate_key(secret, phase)).await {
        Ok(Ok(())) => PeerResponse::Index(0),
        Ok(Err(why)) => PeerResponse::Refused(why.to_string()),
        Err(error) => PeerResponse::Unavailable(error.to_string()),
    }
}
