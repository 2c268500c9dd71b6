//! Lets the writers that had leases go first under a new leader, so that their transactions stay valid.
//!
//! The new leader asks each member for its lease holders, and grants nothing until they have responded. It then
//! reserves each listed database for its latest holder. After its response, a member admits no writer under an earlier
//! lease, so the list stays complete.
//!
//! The lists only order the writers. A wrong or missing list can fail a transaction, but can't commit one.

use super::message::LeaseHolder;
use super::{PeerRequest, PeerResponse, call};
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_core::command::DbId;
use quire_node_core::lease::Who;
use quire_raft::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tracing::debug;

/// How long the leader waits for a member that seems to be down, in addition to two round trips.
const SILENT_MEMBER_TIMEOUT: Duration = Duration::from_millis(50);
/// The same for any other member, which may be busy, or still syncing its vote.
const BUSY_MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// On each member: ends the leases from before `term`, and lists the writers that request them again.
pub(super) fn list(node: &Node, term: u64) -> Vec<LeaseHolder> {
    node.leadership().end_leases_before(term);
    let holders = node.registry().open_databases().into_iter().filter_map(|database| {
        let (session, lease) = database.write_path(|path| {
            path.poll();
            path.previous_holder()
        })?;
        Some(LeaseHolder { database: database.id.0, session, term: lease.term, token: lease.token })
    });
    holders.collect()
}

/// On the new leader of `term`: collects the previous holders, and then begins to grant leases.
pub(crate) async fn collect(node: Arc<Node>, term: u64) {
    let members = node.raft_status().peers.into_keys();
    let lists = join_all(members.map(|member| request(&node, member, term))).await;
    let mut holders: Vec<_> = lists.into_iter().flatten().collect();
    // Of several holders of one database, the last one replaces the others.
    holders.sort_by_key(|(_, holder)| (holder.term, holder.token));
    let holders =
        holders.into_iter().map(|(node, it)| (DbId(it.database), Who { node, session: it.session }));
    node.leadership().record_holders(term, holders.collect());
    node.registry().open_databases().iter().for_each(|database| database.poll_writers());
}

/// The holders on one member; none if it doesn't respond in time.
async fn request(node: &Arc<Node>, member: NodeId, term: u64) -> Vec<(NodeId, LeaseHolder)> {
    let response = if member == node.id() {
        PeerResponse::Holders(list(node, term))
    } else {
        // Its writers wait for this term's first entry.
        node.raft().notify_eagerly(member);
        let round_trips = node.raft().round_trip_allowance(member);
        let request = PeerRequest::Holders { term };
        let mut response = std::pin::pin!(call(node, member, &request, BUSY_MEMBER_TIMEOUT + round_trips));
        loop {
            match timeout(SILENT_MEMBER_TIMEOUT + round_trips, &mut response).await {
                Ok(response) => break response,
                Err(_) if node.raft().is_presumed_up(member) => {}
                Err(_) => break PeerResponse::Unavailable("it is silent".into()),
            }
        }
    };
    debug!(member, term, "previous lease holders: {response:?}");
    let PeerResponse::Holders(holders) = response else { return Vec::new() };
    holders.into_iter().map(|holder| (member, holder)).collect()
}
