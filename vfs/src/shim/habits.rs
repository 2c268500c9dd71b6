//! Predicts which of this process's transactions will write after they have read.
//!
//! Such a transaction fails if another commits between its first read and its first write: SQLite can't let it write on
//! a stale snapshot, and calls no busy handler. Its app would have to begin with `BEGIN IMMEDIATE`, which
//! object-relational mappers don't do. So after such a failure, transactions that begin with the same statement reserve
//! the right to write before they read. This stops if too many of them write nothing.
//!
//! Sans-io: the caller reports each transaction's outcome to [`Habits`].

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The score after a conflict. Transactions get a reservation while the score is positive.
const TRIAL: i8 = 4;
/// Added when a transaction uses its reservation.
const WROTE: i8 = 1;
/// Subtracted when it doesn't, so at least half of the transactions must write.
const IN_VAIN: i8 = 1;
/// Subtracted when the reservation expired before the transaction wrote.
const SLOW: i8 = 2;
const MOST: i8 = 8;
/// The score once expired reservations have used it up. Such slow transactions mostly block others, so this many
/// conflicts are ignored.
const TOO_SLOW: i8 = -32;
/// The maximum number of tracked statements.
const ROOM: usize = 1024;

/// A hash of a transaction's first statement, ignoring digits and string literals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Opening(u64);

impl Opening {
    pub(super) fn of(sql: &[u8]) -> Opening {
        let mut is_text = false;
        let mut counts = |byte: &u8| {
            is_text ^= *byte == b'\'';
            !is_text && *byte != b'\'' && !byte.is_ascii_digit()
        };
        // FNV-1a.
        let hash = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        Opening(sql.iter().filter(|byte| counts(byte)).fold(0xcbf2_9ce4_8422_2325, hash))
    }
}

/// A score per fingerprint. Positive: transactions get a reservation. Negative: the number of conflicts still to
/// ignore.
#[derive(Debug)]
pub(super) struct Habits(BTreeMap<Opening, i8>);

/// This process's predictor.
pub(super) fn habits() -> MutexGuard<'static, Habits> {
    static HABITS: Mutex<Habits> = Mutex::new(Habits(BTreeMap::new()));
    HABITS.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Habits {
    /// Whether a transaction with this first statement should get a reservation.
    pub(super) fn writes(&self, opening: Opening) -> bool {
        self.0.get(&opening).is_some_and(|left| *left > 0)
    }

    /// Records that a transaction tried to write on a stale snapshot.
    pub(super) fn clashed(&mut self, opening: Opening) {
        if self.0.len() == ROOM && !self.0.contains_key(&opening) {
            self.0.pop_first();
        }
        let left = self.0.entry(opening).or_default();
        *left = if *left < 0 { *left + 1 } else { TRIAL.max(*left) };
    }

    /// Records that a transaction used its reservation.
    pub(super) fn wrote(&mut self, opening: Opening) {
        if let Some(left) = self.0.get_mut(&opening).filter(|left| **left > 0) {
            *left = MOST.min(*left + WROTE);
        }
    }

    /// Records that a transaction had a reservation and didn't write.
    pub(super) fn was_in_vain(&mut self, opening: Opening) {
        self.falls(opening, IN_VAIN, 0);
    }

    /// Records that a transaction tried to write after its reservation had expired.
    pub(super) fn was_too_slow(&mut self, opening: Opening) {
        self.falls(opening, SLOW, TOO_SLOW);
    }

    fn falls(&mut self, opening: Opening, by: i8, end: i8) {
        if let Some(left) = self.0.get_mut(&opening).filter(|left| **left > 0) {
            *left = if *left > by { *left - by } else { end };
        }
    }

    /// Records that a transaction gave up waiting for a reservation.
    pub(super) fn was_kept_waiting(&mut self, opening: Opening) {
        self.0.remove(&opening);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_that_differ_in_values_begin_the_same_transaction() {
        let of = |sql: &str| Opening::of(sql.as_bytes());
        assert_eq!(of("SELECT a FROM t1 WHERE id = 17"), of("SELECT a FROM t1 WHERE id = 4"));
        assert_eq!(of("SELECT a FROM t WHERE b = 'it''s'"), of("SELECT a FROM t WHERE b = ''"));
        assert_ne!(of("SELECT a FROM t WHERE b = ''"), of("SELECT a FROM t WHERE b = '' OR c"));
        assert_ne!(of("SELECT a FROM t"), of("SELECT b FROM t"));
    }

    #[test]
    fn whoever_fails_takes_its_turn_first_for_as_long_as_it_writes() {
        let mut habits = Habits(BTreeMap::new());
        let (order, look) = (Opening(1), Opening(2));
        habits.wrote(order);
        assert!(!habits.writes(order), "as long as it doesn't fail, nothing changes");
        habits.clashed(order);
        (0..100).for_each(|_| habits.wrote(order));
        assert!(habits.writes(order) && !habits.writes(look));
        // The prediction survives if half of the transactions only read, but not if two thirds do.
        for _ in 0..100 {
            habits.wrote(order);
            habits.was_in_vain(order);
            assert!(habits.writes(order));
        }
        let mut reads = 0;
        while habits.writes(order) {
            habits.wrote(order);
            (0..2).for_each(|_| habits.was_in_vain(order));
            reads += 2;
        }
        assert!(reads < 20, "{reads}");
        habits.clashed(look);
        habits.was_kept_waiting(look);
        assert!(!habits.writes(look));
    }

    #[test]
    fn whoever_is_too_slow_seldom_takes_its_turn_first() {
        let mut habits = Habits(BTreeMap::new());
        let report = Opening(1);
        let mut turns = 0;
        for _ in 0..340 {
            if habits.writes(report) {
                turns += 1;
                habits.was_too_slow(report);
            } else {
                habits.clashed(report);
            }
        }
        assert!((10..25).contains(&turns), "{turns}");
    }

    #[test]
    fn no_more_statements_are_remembered_than_there_is_room_for() {
        let mut habits = Habits(BTreeMap::new());
        (0..2 * ROOM as u64).for_each(|n| habits.clashed(Opening(n)));
        assert_eq!(habits.0.len(), ROOM);
        assert!(habits.writes(Opening(2 * ROOM as u64 - 1)));
    }
}
