//! Completes the archive when a node stops. If other nodes continue, the next leader uploads the rest. The
//! last node to stop uploads it itself, for a bounded time; what is left then is uploaded after the next
//! start.

use crate::cluster::{self, PeerRequest, PeerResponse};
use crate::node::Node;
use crate::node::archived::Ending;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quire_raft::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{info, warn};

/// Limit for other nodes to answer whether they continue.
const ASK: Duration = Duration::from_secs(1);
/// The time that is kept for uploads after Raft has stopped.
const LEAST: Duration = Duration::from_secs(1);

/// The node that stops last.
pub(crate) struct LastNode<'a> {
    node: &'a Arc<Node>,
    until: Instant,
}

/// This node, if it has an archive and no other node will upload to it.
pub(crate) async fn last(node: &Arc<Node>, until: Instant) -> Option<LastNode<'_>> {
    // A node whose log has failed ends at once.
    let status = node.raft_status();
    let takes_part =
        status.running.is_ok() && !status.voters.is_empty() && node.leadership().removed().is_none();
    if node.archive().url().is_none() || !takes_part {
        return None;
    }
    if !node.is_ready() {
        info!(
            "stopping before it is ready: this node will upload what the archive lacks after its next start"
        );
        return None;
    }
    if others_go_on(node).await {
        return None;
    }
    node.archive().end(Ending::Soon);
    Some(LastNode { node, until })
}

/// Whether another leader continues, or enough nodes do to elect one.
async fn others_go_on(node: &Arc<Node>) -> bool {
    let status = node.raft_status();
    let needed = status.voters.len() / 2 + 1;
    let others = status.voters.iter().copied().filter(|id| *id != node.id());
    let mut answers: FuturesUnordered<_> = others.map(async |id| (id, goes_on(node, id).await)).collect();
    let mut there = 0;
    while let Some((id, goes_on)) = answers.next().await {
        there += usize::from(goes_on);
        if there >= needed || goes_on && status.leader == Some(id) {
            return true;
        }
    }
    false
}

async fn goes_on(node: &Arc<Node>, id: NodeId) -> bool {
    let answer = cluster::ask(node, id, &PeerRequest::Hello, ASK).await;
    matches!(answer, PeerResponse::Hello { stopping, .. } if stopping != Some(true))
}

impl LastNode<'_> {
    fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Lets the archive catch up, while apps can still write.
    pub(crate) async fn catch_up(&self) {
        let leads = self.node.raft_status().leader == Some(self.node.id());
        let patience = self.left().saturating_sub(LEAST);
        if leads && !self.node.archive().wait_once(self.node.taken(), patience).await {
            info!("the archive is behind");
        }
    }

    /// Uploads the rest, after Raft has stopped.
    pub(crate) async fn finish(self) {
        let archive = self.node.archive();
        archive.end(Ending::Now);
        let done = archive.over(self.left().max(LEAST)).await;
        let Err(why) = done else {
            return info!("all that was committed is archived");
        };
        // Cancels uploads that still run, so that they can be aborted.
        archive.end(Ending::Over(Err(why.clone())));
        let status = archive.status().unwrap_or_default();
        let why = status.error.unwrap_or(why);
        warn!(
            committed = self.node.taken(),
            archived = status.index,
            "the archive lacks the last transactions: {why}. The next start of this node uploads them: keep its directory"
        );
    }
}
