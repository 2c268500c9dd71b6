//! The status of an app with `--single`: where it runs, and which standbys could take over.

use super::command::{ReportedRun, connected};
use super::summary::{Location, status};
use super::{AppFault, AppState, AppStatus};
use crate::{ClaimReport, NodeApps, RunReport, differences};
use quire_node_core::faults::FaultCause;
use quire_node_util::name::CATALOG_SUFFIX;
use std::collections::{BTreeMap, BTreeSet};

/// `target` is the node that a move takes the app to.
pub(super) fn single_status(
    name: &str,
    runs: &[ReportedRun<'_>],
    nodes: &BTreeMap<u64, NodeApps>,
    target: Option<u64>,
) -> AppStatus {
    let mut claims = Vec::new();
    for (&id, node) in nodes {
        claims.extend(node.claims.iter().filter(|claim| claim.app == name).map(|claim| (id, claim)));
    }
    let connected = connected(runs);
    let mut status = status(name, runs, locate_by_claim(&claims, &connected, nodes));
    (status.single, status.service) = (true, true);
    status.moving_to = target.map(|id| id.to_string());
    if target.is_some() && matches!(status.state, AppState::Down | AppState::Starting) {
        status.state = AppState::Moving;
    }

    let active = connected.iter().find(|run| run.is_running() && status.node == Some(run.id.to_string()));
    let active = active.map(|run| run.report);
    for run in connected.iter().filter(|run| !run.is_running()) {
        if let Some(problem) = mismatch(run, active, &connected) {
            status.faults.push(run.on_node(AppFault::of_command(FaultCause::CommandMismatch, &problem)));
        }
        if let Some(active) = active {
            let hints = differences::between(active, run.report);
            status.faults.extend(hints.into_iter().map(|hint| run.on_node(hint)));
        }
    }
    status.faults.dedup();

    let data = active.map(|run| run.data.clone()).unwrap_or_default();
    let mut ids = BTreeSet::from_iter(connected.iter().map(|run| run.id));
    ids.extend(claims.iter().map(|(id, _)| *id));
    for id in ids {
        if status.node != Some(id.to_string()) {
            add_standby(&mut status, id, &connected, &data);
        }
    }
    status
}

/// Where the app runs, if its command or node sends no report. `claims` has each one with the node that knows it.
fn locate_by_claim(
    claims: &[(u64, &ClaimReport)],
    connected: &[ReportedRun<'_>],
    nodes: &BTreeMap<u64, NodeApps>,
) -> Option<Location> {
    for &(node, claim) in claims {
        // A report says more: `quire run` also holds the claim while the app is down between restarts.
        let has_report = connected.iter().any(|run| run.id == node);
        if claim.since.is_some() && !has_report {
            return Some(Location { node, since: claim.since });
        }
    }
    for (_, claim) in claims {
        if let Some(node) = claim.holder
            && !nodes.contains_key(&node)
        {
            return Some(Location { node, since: None });
        }
    }
    None
}

/// Why a standby's command isn't that of the same app.
fn mismatch(
    standby: &ReportedRun<'_>,
    active: Option<&RunReport>,
    connected: &[ReportedRun<'_>],
) -> Option<String> {
    if connected.iter().any(|other| are_rivals(standby, other)) {
        return Some(
            "two different commands have this name, so only one runs; name one with --single=NAME".into(),
        );
    }
    // The command reports that itself.
    if standby.report.path_fault().is_some() {
        return None;
    }
    let active = active?;
    // The catalog doesn't follow what the app renames and deletes meanwhile.
    if has_dir(standby.report) && active.version.is_some() && !has_dir(active) {
        return Some("its command has --dir, but the active one hasn't".into());
    }
    standby.report.mismatch(&active.data)
}

/// Whether two programs on one node have got the same name by default.
fn are_rivals(one: &ReportedRun<'_>, other: &ReportedRun<'_>) -> bool {
    let has_default_name = |run: &ReportedRun<'_>| run.report.version.is_some() && !run.report.is_named;
    one.id == other.id
        && one.report.command != other.report.command
        && has_default_name(one)
        && has_default_name(other)
}

fn has_dir(run: &RunReport) -> bool {
    run.data.iter().any(|name| name.ends_with(CATALOG_SUFFIX))
}

/// Lists a node as a standby, and says whether it could take over from a command with this `data`.
fn add_standby(status: &mut AppStatus, id: u64, connected: &[ReportedRun<'_>], data: &BTreeSet<String>) {
    status.standby.push(id.to_string());
    let own = Vec::from_iter(connected.iter().filter(|run| run.id == id).map(|run| run.report));
    if own.first().is_some_and(|run| run.has_failed_to_start) {
        status.failed_starts.push(id.to_string());
        return;
    }
    // A command that is too old to report is known only by its request for the claim.
    let is_ready = own.is_empty() || own.iter().any(|run| run.is_ready_standby(data));
    if !is_ready {
        return;
    }
    status.ready.push(id.to_string());
    if own.iter().any(|run| run.is_untried) {
        status.untried.push(id.to_string());
    }
}
