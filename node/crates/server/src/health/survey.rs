//! Asks all members for their reports, and has a quorum confirm the leader: the inputs of the verdict.

use super::responses::{Member, MemberList, RQLITE_VERSION, VoterChange};
use super::{RaftView, assess};
use futures_util::future::join_all;
use quire_node_core::voters::IntendedVoters;
use quire_node_engine::cluster::report::{self, ReportError};
use quire_node_engine::cluster::{reachability, read_index, voters};
use quire_node_engine::node::{Node, confirmed, leader};
use quire_node_util::lock::lock;
use quire_raft::{NodeId, Peer};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Default timeout for another node to respond: for `/nodes`, and for the leader in `/readyz`.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the members get to learn of a new leader, before they are asked again.
const LEADER_CHANGE_DELAY: Duration = Duration::from_millis(250);

/// Why a member is reported as unreachable in `/nodes`.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(
        "HTTP at {address} is this node's own address; start node {id} with an --http-addr that other nodes can reach"
    )]
    OwnAddress { address: String, id: NodeId },
    #[error(transparent)]
    Silent(#[from] ReportError),
    #[error("HTTP at {address}: {error}")]
    Connect { address: String, error: std::io::Error },
    #[error("HTTP at {address}: no connection within {timeout:?}")]
    TimedOut { address: String, timeout: Duration },
}

/// All members with their reports, the cluster's apps, and this node's verdict. The node also learns of the
/// jobs that have run on the other members.
pub(crate) async fn survey(node: &Arc<Node>, timeout: Duration) -> MemberList {
    let peers = node.raft_status().peers;
    let probes = join_all(peers.iter().map(|(id, peer)| probe(node, *id, peer, true, timeout)));
    let confirm = confirmed::newest(node, read_index, tokio::time::Instant::now() + timeout);
    let (mut members, confirmed) = tokio::join!(probes, confirm);
    let is_confirmed = confirmed.is_ok();
    // Reports from the middle of a leader change would show it as a fault.
    let lacks_leader =
        |it: &Member| it.details.as_ref().is_some_and(|report| report.has_leader == Some(false));
    if is_confirmed
        && (members.iter().any(lacks_leader) || members.iter().filter(|it| it.leader).count() != 1)
    {
        tokio::time::sleep(LEADER_CHANGE_DELAY).await;
        let mut probes = Vec::new();
        for (member, (id, peer)) in members.iter_mut().zip(&peers) {
            if member.reachable {
                probes.push(async move { *member = probe(node, *id, peer, true, timeout).await });
            }
        }
        join_all(probes).await;
    }
    relabel(node, &mut members);
    node.merge_jobs(members.iter().filter_map(|it| Some(&it.details.as_ref()?.apps.as_ref()?.jobs)));
    // A joining node serves as soon as it has a leader.
    let serves = is_confirmed && node.lifecycle().grants_leases();
    let restoring = node.restoring.borrow().as_ref().map(|what| format!("has no cluster yet: {what}"));
    let not_serving = restoring.or_else(|| node.not_member_reason()).filter(|_| !serves);
    let IntendedVoters { count: intended_voters, ids: intended_ids, .. } = voters::intended(node);
    let is_removed = node.leadership().removed().is_some();
    let witness = lock(&node.witness).clone().filter(|_| !is_removed);
    let (change, records) = (voter_change(node), node.app_records());
    let view =
        RaftView { is_confirmed, intended_voters, intended_ids, witness, not_serving, change, records };
    assess(&view, members)
}

/// Renews the labels after all probes: a name that one probe has learned may make another ambiguous.
pub(crate) fn relabel(node: &Node, members: &mut [Member]) {
    for member in members {
        member.label = member.id.parse().ok().map(|id| node.label(id));
    }
}

pub(crate) fn voter_change(node: &Node) -> Option<VoterChange> {
    node.raft().joint_voters().map(|[from, to]| VoterChange { from, to })
}

/// Probes a member over QUIC. With `details`, also fetches its report. Without, its HTTP port must accept a connection
/// too, as clients of rqlite choose nodes from that list.
pub(crate) async fn probe(
    node: &Arc<Node>,
    id: NodeId,
    peer: &Peer,
    details: bool,
    timeout: Duration,
) -> Member {
    let began = Instant::now();
    let reach = async {
        if id != node.id() {
            let check = async { reachability::check(node, id, timeout).await.map_err(ProbeError::from) };
            tokio::try_join!(check, async {
                if details { Ok(()) } else { check_http(node, id, peer, timeout).await }
            })?;
        }
        Ok::<_, ProbeError>(())
    };
    let fetch = async { Some(details.then(|| report::fetch(node, id, None, timeout))?.await) };
    let (reached, report) = tokio::join!(reach, fetch);
    let report = report.filter(|_| reached.is_ok());
    let parse = |report| serde_json::from_value(report).map_err(|why| format!("malformed report: {why}"));
    let report = report.map(|report| report.map_err(|why| why.to_string()).and_then(parse));
    // Never send a client of HTTPS to plain HTTP.
    let scheme =
        if node.profile(id).is_some_and(|it| it.https) { "https" } else { node.config().http_scheme() };
    let member = Member {
        id: id.to_string(),
        api_addr: format!("{scheme}://{}", peer.http_addr),
        addr: peer.raft_addr.clone(),
        version: RQLITE_VERSION.into(),
        voter: node.raft_status().voters.contains(&id),
        leader: leader::current(node).is_some_and(|(leader, _)| leader == id),
        time: began.elapsed().as_secs_f64(),
        reachable: reached.is_ok(),
        is_incompatible: reached.is_err() && node.raft().is_incompatible(id),
        error: reached.err().map(|why| why.to_string()),
        name: node.names.get(id),
        label: Some(node.label(id)),
        profile: node.profile(id),
        details_error: report.as_ref().and_then(|report| report.as_ref().err().cloned()),
        details: report.and_then(Result::ok),
        ..Member::default()
    };
    Member { role: member.role().into(), ..member }
}

/// Checks that a member's HTTP port accepts a connection. That alone proves too little, as the kernel accepts
/// connections for a stalled process.
async fn check_http(node: &Node, id: NodeId, peer: &Peer, timeout: Duration) -> Result<(), ProbeError> {
    let address = peer.http_addr.clone();
    // With an address such as 127.0.0.1, the probe would reach this node instead of the member.
    if address == node.peer.http_addr {
        return Err(ProbeError::OwnAddress { address, id });
    }
    match tokio::time::timeout(timeout, tokio::net::TcpStream::connect(&peer.http_addr)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(ProbeError::Connect { address, error }),
        Err(_) => Err(ProbeError::TimedOut { address, timeout }),
    }
}
