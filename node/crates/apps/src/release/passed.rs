//! What a cluster knows of an app's releases.
//!
//! A release's *id* is its `--release`, or else the path of its directory. The app's record has the ids that have recently passed a
//! start, and any other release is *untried*. That decides:
//!
//! - whether the release command runs before a start;
//! - which standby a failover prefers;
//! - whether a runner with `--release` asks for a move to itself, and whether its probes pass ([`ReleaseTrial`]).

use super::StartOrigin;
use crate::{AppPhase, RunReport};
use serde::{Deserialize, Serialize};

/// How many ids are kept. A machine that returns with an older release moves the app to that.
const MAX_IDS: usize = 50;

/// What a runner starts, as far as other machines may know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseId {
    /// See [`RunReport::release_path`].
    pub release: Option<String>,
    /// See [`RunReport::variables_digest`].
    pub variables: Option<String>,
}

/// The releases that have passed a start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct PassedReleases {
    /// In the order of their last pass, the latest last.
    ids: Vec<String>,
    /// The digest of the last pass's variables.
    variables: Option<String>,
}

/// How a standby differs from the last start that has passed. A later variant is a greater risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReleaseDifference {
    /// It has other variables.
    Variables,
    /// It has another release that has passed.
    Release,
    /// It has an untried release.
    #[serde(other)]
    Untried,
}

/// How far a runner with `--release` is with that release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReleaseTrial {
    /// The runner asks for a move to itself.
    Due,
    /// The release has passed, here or elsewhere.
    Passed,
    /// The runner has had its turn, and never asks again. Also stands for states that this version doesn't know.
    #[serde(other)]
    Begun,
}

impl PassedReleases {
    /// Whether nothing is known.
    pub fn is_empty(&self) -> bool {
        *self == PassedReleases::default()
    }

    /// A release without an id is always untried.
    pub fn contains(&self, release: Option<&str>) -> bool {
        self.ids.iter().any(|id| Some(id.as_str()) == release)
    }

    /// Whether recording this would change nothing.
    pub fn is_last(&self, passed: &ReleaseId) -> bool {
        self.variables == passed.variables
            && passed.release.as_deref().is_none_or(|id| self.last() == Some(id))
    }

    /// Records a start that has passed.
    pub fn record(&mut self, passed: &ReleaseId) {
        self.variables.clone_from(&passed.variables);
        let Some(release) = &passed.release else { return };
        self.ids.retain(|id| id != release);
        self.ids.push(release.clone());
        self.ids.drain(..self.ids.len().saturating_sub(MAX_IDS));
    }

    /// Whether a start of this release needs the release command. A move always does, as an id may stay while the code changes:
    /// a deploy may update a directory in place, or reuse `blue` and `green`.
    pub fn needs_command(&self, release: Option<&str>, origin: StartOrigin) -> bool {
        origin == StartOrigin::Move || !self.contains(release)
    }

    /// What isn't known doesn't differ.
    pub fn difference(&self, standby: &ReleaseId) -> Option<ReleaseDifference> {
        if let (Some(last), Some(own)) = (self.last(), standby.release.as_deref())
            && last != own
        {
            let has_passed = self.contains(Some(own));
            return Some(if has_passed { ReleaseDifference::Release } else { ReleaseDifference::Untried });
        }
        let (last, own) = (self.variables.as_ref()?, standby.variables.as_ref()?);
        (last != own).then_some(ReleaseDifference::Variables)
    }

    fn last(&self) -> Option<&str> {
        self.ids.last().map(String::as_str)
    }
}

impl RunReport {
    /// What the app runs, or else would start.
    pub fn release_id(&self) -> ReleaseId {
        let release = self.release_path.clone().or(self.release.clone());
        ReleaseId { release, variables: self.variables_digest.clone() }
    }

    /// Why `/readyz?app` fails for a runner with `--release`. It passes if the release has, and the app runs here or could.
    pub fn why_unready(&self) -> Option<String> {
        if self.has_failed_to_start {
            return Some("has failed to start here".into());
        }
        if self.trial != Some(ReleaseTrial::Passed) {
            return Some("has a release that hasn't passed a start".into());
        }
        if self.is_silent {
            return Some("has a `quire run` that doesn't respond".into());
        }
        if self.health_error.is_some() {
            return Some("is unhealthy".into());
        }
        match self.phase {
            Some(AppPhase::Healthy) => None,
            Some(phase) if phase.stands_by() => {
                self.obstacle(&self.data).map(|why| format!("can't take over: {why}"))
            }
            _ => Some("is starting or stopping".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(release: &str, variables: &str) -> ReleaseId {
        ReleaseId { release: Some(release.into()), variables: Some(variables.into()) }
    }

    fn passed(releases: &[&str]) -> PassedReleases {
        let mut passed = PassedReleases::default();
        releases.iter().for_each(|release| passed.record(&id(release, "a")));
        passed
    }

    #[test]
    fn the_command_runs_in_a_move_and_for_an_untried_release() {
        let passed = passed(&["green", "blue", "green"]);
        let needs = |release| {
            [StartOrigin::Move, StartOrigin::Return, StartOrigin::Other]
                .map(|origin| passed.needs_command(release, origin))
        };
        assert_eq!([needs(Some("green")), needs(Some("blue"))], [[true, false, false]; 2]);
        assert_eq!([needs(Some("new")), needs(None)], [[true; 3]; 2]);
    }

    #[test]
    fn a_standby_differs_by_its_greatest_risk() {
        use ReleaseDifference::{Release, Untried, Variables};
        let standbys = [id("2", "a"), id("2", "b"), id("1", "a"), id("3", "b"), ReleaseId::default()];
        let found = standbys.map(|standby| passed(&["1", "2"]).difference(&standby));
        assert_eq!(found, [None, Some(Variables), Some(Release), Some(Untried), None]);
        assert_eq!(PassedReleases::default().difference(&id("1", "a")), None);
    }

    #[test]
    fn the_oldest_ids_are_forgotten() {
        let mut passed = passed(&["first", "second"]);
        (1..MAX_IDS).for_each(|n| passed.record(&id(&n.to_string(), "a")));
        assert!(!passed.contains(Some("first")) && passed.contains(Some("second")));
    }
}
