//! `/verify`: proof that all nodes hold the same databases. A verification is an entry of the log: each node
//! records each database's checksum as it is at exactly that entry, and the records are compared.

use super::common::ApiState;
use super::refused::HttpResult;
use super::{Params, body};
use crate::health::survey::PROBE_TIMEOUT;
use axum::extract::State;
use quire_node_engine::cluster::{PeerRequest, call_leader, catalog, report};
use serde_json::json;
use std::time::Duration;

/// Timeout for the leader to append the entry.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a verification. With `damaged=NAME`, has the leader archive a new snapshot of that database instead.
pub(super) async fn start(State(api): ApiState, params: Params) -> HttpResult {
    if let Some(name) = params.get("damaged") {
        quire_node_util::name::check(name).map_err(|why| why.to_string())?;
        call_leader(&api.node, PeerRequest::RepairArchive { database: name.into() }, APPEND_TIMEOUT).await?;
        return Ok(body(&json!({ "repairing": name }), params.flag("pretty")));
    }
    let index =
        catalog::verify(&api.node, params.flag("files"), params.flag("scrub"), APPEND_TIMEOUT).await?;
    Ok(body(&json!({ "index": index }), params.flag("pretty")))
}

/// This node's results at an entry; with `nodes`, those of each member, or only of `node=ID`.
pub(super) async fn result(State(api): ApiState, params: Params) -> HttpResult {
    let index = params.get("index").and_then(|text| text.parse::<u64>().ok());
    let index = index.ok_or("index=N is missing: the index that POST /verify returned")?;
    if !params.flag("nodes") {
        return Ok(body(&report::verification(&api.node, index), params.flag("pretty")));
    }
    let is_selected = |id: &u64| params.get("node").is_none_or(|only| only == id.to_string());
    let members = api.node.raft_status().peers.into_keys().filter(is_selected);
    let reports =
        members.map(async |id| match report::fetch(&api.node, id, Some(index), PROBE_TIMEOUT).await {
            Ok(report) => report,
            Err(why) => json!({ "node_id": id, "index": index, "complete": false, "error": why.to_string() }),
        });
    let reports = futures_util::future::join_all(reports).await;
    Ok(body(&json!({ "index": index, "nodes": reports }), params.flag("pretty")))
}
