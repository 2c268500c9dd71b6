//! Tracks a database in the log, ahead of its files: its last entry, and the outcomes of transactions.
//!
//! Entries are judged here as soon as they are handed over, in log order, by the commit rule and the rule of runs, as
//! the worker will judge them later. So the leader knows which entry the next transaction must be based on, even while
//! its own copy lags because a paused app blocks the worker.
//!
//! The log alone shows a transaction's outcome: each applied transaction names the one before it as its base.
//! So the chain of bases, from the last entry back, shows which remembered entries count. That also works on
//! a node that reads the log again and begins with entries that its files contain already.

use super::judge::{Judge, Judged};
use super::rule::Candidate;
use super::run::{LastPart, Runs};
use quire_vfs::format::transaction::TxnId;
use std::collections::VecDeque;

/// How many transactions of a database are remembered.
pub const REMEMBERED: usize = 4096;

/// What the log shows about a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Committed(u64),
    /// It is in the log, at this index, and has no effect.
    Refused(u64),
    /// The log doesn't have it from this index on. Earlier entries are unknown; without an index, all are.
    Absent(Option<u64>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Past {
    index: u64,
    base: u64,
    id: TxnId,
}

/// A database, by the entries that were handed over.
#[derive(Clone, Debug)]
pub struct Head {
    pub judge: Judge,
    is_sound: bool,
    /// All transactions of the database from the entry `since` on, oldest first.
    past: VecDeque<Past>,
    since: Option<u64>,
    /// All transactions that count and come after this entry are remembered.
    reach: u64,
}

impl Head {
    /// A database whose last entry is `last`.
    pub fn new(last: u64) -> Head {
        Head {
            judge: Judge { last, runs: Runs::default() },
            is_sound: true,
            past: VecDeque::new(),
            since: None,
            reach: last,
        }
    }

    /// The database's last entry; `None` if entries are missing here.
    pub fn last(&self) -> Option<u64> {
        self.is_sound.then_some(self.judge.last)
    }

    /// Takes the next entry: a transaction, or the last part of one.
    pub fn transaction(&mut self, entry: &Candidate, id: TxnId, last: Option<&LastPart>) -> Judged {
        self.remember(Past { index: entry.index, base: entry.base, id });
        let judged = self.judge.transaction(entry, last);
        self.is_sound &= judged != Judged::Missing;
        judged
    }

    /// Continues from the state at the entry `last`, which another node has sent, with the run that was open
    /// there. `rest` applies the entries after it that were handed over already.
    pub fn moved_to(&mut self, last: u64, runs: Runs, rest: impl FnOnce(&mut Head)) {
        let mut moved = Head { judge: Judge { last, runs }, ..Head::new(last) };
        rest(&mut moved);
        if self.is_sound && self.judge.last >= moved.judge.last {
            return;
        }
        let has_gap = !self.is_sound;
        (self.judge, self.is_sound) = (moved.judge, moved.is_sound);
        self.reach = last;
        if has_gap {
            self.since = self.since.max(Some(last));
        }
        if self.past.back().is_none_or(|past| past.index < last) {
            // The entries between were never handed over.
            self.past.clear();
            self.since = None;
        }
    }

    /// Forgets all but the newest `most` transactions.
    pub fn shrink(&mut self, most: usize) {
        while self.past.len() > most {
            self.forget_oldest();
        }
        self.past.shrink_to_fit();
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.past.pop_front() {
            self.since = Some(oldest.index + 1);
            self.reach = self.reach.max(oldest.index);
        }
    }

    fn remember(&mut self, past: Past) {
        if self.past.back().is_some_and(|newest| newest.index >= past.index) {
            return;
        }
        self.since = self.since.or(Some(past.index));
        if self.past.len() == REMEMBERED {
            self.forget_oldest();
        }
        self.past.push_back(past);
    }

    /// Whether a committed transaction on the entry `base` would be remembered.
    pub fn reaches(&self, base: u64) -> bool {
        self.is_sound
            && (base >= self.reach || self.since.is_some_and(|since| since <= base.saturating_add(1)))
    }

    fn at(&self, index: u64) -> Option<&Past> {
        let n = self.past.binary_search_by_key(&index, |past| past.index).ok()?;
        self.past.get(n)
    }

    /// The outcome of a transaction. `None`: the log has it, but this node doesn't know whether it counts.
    pub fn fate(&self, id: TxnId) -> Option<Fate> {
        let mut found: Vec<u64> =
            self.past.iter().filter(|past| past.id == id).map(|past| past.index).collect();
        let Some(newest) = found.pop() else { return Some(Fate::Absent(self.since)) };
        found.push(newest);
        let mut counts = self.last()?;
        loop {
            if found.contains(&counts) {
                return Some(Fate::Committed(counts));
            }
            if found.iter().all(|&index| index > counts) {
                return Some(Fate::Refused(newest));
            }
            counts = self.at(counts)?.base;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::rule::{Verdict, judge};
    use super::*;
    use proptest::prelude::*;

    fn id(n: u64) -> TxnId {
        let mut id = TxnId::default();
        id.0[..8].copy_from_slice(&n.to_le_bytes());
        id
    }

    proptest! {
        /// A node that starts from any state of the database, and reads the log again from any entry at or before
        /// it, says the same of every transaction that it has read, or nothing; and what it says is what happened.
        #[test]
        fn fates_are_what_happened(
            entries in proptest::collection::vec((0u64..4, 0u64..4, 0u64..4), 1..60),
            at in any::<proptest::sample::Index>(),
            from in any::<proptest::sample::Index>(),
        ) {
            let mut last = 0;
            let mut happened = Vec::new();
            let mut log = Vec::new();
            for (n, &(back, term, lease_term)) in entries.iter().enumerate() {
                let index = n as u64 + 1;
                let base = if back < 3 { last } else { index.saturating_sub(2).min(last) };
                let entry = Candidate { index, term: term.max(1), base, lease_term: lease_term.max(1) };
                let counts = judge(last, &entry) == Verdict::Apply;
                if counts { last = index; }
                happened.push(counts);
                log.push((entry, last));
            }
            let at = at.index(log.len());
            let from = from.index(at + 1);
            let mut head = Head::new(log[at].1);
            for (n, (entry, last)) in log.iter().enumerate().skip(from) {
                let judged = head.transaction(entry, id(entry.index), None);
                prop_assert!(n <= at || (judged == Judged::Counts) == happened[n]);
                prop_assert!(n < at || head.last() == Some(*last));
            }
            for (n, counts) in happened.iter().enumerate() {
                let index = n as u64 + 1;
                let may_be_absent = !counts || !head.reaches(log[n].0.base);
                prop_assert!(may_be_absent || !matches!(head.fate(id(index)), Some(Fate::Absent(_))));
                match head.fate(id(index)) {
                    Some(Fate::Committed(at)) => prop_assert!(*counts && at == index),
                    Some(Fate::Refused(at)) => prop_assert!(!*counts && at == index),
                    Some(Fate::Absent(since)) => prop_assert!(n < from && since.is_none_or(|since| since > index)),
                    // Only what comes before the oldest applied entry that was read can't be told.
                    None => prop_assert!(n >= from),
                }
            }
            prop_assert!(head.reaches(log[at].1), "the state that it starts from is remembered enough");
            if from == 0 {
                prop_assert!((1..=log.len()).all(|n| head.fate(id(n as u64)).is_some()));
            }
        }
    }

    #[test]
    fn memory_is_bounded_and_says_how_far_it_reaches() {
        let mut head = Head::new(4);
        let last = 4 + REMEMBERED as u64 + 10;
        for index in 5..=last {
            let entry = Candidate { index, term: 1, base: index - 1, lease_term: 1 };
            assert_eq!(head.transaction(&entry, id(index), None), Judged::Counts);
        }
        assert_eq!(head.past.len(), REMEMBERED);
        assert_eq!(head.fate(id(14)), Some(Fate::Absent(Some(15))));
        assert_eq!(head.fate(id(15)), Some(Fate::Committed(15)));
        assert_eq!(head.fate(id(1 << 40)), Some(Fate::Absent(Some(15))));
        assert_eq!((head.reaches(13), head.reaches(14)), (false, true));
        head.shrink(2);
        assert_eq!(head.fate(id(last - 2)), Some(Fate::Absent(Some(last - 1))));
        assert_eq!(head.fate(id(last - 1)), Some(Fate::Committed(last - 1)));
        assert_eq!((head.reaches(last - 3), head.reaches(last - 2)), (false, true));
        assert_eq!(head.last(), Some(last));
    }

    #[test]
    fn a_state_from_elsewhere_moves_it_on() {
        let mut head = Head::new(4);
        let entry = |index, base| Candidate { index, term: 1, base, lease_term: 1 };
        assert_eq!(head.transaction(&entry(9, 7), id(9), None), Judged::Missing);
        assert_eq!((head.last(), head.fate(id(9))), (None, None));
        let after = entry(10, 9);
        head.transaction(&after, id(10), None);
        head.moved_to(9, Runs::default(), |head| {
            head.transaction(&after, id(10), None);
        });
        assert_eq!(head.last(), Some(10));
        assert_eq!(head.fate(id(9)), Some(Fate::Committed(9)));
        assert_eq!(head.fate(id(10)), Some(Fate::Committed(10)));
        // A state that is older than what is known changes nothing.
        head.moved_to(9, Runs::default(), |_| {});
        assert_eq!(head.last(), Some(10));
        // One beyond all that was handed over leaves a gap that nothing is said about.
        head.moved_to(40, Runs::default(), |_| {});
        assert_eq!(head.last(), Some(40));
        assert_eq!(head.fate(id(9)), Some(Fate::Absent(None)));
        assert_eq!((head.reaches(39), head.reaches(40)), (false, true));
    }
}
