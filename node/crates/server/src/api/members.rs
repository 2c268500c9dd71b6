//! `/leader`, `/remove` and `/rotate-key`: show the leader, transfer leadership, remove members, and rotate
//! the cluster key. Any node serves them, and forwards to the leader.

use super::common::ApiState;
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::health::survey::{PROBE_TIMEOUT, probe};
use axum::body::Bytes;
use axum::extract::State;
use quire_node_apps::printable;
use quire_node_engine::cluster::apps::moves;
use quire_node_engine::cluster::{membership, names, rotation};
use quire_node_engine::node::leader;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Default timeout of a leadership transfer.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Default timeout of a removal.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn leader(State(api): ApiState, params: Params) -> HttpResult {
    let timeout = params.duration("timeout")?.unwrap_or(PROBE_TIMEOUT);
    let (id, peer) = leader::current(&api.node).ok_or_else(|| Refused::unavailable("leader not found"))?;
    let entry = probe(&api.node, id, &peer, false, timeout).await;
    Ok(body(&json!(entry), params.flag("pretty")))
}

pub(super) async fn step_down(State(api): ApiState, params: Params, request: Bytes) -> HttpResult {
    let to = match read_id(&request, true)? {
        Some(to) => Some(names::resolve(&api.node, &to).await.map_err(|error| error.to_string())?),
        None => None,
    };
    let timeout = params.duration("timeout")?.unwrap_or(STEP_DOWN_TIMEOUT);
    let wait = params.flag("wait");
    // The only voter can't transfer leadership. That is an error only for clients that wait for a new leader.
    if to.is_some() || wait || api.node.raft_status().voters != [api.node.id()].into() {
        membership::step_down(&api.node, to, wait, timeout).await?;
    }
    Ok(body(&json!({}), false))
}

pub(super) async fn remove(State(api): ApiState, params: Params, request: Bytes) -> HttpResult {
    let member = read_id(&request, false)?.ok_or(EXPECTED_BODY)?;
    let id = names::resolve(&api.node, &member).await.map_err(|error| error.to_string())?;
    let timeout = params.duration("timeout")?.unwrap_or(REMOVE_TIMEOUT);
    info!(node = id, name = api.node.names.get(id), "removing a member");
    // A removed node can't release its claims, so its apps would be down until those expire.
    let began = Instant::now();
    let unmoved = moves::move_all_from(&api.node, id, timeout / 3).await;
    membership::remove(&api.node, id, timeout.saturating_sub(began.elapsed())).await?;
    let describe = |(app, why)| printable(&format!("app {app} ran on that node, and may be down: {why}"));
    let warnings = Vec::from_iter(unmoved.into_iter().map(describe));
    warnings.iter().for_each(|warning| warn!(node = id, "{warning}"));
    Ok(body(&if warnings.is_empty() { json!({}) } else { json!({ "warnings": warnings }) }, false))
}

pub(super) async fn rotate_key(State(api): ApiState) -> HttpResult {
    Ok(body(&json!({ "key_generation": rotation::rotate(&api.node).await? }), false))
}

const EXPECTED_BODY: &str = "the body must name a node: {\"id\":\"2\"}";

/// The id or name in a body such as `{"id":"2"}`. If `optional`, an empty body or object gives `None`.
fn read_id(request: &[u8], optional: bool) -> Result<Option<String>, Refused> {
    if request.trim_ascii().is_empty() {
        return if optional { Ok(None) } else { Err(EXPECTED_BODY.into()) };
    }
    let value: Value =
        serde_json::from_slice(request).map_err(|why| format!("the body is not valid JSON: {why}"))?;
    let Some(object) = value.as_object() else { return Err(EXPECTED_BODY.into()) };
    if optional && object.is_empty() {
        return Ok(None);
    }
    if let Some(other) = object.keys().find(|key| *key != "id") {
        return Err(format!("unknown key {other:?}; {EXPECTED_BODY}").into());
    }
    match object.get("id").ok_or(EXPECTED_BODY)? {
        Value::String(text) => Ok(Some(text.clone())),
        Value::Number(id) if id.is_u64() => Ok(Some(id.to_string())),
        other => Err(format!("{other} is not a valid node id; ids are positive integers").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_are_read_from_bodies() {
        assert_eq!(read_id(br#"{"id":"2"}"#, false), Ok(Some("2".into())));
        assert_eq!(read_id(br#" {"id": 2} "#, false), Ok(Some("2".into())));
        assert_eq!(read_id(b"", true), Ok(None));
        assert_eq!(read_id(b"{}", true), Ok(None));
        for bad in
            ["", "{}", "2", "[]", "{", r#"{"id":-1}"#, r#"{"id":null}"#, r#"{"id":"1","n":2}"#, "\u{0}"]
        {
            assert!(read_id(bad.as_bytes(), false).is_err(), "{bad:?}");
        }
    }
}
