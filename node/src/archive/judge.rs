//! Finds the entries that have changed a database, by the rules that every node applies
//! ([`crate::core::judge`]).

use crate::core::command::TransactionHead;
use crate::core::judge::{self, Judged};
use crate::core::rule::Candidate;
use crate::core::run::{LastPart, Part, Runs, Taken};
use quire_raft::LogPosition;
use quire_vfs::format::transaction::{Transaction, TxnId};

/// The state of a database, as far as the rules ask, and the entries of the large transaction that is under way.
#[derive(Debug)]
pub(crate) struct ArchiveJudge {
    judge: judge::Judge,
    parts: Vec<u64>,
}

/// The effect of an entry on its database.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Nothing,
    /// It changes the database, together with the parts in these entries.
    Change(Vec<u64>),
    /// It was written on an entry that the archive lacks.
    Gap,
}

impl ArchiveJudge {
    pub(crate) fn new(last: u64) -> ArchiveJudge {
        ArchiveJudge { judge: judge::Judge { last, runs: Runs::default() }, parts: Vec::new() }
    }

    /// The first entry of an unfinished large transaction, which will be needed again.
    pub(crate) fn needs(&self) -> Option<u64> {
        self.judge.runs.open().and(self.parts.first().copied())
    }

    pub(crate) fn new_term(&mut self, term: u64) {
        self.judge.runs.new_term(term);
    }

    /// Notes that a large transaction has ended without a commit.
    pub(crate) fn void(&mut self, id: TxnId) {
        self.judge.runs.void(id);
    }

    pub(crate) fn part(&mut self, at: LogPosition, head: &TransactionHead, txn: &Transaction<'_>) {
        let Some(part) = Part::new(head, txn) else { return };
        match self.judge.part(&Candidate::new(at, head), &part) {
            Taken::Begun => self.parts = vec![at.index],
            Taken::Continued => self.parts.push(at.index),
            Taken::Skipped(_) => {}
        }
    }

    pub(crate) fn transaction(
        &mut self,
        at: LogPosition,
        head: &TransactionHead,
        txn: &Transaction<'_>,
    ) -> Effect {
        let last = LastPart::of(txn);
        match self.judge.transaction(&Candidate::new(at, head), last.as_ref()) {
            Judged::Counts if last.is_some() => Effect::Change(std::mem::take(&mut self.parts)),
            Judged::Counts => Effect::Change(Vec::new()),
            Judged::Missing => Effect::Gap,
            Judged::Known | Judged::Skipped => Effect::Nothing,
        }
    }
}
