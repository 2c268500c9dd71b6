//! Keeps a node's own entry in the membership up to date.
//!
//! A node *announces* itself to the leader while the membership lists outdated addresses for it, or lists it without
//! the vote that it wants. The node may know no leader, and the leader may not know the node's address. So the request
//! goes to every known peer, and each peer learns the new address from it.
//!
//! If the leader has moved, too, neither can reach the other. So a leader probes for silent members at its own
//! `--join` addresses.
//!
//! A node also announces itself when it has heard from no leader for a while. That is how it learns that it was
//! removed: Raft sends nothing to a former member.
//!
//! A member's address isn't changed while the member still responds at the old one. The announcing node is then a
//! duplicate, such as a cloned VM, and stops: two processes with one id could both be elected in a term.

use super::client::{ATTEMPT_TIMEOUT, call_address};
use super::message::{PeerRequest, PeerResponse};
use super::serve::serve;
use super::{membership, vote_lending};
use crate::node::Node;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quire_raft::{NodeId, Peer, RaftStatus, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

/// A node that has heard from no leader for this multiple of the liveness timeout checks whether it still is a member.
const SILENCE_FACTOR: u32 = 2;
/// The longest backoff between announcements.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about the same failure.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The reason for an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnnounceReason {
    /// The membership lists outdated addresses for this node.
    Address,
    /// The membership lists this node without the vote that it wants.
    Vote,
    /// This node has heard from no leader for a while.
    Silence,
}

/// The reason to announce this node, if any. `listed` and `is_voter` describe this node's entry in the membership.
fn announce_reason(
    listed: Option<&Peer>,
    is_voter: bool,
    me: &Peer,
    wants_vote: bool,
    silent: bool,
) -> Option<AnnounceReason> {
    match listed {
        Some(listed) if listed != me => Some(AnnounceReason::Address),
        Some(_) if wants_vote && !is_voter => Some(AnnounceReason::Vote),
        // This includes a node that its own log doesn't list yet: it may lose its leader while catching up.
        _ => silent.then_some(AnnounceReason::Silence),
    }
}

/// The result of an announcement.
enum AnnounceResult {
    Accepted,
    NotMember(String),
    /// The member with this node's id runs at this address.
    Duplicate(String),
    Failed(String),
}

/// The member with this node's id is running elsewhere, so this node must stop.
#[derive(Debug, thiserror::Error)]
#[error(
    "node {id} is already running at {address}, and this data directory is a copy of that node's. To add a node, start \
     it with an empty data directory; to move one, stop it first"
)]
pub struct DuplicateNode {
    id: NodeId,
    address: String,
}

/// Keeps this node's entry in the membership correct, for as long as the node runs. Fails if the node must stop.
pub async fn run(node: Arc<Node>) -> Result<(), DuplicateNode> {
    // Check before campaigning: without a leader, no node would reject a duplicate, which might then be elected.
    node.raft().set_may_campaign(false);
    if let Some(address) = membership::find_running_original(&node, node.id(), &node.peer).await {
        return Err(stop_duplicate(&node, address));
    }
    node.raft().set_may_campaign(true);
    let config = node.config();
    let mut has_lent = vote_lending::has_lent(&node);
    let wants_vote = wants_vote(&node);
    let tick = config.election_timeout.min(Duration::from_secs(1));
    let mut leader_heard_at = Instant::now();
    let mut next_attempt = Instant::now();
    let mut backoff = tick;
    let mut logged_at = None::<Instant>;
    let mut last_leader = (0, None);
    let mut probed_at = None::<Instant>;
    loop {
        let status = node.raft_status();
        // A stopping node has lent its vote, and must not reclaim it now.
        if status.running.is_err() || node.is_stopping() {
            return Ok(());
        }
        if status.state == ServerState::Leader {
            leader_heard_at = Instant::now();
        } else if let Some(at) =
            node.raft().time_since_leader_message().await.and_then(|ago| Instant::now().checked_sub(ago))
        {
            leader_heard_at = leader_heard_at.max(at);
        }
        let is_unreachable = |id: &NodeId| *id != status.node_id && !node.raft().is_responsive(*id);
        let has_unreachable_member =
            status.state == ServerState::Leader && status.peers.keys().any(is_unreachable);
        if has_unreachable_member && probed_at.is_none_or(|at| at.elapsed() >= MAX_BACKOFF) {
            // If the leader and a member have both moved, the member can't reach the leader to announce itself. The
            // member may be at one of the `--join` addresses.
            let is_known = |address: &str| status.peers.values().any(|peer| peer.raft_addr == address);
            let seeds = config.join.iter().filter(|address| !is_known(address));
            join_all(seeds.map(|address| learn_address(&node, address))).await;
            probed_at = Some(Instant::now());
        }
        let silent = leader_heard_at.elapsed() >= status.liveness_timeout * SILENCE_FACTOR;
        if !silent && node.leadership().removed().is_some() {
            info!("a leader replicates to this node again, so it is still a member");
            node.leadership().set_removed(None);
            node.raft().set_may_campaign(true);
        }
        if last_leader != (status.term, status.leader) {
            // A new leader may succeed where the last one could not.
            last_leader = (status.term, status.leader);
            (next_attempt, backoff) = (Instant::now(), tick);
        }
        let (listed, is_voter) = (status.peers.get(&status.node_id), status.voters.contains(&status.node_id));
        if has_lent && is_voter {
            vote_lending::clear_lent(&node);
            has_lent = false;
        }
        // The only voter will elect itself shortly, and then announce to itself.
        let will_lead = status.state != ServerState::Leader && status.voters.iter().eq([&status.node_id]);
        match announce_reason(listed, is_voter, &node.peer, wants_vote, silent) {
            None => {
                (next_attempt, backoff) = (Instant::now(), tick);
                if logged_at.take().is_some() {
                    info!("this node's membership is up to date again");
                }
            }
            Some(_) if will_lead || Instant::now() < next_attempt => {}
            Some(cause) => {
                match announce(&node, &status, wants_vote).await {
                    AnnounceResult::Accepted => debug!(?cause, "announced"),
                    AnnounceResult::NotMember(by) => record_removal(&node, &by),
                    AnnounceResult::Duplicate(address) => return Err(stop_duplicate(&node, address)),
                    AnnounceResult::Failed(why) if cause == AnnounceReason::Silence => {
                        debug!("no member knows a leader: {why}")
                    }
                    AnnounceResult::Failed(why) => {
                        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                            logged_at = Some(Instant::now());
                            warn!(?cause, "can't update this node's membership yet; retrying: {why}");
                        }
                    }
                }
                next_attempt = Instant::now() + backoff;
                backoff = (2 * backoff).min(MAX_BACKOFF);
            }
        }
        tokio::time::sleep(tick).await;
    }
}

/// Whether this node requests a vote if it has none.
pub(crate) fn wants_vote(node: &Node) -> bool {
    let config = node.config();
    !config.non_voter && (vote_lending::has_lent(node) || !config.join.is_empty())
}

/// Announces this node to the leader. The leader may be unknown, so the request goes to every known node.
async fn announce(node: &Arc<Node>, status: &RaftStatus, voter: bool) -> AnnounceResult {
    let me = &node.peer;
    let committed = node.raft().committed_position().map(|p| (p.term, p.leader, p.index));
    let request = PeerRequest::Announce {
        node_id: node.id(),
        raft_addr: me.raft_addr.clone(),
        http_addr: me.http_addr.clone(),
        voter,
        committed,
    };
    if status.state == ServerState::Leader {
        return match serve(node, request).await {
            PeerResponse::Index(_) => AnnounceResult::Accepted,
            PeerResponse::Duplicate(member) => AnnounceResult::Duplicate(member),
            other => AnnounceResult::Failed(format!("{other:?}")),
        };
    }
    // The requests are concurrent, as some nodes may not respond.
    let mut contacted = BTreeSet::from([me.raft_addr.clone()]);
    let addresses = status.peers.values().map(|peer| &peer.raft_addr).chain(&node.config().join).cloned();
    let addresses: Vec<String> = addresses.filter(|address| contacted.insert(address.clone())).collect();
    let request = &request;
    let is_known = |address: &str| status.peers.values().any(|peer| peer.raft_addr == address);
    let send = |address: String| async move {
        if !is_known(&address) {
            learn_address(node, &address).await;
        }
        let response = call_address(node, &address, request, ATTEMPT_TIMEOUT).await;
        (address, response.map_err(|error| error.to_string()))
    };
    let mut responses: FuturesUnordered<_> = addresses.into_iter().map(send).collect();
    let mut why = "no other member is known".to_owned();
    while let Some((address, response)) = responses.next().await {
        match response {
            Ok(PeerResponse::Index(_)) => return AnnounceResult::Accepted,
            Ok(PeerResponse::NotMember) => return AnnounceResult::NotMember(address),
            Ok(PeerResponse::Duplicate(member)) => return AnnounceResult::Duplicate(member),
            Ok(PeerResponse::NotLeader(leader)) => {
                why = format!("{address} is not the leader");
                responses.extend(leader.filter(|leader| contacted.insert(leader.clone())).map(send));
            }
            Ok(PeerResponse::Refused(reason) | PeerResponse::Unavailable(reason)) => {
                why = format!("{address}: {reason}");
            }
            Ok(PeerResponse::Hello { .. } | PeerResponse::Report(_) | PeerResponse::Claim { .. }) => {
                why = format!("{address}: malformed response");
            }
            Err(reason) => why = reason,
        }
    }
    AnnounceResult::Failed(why)
}

/// Requests the id of the node at an address. Connections to a member that has moved use that address from now
/// on.
async fn learn_address(node: &Arc<Node>, address: &str) {
    let hello = call_address(node, address, &PeerRequest::Hello, ATTEMPT_TIMEOUT).await;
    if let Ok(PeerResponse::Hello { node_id, raft_addr, .. }) = hello {
        node.raft().record_peer_address(node_id, &raft_addr);
    }
}

/// Keeps this node, a duplicate, from acting as the real member during shutdown. Returns the error to exit with.
fn stop_duplicate(node: &Node, address: String) -> DuplicateNode {
    let error = DuplicateNode { id: node.id(), address };
    node.raft().set_may_campaign(false);
    node.leadership().set_removed(Some(error.to_string()));
    error
}

fn record_removal(node: &Arc<Node>, by: &str) {
    if node.leadership().removed().is_some() {
        return;
    }
    let why = format!(
        "node {} was removed from its cluster; stop it. It can't come back under this id: let the machine join \
         under a new one, with an empty data directory",
        node.id()
    );
    error!(leader = by, "{why}");
    node.raft().set_may_campaign(false);
    node.leadership().set_removed(Some(why));
    node.registry().open_databases().iter().for_each(|database| database.poll_writers());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_is_due_for_a_new_address_a_vote_or_silence() {
        let peer = |n: u64| Peer { raft_addr: format!("h:{n}"), http_addr: format!("h:1{n}") };
        let known = peer(2);
        let of =
            |votes, me: u64, wants, silent| announce_reason(Some(&known), votes, &peer(me), wants, silent);
        assert_eq!(of(true, 2, true, false), None);
        assert_eq!(of(true, 2, true, true), Some(AnnounceReason::Silence));
        assert_eq!(of(true, 3, true, false), Some(AnnounceReason::Address));
        assert_eq!(of(false, 2, true, false), Some(AnnounceReason::Vote));
        assert_eq!(of(false, 2, false, false), None);
        assert_eq!(announce_reason(None, false, &peer(2), true, false), None, "it catches up");
        assert_eq!(announce_reason(None, false, &peer(2), true, true), Some(AnnounceReason::Silence));
    }
}
