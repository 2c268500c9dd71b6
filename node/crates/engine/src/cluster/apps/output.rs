//! Asks a member for the last output of an app ([`quire_node_apps::output`]). That needs no leader.

use super::request;
use crate::cluster::client::call;
use crate::cluster::message::{AppRequest, PeerResponse};
use crate::node::Node;
use quire_node_apps::output::{OutputQuery, OutputTail};
use quire_raft::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a member's response, in addition to two round trips.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The tails that a member has for an app, a worker or a job; or why they are unknown.
pub async fn fetch(
    node: &Arc<Node>,
    id: NodeId,
    name: &str,
    query: &OutputQuery,
) -> Result<Vec<OutputTail>, String> {
    if id == node.id() {
        return Ok(node.output.select(name, query));
    }
    let timeout = REQUEST_TIMEOUT + node.raft().round_trip_allowance(id);
    match call(node, id, &request(node, name, AppRequest::Output(query.clone())), timeout).await {
        PeerResponse::Output(tails) => Ok(tails),
        PeerResponse::Unavailable(why) => Err(format!("it doesn't respond ({why})")),
        PeerResponse::Refused(why) => Err(why),
        _ => Err("its response is malformed".into()),
    }
}

/// Serves another node. Unlike most requests, this one isn't checked by the leader.
pub(super) fn serve(node: &Node, from: NodeId, name: &str, query: &OutputQuery) -> PeerResponse {
    match node.raft_status().peers.contains_key(&from) {
        true => PeerResponse::Output(node.output.select(name, query)),
        false => PeerResponse::Refused(format!("node {from} is not a member of this cluster")),
    }
}
