//! Which release a machine starts, and which ones [have passed](PassedReleases).
//!
//! A start normally uses what is deployed. But a failed move returns to the release that it has left, as the deployed one may
//! be why it has failed. The machine *pins* that release until another one is deployed, or until the deployed one has passed elsewhere.
//! It also drops the pin if a start of it fails: the deployed release may have migrated the database, or replaced the code in place.
//!
//! If the origin's runner is restarted during a move, the app returns to the deployed release.

mod passed;

pub use passed::{PassedReleases, ReleaseDifference, ReleaseId, ReleaseTrial};

use crate::PassedStart;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Environment variables by name.
pub type AppVariables = BTreeMap<String, String>;

/// What a deploy changes. It has no `Debug`, as variables are secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRelease {
    /// Where the link leads through which the app's directory is named, if there is one.
    pub target: Option<PathBuf>,
    /// The content of the environment files.
    pub variables: AppVariables,
}

impl AppRelease {
    /// The name of its directory.
    pub fn name(&self) -> Option<String> {
        Some(self.target.as_ref()?.file_name()?.to_string_lossy().into_owned())
    }
}

/// How an app comes to be started on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StartOrigin {
    /// By a move from another node.
    Move,
    /// By a move from this node that has failed or was cancelled.
    Return,
    /// By a failover or a restart.
    #[serde(other)]
    Other,
}

/// An earlier release that starts use instead of the deployed one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PinnedRelease<R> {
    /// The release that the move has left.
    pub earlier: R,
    /// The one that it stands in for.
    pub deployed: R,
}

impl PinnedRelease<AppRelease> {
    /// Whether the pin ends once this is deployed. Other variables end only a pin of variables.
    pub fn is_superseded_by(&self, deployed: &AppRelease) -> bool {
        if self.earlier.target == self.deployed.target {
            return *deployed != self.deployed;
        }
        deployed.target != self.deployed.target
    }

    /// Whether a start on another machine ends the pin. It doesn't if that machine still has the earlier release.
    pub fn is_ended_by(&self, passed: &PassedStart) -> bool {
        passed.release == self.deployed.name() || passed.release != self.earlier.name()
    }

    /// What becomes of a worker's or a job's release: whatever it shares with the deployed one is reverted.
    pub fn apply_to(&self, own: &AppRelease) -> AppRelease {
        let (earlier, deployed, mut result) = (&self.earlier, &self.deployed, own.clone());
        if own.target == deployed.target {
            result.target.clone_from(&earlier.target);
        }
        for name in earlier.variables.keys().chain(deployed.variables.keys()) {
            if own.variables.get(name) != deployed.variables.get(name) {
                continue;
            }
            match earlier.variables.get(name) {
                Some(value) => result.variables.insert(name.clone(), value.clone()),
                None => result.variables.remove(name),
            };
        }
        result
    }
}

/// What one machine remembers of its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReleaseHistory<R> {
    started: Option<R>,
    pinned: Option<PinnedRelease<R>>,
}

impl<R: Clone + PartialEq> ReleaseHistory<R> {
    /// The history of a new runner, whose predecessor may have left a pin.
    pub fn new(pinned: Option<PinnedRelease<R>>) -> ReleaseHistory<R> {
        ReleaseHistory { started: None, pinned }
    }

    /// The pin, if there is one.
    pub fn pinned(&self) -> Option<&PinnedRelease<R>> {
        self.pinned.as_ref()
    }

    /// The release of the last start.
    pub fn started(&self) -> Option<&R> {
        self.started.as_ref()
    }

    /// Before a start: pins the last release if the app returns from a move.
    pub fn prepare(&mut self, origin: StartOrigin, deployed: &R) {
        if origin == StartOrigin::Return
            && self.pinned.is_none()
            && let Some(earlier) = &self.started
            && earlier != deployed
        {
            self.pinned = Some(PinnedRelease { earlier: earlier.clone(), deployed: deployed.clone() });
        }
    }

    /// Records a start.
    pub fn record_start(&mut self, release: R) {
        self.started = Some(release);
    }

    /// After a failed start of the pinned release: a return that is still under way must not pin it again.
    pub fn forget_start(&mut self) {
        self.started = None;
    }

    /// Lets starts use the deployed release again.
    pub fn unpin(&mut self) {
        self.pinned = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release(name: &str, variables: &[(&str, &str)]) -> AppRelease {
        let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        AppRelease { target: Some(PathBuf::from("/srv").join(name)), variables }
    }

    #[test]
    fn a_pin_outlasts_a_pass_of_the_earlier_release() {
        let ends = |deployed, passed: &str| {
            let pinned =
                PinnedRelease { earlier: release("1", &[]), deployed: release(deployed, &[("A", "b")]) };
            pinned.is_ended_by(&PassedStart { release: Some(passed.into()), had_errors: false })
        };
        assert!(!ends("2", "1"));
        assert!(ends("2", "2") && ends("2", "3"));
        assert!(ends("1", "1"), "only the variables were deployed");
    }

    /// Deploying the broken release again doesn't end the pin.
    #[test]
    fn a_pin_lasts_while_what_has_failed_is_deployed() {
        let of_link = PinnedRelease { earlier: release("1", &[]), deployed: release("2", &[]) };
        assert!(!of_link.is_superseded_by(&release("2", &[("A", "b")])));
        assert!(of_link.is_superseded_by(&release("1", &[])) && of_link.is_superseded_by(&release("3", &[])));
        let of_variables =
            PinnedRelease { earlier: release("1", &[]), deployed: release("1", &[("A", "b")]) };
        assert!(!of_variables.is_superseded_by(&release("1", &[("A", "b")])));
        assert!(of_variables.is_superseded_by(&release("1", &[("A", "c")])));
    }

    #[test]
    fn a_worker_keeps_what_is_its_own() {
        let pinned = PinnedRelease {
            earlier: release("1", &[("CHANGED", "old"), ("OWN", "old"), ("REMOVED", "old")]),
            deployed: release("2", &[("ADDED", "new"), ("CHANGED", "new"), ("OWN", "new")]),
        };
        let worker = pinned.apply_to(&release("2", &[("ADDED", "new"), ("CHANGED", "new"), ("OWN", "own")]));
        assert!(worker == release("1", &[("CHANGED", "old"), ("OWN", "own"), ("REMOVED", "old")]));
        assert_eq!(pinned.apply_to(&release("tools", &[])).name().as_deref(), Some("tools"));
    }
}
