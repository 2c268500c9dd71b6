//! Makes a leader resign that commits nothing, as [`quire_node_core::progress`] decides.

use super::disk;
use crate::cluster::{fitness, probe};
use crate::node::Node;
use crate::runtime::{clock, holds};
use futures_util::future::join_all;
use quire_node_core::leadership::Rank;
use quire_node_core::progress::{ProgressTimer, ReplicationView, VoterProgress};
use quire_raft::{NodeId, RaftStatus, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{debug, warn};

const TICK: Duration = Duration::from_millis(500);
/// Time for a leader with a stalled disk to transfer its leadership, which disturbs writers less than an election.
const TRANSFER_GRACE: Duration = Duration::from_secs(1);

/// Watches each term that this node leads, for as long as the node runs.
pub async fn run(node: Arc<Node>) {
    let mut status = node.raft().watch();
    let mut last_term = 0;
    while holds!(Progress) {
        let leads = status.wait_for(|now| now.state == ServerState::Leader && now.term > last_term);
        let Ok(term) = leads.await.map(|now| now.term) else { return };
        while let Some(waited) = wait_for_stall(&node, term).await {
            if can_others_vote(&node).await && resign(&node, term, waited).await {
                break;
            }
        }
        last_term = term;
    }
}

/// Returns the time without progress once that is too long, or `None` when this node no longer leads in `term`.
async fn wait_for_stall(node: &Node, term: u64) -> Option<Duration> {
    let probe_timeout = || 2 * node.raft().liveness_timeout();
    let timeout = disk::stall_timeout(node).max(probe_timeout()) + TRANSFER_GRACE;
    let mut timer = ProgressTimer::new(timeout);
    loop {
        let began = clock::now();
        if timer.is_probe_due() {
            let (responded, ()) = tokio::join!(probe_voters(node, probe_timeout()), sleep(TICK));
            timer.record_probe(&responded);
        } else {
            sleep(TICK).await;
        }
        let status = node.raft_status();
        if status.state != ServerState::Leader || status.term != term {
            return None;
        }
        // A longer tick means that this process was paused.
        let length = clock::since(began).min(TICK.max(probe_timeout()));
        if timer.tick(length, view(node, &status)) {
            return Some(timeout);
        }
    }
}

fn responsive_voters(node: &Node, status: &RaftStatus) -> Vec<NodeId> {
    status.voters.iter().copied().filter(|id| *id != node.id() && node.raft().is_responsive(*id)).collect()
}

/// Returns the voters that have responded.
async fn probe_voters(node: &Node, timeout: Duration) -> BTreeSet<NodeId> {
    let voters = responsive_voters(node, &node.raft_status());
    let probes =
        voters.into_iter().map(async |id| probe::passes_full_packets(node, id, timeout).await.then_some(id));
    join_all(probes).await.into_iter().flatten().collect()
}

fn view(node: &Node, status: &RaftStatus) -> ReplicationView {
    let progress = |id| {
        let matched = status.replication.get(&id).copied().unwrap_or_default();
        (id, VoterProgress { matched, deliveries: node.raft().deliveries(id) })
    };
    ReplicationView {
        leader: node.id(),
        groups: node.voter_groups(status),
        committed: status.committed_index.unwrap_or_default(),
        has_waiting_entries: status.last_log_index > status.committed_index,
        responsive: responsive_voters(node, status).into_iter().map(progress).collect(),
    }
}

/// Whether the other voters could elect a leader without those that report a disk fault. If they couldn't, giving up the
/// leadership would only end the claims of apps that can still read.
pub(super) async fn can_others_vote(node: &Arc<Node>) -> bool {
    let mut view = view(node, &node.raft_status());
    let reports = view.responsive.keys().map(async |id| (*id, fitness::of_voter(node, *id, false).await));
    for (id, fitness) in join_all(reports).await {
        if fitness.is_some_and(|fitness| fitness.rank == Rank::DiskFault) {
            view.responsive.remove(&id);
        }
    }
    view.can_others_elect()
}

/// Returns whether this node has resigned.
async fn resign(node: &Node, term: u64, waited: Duration) -> bool {
    if let Err(error) = node.raft().resign(term).await {
        debug!("can't resign: {error}");
        return false;
    }
    node.leadership().record_term_ending(term);
    node.leadership().record_resignation(fitness::hold_down_period(node));
    warn!(
        "this node has given up its leadership, as writes could make no progress for {} s: check the voters' disks, and that \
         its network passes packets of 1280 bytes",
        waited.as_secs()
    );
    true
}
