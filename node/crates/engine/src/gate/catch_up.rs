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

/// For how long a node may get no closer to a leader that it can't reach, before its app may start.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

impl Session {
    /// Reports the progress until this node has caught up, or the leader has refused it. `databases` are the names of the
    /// app's databases, separated by spaces.
    pub(super) async fn serve_catch_up(&mut self, databases: &str) -> Result<(), SessionError> {
        let (node, step) = (self.node.clone(), watch::Sender::default());
        let is_needed = |name: &str| databases.split(' ').any(|needed| needed == name);
        let mut catching_up = Box::pin(catch_up(&node, Instant::now(), is_needed, &step));
        let mut backlog = Backlog::default();
        loop {
            let result = self.while_app_waits(timeout(PROGRESS_INTERVAL, &mut catching_up)).await?;
            let status = match &result {
                Ok(Ok(())) => CatchUpStatus { caught_up: true, ..CatchUpStatus::default() },
                Ok(Err(refusal)) => progress(&node, &CatchUpStep::Quorum, Some(refusal), &mut backlog),
                Err(_) => {
                    let step = step.borrow().clone();
                    progress(&node, &step, None, &mut backlog)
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

/// Follows how far a node is behind a leader that it hears from, but can't reach. A leader that has joined or moved while
/// the node was down is reachable only once its entries or its snapshot have arrived, so that says nothing about the
/// quorum. But the cause may also be DNS, so the wait lasts only while the node gets closer.
#[derive(Default)]
struct Backlog {
    /// The fewest entries that were left to apply, and since when.
    least: Option<(u64, Instant)>,
}

impl Backlog {
    /// Whether the node is catching up with the leader's commit index.
    fn observe(&mut self, node: &Node) -> bool {
        if !node.raft().leader().is_ok_and(|id| id != node.id()) {
            return false;
        }
        if !node.registry().arriving().is_empty() {
            // The leader has gone on meanwhile.
            self.least = None;
            return true;
        }
        let undispatched = node.raft().leader_commit().saturating_sub(node.dispatched_index());
        let queued: usize = node.registry().open_databases().iter().map(|it| it.status().queued).sum();
        self.is_shrinking(undispatched + queued as u64, Instant::now())
    }

    fn is_shrinking(&mut self, entries: u64, now: Instant) -> bool {
        let (_, since) =
            *self.least.insert(self.least.filter(|it| it.0 <= entries).unwrap_or((entries, now)));
        entries > 0 && now - since < STALL_TIMEOUT
    }
}

fn progress(
    node: &Node,
    step: &CatchUpStep,
    refusal: Option<&ConfirmError>,
    backlog: &mut Backlog,
) -> CatchUpStatus {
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
    let is_stuck = full.is_some() || !is_confirmed && !backlog.observe(node);
    CatchUpStatus {
        caught_up: false,
        progress: restoring.or(full).or(progress),
        may_start: is_stuck && node.is_ready() && node.lifecycle().may_start_app_without_quorum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: an app started on old rows once its node had run for 90 s.
    #[test]
    fn an_app_waits_for_as_long_as_the_backlog_shrinks() {
        let (mut backlog, start) = (Backlog::default(), Instant::now());
        let at = |round: u32| start + STALL_TIMEOUT / 2 * round;
        assert!((0..10).all(|round| backlog.is_shrinking(100 - u64::from(round), at(round))));
        // Writes go on, and the node gets no closer.
        assert!(backlog.is_shrinking(200, at(10)));
        assert!(!backlog.is_shrinking(150, at(11)));
        assert!(backlog.is_shrinking(1, at(12)));
        assert!(!backlog.is_shrinking(0, at(12)), "the node has everything, though it can't ask the leader");
    }
}
