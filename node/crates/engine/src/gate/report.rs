//! The connection on which `quire run` reports its app, and gets a summary of the node ([`quire_node_apps`]).

use super::session::{Session, SessionError};
use crate::cluster::apps::{self, evacuation, moves};
use crate::cluster::{pair, report, voters};
use crate::node::Node;
use quire_node_apps::{AppStartup, ExitCause, NeighborApp, NodeSummary, RunReport, Whereabouts};
use quire_node_core::lease::SessionId;
use quire_node_core::witness::WitnessStatus;
use quire_node_util::lock::lock;
use quire_node_util::text::truncate;
use quire_vfs::gate::proto::{MAX_REPORT, Request, Response};
use std::sync::Arc;
use std::time::Duration;

/// Maximum bytes of names and paths of the neighbors, so that a summary fits into a message.
const MAX_NEIGHBOR_BYTES: usize = 4096;
/// The same for the reason that the witness isn't ready, which may quote the store.
const MAX_CAUSE_BYTES: usize = 500;
/// The same for the number of members' names.
const MAX_NAMES: usize = 50;
/// How long the other voter may take to report. `quire service install` waits 4 s for a summary.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

impl Session {
    /// Responds to each report until the connection ends.
    pub(super) async fn serve_reports(
        &mut self,
        pid: Option<u32>,
        mut json: String,
    ) -> Result<(), SessionError> {
        self.inbox.max = MAX_REPORT;
        loop {
            let (node, session) = (self.node.clone(), self.id);
            let summary = match json.is_empty() {
                true => summary(&node),
                false => {
                    let report: RunReport = serde_json::from_str(&json).map_err(SessionError::Report)?;
                    match node.apps.versions.check(session, pid, &report) {
                        Ok(()) => {
                            let data = node.app_data(&report.app).zip(report.paths.as_ref());
                            let may_import = data.map(|(data, paths)| data.may_import(paths));
                            let summary =
                                self.while_app_waits(Box::pin(respond(&node, session, report))).await?;
                            NodeSummary { may_import, ..summary }
                        }
                        // A runner shows this at its start. It would take a Refused for a node that is too old.
                        Err(why) => NodeSummary { conflict: Some(why.to_string()), ..NodeSummary::default() },
                    }
                }
            };
            let summary = serde_json::to_string(&summary).map_err(SessionError::Report)?;
            self.send(&Response::Summary(summary)).await?;
            let Some(message) = self.inbox.next().await? else { return Ok(()) };
            let Request::Report(next) = Request::decode(&message)? else {
                return Err(SessionError::Order("another message after Report"));
            };
            json = next;
        }
    }
}

async fn respond(node: &Arc<Node>, session: SessionId, mut report: RunReport) -> NodeSummary {
    if let Some(check) = &report.name_check {
        return NodeSummary { conflict: apps::find_conflict(node, &report, check).await, ..summary(node) };
    }
    if report.asks_for_imports {
        let imports = match node.app_data(&report.app) {
            Some(_) => None,
            None => Some(apps::other_imports(node, &report.app).await),
        };
        return NodeSummary { imports, ..summary(node) };
    }
    if report.asks_for_startup {
        let run = node.app_report().runs.into_iter().find(|run| run.is_service && run.app == report.app);
        let app = run.as_ref().and_then(|run| run.with.as_ref()).unwrap_or(&report.app);
        let holder = apps::placement(node, app).await.unwrap_or_default().holder;
        return NodeSummary {
            startup: run.map(|run| AppStartup::of(&run, holder, node.archive().unverified().as_deref())),
            witness: pair_status(node).await,
            ..summary(node)
        };
    }
    if let Some(responses) = report.responses.take() {
        node.apps.add_responses(&report.app, &responses);
    }
    let has_replaced = node.apps.set_runner(session, report.clone());
    node.observe_job(&report);
    let has_departed = report.ending.is_some() && node.apps.depart(session);
    if has_replaced || has_departed {
        apps::store(node).await;
    }
    if report.is_service {
        apps::declare(node, &report.app).await;
        apps::record_start(node, &report).await;
    }
    let asks = (report.single || report.has_health) && report.ending.is_none();
    let placement = if asks { apps::locate(node, &report).await } else { Ok(None) };
    let (lacks_leader, mut placement) = (placement.is_err(), placement.ok().flatten());
    if report.single
        && is_active(&report)
        && evacuation::must_leave(node, &report, &placement.clone().unwrap_or_default()).await
    {
        let placement = placement.get_or_insert_default();
        let cause = if node.claims.is_evacuating() { ExitCause::NodeStopping } else { ExitCause::DiskFull };
        (placement.target, placement.evacuation) = (Whereabouts::Elsewhere, Some(cause));
    }
    if placement.as_ref().is_some_and(|placement| placement.holder == Whereabouts::Elsewhere) {
        moves::request_trial(node, &report).await;
    }
    let has_passed_release =
        Some(node.app_record(&report.app).unwrap_or_default().has_passed_release(&report));
    NodeSummary { lacks_leader, placement, has_passed_release, ..summary(node) }
}

/// See [`NodeSummary::witness`].
async fn pair_status(node: &Arc<Node>) -> Option<WitnessStatus> {
    let (own, status) = (lock(&node.witness).clone()?, node.raft_status());
    let wants_vote = node.profile(node.id()).is_some_and(|profile| profile.wants_vote);
    let is_pair = summary(node).voters == 2 && voters::intended(node).count <= 2;
    let why = match (&own, pair::peer_of(&status)) {
        (WitnessStatus::Ready { .. }, Some(peer)) => {
            let timeout = PEER_TIMEOUT + node.raft().round_trip_allowance(peer);
            let report = report::fetch(node, peer, None, timeout).await.unwrap_or_default();
            match serde_json::from_value(report["witness"].clone()) {
                Ok(WitnessStatus::NotReady { why } | WitnessStatus::Refused { why }) => {
                    format!("on node {}, {why}", node.label(peer))
                }
                Ok(other) if other == own => return Some(own),
                _ => format!("node {} hasn't checked the store yet", node.label(peer)),
            }
        }
        (WitnessStatus::NotReady { why }, _) => why.clone(),
        (WitnessStatus::Unused | WitnessStatus::Waiting { .. }, _) if wants_vote && is_pair => {
            "this node has no vote yet".into()
        }
        _ => return Some(own),
    };
    Some(WitnessStatus::NotReady { why: truncate(&why, MAX_CAUSE_BYTES) })
}

/// Whether a `--single` runner runs its app, or is about to.
fn is_active(run: &RunReport) -> bool {
    run.phase.map_or(run.since.is_some(), |phase| !phase.stands_by() && !phase.observes())
}

fn neighbors(node: &Node) -> Vec<NeighborApp> {
    let mut bytes = 0;
    let runs = node.apps.connected(|run| run.single).into_iter().take_while(|run| {
        bytes += size_of::<NeighborApp>()
            + run.app.len()
            + run.directories.iter().chain(&run.data).map(String::len).sum::<usize>();
        bytes <= MAX_NEIGHBOR_BYTES
    });
    let neighbor = |run: RunReport| NeighborApp {
        is_active: is_active(&run),
        data: run.data,
        app: run.app,
        directories: run.directories,
    };
    runs.map(neighbor).collect()
}

fn summary(node: &Node) -> NodeSummary {
    let (status, config) = (node.raft_status(), node.config());
    // A learner that hasn't responded yet counts as neither.
    let profiles = lock(&node.names.profiles).clone();
    let learners = status.peers.keys().filter(|id| !status.voters.contains(id));
    let learners = learners.filter(|id| **id == node.id() || profiles.contains_key(id));
    let (joining, replicas): (Vec<u64>, _) =
        learners.partition(|id| node.profile(**id).is_some_and(|profile| profile.wants_vote));
    let has_witness = !matches!(*lock(&node.witness), None | Some(WitnessStatus::Refused { .. }));
    NodeSummary {
        version: Some(env!("CARGO_PKG_VERSION").into()),
        has_witness,
        console: format!("{}://{}/console/", config.http_scheme(), node.peer.http_addr),
        auth: config.auth.is_some(),
        local_auth: node.local_auth.is_on(),
        voters: status.voters.len() + usize::from(joining.contains(&node.id())),
        replicas: replicas.len(),
        archive: node.archive().url().is_some(),
        archive_fails: node.archive().fault().is_some(),
        forwarding_keys: node.forwarding_keys(),
        names: status.peers.keys().take(MAX_NAMES).map(|id| (*id, node.label(*id))).collect(),
        neighbors: neighbors(node),
        has_passed_release: Some(false),
        ..NodeSummary::default()
    }
}
