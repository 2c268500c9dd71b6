//! The setting `leader`: which nodes should lead.

use quire_raft::NodeId;
use std::collections::BTreeSet;

/// Which voters the leader transfers its leadership to. Any voter can win an election.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum LeaderPolicy {
    /// `auto`: the voter that makes nearly all commits.
    #[default]
    Auto,
    /// `manual`: the leader never transfers automatically.
    Manual,
    /// `1,2`: like `auto` among the listed nodes; any other leader hands over to one of them.
    Only(BTreeSet<NodeId>),
    /// `not:1,2`: like `Only`, for all nodes except the listed ones.
    Except(BTreeSet<NodeId>),
}

impl LeaderPolicy {
    pub(super) fn parse(value: &str) -> Option<LeaderPolicy> {
        let ids = |list: &str| -> Option<_> {
            list.split(',').map(|id| id.trim().parse().ok().filter(|id| *id > 0)).collect()
        };
        match (value, value.strip_prefix("not:")) {
            ("auto", _) => Some(LeaderPolicy::Auto),
            ("manual", _) => Some(LeaderPolicy::Manual),
            (_, Some(list)) => ids(list).map(LeaderPolicy::Except),
            (list, None) => ids(list).map(LeaderPolicy::Only),
        }
    }

    /// Whether this node may keep the leadership.
    pub(crate) fn allows(&self, node: NodeId) -> bool {
        match self {
            LeaderPolicy::Auto | LeaderPolicy::Manual => true,
            LeaderPolicy::Only(ids) => ids.contains(&node),
            LeaderPolicy::Except(ids) => !ids.contains(&node),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_pin_or_exclude_nodes() {
        let allowed = |value| [1, 2, 3].map(|node| LeaderPolicy::parse(value).unwrap().allows(node));
        assert_eq!(allowed("auto"), [true; 3]);
        assert_eq!(allowed("1, 3"), [true, false, true]);
        assert_eq!(allowed("not:1"), [false, true, true]);
        for value in ["", "0", "1,", "not:", "-1", "writer"] {
            assert!(LeaderPolicy::parse(value).is_none(), "{value:?}");
        }
    }
}
