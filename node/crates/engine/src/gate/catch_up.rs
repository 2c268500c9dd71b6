//! The connection on which `quire run` waits for this node to catch up, before it starts an app.

use super::session::{Session, SessionError};
use crate::cluster::catch_up::{CatchUpStep, catch_up, describe_snapshot, wait_applied};
use crate::db::database::Database;
use crate::node::Node;
use crate::node::confirmed::ConfirmError;
use quire_node_apps::CatchUpStatus;
use quire_vfs::gate::proto::Response;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Interval between two reports of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

impl Session {
    /// Reports the progress until this node has caught up, or the leader has refused it. `databases` are the names of the
    /// app's databases, separated by spaces.
    pub(super) async fn serve_catch_up(&mut self, databases: &str) -> Result<(), SessionError> {
        let (node, step) = (self.node.clone(), watch::Sender::default());
        let is_needed = |name: &str| databases.split(' ').any(|needed| needed == name);
        let mut catching_up = Box::pin(async {
            loop {
                catch_up(&node, Instant::now(), is_needed, &step).await?;
                // The app couldn't open a fenced database, and would fail again and again.
                let is_fenced =
                    |database: &Arc<Database>| is_needed(&database.name) && database.fenced().is_some();
                let Some(fenced) = node.registry().open_databases().into_iter().find(is_fenced) else {
                    return Ok::<_, ConfirmError>(());
                };
                let name = fenced.name.clone();
                drop(fenced);
                step.send_replace(CatchUpStep::Database(name.clone()));
                while node.registry().faults().iter().any(|(faulty, _)| *faulty == name) {
                    sleep(PROGRESS_INTERVAL).await;
                }
            }
        });
        let mut leader_commit = LeaderCommit::default();
        loop {
            let result = self.while_app_waits(timeout(PROGRESS_INTERVAL, &mut catching_up)).await?;
            let status = match &result {
                Ok(Ok(())) => CatchUpStatus { caught_up: true, ..CatchUpStatus::default() },
                Ok(Err(refusal)) => progress(&node, &CatchUpStep::Quorum, Some(refusal)),
                Err(_) => {
                    let mut step = step.borrow().clone();
                    if step == CatchUpStep::Quorum {
                        step = leader_commit.poll(&node, is_needed).await.unwrap_or(step);
                    }
                    progress(&node, &step, None)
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

/// Follows a leader that this node hears from, but can't ask for a read index. A leader that has joined or moved while
/// this node was down is reachable only once its entries or its snapshot have arrived, so that says nothing about the
/// quorum. As the cause may also be DNS, the wait ends with the first commit index that the leader has sent.
#[derive(Default)]
struct LeaderCommit {
    /// 0 until a leader has sent one.
    index: u64,
    is_applied: bool,
}

impl LeaderCommit {
    /// Waits briefly for that index to be applied. Returns what is left to do, if that index is or will be known.
    async fn poll(&mut self, node: &Node, is_needed: impl Fn(&str) -> bool) -> Option<CatchUpStep> {
        if self.is_applied || self.index == 0 && !node.raft().leader().is_ok_and(|id| id != node.id()) {
            return None;
        }
        if self.index == 0 {
            self.index = node.raft().leader_commit();
        }
        let step = watch::Sender::default();
        let applied = timeout(PROGRESS_INTERVAL, wait_applied(node, self.index, is_needed, &step)).await;
        self.is_applied = applied.is_ok() && self.index > 0;
        applied.err().map(|_| step.borrow().clone())
    }
}

fn progress(node: &Node, step: &CatchUpStep, refusal: Option<&ConfirmError>) -> CatchUpStatus {
    let has_index = *step != CatchUpStep::Quorum;
    let progress = match has_index {
        true => Some(step.describe(node)),
        // A new node can't reach the leader before it has the membership, which comes with the log or a snapshot.
        false => describe_snapshot(node)
            .or_else(|| node.not_member_reason().map(|why| format!("this node {why}")))
            .or_else(|| refusal.map(ToString::to_string)),
    };
    let restoring = node.restoring.borrow().clone();
    let full = node.disk_full().map(|why| format!("the disk is full: {why}"));
    let is_stuck = full.is_some() || !has_index;
    CatchUpStatus {
        caught_up: false,
        progress: restoring.or(full).or(progress),
        may_start: is_stuck && node.is_ready() && node.lifecycle().may_start_app_without_quorum(),
    }
}
