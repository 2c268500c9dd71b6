//! Serves apps that want fresh reads (`node/confirmed.rs`), or the node's status.

use super::session::{MAX_WAIT, Session, SessionError};
use crate::cluster::read_index;
use crate::db::database::Database;
use crate::node::Node;
use crate::node::confirmed::{self, ConfirmError, Confirmed};
use crate::node::leader;
use quire_node_core::head::UNVERIFIED;
use quire_node_util::text::truncate;
use quire_vfs::gate::proto::{NodeStatus, ReadGoal, Refusal, RefusalCode, Response};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The maximum length of a fence reason in the status, in characters.
const MAX_REASON_BYTES: usize = 300;

impl Session {
    /// Waits until this node's replica is fresh enough for a reader.
    pub(super) async fn read(
        &mut self,
        database: &Arc<Database>,
        goal: ReadGoal,
        wait: Duration,
    ) -> Result<Response, SessionError> {
        let reached = wait_for_goal(self.node.clone(), database.clone(), goal, wait.min(MAX_WAIT));
        Ok(self.while_app_waits(reached).await?.unwrap_or_else(Response::Refused))
    }
}

async fn wait_for_goal(
    node: Arc<Node>,
    database: Arc<Database>,
    goal: ReadGoal,
    wait: Duration,
) -> Result<Response, Refusal> {
    let requested_at = Instant::now();
    let deadline = requested_at + wait;
    let late = |what: String| {
        Refusal::new(RefusalCode::Unavailable, format!("{what} within {} ms", wait.as_millis()))
    };
    let since = match goal {
        // If the age reaches back before the clock's origin, require a new confirmation.
        ReadGoal::Age(ms) => {
            requested_at.checked_sub(Duration::from_millis(ms.into())).unwrap_or(requested_at)
        }
        ReadGoal::Index(_) | ReadGoal::Newest => requested_at,
    };
    let confirmed = match goal {
        ReadGoal::Index(index) => match node.settings().cluster().borrow().lost_entry_reason(index) {
            Some(why) => {
                return Err(Refusal::new(RefusalCode::NotFound, format!("{why}; drop this session token")));
            }
            None => Confirmed { at: requested_at, index },
        },
        ReadGoal::Age(_) | ReadGoal::Newest => {
            confirmed::get_until(&node, read_index, since, deadline).await.map_err(|error| match error {
                ConfirmError::Refused(why) => Refusal::new(RefusalCode::Unavailable, why),
                ConfirmError::TimedOut(what) => late(what),
            })?
        }
    };
    let index = confirmed.index;
    let catch_up = timeout_at(deadline, async {
        node.wait_dispatched(index).await;
        database.wait_until_fresh().await;
    });
    let is_late = catch_up.await.is_err();
    if database.is_dropped() {
        let text = format!("{} was dropped; close it", database.name);
        return Err(Refusal::new(RefusalCode::NotFound, text));
    }
    // During a file rebuild, new entries don't reach this instance of the database.
    if let Some(why) = database.storage.retired() {
        return Err(Refusal::new(RefusalCode::NotFound, format!("{why}; close it, and open it again")));
    }
    if let Some(why) = database.fenced() {
        let text = format!("{} is fenced on this node: {why}", database.name);
        return Err(Refusal::new(RefusalCode::Fenced, text));
    }
    if is_late {
        let (name, dispatched) = (&database.name, node.dispatched_index());
        return Err(late(if dispatched < index {
            format!("this node lacks the log up to entry {index} (it has entry {dispatched})")
        } else if database.is_unverified() {
            format!("{name} {UNVERIFIED}, but no majority responded")
        } else {
            format!("{name} has not been brought up to entry {index} on this node")
        }));
    }
    let age_ms = u32::try_from(confirmed.at.elapsed().as_millis() + 1).unwrap_or(u32::MAX);
    Ok(Response::Reached { index, age_ms })
}

/// The state of the node and a database, for an app.
pub(super) fn status(node: &Node, database: &Arc<Database>) -> NodeStatus {
    let (raft, replica_status) = (node.raft_status(), database.status());
    let leader = leader::current(node).map(|(id, peer)| (id, peer.http_addr));
    let fenced = replica_status.fenced.map(|why| truncate(&why, MAX_REASON_BYTES));
    let json = json!({
        "node_id": raft.node_id,
        "state": raft.state.as_str(),
        "term": raft.term,
        "leader": leader.as_ref().map(|(id, http_addr)| json!({ "node_id": id, "http_addr": http_addr })),
        "voters": raft.voters.len(),
        "commit_index": raft.committed_index,
        "applied_index": node.dispatched_index(),
        "database": replica_status.name,
        "page_size": replica_status.page_size,
        "pages": replica_status.pages,
        "index": replica_status.index,
        "durable_index": replica_status.durable_index,
        "checksum": replica_status.checksum,
        "queued": replica_status.queued,
        "fenced": fenced,
    });
    NodeStatus {
        index: replica_status.index,
        leader,
        checksum: replica_status.checksum,
        json: json.to_string(),
    }
}
