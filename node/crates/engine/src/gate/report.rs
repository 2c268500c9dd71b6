//! The connection on which `quire run` reports its app, and gets a summary of the node ([`quire_node_core::apps`]).

use super::session::{Session, SessionError};
use crate::node::Node;
use quire_node_core::apps::NodeSummary;
use quire_vfs::gate::proto::{MAX_REPORT, Request, Response};

impl Session {
    /// Responds to each report until the connection ends.
    pub(super) async fn serve_reports(&mut self, mut json: String) -> Result<(), SessionError> {
        self.inbox.max = MAX_REPORT;
        loop {
            if !json.is_empty() {
                let report = serde_json::from_str(&json).map_err(SessionError::Report)?;
                self.node.apps.set_run(self.id, report);
            }
            let summary = serde_json::to_string(&summary(&self.node)).map_err(SessionError::Report)?;
            self.send(&Response::Summary(summary)).await?;
            let Some(message) = self.inbox.next().await? else { return Ok(()) };
            let Request::Report(next) = Request::decode(&message)? else {
                return Err(SessionError::Order("another message after Report"));
            };
            json = next;
        }
    }
}

fn summary(node: &Node) -> NodeSummary {
    let (status, config) = (node.raft_status(), node.config());
    let is_replica = status.peers.contains_key(&node.id()) && !status.voters.contains(&node.id());
    let voters = status.voters.len() + usize::from(is_replica && node.lifecycle().wants_vote());
    NodeSummary {
        console: format!("{}://{}/console/", config.http_scheme(), node.peer.http_addr),
        auth: config.auth.is_some(),
        voters,
        replicas: status.peers.len().saturating_sub(voters),
        archive: node.archive().url().is_some(),
        archive_fails: node.archive().fault().is_some(),
        forwarding_keys: node.forwarding_keys(),
    }
}
