//! Lists the apps that have a record, a runner or a claim, and finds the runners that are missing.

use super::instances::instances;
use super::runner::{ReportedRunner, connected};
use super::single::single_status;
use super::summary::status;
use super::{AppState, AppStatus, moves};
use crate::record::{AppRecord, AppRecords};
use crate::{Ending, NodeApps};
use std::collections::{BTreeMap, BTreeSet};

/// Derives the status of each app. The result is sorted by name.
pub fn statuses(nodes: &BTreeMap<u64, NodeApps>, records: &AppRecords) -> Vec<AppStatus> {
    let mut names = BTreeSet::from_iter(records.keys());
    let (mut one_offs, mut services) = (Vec::new(), Vec::new());
    for (&id, node) in nodes {
        names.extend(node.claims.iter().map(|claim| &claim.app));
        for report in node.runs.iter().chain(&node.departed) {
            let runner = ReportedRunner { id, node, report };
            if runner.is_one_off() {
                one_offs.push(runner);
            } else {
                names.insert(&report.app);
                services.push(runner);
            }
        }
    }

    let (mut all, unrecorded) = (Vec::new(), AppRecord::default());
    for name in names {
        let service = Service { name, record: records.get(name).unwrap_or(&unrecorded), nodes };
        all.extend(service.with_single(&services));
        all.extend(service.without_single(&services));
    }
    for index in 0..all.len() {
        if is_waiting_worker(&all[index], &all) {
            all[index].state = AppState::Moving;
        }
    }
    all.extend(one_offs.into_iter().filter_map(one_off_status));
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// An app that is meant to keep running. Runners with and without `--single` may share its name.
struct Service<'a> {
    name: &'a str,
    record: &'a AppRecord,
    nodes: &'a BTreeMap<u64, NodeApps>,
}

impl Service<'_> {
    fn with_single(&self, services: &[ReportedRunner<'_>]) -> Option<AppStatus> {
        let (runners, expected) = (self.runners(services, true), self.expected_nodes(true));
        let is_claimed = self.nodes.values().any(|node| self.is_claimed_by(node));
        if runners.is_empty() && expected.is_empty() && !is_claimed {
            return None;
        }
        let mut status = single_status(self.name, &runners, self.nodes, self.record.target());
        status.revert = self.record.revert;
        if let Some(last) = &self.record.last_move {
            status.faults.extend(moves::long_pause(self.name, last, &connected(&runners), self.nodes));
            status.faults.extend(moves::failed_trial(last, &status));
        }
        for id in expected {
            // A node that doesn't respond is reported as such.
            let Some(node) = self.nodes.get(&id) else { continue };
            if !self.is_claimed_by(node) && !is_accounted_for(id, &runners) {
                status.stopped.push(id.to_string());
            }
        }
        Some(status)
    }

    fn without_single(&self, services: &[ReportedRunner<'_>]) -> Vec<AppStatus> {
        let (runners, expected) = (self.runners(services, false), self.expected_nodes(false));
        let mut rows = instances(self.name, &runners, !expected.is_empty());
        let Some(first) = rows.first_mut() else { return rows };
        let is_stopped = |runner: &ReportedRunner<'_>| runner.report.ending == Some(Ending::Stopped);
        let is_optional = expected.iter().all(|id| self.record.nodes[id].is_optional);
        first.optional = is_optional && runners.iter().all(is_stopped);
        for id in expected {
            let has_none = self.nodes.contains_key(&id) && !is_accounted_for(id, &runners);
            // Runners with a default name may be different programs, such as a server and its worker.
            let lacks_one =
                runners.iter().any(|runner| runner.id == id && !runner.report.is_named && is_stopped(runner));
            if has_none || lacks_one {
                first.stopped.push(id.to_string());
            }
        }
        rows
    }

    /// Its runners with, or without, `--single`. One that has departed counts only while its node is in the record.
    fn runners<'r>(&self, services: &[ReportedRunner<'r>], single: bool) -> Vec<ReportedRunner<'r>> {
        let mut runners = Vec::new();
        for &runner in services {
            let is_own = runner.report.app == self.name && runner.report.single == single;
            let is_forgotten = runner.has_departed() && !self.record.nodes.contains_key(&runner.id);
            if is_own && !is_forgotten {
                runners.push(runner);
            }
        }
        runners
    }

    /// The nodes that should have a runner with, or without, `--single`.
    fn expected_nodes(&self, single: bool) -> Vec<u64> {
        self.record.nodes.iter().filter(|(_, declared)| declared.has(single)).map(|(id, _)| *id).collect()
    }

    fn is_claimed_by(&self, node: &NodeApps) -> bool {
        node.claims.iter().any(|claim| claim.app == self.name)
    }
}

/// Whether a node has a runner that is connected, or whose failure is listed as a fault.
fn is_accounted_for(id: u64, runners: &[ReportedRunner<'_>]) -> bool {
    runners
        .iter()
        .any(|runner| runner.id == id && matches!(runner.report.ending, None | Some(Ending::Failed)))
}

/// Whether a worker runs nowhere only because it waits for its app.
fn is_waiting_worker(worker: &AppStatus, all: &[AppStatus]) -> bool {
    if worker.state != AppState::Down || worker.standby.is_empty() {
        return false;
    }
    let Some(name) = &worker.with else { return false };
    let Some(app) = all.iter().find(|app| app.single && app.name == *name) else { return false };
    let (AppState::Running, Some(node)) = (app.state, &app.node) else { return true };
    worker.ready.contains(node)
}

fn one_off_status(runner: ReportedRunner<'_>) -> Option<AppStatus> {
    let status = status(&runner.report.app, &[runner], None);
    match status.state {
        AppState::CrashLooping => Some(AppStatus { state: AppState::Failing, ..status }),
        // It is about to start its app, or to exit after it.
        AppState::Down => None,
        _ => Some(status),
    }
}
