//! Defines when a member is *down*, for the status, the replacement of a member and the removal of dead ones: it responds neither to
//! a greeting nor, if this node leads, to a heartbeat that was sent meanwhile.
//!
//! Either alone would be wrong. A greeting can be lost with the entries that share its connection, and heartbeats wait for a
//! member's disk.

use super::client::PROBE_TIMEOUT;
use super::names;
use super::report::ReportError;
use crate::node::Node;
use crate::runtime::clock;
use quire_raft::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// Fails if another member is down.
pub async fn check(node: &Arc<Node>, id: NodeId, timeout: Duration) -> Result<(), ReportError> {
    let began = clock::now();
    let Err(error) = names::greet(node, id, timeout).await else { return Ok(()) };
    let has_acknowledged = node.raft_status().heard.get(&id).is_some_and(|sent| *sent > began);
    if has_acknowledged { Ok(()) } else { Err(error) }
}

/// Like [`check`], with the default timeout. A member that is refused for its version is running, and isn't down.
pub(crate) async fn is_down(node: &Arc<Node>, id: NodeId) -> bool {
    check(node, id, PROBE_TIMEOUT).await.is_err() && !node.raft().is_incompatible(id)
}
