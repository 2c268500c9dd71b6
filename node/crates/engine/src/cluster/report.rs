//! Reports the state of a node's databases to the others, so that each of them can describe the cluster to its
//! HTTP clients: a browser may query only the node that its page came from.

use super::client::call;
use super::message::{PeerRequest, PeerResponse};
use crate::db::database::DatabaseStatus;
use crate::db::repair::verification::{Hashed, Scrubbed};
use crate::node::Node;
use quire_raft::NodeId;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of databases that a report lists. Those that need attention come first.
const MAX_DATABASES: usize = 500;

/// The state of this node's databases, and of its work on them.
pub(crate) fn progress(node: &Node) -> Value {
    let status = node.raft_status();
    let mut databases = node.registry().statuses();
    let total = databases.len();
    // The sort is stable: the remaining databases stay in id order, so all nodes list the same ones.
    databases.sort_by_key(|db| !needs_attention(db));
    databases.truncate(MAX_DATABASES);
    let databases: Vec<Value> = databases
        .iter()
        .map(|db| {
            json!({
                "name": db.name, "id": db.id, "index": db.index, "checksum": db.checksum, "pages": db.pages,
                "queued": db.queued, "waiting": db.waiting, "writer": db.writer, "lagging": db.lagging, "fenced": db.fenced,
                "unreadable": db.unreadable, "transfer": db.transfer, "scrub_page": db.scrub_page,
                "scrubbed_at": db.scrubbed_at,
                "kept": db.kept,
            })
        })
        .collect();
    let (awaited, arriving) = awaited(node);
    json!({
        "commit_index": status.committed_index,
        "applied_index": status.applied_index,
        "ready": is_ready(node),
        "rolled_back": node.raft().rollback_reason(),
        "disk_full": node.disk_full(),
        "disk_stalled": node.disk_stalled(),
        "removed": node.leadership().removed(),
        "archive": node.archive().status(),
        "ignored_flags": node.settings().ignored(),
        "apps": node.apps.report(),
        "database_count": total,
        "databases": databases,
        "arriving": arriving,
        "awaited": awaited,
    })
}

/// Whether this node has applied the entries that its log held at startup, and has lost no entry that it acknowledged.
pub fn is_ready(node: &Node) -> bool {
    node.is_ready() && node.raft().rollback_reason().is_none() && node.restoring.borrow().is_none()
}

/// Databases that this node doesn't have yet, and the progress of their transfers.
pub fn awaited(node: &Node) -> (Vec<String>, Vec<Value>) {
    let all = node.registry().arriving();
    let transfers = all.iter().filter(|(_, transfer)| transfer.is_some());
    let transfers = transfers.map(|(name, transfer)| json!({ "name": name, "transfer": transfer }));
    let transfers = transfers.collect();
    (all.into_iter().map(|(name, _)| name).collect(), transfers)
}

fn needs_attention(db: &DatabaseStatus) -> bool {
    let has_fault = db.fenced.is_some() || db.unreadable.is_some() || db.lagging.is_some();
    let is_blocked = db.waiting > 0 && db.writer.is_some();
    has_fault || is_blocked || db.transfer.is_some() || db.scrub_page > 0 || !db.kept.is_empty()
}

/// This node's results of a verification. `complete` is false while a database hasn't reached that entry.
pub fn verification(node: &Node, index: u64) -> Value {
    let mut complete = node.raft_status().applied_index.is_some_and(|at| at >= index);
    // Databases that aren't served may take long to reach the entry.
    let faults = node.registry().faults();
    let databases: Vec<Value> = node
        .registry()
        .verifications(index)
        .into_iter()
        .map(|(name, id, result)| match result {
            None => {
                let fault = faults.iter().find(|(faulty, _)| *faulty == name).map(|(_, why)| why);
                complete &= fault.is_some();
                json!({ "name": name, "id": id.0, "error": fault })
            }
            Some(result) => {
                complete &= result.scrubbed != Scrubbed::InProgress && result.file != Hashed::InProgress;
                let (sha256, mut fault) = match result.file {
                    Hashed::NotRequested | Hashed::InProgress => (None, None),
                    Hashed::Sha256(hash) => (Some(hash), None),
                    Hashed::Failed(why) => (None, Some(why)),
                };
                if let Scrubbed::Corrupt(why) = result.scrubbed {
                    fault = Some(why);
                }
                json!({
                    "name": name,
                    "id": id.0,
                    "last_index": result.last_index,
                    "checksum": result.checksum.to_string(),
                    "pages": result.pages,
                    "sha256": sha256,
                    "error": fault,
                })
            }
        })
        .collect();
    json!({ "node_id": node.id(), "index": index, "complete": complete, "databases": databases })
}

/// A member's report can't be fetched.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// The member can't be reached, or has rejected the request, for this reason.
    #[error("{0}")]
    Unavailable(String),
    /// The member's response is not a report.
    #[error("malformed response from the node: {0:?}")]
    Malformed(Box<PeerResponse>),
}

/// Fetches any member's report: its results of the verification at `index`, or else its progress.
pub async fn fetch(
    node: &Arc<Node>,
    id: NodeId,
    index: Option<u64>,
    timeout: Duration,
) -> Result<Value, ReportError> {
    if id == node.id() {
        return Ok(index.map_or_else(|| progress(node), |index| verification(node, index)));
    }
    match call(node, id, &PeerRequest::Report { verification: index }, timeout).await {
        PeerResponse::Report(report) => Ok(report),
        PeerResponse::Refused(why) | PeerResponse::Unavailable(why) => Err(ReportError::Unavailable(why)),
        other => Err(ReportError::Malformed(Box::new(other))),
    }
}
