//! `/readyz`, `/status` and `/nodes`.

use super::common::{Api, ApiState};
use super::refused::{HttpResult, Refused};
use super::{Params, RQLITE_VERSION, body};
use crate::health::readiness::{LEADER_CHECK, Readiness};
use crate::health::responses::{Member, StoreStatus};
use crate::health::survey::{PROBE_TIMEOUT, probe, relabel, survey, voter_change};
use crate::sql::service::Service;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use quire_node_apps::{self as apps, AppState};
use quire_node_core::faults::{FaultCause, ReadyCheck};
use quire_node_engine::cluster::catch_up::{CatchUpStep, catch_up};
use quire_node_engine::cluster::{read_index, report, settings, voters};
use quire_node_engine::node::Node;
use quire_node_engine::node::confirmed::{self, ConfirmError};
use quire_node_engine::node::faults::NodeFault;
use quire_node_engine::node::leader;
use quire_node_engine::runtime::clock;
use quire_node_engine::runtime::leadership::NO_QUORUM;
use quire_node_util::lock::lock;
use quire_raft::{RaftStatus, ServerState};
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;

/// The default timeout for `/readyz?sync` to wait for this node to catch up with the leader.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Reports whether the node is ready: 200, or 503 with the checks that failed.
///
/// A leader counts only if a quorum confirms it now: if the other nodes are paused or disconnected, Raft
/// still shows this node, or the old leader, as leading. The node must have caught up once in this process, or, with
/// `sync` or while it is stuck, since this request. Apps count only with `app`, as the node serves HTTP clients
/// without them.
pub(super) async fn readyz(State(api): ApiState, params: Params) -> HttpResult {
    let (code, checks) = readiness(&api, &params).await?;
    Ok((code, checks.with_reasons()).into_response())
}

/// The status of `/readyz`, and its checks.
pub(super) async fn readiness(api: &Api, params: &Params) -> Result<(StatusCode, Readiness), Refused> {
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
        Some(Ok(_)) if sync || !node.lifecycle().is_ready() || confirmed::is_stuck(node) => {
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
    let mut checks = Readiness::default();
    let faults = node.faults();
    let failing = |check| faults.iter().filter(move |fault| fault.cause.ready_check() == Some(check));
    let first = |check| failing(check).next().map(|fault| fault.why.clone());
    checks.check("node", first(ReadyCheck::Node));
    if let Some(confirmed) = confirmed.filter(|_| !noleader) {
        checks.check(LEADER_CHECK, confirmed.err().map(|error| error.to_string()));
    }
    if let Some(behind) = behind {
        checks.check("sync", behind);
    }
    let not_member = node.not_member_reason().or_else(|| awaited_vote(node));
    checks.check("member", first(ReadyCheck::Member).or(not_member.filter(|_| !noleader)));
    failing(ReadyCheck::Log).for_each(|fault| checks.check("log", Some(fault.why.clone())));
    checks.check("store", first(ReadyCheck::Store));
    failing(ReadyCheck::Restore).for_each(|fault| checks.check("restore", Some(fault.why.clone())));
    for NodeFault { database, why, .. } in failing(ReadyCheck::Database) {
        checks.check_named("database", database.as_deref().unwrap_or_default(), Some(why.clone()));
    }
    if let Some(NodeFault { cause, why, .. }) = failing(ReadyCheck::Disk).next() {
        let state = if *cause == FaultCause::DiskStalled { "is stalled: " } else { "" };
        checks.check("disk", Some(format!("{state}{why}")));
    }
    if params.flag("app") {
        let (local, with_release) = (node.local_apps(), node.runners_with_release());
        if local.is_empty() && with_release.is_empty() {
            checks.check("app", Some("has not started".to_owned()));
        }
        for run in with_release {
            let fault = run.why_unready().map(|why| apps::printable(&why));
            checks.check_named("app", &apps::printable(&run.app), fault);
        }
        for app in local {
            // A one-off command says nothing about the app that clients reach.
            let is_ready = matches!(app.state, AppState::Running | AppState::Failing);
            let fault = (!is_ready).then(|| format!("is {}", app.state.as_str()));
            checks.check_named("app", &apps::printable(&app.name), fault);
        }
    }
    // The node still serves, so an archive fault must not fail the check: a load balancer would remove every
    // node with the same fault.
    if let Some(archive) = node.archive().status() {
        let unverified = archive.complete_until.is_none().then(|| "is not verified yet".to_owned());
        checks.tolerate("archive", node.archive().fault().or(unverified));
    }
    let code = if checks.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((code, checks))
}

/// Why the other node of a pair can't stop yet. A rolling restart must wait for that.
fn awaited_vote(node: &Node) -> Option<String> {
    let current = node.raft_status().voters;
    let is_learner = current.len() == 1 && !current.contains(&node.id());
    let should_vote = node.lifecycle().wants_vote() && voters::intended(node).count == 2;
    (is_learner && should_vote).then(|| "has no vote yet, so the other node can't stop".into())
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
    let witness = lock(&node.witness).clone();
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
        "witness": witness,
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
    let is_listed = |member: &Member| params.flag("nonvoters") || member.voter;
    let value = if is_list && details {
        let mut list = survey(node, timeout).await;
        list.nodes.retain(is_listed);
        json!(list)
    } else {
        let status = node.raft_status();
        let peers =
            status.peers.iter().filter(|(id, _)| params.flag("nonvoters") || status.voters.contains(id));
        let mut members = join_all(peers.map(|(id, peer)| probe(node, *id, peer, details, timeout))).await;
        relabel(node, &mut members);
        match is_list {
            true => json!({ "nodes": members }),
            false => members.into_iter().map(|member| (member.id.clone(), json!(member))).collect(),
        }
    };
    Ok(body(&value, params.flag("pretty")))
}
