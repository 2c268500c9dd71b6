//! Rare states of a node's replica of a database, and which of them occurred together. Most replication bugs need two
//! such states at once, so a long run must cover every pair that can occur.

use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// The log has parts of a large transaction that is neither committed nor void.
    OpenLargeTxn,
    /// An app on the node waits for the outcome of its commit.
    Committing,
    /// An app on the node is stalled within a transaction.
    StalledApp,
    /// An app on the node waits for a linearizable read.
    FreshRead,
    /// The node leads.
    Leader,
    /// The node knows no leader.
    Election,
    /// The node reads its log again after a start.
    Replaying,
    /// The node receives a Raft snapshot.
    Snapshot,
    /// The replica receives its state from another node.
    Transfer,
    Fenced,
    /// A page of the file is corrupt.
    Corrupt,
    /// One of its files was removed.
    Removed,
    /// Another program wrote to its file while the node was down.
    Edited,
    /// The ctime of its files changed while the node was down.
    CtimeChanged,
    /// The node's directory was restored from a backup.
    Restored,
    /// Only the files of this database were restored from a backup.
    Stale,
    /// Its head was seeded from the replica at an upgrade, and is not verified yet.
    Unverified,
}

/// Pairs that can't occur, and why.
const IMPOSSIBLE: &[(State, State, &str)] = &[
    (State::FreshRead, State::Replaying, "an app can open a database only after the replay"),
    (State::Leader, State::Election, "a leader knows itself"),
    (State::Leader, State::Restored, "a restored node stands for election only after it has caught up"),
];

impl State {
    pub(super) const ALL: [State; 17] = [
        State::OpenLargeTxn,
        State::Committing,
        State::StalledApp,
        State::FreshRead,
        State::Leader,
        State::Election,
        State::Replaying,
        State::Snapshot,
        State::Transfer,
        State::Fenced,
        State::Corrupt,
        State::Removed,
        State::Edited,
        State::CtimeChanged,
        State::Restored,
        State::Stale,
        State::Unverified,
    ];

    /// Its bit in a combination of states.
    pub(super) fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// In how many runs each pair occurred.
#[derive(Debug)]
pub(super) struct Coverage(BTreeMap<(State, State), usize>);

impl Coverage {
    /// Counts the combinations of each run.
    pub(super) fn of<'a>(runs: impl Iterator<Item = &'a [u32]> + Clone) -> Coverage {
        let pairs = State::ALL.into_iter().flat_map(|a| State::ALL.map(|b| (a, b))).filter(|(a, b)| a < b);
        let count =
            |both: u32| runs.clone().filter(|run| run.iter().any(|states| states & both == both)).count();
        Coverage(pairs.map(|(a, b)| ((a, b), count(a.bit() | b.bit()))).collect())
    }

    /// Pairs that never occurred although they can, and pairs that did although they are listed as impossible.
    pub(super) fn unexpected(&self) -> Vec<(State, State)> {
        let is_impossible = |pair| IMPOSSIBLE.iter().any(|(a, b, _)| (*a, *b) == pair);
        self.0
            .iter()
            .filter(|(pair, runs)| (**runs > 0) == is_impossible(**pair))
            .map(|(pair, _)| *pair)
            .collect()
    }
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let covered = self.0.values().filter(|runs| **runs > 0).count();
        writeln!(
            f,
            "{covered} of {} pairs of states covered, with the number of seeds for each:",
            self.0.len()
        )?;
        for state in &State::ALL[..State::ALL.len() - 1] {
            let row = self.0.iter().filter(|((a, _), runs)| a == state && **runs > 0);
            let row: Vec<_> = row.map(|((_, b), runs)| format!("{b:?} {runs}")).collect();
            writeln!(f, "  {state:?} with {}", row.join(", "))?;
        }
        for (a, b, why) in IMPOSSIBLE {
            writeln!(f, "can't occur: {a:?} with {b:?}: {why}")?;
        }
        let uncovered: Vec<_> = self.unexpected().into_iter().filter(|pair| self.0[pair] == 0).collect();
        write!(f, "uncovered: {uncovered:?}")
    }
}

#[test]
fn uncovered_pairs_are_reported_unless_they_are_impossible() {
    let all_but = |state: State| !state.bit();
    let without_leader = [all_but(State::Leader)];
    let missing = Coverage::of([&without_leader[..]].into_iter()).unexpected();
    assert!(missing.contains(&(State::Leader, State::Fenced)));
    assert!(!missing.contains(&(State::Leader, State::Election)));
    assert!(!missing.contains(&(State::OpenLargeTxn, State::Fenced)));
    let impossible = [State::Leader.bit() | State::Election.bit()];
    assert!(
        Coverage::of([&impossible[..]].into_iter()).unexpected().contains(&(State::Leader, State::Election))
    );
}
