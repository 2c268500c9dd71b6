//! The HTTP API: SQL, the state of nodes, changes of the cluster, and verification. The shapes of `/db/*`,
//! `/readyz`, `/status`, `/nodes`, `/leader` and `/remove` are those of rqlite v10, so that its tools can
//! read them.
//!
//! | path | method | response |
//! |---|---|---|
//! | `/db/execute`, `/db/query`, `/db/request` | | SQL, see `sql` |
//! | `/tx` | | transactions over several requests, see `tx` |
//! | `/readyz` | GET | 200 or 503, with one line per check, such as `[+]leader ok`. A quorum must confirm the leader within `timeout=2s`; `noleader` skips that check. `sync` waits up to `timeout=10s` for this node to catch up. `app` also requires this node's apps to run |
//! | `/status` | GET | JSON; `key=a.b` selects, `{}` if it isn't there; `pretty` indents |
//! | `/nodes` | GET | JSON map by id, `ver=2` a list; `nonvoters`, `timeout=5s`; `details` adds each member's state, and with `ver=2` the apps and the verdict |
//! | `/leader` | GET | the leader, as one of `/nodes`; 503 while there is none |
//! | `/leader` | POST | makes the leader step down; body `{"id":"2"}` names a successor; `wait`, `timeout=10s` |
//! | `/remove` | DELETE | removes the member of the body, `{"id":"2"}`; `timeout=30s` |
//! | `/rotate-key` | POST | gives all members a new cluster key |
//! | `/apps/move`, `/apps/remove` | POST | moves the app `app=NAME` to another node; forgets it |
//! | `/apps/revert` | POST | returns an app's databases and files to an earlier state, see `revert_app` |
//! | `/apps/files`, `/apps/files/download` | GET | lists and sends an app's files, see `files` |
//! | `/apps/logs` | GET | the last output of an app, a worker or a job, see `logs` |
//! | `/config` | GET, POST | the cluster's settings, see `settings` |
//! | `/events`, `/notify` | GET, POST | what has happened; a test notification. See `events` |
//! | `/metrics`, `/debug/vars` | GET | metrics, for Prometheus and as JSON |
//! | `/metrics/history` | GET | the cluster's commits, latency and lag over the last `range=1h`, at most 24 hours |
//! | `/outcome?id=ID` | GET | the outcome of a transaction; `db=NAME` |
//! | `/verify` | POST | appends a verification, `files` with file hashes; `{"index":N}`. `damaged=NAME` archives a new snapshot of that database instead |
//! | `/verify?index=N` | GET | the checksums of this node's databases at that entry; with `nodes`, those of each member, or of `node=ID` |
//! | `/db/backup` | GET | a database as a file or a script, see `backup` |
//! | `/db/changes` | GET, POST | the rows that each transaction has changed, see `changes` |
//! | `/db/diff` | GET, POST | what differs between two points in time of a database, see `diff` |
//! | `/db/load` | POST | loads a file or a script into a database, see `load` |
//! | `/db/load/rows` | POST | imports a text file, such as CSV, into a table, see `rows` |
//! | `/db/revert`, `/db/revert/tables` | POST | restores a database or tables to an earlier state, see `revert` |
//! | `/db/revert/rows` | POST | undoes the changes between two points in time, see `undo` |
//! | `/boot` | POST | like `/db/load`, but only for a file and a single-node cluster |
//! | `/snapshot`, `/reap` | POST | purges the log, see `snapshot` |
//! | `/`, `/console/`, `/console/{file}` | GET | the web console, see `console` |
//! | `/db/list` | GET | JSON list of the databases, see `databases` |
//! | `/db/create` | POST | creates the database `db=NAME`, with `page_size=N` |
//! | `/db/drop` | POST | drops the database `db=NAME` |

mod apps;
mod audit;
pub mod auth;
pub(crate) mod backup;
mod backup_set;
pub(crate) mod changes;
pub(crate) mod common;
pub(crate) mod console;
mod counts;
mod credentials;
pub(crate) mod databases;
pub(crate) mod diff;
mod events;
mod expiry;
mod files;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
mod grant;
mod live;
pub(crate) mod load;
pub mod logs;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod middleware;
mod missing;
mod monitor;
mod older;
mod origin;
pub(crate) mod outcome;
mod position;
mod refused;
mod revert;
mod revert_app;
mod revert_job;
mod rows;
pub mod server;
mod settings;
mod sink;
pub(crate) mod snapshot;
pub(crate) mod sql;
pub(crate) mod status;
mod tally;
mod throttle;
pub mod token;
pub(crate) mod tx;
mod undo;
mod upload;
mod users;
pub(crate) mod verify;

pub use users::PERMISSIONS;

pub(crate) use crate::health::responses::RQLITE_VERSION;
use crate::sql::params::Params;
use crate::sql::request::Kind;
use axum::extract::Request;
use axum::http::{Extensions, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use common::{Api, ApiState};
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Builds the router. Requests pass through [`middleware`] first.
fn routes(api: Arc<Api>) -> Router {
    let sql = |kind| move |api: ApiState, request: Request| sql::serve(api, kind, request);
    Router::new()
        .route("/db/execute", post(sql(Kind::Execute)))
        .route("/db/query", get(sql(Kind::Query)).post(sql(Kind::Query)))
        .route("/db/request", post(sql(Kind::Request)))
        .route("/tx", post(tx::begin))
        .route("/tx/{id}/{what}", post(tx::step))
        .route("/readyz", get(status::readyz))
        .route("/status", get(status::status))
        .route("/nodes", get(status::nodes))
        .route("/leader", get(members::leader).post(members::step_down))
        .route("/remove", delete(members::remove))
        .route("/rotate-key", post(members::rotate_key))
        .route("/apps/move", post(apps::move_app))
        .route("/apps/remove", post(apps::remove))
        .route("/apps/revert", post(revert_app::revert))
        .route("/apps/logs", get(logs::get))
        .route("/apps/files", get(files::list))
        .route("/apps/files/download", get(files::download))
        .route("/config", get(settings::get).post(settings::set))
        .route("/events", get(events::list))
        .route("/notify", post(events::test_notification))
        .route("/metrics", get(metrics::metrics))
        .route("/metrics/history", get(metrics::history))
        .route("/debug/vars", get(metrics::vars))
        .route("/outcome", get(outcome::get))
        .route("/verify", get(verify::result).post(verify::start))
        .route("/snapshot", post(snapshot::take))
        .route("/reap", post(snapshot::reap))
        .route("/", get(console::root))
        .route("/console/", get(console::page))
        .route("/console", get(console::root))
        .route("/console/session", get(console::session))
        .route("/console/{file}", get(console::file))
        .route("/db/backup", get(backup::backup))
        .route("/db/changes", get(changes::changes).post(changes::changes))
        .route("/db/diff", get(diff::diff).post(diff::diff))
        .route("/db/load", post(load::load))
        .route("/db/load/rows", post(rows::import))
        .route("/db/revert", post(revert::revert))
        .route("/db/revert/tables", post(revert::revert_tables))
        .route("/db/revert/tables/preview", post(revert::preview_tables))
        .route("/db/revert/rows", post(undo::undo))
        .route("/boot", post(load::boot))
        .route("/db/list", get(databases::list))
        .route("/db/create", post(databases::create))
        .route("/db/drop", post(databases::drop))
        .fallback(|| async { error(StatusCode::NOT_FOUND, "there is no such path") })
        .method_not_allowed_fallback(|| async {
            error(StatusCode::METHOD_NOT_ALLOWED, "this method is not allowed for this path")
        })
        .with_state(api)
}

/// The address that a request comes from; loopback if it didn't come over a socket.
fn sender(extensions: &Extensions) -> IpAddr {
    extensions.get::<server::Remote>().map_or(Ipv4Addr::LOCALHOST.into(), |from| from.ip)
}

fn error(code: StatusCode, message: &str) -> Response {
    (code, Json(json!({ "error": message }))).into_response()
}

/// A JSON response, indented if `pretty` is set.
fn body(value: &Value, pretty: bool) -> Response {
    let text = if pretty { serde_json::to_string_pretty(value) } else { serde_json::to_string(value) };
    let kind = [(header::CONTENT_TYPE, "application/json; charset=utf-8")];
    (kind, text.unwrap_or_default()).into_response()
}

impl<S: Send + Sync> axum::extract::FromRequestParts<S> for Params {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(
        parts: &mut axum::http::request::Parts,
        _: &S,
    ) -> Result<Params, Self::Rejection> {
        Ok(Params::parse(parts.uri.query().unwrap_or_default()))
    }
}
