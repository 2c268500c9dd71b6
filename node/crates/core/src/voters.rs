//! How many voters a cluster should have. The membership alone can't tell a cluster of two from one of three that is
//! replacing a member.
//!
//! | event | the number |
//! |---|---|
//! | founding, also by a restore | `--bootstrap-expect`, or 1 |
//! | a promotion | fills a vacancy, or else adds one |
//! | the removal of a member that has voted | falls by one |
//! | a lent vote, an automatic replacement | is unchanged |
//! | `quire recover` | 1 |
//!
//! The leader stores it in the setting [`VOTERS`], as JSON, before each change of the voters. Readers then apply the
//! current membership ([`IntendedVoters::follow`]). So a removal and its effect on the number are one log entry, and the
//! number also follows the changes of a leader whose version ignores the setting.

use quire_raft::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The setting's key.
pub const VOTERS: &str = "voters";

/// The intended number of voters, and the members that count towards it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntendedVoters {
    /// The number, including vacancies.
    pub count: usize,
    /// The members that vote, have lent their vote, or are being promoted.
    pub ids: BTreeSet<NodeId>,
    /// The first entry of the epoch in which it was stored. It is void in a later one.
    pub epoch: u64,
}

impl IntendedVoters {
    /// Applies a membership.
    pub fn follow(mut self, voters: &BTreeSet<NodeId>, members: &BTreeSet<NodeId>) -> IntendedVoters {
        let removed = self.ids.difference(members).count();
        self.ids = &(&self.ids & members) | voters;
        self.count = self.count.saturating_sub(removed).max(self.ids.len());
        self
    }

    /// Counts a member that is about to be promoted.
    pub fn add(&mut self, id: NodeId) {
        self.ids.insert(id);
        self.count = self.count.max(self.ids.len());
    }

    /// Makes the removal of this member leave a vacancy.
    pub fn vacate(&mut self, id: NodeId) {
        self.ids.remove(&id);
    }

    /// Whether a stopping voter may lend its vote, which leaves later commits with one copy.
    pub fn allows_lending(&self) -> bool {
        self.count == 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follow(intended: &IntendedVoters, voters: &[NodeId], members: &[NodeId]) -> IntendedVoters {
        intended.clone().follow(&voters.iter().copied().collect(), &members.iter().copied().collect())
    }

    #[test]
    fn the_number_falls_only_with_the_removal_of_a_member_that_has_voted() {
        let two = follow(&IntendedVoters::default(), &[1, 2], &[1, 2, 9]);
        for (voters, members, count, what) in [
            (&[2][..], &[1, 2][..], 2, "a lent vote"),
            (&[2], &[2, 9], 1, "a removal"),
            (&[1, 2], &[1, 2], 2, "the removal of a read replica"),
            (&[2, 9], &[1, 2, 9], 3, "a promotion while a vote is lent"),
            (&[2, 3], &[2, 3], 2, "a replacement by an earlier version"),
        ] {
            let next = follow(&two, voters, members);
            assert_eq!(next.count, count, "{what}");
            assert_eq!(follow(&next, voters, members), next, "{what}");
        }
    }

    #[test]
    fn a_replacement_leaves_a_vacancy_until_the_next_promotion() {
        let mut three = follow(&IntendedVoters::default(), &[1, 2, 3], &[1, 2, 3]);
        three.vacate(3);
        assert!(follow(&three, &[1, 2, 3], &[1, 2, 3]).ids.contains(&3), "the removal has failed");
        let mut vacant = follow(&three, &[1, 2], &[1, 2, 4]);
        assert_eq!((vacant.count, vacant.allows_lending()), (3, false));
        let counts = [4, 5].map(|id| {
            vacant.add(id);
            vacant.count
        });
        assert_eq!(counts, [3, 4]);
    }

    #[test]
    fn the_stored_form_is_read_and_written_unchanged() {
        let text = r#"{"count":3,"ids":[1,2],"epoch":4}"#;
        let stored: IntendedVoters = serde_json::from_str(text).unwrap();
        assert_eq!(stored, IntendedVoters { count: 3, ids: [1, 2].into(), epoch: 4 });
        assert_eq!(serde_json::to_string(&stored).unwrap(), text);
    }
}
