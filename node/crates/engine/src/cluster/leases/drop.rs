//! On the leader: drops a database only if it is empty.
//!
//! Within a term, every transaction of a database passes through its lessor. So the lessor checks the size and puts the
//! drop in flight in one step, which holds back all transactions, and Raft appends the drop in that term or not at all.
//! The entry itself is an unconditional drop, which every version can read.

use super::message::LeaseResponse;
use super::proposal::record_result;
use super::settle::barrier;
use crate::cluster::PeerResponse;
use crate::node::Node;
use quire_node_core::command::{Command, DbId};
use quire_node_writers::AcceptedDrop;
use std::sync::Arc;

/// The reason why a database with content isn't dropped.
fn not_empty(name: &str) -> String {
    format!("{name} is not empty")
}

/// Serves [`crate::cluster::PeerRequest::DropEmptyDatabase`].
pub(crate) async fn drop_if_empty(node: &Arc<Node>, id: DbId) -> Result<PeerResponse, PeerResponse> {
    let unavailable = |why: &dyn std::fmt::Display| PeerResponse::Unavailable(why.to_string());
    node.wait_dispatched(id.0).await;
    let database = node.registry().open(id).await.map_err(|why| unavailable(&why))?;
    // The lessor doesn't know proposals that were accepted before the database's files were rebuilt.
    let settled = match barrier(node).await {
        LeaseResponse::Done(index) => index,
        LeaseResponse::Refused(refusal) => return Err(refusal.into()),
        _ => return Err(PeerResponse::NotLeader(None)),
    };
    node.wait_dispatched(settled).await;
    let Some(database) = database else {
        // An earlier attempt may have dropped it.
        return match node.context().heads().get(id) {
            None => Ok(PeerResponse::Index(settled)),
            Some(_) => Err(unavailable(&"the leader has not received the database yet")),
        };
    };
    let accepted = database.write_path(|path| path.accept_drop()).map_err(|why| unavailable(&why))?;
    let AcceptedDrop { number, term } =
        accepted.ok_or_else(|| PeerResponse::Refused(not_empty(&database.name)))?;
    let task_node = node.clone();
    // Run in a task of its own, as the proposal must end even if the request is cancelled.
    let proposed = node.spawn(async move {
        let result =
            task_node.raft().propose_in_term(Command::DropDatabase { database: id }.encode(), term).await;
        let response =
            result.as_ref().map(|at| PeerResponse::Index(at.index)).map_err(|why| unavailable(why));
        record_result(&task_node, &database, Some(number), result);
        response
    });
    proposed.await.map_err(|why| unavailable(&why))?
}
