//! The head of a database: its last entry, its checksum after that entry, and its open large transaction. It is
//! replicated state, a function of the log alone, and the only place where the commit rule ([`super::rule`]) and the
//! rule of large transactions ([`super::large_txn`]) are applied. A node's files are only a cache, and never affect a
//! decision.
//!
//! Manifests before version 4 have no heads. A node that starts from one seeds each head from its own replica,
//! which may be stale. `HeadSource` tracks how far such a head can be trusted:
//!
//! ```text
//!            the members' replicas agree              a transaction commits
//! Replica ───────────────────────────────► Quorum ─────────────────────────► Log
//!   │  ▲                                      │                               ▲
//!   │  └────── an entry contradicts it ───────┘                               │
//!   └──────────────── another node's lease commits a transaction ─────────────┘
//! ```

use super::large_txn::{LargeTxnTracker, LastPart, Part};
use super::rule::{self, Candidate, Verdict};
use quire_vfs::format::checksum::DbChecksum;

/// Whether the entry of a transaction, or of one of its parts, takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The transaction is committed, or the part is added to the open large transaction.
    Accepted,
    /// The entry has no effect on any node.
    Rejected(Rejection),
    /// This node can't decide, as it had no reliable head at that entry. Its replica skips the entry.
    Unknown,
}

/// Why an entry has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The entry's base is no longer the database's last entry.
    #[error("another transaction came first")]
    Conflict,
    /// The entry was appended in a different term from that of its lease.
    #[error("the leader changed before the transaction reached the log")]
    LateTerm,
    /// The entry is a part that doesn't continue the open large transaction. The debug log prints this name.
    #[error("the part doesn't continue the large transaction in progress")]
    BrokenRun,
}

/// Where a head comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeadSource {
    /// This node's replica. Such a head is not trusted for leases, fresh reads or repairs.
    Replica,
    /// The members' replicas, which were compared while there were no writes.
    Quorum,
    /// The log.
    Log,
}

/// The state of a database according to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The index of the last entry that changed or created the database.
    pub last: u64,
    /// The database's checksum at `last`. Only a head that comes from a replica lacks it.
    pub checksum: Option<DbChecksum>,
    /// The large transaction in progress, if there is one.
    pub large_txns: LargeTxnTracker,
    pub(crate) source: HeadSource,
    /// The value of `last` before other members overruled this head. A replica that ends at that entry may have commits
    /// that no other replica has, so it is saved before it is repaired.
    pub overruled: Option<u64>,
}

impl Head {
    /// The head of a database that the entry `index` creates.
    pub fn created(index: u64, checksum: DbChecksum) -> Head {
        Head { checksum: Some(checksum), source: HeadSource::Log, ..Head::seeded(index) }
    }

    /// An unverified head, taken from this node's replica.
    pub fn seeded(last: u64) -> Head {
        Head {
            last,
            checksum: None,
            large_txns: LargeTxnTracker::default(),
            source: HeadSource::Replica,
            overruled: None,
        }
    }

    /// Whether the log or a quorum of replicas has confirmed this head.
    pub fn is_verified(&self) -> bool {
        self.source != HeadSource::Replica
    }

    /// Decides the next entry, which is a transaction or the `last` part of a large one. `checksum` is the database's
    /// checksum after the entry. An entry that this node appended (`is_own`) proves nothing about the other members'
    /// heads.
    pub(crate) fn transaction(
        &mut self,
        entry: &Candidate,
        last: Option<&LastPart>,
        checksum: DbChecksum,
        is_own: bool,
    ) -> Decision {
        if entry.index == self.last {
            // The replica that this head was seeded from is ahead of the log.
            self.checksum = Some(checksum);
            return Decision::Accepted;
        }
        if let Err(decision) = self.admit(entry) {
            return decision;
        }
        if last.is_some_and(|last| !self.large_txns.is_complete(entry, last)) {
            return self.reject(Rejection::BrokenRun);
        }
        (self.last, self.checksum) = (entry.index, Some(checksum));
        self.large_txns.on_commit(entry.index);
        if self.is_verified() || !is_own {
            self.source = HeadSource::Log;
        }
        Decision::Accepted
    }

    /// Decides the next entry, a part of a large transaction.
    pub(crate) fn part(&mut self, entry: &Candidate, part: &Part) -> Decision {
        match self.admit(entry) {
            Err(decision) => decision,
            Ok(()) if self.large_txns.part(entry, part) => Decision::Accepted,
            Ok(()) => self.reject(Rejection::BrokenRun),
        }
    }

    /// Adopts the state that the members' replicas agree on.
    pub(crate) fn verify_against_replicas(&mut self, last: u64, checksum: DbChecksum) {
        if last != self.last || self.checksum.is_some_and(|own_checksum| own_checksum != checksum) {
            self.overrule(last);
        }
        (self.checksum, self.source) = (Some(checksum), HeadSource::Quorum);
    }

    /// Applies the commit rule.
    fn admit(&mut self, entry: &Candidate) -> Result<(), Decision> {
        match rule::validate(self.last, entry) {
            Verdict::Apply => Ok(()),
            Verdict::Known => Err(Decision::Unknown),
            Verdict::LateTerm => Err(Decision::Rejected(Rejection::LateTerm)),
            Verdict::Conflict => Err(self.reject(Rejection::Conflict)),
            // The entry's base is after this head. A leader grants leases only on committed entries, so either this
            // head was seeded from a stale replica, or the leader runs a version without heads. In both cases the other
            // members follow the leader, so this node does too.
            Verdict::Missing => {
                self.overrule(entry.base);
                Ok(())
            }
        }
    }

    /// Rejects an entry that doesn't fit this head. A head that doesn't come from the log may itself be wrong: it
    /// becomes unverified, and the decision is `Unknown`.
    fn reject(&mut self, why: Rejection) -> Decision {
        if self.source == HeadSource::Log {
            return Decision::Rejected(why);
        }
        self.source = HeadSource::Replica;
        Decision::Unknown
    }

    fn overrule(&mut self, last: u64) {
        *self = Head { overruled: Some(self.last), ..Head::seeded(last) };
    }
}

/// Why a database with an unverified head serves no fresh read, grants no lease, and isn't repaired.
pub const UNVERIFIED: &str =
    "is being compared with the other nodes' replicas after an upgrade; a majority of them has to respond";

#[cfg(test)]
mod tests {
    use super::*;
    use quire_vfs::format::PageNo;
    use quire_vfs::format::transaction::{PartTotals, TxnId};

    const SUM: DbChecksum = DbChecksum(7);

    fn entry(index: u64, base: u64) -> Candidate {
        Candidate { index, term: 1, base, lease_term: 1, is_chained: false }
    }

    fn orphan() -> LastPart {
        let before = PartTotals { parts: 2, pages: 4, fills: 0 };
        LastPart { id: TxnId([1; 16]), before, db_size: 9, first: PageNo(9) }
    }

    #[test]
    fn a_head_from_the_log_decides_every_entry() {
        let mut head = Head::created(4, DbChecksum(1));
        assert_eq!(head.transaction(&entry(5, 4), None, SUM, true), Decision::Accepted);
        let after = head;
        assert_eq!((after.last, after.checksum, after.source), (5, Some(SUM), HeadSource::Log));
        for (entry, last, why) in [
            (entry(6, 4), None, Rejection::Conflict),
            // On the entry that was just rejected. Without the mark, it would overrule the head.
            (Candidate { is_chained: true, ..entry(7, 6) }, None, Rejection::Conflict),
            (Candidate { term: 2, ..entry(7, 5) }, None, Rejection::LateTerm),
            (entry(8, 5), Some(orphan()), Rejection::BrokenRun),
        ] {
            assert_eq!(
                head.transaction(&entry, last.as_ref(), DbChecksum(9), false),
                Decision::Rejected(why)
            );
            assert_eq!(head, after);
        }
    }

    #[test]
    fn a_seeded_head_rejects_nothing_that_depends_on_the_seed() {
        for (entry, last) in [(entry(9, 3), None), (entry(9, 5), Some(orphan())), (entry(4, 3), None)] {
            let mut head = Head::seeded(5);
            assert_eq!(head.transaction(&entry, last.as_ref(), SUM, false), Decision::Unknown);
            assert_eq!(head, Head::seeded(5));
        }
    }

    #[test]
    fn only_a_commit_under_another_nodes_lease_verifies_a_seed() {
        let mut head = Head::seeded(5);
        assert_eq!(head.transaction(&entry(6, 5), None, SUM, true), Decision::Accepted);
        assert!(!head.is_verified());
        assert_eq!(head.transaction(&entry(7, 6), None, SUM, false), Decision::Accepted);
        assert_eq!((head.source, head.overruled), (HeadSource::Log, None));
    }

    #[test]
    fn a_stale_seed_is_overruled_by_the_log_or_by_the_members() {
        let mut head = Head::seeded(5);
        assert_eq!(head.transaction(&entry(9, 7), None, SUM, false), Decision::Accepted);
        assert_eq!((head.last, head.source, head.overruled), (9, HeadSource::Log, Some(5)));

        let mut head = Head::seeded(5);
        head.verify_against_replicas(7, SUM);
        assert_eq!((head.last, head.source, head.overruled), (7, HeadSource::Quorum, Some(5)));
    }

    /// The replicas can agree amid a large transaction whose first parts came before the seed.
    #[test]
    fn an_entry_that_contradicts_an_agreed_head_makes_it_unverified() {
        let mut head = Head::seeded(5);
        head.verify_against_replicas(5, SUM);
        assert_eq!((head.is_verified(), head.overruled), (true, None));
        assert_eq!(head.transaction(&entry(9, 5), Some(&orphan()), SUM, false), Decision::Unknown);
        assert!(!head.is_verified());
    }
}
