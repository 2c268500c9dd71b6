//! The first phase of a clean shutdown: what has begun on this node may end, and the leadership moves on.
//!
//! 1. The node waits for the open transactions of apps, and admits no others, except those that they may depend on.
//!    HTTP is served as usual, as the writes of the other nodes' clients run here while this node leads.
//! 2. It transfers the leadership.
//! 3. It closes HTTP, and waits for the requests in flight.
//! 4. It waits until its leases are returned, as the other nodes' writers would have to wait for them to expire.

use crate::cluster::handover::{self, HandoverError};
use crate::node::Node;
use quire_raft::{RaftError, ServerState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How long a shutdown waits for transactions and requests. Docker kills a process after 10 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for what ends by itself after a few round trips.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The chosen successor may fail before it takes over.
const MAX_TRANSFER_ATTEMPTS: u32 = 2;

/// Drains the node. After `close_http`, no further request may begin.
pub async fn run(node: &Arc<Node>, close_http: impl FnOnce()) {
    node.set_stopping();
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let databases = || node.registry().open_databases().into_iter();
    if !wait_until(node, deadline, || node.transactions.is_empty()).await {
        warn!("stopping although a transaction is still open; its COMMIT will fail");
    }
    resign(node).await;
    close_http();
    if !wait_until(node, deadline.max(Instant::now() + SETTLE_TIMEOUT), || node.requests.is_empty()).await {
        warn!("stopping although an HTTP request is still running");
    }
    let is_settled = || !databases().any(|database| database.write_path(|path| path.has_local_writers()));
    wait_until(node, Instant::now() + SETTLE_TIMEOUT, is_settled).await;
}

/// Transfers the leadership of a stopping node, if it has it. Otherwise the other voters would wait for an election.
pub async fn resign(node: &Arc<Node>) {
    for _ in 0..MAX_TRANSFER_ATTEMPTS {
        let status = node.raft_status();
        if status.state != ServerState::Leader || status.running.is_err() || status.voters.len() < 2 {
            return;
        }
        match handover::resign(node, "it is stopping").await {
            Ok(()) | Err(HandoverError::Raft(RaftError::NotLeader { .. })) => return,
            Err(why) => info!("leadership not transferred: {why}"),
        }
    }
}

/// Returns whether the condition was met in time. Nothing can commit once Raft has stopped, so that ends the wait.
async fn wait_until(node: &Node, deadline: Instant, is_met: impl Fn() -> bool) -> bool {
    while !is_met() && Instant::now() < deadline && node.raft_status().running.is_ok() {
        sleep(POLL_INTERVAL).await;
    }
    is_met()
}
