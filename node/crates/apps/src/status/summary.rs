//! Sums up the commands of one app: its state, and what they report.

use super::command::{ReportedRun, connected};
use super::{AppState, AppStatus};
use crate::{
    AppPhase, CRASH_LOOP_FAILURES, ExitCause, ExitRecord, FAILURE_WINDOW, MAX_EXITS, Unreplicated, elapsed,
    released,
};
use std::time::Duration;

/// A crash loop is over once the app has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// Where an app runs.
#[derive(Clone, Copy)]
pub(super) struct Location {
    pub node: u64,
    /// See [`AppStatus::since`].
    pub since: Option<u64>,
}

/// The status of one app. `holder` counts if none of `runs` is running it.
pub(super) fn status(name: &str, runs: &[ReportedRun<'_>], holder: Option<Location>) -> AppStatus {
    let connected = connected(runs);
    let active = find_active(&connected);
    let location = active.map(|run| Location { node: run.id, since: run.report.since }).or(holder);
    let state = match (active, holder) {
        (Some(active), _) => state_of_active(active, runs),
        (None, Some(_)) => AppState::Running,
        (None, None) if failure_streak(runs).len() >= CRASH_LOOP_FAILURES => AppState::CrashLooping,
        (None, None) => AppState::Down,
    };
    let mut status = AppStatus {
        name: name.to_owned(),
        with: runs.iter().find_map(|run| run.report.with.clone()),
        state,
        is_settling: state == AppState::Starting && active.is_some_and(|run| run.report.responds),
        node: location.map(|location| location.node.to_string()),
        since: location.and_then(|location| location.since),
        ..AppStatus::default()
    };
    for run in runs {
        status.recent_failures += run.recent_failures();
        status.exits.extend(run.exits());
        status.faults.extend(run.faults().into_iter().map(|fault| run.on_node(fault)));
    }
    status.exits.sort_by_key(|exit| std::cmp::Reverse(exit.item.time));
    status.exits.truncate(MAX_EXITS);

    // A fault that names the added or missing flag says more than "no --files".
    let needs_files = connected.iter().any(|run| run.report.files.is_some())
        && connected.iter().all(|run| run.report.path_fault().is_none());
    for run in &connected {
        add_connected(&mut status, run);
        if needs_files || run.report.files.is_some() {
            status.files.push(run.on_node(run.files()));
        }
    }
    status
}

/// Adds what matters only while a command is connected.
fn add_connected(status: &mut AppStatus, run: &ReportedRun<'_>) {
    if run.node.version.is_some() && run.node.version != run.report.version {
        status.outdated.push(run.id.to_string());
    }
    if run.report.version.is_none() {
        status.unversioned.push(run.id.to_string());
    }
    if released::is_too_old_for_files(run.report) {
        status.too_old.push(run.id.to_string());
    }
    if let Some(release) = &run.report.release {
        status.releases.insert(run.id.to_string(), release.clone());
    }
    if run.report.unreplicated != Unreplicated::default() {
        status.unreplicated.push(run.on_node(run.report.unreplicated.clone()));
    }
}

/// The command that runs the app, and has started it last.
fn find_active<'a, 'r>(connected: &'a [ReportedRun<'r>]) -> Option<&'a ReportedRun<'r>> {
    let has_lost_claim = |run: &ReportedRun<'_>| run.report.single && run.report.is_silent;
    let running = connected.iter().filter(|run| run.is_running() && !has_lost_claim(run));
    running.max_by_key(|run| run.report.since)
}

fn state_of_active(active: &ReportedRun<'_>, runs: &[ReportedRun<'_>]) -> AppState {
    if failure_streak(runs).len() >= CRASH_LOOP_FAILURES && !has_recovered(active, runs) {
        return AppState::CrashLooping;
    }
    if active.report.health_error.is_some() {
        return AppState::Unhealthy;
    }
    if active.report.has_health && active.report.phase == Some(AppPhase::Starting) {
        return AppState::Starting;
    }
    AppState::Running
}

/// The recent failures since the app last ran until Quire stopped it.
fn failure_streak<'a>(runs: &[ReportedRun<'a>]) -> Vec<&'a ExitRecord> {
    let mut exits = Vec::new();
    for run in runs {
        exits.extend(run.report.exits.iter().map(|exit| (elapsed(exit.time, run.node.time), exit)));
    }
    exits.sort_by_key(|(age, _)| *age);
    let streak = exits.into_iter().take_while(|(age, exit)| exit.failed && *age < FAILURE_WINDOW);
    streak.map(|(_, exit)| exit).collect()
}

/// Whether the failures of `runs` no longer say anything about the `active` one.
fn has_recovered(active: &ReportedRun<'_>, runs: &[ReportedRun<'_>]) -> bool {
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
