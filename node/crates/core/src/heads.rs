//! Decides each entry of the log once, by its database's [`Head`]. Workers, leases, outcomes, the archive and the
//! change feed all get that decision.
//!
//! The manifest stores the heads as of the last decided entry, which is at or after the manifest's own position.
//! So after a restart or a snapshot the heads are ahead of the log for a while. The entries in between are
//! *replayed*: they get their recorded decisions, and don't move a head.
//!
//! To report outcomes, each database also remembers the latest transactions that this process has read from the log.

use super::command::{DbId, TransactionHead};
use super::head::{Decision, Head, Rejection};
use super::head_table::HeadTable;
use super::large_txn::{LargeTxn, LastPart, Part};
use super::rule::Candidate;
use quire_raft::{LogPosition, NodeId};
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::transaction::{Transaction, TxnId};
use std::collections::{BTreeMap, VecDeque};

/// How many transactions of a database are remembered.
pub(crate) const MAX_RECENT: usize = 4096;

/// What the log shows about a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The transaction was committed at this index.
    Committed(u64),
    /// The transaction is in the log at this index, but has no effect.
    Refused(u64),
    /// No entry at or after this index has the transaction. Nothing is known about earlier entries, or about any entry
    /// if the index is `None`.
    Absent(Option<u64>),
}

/// A database's head as of a log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadAt {
    /// The database's head.
    pub head: Head,
    /// The log index at which the head is valid.
    pub index: u64,
}

#[derive(Clone, Copy, Debug)]
struct Decided {
    index: u64,
    id: TxnId,
    checksum: DbChecksum,
    decision: Decision,
}

/// The transactions of one database that this process remembers.
#[derive(Debug, Default)]
struct Recent {
    /// Every transaction at or after the entry `since`, oldest first.
    decided: VecDeque<Decided>,
    since: Option<u64>,
    /// All commits after this entry are remembered.
    commits_known_after: u64,
    /// The last entry that was a transaction or a part.
    last_write_index: u64,
}

impl Recent {
    fn truncate(&mut self, limit: usize) {
        while self.decided.len() > limit
            && let Some(oldest) = self.decided.pop_front()
        {
            self.since = Some(oldest.index + 1);
            if oldest.decision == Decision::Accepted {
                self.commits_known_after = self.commits_known_after.max(oldest.index);
            }
        }
    }
}

/// The heads of a node's databases.
#[derive(Debug, Default)]
pub struct Heads {
    node: NodeId,
    table: HeadTable,
    /// Entries up to this one are replayed.
    replay_until: u64,
    /// The last entry that was dispatched.
    dispatched: u64,
    recent: BTreeMap<DbId, Recent>,
}

impl Heads {
    /// Restores the heads from a table. Reading the log resumes at the entry after `dispatched`.
    pub fn new(node: NodeId, table: HeadTable, dispatched: u64) -> Heads {
        let recent =
            |head: &Head| Recent { commits_known_after: head.last.min(dispatched), ..Recent::default() };
        let recent = table.heads.iter().map(|(id, head)| (*id, recent(head))).collect();
        Heads { node, replay_until: table.decided, table, dispatched, recent }
    }
    /// The heads and decisions, as a manifest stores them.
    pub fn table(&self) -> &HeadTable {
        &self.table
    }

    /// The last entry that was dispatched.
    pub fn dispatched_index(&self) -> u64 {
        self.dispatched
    }

    /// Whether the entry at `at` shows that the table was built from a different log. That happens if `quire recover`
    /// discards entries that a snapshot's table has decided.
    pub fn is_contradicted_by(&self, at: LogPosition) -> bool {
        at.index <= self.replay_until && at.term > self.table.term
    }

    /// Records that the log has reached an entry.
    pub fn advance(&mut self, at: LogPosition) {
        self.dispatched = self.dispatched.max(at.index);
        if at.index > self.table.decided {
            self.new_term(at.term);
            self.table.decided = at.index;
        }
    }

    /// Records the term of the next entry. A new term voids the open large transactions of earlier terms.
    pub fn new_term(&mut self, term: u64) {
        if term > self.table.term {
            self.table.term = term;
            self.table.heads.values_mut().for_each(|head| head.large_txns.new_term(term));
        }
    }

    /// Applies the entry that creates a database. `checksum` is that of the new, empty database.
    pub fn create(&mut self, at: LogPosition, checksum: DbChecksum) {
        self.advance(at);
        if at.index > self.replay_until {
            self.table.heads.insert(DbId(at.index), Head::created(at.index, checksum));
            self.recent.insert(DbId(at.index), Recent { commits_known_after: at.index, ..Recent::default() });
        }
    }

    /// Applies an entry that drops a database.
    pub fn remove(&mut self, id: DbId) {
        self.table.heads.remove(&id);
        self.recent.remove(&id);
    }

    /// Decides a transaction, or a part of one.
    pub fn decide(&mut self, at: LogPosition, head: &TransactionHead, txn: &Transaction<'_>) -> Decision {
        self.advance(at);
        let (entry, part) = (Candidate::new(at, head), Part::of(txn));
        let before = self.get(head.database);
        let decision = match (self.table.heads.get_mut(&head.database), &part) {
            _ if at.index <= self.replay_until => self.table.decision(at.index),
            (None, _) => Decision::Unknown,
            (Some(current_head), Some(part)) => current_head.part(&entry, part),
            (Some(current_head), None) => current_head.transaction(
                &entry,
                LastPart::of(txn).as_ref(),
                head.checksum,
                at.leader == self.node,
            ),
        };
        if decision != Decision::Accepted && at.index > self.replay_until {
            self.table.exceptions.insert(at.index, decision);
        }
        let last = self.get(head.database).map(|after| after.last);
        let Some(recent) = self.recent.get_mut(&head.database) else { return decision };
        recent.last_write_index = at.index;
        if last == Some(head.base) && before.is_some_and(|before| before.last < head.base) {
            // The head was seeded from a stale replica, and the entry has advanced it past commits that this node never
            // saw.
            recent.commits_known_after = head.base;
        }
        if part.is_some() {
            return decision;
        }
        if decision == Decision::Accepted {
            let has_gap = before.is_none_or(|before| !before.is_verified() || before.last < head.base);
            recent.commits_known_after =
                if has_gap { head.base } else { recent.commits_known_after.min(head.base) };
        }
        recent.truncate(MAX_RECENT - 1);
        recent.since = recent.since.or(Some(at.index));
        recent.decided.push_back(Decided {
            index: at.index,
            id: txn.id(),
            checksum: head.checksum,
            decision,
        });
        decision
    }

    /// Applies an entry that ends a large transaction without a commit.
    pub fn void_transaction(&mut self, at: LogPosition, database: DbId, id: TxnId) {
        self.advance(at);
        if let Some(head) = self.table.heads.get_mut(&database).filter(|_| at.index > self.replay_until) {
            head.large_txns.void(id);
        }
    }

    /// A database's newest head, which is ahead of the log during a replay.
    pub fn get(&self, id: DbId) -> Option<Head> {
        self.table.heads.get(&id).copied()
    }

    /// A database's head as of the last entry that was dispatched; `None` until a replay has reached its last commit.
    pub fn current(&self, id: DbId) -> Option<HeadAt> {
        self.get(id)
            .filter(|head| head.last <= self.dispatched)
            .map(|head| HeadAt { head, index: self.dispatched })
    }

    /// Whether a database had this checksum after the commit at `index`, as far as the recent transactions show.
    pub fn had_state(&self, id: DbId, index: u64, checksum: DbChecksum) -> bool {
        let is_match =
            |it: &Decided| (it.index, it.checksum, it.decision) == (index, checksum, Decision::Accepted);
        self.get(id).is_some_and(|head| (head.last, head.checksum) == (index, Some(checksum)))
            || self.recent.get(&id).is_some_and(|recent| recent.decided.iter().rev().any(is_match))
    }

    /// The large transactions that are neither committed nor void.
    pub fn open_large_txns(&self) -> Vec<(DbId, LargeTxn)> {
        self.table.heads.iter().filter_map(|(id, head)| Some((*id, *head.large_txns.open()?))).collect()
    }

    /// The databases whose heads are based on this node's replicas alone.
    pub fn unverified(&self) -> Vec<DbId> {
        self.table.heads.iter().filter(|(_, head)| !head.is_verified()).map(|(id, _)| *id).collect()
    }

    /// Whether an entry after `index` was a transaction of this database, or a part of one.
    pub fn is_written_after(&self, id: DbId, index: u64) -> bool {
        self.recent.get(&id).is_some_and(|recent| recent.last_write_index > index)
    }

    /// Marks a head as verified, and sets it to the state (`last`, `checksum`) that the members' replicas have had
    /// since the entry `since`. Returns false if the head is missing or already verified, a later entry may have
    /// changed the database, or the log hasn't reached that state yet.
    pub fn verify_against_replicas(&mut self, id: DbId, since: u64, last: u64, checksum: DbChecksum) -> bool {
        let is_written = self.is_written_after(id, since);
        let Some((head, recent)) = self.table.heads.get_mut(&id).zip(self.recent.get_mut(&id)) else {
            return false;
        };
        if head.is_verified() || is_written || self.dispatched < last.max(self.replay_until) {
            return false;
        }
        if head.last != last {
            recent.commits_known_after = last;
        }
        head.verify_against_replicas(last, checksum);
        true
    }

    /// Forgets the decisions on entries up to `purged`, which the log no longer has.
    pub fn forget(&mut self, purged: u64) {
        self.table.since = self.table.since.max(purged);
        self.table.exceptions = self.table.exceptions.split_off(&(self.table.since + 1));
    }

    /// Forgets all but the newest `limit` transactions of a database.
    pub fn shrink(&mut self, id: DbId, limit: usize) {
        if let Some(recent) = self.recent.get_mut(&id) {
            recent.truncate(limit);
            recent.decided.shrink_to_fit();
        }
    }

    /// Whether the recent transactions reach back far enough to include any commit whose base is the entry `base`.
    pub fn remembers_commits_on(&self, id: DbId, base: u64) -> bool {
        // An earlier base belongs to a dropped database of the same name.
        base >= id.0
            && self.get(id).is_some_and(|head| head.is_verified())
            && self.recent.get(&id).is_some_and(|recent| {
                base >= recent.commits_known_after
                    || recent.since.is_some_and(|since| since <= base.saturating_add(1))
            })
    }

    /// The transactions that committed after the entry `base`, up to the entry `until`; `None` if they aren't all
    /// remembered.
    pub fn commits_between(&self, id: DbId, base: u64, until: u64) -> Option<Vec<TxnId>> {
        let recent = self.recent.get(&id).filter(|_| self.remembers_commits_on(id, base))?;
        let later = recent.decided.iter().rev().take_while(|it| it.index > base);
        Some(
            later
                .filter(|it| it.index <= until && it.decision == Decision::Accepted)
                .map(|it| it.id)
                .collect(),
        )
    }

    /// The outcome of a transaction. Returns `None` if this node doesn't know whether it took effect.
    pub fn fate(&self, database: DbId, id: TxnId) -> Option<Fate> {
        let recent = self.recent.get(&database)?;
        let mut fate = Some(Fate::Absent(recent.since));
        for decided in recent.decided.iter().filter(|decided| decided.id == id) {
            match decided.decision {
                Decision::Accepted => return Some(Fate::Committed(decided.index)),
                // This proves no more than absence: a pipelined transaction may be proposed again in a later term.
                Decision::Rejected(Rejection::LateTerm) => {}
                Decision::Rejected(_) => fate = fate.and(Some(Fate::Refused(decided.index))),
                Decision::Unknown => fate = None,
            }
        }
        fate
    }
}

#[cfg(test)]
mod tests;

impl HeadAt {
    /// Describes how a replica with this last entry and checksum differs from the head, if it does. Returns `None` if a
    /// snapshot has put the replica ahead of the log; that replica is compared later.
    pub fn difference(&self, last: u64, checksum: Option<DbChecksum>) -> Option<String> {
        let HeadAt { head, index } = self;
        if last != head.last {
            let why = format!("its last entry is {last} here, but {} in the log", head.last);
            return (last <= *index).then_some(why);
        }
        let (found, expected) = checksum.zip(head.checksum).filter(|(found, expected)| found != expected)?;
        Some(format!("after entry {last} its checksum is {found} here, but {expected} in the log"))
    }
}
