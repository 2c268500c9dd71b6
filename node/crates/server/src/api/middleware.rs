//! Runs before every route: origin checks, authorization, the audit log, a timeout, and OPTIONS.
//!
//! A request is authorized on arrival, and again whenever the rules change while it lasts (`grant.rs`). Status 401 always
//! means that it has changed nothing, as commands then send it again with the token.
//!
//! The checks are plain code instead of tower layers, as each layer costs every request a clone of its route and two
//! allocations.

use super::audit::AuditRecord;
use super::auth::{Auth, Authorization};
use super::common::Api;
use super::credentials::Credentials;
use super::grant::{Grant, Revoked};
use super::{RQLITE_VERSION, counts, error, monitor, origin, token};
use crate::events::EventStore;
use crate::feed::store::Feeds;
use crate::health::monitor::Evaluations;
use crate::sql::point_of_no_return::PointOfNoReturn;
use crate::sql::service::Service as Sql;
use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use quire_node_engine::node::Node;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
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
    ) -> Middleware {
        // Over TLS, a browser only uses names in the certificate.
        let is_rebinding_safe = auth.is_some() || node.config().https.is_some();
        let hostname = quire_node_engine::config::host_name().map(|name| name.to_ascii_lowercase());
        let api = Arc::new(Api::new(node, sql, feeds, evaluations, events, auth));
        let routes = TowerToHyperService::new(super::routes(api.clone()));
        Middleware { api, is_rebinding_safe, hostname, routes }
    }

    pub(crate) async fn handle(&self, port: Port, mut request: Request) -> Response {
        strip_trailing_slash(&mut request);
        if port == Port::Monitor {
            let Parts { method, uri, .. } = request.into_parts().0;
            return Box::pin(monitor::handle(&self.api, &method, &uri)).await;
        }
        let (parts, body) = request.into_parts();
        // A request for changes may wait for a commit that never comes, and its client can resume on another node.
        let in_flight = (parts.uri.path() != "/db/changes").then(|| self.api.node.requests.enter(None));
        let site = origin::allowed_site(&parts.headers, &self.api.node.config().http_allow_origin).cloned();
        let grant = Grant::new(&self.api, Credentials::of(&parts));
        let mut response = match self.intercept(&parts, &grant.credentials, site.is_some()).await {
            Some(response) => response,
            None => self.serve(grant, parts, body).await,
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
        let authorization = credentials.check(&self.api).await;
        if authorization == Authorization::Allowed {
            return None;
        }
        Some(self.refuse(authorization, credentials, method, uri).await)
    }

    /// Runs a request that was authorized on arrival, and refuses it if that changes before it has had any effect.
    async fn serve(&self, mut grant: Grant, parts: Parts, body: Body) -> Response {
        let record = AuditRecord::begin(&self.api, &grant.credentials, &parts).await;
        let (method, uri) = (parts.method.clone(), parts.uri.clone());
        let request = Request::from_parts(parts, body);
        let result = match is_operation(&method, uri.path()) {
            true => self.run_operation(&mut grant, request).await,
            false => self.run(&mut grant, request, || false).await,
        };
        let response = match result {
            Ok(response) => response,
            Err(refusal) => self.refuse(refusal, &grant.credentials, &method, &uri).await,
        };
        if let Some(record) = record {
            record.finish(&self.api, response.status());
        }
        match response.body().size_hint().exact() {
            Some(_) => response,
            None => response.map(|body| grant.guard(body, Arc::default())),
        }
    }

    /// An operation changes nothing before it has read its body, and before this node is part of a cluster.
    async fn run_operation(&self, grant: &mut Grant, request: Request) -> Result<Response, Authorization> {
        let refused = Arc::new(OnceLock::new());
        let request = request.map(|body| grant.clone().guard(body, refused.clone()));
        let response = self.run(grant, request, || self.api.node.raft().is_initialized()).await?;
        match refused.get() {
            Some(refusal) => Err(*refusal),
            None => Ok(response),
        }
    }

    /// Runs a request's route, and cancels it if the grant is revoked before its point of no return. The request passes
    /// that point when the route says so, or when the route has run while `may_have_effect`.
    async fn run(
        &self,
        grant: &mut Grant,
        mut request: Request,
        may_have_effect: impl Fn() -> bool,
    ) -> Result<Response, Authorization> {
        let point = PointOfNoReturn::default();
        request.extensions_mut().insert(point.clone());
        let mut dispatched = pin!(self.dispatch(request));
        let mut route = poll_fn(|context| {
            let polled = dispatched.as_mut().poll(context);
            if may_have_effect() {
                point.pass();
            }
            polled
        });
        match grant.run(&mut route).await {
            Ok(response) => Ok(response),
            Err(Revoked { refusal, .. }) if point.cancel() => Err(refusal),
            Err(Revoked { output: Some(response), .. }) => Ok(response),
            Err(Revoked { output: None, .. }) => Ok(route.await),
        }
    }

    /// The response to a request that isn't authorized.
    async fn refuse(
        &self,
        refusal: Authorization,
        credentials: &Credentials,
        method: &Method,
        uri: &Uri,
    ) -> Response {
        match refusal {
            Authorization::RetryAfter(seconds) => {
                (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, seconds.to_string())]).into_response()
            }
            Authorization::Denied if self.api.auth.is_none() && uri.path() == "/readyz" => {
                Box::pin(monitor::handle(&self.api, method, uri)).await
            }
            Authorization::Denied if self.api.node.local_auth.is_on() => {
                let response = ([(token::ACCEPTS_TOKEN, "on")], error(StatusCode::UNAUTHORIZED, NO_TOKEN));
                unauthorized(credentials, "wrong token, user name or password", response.into_response())
            }
            _ => {
                let required = credentials.required_permissions;
                let why = match refusal {
                    Authorization::Denied => "wrong user name or password".into(),
                    _ => format!("the user lacks a permission: this needs {}", required.join(" and ")),
                };
                let response = match credentials.is_from_console {
                    true => error(StatusCode::UNAUTHORIZED, NO_PERMISSION),
                    // The response has no body, as in rqlite.
                    false => StatusCode::UNAUTHORIZED.into_response(),
                };
                unauthorized(credentials, &why, response)
            }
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

/// Whether a request may make changes that, unlike those of SQL, don't mark their own point of no return.
fn is_operation(method: &Method, path: &str) -> bool {
    let is_read = matches!(*method, Method::GET | Method::HEAD)
        || matches!(path, "/db/query" | "/db/changes" | "/db/diff" | "/db/revert/tables/preview");
    !is_read && !matches!(path, "/db/execute" | "/db/request")
}

/// Adds the reason for commands, and the header that makes a browser ask for a password.
fn unauthorized(credentials: &Credentials, why: &str, response: Response) -> Response {
    if credentials.is_from_console {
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
