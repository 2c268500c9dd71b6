//! How the runners of a `--single` app on one machine stay within its claim.
//!
//! The *primary* is the `quire run --single` that requests the claim. A *sidecar* is a `quire run --with`. Each sends an
//! [`AppHeartbeat`] to the node whenever that changes, and at each [`HEARTBEAT_INTERVAL`]. The node only keeps the last
//! one of each connection, and derives its responses from those. Both are JSON, and unknown keys are ignored.
//!
//! - **Expiry.** A response says how long the claim lasts. A runner counts that time from when it sent its heartbeat,
//!   so it can end its processes before the claim passes on, whatever becomes of the node.
//! - **Joining.** A sidecar names the primary's claim, and starts its process only if the response to *that* heartbeat
//!   still admits it. The primary first stops admitting, and then waits for a response without sidecars. So one of the
//!   two always sees the other.

use super::AppPhase;
use crate::Whereabouts;
use crate::release::{PassedReleases, StartOrigin};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// The longest delay between a response and the next heartbeat.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The state of one runner, and what it asks of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppHeartbeat {
    /// The app's name.
    pub app: String,
    /// The claim under which the runner may have processes.
    pub claim: Option<u64>,
    /// Set by the primary.
    pub primary: Option<PrimaryState>,
    /// Asks for [`HeartbeatResponse::holder`], which takes a request to the leader.
    pub locates: bool,
    /// Asks for a response only once a quorum has the app's files.
    pub flushes: bool,
    /// Asks a standby's primary to search for stray files, until [`PrimaryState::searches`] has reached this number.
    pub wanted_searches: u64,
    /// With that: when the runner began, in nanoseconds since 1970. Files that were last changed earlier aren't its own.
    pub job_began: i64,
}

/// What other runners need to know of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrimaryState {
    /// What it is doing.
    pub phase: Option<AppPhase>,
    /// Whether the app has only just started, or hasn't passed its `--health` yet.
    #[serde(rename = "has_health")]
    pub is_unproven: bool,
    /// How often its app has exited. A restart may keep the claim, and fall between two heartbeats.
    pub exits: u64,
    /// `None` if they don't fit into a message, or aren't UTF-8.
    pub paths: Option<AppPaths>,
    /// The release that its app runs, which its workers use too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<LinkedRelease>,
    /// Twice the number of its searches for stray files; odd during one.
    pub searches: u64,
    /// The first files that the last search has found: those that were written on this standby.
    pub stray_files: Vec<String>,
}

/// A release behind a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkedRelease {
    /// The link that a deploy switches.
    pub link: String,
    /// The release's directory. The link may lead to another one by now.
    pub target: String,
    /// Whether the app has a release command. No job may then enter the next release before the app does.
    pub has_command: bool,
}

/// The flags that a sidecar takes from the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the flags")]
pub struct AppPaths {
    /// The primary's working directory, which relative paths start from.
    pub directory: PathBuf,
    /// That directory as the user has named it. Just after a deploy, it leads to another release.
    pub release: PathBuf,
    pub db: Vec<PathBuf>,
    pub dir: Option<PathBuf>,
    pub files: Vec<PathBuf>,
    pub ignore: Vec<String>,
    pub name: Option<String>,
    pub supervise: bool,
}

/// The node's response to an [`AppHeartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeartbeatResponse {
    /// For how long no other node can get the sender's claim; 0 if this node has lost it.
    pub valid_ms: u64,
    /// Whether the claim also outlasts any stall of this node, as no other node can lead.
    pub outlasts_stalls: bool,
    /// For the primary: how many sidecars name its claim.
    pub sidecars: usize,
    /// For the primary: the highest [`AppHeartbeat::wanted_searches`].
    pub wanted_searches: u64,
    /// For the primary: the earliest [`AppHeartbeat::job_began`] of the runners that want a search.
    pub job_began: i64,
    /// For other runners: the primary's last heartbeat.
    pub primary: Option<AppHeartbeat>,
    /// Who has the claim, if the leader was asked and has responded.
    pub holder: Option<Whereabouts>,
    /// That node's name, if this node knows it.
    pub holder_name: Option<String>,
    /// Whether the cluster has a record of such a `--single` app. Set with `holder`.
    pub is_recorded: bool,
    /// For a primary that prepares a start: how that has come about.
    pub origin: Option<StartOrigin>,
    /// With that: the releases that have passed.
    #[serde(skip_serializing_if = "PassedReleases::is_empty")]
    pub releases: PassedReleases,
    /// For the primary: see [`AppRecord::listeners`](crate::record::AppRecord::listeners).
    pub listeners: Option<crate::record::OwnListeners>,
    /// Why the flush has failed.
    pub flush_error: Option<String>,
}

impl AppHeartbeat {
    fn claim_if(&self, condition: impl FnOnce(AppPhase, &PrimaryState) -> bool) -> Option<u64> {
        let primary = self.primary.as_ref()?;
        let is_met = condition(primary.phase?, primary);
        self.claim.filter(|_| is_met)
    }

    /// The claim under which this primary lets a sidecar start. A worker waits for the start to pass, so that a broken
    /// release takes no work, and no task delays the failover after a failed start. A job doesn't wait, as it may be the
    /// migration that the app lacks.
    pub fn admits(&self, is_worker: bool) -> Option<u64> {
        self.claim_if(|phase, primary| {
            phase == AppPhase::Healthy || phase == AppPhase::Starting && !(is_worker && primary.is_unproven)
        })
    }

    /// The claim under which this primary lets sidecars keep running.
    pub fn running_claim(&self) -> Option<u64> {
        self.claim_if(|phase, _| phase.serves() || phase == AppPhase::Draining)
    }

    /// The claim under which the runner's descendants write. Hooks run outside it.
    pub fn inherited_claim(&self) -> Option<u64> {
        match self.primary {
            Some(_) => {
                self.claim_if(|phase, _| !matches!(phase, AppPhase::Activating | AppPhase::Deactivating))
            }
            None => self.claim,
        }
    }
}
