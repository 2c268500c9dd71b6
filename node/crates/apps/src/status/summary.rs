//! Sums up the commands of one app: its state, and what they report.

use super::command::Run;
use super::{AppState, AppStatus};
use crate::{
    AppPhase, CRASH_LOOP_FAILURES, ExitCause, ExitRecord, FAILURE_WINDOW, MAX_EXITS, Unreplicated, elapsed,
    released,
};
use std::time::Duration;

/// A crash loop is over once the app has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// The recent failures since the app last ran until Quire stopped it.
fn failure_streak<'a>(runs: &[Run<'a>]) -> Vec<&'a ExitRecord> {
    let mut exits = Vec::new();
    for run in runs {
        exits.extend(run.report.exits.iter().map(|exit| (elapsed(exit.time, run.node.time), exit)));
    }
    exits.sort_by_key(|(age, _)| *age);
    let streak = exits.into_iter().take_while(|(age, exit)| exit.failed && *age < FAILURE_WINDOW);
    streak.map(|(_, exit)| exit).collect()
}

/// Whether the failures of `runs` no longer say anything about the `active` one.
fn has_recovered(active: &Run<'_>, runs: &[Run<'_>]) -> bool {
    if active.recent_failures() == 0 {
        return true;
    }
    if active.report.since.is_some_and(|since| elapsed(since, active.node.time) >= STABLE_UPTIME) {
        return true;
    }
    // A pass ends a series of failed starts, but not one of crashes that have each followed a pass.
    let crashes =
        failure_streak(runs).into_iter().filter(|exit| exit.cause != ExitCause::FailedStart).count();
    active.report.phase.is_some_and(|phase| phase != AppPhase::Starting) && crashes < CRASH_LOOP_FAILURES
}

/// The status of one app. `holder` gives the app's node and start time if none of `runs` is running it.
pub(super) fn status(name: &str, runs: &[Run<'_>], holder: Option<(u64, Option<u64>)>) -> AppStatus {
    let connected = || runs.iter().filter(|run| !run.has_departed());
    // A silent command loses its claim.
    let running =
        connected().filter(|run| run.report.since.is_some() && !(run.report.single && run.report.is_silent));
    let active = running.max_by_key(|run| run.report.since);
    let location = active.map(|run| (run.id, run.report.since)).or(holder);
    let failures: usize = runs.iter().map(Run::recent_failures).sum();
    let has_recovered = active.map_or(holder.is_some(), |active| has_recovered(active, runs));
    let state = match active.map(|run| run.report) {
        _ if failure_streak(runs).len() >= CRASH_LOOP_FAILURES && !has_recovered => AppState::CrashLooping,
        Some(run) if run.health_error.is_some() => AppState::Unhealthy,
        Some(run) if run.has_health && run.phase == Some(AppPhase::Starting) => AppState::Starting,
        _ if location.is_some() => AppState::Running,
        _ => AppState::Down,
    };
    let mut exits: Vec<_> = runs.iter().flat_map(Run::exits).collect();
    exits.sort_by_key(|exit| std::cmp::Reverse(exit.item.time));
    exits.truncate(MAX_EXITS);
    let faults = runs.iter().flat_map(|run| run.faults().into_iter().map(|fault| run.on_node(fault)));
    let outdated =
        connected().filter(|run| run.node.version.is_some() && run.node.version != run.report.version);
    let unreplicated = connected().filter(|run| run.report.unreplicated != Unreplicated::default());
    let unversioned = connected().filter(|run| run.report.version.is_none());
    let too_old = connected().filter(|run| released::is_too_old_for_files(run.report));
    let releases = connected().filter_map(|run| Some((run.id.to_string(), run.report.release.clone()?)));
    // A fault that names the added or missing flag says more than "no --files".
    let needs_files = connected().any(|run| run.report.files.is_some())
        && connected().all(|run| run.report.path_fault().is_none());
    let files = connected().filter(|run| needs_files || run.report.files.is_some());
    AppStatus {
        name: name.to_owned(),
        with: runs.iter().find_map(|run| run.report.with.clone()),
        state,
        is_settling: state == AppState::Starting && active.is_some_and(|run| run.report.responds),
        node: location.map(|(id, _)| id.to_string()),
        since: location.and_then(|(_, since)| since),
        outdated: outdated.map(|run| run.id.to_string()).collect(),
        unversioned: unversioned.map(|run| run.id.to_string()).collect(),
        too_old: too_old.map(|run| run.id.to_string()).collect(),
        releases: releases.collect(),
        faults: faults.collect(),
        recent_failures: failures,
        exits,
        unreplicated: unreplicated.map(|run| run.on_node(run.report.unreplicated.clone())).collect(),
        files: files.map(|run| run.on_node(run.files())).collect(),
        ..AppStatus::default()
    }
}
