//! `--monitor-addr`: `/readyz` and `/metrics` for load balancers and Prometheus, without users or TLS. With
//! `local-auth`, a request for `/readyz` without credentials gets the same response at `--http-addr`.
//!
//! The name of a database may identify a user of the app, and the reason for a failure may quote names and paths. So
//! metrics have the ids of databases, and `/readyz` only says which kinds of checks have failed.

use super::common::Api;
use super::{Params, error, metrics, status};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use std::time::Duration;

/// Bounds a request, whatever its `timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn handle(api: &Api, method: &Method, uri: &Uri) -> Response {
    let respond = async {
        match (uri.path(), method) {
            ("/readyz", &Method::GET | &Method::HEAD) => readyz(api, uri.query()).await,
            ("/metrics", &Method::GET | &Method::HEAD) => metrics::without_names(api).await,
            ("/readyz" | "/metrics", _) => error(StatusCode::METHOD_NOT_ALLOWED, "use GET"),
            _ => error(StatusCode::NOT_FOUND, "this address serves only /readyz and /metrics"),
        }
    };
    let timed_out = |_| error(StatusCode::REQUEST_TIMEOUT, "the request took too long");
    tokio::time::timeout(REQUEST_TIMEOUT, respond).await.unwrap_or_else(timed_out)
}

async fn readyz(api: &Api, query: Option<&str>) -> Response {
    match status::readiness(api, &Params::parse(query.unwrap_or_default())).await {
        Ok((code, checks)) => (code, checks.without_reasons()).into_response(),
        Err(refused) => refused.into_response(),
    }
}
