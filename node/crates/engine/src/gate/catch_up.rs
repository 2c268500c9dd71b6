//! The connection on which `quire run` waits for this node to catch up, before it starts an app.

use super::session::{Session, SessionError};
use crate::cluster::catch_up::{CatchUpStep, catch_up, describe_snapshot};
use crate::cluster::{PeerRequest, PeerResponse, call};
use crate::node::Node;
use crate::node::confirmed::ConfirmError;
use quire_node_core::apps::CatchUpStatus;
use quire_vfs::gate::proto::Response;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Interval between two reports of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// For how long after its start a node expects the entries of a leader that it can't reach. The cause may also be DNS.
const UNREACHABLE_LEADER_TIMEOUT: Duration = Duration::from_secs(90);

impl Session {
    /// Reports the progress until this node has caught up, or the leader has refused it. `databases` are the names of the
    /// app's databases, separated by spaces.
    pub(super) async fn serve_catch_up(&mut self, databases: &str) -> Result<(), SessionError> {
        let (node, step) = (self.node.clone(), watch::Sender::default());
        let is_needed = |name: &str| databases.split(' ').any(|needed| needed == name);
        let mut catching_up = Box::pin(catch_up(&node, Instant::now(), is_needed, &step));
        loop {
            let result = self.while_app_waits(timeout(PROGRESS_INTERVAL, &mut catching_up)).await?;
            let status = match &result {
                Ok(Ok(())) => CatchUpStatus { caught_up: true, ..CatchUpStatus::default() },
                Ok(Err(refusal)) => progress(&node, &CatchUpStep::Quorum, Some(refusal)).await,
                Err(_) => {
                    let step = step.borrow().clone();
                    progress(&node, &step, None).await
                }
            };
            let json = serde_json::to_string(&status).map_err(SessionError::Report)?;
            self.send(&Response::Summary(json)).await?;
            if result.is_ok() {
                return Ok(());
            }
        }
    }
}

/// Whether this node hears from a leader that it can't reach. A leader that has joined or moved while this node was down
/// is reachable only once its entries or its snapshot have arrived, so that says nothing about the quorum.
async fn is_receiving(node: &Arc<Node>) -> bool {
    let Some(leader) = node.raft().leader().ok().filter(|id| *id != node.id()) else { return false };
    let hello = call(node, leader, &PeerRequest::Hello, PROGRESS_INTERVAL).await;
    let (is_unreachable, (_, uptime)) = (!matches!(hello, PeerResponse::Hello { .. }), node.started());
    is_unreachable && uptime < UNREACHABLE_LEADER_TIMEOUT || !node.registry().arriving().is_empty()
}

async fn progress(node: &Arc<Node>, step: &CatchUpStep, refusal: Option<&ConfirmError>) -> CatchUpStatus {
    let is_confirmed = *step != CatchUpStep::Quorum;
    let progress = match is_confirmed {
        true => Some(step.describe(node)),
        // A new node can't reach the leader before it has the membership, which comes with the log or a snapshot.
        false => describe_snapshot(node)
            .or_else(|| node.not_member_reason().map(|why| format!("this node {why}")))
            .or_else(|| refusal.map(ToString::to_string)),
    };
    let restoring = node.restoring.borrow().clone();
    let full = node.disk_full().map(|why| format!("the disk is full: {why}"));
    let is_stuck = full.is_some() || !is_confirmed && !is_receiving(node).await;
    CatchUpStatus {
        caught_up: false,
        progress: restoring.or(full).or(progress),
        may_start: is_stuck && node.is_ready() && node.lifecycle().may_start_app_without_quorum(),
    }
}
