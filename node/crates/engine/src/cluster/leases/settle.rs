//! Settles proposals whose fate is unknown, or whose deadline has passed (`writers/src/deadlines.rs`).
//!
//! The leader appends a *barrier* after every proposal that could contain the transaction. What isn't in the log before
//! the barrier never will be.

use super::RESPONSE_MARGIN;
use super::message::{LeaseRequest, LeaseResponse};
use crate::cluster::message::nonce;
use crate::db::database::Database;
use crate::db::registry::OpenFailed;
use crate::node::Node;
use crate::runtime::clock;
use quire_node_core::command::Command;
use quire_node_core::lease::Lease;
use quire_node_writers::{NO_TOKEN, Unsettled};
use quire_raft::{NodeId, ProposeError, RequestError};
use quire_vfs::format::transaction::TxnId;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tracing::warn;

/// Timeout for a barrier, and for the proposals before it to reach Raft.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The least time between two warnings about the same proposal.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Settles a proposal, and retries until that succeeds or the log reveals the outcome. This continues even if the app is
/// gone, as the database admits no writer meanwhile.
pub(super) async fn run(node: Arc<Node>, database: Arc<Database>, what: Unsettled) {
    let mut warned_at = None::<Instant>;
    while database.write_path(|path| path.is_unsettled(what)) {
        let settled = match what {
            Unsettled::Transaction { id, lease } => settle(&node, &database, lease, id.transaction).await,
            // The lease stays, as its writer may have sent a later part of the transaction by now.
            Unsettled::Proposal(_) => barrier_index(barrier(&node).await),
        };
        match settled {
            Ok(index) => {
                node.wait_dispatched(index).await;
                return database.conclude(what).await;
            }
            Err(why) if warned_at.is_none_or(|at| clock::since(at) > WARNING_INTERVAL) => {
                warned_at = Some(clock::now());
                warn!(database = database.name, "can't determine the outcome of {what} yet: {why}");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Appends a barrier entry, which is ordered after all proposals that have reached Raft.
pub(super) async fn barrier(node: &Node) -> LeaseResponse {
    match timeout(SETTLE_TIMEOUT, node.raft().propose(Command::Barrier { nonce: nonce() }.encode())).await {
        Ok(Ok(position)) => LeaseResponse::Done(position.index),
        Ok(Err(ProposeError::NotLeader { .. })) => LeaseResponse::NotLeader,
        Ok(Err(error)) => LeaseResponse::refused(error.to_string()),
        Err(_) => LeaseResponse::refused("no quorum responded in time"),
    }
}

/// On the leader: bars a transaction, ends its lease, and appends a barrier.
pub(super) async fn settle_locally(
    node: &Arc<Node>,
    database: &Arc<Database>,
    (from, incarnation, token): (NodeId, u64, u64),
    id: TxnId,
) -> LeaseResponse {
    if let Some(sent) = database.write_path(|path| path.bar(from, incarnation, token, id))
        && timeout(SETTLE_TIMEOUT, sent).await.is_err()
    {
        return LeaseResponse::refused("the proposal has not reached Raft yet");
    }
    barrier(node).await
}

/// An attempt to settle a transaction failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettleError {
    #[error("{0}")]
    Open(OpenFailed),
    #[error("it was dropped")]
    Dropped,
    #[error("there is no leader")]
    NoLeader,
    #[error("the leader is changing")]
    LeaderChanging,
    #[error("leader (node {leader}): {error}")]
    Request { leader: NodeId, error: RequestError },
    /// The leader's reason.
    #[error("{0}")]
    Refused(String),
    #[error("malformed response from the leader")]
    Malformed,
}

/// Requests, in one attempt, that the leader settle a transaction and end its lease, if that is known. Returns
/// the index of a barrier: the transaction is in the log before that index, or never will be.
pub(crate) async fn settle(
    node: &Arc<Node>,
    database: &Arc<Database>,
    lease: Option<Lease>,
    id: TxnId,
) -> Result<u64, SettleError> {
    let (status, incarnation) = (node.raft_status(), node.incarnation);
    // In a later term, the same token may be that of the reacquired lease.
    let token = lease.filter(|lease| lease.term == status.term).map_or(NO_TOKEN, |lease| lease.token);
    let response = match status.leader {
        None => return Err(SettleError::NoLeader),
        Some(leader) if leader == node.id() => {
            settle_locally(node, database, (leader, incarnation, token), id).await
        }
        Some(leader) => {
            let request = LeaseRequest::Settle { database: database.id, token, incarnation, id }.message();
            let response = node.raft().request(leader, request, 2 * SETTLE_TIMEOUT + RESPONSE_MARGIN).await;
            let bytes = response.map_err(|error| SettleError::Request { leader, error })?;
            LeaseResponse::decode(&bytes).ok_or(SettleError::Malformed)?
        }
    };
    barrier_index(response)
}

fn barrier_index(response: LeaseResponse) -> Result<u64, SettleError> {
    match response {
        LeaseResponse::Done(index) => Ok(index),
        LeaseResponse::Refused(refusal) => Err(SettleError::Refused(refusal.message)),
        LeaseResponse::NotLeader => Err(SettleError::LeaderChanging),
        _ => Err(SettleError::Malformed),
    }
}
