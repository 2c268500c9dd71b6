//! Checks a feed reader's position against the cluster's history ([`quire_node_core::settings`]).

use super::refused::Refused;
use axum::http::StatusCode;
use quire_node_engine::cluster::read_index;
use quire_node_engine::node::{Node, confirmed};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Timeout for the leader to confirm a position that this node has not reached yet.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// The id of the current epoch, if the history has one.
pub(super) fn epoch(node: &Node) -> Result<Option<String>, Refused> {
    let settings = node.settings().cluster().borrow().clone();
    let Some(last) = settings.epochs.last() else { return Ok(None) };
    if settings.needs_epoch(node.raft().recovered_at()) {
        return Err(Refused::unavailable("the cluster is completing a recovery"));
    }
    Ok(Some(last.id.clone()))
}

/// Rejects a position from a different history of the log. Its reader would skip commits, or keep commits
/// that the cluster has lost.
pub(super) async fn check(node: &Arc<Node>, from: u64, epoch: Option<&str>) -> Result<(), Refused> {
    if from > node.dispatched_index() {
        let newest = newest(node, Instant::now() + CONFIRM_TIMEOUT).await?;
        if from > newest {
            let why =
                format!("entry {from} is of another history, as this cluster's log ends at entry {newest}");
            return Err(gone(&why));
        }
    }
    check_epoch(node, from, epoch).await?;
    node.settings().cluster().borrow().lost_entry_reason(from).map_or(Ok(()), |why| Err(gone(&why)))
}

/// The part of [`check`] that compares the reader's epoch with the cluster's history.
pub(super) async fn check_epoch(node: &Arc<Node>, from: u64, epoch: Option<&str>) -> Result<(), Refused> {
    let Some(epoch) = epoch.filter(|epoch| !epoch.is_empty()) else { return Ok(()) };
    let foreign = || node.settings().cluster().borrow().foreign_entry_reason(epoch, from);
    if foreign().is_some() {
        // This node may not have applied the entry that begins the epoch yet, so catch up and check again.
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        let applied = timeout_at(deadline, node.wait_dispatched(newest(node, deadline).await?)).await;
        applied.map_err(|_| Refused::unavailable("this node is too far behind to check the position"))?;
    }
    self::epoch(node)?;
    foreign().map_or(Ok(()), |why| Err(gone(&why)))
}

async fn newest(node: &Arc<Node>, deadline: Instant) -> Result<u64, Refused> {
    let newest = confirmed::newest(node, read_index, deadline).await;
    newest.map_err(|why| Refused::unavailable(format!("this node can't check the position: {why}")))
}

fn gone(why: &str) -> Refused {
    Refused(StatusCode::GONE, format!("{why}: read all rows again, then follow the changes from that point"))
}
