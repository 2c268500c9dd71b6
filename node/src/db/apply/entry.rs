//! The log entries of one database, on their way from the log to its worker. They are decided already
//! ([`crate::core::heads`]): the replica only carries the decisions out.

use crate::core::command::TransactionHead;
use crate::core::head::Decision;
use crate::core::heads::{HeadAt, Heads};
use crate::db::database::{Database, Work};
use bytes::Bytes;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use std::sync::Arc;

/// A transaction, or a part of one, as the log has it.
#[derive(Debug)]
pub struct Logged {
    pub position: LogPosition,
    pub head: TransactionHead,
    pub body: Bytes,
}

/// An entry of the log that is one database's.
#[derive(Debug)]
pub enum Entry {
    /// A committed transaction, or the last part of one.
    Transaction(Logged),
    /// A part of the open run.
    Part(Logged),
    /// A transaction or a part that wasn't accepted.
    Skipped {
        index: u64,
        id: TxnId,
        is_part: bool,
        decision: Decision,
    },
    /// A large transaction has ended without a commit.
    Void {
        index: u64,
    },
    Verify {
        index: u64,
        files: bool,
        scrub: bool,
    },
}

impl Entry {
    /// Has the heads decide a transaction or a part, whose decoded body is `txn`.
    pub fn decide(heads: &mut Heads, logged: Logged, txn: &Transaction<'_>) -> Entry {
        let is_part = matches!(txn.piece(), Piece::Part { .. });
        match heads.decide(logged.position, &logged.head, txn) {
            Decision::Accepted if is_part => Entry::Part(logged),
            Decision::Accepted => Entry::Transaction(logged),
            decision => Entry::Skipped { index: logged.position.index, id: txn.id(), is_part, decision },
        }
    }

    /// Its index, if the replica may have to read it again after a restart.
    pub(in crate::db) fn changes_at(&self) -> Option<u64> {
        match self {
            Entry::Transaction(logged) | Entry::Part(logged) => Some(logged.position.index),
            Entry::Skipped { index, .. } | Entry::Void { index } => Some(*index),
            Entry::Verify { .. } => None,
        }
    }

    /// Bytes that it takes in memory, apart from itself.
    pub(in crate::db) fn bytes(&self) -> usize {
        match self {
            Entry::Transaction(logged) | Entry::Part(logged) => logged.body.len(),
            _ => 0,
        }
    }
}

impl Database {
    /// Takes the next entry in log order, and the head after it. To be called on a runtime thread: it never waits.
    pub fn take(self: &Arc<Self>, entry: Entry, head: Option<HeadAt>) {
        // A part's pages are hashed before the lock is taken.
        let pages = if let Entry::Part(logged) = &entry { self.hash_part(logged) } else { None };
        let state = &mut *self.state();
        match entry {
            Entry::Transaction(logged) => {
                self.take_transaction(state, logged);
                state.head = head;
            }
            Entry::Part(logged) => {
                self.take_part(state, &logged, pages);
                state.skip(Some(logged.position.index));
                state.set_head(head);
            }
            Entry::Skipped { index, id, is_part, decision } => {
                self.step(state, |path| path.on_skipped(index, id, is_part, decision));
                state.set_head(head);
                self.check_head(state);
                state.skip(Some(index));
            }
            Entry::Void { index } => {
                state.set_head(head);
                state.skip(Some(index));
            }
            Entry::Verify { index, files, scrub } => {
                state.set_head(head);
                self.check_head(state);
                state.queue.push(Work::Verify { index, files, scrub });
            }
        }
        // Others may have waited for it, here or on other nodes.
        self.step(state, |path| path.poll());
        self.wake(state);
    }

    /// Takes the first entry of a term: older proposals that aren't in the log by now never will be.
    pub(in crate::db) fn take_term(self: &Arc<Self>, term: u64) {
        let state = &mut *self.state();
        self.step(state, |path| path.on_term(term));
        self.follow_head(state);
    }
}
