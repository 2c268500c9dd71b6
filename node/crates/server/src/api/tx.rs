//! `/tx`: transactions over several requests.
//!
//! | path | method | |
//! |---|---|---|
//! | `/tx` | POST | begins one: `{"id":"…"}`; `db`, `timeout=30s` for all of it, `idle=5s` between requests, `foreign_keys` to enforce them |
//! | `/tx/ID/execute`, `query`, `request` | POST | as `/db/…`, within it |
//! | `/tx/ID/commit`, `/tx/ID/rollback` | POST | ends it |
//!
//! A transaction can begin on any node, and all its requests must go to that node.

use super::common::ApiState;
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::sql::interactive::TransactionError;
use crate::sql::request::Kind;
use crate::sql::service::{Call, Reply};
use crate::sql::writer::WriteError;
use axum::Json;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quire_node_engine::db::memory::budget::Reservation;
use serde_json::json;
use std::time::Duration;

/// Default timeout between two requests.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum timeout between two requests.
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn begin(State(api): ApiState, RawQuery(query): RawQuery) -> HttpResult {
    let query = query.unwrap_or_default();
    let idle = Params::parse(&query).duration("idle")?.unwrap_or(DEFAULT_IDLE_TIMEOUT).min(MAX_IDLE_TIMEOUT);
    match api.sql.begin(&api.node, &query, idle).await {
        Ok(id) => Ok(body(&json!({ "id": id }), false)),
        Err(Ok(reply)) => Ok(super::sql::respond(reply, api.node.config().http_scheme(), "/tx", &query)),
        Err(Err(why)) => {
            let status = match why {
                WriteError::Refused(_) | WriteError::Unknown(_) => StatusCode::BAD_REQUEST,
                WriteError::TimedOut(_) => StatusCode::REQUEST_TIMEOUT,
                WriteError::Overloaded(_) | WriteError::NotLeader(_) => StatusCode::SERVICE_UNAVAILABLE,
            };
            Err(Refused(status, why.to_string()))
        }
    }
}

pub(super) async fn step(
    State(api): ApiState,
    Path((id, action)): Path<(String, String)>,
    RawQuery(query): RawQuery,
    request: Request,
) -> HttpResult {
    let ended = |index: Result<Option<u64>, TransactionError>| {
        let index = index.map(|index| index.map_or(json!({}), |index| json!({ "raft_index": index })));
        Ok(index.map(|index| body(&index, false)).into_response())
    };
    let kind = match action.as_str() {
        "commit" => return ended(api.sql.transactions.commit(&id).await),
        "rollback" => return ended(api.sql.transactions.rollback(&id).await),
        "execute" => Kind::Execute,
        "query" => Kind::Query,
        "request" => Kind::Request,
        _ => return Err(Refused(StatusCode::NOT_FOUND, "there is no such path".into())),
    };
    let (parts, request) = request.into_parts();
    let mut memory = Reservation::default();
    let request = match super::sql::read_body(&parts.headers, request, &mut memory).await {
        Ok(request) => request,
        Err(response) => return Ok(response),
    };
    let text = super::sql::is_text(&parts.headers);
    let call =
        Call { kind, query: query.unwrap_or_default(), text, body: request, point: Default::default() };
    let results = api.sql.run_in_transaction(&id, &call).await?;
    Ok(results.map(|results| super::sql::respond(Reply::Results(results.into()), "", "", "")).into_response())
}

impl IntoResponse for TransactionError {
    fn into_response(self) -> Response {
        let status = match self {
            TransactionError::NotFound => StatusCode::NOT_FOUND,
            TransactionError::Busy | TransactionError::RolledBack(_) => StatusCode::CONFLICT,
            TransactionError::Unknown(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, Json(json!({ "error": self.to_string(), "code": self.code() }))).into_response()
    }
}
