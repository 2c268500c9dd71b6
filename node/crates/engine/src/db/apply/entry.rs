//! The log entries of one database, as they are passed to its worker. Each entry has already been accepted or rejected
//! ([`quire_node_core::heads`]); the replica only carries out that decision.

use bytes::Bytes;
use quire_node_core::command::TransactionHead;
use quire_node_core::head::Decision;
use quire_node_core::heads::Heads;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};

/// A transaction, or a part of one, as stored in the log.
#[derive(Debug)]
pub(crate) struct Logged {
    pub position: LogPosition,
    pub head: TransactionHead,
    pub body: Bytes,
}

/// A log entry that belongs to one database.
#[derive(Debug)]
pub(crate) enum Entry {
    /// A committed transaction, or the last part of one.
    Transaction(Logged),
    /// A part of the open large transaction.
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
    /// Accepts or rejects a transaction or a part, according to its database's head. `txn` is its decoded body.
    pub(crate) fn decide(heads: &mut Heads, logged: Logged, txn: &Transaction<'_>) -> Entry {
        let is_part = matches!(txn.piece(), Piece::Part { .. });
        match heads.decide(logged.position, &logged.head, txn) {
            Decision::Accepted if is_part => Entry::Part(logged),
            Decision::Accepted => Entry::Transaction(logged),
            decision => Entry::Skipped { index: logged.position.index, id: txn.id(), is_part, decision },
        }
    }

    /// The entry's index, if the replica may have to replay the entry after a restart.
    pub(crate) fn replay_index(&self) -> Option<u64> {
        match self {
            Entry::Transaction(logged) | Entry::Part(logged) => Some(logged.position.index),
            Entry::Skipped { index, .. } | Entry::Void { index } => Some(*index),
            Entry::Verify { .. } => None,
        }
    }

    /// The size of the entry's body in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Entry::Transaction(logged) | Entry::Part(logged) => logged.body.len(),
            _ => 0,
        }
    }
}
