//! The status of the cluster's apps: what their records expect, against what the nodes report.
//!
//! | module | what it derives |
//! |---|---|
//! | `list` | which apps there are, and where their runners are missing |
//! | `single`, `instances` | the standbys of an app with `--single`; the rows of one without |
//! | `moves` | the faults of a move |
//! | `summary` | one row's state, from its runners |
//! | `runner` | one runner's faults, exits and files |

mod instances;
mod list;
mod moves;
mod runner;
mod single;
mod summary;
#[cfg(test)]
mod tests;

pub use list::statuses;

use crate::revert::AppRevert;
use crate::{ExitRecord, FilesReport, Unreplicated};
use quire_node_core::faults::{FaultCause, Severity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// An app in the cluster. An app without `--single` is listed once per `quire run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppStatus {
    /// The app's name.
    pub name: String,
    /// Whether it runs on one node at a time.
    pub single: bool,
    /// Whether it is meant to keep running, unlike a one-off runner.
    pub service: bool,
    /// Whether it may be down: it is recorded only for its `--restart`, and all its runners were stopped.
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
    /// With `--single`: why each of the others couldn't, by the node's id.
    pub obstacles: BTreeMap<String, String>,
    /// The standbys on which its last start has failed.
    pub failed_starts: Vec<String>,
    /// The ready ones on which no start is known to have passed.
    pub untried: Vec<String>,
    /// The nodes on which its runner is expected, but was stopped.
    pub stopped: Vec<String>,
    /// The nodes whose version differs from that of the app's runner.
    pub outdated: Vec<String>,
    /// The release that each node runs, or else would start, by the node's id.
    pub releases: BTreeMap<String, String>,
    /// The node that it is moving to.
    pub moving_to: Option<String>,
    /// The unfinished revert that keeps it stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revert: Option<AppRevert>,
    /// Failed runners, hooks and health checks, and the faults that its runners report.
    pub faults: Vec<OnNode<AppFault>>,
    /// How often it has failed in the last five minutes, up to five times per runner.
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
    /// A one-off runner has failed repeatedly in the last minutes.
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
    /// What to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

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
    /// The fault of an app that [has a backlog](crate::RunReport::is_backlogged).
    fn backlog(cause: FaultCause) -> AppFault {
        let problem =
            "it responds slowly, as it is busy with the requests that have waited for its start".into();
        let remedy = Some("Give it time; a restart would fail those requests".into());
        AppFault { cause, level: Severity::Degraded, problem, remedy }
    }

    /// A fault about which the runner's output says more.
    fn of_runner(cause: FaultCause, problem: &str) -> AppFault {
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
