//! The status of an app with `--single`: where it runs, and which standbys could take over.

use super::runner::{ReportedRunner, connected};
use super::summary::{Location, status};
use super::{AppFault, AppState, AppStatus};
use crate::{AppPhase, ClaimReport, NodeApps, RunReport, differences};
use quire_node_core::faults::FaultCause;
use quire_node_util::name::CATALOG_SUFFIX;
use std::collections::{BTreeMap, BTreeSet};

/// `target` is the node that a move takes the app to.
pub(super) fn single_status(
    name: &str,
    runners: &[ReportedRunner<'_>],
    nodes: &BTreeMap<u64, NodeApps>,
    target: Option<u64>,
) -> AppStatus {
    let mut claims = Vec::new();
    for (&id, node) in nodes {
        claims.extend(node.claims.iter().filter(|claim| claim.app == name).map(|claim| (id, claim)));
    }
    let connected = connected(runners);
    let mut status = status(name, runners, locate_by_claim(&claims, &connected, nodes));
    (status.single, status.service) = (true, true);
    status.moving_to = target.map(|id| id.to_string());
    if target.is_some() && matches!(status.state, AppState::Down | AppState::Starting) {
        status.state = AppState::Moving;
    }

    let active =
        connected.iter().find(|runner| runner.is_running() && status.node == Some(runner.id.to_string()));
    let active = active.map(|runner| runner.report);
    for runner in connected.iter().filter(|runner| !runner.is_running()) {
        if let Some(problem) = mismatch(runner, active, &connected) {
            status.faults.push(runner.on_node(AppFault::of_runner(FaultCause::CommandMismatch, &problem)));
        }
        if let Some(active) = active {
            let mut hints = differences::between(active, runner.report);
            // The release that runs during a move may yet fail, so no standby should follow it.
            hints.retain(|hint| target.is_none() || hint.cause != FaultCause::ReleaseDiffers);
            status.faults.extend(hints.into_iter().map(|hint| runner.on_node(hint)));
        }
    }
    status.faults.dedup();

    let data = active.map(|runner| runner.data.clone()).unwrap_or_default();
    let mut ids = BTreeSet::from_iter(connected.iter().map(|runner| runner.id));
    ids.extend(claims.iter().map(|(id, _)| *id));
    for id in ids {
        if status.node != Some(id.to_string()) {
            add_standby(&mut status, id, &connected, &data);
        }
    }
    status
}

/// Where the app runs, if no report says so: its node doesn't respond, or its runner is reconnecting.
/// `claims` has each one with the node that knows it.
fn locate_by_claim(
    claims: &[(u64, &ClaimReport)],
    connected: &[ReportedRunner<'_>],
    nodes: &BTreeMap<u64, NodeApps>,
) -> Option<Location> {
    for &(node, claim) in claims {
        // A report says more: `quire run` also holds the claim while the app is down between restarts.
        let has_report = connected.iter().any(|runner| runner.id == node);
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

/// Why a standby's runner isn't that of the same app.
fn mismatch(
    standby: &ReportedRunner<'_>,
    active: Option<&RunReport>,
    connected: &[ReportedRunner<'_>],
) -> Option<String> {
    if connected.iter().any(|other| are_rivals(standby, other)) {
        return Some(
            "two different commands have this name, so only one runs; name one with --single=NAME".into(),
        );
    }
    // The runner reports that itself.
    if standby.report.path_fault().is_some() {
        return None;
    }
    let active = active?;
    // The catalog doesn't follow what the app renames and deletes meanwhile.
    if has_dir(standby.report) && !has_dir(active) {
        return Some("its command has --dir, but the active one hasn't".into());
    }
    standby.report.mismatch(&active.data)
}

/// Whether two programs on one node have got the same name by default.
fn are_rivals(one: &ReportedRunner<'_>, other: &ReportedRunner<'_>) -> bool {
    one.id == other.id
        && one.report.command != other.report.command
        && !one.report.is_named
        && !other.report.is_named
}

fn has_dir(runner: &RunReport) -> bool {
    runner.data.iter().any(|name| name.ends_with(CATALOG_SUFFIX))
}

/// Lists a node as a standby, and says whether it could take over from a runner with this `data`.
fn add_standby(status: &mut AppStatus, id: u64, connected: &[ReportedRunner<'_>], data: &BTreeSet<String>) {
    status.standby.push(id.to_string());
    let own = Vec::from_iter(connected.iter().filter(|runner| runner.id == id).map(|runner| runner.report));
    if own.first().is_some_and(|runner| runner.has_failed_to_start) {
        status.failed_starts.push(id.to_string());
        status.obstacles.insert(id.to_string(), "its last start has failed".into());
        return;
    }
    if !own.iter().any(|runner| runner.is_ready_standby(data)) {
        status.obstacles.extend(own.first().map(|runner| (id.to_string(), why_not_ready(runner, data))));
        return;
    }
    status.ready.push(id.to_string());
    if own.iter().any(|runner| runner.is_untried) {
        status.untried.push(id.to_string());
    }
}

/// Explains why a runner fails [`RunReport::is_ready_standby`].
fn why_not_ready(runner: &RunReport, data: &BTreeSet<String>) -> String {
    if runner.is_silent {
        return "its `quire run` doesn't respond".into();
    }
    let activity = match runner.phase {
        Some(AppPhase::Activating | AppPhase::Preparing | AppPhase::Restarting) => {
            "it is about to start the app"
        }
        _ => "it is giving the app up",
    };
    runner.obstacle(data).unwrap_or_else(|| activity.into())
}
