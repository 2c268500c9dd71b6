//! Completes the archive when a node stops. If other nodes continue, the next leader uploads the rest. The last node to
//! stop uploads the rest itself, for a bounded time; anything still left is uploaded after the next start.

use crate::cluster::{self, PeerRequest, PeerResponse};
use crate::node::Node;
use crate::node::archived::ShutdownPhase;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quire_raft::NodeId;
use quire_raft::quorum::is_majority;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{info, warn};

/// Timeout for checking whether other nodes keep running.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time reserved for uploads after Raft has stopped.
const MIN_FLUSH_TIME: Duration = Duration::from_secs(1);

/// The node that stops last.
#[derive(Debug)]
pub struct LastNode<'a> {
    node: &'a Arc<Node>,
    deadline: Instant,
}

/// Returns this node if it has an archive and no other node will upload to it.
pub async fn last_node(node: &Arc<Node>, deadline: Instant) -> Option<LastNode<'_>> {
    // A node whose log has failed exits at once.
    let status = node.raft_status();
    let is_member =
        status.running.is_ok() && !status.voters.is_empty() && node.leadership().removed().is_none();
    if node.archive().url().is_none() || !is_member {
        return None;
    }
    if !node.is_ready() {
        info!(
            "stopping before this node is ready: it will upload what the archive lacks after its next start"
        );
        return None;
    }
    if has_successor(node).await {
        return None;
    }
    node.archive().set_shutdown_phase(ShutdownPhase::Stopping);
    Some(LastNode { node, deadline })
}

/// Whether another leader keeps running, or enough nodes to elect one.
async fn has_successor(node: &Arc<Node>) -> bool {
    let status = node.raft_status();
    let groups = node.voter_groups(&status);
    let others = status.voters.iter().copied().filter(|id| *id != node.id());
    let mut responses: FuturesUnordered<_> =
        others.map(async |id| (id, keeps_running(node, id).await)).collect();
    let mut running = Vec::new();
    while let Some((id, keeps_running)) = responses.next().await {
        if !keeps_running {
            continue;
        }
        running.push(id);
        if status.leader == Some(id) || is_majority(&groups, |voter| running.contains(voter)) {
            return true;
        }
    }
    false
}

async fn keeps_running(node: &Arc<Node>, id: NodeId) -> bool {
    let response = cluster::call(node, id, &PeerRequest::Hello, PEER_TIMEOUT).await;
    matches!(response, PeerResponse::Hello { stopping: false, .. })
}

impl LastNode<'_> {
    fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Lets the archive catch up, while apps can still write.
    pub async fn catch_up(&self) {
        let leads = self.node.raft_status().leader == Some(self.node.id());
        let timeout = self.remaining().saturating_sub(MIN_FLUSH_TIME);
        if leads && !self.node.archive().wait_once(self.node.dispatched_index(), timeout).await {
            info!("the archive is behind; the remaining entries are uploaded after Raft stops");
        }
    }

    /// Uploads the rest, after Raft has stopped.
    pub async fn finish(self) {
        let archive = self.node.archive();
        archive.set_shutdown_phase(ShutdownPhase::FinalUpload);
        let done = archive.wait_final_upload(self.remaining().max(MIN_FLUSH_TIME)).await;
        let Err(why) = done else {
            return info!("all committed transactions are archived");
        };
        // This phase cancels the uploads that are still running, so that they can be aborted in the store.
        archive.set_shutdown_phase(ShutdownPhase::Done(Err(why.clone())));
        let status = archive.status().unwrap_or_default();
        let why = status.error.unwrap_or_else(|| why.to_string());
        let advice = match self.node.config().ephemeral {
            true => "They are lost with this node's directory",
            false => "The next start of this node uploads them: keep its directory",
        };
        warn!(
            committed = self.node.dispatched_index(),
            archived = status.index,
            "the archive lacks the last transactions: {why}. {advice}"
        );
    }
}
