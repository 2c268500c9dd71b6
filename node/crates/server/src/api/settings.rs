//! `/config`: the cluster's settings.
//!
//! `GET` returns all keys with the values in effect on this node. `POST` with `{"key":"KEY","value":"VALUE"}` changes a
//! setting on all nodes, and responds like `GET`; a value of `null` unsets the setting.

use super::common::ApiState;
use super::refused::HttpResult;
use super::{Params, body};
use axum::body::Bytes;
use axum::extract::State;
use axum::response::Response;
use quire_node_archive::url::without_credentials;
use quire_node_core::settings::SettingChange;
use quire_node_engine::cluster::{names, settings};
use quire_node_engine::config::shared::keys;
use quire_node_engine::node::{Node, local_auth};
use quire_node_engine::witness;
use serde::Deserialize;
use serde_json::{Value, json};
use tracing::info;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    key: String,
    /// Required, so that omitting `value` can't unset a setting by accident.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
}

pub(super) async fn get(State(api): ApiState, params: Params) -> Response {
    body(&describe(&api.node), params.flag("pretty"))
}

pub(super) async fn set(State(api): ApiState, params: Params, request: Bytes) -> HttpResult {
    let Request { key, value } = serde_json::from_slice(&request)
        .map_err(|why| format!("the body must be {{\"key\":\"KEY\",\"value\":\"VALUE\"}}: {why}"))?;
    let value = match (key.as_str(), value) {
        ("archive", Some(url)) => Some(without_credentials(&url)),
        ("leader", Some(nodes)) => {
            Some(names::resolve_leaders(&api.node, &nodes).await.map_err(|why| why.to_string())?)
        }
        (_, value) => value,
    };
    settings::check(&key, value.as_deref()).map_err(|error| error.to_string())?;
    let change = SettingChange::Set { key: key.clone(), value: value.clone() };
    if change.witness() == Some(true) {
        witness::test_store(&api.node).await.map_err(|why| why.to_string())?;
    }
    settings::change(&api.node, change).await?;
    local_auth::update(&api.node).await;
    info!(key, value, "a cluster setting was changed");
    Ok(body(&describe(&api.node), params.flag("pretty")))
}

fn describe(node: &Node) -> Value {
    let values = settings::values(node);
    let settings: Value = keys().map(|key| (key, json!(values.get(key)))).collect();
    json!({ "settings": settings, "ignored_flags": node.settings().ignored() })
}
