//! Sums up the runners of one app: its state, and what they report.

use super::runner::{ReportedRunner, connected};
use super::{AppState, AppStatus};
use crate::{
    AppPhase, CRASH_LOOP_FAILURES, ExitCause, ExitRecord, FAILURE_WINDOW, MAX_EXITS, Unreplicated, elapsed,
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

/// The status of one app. `holder` counts if none of `runners` is running it.
pub(super) fn status(name: &str, runners: &[ReportedRunner<'_>], holder: Option<Location>) -> AppStatus {
    let connected = connected(runners);
    let active = find_active(&connected);
    let location = active.map(|runner| Location { node: runner.id, since: runner.report.since }).or(holder);
    let state = match (active, holder) {
        (Some(active), _) => state_of_active(active, runners),
        (None, Some(_)) => AppState::Running,
        (None, None) if failure_streak(runners).len() >= CRASH_LOOP_FAILURES => AppState::CrashLooping,
        (None, None) => AppState::Down,
    };
    let mut status = AppStatus {
        name: name.to_owned(),
        with: runners.iter().find_map(|runner| runner.report.with.clone()),
        state,
        is_settling: state == AppState::Starting && active.is_some_and(|runner| runner.report.responds),
        node: location.map(|location| location.node.to_string()),
        since: location.and_then(|location| location.since),
        ..AppStatus::default()
    };
    for runner in runners {
        status.recent_failures += runner.recent_failures();
        status.exits.extend(runner.exits());
        status.faults.extend(runner.faults().into_iter().map(|fault| runner.on_node(fault)));
    }
    status.exits.sort_by_key(|exit| std::cmp::Reverse(exit.item.time));
    status.exits.truncate(MAX_EXITS);

    // A fault that names the added or missing flag says more than "no --files".
    let needs_files = connected.iter().any(|runner| runner.report.files.is_some())
        && connected.iter().all(|runner| runner.report.path_fault().is_none());
    for runner in &connected {
        add_connected(&mut status, runner);
        if needs_files || runner.report.files.is_some() {
            status.files.push(runner.on_node(runner.files()));
        }
    }
    status
}

/// Adds what matters only while a runner is connected.
fn add_connected(status: &mut AppStatus, runner: &ReportedRunner<'_>) {
    if runner.node.version != runner.report.version {
        status.outdated.push(runner.id.to_string());
    }
    if let Some(release) = &runner.report.release {
        status.releases.insert(runner.id.to_string(), release.clone());
    }
    if runner.report.unreplicated != Unreplicated::default() {
        status.unreplicated.push(runner.on_node(runner.report.unreplicated.clone()));
    }
}

/// The runner that runs the app, and has started it last.
fn find_active<'a, 'r>(connected: &'a [ReportedRunner<'r>]) -> Option<&'a ReportedRunner<'r>> {
    let has_lost_claim = |runner: &ReportedRunner<'_>| runner.report.single && runner.report.is_silent;
    let running = connected.iter().filter(|runner| runner.is_running() && !has_lost_claim(runner));
    running.max_by_key(|runner| runner.report.since)
}

fn state_of_active(active: &ReportedRunner<'_>, runners: &[ReportedRunner<'_>]) -> AppState {
    if failure_streak(runners).len() >= CRASH_LOOP_FAILURES && !has_recovered(active, runners) {
        return AppState::CrashLooping;
    }
    if active.report.health_error.is_some() {
        return AppState::Unhealthy;
    }
    let phase = active.report.phase;
    if phase == Some(AppPhase::Releasing) || active.report.has_health && phase == Some(AppPhase::Starting) {
        return AppState::Starting;
    }
    AppState::Running
}

/// The recent failures since the app last ran until Quire stopped it.
fn failure_streak<'a>(runners: &[ReportedRunner<'a>]) -> Vec<&'a ExitRecord> {
    let mut exits = Vec::new();
    for runner in runners {
        exits.extend(runner.report.exits.iter().map(|exit| (elapsed(exit.time, runner.node.time), exit)));
    }
    exits.sort_by_key(|(age, _)| *age);
    let streak = exits.into_iter().take_while(|(age, exit)| exit.failed && *age < FAILURE_WINDOW);
    streak.map(|(_, exit)| exit).collect()
}

/// Whether the failures of `runners` no longer say anything about the `active` one.
fn has_recovered(active: &ReportedRunner<'_>, runners: &[ReportedRunner<'_>]) -> bool {
    if active.recent_failures() == 0 {
        return true;
    }
    if active.report.since.is_some_and(|since| elapsed(since, active.node.time) >= STABLE_UPTIME) {
        return true;
    }
    // A pass ends a series of failed starts, but not one of crashes that have each followed a pass.
    let crashes =
        failure_streak(runners).into_iter().filter(|exit| exit.cause != ExitCause::FailedStart).count();
    active.report.phase.is_some_and(|phase| !phase.is_starting()) && crashes < CRASH_LOOP_FAILURES
}
