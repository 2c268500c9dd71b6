//! The commit rule. Every transaction names its *base*, the last entry that was applied to its database when
//! it was written, and the term of the lease under which it was written. The transaction changes the database if that
//! base is still the last entry, and the leader of that term appended the transaction. Every node validates the same
//! entries in the same order, and reaches the same result. A base after the last entry shows a stale head
//! ([`super::head`]).
//!
//! The term makes outcomes definite: once an entry of a later term has committed, a transaction that is not yet in the
//! log can't take effect, even if a node still sends it.
//!
//! A pipelined transaction may be *chained*: its base was appended, but not yet decided, when it was proposed. If that
//! base is rejected, so is the transaction. Every other base is known to be committed.

use super::command::TransactionHead;
use quire_raft::LogPosition;

/// The fields of an entry that the rule needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The entry's log index.
    pub index: u64,
    /// The term in which the entry was appended.
    pub term: u64,
    /// The transaction's base.
    pub base: u64,
    /// The term of the lease under which the transaction was written.
    pub lease_term: u64,
    /// Whether the base was undecided when the transaction was proposed.
    pub is_chained: bool,
}

impl Candidate {
    pub(crate) fn new(at: LogPosition, head: &TransactionHead) -> Candidate {
        let TransactionHead { base, lease_term, is_chained, .. } = *head;
        Candidate { index: at.index, term: at.term, base, lease_term, is_chained }
    }
}

/// The result of applying the rule to an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The transaction changes the database.
    Apply,
    /// The transaction was written on another state of the database.
    Conflict,
    /// The transaction's base is a committed entry after `last`, so the local state is missing entries.
    Missing,
    /// The entry's term differs from the term of the transaction's lease.
    LateTerm,
    /// The database already contains the transaction.
    Known,
}

/// Validates the next entry in log order. `last` is the index of the last entry that changed the database, or initially
/// of the entry that created it.
pub(crate) fn validate(last: u64, entry: &Candidate) -> Verdict {
    if entry.index <= last {
        Verdict::Known
    } else if entry.term != entry.lease_term && checks().term {
        Verdict::LateTerm
    } else if entry.base > last && !entry.is_chained && checks().base {
        Verdict::Missing
    } else if entry.base != last && checks().base {
        Verdict::Conflict
    } else {
        Verdict::Apply
    }
}

/// The enabled checks of the commit rule and of the lessor. Only the simulation disables a check, to prove that it
/// detects the resulting violations.
#[derive(Clone, Copy, Debug)]
pub struct RuleChecks {
    /// The entry's base must be the last entry.
    pub base: bool,
    /// The entry's term must equal the term of its lease.
    pub term: bool,
    /// Only the holder of the lease may propose.
    pub lease: bool,
    /// A transaction that was reported as absent may not be proposed.
    pub bar: bool,
}

const ALL_CHECKS: RuleChecks = RuleChecks { base: true, term: true, lease: true, bar: true };

#[cfg(feature = "simulation")]
thread_local! {
    /// The checks of the simulation that runs on this thread.
    pub static SIMULATED_CHECKS: std::cell::Cell<RuleChecks> = const { std::cell::Cell::new(ALL_CHECKS) };
}

/// The checks in effect: all, outside the simulation. A release build of the whole workspace has that feature too.
pub fn checks() -> RuleChecks {
    #[cfg(all(feature = "simulation", debug_assertions))]
    return SIMULATED_CHECKS.get();
    #[cfg(not(all(feature = "simulation", debug_assertions)))]
    ALL_CHECKS
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// However proposals interleave, a node that starts from any of its durable states and replays the log reaches
        /// the same state as a node that never stopped.
        #[test]
        fn replay_from_anywhere_ends_in_the_same_state(
            entries in proptest::collection::vec((0u64..12, 0u64..3, 0u64..3), 0..40),
            from in any::<proptest::sample::Index>(),
        ) {
            let log: Vec<_> = entries.iter().enumerate().map(|(i, &(back, term, lease_term))| {
                let index = i as u64 + 1;
                Candidate { index, term, base: index.saturating_sub(1 + back % 3), lease_term, is_chained: false }
            }).collect();
            let run = |mut last: u64, log: &[Candidate]| {
                let mut states = vec![last];
                for entry in log {
                    if validate(last, entry) == Verdict::Apply { last = entry.index; }
                    states.push(last);
                }
                states
            };
            let states = run(0, &log);
            let start = from.index(states.len());
            // Replay starts at the first entry, so it also covers entries that the durable state already contains.
            let again = run(states[start], &log);
            prop_assert_eq!(again.last(), states.last());
        }
    }

    #[test]
    fn the_rule_case_by_case() {
        let entry = Candidate { index: 9, term: 3, base: 7, lease_term: 3, is_chained: false };
        assert_eq!(validate(7, &entry), Verdict::Apply);
        assert_eq!(validate(7, &Candidate { base: 6, ..entry }), Verdict::Conflict);
        assert_eq!(validate(7, &Candidate { base: 8, ..entry }), Verdict::Missing);
        let chained = Candidate { is_chained: true, ..entry };
        assert_eq!(validate(7, &chained), Verdict::Apply);
        assert_eq!(
            validate(7, &Candidate { base: 8, ..chained }),
            Verdict::Conflict,
            "its base was rejected"
        );
        assert_eq!(validate(7, &Candidate { term: 4, ..entry }), Verdict::LateTerm);
        assert_eq!(validate(7, &Candidate { index: 7, ..entry }), Verdict::Known);
    }
}
