//! What `quire run` and its node report to each other, and the status of the cluster's apps, derived from those
//! reports.
//!
//! Each `quire run` owns its [`RunReport`], and sends it to its node over the gate. The node keeps the report for as
//! long as the connection lasts, and shares it with the other nodes. Nothing is in the log or on the leader, so a
//! leader change loses nothing, and a restarted node has the reports again within a second.
//!
//! All types are JSON on the wire. Unknown keys are ignored and missing ones have defaults, so versions can differ.
//! Times are milliseconds since 1970, and are only compared with times of the same machine.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// This many failures within `FAILURE_WINDOW` count as a crash loop.
pub const CRASH_LOOP_FAILURES: usize = 3;
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(300);
/// A crash loop is over once the app has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);
/// Maximum number of exits that are kept per `quire run`, and shown per app.
const MAX_EXITS: usize = 5;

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
    /// On the active machine, the files whose changes have taken the most time to store lately.
    pub costly: Vec<CostlyFile>,
}

/// A file below a directory of `--files` that isn't replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SkippedFile {
    /// Its absolute path.
    pub path: String,
    /// Why it is skipped, as shown to the user.
    pub reason: String,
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
    /// Whether the app failed. False if Quire stopped the app because its claim was lost.
    pub failed: bool,
    /// Why the process exited, as shown to the user.
    pub reason: String,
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

/// A claim as its node sees it. It shows where an app runs if its `quire run` or node is too old to send a
/// [`RunReport`].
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
    /// The latest report of each connected `quire run`.
    pub runs: Vec<RunReport>,
    /// The claims that the node holds or has requested.
    pub claims: Vec<ClaimReport>,
}

/// A node's response to a [`RunReport`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSummary {
    /// The console's URL.
    pub console: String,
    /// Whether HTTP requires a user.
    pub auth: bool,
    /// The number of voters, including this node if it is waiting to become one.
    pub voters: usize,
    /// The number of members that don't vote.
    pub replicas: usize,
    /// Whether the cluster has an archive.
    pub archive: bool,
    /// Whether archiving is currently failing.
    pub archive_fails: bool,
    /// Secrets that authenticate connections forwarded between machines. The first key is used to sign; all keys are
    /// accepted.
    pub forwarding_keys: Vec<String>,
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

/// An app in the cluster. An app without `--single` is listed once per `quire run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppStatus {
    /// The app's name.
    pub name: String,
    pub(crate) single: bool,
    /// The app's health.
    pub state: AppState,
    /// The node that runs the app.
    pub node: Option<String>,
    /// When the app was started, by its node's clock; `None` if it isn't running or the time is unknown.
    pub since: Option<u64>,
    /// The other nodes on which a `quire run` stands by for the app.
    pub standby: Vec<String>,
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
    /// The app has failed repeatedly in the last minutes, and hasn't recovered.
    CrashLooping,
    /// The app isn't running. Also stands for states that this version doesn't know.
    #[default]
    #[serde(other)]
    Down,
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

impl RunReport {
    /// Adds an exit as the newest one, and drops the oldest beyond the limit.
    pub fn record_exit(&mut self, exit: ExitRecord) {
        self.exits.insert(0, exit);
        self.exits.truncate(MAX_EXITS);
    }

    /// The number of failures within `FAILURE_WINDOW` before `now`.
    pub fn recent_failures(&self, now: u64) -> usize {
        self.exits.iter().filter(|exit| exit.failed && elapsed(exit.time, now) < FAILURE_WINDOW).count()
    }
}

fn elapsed(since: u64, now: u64) -> Duration {
    Duration::from_millis(now.saturating_sub(since))
}

/// A node's id, its current time, and the report of one of its `quire run` processes.
type Run<'a> = (u64, u64, &'a RunReport);

/// Derives the status of each app from the nodes' reports. The result is sorted by name.
pub fn statuses(nodes: &BTreeMap<u64, NodeApps>) -> Vec<AppStatus> {
    let runs = || nodes.iter().flat_map(|(id, node)| node.runs.iter().map(|run| (*id, node.time, run)));
    let claims = || nodes.iter().flat_map(|(id, node)| node.claims.iter().map(|claim| (*id, claim)));
    let singles = runs().filter(|(.., run)| run.single).map(|(.., run)| &run.app);
    let singles: BTreeSet<&String> = singles.chain(claims().map(|(_, claim)| &claim.app)).collect();
    let single = |name: &String| {
        let runs: Vec<Run<'_>> = runs().filter(|(.., run)| run.single && run.app == *name).collect();
        let claims = || claims().filter(|(_, claim)| claim.app == *name);
        // Prefer a `RunReport` to a claim: `quire run` also holds the claim while the app is down between restarts.
        let held_claims = claims().filter(|(id, _)| runs.iter().all(|(other, ..)| other != id));
        let held_claims = held_claims.filter_map(|(id, claim)| Some((id, Some(claim.since?))));
        let unreported_holders =
            claims().filter_map(|(_, claim)| claim.holder).filter(|id| !nodes.contains_key(id));
        let holder = held_claims.chain(unreported_holders.map(|id| (id, None))).next();
        let mut status = status(name, &runs, holder);
        let ids: BTreeSet<u64> = runs.iter().map(|(id, ..)| *id).chain(claims().map(|(id, _)| id)).collect();
        let ids = ids.iter().map(u64::to_string);
        status.standby = ids.filter(|id| status.node.as_ref() != Some(id)).collect();
        AppStatus { single: true, ..status }
    };
    // Skip a `quire run` that is about to start its app, or to exit after it: that is not an outage.
    let multi_instance =
        runs().filter(|(.., run)| !run.single && (run.since.is_some() || !run.exits.is_empty()));
    let multi_instance = multi_instance.map(|run| status(&run.2.app, &[run], None));
    let mut all: Vec<AppStatus> = singles.into_iter().map(single).chain(multi_instance).collect();
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

/// The status of one app. `holder` gives the app's node and start time if none of `runs` is running it.
fn status(name: &str, runs: &[Run<'_>], holder: Option<(u64, Option<u64>)>) -> AppStatus {
    let active = runs.iter().filter(|(.., run)| run.since.is_some()).max_by_key(|(.., run)| run.since);
    let location = active.map(|(id, _, run)| (*id, run.since)).or(holder);
    let failures: usize = runs.iter().map(|(_, now, run)| run.recent_failures(*now)).sum();
    // An app that has moved to a machine where it hasn't failed has recovered.
    let has_recovered = active.map_or(holder.is_some(), |(_, now, run)| {
        run.recent_failures(*now) == 0 || run.since.is_some_and(|since| elapsed(since, *now) >= STABLE_UPTIME)
    });
    let state = match location {
        _ if failures >= CRASH_LOOP_FAILURES && !has_recovered => AppState::CrashLooping,
        Some(_) => AppState::Running,
        None => AppState::Down,
    };
    let mut exits = Vec::new();
    let mut unreplicated = Vec::new();
    for (id, _, run) in runs {
        exits.extend(run.exits.iter().map(|exit| OnNode { node: id.to_string(), item: exit.clone() }));
        if run.unreplicated != Unreplicated::default() {
            unreplicated.push(OnNode { node: id.to_string(), item: run.unreplicated.clone() });
        }
    }
    let lacks_flag =
        || FilesReport { problem: Some("its command has no --files".into()), ..FilesReport::default() };
    let has_files = runs.iter().any(|(.., run)| run.files.is_some());
    let files = runs.iter().filter(|_| has_files).map(|(id, _, run)| OnNode {
        node: id.to_string(),
        item: run.files.clone().unwrap_or_else(lacks_flag),
    });
    exits.sort_by_key(|exit| std::cmp::Reverse(exit.item.time));
    exits.truncate(MAX_EXITS);
    AppStatus {
        name: name.to_owned(),
        state,
        node: location.map(|(id, _)| id.to_string()),
        since: location.and_then(|(_, since)| since),
        exits,
        unreplicated,
        files: files.collect(),
        ..AppStatus::default()
    }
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
        NodeApps { time: NOW, runs: vec![run], claims: Vec::new() }
    }

    fn app<const N: usize>(nodes: [NodeApps; N]) -> AppStatus {
        let [app] = statuses(&(1..).zip(nodes).collect()).try_into().unwrap();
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

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("a\n\x1b[2J\u{202e}ü's"), "a\\n\\u{1b}[2J\\u{202e}ü's");
    }
}
