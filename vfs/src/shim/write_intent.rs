//! Predicts which of this process's transactions will write after they have read.
//!
//! Such a transaction fails if another transaction commits between its first read and its first write: SQLite can't let
//! it write on a stale snapshot, and calls no busy handler. Its app would have to begin with `BEGIN IMMEDIATE`, which
//! object-relational mappers don't do. So after such a failure, transactions that begin with the same statement reserve
//! the right to write before they read. The reservations stop if too many of those transactions write nothing.
//!
//! A pipelined connection also needs to know which statements write to a database at all. `sqlite3_stmt_readonly`
//! doesn't say which database, so this module learns that from earlier writes.
//!
//! Sans-io: the caller reports each transaction's outcome to [`WriteIntentPredictor`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The score after a conflict. Transactions get a reservation while the score is positive.
const INITIAL_SCORE: i8 = 4;
/// Added when a transaction uses its reservation.
const WRITE_REWARD: i8 = 1;
/// Subtracted when a transaction doesn't use its reservation, so at least half of the transactions must write.
const UNUSED_PENALTY: i8 = 1;
/// Subtracted when the reservation expired before the transaction wrote.
const EXPIRED_PENALTY: i8 = 2;
const MAX_SCORE: i8 = 8;
/// Replaces a score that expired reservations have reduced to zero. Such slow transactions mostly block other writers,
/// so this many conflicts are ignored before they get reservations again.
const SUPPRESSED_SCORE: i8 = -32;
/// The maximum number of tracked statements.
const MAX_FINGERPRINTS: usize = 1024;

/// A hash of a transaction's first statement, ignoring digits and string literals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn of(sql: &[u8]) -> Fingerprint {
        let mut in_literal = false;
        let mut is_significant = |byte: &u8| {
            in_literal ^= *byte == b'\'';
            !in_literal && *byte != b'\'' && !byte.is_ascii_digit()
        };
        // FNV-1a.
        let hash = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        Fingerprint(sql.iter().filter(|byte| is_significant(byte)).fold(0xcbf2_9ce4_8422_2325, hash))
    }
}

/// A hash table of the statements that have written, keyed by statement and database. A collision replaces the older
/// key.
static WRITERS: [AtomicU64; MAX_FINGERPRINTS] = [const { AtomicU64::new(0) }; MAX_FINGERPRINTS];
/// Whether any statement has written. Lets a process that only reads skip examining its statements.
static HAS_WRITERS: AtomicBool = AtomicBool::new(false);

/// Whether a statement that isn't read-only writes each time it runs. DDL might not write: `CREATE TABLE IF NOT EXISTS`
/// would keep a turn for as long as its transaction reads.
pub(super) fn always_writes(sql: &[u8]) -> bool {
    begins_with(sql, &["insert", "update", "delete", "replace", "with", "begin"])
}

/// Whether a statement begins with one of these keywords.
pub(super) fn begins_with(sql: &[u8], keywords: &[&str]) -> bool {
    let mut rest = sql.trim_ascii_start();
    // ORMs begin statements with comments.
    while let Some(end) = [(&b"--"[..], &b"\n"[..]), (b"/*", b"*/")]
        .iter()
        .find(|(start, _)| rest.starts_with(start))
        .map(|it| it.1)
    {
        let at = rest.windows(end.len()).position(|window| window == end);
        rest = at.map_or(&[][..], |at| rest[at + end.len()..].trim_ascii_start());
    }
    keywords
        .iter()
        .any(|word| rest.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes())))
}

impl Fingerprint {
    fn for_database(self, database: &str) -> Fingerprint {
        Fingerprint(xxhash_rust::xxh3::xxh3_64_with_seed(database.as_bytes(), self.0))
    }

    fn writer_slot(self) -> &'static AtomicU64 {
        &WRITERS[self.0 as usize % MAX_FINGERPRINTS]
    }
}

/// Records that a statement writes to this database.
pub(super) fn learn_writer(database: &str, statement: Fingerprint) {
    let key = statement.for_database(database);
    key.writer_slot().store(key.0, Ordering::Relaxed);
    HAS_WRITERS.store(true, Ordering::Relaxed);
}

/// The key of the running `statement`, if it is known to write to this database.
pub(super) fn known_writer(
    database: &str,
    statement: impl FnOnce() -> Option<Fingerprint>,
) -> Option<Fingerprint> {
    let key = HAS_WRITERS.load(Ordering::Relaxed).then(statement)??.for_database(database);
    (key.writer_slot().load(Ordering::Relaxed) == key.0).then_some(key)
}

/// Forgets a statement that was predicted to write, but didn't. `key` comes from [`known_writer`].
pub(super) fn forget_writer(key: Fingerprint) {
    key.writer_slot().store(0, Ordering::Relaxed);
}

/// A score per fingerprint. Positive: transactions get a reservation. Negative: the number of conflicts still to
/// ignore.
#[derive(Debug)]
pub(super) struct WriteIntentPredictor(BTreeMap<Fingerprint, i8>);

/// This process's predictor.
pub(super) fn predictor() -> MutexGuard<'static, WriteIntentPredictor> {
    static PREDICTOR: Mutex<WriteIntentPredictor> = Mutex::new(WriteIntentPredictor(BTreeMap::new()));
    PREDICTOR.lock().unwrap_or_else(PoisonError::into_inner)
}

impl WriteIntentPredictor {
    /// Whether a transaction with this first statement should get a reservation.
    pub(super) fn predicts_write(&self, fingerprint: Fingerprint) -> bool {
        self.0.get(&fingerprint).is_some_and(|score| *score > 0)
    }

    /// Records that a transaction tried to write on a stale snapshot.
    pub(super) fn record_conflict(&mut self, fingerprint: Fingerprint) {
        if self.0.len() == MAX_FINGERPRINTS && !self.0.contains_key(&fingerprint) {
            self.0.pop_first();
        }
        let score = self.0.entry(fingerprint).or_default();
        *score = if *score < 0 { *score + 1 } else { INITIAL_SCORE.max(*score) };
    }

    /// Records that a transaction used its reservation.
    pub(super) fn record_write(&mut self, fingerprint: Fingerprint) {
        if let Some(score) = self.0.get_mut(&fingerprint).filter(|score| **score > 0) {
            *score = MAX_SCORE.min(*score + WRITE_REWARD);
        }
    }

    /// Records that a transaction had a reservation and didn't write.
    pub(super) fn record_unused_reservation(&mut self, fingerprint: Fingerprint) {
        self.penalize(fingerprint, UNUSED_PENALTY, 0);
    }

    /// Records that a transaction tried to write after its reservation had expired.
    pub(super) fn record_expired_reservation(&mut self, fingerprint: Fingerprint) {
        self.penalize(fingerprint, EXPIRED_PENALTY, SUPPRESSED_SCORE);
    }

    fn penalize(&mut self, fingerprint: Fingerprint, penalty: i8, floor: i8) {
        if let Some(score) = self.0.get_mut(&fingerprint).filter(|score| **score > 0) {
            *score = if *score > penalty { *score - penalty } else { floor };
        }
    }

    /// Records that a transaction gave up waiting for a reservation.
    pub(super) fn record_reservation_timeout(&mut self, fingerprint: Fingerprint) {
        self.0.remove(&fingerprint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_changes_and_begin_always_write() {
        for sql in [" insert into t values (1)", "/* app:a */ -- b\n UPDATE t SET a = 1", "BEGIN IMMEDIATE"] {
            assert!(always_writes(sql.as_bytes()), "{sql}");
        }
        for sql in ["CREATE TABLE IF NOT EXISTS t(a)", "/* insert */ DROP TABLE IF EXISTS t", "/* insert", ""]
        {
            assert!(!always_writes(sql.as_bytes()), "{sql}");
        }
    }

    #[test]
    fn fingerprints_ignore_literals() {
        let of = |sql: &str| Fingerprint::of(sql.as_bytes());
        assert_eq!(of("SELECT a FROM t1 WHERE id = 17"), of("SELECT a FROM t1 WHERE id = 4"));
        assert_eq!(of("SELECT a FROM t WHERE b = 'it''s'"), of("SELECT a FROM t WHERE b = ''"));
        assert_ne!(of("SELECT a FROM t WHERE b = ''"), of("SELECT a FROM t WHERE b = '' OR c"));
        assert_ne!(of("SELECT a FROM t"), of("SELECT b FROM t"));
    }

    #[test]
    fn a_conflict_enables_reservations_while_transactions_write() {
        let mut predictor = WriteIntentPredictor(BTreeMap::new());
        let (order, lookup) = (Fingerprint(1), Fingerprint(2));
        predictor.record_write(order);
        assert!(!predictor.predicts_write(order), "no reservation before the first conflict");
        predictor.record_conflict(order);
        (0..100).for_each(|_| predictor.record_write(order));
        assert!(predictor.predicts_write(order) && !predictor.predicts_write(lookup));
        // The prediction survives if half of the transactions only read, but not if two thirds do.
        for _ in 0..100 {
            predictor.record_write(order);
            predictor.record_unused_reservation(order);
            assert!(predictor.predicts_write(order));
        }
        let mut reads = 0;
        while predictor.predicts_write(order) {
            predictor.record_write(order);
            (0..2).for_each(|_| predictor.record_unused_reservation(order));
            reads += 2;
        }
        assert!(reads < 20, "{reads}");
        predictor.record_conflict(lookup);
        predictor.record_reservation_timeout(lookup);
        assert!(!predictor.predicts_write(lookup));
    }

    #[test]
    fn slow_transactions_rarely_get_reservations() {
        let mut predictor = WriteIntentPredictor(BTreeMap::new());
        let report = Fingerprint(1);
        let mut reservations = 0;
        for _ in 0..340 {
            if predictor.predicts_write(report) {
                reservations += 1;
                predictor.record_expired_reservation(report);
            } else {
                predictor.record_conflict(report);
            }
        }
        assert!((10..25).contains(&reservations), "{reservations}");
    }

    #[test]
    fn the_number_of_fingerprints_is_bounded() {
        let mut predictor = WriteIntentPredictor(BTreeMap::new());
        (0..2 * MAX_FINGERPRINTS as u64).for_each(|n| predictor.record_conflict(Fingerprint(n)));
        assert_eq!(predictor.0.len(), MAX_FINGERPRINTS);
        assert!(predictor.predicts_write(Fingerprint(2 * MAX_FINGERPRINTS as u64 - 1)));
    }
}
