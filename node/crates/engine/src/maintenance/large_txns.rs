//! On the leader: voids abandoned large transactions. While one is open, no node can purge the log past its first part.
//!
//! The writer's node voids the transaction when its app gives up, but that node may be gone.

use crate::cluster::leases;
use crate::node::Node;
use crate::runtime::clock;
use crate::runtime::holds;
use quire_node_core::command::{Command, DbId};
use quire_node_core::large_txn::LargeTxn;
use quire_node_writers::LargeTxnWriterState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{debug, info};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Voids abandoned large transactions for as long as the node runs.
pub(crate) async fn void_abandoned(node: Arc<Node>) {
    // Each open large transaction, and the time since which it has received no new part.
    let mut idle: BTreeMap<DbId, (LargeTxn, Instant)> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let before = std::mem::take(&mut idle);
        if node.leadership().leading().is_err() || !holds!(Abandoned) {
            continue;
        }
        let open = node.context().heads().open_large_txns();
        for (id, large_txn) in open {
            let since =
                before.get(&id).filter(|(previous, _)| *previous == large_txn).map(|(_, since)| *since);
            idle.insert(id, (large_txn, since.unwrap_or_else(clock::now)));
            if let Some(since) = since
                && is_abandoned(&node, id, clock::since(since)).await
            {
                info!(database = %id, transaction = %large_txn.id, "voiding a large transaction whose writer is gone");
                let void = Command::Void { database: id, transaction: large_txn.id };
                if let Err(error) = node.raft().propose(void.encode()).await {
                    debug!(database = %id, "can't void the transaction: {error}");
                }
            }
        }
    }
}

/// Whether the lease of an open large transaction has ended, or its holder's node no longer confirms the lease.
async fn is_abandoned(node: &Node, id: DbId, idle: Duration) -> bool {
    let Ok(Some(database)) = node.registry().open(id).await else { return false };
    match database.write_path(|path| path.large_txn_writer_state()) {
        LargeTxnWriterState::Gone => true,
        LargeTxnWriterState::Active => false,
        LargeTxnWriterState::Remote(who, token) => {
            idle >= node.context().settings.lease_timeout.silence
                && leases::probe(node, id, who, token).await.is_err()
        }
    }
}
