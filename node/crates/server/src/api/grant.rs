//! Keeps a request authorized for as long as it lasts.
//!
//! A request may wait for its body, for the node to join or restore a cluster, for a lock or for a commit. Meanwhile
//! `local-auth`, the token and the users may change. So whatever a request waits for runs under its [`Grant`], which
//! checks the credentials again after each such change, before the work continues and before its result is used.

use super::auth::Authorization;
use super::common::Api;
use super::credentials::Credentials;
use axum::body::{Body, HttpBody as _};
use futures_util::{StreamExt as _, stream};
use quire_node_core::settings::ClusterSettings;
use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::coop::unconstrained;

/// A request's credentials, and what they were last checked against.
#[derive(Clone)]
pub(super) struct Grant {
    api: Arc<Api>,
    pub(super) credentials: Credentials,
    settings: watch::Receiver<ClusterSettings>,
    tokens: watch::Receiver<Vec<String>>,
    users: Option<watch::Receiver<()>>,
}

/// The credentials are no longer sufficient.
pub(super) struct Revoked<T> {
    pub(super) refusal: Authorization,
    /// The work's result, if it had ended by then.
    pub(super) output: Option<T>,
}

impl Grant {
    /// Call this before the first check of the credentials, so that no later change is missed.
    pub(super) fn new(api: &Arc<Api>, credentials: Credentials) -> Grant {
        let mut settings = api.node.settings().cluster();
        settings.mark_unchanged();
        let (tokens, users) = (api.node.local_auth.tokens(), api.auth.as_ref().map(|auth| auth.reloads()));
        Grant { api: api.clone(), credentials, settings, tokens, users }
    }

    /// Polls `work` for as long as the credentials suffice.
    pub(super) async fn run<T>(
        &mut self,
        mut work: impl Future<Output = T> + Unpin,
    ) -> Result<T, Revoked<T>> {
        loop {
            tokio::select! {
                biased;
                // Tokio would otherwise hide a change from a task that has used up its budget.
                () = unconstrained(self.changed()) => {
                    self.renew().await.map_err(|refusal| Revoked { refusal, output: None })?;
                }
                output = &mut work => {
                    if self.has_changed() && let Err(refusal) = self.renew().await {
                        return Err(Revoked { refusal, output: Some(output) });
                    }
                    return Ok(output);
                }
            }
        }
    }

    /// Makes a body fail once the credentials are revoked, so that its reader doesn't take it for complete. `refused`
    /// then has the reason.
    pub(super) fn guard(self, body: Body, refused: Arc<OnceLock<Authorization>>) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let state = (self, body.into_data_stream(), refused);
        let chunks = stream::try_unfold(state, async |(mut grant, mut chunks, refused)| {
            match grant.run(chunks.next()).await {
                Ok(None) => Ok(None),
                Ok(Some(chunk)) => Ok(Some((chunk?, (grant, chunks, refused)))),
                Err(Revoked { refusal, .. }) => {
                    refused.get_or_init(|| refusal);
                    Err(axum::Error::new("the user's permission was revoked"))
                }
            }
        });
        Body::from_stream(chunks)
    }

    async fn changed(&mut self) {
        let reloaded = async {
            let Some(users) = &mut self.users else { return pending().await };
            users.changed().await
        };
        // The channels never close, as `api` owns their senders.
        tokio::select! {
            biased;
            Ok(()) = self.settings.changed() => {}
            Ok(()) = self.tokens.changed() => {}
            Ok(()) = reloaded => {}
            else => pending().await,
        }
    }

    fn has_changed(&self) -> bool {
        self.settings.has_changed().unwrap_or(false)
            || self.tokens.has_changed().unwrap_or(false)
            || self.users.as_ref().is_some_and(|users| users.has_changed().unwrap_or(false))
    }

    async fn renew(&self) -> Result<(), Authorization> {
        loop {
            match self.credentials.check(&self.api).await {
                Authorization::Allowed => return Ok(()),
                Authorization::RetryAfter(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
                refusal @ (Authorization::Denied | Authorization::Forbidden) => return Err(refusal),
            }
        }
    }
}
