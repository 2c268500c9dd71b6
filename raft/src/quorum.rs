//! What counts as a majority. The voters are one group, or two in a joint configuration, and each group needs its own.

use std::collections::BTreeSet;

use crate::NodeId;

/// The size of the smallest majority of so many voters.
pub const fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// How many of the voters that `counts` accepts can fail while the rest are a majority of each group. Returns `None` if
/// they are no majority now.
pub fn spare_votes(groups: &[BTreeSet<NodeId>], counts: impl Fn(&NodeId) -> bool) -> Option<usize> {
    let mut spare = usize::MAX;
    for group in groups {
        let votes = group.iter().filter(|id| counts(id)).count();
        spare = spare.min(votes.checked_sub(majority_of(group.len()))?);
    }
    Some(spare)
}

/// Whether the voters that `counts` accepts are a majority of each group.
pub fn is_majority(groups: &[BTreeSet<NodeId>], counts: impl Fn(&NodeId) -> bool) -> bool {
    spare_votes(groups, counts).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_voters_are_no_majority() {
        assert_eq!([0, 1, 2, 3, 4, 5].map(majority_of), [1, 1, 2, 2, 3, 3]);
        let four = [BTreeSet::from([1, 2, 3, 4])];
        assert_eq!(
            [2, 3, 4, 9].map(|up| spare_votes(&four, |id| *id <= up)),
            [None, Some(0), Some(1), Some(1)]
        );
    }

    #[test]
    fn a_joint_configuration_needs_a_majority_of_both_groups() {
        let groups = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        assert!(!is_majority(&groups, |id| *id <= 3));
        assert_eq!(spare_votes(&groups, |id| *id <= 4), Some(0));
        assert_eq!(spare_votes(&groups, |_| true), Some(1));
    }
}
