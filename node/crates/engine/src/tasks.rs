//! The background tasks that both a real and a simulated node run.

use crate::maintenance::{runs, seeds};
use crate::node::Node;
use quire_raft::ServerState;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::timeout;
use tracing::{info, warn};

/// How long startup waits for one database to apply its entries.
pub const REPLAY_TIMEOUT: Duration = Duration::from_secs(8);
/// How often startup checks whether an app blocks the replay of a database.
const STUCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Connects the parts of a real or simulated node, and starts its background tasks.
pub fn start(node: &Arc<Node>) {
    let leases: Weak<Node> = Arc::downgrade(node);
    let _ = node.context().leases.set(leases);
    node.spawn(follow_leadership(node.clone()));
    node.spawn(become_ready(node.clone()));
    node.spawn(seeds::verify(node.clone()));
    node.spawn(runs::void_abandoned(node.clone()));
}

/// After each change of leader, makes every database respond to its waiting writers.
async fn follow_leadership(node: Arc<Node>) {
    let mut status = node.consensus().watch();
    let mut last = None;
    while status.changed().await.is_ok() {
        let (state, term, leader, members) = {
            let status = status.borrow_and_update();
            (status.state, status.term, status.leader, status.peers.len())
        };
        if last != Some((state, term, leader)) {
            last = Some((state, term, leader));
            info!(state = state.as_str(), term, leader, "raft");
            if state == ServerState::Leader {
                node.claims.begin(term, members == 1);
            }
            node.registry().open_databases().iter().for_each(|database| database.poll_writers());
        }
    }
}

/// Marks the node as ready once the entries that were committed at startup are applied.
async fn become_ready(node: Arc<Node>) {
    let status = node.raft_status();
    if let Some(index) = status.committed_index {
        node.wait_dispatched(index).await;
    }
    for database in node.registry().open_databases() {
        // An app that holds the gate lock may be paused, or wait inside COMMIT for this node to be ready.
        let stuck = async {
            while !database.is_blocked_by_app() {
                tokio::time::sleep(STUCK_POLL_INTERVAL).await;
            }
        };
        let is_settled = tokio::select! {
            biased;
            settled = timeout(REPLAY_TIMEOUT, database.wait_until_applied()) => settled.is_ok(),
            () = stuck => false,
        };
        if !is_settled {
            warn!(database = database.name, "the database is still replaying the log");
        }
    }
    node.ready.send_replace(true);
    info!(databases = node.registry().ids().len(), committed = status.committed_index, "ready");
}
