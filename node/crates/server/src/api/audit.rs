//! The audit log: who requested to destroy data or change the cluster, from where, and with what result.

use super::common::Api;
use super::credentials::Credentials;
use super::{Params, sender};
use crate::events::restore_event;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use std::net::IpAddr;
use tracing::info;

const PATHS: [&str; 14] = [
    "/apps/move",
    "/apps/remove",
    "/apps/revert",
    "/boot",
    "/config",
    "/db/drop",
    "/db/load",
    "/db/load/rows",
    "/db/revert",
    "/db/revert/rows",
    "/db/revert/tables",
    "/leader",
    "/remove",
    "/rotate-key",
];

/// A request's line in the audit log. It is written on drop, so that it is logged even if the client disconnects.
pub(super) struct AuditRecord {
    /// Set only if the password was correct.
    user: Option<String>,
    from: IpAddr,
    path: &'static str,
    database: Option<String>,
    /// Whether the request writes to another database, and leaves this one as it is.
    is_fork: bool,
    status: Option<StatusCode>,
}

impl AuditRecord {
    /// Starts a record, or returns `None` for requests that aren't audited.
    pub(super) async fn begin(api: &Api, credentials: &Credentials, request: &Parts) -> Option<AuditRecord> {
        let path = PATHS.into_iter().find(|path| *path == request.uri.path())?;
        if matches!(request.method, Method::GET | Method::HEAD) {
            return None;
        }
        let params = Params::parse(request.uri.query().unwrap_or_default());
        if params.flag("preview") && (path.ends_with("/rows") || path == "/apps/revert") {
            return None;
        }
        let from = sender(&request.extensions);
        let user = credentials.identify(api).await.ok().and_then(|(user, _)| user);
        let database = path.starts_with("/db/").then(|| params.get("db").unwrap_or("main").to_owned());
        let is_fork =
            path == "/db/revert" && params.get("to").is_some_and(|to| Some(to) != database.as_deref());
        Some(AuditRecord { user, from, path, database, is_fork, status: None })
    }

    /// Writes the record. A request that has replaced or removed data also becomes an event.
    pub(super) fn finish(mut self, api: &Api, status: StatusCode) {
        self.status = Some(status);
        let what = match self.path {
            _ if !status.is_success() || self.is_fork => return,
            "/boot" | "/db/load" => "a restore",
            "/db/revert" | "/db/revert/tables" => "a revert",
            "/db/revert/rows" => "an undo",
            "/db/drop" => "a drop",
            _ => return,
        };
        api.events.record(restore_event(
            self.database.as_deref().unwrap_or("main"),
            what,
            self.user.as_deref(),
        ));
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        let AuditRecord { user, from, path, database, status, .. } = &*self;
        // Don't change the target: it is documented, and users' log filters depend on it.
        info!(target: "quire_node::api::audit", user, %from, path, database, status = status.map(|status| status.as_u16()), "audit");
    }
}
