//! The status of the cluster's apps: what their records expect, against what the nodes report.

use super::record::{AppRecord, AppRecords};
use super::revert::AppRevert;
use super::{
    CRASH_LOOP_FAILURES, Ending, ExitRecord, FilesReport, MAX_EXITS, NodeApps, RunReport, Unreplicated,
    elapsed,
};
use crate::{AppPhase, ExitCause, FAILURE_WINDOW, differences, released};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_util::name::CATALOG_SUFFIX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// A crash loop is over once the app has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// An app in the cluster. An app without `--single` is listed once per `quire run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppStatus {
    /// The app's name.
    pub name: String,
    /// Whether it runs on one node at a time.
    pub single: bool,
    /// Whether it is meant to keep running, unlike a one-off command.
    pub service: bool,
    /// Whether it may be down: it is recorded only for its `--restart`, and all its commands were stopped.
    pub optional: bool,
    /// The app that it is a worker or a job of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub with: Option<String>,
    /// The app's health.
    pub state: AppState,
    /// Whether it is starting, but already passes its health check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_settling: bool,
    /// The node that runs the app.
    pub node: Option<String>,
    /// When the app was started, by its node's clock; `None` if it isn't running or the time is unknown.
    pub since: Option<u64>,
    /// The other nodes on which a `quire run` stands by for the app.
    pub standby: Vec<String>,
    /// Those of them that could take over now.
    pub ready: Vec<String>,
    /// Those of them on which its last start has failed.
    pub failed_starts: Vec<String>,
    /// The ready ones on which no start is known to have passed.
    pub untried: Vec<String>,
    /// The nodes on which its command is expected, but was stopped.
    pub stopped: Vec<String>,
    /// The nodes whose version differs from that of the app's command.
    pub outdated: Vec<String>,
    /// The nodes on which its command reports no version, as that or the node is of 0.3.0 or earlier.
    pub unversioned: Vec<String>,
    /// Those of them whose command can no longer read the app's files.
    pub too_old: Vec<String>,
    /// The release that each node runs, or else would start, by the node's id.
    pub releases: BTreeMap<String, String>,
    /// The node that it is moving to.
    pub moving_to: Option<String>,
    /// The unfinished revert that keeps it stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revert: Option<AppRevert>,
    /// Failed commands, hooks and health checks, and the faults that its commands report.
    pub faults: Vec<OnNode<AppFault>>,
    /// How often it has failed in the last five minutes, up to five times per command.
    pub recent_failures: usize,
    /// The app's recent exits, newest first.
    pub exits: Vec<OnNode<ExitRecord>>,
    /// The paths that the app has changed on one machine only, by node.
    pub unreplicated: Vec<OnNode<Unreplicated>>,
    /// The state of the app's replicated files, by node. Empty without `--files`.
    pub files: Vec<OnNode<FilesReport>>,
}

/// The health of an app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AppState {
    /// The app runs on some node.
    Running,
    /// It hasn't passed its health check yet, or has run for only a moment.
    Starting,
    /// It is between two nodes.
    Moving,
    /// It fails its health check.
    Unhealthy,
    /// A one-off command has failed repeatedly in the last minutes.
    Failing,
    /// The app has failed repeatedly in the last minutes, and hasn't recovered.
    CrashLooping,
    /// The app isn't running. Also stands for states that this version doesn't know.
    #[default]
    #[serde(other)]
    Down,
}

impl AppState {
    /// The state's name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            AppState::Running => "running",
            AppState::Starting => "starting",
            AppState::Moving => "moving",
            AppState::Unhealthy => "unhealthy",
            AppState::Failing => "failing",
            AppState::CrashLooping => "crash-looping",
            AppState::Down => "down",
        }
    }
}

/// Something that has failed on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppFault {
    /// What is wrong.
    pub cause: FaultCause,
    /// How bad it is.
    pub level: Severity,
    /// What is the case, as shown to the user.
    pub problem: String,
    /// What to do. Up to 0.5.0, that is part of the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// Versions up to 0.4.0 send only the problem.
impl Default for AppFault {
    fn default() -> AppFault {
        AppFault {
            cause: FaultCause::Unknown,
            level: Severity::Degraded,
            problem: String::new(),
            remedy: None,
        }
    }
}

impl AppFault {
    /// A fault about which the command's output says more.
    fn of_command(cause: FaultCause, problem: &str) -> AppFault {
        let remedy = Some("See the output of its `quire run` there, then restart that".into());
        AppFault { cause, level: cause.severity(), problem: problem.into(), remedy }
    }
}

/// The problem, followed by its remedy.
impl fmt::Display for AppFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}. {remedy}", self.problem),
            None => f.write_str(&self.problem),
        }
    }
}

/// An item with the node that reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnNode<T> {
    /// The node's id.
    pub node: String,
    /// The item. In JSON, its keys are beside `node`.
    #[serde(flatten)]
    pub item: T,
}

/// A command, connected or departed, with its node.
#[derive(Clone, Copy)]
struct Run<'a> {
    id: u64,
    node: &'a NodeApps,
    report: &'a RunReport,
}

impl Run<'_> {
    fn on_node<T>(&self, item: T) -> OnNode<T> {
        OnNode { node: self.id.to_string(), item }
    }

    fn recent_failures(&self) -> usize {
        self.report.recent_failures(self.node.time)
    }

    /// A command of 0.3.0 or earlier may be a service.
    fn is_one_off(&self) -> bool {
        !self.report.is_service && self.report.version.is_some()
    }

    fn has_departed(&self) -> bool {
        self.report.ending.is_some()
    }

    /// The state of its files, if some command of the app has `--files`.
    fn files(&self) -> FilesReport {
        let Some(mut files) = self.report.files.clone() else {
            return FilesReport {
                problem: Some("its command has no --files".into()),
                ..FilesReport::default()
            };
        };
        // That command's own message advises another name, which would run the app twice.
        if released::is_too_old_for_files(self.report) {
            files.problem = Some("its `quire run` is too old to read the app's files".into());
        }
        for file in &mut files.skipped {
            file.is_special = released::is_special(file);
        }
        files
    }

    fn exits(&self) -> impl Iterator<Item = OnNode<ExitRecord>> {
        let exits = self.report.exits.iter();
        exits.map(|exit| self.on_node(ExitRecord { cause: released::exit_cause(exit), ..exit.clone() }))
    }

    fn faults(&self) -> Vec<AppFault> {
        let mut faults = if self.is_one_off() { Vec::new() } else { self.faults_of_service() };
        if self.has_departed() || self.report.is_silent {
            return faults;
        }
        // Nothing that a one-off command does fails the status.
        let worst = if self.is_one_off() { Severity::Warning } else { Severity::Degraded };
        for fault in &self.report.faults {
            faults.push(AppFault { level: released::level(fault).min(worst), ..fault.clone() });
        }
        faults
    }

    /// The faults that follow from the command's state, beside those that it lists itself.
    fn faults_of_service(&self) -> Vec<AppFault> {
        let RunReport { ending, is_silent, hook_error, health_error, .. } = self.report;
        match ending {
            Some(Ending::Failed) => vec![self.failure()],
            Some(_) => Vec::new(),
            None if *is_silent => {
                vec![AppFault::of_command(FaultCause::CommandSilent, "its `quire run` doesn't respond")]
            }
            None => {
                let hook = hook_error.iter().map(|why| AppFault::of_command(FaultCause::HookFailed, why));
                let health =
                    health_error.iter().map(|why| AppFault::of_command(FaultCause::AppUnhealthy, why));
                hook.chain(health).collect()
            }
        }
    }

    /// The fault of a command that has failed.
    fn failure(&self) -> AppFault {
        let mut fault = AppFault::of_command(FaultCause::CommandFailed, "its `quire run` has failed");
        let Some(exit) = self.report.exits.first() else { return fault };
        fault.problem += &format!(" ({})", exit.reason);
        if let Some(remedy) = &exit.remedy {
            fault.remedy = Some(format!("{remedy}. Then restart its `quire run`"));
        }
        fault
    }
}

/// Derives the status of each app. The result is sorted by name.
pub fn statuses(nodes: &BTreeMap<u64, NodeApps>, records: &AppRecords) -> Vec<AppStatus> {
    let runs = nodes.iter().flat_map(|(&id, node)| {
        node.runs.iter().chain(&node.departed).map(move |report| Run { id, node, report })
    });
    let is_expected =
        |run: &Run<'_>| records.get(&run.report.app).is_some_and(|it| it.nodes.contains_key(&run.id));
    let (one_offs, services): (Vec<_>, Vec<_>) = runs.partition(Run::is_one_off);
    let claimed = || nodes.values().flat_map(|node| &node.claims).map(|claim| &claim.app);
    let names: BTreeSet<&String> =
        services.iter().map(|run| &run.report.app).chain(claimed()).chain(records.keys()).collect();
    let mut all = Vec::new();
    for (name, single) in names.into_iter().flat_map(|name| [(name, true), (name, false)]) {
        let is_part = |run: &&Run<'_>| {
            run.report.app == *name
                && run.report.single == single
                && (!run.has_departed() || is_expected(run))
        };
        let runs: Vec<Run<'_>> = services.iter().filter(is_part).copied().collect();
        let declared = records.get(name).into_iter().flat_map(|record| &record.nodes);
        let mut declared = declared.filter(|(_, it)| it.has(single));
        let expected: Vec<u64> = declared.clone().map(|(id, _)| *id).collect();
        let mut rows = match single {
            false => instances(name, &runs, !expected.is_empty()),
            true if runs.is_empty() && expected.is_empty() && claimed().all(|app| app != name) => continue,
            true => vec![single_status(name, &runs, nodes, records.get(name).and_then(AppRecord::target))],
        };
        // A node that doesn't respond is reported as such.
        let is_stopped = |id: &&u64| {
            let is_accounted_for =
                |run: &Run<'_>| run.id == **id && matches!(run.report.ending, None | Some(Ending::Failed));
            let has_claim = |node: &NodeApps| single && node.claims.iter().any(|claim| claim.app == *name);
            // Commands with a default name may be different programs, such as a server and its worker.
            let is_missing = |run: &Run<'_>| {
                run.id == **id
                    && !single
                    && !run.report.is_named
                    && run.report.ending == Some(Ending::Stopped)
            };
            nodes.get(*id).is_some_and(|node| !has_claim(node)) && !runs.iter().any(is_accounted_for)
                || runs.iter().any(is_missing)
        };
        if let Some(first) = rows.first_mut() {
            first.stopped = expected.iter().filter(is_stopped).map(u64::to_string).collect();
            first.revert = records.get(name).filter(|_| single).and_then(|record| record.revert);
            first.optional = !single
                && declared.all(|(_, it)| it.is_optional)
                && runs.iter().all(|run| run.report.ending == Some(Ending::Stopped));
        }
        all.extend(rows);
    }
    excuse_workers(&mut all, &services);
    for run in one_offs {
        let status = status(&run.report.app, &[run], None);
        match status.state {
            AppState::CrashLooping => all.push(AppStatus { state: AppState::Failing, ..status }),
            // It is about to start its app, or to exit after it.
            AppState::Down => {}
            _ => all.push(status),
        }
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// A worker that waits is down only if its app runs on a node that has no such worker, or under a command of 0.4.0 or
/// earlier, which admits none.
fn excuse_workers(all: &mut [AppStatus], runs: &[Run<'_>]) {
    let admits = |app: &String| {
        runs.iter().any(|it| it.report.app == *app && it.report.since.is_some() && it.report.paths.is_some())
    };
    let running = all.iter().filter(|app| app.single && app.state == AppState::Running);
    let nodes: BTreeMap<_, _> =
        running.filter_map(|app| Some((app.name.clone(), app.node.clone()?))).collect();
    let apps: BTreeSet<_> = all.iter().filter(|app| app.single).map(|app| app.name.clone()).collect();
    for worker in all.iter_mut().filter(|it| it.state == AppState::Down && !it.standby.is_empty()) {
        let is_due = |app| {
            apps.contains(app) && nodes.get(app).is_none_or(|node| worker.ready.contains(node) && admits(app))
        };
        if worker.with.as_ref().is_some_and(is_due) {
            worker.state = AppState::Moving;
        }
    }
}

/// The status of an app with `--single`.
fn single_status(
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

/// The statuses of an app without `--single`. The first one also has the commands that have departed, and the
/// workers that wait for their app.
fn instances(name: &str, runs: &[Run<'_>], is_expected: bool) -> Vec<AppStatus> {
    let (mut started, mut idle) = (Vec::new(), Vec::new());
    let (mut standby, mut ready) = (BTreeSet::new(), BTreeSet::new());
    for &run in runs {
        if run.has_departed() {
            idle.push(run);
        } else if run.report.with.is_some() && run.report.phase == Some(AppPhase::Standby) {
            idle.push(run);
            standby.insert(run.id);
            if run.faults().iter().all(|fault| fault.level == Severity::Ok) {
                ready.insert(run.id);
            }
        } else if run.report.since.is_some() || !run.report.exits.is_empty() {
            started.push(run);
        }
        // Any other command is about to start its app, which is no outage.
    }

    let mut statuses = Vec::new();
    if is_expected || !started.is_empty() {
        let first = Vec::from_iter(started.first().copied().into_iter().chain(idle));
        statuses.push(status(name, &first, None));
    }
    for &run in started.iter().skip(1) {
        statuses.push(status(name, &[run], None));
    }
    for status in &mut statuses {
        status.service = is_expected;
        status.standby = standby.iter().map(u64::to_string).collect();
        status.ready = ready.iter().map(u64::to_string).collect();
    }
    statuses
}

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
fn status(name: &str, runs: &[Run<'_>], holder: Option<(u64, Option<u64>)>) -> AppStatus {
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

#[cfg(test)]
mod tests {
    use super::super::ClaimReport;
    use super::super::record::AppDeclaration;
    use super::*;

    const NOW: u64 = 1_000_000;

    /// A node with one `quire run`. Times are seconds ago.
    fn node(started: Option<u64>, failures: &[u64]) -> NodeApps {
        let exit = |ago: &u64| ExitRecord { time: NOW - ago * 1000, failed: true, ..ExitRecord::default() };
        let run = RunReport {
            app: "shop".into(),
            single: true,
            since: started.map(|ago| NOW - ago * 1000),
            exits: failures.iter().map(exit).collect(),
            ..RunReport::default()
        };
        NodeApps { time: NOW, runs: vec![run], ..NodeApps::default() }
    }

    fn app<const N: usize>(nodes: [NodeApps; N]) -> AppStatus {
        let [app] = statuses(&(1..).zip(nodes).collect(), &AppRecords::new()).try_into().unwrap();
        app
    }

    #[test]
    fn an_app_is_crash_looping_until_it_has_moved_or_stays_up() {
        assert_eq!(app([node(None, &[])]).state, AppState::Down);
        assert_eq!(app([node(Some(1), &[2, 3])]).state, AppState::Running);
        assert_eq!(app([node(Some(1), &[2, 3, 4])]).state, AppState::CrashLooping);
        assert_eq!(app([node(None, &[2, 3, 4])]).state, AppState::CrashLooping);
        assert_eq!(app([node(Some(60), &[62, 63, 64])]).state, AppState::Running);
        assert_eq!(app([node(Some(1), &[2, 3, 300])]).state, AppState::Running);
        assert_eq!(app([node(Some(1), &[4]), node(None, &[2, 6])]).state, AppState::CrashLooping);
        let moved = app([node(None, &[2, 3, 4]), node(Some(1), &[])]);
        assert_eq!((moved.state, moved.node.as_deref()), (AppState::Running, Some("2")));
        assert_eq!((moved.standby, moved.exits.len()), (vec!["1".to_owned()], 3));
    }

    /// Regression: an app that served again was crash-looping for a minute.
    #[test]
    fn a_pass_ends_a_series_of_failed_starts() {
        let state = |phase, cause| {
            let mut node = node(Some(4), &[5, 6, 7]);
            node.runs[0].phase = Some(phase);
            node.runs[0].exits.iter_mut().for_each(|exit| exit.cause = cause);
            app([node]).state
        };
        assert_eq!(state(AppPhase::Healthy, ExitCause::FailedStart), AppState::Running);
        assert_eq!(state(AppPhase::Starting, ExitCause::FailedStart), AppState::CrashLooping);
        assert_eq!(state(AppPhase::Healthy, ExitCause::Other), AppState::CrashLooping);
    }

    /// Regression: for five minutes after failed deploys, each move was a crash loop.
    #[test]
    fn a_move_does_not_revive_old_failures() {
        let mut left = node(None, &[2]);
        assert_eq!(app([left.clone(), node(Some(1), &[70, 80, 90])]).state, AppState::CrashLooping);
        left.runs[0].exits[0].failed = false;
        assert_eq!(app([left, node(Some(1), &[70, 80, 90])]).state, AppState::Running);
    }

    #[test]
    fn claims_locate_an_app_whose_command_or_node_is_older() {
        let claims = |holder, since| vec![ClaimReport { app: "shop".into(), holder: Some(holder), since }];
        let old_command = app([NodeApps { claims: claims(1, Some(7)), ..NodeApps::default() }]);
        assert_eq!((old_command.state, old_command.since), (AppState::Running, Some(7)));
        let old_node = app([NodeApps { claims: claims(2, None), ..node(None, &[]) }]);
        assert_eq!((old_node.state, old_node.node.as_deref()), (AppState::Running, Some("2")));
        let backoff = app([NodeApps { claims: claims(1, Some(7)), ..node(None, &[1]) }]);
        assert_eq!(backoff.state, AppState::Down);
    }

    /// A node of this version with a service, in the state that `change` gives it.
    fn service(single: bool, change: impl Fn(&mut RunReport)) -> NodeApps {
        let mut node = NodeApps { version: Some("9".into()), ..node(Some(1), &[]) };
        let run = &mut node.runs[0];
        (run.single, run.is_service, run.version) = (single, true, Some("9".into()));
        run.phase = Some(AppPhase::Healthy);
        change(run);
        if run.ending.is_some() {
            run.since = None;
            std::mem::swap(&mut node.runs, &mut node.departed);
        }
        node
    }

    fn recorded<const N: usize>(nodes: [NodeApps; N]) -> AppStatus {
        let nodes: BTreeMap<u64, NodeApps> = (1..).zip(nodes).collect();
        let declare = |node: &NodeApps| {
            node.runs.iter().chain(&node.departed).fold(Default::default(), AppDeclaration::with)
        };
        let declared = nodes.iter().map(|(id, node)| (*id, declare(node))).collect();
        let records = [("shop".into(), AppRecord { nodes: declared, ..AppRecord::default() })].into();
        let [app] = statuses(&nodes, &records).try_into().unwrap();
        app
    }

    #[test]
    fn a_recorded_app_is_missed() {
        for single in [false, true] {
            let ended = |ending| service(single, move |run| run.ending = Some(ending));
            let stopped = recorded([service(single, |_| ()), ended(Ending::Stopped)]);
            assert_eq!((stopped.state, stopped.faults), (AppState::Running, vec![]));
            assert_eq!(stopped.stopped, ["2"]);
            let failed = recorded([service(single, |_| ()), ended(Ending::Failed)]);
            assert_eq!((failed.state, failed.faults[0].node.as_str()), (AppState::Running, "2"));
            assert!(failed.stopped.is_empty());
            assert_eq!(recorded([ended(Ending::Stopped), ended(Ending::Stopped)]).state, AppState::Down);
            // `quire app remove` has deleted the record.
            assert_eq!(statuses(&[(1, ended(Ending::Failed))].into(), &AppRecords::new()), []);
        }
    }

    #[test]
    fn a_restored_app_is_down_until_a_command_of_its_kind_starts() {
        for single in [false, true] {
            let declared = |single| Some(AppDeclaration::default().with(&service(single, |_| ()).runs[0]));
            let mut record = AppRecord::default();
            record.declare(7, declared(single), |_| true);
            record = record.without_nodes();
            record.declare(1, declared(!single), |id| id == 1);
            record.declare(1, None, |id| id == 1);
            let all = statuses(&[(1, NodeApps::default())].into(), &[("shop".into(), record.clone())].into());
            assert_eq!(
                Vec::from_iter(all.iter().map(|it| (it.single, it.state))),
                [(single, AppState::Down)]
            );
            record.declare(1, declared(single), |id| id == 1);
            assert_eq!(Vec::from_iter(record.nodes.into_keys()), [1]);
        }
    }

    /// Regression: a worker on the same database hid that the server was stopped.
    #[test]
    fn each_command_with_a_default_name_is_missed() {
        let stopped = |is_named| {
            let departed =
                service(false, |run| (run.is_named, run.ending) = (is_named, Some(Ending::Stopped)));
            recorded([NodeApps { departed: departed.departed, ..service(false, |_| ()) }]).stopped.len()
        };
        assert_eq!([stopped(false), stopped(true)], [1, 0]);
    }

    /// Regression: such a standby was ready, and a second app waited for ever.
    #[test]
    fn a_standby_must_be_the_same_app() {
        let active = || service(true, |run| run.data = ["orders".into()].into());
        let standby = |command: &str, data: &str| {
            service(true, |run| {
                (run.since, run.phase) = (None, Some(AppPhase::Standby));
                (run.command, run.data) = (command.into(), [data.into()].into());
            })
        };
        let same = recorded([active(), standby("other release", "orders")]);
        assert_eq!((same.ready.len(), same.faults.len()), (1, 0));
        let lacking = recorded([active(), standby("", "other")]);
        assert!(lacking.ready.is_empty() && lacking.faults[0].item.problem.ends_with("database orders"));
        assert!(recorded([active(), standby("", "data.dir")]).faults[0].item.problem.contains("has --dir"));
        let runs = [active().runs, standby("worker", "orders").runs].concat();
        assert!(recorded([NodeApps { runs, ..active() }]).faults[0].item.problem.contains("only one runs"));
    }

    /// Regression: the worker never started, and the status was healthy.
    #[test]
    fn a_worker_is_down_beside_an_earlier_command() {
        let worker = service(false, |run| {
            (run.app, run.with) = ("shop.worker".into(), Some("shop".into()));
            (run.since, run.phase) = (None, Some(AppPhase::Standby));
        });
        let nodes = [(1, AppDeclaration::default().with(&worker.runs[0]))].into();
        let records = [("shop.worker".into(), AppRecord { nodes, ..AppRecord::default() })].into();
        for (paths, state) in [(None, AppState::Down), (Some(BTreeSet::new()), AppState::Moving)] {
            let mut node = service(true, |run| run.paths.clone_from(&paths));
            node.runs.extend(worker.runs.clone());
            assert_eq!(statuses(&[(1, node)].into(), &records)[1].state, state);
        }
    }

    /// Regression: a reason was cut at its first period, and the rest was taken for advice.
    #[test]
    fn a_failed_command_has_its_whole_reason_and_its_remedy() {
        let app = recorded([service(true, |run| {
            let exit = ExitRecord::failure(NOW, "St. Louis.db has content".into());
            run.record_exit(ExitRecord { remedy: Some("Move it".into()), ..exit });
            run.ending = Some(Ending::Failed);
        })]);
        let AppFault { problem, remedy, .. } = &app.faults[0].item;
        assert_eq!(problem, "its `quire run` has failed (St. Louis.db has content)");
        assert_eq!(remedy.as_deref(), Some("Move it. Then restart its `quire run`"));
    }

    #[test]
    fn the_words_of_released_commands_become_facts() {
        let files =
            r#"{"problem": "it belongs to a newer Quire", "skipped": [{"reason": "a pipe or a device"}]}"#;
        let app = recorded([service(true, |run| {
            (run.version, run.files) = (None, serde_json::from_str(files).ok())
        })]);
        assert_eq!(app.too_old, ["1"]);
        assert!(app.files[0].item.skipped[0].is_special);
    }

    #[test]
    fn a_running_process_is_not_enough() {
        let problems = |change: fn(&mut RunReport)| {
            Vec::from_iter(recorded([service(true, change)]).faults.into_iter().map(|it| it.item.problem))
        };
        assert_eq!(problems(|_| ()), [""; 0]);
        assert_eq!(problems(|run| run.is_silent = true), ["its `quire run` doesn't respond"]);
        assert_eq!(problems(|run| run.hook_error = Some("x".into())), ["x"]);
        let frozen = recorded([service(false, |run| run.health_error = Some("x".into()))]);
        assert_eq!((frozen.state, frozen.faults.len()), (AppState::Unhealthy, 1));
        let starting = |run: &mut RunReport| (run.has_health, run.phase) = (true, Some(AppPhase::Starting));
        assert_eq!(recorded([service(true, starting)]).state, AppState::Starting);
        assert_eq!(recorded([service(true, |run| run.version = None)]).outdated, ["1"]);
    }
}
