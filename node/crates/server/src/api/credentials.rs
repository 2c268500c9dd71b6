//! Authorizes a request by the setting `local-auth` and the users of `--auth`, as they are now.
//!
//! | `local-auth` | `--auth` | who gets in |
//! |---|---|---|
//! | off | no | everybody |
//! | off | yes | users, and everybody as far as the user `*` may |
//! | on | no | holders of the token |
//! | on | yes | holders of the token, and users. The user `*` applies only to [`PROBES`] |

use super::auth::{self, Authorization};
use super::common::Api;
use super::{console, sender, token};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use quire_node_engine::node::local_auth;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The routes for load balancers and Prometheus.
const PROBES: [&str; 2] = ["/readyz", "/metrics"];

/// The parts of a request that are needed to authorize it, or to refuse it.
#[derive(Clone)]
pub(super) struct Credentials {
    from: IpAddr,
    headers: HeaderMap,
    is_probe: bool,
    /// Whether the console has sent the request, and asks for a password itself.
    pub(super) is_from_console: bool,
    pub(super) required_permissions: &'static [&'static str],
}

impl Credentials {
    pub(super) fn of(request: &Parts) -> Credentials {
        let password = request.headers.get(header::AUTHORIZATION).cloned();
        Credentials {
            from: sender(&request.extensions),
            headers: password.map(|value| (header::AUTHORIZATION, value)).into_iter().collect(),
            is_probe: PROBES.contains(&request.uri.path()),
            is_from_console: console::is_request_with_credentials(&request.headers),
            required_permissions: auth::required_permissions(&request.method, &request.uri),
        }
    }

    pub(super) async fn check(&self, api: &Api) -> Authorization {
        let (Credentials { from, headers, required_permissions: required, .. }, node) = (self, &api.node);
        match (&api.auth, local_auth::is_required(node).await) {
            (_, true) if token::is_given(node, headers) => Authorization::Allowed,
            (Some(auth), true) if !self.is_probe => auth.check_user(*from, headers, required).await,
            (Some(auth), _) => auth.check(*from, headers, required).await,
            (None, true) => Authorization::Denied,
            (None, false) => Authorization::Allowed,
        }
    }

    /// Returns the user of an authorized request (`None` if it is anonymous), and its permissions.
    pub(super) async fn identify(
        &self,
        api: &Api,
    ) -> Result<(Option<String>, BTreeSet<String>), Authorization> {
        let has_token = token::is_given(&api.node, &self.headers);
        match &api.auth {
            Some(auth) if !has_token => auth.user_and_permissions(self.from, &self.headers).await,
            _ => Ok((has_token.then(|| token::TOKEN_USER.into()), ["all".to_owned()].into())),
        }
    }
}
