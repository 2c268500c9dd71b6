//! Large transactions, which take several entries. Parts numbered 0, 1, 2 … are followed by a last part: an ordinary
//! transaction entry that counts the parts before it. Only the last part changes the database.
//!
//! A database has at most one large transaction open. It takes effect only if it is unbroken:
//!
//! - every part has the same id, base, lease term and database size, and the next sequence number;
//! - every part was appended in the term of its lease, while its base was the database's last entry (the commit rule,
//!   [`super::rule`], applied to each part as for a transaction);
//! - pages ascend from part to part, so that each occurs once.
//!
//! It is *void* as soon as one of its own parts breaks these rules, another transaction is applied, another large one
//! begins, an entry of a new term has committed, or it is declared void. If it is void or incomplete, its last part is
//! skipped on every node: the transaction is definitely refused. Parts that belong to no open transaction are skipped,
//! too.
//!
//! The open transaction is part of the database's head ([`super::head`]), so every node reaches the same results,
//! whichever parts its replica has.

use super::rule::Candidate;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::{PartTotals, Piece, Transaction, TxnId};

/// The fields of a part that the rule needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub id: TxnId,
    pub sequence: u32,
    /// Size of the database after the transaction, in pages.
    pub db_size: u32,
    /// The number of pages in this part, fills included.
    pub pages: u32,
    /// How many of the pages are fills.
    pub fills: u32,
    pub first: PageNo,
    pub last: PageNo,
}

impl Part {
    /// Extracts the fields from an entry; `None` if it isn't a part.
    pub(crate) fn of(txn: &Transaction<'_>) -> Option<Part> {
        let Piece::Part { sequence } = txn.piece() else { return None };
        let (first, last) = txn.bounds();
        let (pages, fills) = (txn.page_count() as u32, txn.fill_count());
        Some(Part { id: txn.id(), sequence, db_size: txn.db_size(), pages, fills, first, last })
    }
}

/// The fields of a last part that the rule needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastPart {
    pub(crate) id: TxnId,
    /// The counts of the parts that must precede the last part.
    pub(crate) before: PartTotals,
    /// Size of the database after the transaction, in pages.
    pub(crate) db_size: u32,
    /// The first page of the last part.
    pub(crate) first: PageNo,
}

impl LastPart {
    /// Extracts the fields from a transaction; `None` if it has only one piece.
    pub fn of(txn: &Transaction<'_>) -> Option<LastPart> {
        let Piece::Last(before) = txn.piece() else { return None };
        Some(LastPart { id: txn.id(), before, db_size: txn.db_size(), first: txn.bounds().0 })
    }
}

/// The parts of a large transaction so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeTxn {
    /// The transaction's id.
    pub id: TxnId,
    pub(crate) base: u64,
    /// The term of the transaction's lease.
    pub(crate) term: u64,
    /// Size of the database after the transaction, in pages.
    pub(crate) db_size: u32,
    /// The last page of the newest part.
    pub(crate) last: PageNo,
    /// The number of parts and pages, including the newest part.
    pub before: PartTotals,
}

/// Tracks the open large transaction of a database, of which there is at most one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LargeTxnTracker {
    open: Option<LargeTxn>,
}

impl From<Option<LargeTxn>> for LargeTxnTracker {
    fn from(open: Option<LargeTxn>) -> LargeTxnTracker {
        LargeTxnTracker { open }
    }
}

impl LargeTxn {
    /// Whether `entry`, whose pages begin at `first`, can continue this large transaction.
    fn is_continued_by(&self, entry: &Candidate, db_size: u32, first: PageNo) -> bool {
        (self.base, self.term, self.db_size) == (entry.base, entry.lease_term, db_size) && self.last < first
    }
}

impl LargeTxnTracker {
    /// The run that is neither committed nor void, if there is one.
    pub fn open(&self) -> Option<&LargeTxn> {
        self.open.as_ref()
    }

    /// Adds the next part in log order, which the commit rule has accepted. Returns true if the part begins a large
    /// transaction or continues the open one.
    pub(crate) fn part(&mut self, entry: &Candidate, part: &Part) -> bool {
        let &Part { id, sequence, db_size, pages, fills, first, last } = part;
        if sequence == 0 {
            let before = PartTotals { parts: 1, pages, fills };
            self.open =
                Some(LargeTxn { id, base: entry.base, term: entry.lease_term, db_size, last, before });
            return true;
        }
        let Some(large_txn) = self.open.as_mut().filter(|large_txn| large_txn.id == id) else { return false };
        if sequence != large_txn.before.parts || !large_txn.is_continued_by(entry, db_size, first) {
            self.open = None;
            return false;
        }
        // No overflow: pages ascend and are all within the database's size.
        large_txn.before.parts += 1;
        large_txn.before.pages += pages;
        large_txn.before.fills += fills;
        large_txn.last = last;
        true
    }

    /// Whether the open large transaction has all the parts that must precede `last`. The commit rule has already
    /// accepted `entry`.
    pub fn is_complete(&self, entry: &Candidate, last: &LastPart) -> bool {
        self.open.is_some_and(|large_txn| {
            (large_txn.id, large_txn.before) == (last.id, last.before)
                && large_txn.is_continued_by(entry, last.db_size, last.first)
        })
    }

    /// Notes that a transaction was applied, so that the database's last entry is `last`. A large transaction on
    /// another base becomes void.
    pub(crate) fn on_commit(&mut self, last: u64) {
        self.open = self.open.filter(|large_txn| large_txn.base == last);
    }

    /// Notes that an entry of this term has committed.
    pub(crate) fn new_term(&mut self, term: u64) {
        self.open = self.open.filter(|large_txn| large_txn.term >= term);
    }

    /// Notes that a large transaction has ended without a commit.
    pub(crate) fn void(&mut self, id: TxnId) {
        self.open = self.open.filter(|large_txn| large_txn.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::super::rule::{Verdict, validate};
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Copy, Debug)]
    enum Entry {
        Part { part: Part, base: u64, lease_term: u64 },
        Last { last: LastPart, base: u64, lease_term: u64 },
        Single { base: u64, lease_term: u64 },
        Void(TxnId),
        Other,
    }

    /// A model of a database that applies entries.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Db {
        last: u64,
        large_txns: LargeTxnTracker,
        term: u64,
        /// Index and id of the last large transaction that was applied.
        large: Option<(u64, TxnId)>,
    }

    impl Db {
        fn new(last: u64) -> Db {
            Db { last, large_txns: LargeTxnTracker::default(), term: 0, large: None }
        }

        fn take(&mut self, index: u64, term: u64, entry: &Entry) {
            if term > self.term {
                self.term = term;
                self.large_txns.new_term(term);
            }
            match entry {
                Entry::Part { part, base, lease_term } => {
                    let candidate =
                        Candidate { index, term, base: *base, lease_term: *lease_term, is_chained: false };
                    if validate(self.last, &candidate) == Verdict::Apply {
                        self.large_txns.part(&candidate, part);
                    }
                }
                Entry::Last { last, base, lease_term } => {
                    let candidate =
                        Candidate { index, term, base: *base, lease_term: *lease_term, is_chained: false };
                    if validate(self.last, &candidate) == Verdict::Apply
                        && self.large_txns.is_complete(&candidate, last)
                    {
                        self.last = index;
                        self.large_txns.on_commit(index);
                        self.large = Some((index, last.id));
                    }
                }
                Entry::Single { base, lease_term } => {
                    let candidate =
                        Candidate { index, term, base: *base, lease_term: *lease_term, is_chained: false };
                    if validate(self.last, &candidate) == Verdict::Apply {
                        self.last = index;
                        self.large_txns.on_commit(index);
                    }
                }
                Entry::Void(id) => self.large_txns.void(*id),
                Entry::Other => {}
            }
        }
    }

    fn id(n: u8) -> TxnId {
        TxnId([n; 16])
    }

    /// Generates a log with faults. Each step selects the kind of entry (0 to 9), its writer, and a fault. Most
    /// entries continue what the log's own state suggests, so that large transactions do get long and complete.
    fn log(steps: &[(u8, u8, u8)]) -> (Vec<(u64, Entry)>, Vec<Db>) {
        let mut db = Db::new(0);
        let (mut entries, mut states, mut term) = (vec![], vec![db], 1);
        for (n, &(what, who, wrong)) in steps.iter().enumerate() {
            let index = n as u64 + 1;
            let fault = |this: u8| u64::from(wrong == this);
            let base = db.last.saturating_sub(fault(1));
            let lease_term = term - fault(2).min(term);
            let large_txn = db.large_txns.open().copied().filter(|_| wrong != 3);
            let before = large_txn.map_or(PartTotals::default(), |large_txn| large_txn.before);
            let first = PageNo(large_txn.map_or(1, |large_txn| large_txn.last.0 + 1) - fault(4) as u32);
            let db_size = 1000 + fault(5) as u32;
            let id = match large_txn {
                Some(large_txn) if wrong != 6 => large_txn.id,
                _ => id(who),
            };
            let entry = match what {
                0..=4 => {
                    let (sequence, last) = (before.parts + fault(7) as u32, PageNo(first.0 + 3));
                    let part = Part { id, sequence, db_size, pages: 2, fills: u32::from(who), first, last };
                    Entry::Part { part, base, lease_term }
                }
                5 | 6 => Entry::Last { last: LastPart { id, before, db_size, first }, base, lease_term },
                7 => Entry::Single { base, lease_term },
                8 => Entry::Void(id),
                _ => {
                    term += 1;
                    Entry::Other
                }
            };
            db.take(index, term, &entry);
            entries.push((term, entry));
            states.push(db);
        }
        (entries, states)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// A restarted node reaches the same state as a node that never stopped. It may start from any earlier state of
        /// the database, and replay from any entry up to that state, as long as it skips no part of an open large
        /// transaction.
        #[test]
        fn replay_from_anywhere_ends_in_the_same_state(
            steps in proptest::collection::vec((0u8..10, 0u8..3, 0u8..24), 0..60),
            at in any::<proptest::sample::Index>(),
            from in any::<proptest::sample::Index>(),
        ) {
            let (entries, states) = log(&steps);
            let at = at.index(states.len());
            // While a large transaction is open, the durable index is at most the large transaction's base.
            let bound = if states[at].large_txns.open().is_some() { states[at].last as usize } else { at };
            let from = from.index(bound + 1);
            let mut replayed = Db { large: states[at].large, ..Db::new(states[at].last) };
            for (n, (term, entry)) in entries.iter().enumerate().skip(from) {
                replayed.take(n as u64 + 1, *term, entry);
            }
            let never_stopped = states.last().unwrap();
            replayed.term = never_stopped.term; // Without entries there is no term to be seen.
            prop_assert_eq!(&replayed, never_stopped);
        }

        /// An applied transaction is complete: exactly the parts that its last part names, in order, of one lease,
        /// on one base, with nothing applied and no new term in between.
        #[test]
        fn only_unbroken_runs_are_applied(
            steps in proptest::collection::vec((0u8..10, 0u8..3, 0u8..40), 0..60),
        ) {
            let (entries, states) = log(&steps);
            for (n, (term, entry)) in entries.iter().enumerate() {
                let Entry::Last { last, base, lease_term } = entry else { continue };
                if states[n + 1].large == states[n].large { continue; }
                prop_assert!(last.before.parts > 0 && term == lease_term);
                let mut wanted = last.before.parts;
                let mut pages = last.before.pages;
                let mut next = last.first;
                for (back, (term, entry)) in entries[..n].iter().enumerate().rev() {
                    if wanted == 0 { break; }
                    prop_assert!(back as u64 >= *base, "reaches back beyond its base");
                    let Entry::Part { part, base: part_base, lease_term: part_term } = entry else { continue };
                    // A part that the commit rule skipped doesn't count, whatever it contains.
                    if part.id != last.id || part_base != base || term != part_term { continue; }
                    if part.sequence + 1 != wanted { continue; }
                    prop_assert!(part.last < next);
                    prop_assert_eq!((*part_term, part.db_size), (*lease_term, last.db_size));
                    wanted -= 1;
                    pages -= part.pages;
                    next = part.first;
                }
                prop_assert_eq!((wanted, pages), (0, 0));
            }
        }
    }

    /// The generator above does produce large transactions that commit.
    #[test]
    fn logs_have_large_transactions() {
        let (_, states) =
            log(&[(0, 1, 20), (1, 2, 20), (8, 0, 6), (2, 0, 20), (5, 1, 20), (0, 1, 20), (9, 1, 20)]);
        let last = states.last().unwrap();
        assert_eq!((last.large, last.last, last.large_txns.open()), (Some((5, id(1))), 5, None));
        assert_eq!(states[6].large_txns.open().map(|large_txn| large_txn.before.parts), Some(1));
    }

    fn part(id: TxnId, sequence: u32, first: u32) -> Part {
        Part { id, sequence, db_size: 100, pages: 2, fills: 1, first: PageNo(first), last: PageNo(first + 4) }
    }

    #[test]
    fn a_run_case_by_case() {
        let entry = Candidate { index: 12, term: 3, base: 7, lease_term: 3, is_chained: false };
        let mut large_txns = LargeTxnTracker::default();
        assert!(!large_txns.part(&entry, &part(id(1), 1, 5)));
        assert!(large_txns.part(&entry, &part(id(1), 0, 5)));
        assert!(large_txns.part(&entry, &part(id(1), 1, 10)));
        // Entries of another transaction don't affect the open large transaction.
        assert!(!large_txns.part(&entry, &part(id(2), 4, 50)));
        large_txns.void(id(2));
        large_txns.new_term(3);
        large_txns.on_commit(7);
        let last = LastPart {
            id: id(1),
            before: PartTotals { parts: 2, pages: 4, fills: 2 },
            db_size: 100,
            first: PageNo(15),
        };
        assert!(large_txns.is_complete(&entry, &last));
        for wrong in [
            LastPart { id: id(2), ..last },
            LastPart { before: PartTotals { parts: 1, ..last.before }, ..last },
            LastPart { before: PartTotals { pages: 5, ..last.before }, ..last },
            LastPart { before: PartTotals { fills: 0, ..last.before }, ..last },
            LastPart { db_size: 99, ..last },
            LastPart { first: PageNo(14), ..last },
        ] {
            assert!(!large_txns.is_complete(&entry, &wrong), "{wrong:?}");
        }
        assert!(!large_txns.is_complete(&Candidate { lease_term: 4, term: 4, ..entry }, &last));

        for end in [
            |large_txns: &mut LargeTxnTracker| large_txns.on_commit(8),
            |large_txns: &mut LargeTxnTracker| large_txns.new_term(4),
            |large_txns: &mut LargeTxnTracker| large_txns.void(id(1)),
        ] {
            let mut large_txns = large_txns;
            end(&mut large_txns);
            assert_eq!(large_txns.open(), None);
            assert!(!large_txns.is_complete(&entry, &last));
        }
        for broken in [
            (entry, part(id(1), 1, 10)),
            (entry, part(id(1), 3, 15)),
            (entry, part(id(1), 2, 14)),
            (Candidate { base: 6, ..entry }, part(id(1), 2, 15)),
            (Candidate { lease_term: 2, ..entry }, part(id(1), 2, 15)),
            (entry, Part { db_size: 99, ..part(id(1), 2, 15) }),
        ] {
            let mut large_txns = large_txns;
            assert!(!large_txns.part(&broken.0, &broken.1), "{broken:?}");
            assert_eq!(large_txns.open(), None, "{broken:?}");
        }
        assert!(large_txns.part(&entry, &part(id(2), 0, 1)), "a new run replaces it");
        assert!(!large_txns.is_complete(&entry, &last));
    }
}
