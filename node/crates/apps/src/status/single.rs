//! The status of an app with `--single`: where it runs, and which standbys could take over.

use super::command::Run;
use super::summary::status;
use super::{AppFault, AppState, AppStatus};
use crate::{NodeApps, differences};
use quire_node_core::faults::FaultCause;
use quire_node_util::name::CATALOG_SUFFIX;
use std::collections::{BTreeMap, BTreeSet};

/// The status of an app with `--single`.
pub(super) fn single_status(
    name: &str,
    runs: &[Run<'_>],
    nodes: &BTreeMap<u64, NodeApps>,
    target: Option<u64>,
) -> AppStatus {
    let claims = nodes.iter().flat_map(|(id, node)| node.claims.iter().map(move |claim| (*id, claim)));
    let claims: Vec<_> = claims.filter(|(_, claim)| claim.app == name).collect();
    let connected = || runs.iter().filter(|run| !run.has_departed());
    // Prefer a `RunReport` to a claim: `quire run` also holds the claim while the app is down between restarts.
    let held_claims = claims.iter().filter(|(id, _)| connected().all(|run| run.id != *id));
    let held_claims = held_claims.filter_map(|(id, claim)| Some((*id, Some(claim.since?))));
    let unreported_holders =
        claims.iter().filter_map(|(_, claim)| claim.holder).filter(|id| !nodes.contains_key(id));
    let mut status = status(name, runs, held_claims.chain(unreported_holders.map(|id| (id, None))).next());
    let ids: BTreeSet<u64> = connected().map(|run| run.id).chain(claims.iter().map(|(id, _)| *id)).collect();
    let active =
        connected().find(|run| run.report.since.is_some() && status.node == Some(run.id.to_string()));
    let data = active.map(|run| run.report.data.clone()).unwrap_or_default();
    for run in connected().filter(|run| run.report.since.is_none()) {
        let is_rival = |other: &Run<'_>| {
            let has_default_name = |run: &Run<'_>| run.report.version.is_some() && !run.report.is_named;
            other.id == run.id
                && other.report.command != run.report.command
                && [run, other].into_iter().all(has_default_name)
        };
        let rivalry = "two different commands have this name, so only one runs; name one with --single=NAME";
        // The catalog doesn't follow what the app renames and deletes meanwhile.
        let has_dir = |run: &Run<'_>| run.report.data.iter().any(|name| name.ends_with(CATALOG_SUFFIX));
        let is_alone = has_dir(run) && active.is_some_and(|it| it.report.version.is_some() && !has_dir(it));
        let problem: Option<String> = match connected().any(is_rival) {
            true => Some(rivalry.into()),
            false if run.report.path_fault().is_some() => None,
            false if is_alone => Some("its command has --dir, but the active one hasn't".into()),
            false => run.report.mismatch(&data),
        };
        let cause = FaultCause::CommandMismatch;
        status.faults.extend(problem.map(|problem| run.on_node(AppFault::of_command(cause, &problem))));
        if let Some(active) = active {
            let hints = differences::between(active.report, run.report);
            status.faults.extend(hints.into_iter().map(|hint| run.on_node(hint)));
        }
    }
    status.faults.dedup();
    for id in ids.into_iter().filter(|id| status.node != Some(id.to_string())) {
        status.standby.push(id.to_string());
        let mut own = connected().filter(|run| run.id == id).peekable();
        if own.peek().is_some_and(|run| run.report.has_failed_to_start) {
            status.failed_starts.push(id.to_string());
        } else if own.peek().is_none() || own.any(|run| run.report.is_ready_standby(&data)) {
            status.ready.push(id.to_string());
            if connected().any(|run| run.id == id && run.report.is_untried) {
                status.untried.push(id.to_string());
            }
        }
    }
    if target.is_some() && matches!(status.state, AppState::Down | AppState::Starting) {
        status.state = AppState::Moving;
    }
    AppStatus { single: true, service: true, moving_to: target.map(|id| id.to_string()), ..status }
}
