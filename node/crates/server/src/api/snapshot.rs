//! `POST /snapshot`: checkpoints all databases of this node, and purges log entries that aren't needed any
//! more. `trailing_logs=N` keeps N more entries. 204 if there is nothing to purge.
//!
//! `POST /reap` deletes old snapshots in rqlite. Quire has none to delete.

use super::Params;
use super::common::ApiState;
use super::refused::Refused;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use quire_node_engine::maintenance::checkpointer;
use serde_json::{Value, json};

/// Reports that there was nothing to delete.
pub(super) async fn reap() -> Json<Value> {
    Json(json!({ "snapshots_reaped": 0, "wals_checkpointed": 0 }))
}

pub(super) async fn take(State(api): ApiState, params: Params) -> Result<StatusCode, Refused> {
    let trailing = params.get("trailing_logs").map(str::parse).transpose();
    let trailing = trailing.map_err(|_| "trailing_logs=N: give a number of entries")?.unwrap_or(0);
    match checkpointer::checkpoint_and_purge(&api.node, trailing)
        .await
        .map_err(|error| Refused::unavailable(error.to_string()))?
    {
        true => Ok(StatusCode::OK),
        false => Ok(StatusCode::NO_CONTENT),
    }
}
