//! Joins the configured cluster, or bootstraps a new one with other nodes.

use super::client::{ATTEMPT_TIMEOUT, RETRY_DELAY, call_address};
use super::message::{PeerRequest, PeerResponse};
use crate::node::Node;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quire_raft::{NodeId, Peer, RequestError, StartError};
use quire_vfs::fault;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

/// Timeout for a node to report which cluster it belongs to.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that could also start a cluster tries to join one, before it checks whether that cluster still
/// exists.
const JOIN_ROUND_TIMEOUT: Duration = Duration::from_secs(10);
const KEY_MISMATCH_HINT: &str = "; does it have a different cluster key, or was the key rotated since this \
    invitation or key file was made?";
/// Minimum interval between log lines about the same condition.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Why a node can neither join a cluster nor bootstrap one.
#[derive(Debug, thiserror::Error)]
pub enum ClusterJoinError {
    /// The node has a cluster, and `--join` names this address of a different cluster.
    #[error(
        "--join {0}: this node already has a cluster, and that address belongs to a different one. To join it, start \
         with an empty --data-dir; `quire backup --all DIR` saves the databases first. To stay, leave --join out"
    )]
    OtherCluster(String),
    /// The node's admission can't be stored.
    #[error("{0}")]
    Admission(StartError),
    /// The cluster has rejected the node.
    #[error("{address} refused: {why}")]
    Refused {
        /// The Raft address of the member that responded.
        address: String,
        /// Its reason.
        why: String,
    },
    /// `--join` resolves to more addresses than `--bootstrap-expect` allows.
    #[error(
        "--join names {found} addresses, and --bootstrap-expect is {expect}: name only the nodes that start the cluster"
    )]
    TooManyAddresses {
        /// The number of addresses.
        found: usize,
        /// The value of `--bootstrap-expect`.
        expect: usize,
    },
    /// Two of the bootstrapping nodes have the same id.
    #[error("another node, at {raft_addr}, has the node id {node_id}, too")]
    DuplicateId {
        /// The id.
        node_id: NodeId,
        /// The other node's Raft address.
        raft_addr: String,
    },
    /// A node didn't respond to [`PeerRequest::Hello`] with its identity.
    #[error("unexpected response from {address}: {response:?}")]
    UnexpectedResponse {
        /// Its Raft address.
        address: String,
        /// Its response.
        response: Box<PeerResponse>,
    },
    /// The bootstrapping nodes are configured with different archives.
    #[error("the nodes have different archives, {0:?}: give them the same --archive")]
    DifferentArchives(BTreeSet<String>),
    /// The `start` function of [`bootstrap`] failed.
    #[error("{0}")]
    Start(Box<dyn Error + Send + Sync>),
}

/// Joins the cluster of any of `addresses`; tries until the cluster accepts or refuses this node.
///
/// The node has been accepted as soon as it receives any message from a leader. From then on it must not request to
/// join: a node that was removed meanwhile would add itself back. `announce.rs` handles later changes.
///
/// The node takes no part in Raft until it is admitted. It requests admission first, as its id may belong to a voter
/// whose disk was lost.
pub async fn join_cluster(
    node: &Arc<Node>,
    addresses: &[String],
    voter: bool,
) -> Result<(), ClusterJoinError> {
    let me = node.peer.clone();
    if !node.raft().is_admitted() {
        let (raft_addr, http_addr) = (me.raft_addr.clone(), me.http_addr.clone());
        let request = PeerRequest::MayJoin { node_id: node.id(), raft_addr, http_addr };
        request_join(node, addresses, &request, ATTEMPT_TIMEOUT).await?;
        admit(node).await?;
    }
    let request =
        PeerRequest::Join { node_id: node.id(), raft_addr: me.raft_addr, http_addr: me.http_addr, voter };
    request_join(node, addresses, &request, node.config().catch_up_timeout + ATTEMPT_TIMEOUT).await
}

/// Checks `--join` on a node that has a cluster already. Usually the addresses are of its own cluster, as the flag
/// stays in the configuration. But a node that has started a cluster of its own would run alone, while its operator
/// believes that it has joined the other cluster. Only a key mismatch proves that an address belongs to another
/// cluster.
pub async fn check_join_flag(node: &Arc<Node>, addresses: &[String]) -> Result<(), ClusterJoinError> {
    let own = &node.peer.raft_addr;
    let is_alone = node.raft_status().voters == [node.id()].into();
    let others: Vec<_> = addresses.iter().filter(|address| *address != own).collect();
    if !is_alone || others.is_empty() || others.len() < addresses.len() {
        return Ok(());
    }
    let greet = |address| async move {
        (address, call_address(node, address, &PeerRequest::Hello, HELLO_TIMEOUT).await)
    };
    for (address, response) in join_all(others.iter().map(|address| greet(*address))).await {
        match response {
            Err(RequestError::KeyMismatch(_)) => {
                return Err(ClusterJoinError::OtherCluster(address.to_string()));
            }
            Ok(PeerResponse::Hello { node_id, .. }) if node.raft_status().peers.contains_key(&node_id) => {}
            _ => warn!(
                address,
                "--join is ignored: this node already has a cluster, of which it is the only voter"
            ),
        }
    }
    Ok(())
}

/// Lets the node take part in Raft.
pub async fn admit(node: &Arc<Node>) -> Result<(), ClusterJoinError> {
    node.raft().admit().await.map_err(ClusterJoinError::Admission)?;
    fault::point("admission.stored");
    Ok(())
}

/// Sends `MayJoin` or `Join` to the leader, until it gets a definite response.
///
/// Each address has a task of its own, so that a slow node, or one without a cluster, doesn't delay the
/// others.
async fn request_join(
    node: &Arc<Node>,
    addresses: &[String],
    request: &PeerRequest,
    timeout: Duration,
) -> Result<(), ClusterJoinError> {
    let addresses: BTreeSet<&String> = addresses.iter().collect();
    let mut requests: FuturesUnordered<_> =
        addresses.into_iter().map(|address| request_join_at(node, address, request, timeout)).collect();
    requests.next().await.unwrap_or(Ok(()))
}

/// Resolves a DNS name, which may stand for all nodes, including this one. A name with at most one address is returned
/// unchanged. If there are IPv4 addresses, IPv6 addresses are ignored, so that each node counts once.
async fn resolve(name: &str) -> Vec<String> {
    let resolved: Vec<_> = lookup_host(name).await.map(Iterator::collect).unwrap_or_default();
    let has_ipv4 = resolved.iter().any(SocketAddr::is_ipv4);
    let all: BTreeSet<_> = resolved.into_iter().filter(|address| address.is_ipv4() == has_ipv4).collect();
    if all.len() > 1 { all.iter().map(SocketAddr::to_string).collect() } else { vec![name.to_owned()] }
}

/// Sends the request to the node at an address, and follows a redirect to the leader. A DNS name's addresses are tried
/// round-robin.
async fn request_join_at(
    node: &Arc<Node>,
    address: &str,
    request: &PeerRequest,
    timeout: Duration,
) -> Result<(), ClusterJoinError> {
    let mut logged_at = Instant::now();
    let mut round = 0;
    while !node.raft().is_initialized() {
        let mut all = resolve(address).await;
        let mut address = all.swap_remove(round % all.len());
        round += 1;
        let mut response = call_address(node, &address, request, timeout).await;
        if let Ok(PeerResponse::NotLeader(Some(leader))) = response {
            response = call_address(node, &leader, request, timeout).await;
            address = leader;
        }
        match response {
            Ok(PeerResponse::Index(_)) => return Ok(()),
            // A cluster of an earlier version admits nodes without `MayJoin`.
            Err(RequestError::PeerTooOld) => {
                warn!(address, "runs a version of Quire that doesn't check who joins");
                return Ok(());
            }
            Ok(PeerResponse::Refused(why)) => return Err(ClusterJoinError::Refused { address, why }),
            // This node may be added but not caught up yet, or the cluster has no quorum. Retry.
            Ok(PeerResponse::Unavailable(why)) => info!(address, "not joined yet: {why}"),
            Ok(_) => {}
            Err(why) if logged_at.elapsed() > LOG_INTERVAL => {
                let hint = if matches!(why, RequestError::KeyMismatch(_)) {
                    KEY_MISMATCH_HINT
                } else {
                    "; is a node running there? --join takes --raft-addr (UDP) of a member, not its HTTP address"
                };
                warn!(address, "can't join yet: {why}{hint}");
                logged_at = Instant::now();
            }
            Err(_) => {}
        }
        tokio::time::sleep(2 * RETRY_DELAY).await;
    }
    info!("accepted by the cluster");
    Ok(())
}

/// Starts a cluster with the nodes at `addresses`, once `expect` of them (this one included) have met, and none belongs
/// to a cluster. The node with the lowest id starts the cluster. If any of them belongs to a cluster, this node joins
/// that cluster instead. `start` is called with the initial voters and the archive that any of them is configured with.
///
/// The voters of the first membership vote with empty logs. So each is admitted before that membership exists, and only
/// if none of the others has a cluster: a node that has lost its disk finds a peer with a cluster, and joins instead.
/// The node that starts the cluster waits until all are admitted, so that no initial voter is a former member that has
/// lost its disk.
pub async fn bootstrap<E: Into<Box<dyn Error + Send + Sync>>>(
    node: &Arc<Node>,
    addresses: &[String],
    expect: usize,
    voter: bool,
    start: impl AsyncFnOnce(BTreeMap<NodeId, Peer>, Option<String>) -> Result<(), E>,
) -> Result<(), ClusterJoinError> {
    let mut logged_at = Instant::now();
    loop {
        let mut met = BTreeMap::from([(node.id(), node.peer.clone())]);
        let mut archives = BTreeSet::from_iter(node.archive().url());
        let (mut cluster_exists, mut all_admitted) = (false, node.raft().is_admitted());
        let all = join_all(addresses.iter().map(|name| resolve(name))).await;
        let all: BTreeSet<_> = all.into_iter().flatten().collect();
        if all.len() > expect {
            // Otherwise two groups of `expect` nodes could each start a cluster.
            return Err(ClusterJoinError::TooManyAddresses { found: all.len(), expect });
        }
        for address in &all {
            match call_address(node, address, &PeerRequest::Hello, ATTEMPT_TIMEOUT).await {
                Ok(PeerResponse::Hello {
                    node_id,
                    initialized,
                    raft_addr,
                    http_addr,
                    admitted,
                    archive,
                    ..
                }) => {
                    if node_id == node.id() && raft_addr != node.peer.raft_addr {
                        return Err(ClusterJoinError::DuplicateId { node_id, raft_addr });
                    }
                    cluster_exists |= initialized && node_id != node.id();
                    all_admitted &= admitted.unwrap_or(true);
                    archives.extend(archive);
                    met.insert(node_id, Peer { raft_addr, http_addr });
                }
                // A node that is starting gives this response; retry shortly.
                Ok(PeerResponse::Unavailable(why)) => debug!(address, "peer not reached yet: {why}"),
                Ok(other) => {
                    let (address, response) = (address.clone(), Box::new(other));
                    return Err(ClusterJoinError::UnexpectedResponse { address, response });
                }
                Err(why @ RequestError::KeyMismatch(_)) if logged_at.elapsed() > LOG_INTERVAL => {
                    warn!(address, "peer not reached yet: {why}{KEY_MISMATCH_HINT}");
                }
                Err(why) => debug!(address, "peer not reached yet: {why}"),
            }
        }
        if node.raft().is_initialized() {
            return Ok(());
        }
        if cluster_exists {
            // Either the node with the lowest id has just started the cluster, or there was one before.
            let mut status = node.raft().watch();
            if node.raft().is_admitted()
                && matches!(
                    timeout(ATTEMPT_TIMEOUT, status.wait_for(|s| !s.voters.is_empty())).await,
                    Ok(Ok(_))
                )
            {
                return Ok(());
            }
            info!("joining another node's existing cluster; this requires a majority of its voters");
            // A cluster without a quorum admits no node, and its last nodes may lose their disks, too.
            match timeout(JOIN_ROUND_TIMEOUT, join_cluster(node, addresses, voter)).await {
                Ok(joined) => return joined,
                Err(_) => continue,
            }
        }
        if met.len() >= expect && !node.raft().is_admitted() {
            admit(node).await?;
            continue;
        }
        if met.len() >= expect && all_admitted && met.keys().next() == Some(&node.id()) {
            info!(nodes = ?met.keys().collect::<Vec<_>>(), "starting a cluster");
            if archives.len() > 1 {
                return Err(ClusterJoinError::DifferentArchives(archives));
            }
            return start(met, archives.pop_first())
                .await
                .map_err(|error| ClusterJoinError::Start(error.into()));
        }
        if logged_at.elapsed() > LOG_INTERVAL {
            let met: Vec<_> = met.keys().collect();
            info!(?met, expect, "waiting for the nodes that are to start the cluster");
            logged_at = Instant::now();
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
