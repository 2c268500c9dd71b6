//! The reports and claims of the `quire run` commands that are connected to this node ([`quire_node_core::apps`]).

use super::Node;
use crate::runtime::clock;
use quire_node_core::apps::{self, AppStatus, ClaimReport, NodeApps, RunReport};
use quire_node_core::lease::SessionId;
use quire_node_util::lock::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Maximum number of commands that a node's report lists. Those with `--single` come first.
const MAX_LISTED: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct LocalApps {
    runs: Mutex<BTreeMap<SessionId, RunReport>>,
    claims: Mutex<BTreeMap<SessionId, ClaimReport>>,
}

impl LocalApps {
    pub(crate) fn set_run(&self, session: SessionId, report: RunReport) {
        lock(&self.runs).insert(session, report);
    }

    pub(crate) fn update_claim(&self, session: SessionId, update: impl FnOnce(&mut ClaimReport)) {
        update(lock(&self.claims).entry(session).or_default());
    }

    pub(crate) fn remove(&self, session: SessionId) {
        lock(&self.runs).remove(&session);
        lock(&self.claims).remove(&session);
    }

    pub(crate) fn report(&self) -> NodeApps {
        let claims = lock(&self.claims).values().take(MAX_LISTED).cloned().collect();
        let all = lock(&self.runs);
        let runs = all.values().filter(|run| run.single).chain(all.values().filter(|run| !run.single));
        NodeApps { time: clock::unix_millis(), runs: runs.take(MAX_LISTED).cloned().collect(), claims }
    }
}

impl Node {
    /// The status of the apps that must run on this node, which are those without `--single`.
    pub fn local_apps(&self) -> Vec<AppStatus> {
        let mut report = self.apps.report();
        report.runs.retain(|run| !run.single);
        report.claims.clear();
        apps::statuses(&BTreeMap::from([(self.id(), report)]))
    }
}
