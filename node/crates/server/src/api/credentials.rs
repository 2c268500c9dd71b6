//! Authorizes a request by the setting `local-auth` and the users of `--auth`. A streamed response, such as a change
//! feed or a backup, ends when its request is no longer authorized.
//!
//! | `local-auth` | `--auth` | who gets in |
//! |---|---|---|
//! | off | no | everybody |
//! | off | yes | users, and everybody as far as the user `*` may |
//! | on | no | holders of the token |
//! | on | yes | holders of the token, and users. The user `*` applies only to [`PROBES`] |

use super::auth::{self, Authorization};
use super::common::Api;
use super::{sender, token};
use axum::body::{Body, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use std::collections::BTreeSet;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The routes for load balancers and Prometheus.
const PROBES: [&str; 2] = ["/readyz", "/metrics"];

/// The parts of a request that are needed to authorize it.
pub(super) struct Credentials {
    from: IpAddr,
    headers: HeaderMap,
    is_probe: bool,
    pub(super) required_permissions: &'static [&'static str],
}

impl Credentials {
    pub(super) fn of(request: &Parts) -> Credentials {
        let password = request.headers.get(header::AUTHORIZATION).cloned();
        Credentials {
            from: sender(&request.extensions),
            headers: password.map(|value| (header::AUTHORIZATION, value)).into_iter().collect(),
            is_probe: PROBES.contains(&request.uri.path()),
            required_permissions: auth::required_permissions(&request.method, &request.uri),
        }
    }

    pub(super) async fn check(&self, api: &Api) -> Authorization {
        let (Credentials { from, headers, required_permissions: required, .. }, node) = (self, &api.node);
        match (&api.auth, node.local_auth.is_on()) {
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

    /// Makes a streamed body fail once these credentials are revoked, so that the client doesn't mistake it
    /// for a complete response.
    pub(super) fn abort_on_revocation(self, api: &Arc<Api>, response: Response) -> Response {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        response.map(|body| {
            let (mut chunks, mut revoked) =
                (body.into_data_stream(), Box::pin(self.wait_until_revoked(api.clone()).fuse()));
            Body::from_stream(stream::poll_fn(move |context| match revoked.poll_unpin(context).is_ready() {
                true => Some(Err(axum::Error::new("the user's permission was revoked"))).into(),
                false => chunks.poll_next_unpin(context),
            }))
        })
    }

    async fn wait_until_revoked(self, api: Arc<Api>) {
        // The channels never close, as `api` owns their senders.
        let (mut tokens, mut users) =
            (api.node.local_auth.tokens(), api.auth.as_ref().map(|it| it.reloads()));
        loop {
            match self.check(&api).await {
                Authorization::Allowed => {
                    let reloaded = async {
                        let Some(users) = &mut users else { return pending().await };
                        users.changed().await
                    };
                    tokio::select! {
                        _ = tokens.changed() => {}
                        _ = reloaded => {}
                    }
                }
                Authorization::Denied | Authorization::Forbidden => return,
                Authorization::RetryAfter(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
            }
        }
    }
}
