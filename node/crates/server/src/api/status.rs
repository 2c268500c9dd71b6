//! `/readyz`, `/status` and `/nodes`.

use super::common::{Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, RQLITE_VERSION, body};
use crate::health::responses::{Member, StoreStatus, VoterChange};
use crate::health::{self, RaftView};
use crate::sql::service::Service;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quire_node_core::apps::{self, AppState};
use quire_node_core::head::UNVERIFIED;
use quire_node_engine::cluster::catch_up::{CatchUpStep, catch_up};
use quire_node_engine::cluster::report::{self, ReportError};
use quire_node_engine::cluster::{names, read_index, settings, voters};
use quire_node_engine::node::Node;
use quire_node_engine::node::confirmed::{self, ConfirmError};
use quire_node_engine::node::leader;
use quire_node_engine::runtime::clock;
use quire_node_engine::runtime::leadership::NO_QUORUM;
use quire_raft::{NodeId, Peer, RaftStatus, ServerState};
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::watch;

/// The default timeout for `/readyz?sync` to wait for this node to catch up with the leader.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// Default timeout for another node to respond: for `/nodes`, and for the leader in `/readyz`.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the members get to learn of a new leader, before `/nodes` asks them again.
const LEADER_CHANGE_DELAY: Duration = Duration::from_millis(250);

/// Why `/readyz` has no confirmed leader.
#[derive(Debug, thiserror::Error)]
enum LeaderCheckError {
    #[error("not known")]
    Unknown,
    #[error("{}", NO_QUORUM)]
    NoQuorum,
    #[error(transparent)]
    Unconfirmed(ConfirmError),
}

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

/// Reports whether the node is ready: 200, or 503 with the checks that failed.
///
/// A leader counts only if a quorum confirms it now: if the other nodes are paused or disconnected, Raft
/// still shows this node, or the old leader, as leading. The node must have caught up once in this process, or, with
/// `sync`, since this request. Apps count only with `app`, as the node serves HTTP clients without them.
pub(super) async fn readyz(State(api): ApiState, params: Params) -> HttpResult {
    let (code, lines) = readiness(&api, &params).await?;
    Ok((code, lines.join("\n") + "\n").into_response())
}

/// The status of `/readyz`, and a line for each check.
pub(super) async fn readiness(api: &Api, params: &Params) -> Result<(StatusCode, Vec<String>), Refused> {
    let node = &api.node;
    let (sync, noleader) = (params.flag("sync"), params.flag("noleader"));
    let timeout = params.duration("timeout")?.unwrap_or(if sync { SYNC_TIMEOUT } else { PROBE_TIMEOUT });
    let requested_at = tokio::time::Instant::now();
    let deadline = requested_at + timeout;
    let confirmed = match noleader && !sync {
        true => None,
        false => Some(confirm_leader(node, sync, deadline).await),
    };
    let behind = match &confirmed {
        Some(Ok(_)) if sync || !node.lifecycle().is_ready() => {
            let step = watch::Sender::<CatchUpStep>::default();
            let catching_up = catch_up(node, requested_at, |_| sync, &step);
            let fault = match tokio::time::timeout_at(deadline, catching_up).await {
                Ok(done) => done.err().map(|error| error.to_string()),
                Err(_) => Some(format!("not reached within {timeout:?}: {}", step.borrow().describe(node))),
            };
            (sync || fault.is_some()).then_some(fault)
        }
        Some(Err(why)) if sync => Some(Some(why.to_string())),
        _ => None,
    };
    let status = node.raft_status();
    let mut lines = Vec::new();
    let mut ok = true;
    let mut line = |what: &str, fault: Option<String>| {
        ok &= fault.is_none();
        lines.push(match fault {
            None => format!("[+]{what} ok"),
            Some(why) => format!("[-]{what} {why}"),
        });
    };
    let stopping = || node.is_stopping().then(|| "is stopping".to_owned());
    line("node", status.running.as_ref().err().map(ToString::to_string).or_else(stopping));
    if let Some(confirmed) = confirmed.filter(|_| !noleader) {
        line("leader", confirmed.err().map(|error| error.to_string()));
    }
    if let Some(behind) = behind {
        line("sync", behind);
    }
    line("member", node.leadership().removed().or_else(|| node.not_member_reason().filter(|_| !noleader)));
    if let Some(why) = node.raft().rollback_reason() {
        line("log", Some(why));
    }
    line("store", (!node.is_ready()).then(|| "is replaying the log".to_owned()));
    if let Some(what) = node.restoring.borrow().clone() {
        line("restore", Some(what));
    }
    for (name, why) in node.registry().faults() {
        line(&format!("database {name}"), Some(why));
    }
    for name in node.registry().unverified() {
        line(&format!("database {name}"), Some(UNVERIFIED.to_owned()));
    }
    for (name, _) in node.registry().arriving() {
        line(&format!("database {name}"), Some("is waiting for a snapshot from another node".to_owned()));
    }
    if let Some(why) = node.disk_full().or_else(|| Some(format!("is stalled: {}", node.disk_stalled()?))) {
        line("disk", Some(why));
    }
    if params.flag("app") {
        let local = node.local_apps();
        if local.is_empty() {
            line("app", Some("has not started".to_owned()));
        }
        for app in local {
            // A one-off command says nothing about the app that clients reach.
            let is_ready = matches!(app.state, AppState::Running | AppState::Failing);
            let fault = (!is_ready).then(|| format!("is {}", app.state.as_str()));
            line(&format!("app {}", apps::printable(&app.name)), fault);
        }
    }
    // The node still serves, so an archive fault must not fail the check: a load balancer would remove every
    // node with the same fault.
    if let Some(archive) = node.archive().status() {
        let unverified = archive.complete_until.is_none().then(|| "is not verified yet".to_owned());
        let fault = node.archive().fault().or(unverified);
        lines.push(fault.map_or("[+]archive ok".to_owned(), |why| format!("[!]archive {why}")));
    }
    let code = if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((code, lines))
}

/// Returns the leader's commit index, once a quorum confirms the leader. If there is no leader, fails at once unless
/// `waits_for_leader` is set.
async fn confirm_leader(
    node: &Arc<Node>,
    waits_for_leader: bool,
    deadline: tokio::time::Instant,
) -> Result<u64, LeaderCheckError> {
    if !waits_for_leader && !node.leadership().leads_without_quorum() && leader::current(node).is_none() {
        return Err(LeaderCheckError::Unknown);
    }
    if !waits_for_leader && node.leadership().leads_without_quorum() {
        return Err(LeaderCheckError::NoQuorum);
    }
    confirmed::newest(node, read_index, deadline).await.map_err(LeaderCheckError::Unconfirmed)
}

/// The full status of the node.
pub(super) async fn status(State(api): ApiState, params: Params) -> Response {
    let mut value = describe(&api);
    if let Some(path) = params.get("key") {
        for key in path.split('.') {
            value = match value.get(key) {
                Some(found) => found.clone(),
                // As in rqlite, a value that isn't an object ends the path.
                None if value.is_object() => json!({}),
                None => value,
            };
        }
    }
    body(&value, params.flag("pretty"))
}

fn describe(Api { node, sql, feeds, .. }: &Api) -> Value {
    let status = node.raft_status();
    let config = node.config();
    let (started, uptime) = node.started();
    let started = started.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let databases = node.registry().statuses();
    let main = databases.iter().find(|db| db.name == "main");
    let (awaited, arriving) = report::awaited(node);
    // The leader's id and address are strings, as in rqlite, and are empty if there is no leader.
    let leader = leader::current(node).map(|(id, peer)| (id.to_string(), peer.raft_addr)).unwrap_or_default();
    let nodes: Vec<Value> = status
        .peers
        .iter()
        .map(|(id, peer)| {
            let suffrage = if status.voters.contains(id) { "voter" } else { "nonvoter" };
            json!({ "id": id.to_string(), "addr": peer.raft_addr, "suffrage": suffrage })
        })
        .collect();
    let absolute = |path: &std::path::Path| Some(std::path::absolute(path).ok()?.display().to_string());
    let other = json!({
        "node_name": config.node_name,
        "addr": config.raft_adv_addr,
        "key_generation": node.key_generation(),
        "dir": config.data_dir.display().to_string(),
        "leader": { "node_id": leader.0, "addr": leader.1 },
        "nodes": nodes,
        "db_applied_index": main.map(|db| db.index),
        "ready": report::is_ready(node),
        "rolled_back": node.raft().rollback_reason(),
        "phase": node.lifecycle().phase().as_str(),
        "raft": raft(&status),
        "round_trips_ms": round_trips(node),
        "too_far": node.raft().distance_warning(),
        "log_bytes": node.raft().log_bytes(),
        "sqlite3": {
            "version": rusqlite::version(),
            "path": main.map(|db| node.registry().directory().join(format!("{}.db", db.name))),
            "db_size": main.map(|db| u64::from(db.pages) * u64::from(db.page_size)),
        },
        "disk_full": node.disk_full(),
        "disk_stalled": node.disk_stalled(),
        "changes": node.context().feed_watermark.get().map(|_| feeds.status(node.registry())),
        "settings": settings::values(node),
        "ignored_flags": node.settings().ignored(),
        "epochs": node.settings().cluster().borrow().epochs,
        "arriving": arriving,
        "awaited": awaited,
    });
    let store = StoreStatus {
        node_id: node.id().to_string(),
        cluster_id: node.cluster_id(),
        fsm_index: status.applied_index,
        removed: node.leadership().removed(),
        restoring: node.restoring.borrow().clone(),
        membership_change: voter_change(node),
        archive: node.archive().status(),
        databases,
        other: other.as_object().cloned().unwrap_or_default(),
    };
    json!({
        "build": { "version": RQLITE_VERSION, "quire": env!("CARGO_PKG_VERSION") },
        "http": {
            "bind_addr": config.http_addr.to_string(),
            "auth": if config.auth.is_some() { "enabled" } else { "disabled" },
            "auth_file": config.auth.as_deref().map(absolute),
            "tls": {
                "enabled": config.https.is_some().to_string(),
                "cert_file": config.https.as_ref().map(|(cert, _)| absolute(cert)),
                "key_file": config.https.as_ref().map(|(_, key)| absolute(key)),
            },
            "queue": queues(sql),
        },
        "node": { "start_time": clock::rfc3339(started), "uptime": format!("{}s", uptime.as_secs()) },
        "os": { "os": std::env::consts::OS, "arch": std::env::consts::ARCH, "pid": std::process::id() },
        "store": store,
    })
}

fn voter_change(node: &Node) -> Option<VoterChange> {
    node.raft().joint_voters().map(|[from, to]| VoterChange { from, to })
}

/// The number of the last queued request that was written, by database. rqlite's tools look for `_default`.
fn queues(sql: &Service) -> Map<String, Value> {
    let written = sql.queues.written();
    let entry = |number: &u64| json!({ "sequence_number": number });
    let default = ("_default".to_owned(), entry(written.get("main").unwrap_or(&0)));
    written.iter().map(|(name, number)| (name.clone(), entry(number))).chain([default]).collect()
}

/// The measured round trips to voters.
fn round_trips(node: &Node) -> Map<String, Value> {
    let ms = |round_trip: Duration| json!((round_trip.as_secs_f64() * 1e5).round() / 100.0);
    node.raft().round_trips().into_iter().map(|(id, round_trip)| (id.to_string(), ms(round_trip))).collect()
}

fn raft(status: &RaftStatus) -> Value {
    let state = match status.state {
        ServerState::Leader => "Leader",
        ServerState::Candidate => "Candidate",
        ServerState::Follower | ServerState::Learner => "Follower",
        ServerState::Shutdown => "Shutdown",
    };
    json!({
        "state": state,
        "voter": status.voters.contains(&status.node_id),
        "term": status.term,
        "commit_index": status.committed_index,
        "applied_index": status.applied_index,
        "last_log_index": status.last_log_index,
        "last_snapshot_index": status.snapshot_index.unwrap_or(0),
        "purged_index": status.purged_index,
        "replication": status.replication,
        "running": status.running.as_ref().map_or_else(ToString::to_string, |()| "ok".into()),
    })
}

/// Lists the cluster's members, and whether this node can reach them. `details` adds their reports; with `ver=2`, it also
/// adds the cluster's apps and the verdict, which takes all members into account.
pub(super) async fn nodes(State(api): ApiState, params: Params) -> HttpResult {
    let node = &api.node;
    let timeout = params.duration("timeout")?.unwrap_or(PROBE_TIMEOUT);
    let (details, is_list) = (params.flag("details"), params.get("ver") == Some("2"));
    let (status, nonvoters) = (node.raft_status(), params.flag("nonvoters"));
    let peers = status.peers.iter().filter(|(id, _)| nonvoters || details || status.voters.contains(id));
    let probes = peers.map(|(id, peer)| probe(node, *id, peer, details, timeout));
    let deadline = tokio::time::Instant::now() + timeout;
    let confirm = async { is_list && details && confirm_leader(node, true, deadline).await.is_ok() };
    let (mut members, is_confirmed) = tokio::join!(futures_util::future::join_all(probes), confirm);
    // Reports from the middle of a leader change would show it as a fault.
    let lacks_leader =
        |it: &Member| it.details.as_ref().is_some_and(|report| report.has_leader == Some(false));
    if is_confirmed
        && (members.iter().any(lacks_leader) || members.iter().filter(|it| it.leader).count() != 1)
    {
        tokio::time::sleep(LEADER_CHANGE_DELAY).await;
        let mut probes = Vec::new();
        for (member, (id, peer)) in members.iter_mut().zip(&status.peers) {
            if member.reachable {
                probes.push(async move { *member = probe(node, *id, peer, details, timeout).await });
            }
        }
        futures_util::future::join_all(probes).await;
    }
    // A name that one probe has learned may make another ambiguous.
    for member in &mut members {
        member.label = member.id.parse().ok().map(|id| node.label(id));
    }
    let is_listed = |member: &Member| nonvoters || member.voter;
    let value = if is_list && details {
        // A joining node serves as soon as it has a leader.
        let serves = is_confirmed && node.lifecycle().grants_leases();
        let restoring = node.restoring.borrow().as_ref().map(|what| format!("has no cluster yet: {what}"));
        let not_serving = restoring.or_else(|| node.not_member_reason()).filter(|_| !serves);
        let intended_voters = voters::intended(node).count;
        let (change, records) = (voter_change(node), node.app_records());
        let view = RaftView { is_confirmed, intended_voters, not_serving, change, records };
        let mut list = health::assess(&view, members);
        list.nodes.retain(is_listed);
        json!(list)
    } else if is_list {
        json!({ "nodes": members })
    } else {
        members.into_iter().filter(is_listed).map(|member| (member.id.clone(), json!(member))).collect()
    };
    Ok(body(&value, params.flag("pretty")))
}

/// Probes a member over QUIC. With `details`, also fetches its report. Without, its HTTP port must accept a connection
/// too, as clients of rqlite choose nodes from that list.
pub(super) async fn probe(
    node: &Arc<Node>,
    id: NodeId,
    peer: &Peer,
    details: bool,
    timeout: Duration,
) -> Member {
    let began = Instant::now();
    let reach = async {
        if id != node.id() {
            let greet = async { names::greet(node, id, timeout).await.map_err(ProbeError::from) };
            tokio::try_join!(greet, async {
                if details { Ok(()) } else { check_http(node, id, peer, timeout).await }
            })?;
        }
        Ok::<_, ProbeError>(())
    };
    let fetch = async {
        let report = details.then(|| report::fetch(node, id, None, timeout))?.await;
        let parse = |report| serde_json::from_value(report).map_err(|why| format!("malformed report: {why}"));
        Some(report.map_err(|why| why.to_string()).and_then(parse))
    };
    let (reached, report) = tokio::join!(reach, fetch);
    let report = report.filter(|_| reached.is_ok());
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
