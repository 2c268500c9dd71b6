//! A node's requests about its own entry in the membership: to be admitted, added, promoted or moved.
//!
//! The node may know no leader, and the leader may not know the node's address. So a request goes to every known peer,
//! and each peer learns the new address from it. If the leader has moved, too, neither can reach the other. So a leader
//! looks for silent members at its own `--join` addresses.
//!
//! A member's address isn't changed while the member still responds at the old one. The announcing node is then a
//! duplicate, such as a cloned VM, and stops: two processes with one id could both be elected in a term.

use super::client::{ATTEMPT_TIMEOUT, PROBE_TIMEOUT, ServeLocally as _, call_address};
use super::discovery::{describe_failure, describe_foreign, greet, seeds};
use super::membership::find_running_original;
use super::message::{PeerRequest, PeerResponse};
use crate::node::{Node, local_auth};
use futures_util::future::{join_all, join3};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quire_node_core::lifecycle::Outcome;
use quire_raft::{Incarnation, NodeId, Peer, RaftStatus, RequestError, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between a leader's searches for silent members.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// An outcome, and its description for the operator.
pub(super) type Explained = (Outcome, String);

/// Asks whether this node, which has no log, may join under its id.
pub(super) async fn request_admission(node: &Arc<Node>) -> Explained {
    let Peer { raft_addr, http_addr } = node.peer.clone();
    ask_leader(node, PeerRequest::MayJoin { node_id: node.id(), raft_addr, http_addr }, ATTEMPT_TIMEOUT).await
}

/// Asks the leader to add this node, and to promote it once it has caught up. The request can be repeated.
pub(super) async fn join(node: &Arc<Node>) -> Explained {
    let (Peer { raft_addr, http_addr }, voter) = (node.peer.clone(), node.lifecycle().wants_vote());
    let request = PeerRequest::Join { node_id: node.id(), raft_addr, http_addr, voter };
    let joined = ask_leader(node, request, node.config().catch_up_timeout + ATTEMPT_TIMEOUT).await;
    if joined.0 == Outcome::Rejected && node.raft().is_initialized() {
        // This node may have moved before it got the membership that has its old address.
        if let moved @ (Outcome::Accepted(_), _) = announce(node, false).await {
            return moved;
        }
    }
    joined
}

/// Tells the leader this member's addresses, and whether it wants a vote.
pub(super) async fn announce(node: &Arc<Node>, voter: bool) -> Explained {
    let Peer { raft_addr, http_addr } = node.peer.clone();
    let committed = node.raft().committed_position().map(|at| (at.term, at.leader, at.index));
    let request = PeerRequest::Announce { node_id: node.id(), raft_addr, http_addr, voter, committed };
    ask_leader(node, request, ATTEMPT_TIMEOUT).await
}

/// Sends a request to all known nodes at once, and to the leaders that they name, until one response is definite.
async fn ask_leader(node: &Arc<Node>, request: PeerRequest, timeout: Duration) -> Explained {
    let request = &request;
    // A leader without a quorum asks, too: empty nodes at its members' addresses must hear of it.
    if node.raft().leader() == Ok(node.id()) {
        let response = node.serve_locally(request.clone()).await;
        return interpret(node, request, &node.peer.raft_addr, response);
    }
    let send = async |address: String| (contact(node, &address, request, timeout).await, address);
    let mut contacted = known_addresses(node).await;
    let mut responses: FuturesUnordered<_> = contacted.iter().cloned().map(send).collect();
    let (mut failure, mut foreign) = (None, BTreeSet::new());
    let mut why =
        "no other node is known: --join has to name a member, not only this node's own address".to_owned();
    while let Some((response, address)) = responses.next().await {
        match response {
            Ok(PeerResponse::NotLeader(leader)) => {
                why = format!("{address} is not the leader; a cluster needs a majority of its voters");
                responses.extend(leader.filter(|leader| contacted.insert(leader.clone())).map(send));
            }
            // An admitted node gets data before it gets the settings.
            Ok(PeerResponse::Index(_))
                if matches!(request, PeerRequest::MayJoin { .. })
                    && !inherit_local_auth(node, &address).await =>
            {
                why = format!("{address} has stopped responding");
            }
            Ok(response) => match interpret(node, request, &address, response) {
                failed @ (Outcome::Failed, _) => failure = Some(failed),
                definite => return definite,
            },
            Err(RequestError::Foreign) => {
                why = describe_failure(&address, &RequestError::Foreign);
                // An outdated `--join` may name another cluster's nodes, which says nothing about this one's voters.
                if node.raft_status().peers.values().any(|peer| peer.raft_addr == address) {
                    foreign.insert(address);
                }
            }
            Err(error) => why = describe_failure(&address, &error),
        }
    }
    failure.unwrap_or_else(|| no_leader(node, &foreign, why))
}

/// Requires credentials if the leader at this address does. Returns whether that leader has responded.
async fn inherit_local_auth(node: &Arc<Node>, address: &str) -> bool {
    let Ok(PeerResponse::Hello { profile, .. }) = greet(node, address).await else { return false };
    if profile.local_auth {
        local_auth::inherit(node).await;
    }
    true
}

fn interpret(node: &Node, request: &PeerRequest, address: &str, response: PeerResponse) -> Explained {
    let id = node.id();
    match response {
        PeerResponse::Index(incarnation) => {
            (Outcome::Accepted(Incarnation::decode(incarnation)), String::new())
        }
        PeerResponse::NotMember => (
            Outcome::NotMember,
            format!(
                "node {id} was removed from its cluster; stop it. It can't come back under this id: let the machine \
                 join under a new one, with an empty data directory"
            ),
        ),
        PeerResponse::Duplicate(original) => duplicate(node, &original),
        // A member keeps running, whatever the leader thinks of its announcement.
        PeerResponse::Refused(why) if !matches!(request, PeerRequest::Announce { .. }) => {
            (Outcome::Rejected, format!("{address} refused: {why}"))
        }
        PeerResponse::Refused(why) | PeerResponse::Unavailable(why) => {
            (Outcome::Failed, format!("{address}: {why}"))
        }
        other => (Outcome::Failed, format!("{address}: unexpected response: {other:?}")),
    }
}

fn duplicate(node: &Node, original: &str) -> Explained {
    let why = format!(
        "node {} is already running at {original}, and this data directory is a copy of that node's. To add a node, \
         start it with an empty data directory; to move one, stop it first",
        node.id()
    );
    (Outcome::Rejected, why)
}

/// The outcome of a request that no leader has seen. Nodes of another incarnation are at the `foreign` addresses.
fn no_leader(node: &Node, foreign: &BTreeSet<String>, why: String) -> Explained {
    let RaftStatus { voters, peers, .. } = node.raft_status();
    let is_foreign = |id: &NodeId| peers.get(id).is_some_and(|peer| foreign.contains(&peer.raft_addr));
    let voters: Vec<_> = voters.into_iter().filter(|id| *id != node.id() && is_foreign(id)).collect();
    // If all nodes have moved, only `--join` names their successors.
    let seeds: Vec<_> =
        foreign.iter().filter(|it| peers.values().all(|peer| peer.raft_addr != **it)).collect();
    match (voters.len(), seeds.len()) {
        (0, 0) => (Outcome::NoLeader { foreign: 0 }, why),
        (listed, foreign) if foreign > listed => (Outcome::NoLeader { foreign }, describe_foreign(&seeds)),
        (foreign, _) => (Outcome::NoLeader { foreign }, describe_foreign(&voters)),
    }
}

/// Checks that this node has moved, and isn't a clone: neither it nor a member that it reaches gets a response at its
/// old address. It must reach one, unless it is the only voter, as a clone may be cut off from the original.
pub(super) async fn check_address(node: &Arc<Node>) -> Explained {
    let status = node.raft_status();
    // Only a request by id finds a member that has moved, too; only one by address finds its successor.
    let ask = async |id| node.raft().request(id, address_check(node).message(), 2 * PROBE_TIMEOUT).await;
    let by_id = join_all(status.peers.keys().copied().filter(|id| *id != node.id()).map(ask));
    let addresses = known_addresses(node).await.into_iter();
    let by_address = join_all(addresses.map(async |address| (introduce(node, &address).await, address)));
    let own_probe = find_running_original(node, node.id(), &node.peer.raft_addr);
    let (original, by_id, by_address) = join3(own_probe, by_id, by_address).await;
    if let Some(original) = original {
        return duplicate(node, &original);
    }
    let is_foreign = |(response, _): &&(_, String)| matches!(response, Err(RequestError::Foreign));
    let foreign: BTreeSet<_> =
        by_address.iter().filter(is_foreign).map(|(_, address)| address.clone()).collect();
    let by_id = by_id.into_iter().map(|response| response.map(|bytes| PeerResponse::decode(&bytes)));
    // Strangers at a sole voter's members' addresses are for its next check to judge.
    let is_listed = |address: &String| status.peers.values().any(|peer| peer.raft_addr == *address);
    let mut is_checked = status.voters.iter().eq([&node.id()]) && foreign.iter().all(is_listed);
    for response in by_id.chain(by_address.into_iter().map(|(response, _)| response)) {
        match response {
            Ok(PeerResponse::Duplicate(original)) => return duplicate(node, &original),
            Ok(PeerResponse::Index(_)) => is_checked = true,
            _ => {}
        }
    }
    let why =
        "this node has a new address, and no member responds; name one with --join if they have moved, too";
    if is_checked { (Outcome::Accepted(None), String::new()) } else { no_leader(node, &foreign, why.into()) }
}

fn address_check(node: &Node) -> PeerRequest {
    PeerRequest::CheckAddress { node_id: node.id(), raft_addr: node.peer.raft_addr.clone() }
}

/// Whenever this node leads and a member is silent, looks for it at the `--join` addresses.
pub(crate) async fn find_moved_members(node: Arc<Node>) {
    loop {
        sleep(SEARCH_INTERVAL).await;
        let status = node.raft_status();
        let is_silent = |id: &NodeId| *id != status.node_id && !node.raft().is_responsive(*id);
        if status.state == ServerState::Leader && status.peers.keys().any(is_silent) {
            let is_new = |address: &String| status.peers.values().all(|peer| peer.raft_addr != *address);
            let addresses = known_addresses(&node).await.into_iter().filter(is_new);
            // A member learns this node's address from the request; its response doesn't matter.
            join_all(addresses.map(async |address| introduce(&node, &address).await)).await;
        }
    }
}

/// The addresses of the membership and of `--join`, except this node's.
async fn known_addresses(node: &Node) -> BTreeSet<String> {
    let mut addresses = seeds(node).await;
    addresses.extend(node.raft_status().peers.into_values().map(|peer| peer.raft_addr));
    addresses.remove(&node.peer.raft_addr);
    addresses
}

/// Exchanges addresses with the node at an address.
async fn introduce(node: &Arc<Node>, address: &str) -> Result<PeerResponse, RequestError> {
    contact(node, address, &address_check(node), 2 * PROBE_TIMEOUT).await
}

/// Sends a request to the node at an address, after a greeting, whose short timeout keeps a dead address from delaying
/// the next attempt. If that node is a member that has moved, connections to it use its new address from now on.
async fn contact(
    node: &Arc<Node>,
    address: &str,
    request: &PeerRequest,
    timeout: Duration,
) -> Result<PeerResponse, RequestError> {
    if let PeerResponse::Hello { node_id, raft_addr, initialized, .. } = greet(node, address).await? {
        if (node_id, &raft_addr) == (node.id(), &node.peer.raft_addr) {
            // One of the addresses of a DNS name is this node's own.
            return Ok(PeerResponse::NotLeader(None));
        }
        if !initialized && node.lifecycle().plan().non_voter && matches!(request, PeerRequest::MayJoin { .. })
        {
            // A founder would count this node as a voter that has lost its disk.
            return Ok(PeerResponse::NotLeader(None));
        }
        if node.raft_status().peers.get(&node_id).is_some_and(|listed| listed.raft_addr != raft_addr) {
            node.raft().record_peer_address(node_id, &raft_addr);
        }
    }
    call_address(node, address, request, timeout).await
}
