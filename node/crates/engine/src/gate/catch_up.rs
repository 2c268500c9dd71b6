//! The connection on which `quire run` waits for this node to catch up, before it starts an app.

use super::session::{Session, SessionError};
use crate::cluster::catch_up::{CatchUpStep, catch_up, describe_snapshot};
use crate::node::Node;
use crate::node::confirmed::ConfirmError;
use quire_node_core::apps::CatchUpStatus;
use quire_vfs::gate::proto::Response;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Interval between two reports of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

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
                Ok(Err(refusal)) => progress(&node, &CatchUpStep::Quorum, Some(refusal)),
                Err(_) => progress(&node, &step.borrow().clone(), None),
            };
            let json = serde_json::to_string(&status).map_err(SessionError::Report)?;
            self.send(&Response::Summary(json)).await?;
            if result.is_ok() {
                return Ok(());
            }
        }
    }
}

fn progress(node: &Node, step: &CatchUpStep, refusal: Option<&ConfirmError>) -> CatchUpStatus {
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
    // The address of a leader that has joined or moved while this node was down is known only after the snapshot.
    let is_receiving = node.raft().leader().is_ok_and(|id| {
        !node.raft_status().peers.contains_key(&id) || !node.registry().arriving().is_empty()
    });
    let is_stuck = full.is_some() || !is_confirmed && !is_receiving;
    CatchUpStatus {
        caught_up: false,
        progress: restoring.or(full).or(progress),
        may_start: is_stuck && node.is_ready() && node.lifecycle().may_start_app_without_quorum(),
    }
}
