//! The part of an app's record that keeps the app stopped while `quire app revert` changes its databases.

use super::record::AppRecord;
use serde::{Deserialize, Serialize};

/// No member has this id.
const NO_NODE: u64 = 0;
/// How many finished reverts a record keeps.
const MAX_FINISHED_REVERTS: usize = 32;
/// The reason that an app's exit has if a revert has stopped it.
pub(crate) const REVERT_REQUESTED: &str = "a revert was requested";

/// An unfinished revert. The app's holder leaves, and no node gets the claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRevert {
    /// A random number that identifies the request. A later request takes the revert over.
    pub id: u64,
    /// The entry that the app returns to.
    pub to: u64,
    /// An entry with the app's state before the revert. Until this is set, no database has changed.
    pub undo: Option<u64>,
}

/// A revert commits to one database after another, so the app's data is only partly reverted between `undo` and `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedRevert {
    /// An entry before all its commits.
    pub undo: u64,
    /// An entry after all its commits, and before the app's next one.
    pub end: u64,
    /// The time of `end`, in milliseconds since 1970.
    pub end_time: u64,
}

/// The requests of a revert, in their order. All but the first are for the leader, and return the index to wait for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum RevertStep {
    /// Sent only by 0.7.0, to each voter before it begins.
    Check,
    /// Records the revert to this entry.
    Begin(u64),
    /// Succeeds once the app has stopped, and all its transactions are decided.
    Fence,
    /// Lets the app start.
    End,
}

impl AppRecord {
    /// The only node that may get the claim, during a move. During a revert, that is none of the members.
    pub fn claimant(&self) -> Option<u64> {
        self.revert.map(|_| NO_NODE).or(self.target())
    }

    /// Lets the app start, and remembers where the revert's commits are.
    pub fn finish_revert(&mut self, end: u64, end_time: u64) {
        let undo = self.revert.take().and_then(|revert| revert.undo);
        self.finished_reverts.extend(undo.map(|undo| FinishedRevert { undo, end, end_time }));
        if self.finished_reverts.len() > MAX_FINISHED_REVERTS {
            self.finished_reverts.remove(0);
        }
    }

    /// The finished revert that this commit belongs to.
    pub fn revert_of(&self, commit: u64) -> Option<FinishedRevert> {
        self.finished_reverts.iter().copied().find(|revert| revert.undo < commit && commit < revert.end)
    }
}

impl AppRevert {
    /// The commands that let the app start again.
    pub fn remedy(&self, app: &str) -> String {
        let undo = self.undo.map_or("now".into(), |index| index.to_string());
        format!("finish it with `quire app revert {app} --at {}`, or cancel it with `--at {undo}`", self.to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record without nodes is deleted, and the next runner would start the app on a part of the revert.
    #[test]
    fn an_unfinished_revert_outlasts_the_last_command() {
        let text = r#"{"nodes":{"1":{"single":true,"data":["app"]}},"revert":{"id":9,"to":5,"undo":7}}"#;
        let mut record: AppRecord = serde_json::from_str(text).unwrap();
        record.declare(1, None, |id| id == 1);
        assert!(record.nodes.values().any(|declared| declared.single) && record.databases().contains("app"));
        assert_eq!(record.without_nodes().revert, Some(AppRevert { id: 9, to: 5, undo: Some(7) }));
    }

    #[test]
    fn the_latest_finished_reverts_are_kept() {
        let mut record = AppRecord::default();
        for undo in (10..).step_by(10).take(MAX_FINISHED_REVERTS + 1) {
            record.revert = Some(AppRevert { id: 1, to: 0, undo: Some(undo) });
            record.finish_revert(undo + 5, 0);
        }
        // A repeated request finds no revert.
        record.finish_revert(1000, 0);
        let ends = [11, 20, 21, 24, 26].map(|commit| Some(record.without_nodes().revert_of(commit)?.end));
        assert_eq!(ends, [None, None, Some(25), Some(25), None]);
    }
}
