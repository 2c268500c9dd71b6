//! Transfers the leadership between transactions, so that no app sees an error.
//!
//! 1. The leader notifies all members. For the next seconds, their writers wait longer for a lease, even without a busy
//!    timeout.
//! 2. The leader stops granting leases, and waits briefly for the open transactions.
//! 3. The leader hands over. Waiting writers request their leases from the new leader.

use super::{PeerRequest, PeerResponse, call};
use crate::node::Node;
use futures_util::future::join_all;
use quire_raft::{NodeId, RaftError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Timeout for the members to acknowledge the notification.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before grants pause, so that writers queued before the notification, with the usual deadline, get their
/// turn.
const NOTICE_PERIOD: Duration = Duration::from_millis(120);
/// How long writers are delayed while open transactions end.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why an optional transfer was abandoned, or has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandoverError {
    #[error("that node can't lead now: {0:?}")]
    Unfit(Option<Box<PeerResponse>>),
    #[error("a transaction is still open")]
    Busy,
    #[error(transparent)]
    Raft(#[from] RaftError),
}

/// Transfers the leadership to `to`, unless that node is unhealthy or a transaction would fail.
pub(crate) async fn try_hand_over(node: &Arc<Node>, to: NodeId) -> Result<(), HandoverError> {
    match announce(node).await.remove(&to) {
        Some(PeerResponse::Index(_)) => {}
        other => return Err(HandoverError::Unfit(other.map(Box::new))),
    }
    let pause = GrantPause::begin(node).await;
    if !pause.drain().await {
        return Err(HandoverError::Busy);
    }
    Ok(node.raft().hand_over(Some(to)).await.map(drop)?)
}

/// Transfers the leadership on request. A transaction that is still open after [`DRAIN_TIMEOUT`] is refused.
pub(super) async fn hand_over(node: &Arc<Node>, to: Option<NodeId>) -> Result<NodeId, RaftError> {
    if node.leadership().leading().is_err() || to == Some(node.id()) {
        return node.raft().hand_over(to).await;
    }
    announce(node).await;
    let pause = GrantPause::begin(node).await;
    pause.drain().await;
    node.raft().hand_over(to).await
}

/// Notifies the responsive members, whose responses show whether they are fit to lead.
async fn announce(node: &Arc<Node>) -> BTreeMap<NodeId, PeerResponse> {
    let members = node.raft_status().peers.into_keys();
    let members = members.filter(|&id| id != node.id() && node.raft().is_responsive(id));
    let notify = async |id| (id, call(node, id, &PeerRequest::ExpectTransfer, NOTIFY_TIMEOUT).await);
    join_all(members.map(notify)).await.into_iter().collect()
}

/// Keeps this leader from granting leases, until it is dropped.
struct GrantPause<'a>(&'a Node);

impl GrantPause<'_> {
    async fn begin(node: &Node) -> GrantPause<'_> {
        node.leadership().expect_transfer();
        sleep(NOTICE_PERIOD).await;
        node.leadership().pause_grants(true);
        GrantPause(node)
    }

    /// Waits until no lease is held. Returns false if that takes too long.
    async fn drain(&self) -> bool {
        let databases = || self.0.registry().open_databases().into_iter();
        let drained = async {
            while databases().any(|database| database.write_path(|path| path.is_lease_held())) {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        timeout(DRAIN_TIMEOUT, drained).await.is_ok()
    }
}

impl Drop for GrantPause<'_> {
    fn drop(&mut self) {
        self.0.leadership().pause_grants(false);
        self.0.registry().open_databases().iter().for_each(|database| database.poll_writers());
    }
}
