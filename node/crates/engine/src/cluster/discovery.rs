//! Finds the nodes that `--join` names, and asks who they are.

use super::client::{PROBE_TIMEOUT, call_address};
use super::message::{PeerRequest, PeerResponse};
use crate::node::Node;
use crate::runtime::clock;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quire_node_core::lifecycle::Founder;
use quire_node_util::lock::lock;
use quire_raft::{Incompatible, NodeId, Peer, RaftStatus, RequestError};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::lookup_host;
use tracing::warn;

/// How long a sole voter waits for its members at startup. It is short, as they are often down.
const PEER_TIMEOUT: Duration = Duration::from_millis(700);

/// A voter without a leader announces itself more often than this.
const SURVIVOR_TIMEOUT: Duration = Duration::from_secs(12);

/// An empty node that waits to join asks more often than this.
const JOINER_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a founder listens for a voter without a leader at least, and how long after that voter finds its leader silent.
const MIN_LISTEN_TIME: Duration = Duration::from_secs(4);
const ANNOUNCE_TIME: Duration = Duration::from_secs(2);

/// How long a node is without a leader before it announces itself.
pub(super) fn silence_timeout(status: &RaftStatus) -> Duration {
    2 * status.liveness_timeout
}

/// The archives that any of the founders is configured with.
#[derive(Clone, Debug, Default)]
pub struct RestoreSources {
    /// `--archive`.
    pub archive: Option<String>,
    /// `--restore-from`.
    pub restore_from: Option<String>,
}

/// The responses of the nodes that are to start a cluster together.
#[derive(Debug, Default)]
pub(super) struct Founders {
    /// All that have responded, except this node.
    pub(super) others: BTreeMap<NodeId, Founder>,
    pub(super) sources: RestoreSources,
    /// How many other empty nodes wait to join as voters.
    pub(super) joiners: usize,
    /// What keeps a node from counting.
    pub(super) problem: Option<String>,
}

/// Why a node can't run among the nodes that it has found.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error(
        "--join names {found} addresses, and --bootstrap-expect is {expect}: name only the nodes that start the cluster"
    )]
    TooManyAddresses { found: usize, expect: usize },
    #[error("another node, at {raft_addr}, has the node id {node_id}, too")]
    DuplicateId { node_id: NodeId, raft_addr: String },
    #[error("the nodes have different archives, {urls:?}: give them the same {flag}")]
    DifferentArchives { flag: &'static str, urls: BTreeSet<String> },
    #[error(
        "--join {0}: this node already has a cluster, and that address belongs to a different one. To join it, start \
         with an empty --data-dir; `quire backup --all DIR` saves the databases first. To stay, leave --join out"
    )]
    OtherCluster(String),
    #[error("--join {address}: {why}")]
    Incompatible { address: String, why: Incompatible },
    #[error("{}", describe_foreign(.0))]
    OtherIncarnation(Vec<NodeId>),
}

/// The addresses of `--join`. A DNS name may stand for all nodes, including this one.
pub(super) async fn seeds(node: &Node) -> BTreeSet<String> {
    join_all(node.config().join.iter().map(|name| resolve(name))).await.into_iter().flatten().collect()
}

/// A name with at most one address is returned unchanged. If there are IPv4 addresses, IPv6 addresses are ignored, so
/// that each node counts once.
async fn resolve(name: &str) -> Vec<String> {
    let resolved: Vec<_> = lookup_host(name).await.map(Iterator::collect).unwrap_or_default();
    let has_ipv4 = resolved.iter().any(SocketAddr::is_ipv4);
    let all: BTreeSet<_> = resolved.into_iter().filter(|address| address.is_ipv4() == has_ipv4).collect();
    if all.len() > 1 { all.iter().map(SocketAddr::to_string).collect() } else { vec![name.to_owned()] }
}

/// Requests the identity of the node at an address.
pub(super) async fn greet(node: &Arc<Node>, address: &str) -> Result<PeerResponse, RequestError> {
    call_address(node, address, &PeerRequest::Hello, PROBE_TIMEOUT).await
}

/// Describes a failed request to an address, with its likely cause.
pub(super) fn describe_failure(address: &str, error: &RequestError) -> String {
    let hint = match error {
        RequestError::KeyMismatch(_) => {
            "; does it have a different cluster key, or was the key rotated since this invitation or key file was made?"
        }
        RequestError::Unreachable(_) | RequestError::TimedOut(_) => {
            "; is a node running there? --join takes --raft-addr (UDP) of a member, not its HTTP address"
        }
        _ => "",
    };
    format!("{address}: {error}{hint}")
}

/// Polls the founders once. Returns early if one of them belongs to a cluster.
pub(super) async fn poll_founders(node: &Arc<Node>) -> Result<Founders, DiscoveryError> {
    let plan = node.lifecycle().plan();
    let (addresses, expect) = (seeds(node).await, plan.founders.unwrap_or(1));
    if addresses.len() > expect {
        // Otherwise two groups of `expect` nodes could each start a cluster.
        return Err(DiscoveryError::TooManyAddresses { found: addresses.len(), expect });
    }
    let mut listed = addresses.clone();
    let mut responses: FuturesUnordered<_> =
        addresses.clone().into_iter().map(async |address| (greet(node, &address).await, address)).collect();
    let (mut founders, mut archives) = (Founders::default(), BTreeSet::from_iter(node.archive().url()));
    let (mut originals, mut has_silent) = (BTreeSet::from_iter(node.config().restore_from.clone()), false);
    while let Some((response, address)) = responses.next().await {
        // It may have a cluster's data, unlike a node that is merely silent.
        if let Err(RequestError::Incompatible(why)) = response {
            return Err(DiscoveryError::Incompatible { address, why });
        }
        let Ok(PeerResponse::Hello { node_id, initialized, raft_addr, archive, restore_from, busy, .. }) =
            response
        else {
            has_silent = true;
            founders.problem =
                response.err().map(|error| describe_failure(&address, &error)).or(founders.problem);
            continue;
        };
        if node_id == plan.id && raft_addr != node.peer.raft_addr {
            return Err(DiscoveryError::DuplicateId { node_id, raft_addr });
        }
        listed.insert(raft_addr);
        let founder = match busy {
            _ if node_id == plan.id => continue,
            _ if initialized => Founder::InCluster,
            true => Founder::Busy,
            false => Founder::Empty,
        };
        archives.extend(archive);
        originals.extend(restore_from);
        founders.others.insert(node_id, founder);
        if initialized {
            break;
        }
    }
    if has_silent && !node.was_greeted.load(Ordering::Relaxed) && plan.may_found(&founders.others) {
        // The silent node may be the last founder instead of this one, and start a cluster with the others. If they
        // list this node, the silent address is its own, as behind NAT.
        founders.others.values_mut().for_each(|founder| *founder = Founder::Busy);
    }
    // An archive's manifest counts the voters. Without one, only their calls tell of them.
    if let Some((at, address)) = &mut *lock(&node.last_announcement)
        && archives.is_empty()
        && !listed.contains(address)
    {
        // Only a founder shows that it has lost its data, too. Any other voter also falls silent once it is recovered.
        *at = clock::now();
    }
    let survivor = surviving_voter(node);
    let listen_time = MIN_LISTEN_TIME.max(silence_timeout(&node.raft_status()) + ANNOUNCE_TIME);
    if survivor.is_some() || archives.is_empty() && clock::since(node.started_at) < listen_time {
        let empty = founders.others.values_mut().filter(|founder| **founder == Founder::Empty);
        empty.for_each(|founder| *founder = Founder::Busy);
    }
    if let Some(address) = survivor {
        founders.problem = Some(format!(
            "the voter at {address} still has this cluster's data. Stop it, run `quire recover` there, and let the empty \
             nodes join it under new ids. To create a new cluster instead, stop it and restart the empty nodes"
        ));
    }
    if founders.others.len() >= expect {
        founders.problem = Some("--join doesn't name this node, so it joins the others' cluster".into());
        // They don't poll this node, but may need to count it for a restore.
        let Peer { raft_addr, http_addr } = node.peer.clone();
        let request = PeerRequest::MayJoin { node_id: plan.id, raft_addr, http_addr };
        join_all(addresses.iter().map(|address| call_address(node, address, &request, PROBE_TIMEOUT))).await;
    }
    // A lone founder wouldn't wait for them, and so would acknowledge commits that have one copy.
    if expect > 1 {
        let is_founder =
            |id: &NodeId, address: &String| founders.others.contains_key(id) || listed.contains(address);
        let joiners = lock(&node.joiners);
        founders.joiners = joiners
            .iter()
            .filter(|(at, id, address)| clock::since(*at) < JOINER_TIMEOUT && !is_founder(id, address))
            .count();
    }
    if plan.may_found(&founders.others) {
        for (flag, urls) in [("--archive", &archives), ("--restore-from", &originals)] {
            if urls.len() > 1 {
                return Err(DiscoveryError::DifferentArchives { flag, urls: urls.clone() });
            }
        }
    }
    let sources = RestoreSources { archive: archives.pop_first(), restore_from: originals.pop_first() };
    Ok(Founders { sources, ..founders })
}

/// Records that an empty node has asked to join. It counts once, even if it has restarted with another id or address.
pub(super) fn record_joiner(node: &Node, id: NodeId, address: &str) {
    let mut joiners = lock(&node.joiners);
    joiners.retain(|(at, other, other_address)| {
        clock::since(*at) < JOINER_TIMEOUT && *other != id && other_address != address
    });
    joiners.push((clock::now(), id, address.to_owned()));
}

/// The address of a voter that takes this empty node for a member of its cluster, beside which no second one must start.
pub(super) fn surviving_voter(node: &Node) -> Option<String> {
    let (at, address) = lock(&node.last_announcement).clone()?;
    (clock::since(at) < SURVIVOR_TIMEOUT && !node.config().archive_takeover).then_some(address)
}

/// Explains that the nodes with these ids or addresses belong to another incarnation.
pub(super) fn describe_foreign(nodes: &[impl std::fmt::Debug]) -> String {
    format!(
        "this data directory belongs to another cluster than the nodes {nodes:?}, although they have the same key: \
         one of the two was bootstrapped again, or restored from an archive. Give all nodes the volumes of one cluster, \
         or let this machine join with an empty data directory and a new node id"
    )
}

/// On a sole voter: fails if all other members have been replaced by nodes of another incarnation.
pub(super) async fn check_peers(node: &Arc<Node>) -> Result<(), DiscoveryError> {
    let mut members = node.raft_status().peers;
    members.remove(&node.id());
    if members.is_empty() {
        return check_join_flag(node).await;
    }
    let greetings =
        members.values().map(|peer| call_address(node, &peer.raft_addr, &PeerRequest::Hello, PEER_TIMEOUT));
    match join_all(greetings).await.iter().all(|response| matches!(response, Err(RequestError::Foreign))) {
        true => Err(DiscoveryError::OtherIncarnation(members.into_keys().collect())),
        false => Ok(()),
    }
}

/// Checks `--join` on a node that has started a cluster and never had a peer. It would run alone, while its operator
/// believes that it has joined the other cluster. Only another key or incarnation proves that.
async fn check_join_flag(node: &Arc<Node>) -> Result<(), DiscoveryError> {
    let greetings = seeds(node).await.into_iter().map(async |address| (greet(node, &address).await, address));
    for (response, address) in join_all(greetings).await {
        match response {
            Err(RequestError::KeyMismatch(_) | RequestError::Foreign) => {
                return Err(DiscoveryError::OtherCluster(address));
            }
            Ok(PeerResponse::Hello { node_id, .. }) if node_id == node.id() => {}
            _ if node.lifecycle().record().entering.is_some() => {}
            _ => warn!(
                address,
                "--join is ignored: this node already has a cluster, of which it is the only voter"
            ),
        }
    }
    Ok(())
}
