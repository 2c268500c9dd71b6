//! On the leader: monitors how far the other members are behind.

use crate::core::lock::lock;
use crate::node::Node;
use crate::node::log_times::LogTimes;
use quire_raft::ServerState;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Samples the log's progress, for as long as the node runs.
pub(crate) async fn sample_log(node: Arc<Node>) {
    loop {
        let status = node.raft_status();
        match status.replication.values().min().filter(|_| status.state == ServerState::Leader) {
            Some(all) => {
                lock(&node.log_times).sample(status.last_log_index.unwrap_or(0), *all, Instant::now())
            }
            None => *lock(&node.log_times) = LogTimes::default(),
        }
        sleep(POLL_INTERVAL).await;
    }
}
