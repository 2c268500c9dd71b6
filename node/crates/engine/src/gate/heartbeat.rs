//! The connection on which the runners of a `--single` app follow its claim ([`quire_node_apps::heartbeat`]).

use super::flush;
use super::session::{Session, SessionError};
use crate::cluster::apps;
use crate::node::Node;
use quire_node_apps::AppPhase;
use quire_node_apps::claim::EXPIRY;
use quire_node_apps::heartbeat::{AppHeartbeat, HeartbeatResponse};
use quire_node_apps::release::StartOrigin;
use quire_vfs::gate::proto::{MAX_REPORT, Request, Response};
use std::sync::Arc;

impl Session {
    /// Responds to each heartbeat of the process `pid`, until the connection ends.
    pub(super) async fn serve_heartbeats(&mut self, pid: Option<u32>) -> Result<(), SessionError> {
        self.inbox.max = MAX_REPORT;
        let (node, mut response) = (self.node.clone(), HeartbeatResponse::default());
        loop {
            let json = serde_json::to_string(&response).map_err(SessionError::Report)?;
            self.send(&Response::Summary(json)).await?;
            let Some(message) = self.inbox.next().await? else { return Ok(()) };
            let Request::Report(json) = Request::decode(&message)? else {
                return Err(SessionError::Order("another message than Report after Heartbeats"));
            };
            let heartbeat: AppHeartbeat = serde_json::from_str(&json).map_err(SessionError::Report)?;
            if pid.is_some_and(|pid| node.apps.versions.is_refused(pid)) {
                response = HeartbeatResponse::default();
                continue;
            }
            response = node.claims.record_heartbeat(self.id, pid, &heartbeat);
            if heartbeat.claim.is_some_and(|claim| node.claims.is_held(claim))
                && apps::claims::is_sole_voter(&node)
            {
                (response.valid_ms, response.outlasts_stalls) = (EXPIRY.as_millis() as u64, true);
            }
            self.while_app_waits(serve_requests(&node, &heartbeat, &mut response)).await?;
        }
    }
}

async fn serve_requests(node: &Arc<Node>, heartbeat: &AppHeartbeat, response: &mut HeartbeatResponse) {
    let app = &heartbeat.app;
    if let Some(primary) = &heartbeat.primary {
        let record = node.app_record(app).unwrap_or_default();
        response.listeners.clone_from(&record.listeners);
        // This node has applied the log up to the claim, and so any move that has led to it.
        if primary.phase == Some(AppPhase::Preparing) {
            response.origin =
                Some(record.last_move.map_or(StartOrigin::Other, |last| last.origin_on(node.id())));
            response.releases = record.releases;
        }
    }
    if heartbeat.locates {
        let placement = apps::placement(node, app).await;
        response.holder = placement.as_ref().map(|it| it.holder);
        response.holder_name = placement.and_then(|it| it.holder_id).map(|id| node.label(id));
        response.is_recorded = node.app_record(app).is_some_and(|it| it.nodes.values().any(|it| it.single));
    }
    if let Some(claim) = heartbeat.claim.filter(|_| heartbeat.flushes) {
        response.flush_error = match node.claims.files_of_claim(claim) {
            Some(flushes) => flush::request(&flushes).await.err(),
            None => Some("the app no longer runs on this machine".into()),
        };
    }
}
