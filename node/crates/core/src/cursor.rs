//! Follows one database through the log for a reader that lags behind it: the archive, or the change feed. The
//! cursor gets each entry's decision ([`crate::heads`]), collects the parts of large transactions, and
//! reports a gap if a commit is not based on the reader's last commit.

use crate::command::TransactionHead;
use crate::head::Decision;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};

/// A reader's position in a database.
#[derive(Debug)]
pub struct Cursor {
    /// The last commit that the reader has.
    last: u64,
    unfinished: Option<PartEntries>,
}

/// The entries of a large transaction so far.
#[derive(Debug)]
struct PartEntries {
    id: TxnId,
    term: u64,
    entries: Vec<u64>,
}

/// The effect of an entry on its database.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// The entry was rejected, or the reader has it already.
    Nothing,
    /// The entry changes the database, together with the parts in these entries.
    Change(Vec<u64>),
    /// The reader lacks the transaction's base, or some of its parts.
    Gap,
}

impl Cursor {
    /// A cursor for a reader whose last commit is the entry `last`.
    pub fn new(last: u64) -> Cursor {
        Cursor { last, unfinished: None }
    }

    /// The first entry of an unfinished large transaction, which will be needed again.
    pub fn first_needed_index(&self) -> Option<u64> {
        self.unfinished.as_ref()?.entries.first().copied()
    }

    /// Discards an unfinished large transaction of an earlier term.
    pub fn new_term(&mut self, term: u64) {
        self.unfinished.take_if(|parts| parts.term < term);
    }

    /// Discards a large transaction that was aborted.
    pub fn void(&mut self, id: TxnId) {
        self.unfinished.take_if(|parts| parts.id == id);
    }

    /// Processes a part of a large transaction, other than the last one.
    pub fn part(
        &mut self,
        decision: Decision,
        at: LogPosition,
        head: &TransactionHead,
        txn: &Transaction<'_>,
    ) {
        let (id, piece) = (txn.id(), txn.piece());
        let is_skipped = self.skips(decision, at, head);
        let is_next = |parts: &&mut PartEntries| {
            !is_skipped && parts.id == id && piece == Piece::Part { sequence: parts.entries.len() as u32 }
        };
        if !is_skipped && piece == (Piece::Part { sequence: 0 }) {
            self.unfinished = Some(PartEntries { id, term: at.term, entries: vec![at.index] });
        } else if let Some(parts) = self.unfinished.as_mut().filter(is_next) {
            parts.entries.push(at.index);
        } else {
            self.void(id);
        }
    }

    /// Whether an entry was rejected, or the reader has it already.
    fn skips(&self, decision: Decision, at: LogPosition, head: &TransactionHead) -> bool {
        let is_void = match decision {
            Decision::Accepted => false,
            Decision::Rejected(_) => true,
            // Entries from before an upgrade have no decision. They count as accepted if their term and base fit.
            Decision::Unknown => head.lease_term != at.term || head.base < self.last,
        };
        is_void || at.index <= self.last
    }

    /// Processes a transaction, or the last part of a large one. The cursor advances if the entry changes the database.
    pub fn transaction(
        &mut self,
        decision: Decision,
        at: LogPosition,
        head: &TransactionHead,
        txn: &Transaction<'_>,
    ) -> Effect {
        if self.skips(decision, at, head) {
            return Effect::Nothing;
        }
        let parts = self.unfinished.take().filter(|parts| parts.id == txn.id());
        let parts = parts.map(|parts| parts.entries).unwrap_or_default();
        if head.base != self.last || parts.len() != txn.before().parts as usize {
            return Effect::Gap;
        }
        self.last = at.index;
        Effect::Change(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::DbId;
    use crate::head::Rejection;
    use quire_vfs::format::checksum::DbChecksum;
    use quire_vfs::format::transaction::{PartTotals, encode_piece};
    use quire_vfs::format::{PageNo, PageSize};

    const LAST: Piece = Piece::Last(PartTotals { parts: 2, pages: 2, fills: 0 });

    fn take(cursor: &mut Cursor, decision: Decision, index: u64, base: u64, piece: Piece) -> Effect {
        let mut body = Vec::new();
        encode_piece(&mut body, piece, TxnId([1; 16]), PageSize::new(512).unwrap(), 9, &[PageNo(9)], 0);
        body.extend([0; 512]);
        let (at, txn) = (LogPosition { term: 1, leader: 1, index }, Transaction::decode(&body).unwrap());
        let head = TransactionHead {
            database: DbId(1),
            base,
            lease_term: 1,
            checksum: DbChecksum(0),
            origin: 1,
            is_chained: false,
        };
        if matches!(piece, Piece::Part { .. }) {
            cursor.part(decision, at, &head, &txn);
            return Effect::Nothing;
        }
        cursor.transaction(decision, at, &head, &txn)
    }

    #[test]
    fn a_reader_that_begins_amid_a_large_transaction_has_a_gap() {
        for (first, effect) in [(0, Effect::Change(vec![6, 7])), (1, Effect::Gap), (2, Effect::Gap)] {
            let mut cursor = Cursor::new(5);
            for sequence in first..2 {
                take(&mut cursor, Decision::Accepted, 6 + u64::from(sequence), 5, Piece::Part { sequence });
            }
            assert_eq!(cursor.first_needed_index(), (first == 0).then_some(6));
            assert_eq!(take(&mut cursor, Decision::Accepted, 8, 5, LAST), effect);
            assert_eq!(cursor.first_needed_index(), None);
        }
    }

    #[test]
    fn a_reader_follows_the_decision_and_not_its_own_position() {
        let rejected = Decision::Rejected(Rejection::Conflict);
        assert_eq!(take(&mut Cursor::new(5), rejected, 8, 5, Piece::Complete), Effect::Nothing);
        assert_eq!(take(&mut Cursor::new(5), Decision::Accepted, 8, 4, Piece::Complete), Effect::Gap);
        assert_eq!(take(&mut Cursor::new(8), Decision::Accepted, 8, 5, Piece::Complete), Effect::Nothing);
    }

    /// Parts from before an upgrade have no decision, but the archive needs them to stay free of gaps.
    #[test]
    fn parts_without_a_decision_are_collected_if_they_fit() {
        let effect = |parts: &[(u64, u32)]| {
            let mut cursor = Cursor::new(5);
            for (index, &(base, sequence)) in (6..).zip(parts) {
                take(&mut cursor, Decision::Unknown, index, base, Piece::Part { sequence });
            }
            take(&mut cursor, Decision::Unknown, 8, 5, LAST)
        };
        assert_eq!(effect(&[(5, 0), (5, 1)]), Effect::Change(vec![6, 7]));
        assert_eq!((effect(&[(5, 0), (5, 2)]), effect(&[(4, 0), (5, 1)])), (Effect::Gap, Effect::Gap));
    }

    #[test]
    fn an_entry_without_a_decision_has_to_fit_the_chain() {
        let unknown = |base, piece| take(&mut Cursor::new(5), Decision::Unknown, 8, base, piece);
        assert_eq!(unknown(5, Piece::Complete), Effect::Change(Vec::new()));
        assert_eq!(unknown(4, Piece::Complete), Effect::Nothing);
        assert_eq!((unknown(6, Piece::Complete), unknown(5, LAST)), (Effect::Gap, Effect::Gap));
    }
}
