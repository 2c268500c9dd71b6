//! Learns the other members' names by polling them. Names are not in the log, so earlier versions need not know them.

use super::client::call;
use super::message::{PeerRequest, PeerResponse};
use crate::node::Node;
use futures_util::future::join_all;
use quire_raft::NodeId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::debug;

/// How often a member is polled until it has responded.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of polls after which all members are polled again, as a member may restart under a new name.
const REFRESH_POLLS: u64 = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the names up to date, for as long as the node runs.
pub async fn learn(node: Arc<Node>) {
    let (mut responded, mut stored) = (BTreeSet::new(), node.names.of(|_| true));
    for poll in 0_u64.. {
        if poll.is_multiple_of(REFRESH_POLLS) {
            responded.clear();
        }
        let members = node.raft_status().peers;
        let due = members.keys().copied().filter(|id| *id != node.id() && !responded.contains(id));
        let hello = async |id| (id, call(&node, id, &PeerRequest::Hello, REQUEST_TIMEOUT).await);
        for (id, response) in join_all(due.map(hello)).await {
            let PeerResponse::Hello { name, .. } = response else { continue };
            responded.insert(id);
            if let Some(name) = name {
                node.names.set(id, &name);
            }
        }
        let names = node.names.of(|id| members.contains_key(&id));
        if names != stored {
            let task_node = node.clone();
            match node.context().on_thread(move || task_node.names.store(&names).map(|()| names)).await {
                Ok(Ok(names)) => stored = names,
                failed => debug!("the members' names are not stored: {failed:?}"),
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The given id or name doesn't identify exactly one member.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// The text is neither an id nor a member's name.
    #[error("{0:?} is neither a node id nor the name of a member; `quire status` lists them")]
    Unknown(String),
    /// All of these members have that name.
    #[error("the nodes {1:?} are all named {0:?}: give an id")]
    Ambiguous(String, Vec<NodeId>),
}

/// The member that an id or a name stands for.
pub fn resolve(node: &Node, text: &str) -> Result<NodeId, ResolveError> {
    if let Ok(id @ 1..) = text.parse() {
        return Ok(id);
    }
    match node.names.find(text, node.raft_status().peers.into_keys())[..] {
        [id] => Ok(id),
        [] => Err(ResolveError::Unknown(text.to_owned())),
        ref ids => Err(ResolveError::Ambiguous(text.to_owned(), ids.to_vec())),
    }
}
