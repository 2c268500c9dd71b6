//! Ends a streamed response, such as a change feed or a backup, when its user loses the permission for it.

use super::auth::{self, Auth, Authorization};
use super::sender;
use axum::body::{Body, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The parts of a request that are needed to authorize it again.
pub(super) struct Credentials {
    auth: Arc<Auth>,
    reloads: watch::Receiver<()>,
    from: IpAddr,
    headers: HeaderMap,
    required_permissions: &'static [&'static str],
}

impl Credentials {
    /// Call this before the request is first authorized, so that no reload of the users file is missed.
    pub(super) fn of(auth: &Arc<Auth>, request: &Parts) -> Credentials {
        let password = request.headers.get(header::AUTHORIZATION).cloned();
        Credentials {
            auth: auth.clone(),
            reloads: auth.reloads(),
            from: sender(&request.extensions),
            headers: password.map(|value| (header::AUTHORIZATION, value)).into_iter().collect(),
            required_permissions: auth::required_permissions(&request.method, &request.uri),
        }
    }

    /// Makes a streamed body fail once these credentials are revoked, so that the client doesn't mistake it
    /// for a complete response.
    pub(super) fn abort_on_revocation(self, response: Response) -> Response {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        response.map(|body| {
            let (mut chunks, mut revoked) =
                (body.into_data_stream(), Box::pin(self.wait_until_revoked().fuse()));
            Body::from_stream(stream::poll_fn(move |context| match revoked.poll_unpin(context).is_ready() {
                true => Some(Err(axum::Error::new("the user's permission was revoked"))).into(),
                false => chunks.poll_next_unpin(context),
            }))
        })
    }

    async fn wait_until_revoked(mut self) {
        // The channel never closes, as `self.auth` owns its sender.
        while self.reloads.changed().await.is_ok() {
            match self.auth.check(self.from, &self.headers, self.required_permissions).await {
                Authorization::Allowed => {}
                Authorization::Denied | Authorization::Forbidden => return,
                Authorization::RetryAfter(seconds) => {
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                    self.reloads.mark_changed();
                }
            }
        }
    }
}
