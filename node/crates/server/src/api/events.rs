//! `GET /events`: what has happened in the cluster, oldest first, from `since=TIME` on. It needs no quorum.
//!
//! `POST /notify` sends a test message to this node's `--notify`.

use super::common::ApiState;
use super::refused::HttpResult;
use super::{Params, body, error};
use crate::events::notify;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use quire_node_archive::history::point_in_time::{self, PointInTime};
use serde_json::json;

pub(super) async fn list(State(api): ApiState, params: Params) -> HttpResult {
    let since = match params.get("since").map(str::parse) {
        None => 0,
        Some(Ok(PointInTime::Time(time))) => time,
        Some(Ok(PointInTime::Ago(millis))) => point_in_time::now().saturating_sub(millis),
        Some(_) => return Err("since: give a time, such as -1h or 2026-05-01T10:20:00Z".to_owned().into()),
    };
    Ok(body(&json!({ "events": api.events.read(|log| log.list(since)) }), params.flag("pretty")))
}

pub(super) async fn test_notification(State(api): ApiState) -> Response {
    match notify::send_test(&api.node).await {
        Some(Ok(origin)) => body(&json!({ "sent_to": origin }), false),
        Some(Err(why)) => error(StatusCode::BAD_GATEWAY, &why),
        None => {
            error(StatusCode::BAD_REQUEST, "this node has no URL: restart it with --notify or QUIRE_NOTIFY")
        }
    }
}
