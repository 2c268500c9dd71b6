//! The runners (`quire run` processes) of this node: their reports and claims ([`quire_node_apps`]).
//!
//! The last report of a runner that has departed stays until the next runner takes its place, and inherits its
//! exits. So the status sees a crash loop that a service manager drives. `DIR/apps` has those reports as a JSON array.
//! If it can't be read, the node starts without them.

pub(crate) mod claims;
pub(crate) mod jobs;
mod move_ages;
pub(crate) mod output;
mod versions;

use super::Node;
use crate::runtime::clock;
use move_ages::MoveAges;
use quire_node_apps::data::AppData;
use quire_node_apps::record::{AppDeclaration, AppRecord, AppRecords};
use quire_node_apps::responses::ResponseCounts;
use quire_node_apps::{AppStatus, ClaimReport, Ending, ExitRecord, NodeApps, RunReport, uses_database};
use quire_node_core::lease::SessionId;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use quire_node_util::name::FILES_SUFFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use versions::RunnerVersions;

/// Maximum number of runners that a node's report lists, and of departed ones. Services come first.
const MAX_LISTED: usize = 100;
/// A runner reports each second. After this long without a report it counts as frozen.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// A runner that is stopped within this time after the start of its like has been replaced by that.
const OVERLAP_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct Connected {
    report: RunReport,
    connected_at: Instant,
    reported_at: Instant,
    /// The exits of the runner that this one has replaced.
    inherited: Vec<ExitRecord>,
}

impl Connected {
    fn is_silent(&self) -> bool {
        clock::since(self.reported_at) >= SILENCE_TIMEOUT
    }

    fn full_report(&self) -> RunReport {
        let mut report = RunReport { is_silent: self.is_silent(), ..self.report.clone() };
        report.inherit(&self.inherited);
        report
    }
}

#[derive(Debug, Default)]
struct Runners {
    connected: BTreeMap<SessionId, Connected>,
    /// Oldest first.
    departed: Vec<RunReport>,
}

#[derive(Debug)]
pub(crate) struct LocalApps {
    path: PathBuf,
    runners: Mutex<Runners>,
    claims: Mutex<BTreeMap<SessionId, ClaimReport>>,
    /// By app, what its proxies on this machine have counted since the node's start. It outlasts the runners.
    responses: Mutex<BTreeMap<String, ResponseCounts>>,
    pub(crate) move_ages: MoveAges,
    pub(crate) versions: RunnerVersions,
    /// Held while the file is written.
    storing: Mutex<()>,
    /// Held while this node sends a declaration, so that they arrive in order.
    pub(crate) declaring: tokio::sync::Mutex<()>,
    /// On the leader: held from reading a record until its change is applied.
    pub(crate) writing: tokio::sync::Mutex<()>,
}

impl LocalApps {
    pub(crate) fn load(directory: &Path) -> LocalApps {
        let path = directory.join("apps");
        let departed = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let runners = Mutex::new(Runners { departed: departed.unwrap_or_default(), ..Runners::default() });
        let (claims, responses, move_ages, versions, storing, declaring, writing) = Default::default();
        LocalApps { path, runners, claims, responses, move_ages, versions, storing, declaring, writing }
    }

    /// Writes the file. Blocks.
    pub(crate) fn store(&self) -> io::Result<()> {
        let _guard = lock(&self.storing);
        let departed = serde_json::to_vec(&lock(&self.runners).departed)?;
        replace_file(&self.path, &departed)
    }

    /// Records a report. Returns whether the file must be written.
    pub(crate) fn set_runner(&self, session: SessionId, report: RunReport) -> bool {
        let Runners { connected, departed } = &mut *lock(&self.runners);
        if let Some(known) = connected.get_mut(&session) {
            (known.report, known.reported_at) = (report, clock::now());
            return false;
        }
        // A deployment may change a service's command.
        let is_like = |old: &RunReport| old.app == report.app && old.is_service == report.is_service;
        let same = departed.iter().position(|old| is_like(old) && old.command == report.command);
        let is_successor = |old: &RunReport| report.is_service && is_like(old) && old.single == report.single;
        let replaced = same.or_else(|| departed.iter().position(is_successor));
        let inherited = replaced.map(|at| departed.remove(at).exits).unwrap_or_default();
        connected.insert(
            session,
            Connected { report, connected_at: clock::now(), reported_at: clock::now(), inherited },
        );
        replaced.is_some()
    }

    /// Records the end of a runner. Returns whether the file must be written.
    pub(crate) fn depart(&self, session: SessionId) -> bool {
        let Runners { connected, departed } = &mut *lock(&self.runners);
        let Some(mut last) = connected.remove(&session).map(|it| it.full_report()) else { return false };
        let now = clock::unix_millis();
        if last.is_service && last.ending.is_none() {
            let uptime_ms = last.since.map_or(0, |since| now.saturating_sub(since));
            last.record_exit(ExitRecord { uptime_ms, ..ExitRecord::failure(now, "vanished".into()) });
            last.ending = Some(Ending::Failed);
        }
        // Nothing is missing if the same command runs on, as after a deployment that has started the new one first.
        let is_same = |it: &Connected| {
            let RunReport { app, single, is_service, arguments, .. } = &it.report;
            *is_service && (app, *single, arguments) == (&last.app, last.single, &last.arguments)
        };
        let is_successor = |(id, it): (&SessionId, &Connected)| {
            let is_new = *id > session && clock::since(it.connected_at) < OVERLAP_TIMEOUT;
            is_same(it) && (last.single || is_new && last.ending == Some(Ending::Stopped))
        };
        let is_replaced = connected.iter().any(is_successor);
        if is_replaced || !last.is_service && last.ending != Some(Ending::Failed) {
            return false;
        }
        departed.retain(|old| old.is_service || old.recent_failures(now) > 0);
        if departed.len() >= MAX_LISTED {
            departed.remove(departed.iter().position(|old| !old.is_service).unwrap_or(0));
        }
        let (since, files, unreplicated, faults) = Default::default();
        departed.push(RunReport { since, files, unreplicated, faults, ..last });
        true
    }

    /// Drops the departed runners that `is_obsolete` selects. Returns whether the file must be written.
    pub(crate) fn forget(&self, is_obsolete: impl Fn(&RunReport) -> bool) -> bool {
        let departed = &mut lock(&self.runners).departed;
        let before = departed.len();
        departed.retain(|old| !is_obsolete(old));
        departed.len() < before
    }

    /// The reports of the connected runners that `is_selected` accepts.
    pub(crate) fn connected(&self, is_selected: impl Fn(&RunReport) -> bool) -> Vec<RunReport> {
        let runners = lock(&self.runners);
        runners.connected.values().map(|it| &it.report).filter(|it| is_selected(it)).cloned().collect()
    }

    /// The apps with a service that has retired, which the leader may not know yet.
    pub(crate) fn retired(&self) -> BTreeSet<String> {
        let runners = lock(&self.runners);
        let retired = runners.departed.iter().filter(|old| old.ending == Some(Ending::Retired));
        retired.map(|old| old.app.clone()).collect()
    }

    /// What an app's record should say of this node.
    pub(crate) fn declaration(&self, app: &str) -> Option<AppDeclaration> {
        let Runners { connected, departed } = &*lock(&self.runners);
        let expected = departed.iter().filter(|old| old.ending != Some(Ending::Retired));
        let all = connected.values().map(|it| &it.report).chain(expected);
        let services = all.filter(|run| run.is_service && run.app == app);
        services
            .fold(None, |declared: Option<AppDeclaration>, run| Some(declared.unwrap_or_default().with(run)))
    }

    /// Whether all runners that could use an app's claim have stopped reporting.
    pub(crate) fn is_silent(&self, app: &str) -> bool {
        let runners = lock(&self.runners);
        let mut own =
            runners.connected.values().filter(|it| it.report.single && it.report.app == app).peekable();
        own.peek().is_some() && own.all(Connected::is_silent)
    }

    pub(crate) fn add_responses(&self, app: &str, counts: &ResponseCounts) {
        let mut totals = lock(&self.responses);
        if totals.len() < MAX_LISTED || totals.contains_key(app) {
            totals.entry(app.to_owned()).or_default().add(counts);
        }
    }

    pub(crate) fn update_claim(&self, session: SessionId, update: impl FnOnce(&mut ClaimReport)) {
        update(lock(&self.claims).entry(session).or_default());
    }

    pub(crate) fn remove_claim(&self, session: SessionId) {
        lock(&self.claims).remove(&session);
    }
}

impl Node {
    /// The record of an app, as far as this node has applied the log.
    pub fn app_record(&self, app: &str) -> Option<AppRecord> {
        AppRecord::find(&self.settings().cluster().borrow(), app)
    }

    /// The paths and the last holder in that record.
    pub(crate) fn app_data(&self, app: &str) -> Option<AppData> {
        self.app_record(app)?.data
    }

    /// The records of all apps.
    pub fn app_records(&self) -> AppRecords {
        AppRecord::all(&self.settings().cluster().borrow())
    }

    /// By app, the responses to the clients of this machine's `--listen` since the node's start.
    pub fn proxy_responses(&self) -> BTreeMap<String, ResponseCounts> {
        lock(&self.apps.responses).clone()
    }

    /// This node's runners.
    pub(crate) fn app_report(&self) -> NodeApps {
        let claims = lock(&self.apps.claims).values().take(MAX_LISTED).cloned().collect();
        let (mut runs, departed): (Vec<_>, _) = {
            let runners = lock(&self.apps.runners);
            (runners.connected.values().map(Connected::full_report).collect(), runners.departed.clone())
        };
        runs.sort_by_key(|run| (!run.single, !run.is_service));
        runs.truncate(MAX_LISTED);
        let faults = if runs.is_empty() { Vec::new() } else { self.registry().faults() };
        for run in &mut runs {
            let is_used = |name: &str| {
                uses_database(&run.data, name) || name.strip_suffix(FILES_SUFFIX) == Some(&run.app)
            };
            run.lacks_database = self.disk_fault().is_some() || faults.iter().any(|(name, _)| is_used(name));
            if let Some((paths, data)) = run.paths.as_ref().zip(self.app_data(&run.app)) {
                run.faults.extend(data.fault(self.id(), paths, &run.app, |id| self.label(id)));
            }
        }
        let version = Some(env!("CARGO_PKG_VERSION").into());
        let time = clock::unix_millis();
        let started = time.saturating_sub(clock::since(self.started_at).as_millis() as u64);
        NodeApps {
            time,
            started,
            runs,
            claims,
            departed,
            version,
            imports: Vec::new(),
            jobs: self.jobs.table(),
            moves: self.apps.move_ages.report(),
        }
    }

    /// This node's runners with `--release`.
    pub fn runners_with_release(&self) -> Vec<RunReport> {
        self.app_report().runs.into_iter().filter(|run| run.trial.is_some()).collect()
    }

    /// The status of the apps that must run on this node, which are those without `--single`.
    pub fn local_apps(&self) -> Vec<AppStatus> {
        let runs = self.apps.connected(|run| !run.single && run.with.is_none());
        let report = NodeApps { time: clock::unix_millis(), runs, ..NodeApps::default() };
        quire_node_apps::statuses(&BTreeMap::from([(self.id(), report)]), &AppRecords::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(single: bool, command: &str) -> RunReport {
        RunReport {
            app: "shop".into(),
            single,
            is_service: true,
            command: command.into(),
            arguments: command.into(),
            ..RunReport::default()
        }
    }

    /// A script of the same name doesn't erase a command's failure, and a duplicate that exits records none.
    #[test]
    fn only_its_successor_replaces_a_failed_command() {
        let dir = tempfile::tempdir().unwrap();
        let apps = LocalApps::load(dir.path());
        let has_failed = || lock(&apps.runners).departed.iter().any(|old| old.single);
        [1, 2].into_iter().for_each(|session| _ = apps.set_runner(session, service(true, "server")));
        apps.depart(2);
        assert!(!has_failed());
        apps.depart(1);
        apps.set_runner(3, service(false, "script"));
        assert!(has_failed());
        apps.set_runner(4, service(true, "new server"));
        assert!(!has_failed());
    }

    /// A deployment can start the new release before it stops the old one, and the app doesn't count as stopped then.
    #[test]
    fn a_stopped_command_is_missed_unless_its_like_runs_on() {
        for (session, arguments, is_missed) in
            [(2, "server", false), (2, "worker", true), (0, "server", true)]
        {
            let dir = tempfile::tempdir().unwrap();
            let apps = LocalApps::load(dir.path());
            apps.set_runner(1, RunReport { ending: Some(Ending::Stopped), ..service(false, "server") });
            apps.set_runner(
                session,
                RunReport { command: "new release".into(), ..service(false, arguments) },
            );
            apps.depart(1);
            assert_eq!(!lock(&apps.runners).departed.is_empty(), is_missed);
        }
    }
}
