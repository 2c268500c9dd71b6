//! What `quire run` and its node report to each other.
//!
//! Each `quire run` owns its [`RunReport`], and sends it to its node over the gate each second. The node shares it with
//! the other nodes, and keeps the last one of a runner that has departed. No report is in the log or on the leader, so
//! a leader change loses nothing, and a restarted node has the reports again within a second.
//!
//! All types are JSON on the wire. Unknown keys are ignored and missing ones have defaults, so versions can differ.
//! Times are milliseconds since 1970, and are only compared with times of the same machine.

use crate::AppPhase;
use crate::data::{OtherImports, PathNames, PendingImport};
use crate::jobs::JobTable;
use crate::release::ReleaseTrial;
use crate::responses::ResponseCounts;
use crate::startup::AppStartup;
use crate::status::AppFault;
use quire_node_core::faults::FaultCause;
use quire_node_core::witness::WitnessStatus;
use quire_node_util::name::CATALOG_SUFFIX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// This many failures within `FAILURE_WINDOW` count as a crash loop.
pub const CRASH_LOOP_FAILURES: usize = 3;
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(300);
/// Maximum number of exits that are kept per `quire run`, and shown per app.
pub(crate) const MAX_EXITS: usize = 5;

/// The state of one `quire run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunReport {
    /// The app's name.
    pub app: String,
    /// Whether the app runs on one node at a time.
    pub single: bool,
    /// When the app was started, if it is running.
    pub since: Option<u64>,
    /// The app's recent exits, newest first.
    pub exits: Vec<ExitRecord>,
    /// The paths that the app has changed on this machine only.
    pub unreplicated: Unreplicated,
    /// The state of the directories of `--files`.
    pub files: Option<FilesReport>,
    /// The runner's version.
    pub version: Option<String>,
    /// Whether the runner is meant to keep running, so that the app gets a record.
    pub is_service: bool,
    /// Whether it is a service only for its `--restart`, so that stopping it is no fault.
    pub is_optional: bool,
    /// Whether the app is named after its program, for lack of anything else.
    pub has_program_name: bool,
    /// Whether a flag gives the app's name.
    pub is_named: bool,
    /// A hash of the app's arguments and working directory.
    pub command: String,
    /// A hash of the arguments, without the directories of absolute paths, which a deployment may change.
    pub arguments: String,
    /// The names of the databases of `--db`, and of the catalog of `--dir`.
    pub data: BTreeSet<String>,
    /// The absolute paths of `--files`.
    pub directories: Vec<String>,
    /// All paths of a `--single` runner.
    pub paths: Option<PathNames>,
    /// While it has a new path: how many files it has in the directories of `--files` that the cluster lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_files: Option<u32>,
    /// What the runner is doing.
    pub phase: Option<AppPhase>,
    /// Whether the runner has `--health`.
    pub has_health: bool,
    /// Whether the app passes that check. Its start may last some seconds longer.
    pub responds: bool,
    /// Whether it fails that check only because it is busy with earlier requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_backlogged: bool,
    /// How long the running app has taken to become ready for requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_ms: Option<u64>,
    /// Why the app fails that check.
    pub health_error: Option<String>,
    /// Set while an app that hasn't become healthy keeps responding with this error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_error: Option<String>,
    /// The app of `--with`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub with: Option<String>,
    /// Why the last hook has failed, if that still matters.
    pub hook_error: Option<String>,
    /// Whatever else the runner knows to be broken.
    pub faults: Vec<AppFault>,
    /// Whether the app's last start under this runner has failed.
    pub has_failed_to_start: bool,
    /// Whether that start has responded with errors, even if it has passed later.
    pub had_start_errors: bool,
    /// The release that the app runs, or else would start: `--release`, or the name of the directory behind a link.
    pub release: Option<String>,
    /// The path of that directory from the link's. It is the release's id, as the name alone may be that of all releases, as in
    /// `releases/7/backend`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_path: Option<String>,
    /// Set if the release is from `--release`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trial: Option<ReleaseTrial>,
    /// Whether that is an earlier one than is deployed, as a move has failed.
    pub is_pinned: bool,
    /// A hash of the app's definition, without what properly differs between machines.
    pub definition: Option<String>,
    /// The names of the variables in its environment files, if they are known.
    pub variables: Option<BTreeSet<String>>,
    /// A digest of their values, under a key that only the cluster's machines have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variables_digest: Option<String>,
    /// Whether no start of the app is known to have passed on this machine.
    pub is_untried: bool,
    /// Once the running app has passed its start: where its own processes listen.
    pub listeners: Option<crate::record::OwnListeners>,
    /// How many starts have failed under this runner.
    pub failures: u64,
    /// The last claim whose app has ended. A node that was restarted can release it only by this number.
    pub ended_claim: Option<u64>,
    /// With `--listen`: the responses since the runner's previous report. The node adds them up, and doesn't pass them on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub responses: Option<Box<ResponseCounts>>,
    /// Set in the runner's last report.
    pub ending: Option<Ending>,
    /// Set if this isn't a report, but asks whether a runner with this name may start.
    pub name_check: Option<NameCheck>,
    /// Set if this isn't a report, but asks how far the node's runner with this name has come.
    pub asks_for_startup: bool,
    /// Set if this isn't a report, but asks what the other members are about to import of the app.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub asks_for_imports: bool,
    /// Set by the node: the runner has stopped reporting.
    pub is_silent: bool,
    /// Set by the node: it can't serve one of the app's databases.
    pub lacks_database: bool,
}

/// Why a runner has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    /// The app has finished, or was interrupted: it is no longer expected on this node.
    Retired,
    /// The runner was stopped, as by a service manager, or a server has exited with 0.
    Stopped,
    /// The app or the runner has failed, or has vanished. Also stands for reasons that this version doesn't know.
    #[serde(other)]
    Failed,
}

/// What a node needs to know to tell a new app from a known one whose name has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameCheck {
    /// Whether all the runner's databases are replicated already.
    pub is_linked: bool,
    /// The names that its other paths would give the app.
    pub other_names: Vec<String>,
    /// The name that the app would have if no flag gave one.
    pub default_name: String,
}

/// A node, relative to the one that asks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Whereabouts {
    /// No node.
    #[default]
    Nowhere,
    /// The one that asks.
    Here,
    /// Another one.
    Elsewhere,
}

impl Whereabouts {
    /// How `node` relates to `asker`.
    pub fn of(node: Option<u64>, asker: u64) -> Whereabouts {
        node.map_or(Whereabouts::Nowhere, |id| {
            if id == asker { Whereabouts::Here } else { Whereabouts::Elsewhere }
        })
    }
}

/// The leader's view of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// Who has the claim.
    pub holder: Whereabouts,
    /// The holder's address of `--listen`, or empty.
    pub address: String,
    /// Where a move takes the app.
    pub target: Whereabouts,
    /// Whether a node other than the last holder requests the claim.
    pub has_standby: bool,
    /// Whether a long transaction holds one of the app's databases.
    pub is_blocked: bool,
    /// Whether the leader is new, and grants no claim yet.
    pub is_early: bool,
    /// The holder's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder_id: Option<u64>,
    /// Whether another node without a known fault requests the claim.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ready_standby: bool,
    /// Whether a move is under way that hasn't failed, and so isn't going back.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_moving_out: bool,
    /// Whether a revert keeps the app stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reverting: bool,
    /// The process whose transaction has been open for too long, if it is on the node that asks; 0 if that is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdue_writer: Option<u32>,
    /// Set by the runner's own node: why that hands the app over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<ExitCause>,
    /// Set by the runner's own node, if the runner has a pin or a failed start: how the app has passed on the holder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passed: Option<PassedStart>,
}

/// A start of a deployed release that has passed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassedStart {
    /// See [`RunReport::release`].
    pub release: Option<String>,
    /// See [`RunReport::had_start_errors`].
    pub had_errors: bool,
}

/// A `--single` runner on the same node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NeighborApp {
    /// The app's name.
    pub app: String,
    /// Whether it runs the app, or is about to.
    pub is_active: bool,
    /// See [`RunReport::data`].
    pub data: BTreeSet<String>,
    /// See [`RunReport::directories`].
    pub directories: Vec<String>,
}

/// The state of an app's replicated files on one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FilesReport {
    /// Why a standby can't take over now, or why the active machine can't store its changes.
    pub problem: Option<String>,
    /// On the active machine, the first files that aren't replicated.
    pub skipped: Vec<SkippedFile>,
    /// How many further files are known to be skipped.
    pub more_skipped: usize,
    /// The directories that hold local differences which were set aside.
    pub set_aside: Vec<String>,
    /// A directory that another machine has imported first, and where its own content was set aside.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_import: Option<(String, String)>,
    /// On the active machine, the files whose changes have taken the most time to store lately.
    pub costly: Vec<CostlyFile>,
    /// On the active machine of an app that began with version 0.3.0, the first `*.lock` and `*.pid` that stay there.
    pub excluded: Vec<String>,
    /// The first replicated `*.lock` and `*.pid` that the app found at its last start on this machine.
    pub lock_files: Vec<String>,
    /// On the active machine, the first files whose changes may be stored only after the commit that follows them.
    pub unverified: Vec<UnverifiedFile>,
}

/// A file or directory of `--files` that is replicated, but whose stored content isn't known to be current.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnverifiedFile {
    /// Its absolute path.
    pub path: String,
    /// Which of its changes may be stored late, as shown to the user.
    pub reason: String,
}

/// A file below a directory of `--files` that isn't replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SkippedFile {
    /// Its absolute path.
    pub path: String,
    /// Why it is skipped, as shown to the user.
    pub reason: String,
    /// Whether it is stored after all, but may be damaged after a failover.
    pub is_stored: bool,
    /// Whether it has no content to lose, like a pipe.
    pub is_special: bool,
}

/// A file below a directory of `--files` whose changes slow the app down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CostlyFile {
    /// The pattern of `--ignore` that matches it: its absolute path.
    pub pattern: String,
    /// The share of the time that was spent storing it.
    pub percent: u8,
}

/// One exit of an app's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExitRecord {
    /// When the process exited, in milliseconds since 1970.
    pub time: u64,
    /// How long the process had run, in milliseconds.
    pub uptime_ms: u64,
    /// Whether the app failed. False if Quire stopped the app to move it, or because its claim was lost.
    pub failed: bool,
    /// Why the process exited.
    pub cause: ExitCause,
    /// The same, as shown to the user.
    pub reason: String,
    /// What to do about it, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// Why an app's process has exited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExitCause {
    /// It has failed before it was healthy.
    FailedStart,
    /// A revert has stopped it.
    Revert,
    /// Its node has handed it over before a stop.
    NodeStopping,
    /// Its node has handed it over for lack of space.
    DiskFull,
    /// Any other cause.
    #[default]
    #[serde(other)]
    Other,
}

impl ExitRecord {
    /// A failure at this time.
    pub fn failure(time: u64, reason: String) -> ExitRecord {
        ExitRecord { time, failed: true, reason, ..ExitRecord::default() }
    }
}

/// Paths that an app has changed, and that exist on its machine only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unreplicated {
    /// SQLite databases that Quire doesn't replicate.
    pub databases: Vec<String>,
    /// Other changed files. A path that ends in `/` stands for files below that directory.
    pub files: Vec<String>,
    /// Whether paths were omitted from either list.
    pub truncated: bool,
}

/// A claim as its node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimReport {
    /// The app's name.
    pub app: String,
    /// The node that holds the claim, according to the leader's last response.
    pub holder: Option<u64>,
    /// When this node acquired the claim, if it holds it.
    pub since: Option<u64>,
}

/// The apps of one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeApps {
    /// The current time by the node's clock.
    pub time: u64,
    /// When the node was started.
    pub started: u64,
    /// The latest report of each connected `quire run`.
    pub runs: Vec<RunReport>,
    /// The claims that the node holds or has requested.
    pub claims: Vec<ClaimReport>,
    /// The last reports of runners that have ended, until they are started again.
    pub departed: Vec<RunReport>,
    /// The node's version.
    pub version: Option<String>,
    /// In a response to another node: the imports that its runners have announced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<PendingImport>,
    /// What the node knows of the cluster's jobs.
    #[serde(skip_serializing_if = "JobTable::is_empty")]
    pub jobs: JobTable,
    /// By app, the move that is under way.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moves: BTreeMap<String, MoveAge>,
}

/// How long a node has known of a move. Unlike a time in the app's record, that needs no clocks to agree.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MoveAge {
    /// See [`AppMove::id`](crate::record::AppMove::id).
    pub id: u64,
    /// It includes the moves that this one has replaced before the app had arrived.
    pub age_ms: u64,
}

/// A node's response to a [`RunReport`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSummary {
    /// The node's version. One of 0.7.0 doesn't say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The console's URL.
    pub console: String,
    /// Whether HTTP requires a user.
    pub auth: bool,
    /// Whether the setting `local-auth` is in effect.
    pub local_auth: bool,
    /// The number of voters, including this node if it is waiting to become one.
    pub voters: usize,
    /// The number of members that don't vote.
    pub replicas: usize,
    /// Whether the cluster has an archive.
    pub archive: bool,
    /// Whether archiving is currently failing.
    pub archive_fails: bool,
    /// Whether the setting `witness` is on, and the store wasn't refused.
    pub has_witness: bool,
    /// Secrets that authenticate connections forwarded between machines. The first key is used to sign; all keys are
    /// accepted.
    pub forwarding_keys: Vec<String>,
    /// For an app with `--single` or `--health`. `None` without a leader.
    pub placement: Option<Placement>,
    /// Whether no leader has responded to the request for that.
    pub lacks_leader: bool,
    /// The members' names, by id.
    pub names: BTreeMap<u64, String>,
    /// The node's `--single` runners.
    pub neighbors: Vec<NeighborApp>,
    /// See [`AppRecord::has_passed_release`](crate::record::AppRecord::has_passed_release). It is always set.
    pub has_passed_release: Option<bool>,
    /// The response to a [`NameCheck`]: why the runner must not start.
    pub conflict: Option<String>,
    /// Whether the app's record has all the runner's paths; `None` if it has none.
    pub may_import: Option<bool>,
    /// The response to [`RunReport::asks_for_imports`], unless the app has a record of its paths.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub imports: Option<OtherImports>,
    /// The response to [`RunReport::asks_for_startup`], if there is such a runner.
    pub startup: Option<AppStartup>,
    /// Also in response to that: the state of the witness, which is ready only if it is so on both voters.
    pub witness: Option<WitnessStatus>,
}

/// A node's progress in catching up, before `quire run` starts an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CatchUpStatus {
    /// Whether the node has caught up.
    pub caught_up: bool,
    /// What the node is doing, as shown to the user; `None` if it only waits for a quorum.
    pub progress: Option<String>,
    /// Whether no quorum has responded yet, and the app may start without one.
    pub may_start: bool,
}

/// Whether a database is among an app's [`RunReport::data`], or in its directory.
pub fn uses_database(data: &BTreeSet<String>, database: &str) -> bool {
    let mut directories = data.iter().filter_map(|name| name.strip_suffix(CATALOG_SUFFIX));
    data.contains(database)
        || directories.any(|name| database.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

impl RunReport {
    /// Whether the runner could take its app over now, from one that has this [`RunReport::data`].
    pub fn is_ready_standby(&self, data: &BTreeSet<String>) -> bool {
        let stands_by = self.phase.map_or(self.since.is_none(), AppPhase::stands_by);
        self.single && stands_by && !self.is_silent && self.obstacle(data).is_none()
    }

    /// Why the app couldn't start here with its files and these databases.
    pub fn obstacle(&self, data: &BTreeSet<String>) -> Option<String> {
        if let Some(why) = self.files.as_ref().and_then(|files| files.problem.as_ref()) {
            return Some(format!("its files aren't ready: {why}"));
        }
        if self.lacks_database {
            return Some("it can't serve one of the app's databases".into());
        }
        if let Some(fault) = self.path_fault().or(self.fault(FaultCause::StartImpossible)) {
            return Some(fault.to_string());
        }
        self.mismatch(data)
    }

    /// The runner's fault with this cause.
    pub fn fault(&self, cause: FaultCause) -> Option<&AppFault> {
        self.faults.iter().find(|fault| fault.cause == cause)
    }

    /// Why the runner's paths aren't those of its app.
    pub(crate) fn path_fault(&self) -> Option<&AppFault> {
        self.faults.iter().find(|it| matches!(it.cause, FaultCause::PathsDiffer | FaultCause::ImportFailed))
    }

    /// Why this runner can't stand in for one with this [`RunReport::data`].
    pub fn mismatch(&self, data: &BTreeSet<String>) -> Option<String> {
        let name = data.difference(&self.data).next()?;
        Some(format!("its command has no --db or --dir for the database {name}"))
    }

    /// Appends the exits of an earlier runner.
    pub fn inherit(&mut self, exits: &[ExitRecord]) {
        let missing: Vec<_> = exits.iter().filter(|exit| !self.exits.contains(exit)).cloned().collect();
        self.exits.extend(missing);
        self.exits.truncate(MAX_EXITS);
    }

    /// Adds an exit as the newest one, and drops the oldest beyond the limit.
    pub fn record_exit(&mut self, exit: ExitRecord) {
        self.failures += u64::from(exit.failed);
        self.exits.insert(0, exit);
        self.exits.truncate(MAX_EXITS);
    }

    /// The number of failures within `FAILURE_WINDOW` before `now`.
    pub fn recent_failures(&self, now: u64) -> usize {
        self.exits.iter().filter(|exit| exit.failed && elapsed(exit.time, now) < FAILURE_WINDOW).count()
    }
}

pub(crate) fn elapsed(since: u64, now: u64) -> Duration {
    Duration::from_millis(now.saturating_sub(since))
}

/// Escapes control characters, so that a name can't add lines or send commands to a terminal.
pub fn printable(text: &str) -> String {
    let escape = |c: char| match c {
        // The characters in these ranges change the direction of text, or break lines.
        '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => c.escape_unicode().to_string(),
        _ if c.is_control() => c.escape_debug().to_string(),
        _ => c.to_string(),
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("a\n\x1b[2J\u{202e}ü's"), "a\\n\\u{1b}[2J\\u{202e}ü's");
    }
}
