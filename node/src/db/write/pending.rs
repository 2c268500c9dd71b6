//! Tracks an app's transaction, or a part of a large one, from the proposal until the outcome is known. A
//! database has at most one at a time, and admits no other app until then.
//!
//! The outcome comes from the log ([`crate::core::heads`]), never from what this replica has applied: a replica
//! that is fenced, or was restarted or repaired, misses commits. "Refused" lets the app repeat the transaction, so it
//! takes proof; without that, the outcome is unknown.

use crate::core::head::Decision;
use crate::core::heads::Fate;
use crate::core::lease::SessionId;
use crate::db::database::{Database, State};
use quire_vfs::format::checksum::HashDelta;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Outcome, WalTarget};
use std::sync::Arc;
use tokio::sync::oneshot;
use tracing::debug;

/// The reason for an unknown outcome that this node's log doesn't show.
const NOT_REMEMBERED: &str = "this node lacks entries that tell its outcome; ask another one with `quire tx`";

/// A proposal whose outcome is unknown.
#[derive(Debug)]
pub(in crate::db) struct Pending {
    pub id: TxnId,
    pub piece: Piece,
    /// The term it was proposed in; unknown if it was proposed before this node was restarted.
    pub term: Option<u64>,
    pub base: u64,
    pub session: SessionId,
    /// The app's connection; `None` once the app has stopped waiting.
    pub waiter: Option<oneshot::Sender<Outcome>>,
}

#[derive(Debug)]
pub(in crate::db) enum Piece {
    /// A part, with its sequence. It takes no effect by itself: *committed* says that it is in the log and counts.
    Part(u32),
    /// All of it, or its last part.
    Commit {
        target: WalTarget,
        /// Computed when it was proposed.
        delta: Option<HashDelta>,
    },
}

impl Pending {
    /// Whether it is a transaction, and not only a part of one.
    pub(in crate::db) fn is_commit(&self) -> bool {
        matches!(self.piece, Piece::Commit { .. })
    }

    /// Whether it is this whole transaction, or its last part.
    pub(in crate::db) fn commits(&self, id: TxnId) -> bool {
        self.id == id && self.is_commit()
    }
}

impl State {
    /// The pending transaction, if it is this one, and not only a part of it.
    pub(in crate::db) fn commit_of(&mut self, id: TxnId) -> Option<&mut Pending> {
        self.pending.as_mut().filter(|pending| pending.commits(id))
    }

    /// Whether an app waits for this transaction to be committed.
    pub(in crate::db) fn is_awaited(&self, id: TxnId) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.commits(id) && pending.waiter.is_some())
    }

    /// Waits for the outcome of what is proposed now.
    pub(in crate::db) fn expect(&mut self, pending: Pending) -> oneshot::Receiver<Outcome> {
        let (tx, rx) = oneshot::channel();
        self.pending = Some(Pending { waiter: Some(tx), ..pending });
        rx
    }

    /// Ends the pending transaction with its outcome.
    pub(in crate::db) fn decide(&mut self, outcome: Outcome) {
        if let Some(waiter) = self.pending.take().and_then(|pending| pending.waiter) {
            let _ = waiter.send(outcome);
        }
    }

    /// Refuses the pending transaction, which has no effect.
    pub(in crate::db) fn refuse(&mut self, why: &str) {
        self.decide(Outcome::Refused(why.to_owned()));
    }
}

/// The answer to an app that asks for a transaction's outcome.
#[derive(Debug)]
pub enum Resolution {
    /// The outcome is known.
    Known(Outcome),
    /// The transaction is pending in this process.
    Pending(oneshot::Receiver<Outcome>),
    /// This process doesn't know it, and has to wait for a barrier to be certain.
    Unproven(oneshot::Receiver<Outcome>),
}

impl Database {
    /// Refuses this transaction, if it is pending, as it was definitely not proposed.
    pub fn abort(self: &Arc<Self>, id: TxnId, why: &str) {
        let mut state = self.state();
        if state.pending.as_ref().is_some_and(|pending| pending.id == id) {
            state.refuse(why);
        }
        self.advance(&mut state);
    }

    /// Ends the wait for a transaction, once every entry that could contain it has been handed over.
    pub async fn conclude(self: &Arc<Self>, id: TxnId) {
        if self.commit_index(id).is_some() {
            // The worker tells the app.
            self.settled().await;
        }
        let mut state = self.state();
        if state.pending.as_ref().is_some_and(|pending| pending.id == id) {
            self.end_pending(&mut state, "it is not in the log");
        }
        self.advance(&mut state);
    }

    /// Ends the pending transaction, which no later entry can commit, with the outcome that the log shows.
    pub(in crate::db) fn end_pending(&self, state: &mut State, why: &str) {
        match &state.pending {
            Some(pending) if pending.is_commit() => {
                state.decide(self.final_outcome(pending.id, pending.base, why))
            }
            _ => state.refuse(why),
        }
    }

    /// The outcome of a transaction that no later entry can commit, for an app that can't publish it any more.
    fn final_outcome(&self, id: TxnId, base: u64, why: &str) -> Outcome {
        let heads = self.context.heads();
        match heads.fate(self.id, id) {
            Some(Fate::Committed(index)) => committed_without_app(index),
            Some(Fate::Refused(_)) => Outcome::Refused(why.to_owned()),
            Some(Fate::Absent(_)) if heads.reaches(self.id, base) => Outcome::Refused(why.to_owned()),
            Some(Fate::Absent(_)) | None => Outcome::Unknown(NOT_REMEMBERED.into()),
        }
    }

    /// The entry that has committed a transaction, if this node remembers one.
    pub(in crate::db) fn commit_index(&self, id: TxnId) -> Option<u64> {
        match self.context.heads().fate(self.id, id) {
            Some(Fate::Committed(index)) => Some(index),
            _ => None,
        }
    }

    /// Answers the pending transaction of a fenced replica if it has committed: its app must not publish it.
    pub(in crate::db) fn report_unpublishable(&self, state: &mut State) {
        let pending = state.pending.as_ref().filter(|pending| pending.is_commit());
        if let Some(index) = pending.and_then(|pending| self.commit_index(pending.id)) {
            let why = format!("it is committed at index {index}, but {} is fenced on this node", self.name);
            state.decide(Outcome::Unknown(why));
        }
    }

    /// Takes the entry of a transaction or a part that wasn't accepted.
    pub(in crate::db) fn take_skipped(
        &self,
        state: &mut State,
        entry: (u64, TxnId, bool),
        decision: Decision,
    ) {
        let (index, id, is_part) = entry;
        debug!(database = self.name, index, transaction = %id, is_part, ?decision, "skipped");
        if state.pending.as_ref().is_some_and(|pending| pending.id == id && pending.is_commit() != is_part) {
            match decision {
                Decision::Rejected(why) => state.refuse(&why.to_string()),
                _ => state.decide(Outcome::Unknown(NOT_REMEMBERED.into())),
            }
        }
    }

    /// Whether this transaction, or a part of it, is pending.
    pub fn is_open(&self, id: TxnId) -> bool {
        self.state().pending.as_ref().is_some_and(|pending| pending.id == id)
    }

    /// Notes that the app has stopped waiting for this transaction; the proposal continues.
    pub fn give_up(&self, id: TxnId) {
        if let Some(pending) = self.state().pending.as_mut().filter(|pending| pending.id == id) {
            pending.waiter = None;
        }
    }

    /// Tells a waiting app that this node won't learn the outcome.
    pub(crate) fn lose_outcome(&self, why: &str) {
        self.state().decide(Outcome::Unknown(why.to_owned()));
    }

    /// Answers an app that asks for its transaction, as it lost its connection within COMMIT.
    pub fn resolve(&self, session: SessionId, base: u64, target: WalTarget, id: TxnId) -> Resolution {
        let mut state = self.state();
        let published = state.recent.iter().find(|r| r.txn == id).map(|record| record.publication.index);
        let is_over = |index: &u64| *index <= self.dealt_with() || state.fenced.is_some();
        if let Some(index) = published.or_else(|| self.commit_index(id).filter(is_over)) {
            // Only the applier can have published it, after the app had released the lock.
            return Resolution::Known(committed_without_app(index));
        }
        let resolution = if let Some(pending) = state.commit_of(id) {
            let (tx, rx) = oneshot::channel();
            (pending.session, pending.waiter) = (session, Some(tx));
            Resolution::Pending(rx)
        } else if state.pending.is_some() {
            return Resolution::Known(self.final_outcome(id, base, "another transaction took its place"));
        } else {
            // Its term is unknown, but can't be later than the present one.
            let term = self.context.leadership.status().map(|status| status.term);
            let piece = Piece::Commit { target, delta: None };
            Resolution::Unproven(state.expect(Pending { id, piece, term, base, session, waiter: None }))
        };
        self.changed.notify_all();
        resolution
    }
}

/// The outcome for an app whose transaction has committed, and must not be published a second time.
fn committed_without_app(index: u64) -> Outcome {
    Outcome::Unknown(format!("it is committed at index {index} and its node publishes it"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::created;

    #[tokio::test]
    async fn a_part_whose_outcome_is_lost_is_answered_and_keeps_nobody_out() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let (id, piece) = (TxnId([1; 16]), Piece::Part(3));
        let pending = Pending { id, piece, term: Some(2), base: 1, session: 9, waiter: None };
        let answer = database.state().expect(pending);
        assert!(database.is_open(id) && !database.state().is_awaited(id), "it is no COMMIT");
        database.lose_outcome("gone");
        assert_eq!(answer.await.unwrap(), Outcome::Unknown("gone".into()));
        assert!(!database.is_open(id));
        database.lose_outcome("gone");
    }
}
