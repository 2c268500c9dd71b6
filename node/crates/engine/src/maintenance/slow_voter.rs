//! Measures whether one voter of a pair slows every commit, as each needs both. The verdict reports that. The other voter doesn't
//! continue alone for it: that would leave the commits with one copy.
//!
//! Also measures whether all syncs of this node are slow. Among more voters, commits don't wait for those, but checkpoints do.

use crate::cluster::pair;
use crate::node::Node;
use crate::node::slow_streak::SlowStreak;
use crate::runtime::clock;
use quire_node_util::lock::lock;
use quire_raft::{NodeId, RaftStatus, ServerState};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A commit is slow if it takes this long, apart from the distance.
const SLOW_COMMIT: Duration = Duration::from_millis(500);
/// The same for a sync of the log.
const SLOW_SYNC: Duration = Duration::from_millis(500);
/// A larger backlog takes long even on a sound machine, and so is no sample.
const MAX_SAMPLE_BYTES: u64 = 256 << 10;

/// Samples for as long as the node runs.
pub(crate) async fn watch(node: Arc<Node>) {
    tokio::join!(biased; sample_commits(&node), sample_syncs(&node));
}

/// The other voter, if this node leads a pair.
fn follower(status: &RaftStatus) -> Option<NodeId> {
    pair::peer_of(status).filter(|_| status.state == ServerState::Leader)
}

async fn sample_commits(node: &Node) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        if sample_next_entry(node).await.is_none() {
            *lock(&node.commit_times) = SlowStreak::default();
        }
    }
}

/// Times the commit of the next entry. `None` unless this node leads the same pair throughout.
async fn sample_next_entry(node: &Node) -> Option<()> {
    let before = node.raft_status();
    let peer = follower(&before)?;
    let has_ended = |status: &RaftStatus| status.term != before.term || follower(status) != Some(peer);

    let mut statuses = node.raft().watch();
    let has_next = |status: &RaftStatus| has_ended(status) || status.last_log_index > before.last_log_index;
    let appended = statuses.wait_for(has_next).await.ok()?.clone();
    let began = clock::now();
    let backlog = node.raft().bytes_after(appended.committed_index.unwrap_or(0));
    let is_committed =
        |status: &RaftStatus| has_ended(status) || status.committed_index >= appended.last_log_index;
    let committed = statuses.wait_for(is_committed).await.ok()?.clone();
    if has_ended(&committed) {
        return None;
    }
    if backlog <= MAX_SAMPLE_BYTES {
        let (now, limit) = (clock::now(), SLOW_COMMIT + node.raft().round_trip_allowance(peer));
        lock(&node.commit_times).record(now - began, limit, now);
    }
    Some(())
}

/// Records the mean time of this node's latest syncs, which tells a slow disk from a slow link.
async fn sample_syncs(node: &Node) {
    let (mut last_count, mut last_micros) = (0, 0);
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let (_, count, micros) = node.raft().log_syncs().snapshot();
        if count > last_count {
            let mean_ms = (micros - last_micros) / (count - last_count) / 1000;
            node.sync_ms.store(mean_ms, Relaxed);
            lock(&node.sync_times).record(Duration::from_millis(mean_ms), SLOW_SYNC, clock::now());
        }
        (last_count, last_micros) = (count, micros);
    }
}
