//! The connection on which `quire run` reports its app, and gets a summary of the node ([`quire_node_core::apps`]).

use super::session::{Session, SessionError};
use crate::node::Node;
use quire_node_core::apps::NodeSummary;
use quire_node_util::lock::lock;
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
    // A learner that hasn't responded yet counts as neither. Earlier versions don't say whether they want a vote.
    let profiles = lock(&node.names.profiles).clone();
    let learners = status.peers.keys().filter(|id| !status.voters.contains(id));
    let learners = learners.filter(|id| **id == node.id() || profiles.contains_key(id));
    let (joining, replicas): (Vec<u64>, _) =
        learners.partition(|id| node.profile(**id).is_some_and(|profile| profile.wants_vote));
    NodeSummary {
        console: format!("{}://{}/console/", config.http_scheme(), node.peer.http_addr),
        auth: config.auth.is_some(),
        voters: status.voters.len() + usize::from(joining.contains(&node.id())),
        replicas: replicas.len(),
        archive: node.archive().url().is_some(),
        archive_fails: node.archive().fault().is_some(),
        forwarding_keys: node.forwarding_keys(),
    }
}
