//! The phases of an app under one `quire run`.

use serde::{Deserialize, Serialize};

/// What a runner is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AppPhase {
    /// It requests the claim.
    Standby,
    /// It requests the claim only if that stays vacant.
    Deferring,
    /// `--on-active` runs.
    Activating,
    /// The release command runs.
    Releasing,
    /// The app runs, and hasn't passed a health check yet.
    Starting,
    /// The app has passed one.
    Healthy,
    /// New connections wait, while the app finishes its requests.
    Draining,
    /// The app was sent its signal to stop.
    Stopping,
    /// The app's last changes of files are stored.
    Flushing,
    /// The delay before a restart on this node.
    Restarting,
    /// `--on-standby` runs.
    Deactivating,
    /// The delay after a failure, in which another node can take the claim.
    Backoff,
    /// Before it exits, it waits for a standby to take the claim.
    HandingOver,
    /// The proxy finishes its connections.
    Closing,
    /// The runner exits.
    Ended,
    /// The node catches up, and the files are taken over. Also stands for phases that this version doesn't know.
    #[serde(other)]
    Preparing,
}

impl AppPhase {
    /// Whether the proxy connects new clients to the app on this machine.
    pub fn serves(self) -> bool {
        matches!(self, AppPhase::Starting | AppPhase::Healthy)
    }

    /// Whether a start has a process, and hasn't passed yet.
    pub fn is_starting(self) -> bool {
        matches!(self, AppPhase::Releasing | AppPhase::Starting)
    }

    /// Whether the runner would take the app over.
    pub fn stands_by(self) -> bool {
        matches!(self, AppPhase::Standby | AppPhase::Deferring | AppPhase::Backoff)
    }

    /// Whether the runner has no connection for the claim, and so must poll for the app's location.
    pub fn observes(self) -> bool {
        matches!(self, AppPhase::Deferring | AppPhase::Backoff | AppPhase::HandingOver | AppPhase::Closing)
    }
}
