use super::*;
use proptest::prelude::*;
use quire_vfs::format::transaction::{PartTotals, Piece, encode_piece};
use quire_vfs::format::{PageNo, PageSize};

const DB: DbId = DbId(1);

fn id(n: u64) -> TxnId {
    let mut id = TxnId::default();
    id.0[..8].copy_from_slice(&n.to_le_bytes());
    id
}

fn at(term: u64, index: u64) -> LogPosition {
    LogPosition { term, leader: 2, index }
}

fn created() -> Heads {
    let mut heads = Heads::new(1, HeadTable::default(), 0);
    heads.create(at(1, 1), DbChecksum(1));
    heads
}

/// An entry of one page, whose checksum is its index.
#[derive(Clone, Copy, Debug)]
struct Written {
    at: LogPosition,
    id: TxnId,
    base: u64,
    lease_term: u64,
    piece: Piece,
}

impl Written {
    fn on(base: u64, index: u64) -> Written {
        Written { at: at(1, index), id: id(index), base, lease_term: 1, piece: Piece::Complete }
    }

    fn decide(self, heads: &mut Heads) -> Decision {
        let Written { at, id, base, lease_term, piece } = self;
        let page = match piece {
            Piece::Complete => 1,
            Piece::Part { sequence } => sequence + 1,
            Piece::Last(before) => before.parts + 1,
        };
        let mut body = Vec::new();
        encode_piece(&mut body, piece, id, PageSize::new(512).unwrap(), 100, &[PageNo(page)], 0);
        body.extend([0; 512]);
        let head = TransactionHead {
            database: DB,
            base,
            lease_term,
            checksum: DbChecksum(at.index),
            origin: 1,
            is_chained: false,
        };
        heads.decide(at, &head, &Transaction::decode(&body).unwrap())
    }
}

/// Encodes and decodes the heads, and restarts after the entry `dispatched`.
fn restarted(heads: &Heads, dispatched: u64) -> Heads {
    let mut bytes = Vec::new();
    heads.table().encode(&mut bytes);
    Heads::new(1, HeadTable::decode(&bytes).unwrap(), dispatched)
}

proptest! {
    /// The table may be stored at any entry, and the log may be read again from any entry up to there, also
    /// from the middle of a large transaction.
    #[test]
    fn a_restart_changes_no_decision(
        steps in proptest::collection::vec((0u8..8, 0u8..12), 1..60),
        stored in any::<proptest::sample::Index>(),
        from in any::<proptest::sample::Index>(),
    ) {
        let (stored, mut term) = (stored.index(steps.len()), 1);
        let from = from.index(stored + 2);
        let (mut heads, mut replayed, mut log) = (created(), None, Vec::new());
        for (n, (kind, fault)) in steps.into_iter().enumerate() {
            let (index, head) = (n as u64 + 2, heads.get(DB).unwrap());
            term += u64::from(fault == 0);
            let large_txn = head.large_txns.open().filter(|_| fault != 1);
            let piece = match (kind, large_txn) {
                (0..=3, large_txn) => Piece::Part { sequence: large_txn.map_or(0, |large_txn| large_txn.before.parts) },
                (4 | 5, Some(large_txn)) => Piece::Last(large_txn.before),
                (4, None) => Piece::Last(PartTotals { parts: 1, pages: 1, fills: 0 }),
                _ => Piece::Complete,
            };
            let id = large_txn.filter(|_| piece != Piece::Complete).map_or(id(index), |large_txn| large_txn.id);
            let (base, lease_term) = (head.last - u64::from(fault == 2), term - u64::from(fault == 3));
            let written = Written { at: at(term, index), id, base, lease_term, piece };
            log.push((written, written.decide(&mut heads)));
            if n == stored {
                replayed = Some(restarted(&heads, from as u64 + 1));
            }
        }
        let mut replayed = replayed.unwrap();
        for (written, decision) in &log[from..] {
            prop_assert_eq!(written.decide(&mut replayed), *decision);
        }
        prop_assert_eq!(replayed.table(), heads.table());
        for (written, decision) in log {
            prop_assert_eq!(replayed.table().decision(written.at.index), decision);
            let is_commit = decision == Decision::Accepted && !matches!(written.piece, Piece::Part { .. });
            if is_commit && replayed.remembers_commits_on(DB, written.base) {
                prop_assert_eq!(replayed.fate(DB, written.id), Some(Fate::Committed(written.at.index)));
            }
        }
    }
}

#[test]
fn recent_transactions_are_bounded_and_report_their_range() {
    let mut heads = created();
    let last = MAX_RECENT as u64 + 11;
    for index in 2..=last {
        assert_eq!(Written::on(index - 1, index).decide(&mut heads), Decision::Accepted);
    }
    assert_eq!(heads.recent[&DB].decided.len(), MAX_RECENT);
    assert_eq!(heads.fate(DB, id(11)), Some(Fate::Absent(Some(12))));
    assert_eq!(heads.fate(DB, id(12)), Some(Fate::Committed(12)));
    assert_eq!((heads.remembers_commits_on(DB, 10), heads.remembers_commits_on(DB, 11)), (false, true));
    heads.shrink(DB, 2);
    assert_eq!(heads.fate(DB, id(last - 2)), Some(Fate::Absent(Some(last - 1))));
    assert_eq!(
        (heads.remembers_commits_on(DB, last - 3), heads.remembers_commits_on(DB, last - 2)),
        (false, true)
    );
    assert!(heads.had_state(DB, last - 1, DbChecksum(last - 1)));
    assert!(!heads.had_state(DB, last - 1, DbChecksum(0)) && !heads.had_state(DB, 5, DbChecksum(5)));
}

#[test]
fn decisions_are_kept_for_as_long_as_their_entries() {
    let mut heads = created();
    for (base, index) in [(1, 2), (1, 3), (1, 4)] {
        Written::on(base, index).decide(&mut heads);
    }
    assert_eq!(heads.fate(DB, id(3)), Some(Fate::Refused(3)));
    heads.forget(3);
    assert_eq!(heads.table().exceptions.keys().collect::<Vec<_>>(), [&4]);
    assert_eq!([3, 5].map(|index| heads.table().decision(index)), [Decision::Unknown; 2]);
}

#[test]
fn a_head_is_not_current_before_a_replay_reaches_its_last_commit() {
    let mut heads = created();
    Written::on(1, 2).decide(&mut heads);
    let mut replayed = restarted(&heads, 1);
    assert_eq!(replayed.current(DB), None);
    assert!(replayed.is_contradicted_by(at(2, 2)) && !replayed.is_contradicted_by(at(1, 2)));
    Written::on(1, 2).decide(&mut replayed);
    assert_eq!(replayed.current(DB), heads.current(DB));
}

#[test]
fn replicas_verify_a_seed_only_if_nothing_was_written_meanwhile() {
    let table =
        HeadTable { decided: 8, since: 8, heads: [(DB, Head::seeded(5))].into(), ..HeadTable::default() };
    let mut heads = Heads::new(1, table, 8);
    assert!(!heads.remembers_commits_on(DB, 5), "the replica may lack a commit on that entry");
    assert_eq!(Written::on(4, 9).decide(&mut heads), Decision::Unknown);
    assert_eq!(heads.fate(DB, id(9)), None);
    assert!(!heads.verify_against_replicas(DB, 8, 7, DbChecksum(7)));
    assert!(!heads.verify_against_replicas(DB, 9, 10, DbChecksum(10)), "the log has not reached that entry");
    assert!(heads.verify_against_replicas(DB, 9, 7, DbChecksum(7)));
    assert_eq!(
        (heads.unverified(), heads.remembers_commits_on(DB, 5), heads.remembers_commits_on(DB, 7)),
        (vec![], false, true)
    );
}

/// A stale seed lacks a commit, which must not be reported as absent from the log.
#[test]
fn a_part_that_corrects_a_seed_hides_no_commit() {
    let table = HeadTable {
        term: 1,
        decided: 8,
        since: 8,
        heads: [(DB, Head::seeded(5))].into(),
        ..HeadTable::default()
    };
    let mut heads = Heads::new(1, table, 8);
    Written { piece: Piece::Part { sequence: 0 }, ..Written::on(7, 9) }.decide(&mut heads);
    assert!(heads.verify_against_replicas(DB, 9, 7, DbChecksum(7)));
    assert_eq!((heads.remembers_commits_on(DB, 5), heads.remembers_commits_on(DB, 7)), (false, true));
}

/// A commit to a dropped database must not be reported as absent from the log, even after a restart.
#[test]
fn a_database_knows_nothing_of_transactions_from_before_its_creation() {
    let mut heads = created();
    heads.create(at(1, 9), DbChecksum(1));
    let replayed = restarted(&heads, 1);
    assert_eq!(
        (replayed.remembers_commits_on(DbId(9), 5), replayed.remembers_commits_on(DbId(9), 9)),
        (false, true)
    );
}

#[test]
fn commits_between_two_entries_are_listed_only_while_all_are_remembered() {
    let mut heads = created();
    // Entry 4 is rejected.
    [(1, 2), (2, 3), (2, 4), (3, 5)]
        .into_iter()
        .for_each(|(base, index)| _ = Written::on(base, index).decide(&mut heads));
    assert_eq!(heads.commits_between(DB, 2, 4), Some(vec![id(3)]));
    assert_eq!(heads.commits_between(DB, 3, 4), Some(vec![]));
    heads.shrink(DB, 1);
    assert_eq!(heads.commits_between(DB, 2, 4), None);
    assert_eq!(heads.commits_between(DB, 3, 5), Some(vec![id(5)]));
}
