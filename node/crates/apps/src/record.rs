//! What should run: the cluster setting `app/NAME`, whose value is an [`AppRecord`] in JSON. Only the leader writes it.
//!
//! A record changes when a runner first appears on a node, changes or retires, during a move, and when the app starts on
//! another node, with other paths, behind another server, or with another release or other variables. Other starts and failures are only in the nodes' reports.

mod moves;

pub use moves::{AppMove, AppRunners, FormerWorkers, MoveEnd, MoveKind, MoveStage, MoveTimes, WORKER_UPTIME};

use super::data::AppData;
use super::revert::{AppRevert, FinishedRevert};
use super::{AppPhase, NameCheck, RunReport};
use crate::release::{PassedReleases, ReleaseId, ReleaseTrial};
use quire_node_core::settings::{APP_KEY_PREFIX, ClusterSettings};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Stands for the nodes of the cluster that a record was restored from. No member has this id.
const FORMER_NODES: u64 = 0;

/// Records by the app's name.
pub type AppRecords = BTreeMap<String, AppRecord>;

/// An app that should run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppRecord {
    /// The nodes on which a runner is expected.
    pub nodes: BTreeMap<u64, AppDeclaration>,
    /// The unfinished revert.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revert: Option<AppRevert>,
    /// The latest finished ones, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub finished_reverts: Vec<FinishedRevert>,
    /// The current move, or else the last one.
    pub last_move: Option<AppMove>,
    /// What a `--single` app consists of, once it has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<AppData>,
    /// Those of the last start that has passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listeners: Option<OwnListeners>,
    /// The releases whose starts have passed.
    #[serde(skip_serializing_if = "PassedReleases::is_empty")]
    pub releases: PassedReleases,
    /// The longest [`RunReport::start_ms`] of the last of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_ms: Option<u64>,
}

/// Where the app's own processes listen, rather than a web server or a port forwarder in front of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnListeners {
    /// The command that does so: see [`RunReport::arguments`].
    pub arguments: String,
    /// Whether they listen at `--app-addr`. The address itself may differ between machines.
    pub app_addr: bool,
    /// The same for each target of `--forward`.
    pub forwards: Vec<bool>,
}

/// The runners that one node has under an app's name. There may be several, as names derive from databases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppDeclaration {
    /// Whether one of them has `--single`.
    pub single: bool,
    /// Whether one of them hasn't.
    pub multiple: bool,
    /// See [`RunReport::data`].
    pub data: BTreeSet<String>,
    /// See [`RunReport::command`] and [`RunReport::arguments`].
    pub commands: BTreeSet<String>,
    /// See [`RunReport::directories`].
    pub directories: BTreeSet<String>,
    /// Whether all of them have [`RunReport::is_optional`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_optional: bool,
    /// Whether one with `--single` has [`RunReport::is_named`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_named: bool,
}

impl AppRecord {
    /// The record of one app. One that this version can't read counts as missing.
    pub fn find(settings: &ClusterSettings, app: &str) -> Option<AppRecord> {
        serde_json::from_str(settings.values.get(&format!("{APP_KEY_PREFIX}{app}"))?.as_ref()?).ok()
    }

    /// All records.
    pub fn all(settings: &ClusterSettings) -> AppRecords {
        let names = settings.values.keys().filter_map(|key| key.strip_prefix(APP_KEY_PREFIX));
        names.filter_map(|app| Some((app.to_owned(), AppRecord::find(settings, app)?))).collect()
    }

    /// The record for a cluster that is restored from the archive. That expects the app, but on no particular node.
    /// Its data may be from before a migration, so all releases are untried.
    pub fn without_nodes(&self) -> AppRecord {
        let former = AppDeclaration {
            single: self.nodes.values().any(|it| it.single),
            multiple: self.nodes.values().any(|it| it.multiple),
            is_optional: self.nodes.values().all(|it| it.is_optional),
            data: self.databases(),
            ..AppDeclaration::default()
        };
        let data = self.data.as_ref().map(|it| AppData { paths: it.paths.clone(), ..AppData::default() });
        let (nodes, releases) = ([(FORMER_NODES, former)].into(), PassedReleases::default());
        AppRecord { nodes, last_move: None, data, releases, ..self.clone() }
    }

    /// The names of the app's databases of `--db`, and of its catalog of `--dir`.
    pub fn databases(&self) -> BTreeSet<String> {
        match &self.data {
            Some(data) => data.paths.iter().filter(|path| !path.ends_with('/')).cloned().collect(),
            None => self.nodes.values().flat_map(|it| it.data.iter().cloned()).collect(),
        }
    }

    /// Sets or removes a node's runners, and forgets the nodes that have left the cluster.
    pub fn declare(&mut self, node: u64, declared: Option<AppDeclaration>, is_member: impl Fn(u64) -> bool) {
        let unplaced = self.revert.map(|_| self.without_nodes().nodes);
        if let Some((former, declared)) = self.nodes.get_mut(&FORMER_NODES).zip(declared.as_ref()) {
            former.single &= !declared.single;
            former.multiple &= !declared.multiple;
        }
        self.nodes.remove(&node);
        self.nodes.extend(declared.map(|declared| (node, declared)));
        self.nodes.retain(|&id, it| is_member(id) || id == FORMER_NODES && (it.single || it.multiple));
        // An unfinished revert outlasts the app's last runner.
        if !self.nodes.values().any(|it| it.single) {
            self.nodes.extend(unplaced.unwrap_or_default());
        }
        self.data.take_if(|_| !self.nodes.values().any(|it| it.single));
    }

    /// The only node that may get the claim, during a move.
    pub fn target(&self) -> Option<u64> {
        Some(self.last_move.as_ref()?.target()?.node)
    }

    /// Whether a runner's app has passed its start as a whole. During a move, a worker may still fail it.
    pub fn has_passed_start(&self, run: &RunReport) -> bool {
        run.single && run.phase == Some(AppPhase::Healthy) && self.target().is_none()
    }

    /// Whether a runner's release has passed a start, there or elsewhere.
    pub fn has_passed_release(&self, run: &RunReport) -> bool {
        self.releases.contains(run.release_id().release.as_deref()) || self.has_passed_start(run)
    }

    /// Whether a standby gets the move that tries its release. If the holder has the same release, that start is the trial.
    pub fn admits_trial(&self, standby: &RunReport, holder: &RunReport) -> bool {
        standby.trial == Some(ReleaseTrial::Due)
            && self.claimant().is_none()
            && !self.has_passed_release(standby)
            && standby.release != holder.release
    }

    /// Records a release whose start has passed.
    pub fn record_pass(&mut self, release: &ReleaseId, start_ms: Option<u64>) {
        // A repeated start may find warm caches, which the next release won't.
        let is_repeated = self.releases.contains(release.release.as_deref());
        self.start_ms = if is_repeated { start_ms.max(self.start_ms) } else { start_ms.or(self.start_ms) };
        self.releases.record(release);
    }

    /// Takes the move to its next stage. `target` is the runner that has ended the last one.
    pub fn advance_move(&mut self, next: AppMove, target: Option<&RunReport>) {
        if let Some(run) = target.filter(|_| next.stage == MoveStage::Done && next.error.is_none()) {
            self.record_pass(&run.release_id(), run.start_ms);
        }
        self.last_move = Some(next);
    }

    /// Whether a `--single` runner of another name is that of this app, `name`, with changed flags. It must have the
    /// app's command line or one of its directories: a shared database proves nothing. Two given names are two apps.
    ///
    /// `runs_beside` means that this app's runner runs on the same node, and that one of the two has a given name: one
    /// program may run twice, in roles that its environment gives it.
    pub fn resembles(&self, name: &str, run: &RunReport, check: &NameCheck, runs_beside: bool) -> bool {
        self.nodes.values().filter(|it| it.single && !(it.is_named && run.is_named)).any(|declared| {
            let shares_data = !declared.data.is_disjoint(&run.data);
            let has_command = declared.commands.contains(&run.command);
            // Equal paths alone may be in different containers.
            let has_path = run.directories.iter().any(|path| declared.directories.contains(path));
            // A deployment may change all but the last name of a path.
            let has_label = run.directories.iter().any(|path| {
                declared.directories.iter().any(|it| Path::new(it).file_name() == Path::new(path).file_name())
            });
            let has_arguments = declared.commands.contains(&run.arguments) && !runs_beside;
            let is_renamed = match run.is_named {
                true => name == check.default_name && (has_path || has_arguments),
                // Two apps may have equal arguments in different directories, such as `npm start`.
                false => {
                    has_path
                        || has_arguments && shares_data && !check.is_linked
                        || has_command && !runs_beside && (shares_data || declared.data.is_empty())
                }
            };
            let is_redeployed = shares_data && has_label && declared.commands.contains(&run.arguments);
            has_path && has_command || is_redeployed || is_renamed
        })
    }
}

impl AppDeclaration {
    /// Adds a runner.
    pub fn with(mut self, run: &RunReport) -> AppDeclaration {
        let is_first = !self.single && !self.multiple;
        self.is_optional = run.is_optional && (is_first || self.is_optional);
        self.single |= run.single;
        self.is_named |= run.single && run.is_named;
        self.multiple |= !run.single;
        self.data.extend(run.data.iter().cloned());
        self.commands.extend([run.command.clone(), run.arguments.clone()]);
        self.directories.extend(run.directories.iter().cloned());
        self
    }

    /// Whether there is a runner with, or without, `--single`.
    pub fn has(&self, single: bool) -> bool {
        if single { self.single } else { self.multiple }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(command: &str, data: &[&str]) -> RunReport {
        let data = data.iter().map(ToString::to_string).collect();
        RunReport {
            single: true,
            command: command.into(),
            arguments: command.into(),
            data,
            ..RunReport::default()
        }
    }

    fn record(run: &RunReport) -> AppRecord {
        AppRecord { nodes: [(1, AppDeclaration::default().with(run))].into(), ..AppRecord::default() }
    }

    /// Whether `new` resembles the app `a` with the command `old`.
    fn resembles(old: &RunReport, new: &RunReport, is_linked: bool) -> bool {
        let default_name = new.data.first().cloned().unwrap_or_default();
        record(old).resembles("a", new, &NameCheck { is_linked, default_name, ..NameCheck::default() }, false)
    }

    /// The duration sets the timeout of the next release, so neither a warm start nor an earlier runner, which reports no
    /// duration, may lower it.
    #[test]
    fn only_a_new_release_shortens_the_duration_of_a_start() {
        let mut record = AppRecord::default();
        let starts = [("v1", Some(70)), ("v1", Some(5)), ("v1", Some(80)), ("v2", None), ("v3", Some(9))];
        let recorded = starts.map(|(id, start_ms)| {
            record.record_pass(&ReleaseId { release: Some(id.into()), variables: None }, start_ms);
            record.start_ms
        });
        assert_eq!(recorded, [70, 70, 80, 80, 9].map(Some));
    }

    #[test]
    fn changed_flags_are_told_from_a_second_app() {
        let shop = run("shop", &["a", "b"]);
        assert!(resembles(&shop, &run("shop", &["new", "a", "b"]), false), "an added database");
        assert!(!resembles(&shop, &run("worker", &["new", "a"]), false), "a new app that shares one");
        assert!(resembles(&shop, &run("shop", &["b"]), true), "a removed one");
        assert!(!resembles(&shop, &run("worker", &["b"]), true), "an app that has shared one before");
        assert!(!resembles(&shop, &run("shop", &["tenant"]), false), "the same program on other data");
        assert!(resembles(&run("shop", &[]), &run("shop", &["a"]), false), "the first database");
        let everywhere = RunReport { single: false, ..run("shop", &["a"]) };
        assert!(!resembles(&everywhere, &run("shop", &["new", "a"]), false));

        let named = |run| RunReport { is_named: true, ..run };
        assert!(resembles(&shop, &named(shop.clone()), true), "an added name");
        assert!(!resembles(&named(shop.clone()), &named(shop.clone()), true), "two given names");
        assert!(!resembles(&shop, &named(run("worker", &["a", "new"])), false), "a second app with a name");
        assert!(!resembles(&shop, &named(run("shop", &["b"])), true), "a second name for one program");
        let with_files = |command| RunReport { directories: vec!["/srv/up".into()], ..run(command, &[]) };
        assert!(resembles(&with_files("server-1"), &with_files("server-2"), true), "a new program");
        let elsewhere = RunReport { directories: vec!["/home/up".into()], ..run("server-2", &["a"]) };
        let server = RunReport { data: shop.data.clone(), ..with_files("server-1") };
        assert!(!resembles(&server, &named(elsewhere), true), "another directory of the same name");
        let check = NameCheck::default();
        let both = |command| named(RunReport { data: shop.data.clone(), ..with_files(command) });
        assert!(
            !record(&both("shop")).resembles("shop", &both("admin"), &check, true),
            "two containers that share a database"
        );
        assert!(record(&with_files("x")).resembles("shop", &named(with_files("x")), &check, false));
        assert!(!resembles(&with_files("blog"), &named(with_files("wiki")), true), "another container");
    }
}
