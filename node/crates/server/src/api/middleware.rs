//! Runs before every route: origin checks, authorization, the audit log, a timeout, and OPTIONS.
//!
//! The checks are plain code instead of tower layers, as each layer costs every request a clone of its route and two
//! allocations.

use super::audit::AuditRecord;
use super::auth::{Auth, Authorization};
use super::common::Api;
use super::credentials::Credentials;
use super::{RQLITE_VERSION, console, counts, error, monitor, origin, token};
use crate::backup::convert::BackupConverter;
use crate::events::EventStore;
use crate::feed::store::Feeds;
use crate::health::monitor::Evaluations;
use crate::sql::service::Service as Sql;
use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use quire_node_engine::node::Node;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of routes that have none of their own.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

const NO_PERMISSION: &str = "this user lacks the required permission, or the password has changed";
const NO_TOKEN: &str = "this cluster has local-auth, and the request has neither its current token nor a user's password. \
                        To open the console, run `quire console` on a node";

/// Which of a node's listeners a request has reached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// `--http-addr`.
    Api,
    /// `--monitor-addr`, which has its own routes and none of these checks.
    Monitor,
}

pub(crate) struct Middleware {
    api: Arc<Api>,
    /// Whether a password or the certificate protects against DNS rebinding.
    is_rebinding_safe: bool,
    /// The machine's host name.
    hostname: Option<String>,
    routes: TowerToHyperService<Router>,
}

impl Middleware {
    pub(crate) fn new(
        node: Arc<Node>,
        sql: Arc<Sql>,
        feeds: Arc<Feeds>,
        evaluations: Evaluations,
        events: Arc<EventStore>,
        auth: Option<Arc<Auth>>,
        converter: BackupConverter,
    ) -> Middleware {
        // Over TLS, a browser only uses names in the certificate.
        let is_rebinding_safe = auth.is_some() || node.config().https.is_some();
        let hostname = quire_node_engine::config::host_name().map(|name| name.to_ascii_lowercase());
        let api = Arc::new(Api::new(node, sql, feeds, evaluations, events, auth, converter));
        let routes = TowerToHyperService::new(super::routes(api.clone()));
        Middleware { api, is_rebinding_safe, hostname, routes }
    }

    pub(crate) async fn handle(&self, port: Port, mut request: Request) -> Response {
        strip_trailing_slash(&mut request);
        if port == Port::Monitor {
            return Box::pin(monitor::handle(&self.api, &request.into_parts().0)).await;
        }
        let (parts, body) = request.into_parts();
        // A request for changes may wait for a commit that never comes, and its client can resume on another node.
        let in_flight = (parts.uri.path() != "/db/changes").then(|| self.api.node.requests.enter(None));
        let site = origin::allowed_site(&parts.headers, &self.api.node.config().http_allow_origin).cloned();
        let credentials = Credentials::of(&parts);
        let mut response = match self.intercept(&parts, &credentials, site.is_some()).await {
            Some(response) => response,
            None => {
                let record = AuditRecord::begin(&self.api, &credentials, &parts).await;
                let response = self.dispatch(Request::from_parts(parts, body)).await;
                if let Some(record) = record {
                    record.finish(&self.api, response.status());
                }
                credentials.abort_on_revocation(&self.api, response)
            }
        };
        if in_flight.is_some() && response.body().size_hint().exact().is_none() {
            // A streamed response is in flight until its last chunk.
            let hold = move |_: &Result<bytes::Bytes, axum::Error>| {
                let _guard = &in_flight;
            };
            response = response.map(|body| Body::from_stream(body.into_data_stream().inspect(hold)));
        }
        // Clients of rqlite look for its version in every response.
        response.headers_mut().insert("x-rqlite-version", HeaderValue::from_static(RQLITE_VERSION));
        if let Some(site) = site {
            origin::add_cors_headers(site, response.headers_mut());
        }
        response
    }

    /// The response, if the request must not reach its route: a rejection, or the reply to OPTIONS.
    async fn intercept(
        &self,
        request: &Parts,
        credentials: &Credentials,
        is_allowed: bool,
    ) -> Option<Response> {
        let Parts { method, uri, headers, .. } = request;
        let local_auth = &self.api.node.local_auth;
        // Reject DNS rebinding if the node has neither credentials nor TLS. Reject cross-site writes for any user.
        let has_untrusted_host = || origin::has_untrusted_host(uri, headers, |name| self.is_own_host(name));
        if !is_allowed && !self.is_rebinding_safe && !local_auth.is_on() && has_untrusted_host() {
            return Some(error(StatusCode::FORBIDDEN, origin::UNKNOWN_HOST));
        }
        if !is_allowed && origin::is_cross_site_write(method, uri, headers) {
            return Some(error(StatusCode::FORBIDDEN, origin::CROSS_SITE));
        }
        counts::add(uri.path());
        if *method == Method::OPTIONS {
            return Some(token::respond_to_options(&self.api.node, request));
        }
        match credentials.check(&self.api).await {
            Authorization::Allowed => None,
            Authorization::Denied if self.api.auth.is_none() && uri.path() == "/readyz" => {
                Some(Box::pin(monitor::handle(&self.api, request)).await)
            }
            Authorization::Denied if local_auth.is_on() => {
                let response = ([(token::ACCEPTS_TOKEN, "on")], error(StatusCode::UNAUTHORIZED, NO_TOKEN));
                Some(unauthorized(headers, "wrong token, user name or password", response.into_response()))
            }
            refusal @ (Authorization::Denied | Authorization::Forbidden) => {
                let required = credentials.required_permissions;
                let why = match refusal {
                    Authorization::Denied => "wrong user name or password".into(),
                    _ => format!("the user lacks a permission: this needs {}", required.join(" and ")),
                };
                let response = match console::is_request_with_credentials(headers) {
                    true => error(StatusCode::UNAUTHORIZED, NO_PERMISSION),
                    // The response has no body, as in rqlite.
                    false => StatusCode::UNAUTHORIZED.into_response(),
                };
                Some(unauthorized(headers, &why, response))
            }
            Authorization::RetryAfter(seconds) => Some(
                (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, seconds.to_string())]).into_response(),
            ),
        }
    }

    async fn dispatch(&self, request: Request) -> Response {
        // These routes have deadlines of their own, as a write must not be cancelled before its outcome is known.
        let has_deadline =
            ["/db/", "/tx", "/boot", "/apps/"].iter().any(|path| request.uri().path().starts_with(path));
        let call = self.routes.call(request);
        let result = match has_deadline {
            true => call.await,
            false => match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
                Ok(result) => result,
                Err(_) => return error(StatusCode::REQUEST_TIMEOUT, "the request took too long"),
            },
        };
        result.unwrap_or_else(|never| match never {})
    }

    /// Whether browsers may use this host name for a node without authentication.
    fn is_own_host(&self, name: &str) -> bool {
        let is = |address: &str| origin::host_name(address).eq_ignore_ascii_case(name);
        let node = &self.api.node;
        self.hostname.as_deref() == Some(name)
            || is(&node.config().http_adv_addr)
            || node.raft_status().peers.values().any(|peer| is(&peer.http_addr))
    }
}

/// Adds the reason for commands, and the header that makes a browser ask for a password.
fn unauthorized(request: &HeaderMap, why: &str, response: Response) -> Response {
    if console::is_request_with_credentials(request) {
        return response;
    }
    ([(header::WWW_AUTHENTICATE, "Basic realm=\"quire\"")], [("x-quire-denied", why)], response)
        .into_response()
}

/// rqlite ignores a slash at the end of a path.
fn strip_trailing_slash(request: &mut Request) {
    let Some(path) = request.uri().path().strip_suffix('/').filter(|path| !matches!(*path, "" | "/console"))
    else {
        return;
    };
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    // Without its trailing slash, the path is still valid.
    let shorter = format!("{path}{query}").parse().ok();
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = shorter;
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}
