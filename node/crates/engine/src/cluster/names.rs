//! Learns the other members' names and profiles by polling them. These are not in the log.

use super::client::call;
use super::message::{PeerRequest, PeerResponse};
use super::report::ReportError;
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{debug, warn};

/// How often a member is polled until it has responded.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of polls after which all members are polled again, as a member may restart under a new name.
const REFRESH_POLLS: u64 = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the names up to date, for as long as the node runs.
pub async fn learn(node: Arc<Node>) {
    let (mut responded, mut stored) = (BTreeSet::new(), node.names.loaded.clone());
    for poll in 0_u64.. {
        if poll.is_multiple_of(REFRESH_POLLS) {
            responded.clear();
        }
        let members = node.raft_status().peers;
        let due = members.keys().copied().filter(|id| *id != node.id() && !responded.contains(id));
        let greeted = due.map(async |id| greet(&node, id, REQUEST_TIMEOUT).await.map(|()| id));
        let greeted = join_all(greeted).await;
        responded.extend(greeted.into_iter().flatten());
        let is_silent = |id: &NodeId| *id != node.id() && !responded.contains(id);
        *lock(&node.names.unreachable) = members.keys().copied().filter(is_silent).collect();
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

/// Greets another member, and records its name, profile and instance. Warns if it is better or worse protected than
/// this node, once for each profile.
pub(crate) async fn greet(node: &Arc<Node>, id: NodeId, timeout: Duration) -> Result<(), ReportError> {
    let (name, profile) = match call(node, id, &PeerRequest::Hello, timeout).await {
        PeerResponse::Hello { name, profile, instance, names, .. } => {
            node.archive().record_member(id, instance);
            // A member that was lost before this node joined can't tell its own name.
            for (other, name) in names.iter().filter(|(other, _)| node.names.get(*other).is_none()) {
                node.names.set(*other, name);
            }
            (name, *profile)
        }
        other => return Err(other.into()),
    };
    node.names.set(id, &name);
    let previous = lock(&node.names.profiles).insert(id, profile.clone());
    if previous.as_ref() != Some(&profile) {
        let (own, other) = (node.own_profile(), node.label(id));
        for (what, flags) in own.lacks(&profile) {
            warn!("this node serves HTTP without {what}, unlike node {other}: restart it with {flags}");
        }
        for (what, flags) in profile.lacks(&own) {
            warn!("node {other} serves HTTP without {what}, unlike this node: restart it with {flags}");
        }
    }
    Ok(())
}

/// The given id or name doesn't identify exactly one member.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// The text is neither an id nor a member's name.
    #[error("{0:?} is neither a node id nor the name of a member; `quire status` lists them")]
    Unknown(String),
    /// The id is not a member's.
    #[error("node {0} is not a member; `quire status` lists them")]
    NotMember(NodeId),
    /// All of these members have that name.
    #[error("the nodes {1:?} are all named {0:?}: give an id")]
    Ambiguous(String, Vec<NodeId>),
}

/// A value of the setting `leader` with ids in place of names. Fails unless it lists only members.
pub async fn resolve_leaders(node: &Arc<Node>, value: &str) -> Result<String, ResolveError> {
    if matches!(value, "auto" | "manual") {
        return Ok(value.into());
    }
    let (prefix, list) = value.strip_prefix("not:").map_or(("", value), |list| ("not:", list));
    refresh_for(node, list).await;
    let members = node.raft_status().peers;
    let ids = list.split(',').map(|text| match look_up(node, text.trim())? {
        id if members.contains_key(&id) => Ok(id.to_string()),
        id => Err(ResolveError::NotMember(id)),
    });
    Ok(format!("{prefix}{}", ids.collect::<Result<Vec<_>, _>>()?.join(",")))
}

/// The member that an id or a name stands for.
pub async fn resolve(node: &Arc<Node>, text: &str) -> Result<NodeId, ResolveError> {
    refresh_for(node, text).await;
    look_up(node, text)
}

/// Asks the members for their names, unless the list has only ids: a name may have moved since the last poll.
async fn refresh_for(node: &Arc<Node>, list: &str) {
    if list.split(',').any(|text| text.trim().parse::<NodeId>().is_err()) {
        let others = node.raft_status().peers.into_keys().filter(|id| *id != node.id());
        join_all(others.map(|id| greet(node, id, REQUEST_TIMEOUT))).await;
    }
}

fn look_up(node: &Node, text: &str) -> Result<NodeId, ResolveError> {
    if let Ok(id @ 1..) = text.parse() {
        return Ok(id);
    }
    match node.names.find(text, node.raft_status().peers.into_keys())[..] {
        [id] => Ok(id),
        [] => Err(ResolveError::Unknown(text.to_owned())),
        ref ids => Err(ResolveError::Ambiguous(text.to_owned(), ids.to_vec())),
    }
}
