//! Verifies a committed transaction before it is published. The replica must have the transaction's base entry and all
//! its parts, and the resulting checksum must equal the one in the log.

use super::applied::Applied;
use super::entry::Logged;
use super::parts::{self, PartPages};
use crate::db::DbError;
use crate::db::storage::Storage;
use crate::db::storage::side_file::Record;
use bytes::Bytes;
use quire_node_core::recovery::Publication;
use quire_vfs::fault;
use quire_vfs::format::checksum::HashDelta;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::WalTarget;
use std::sync::Arc;

/// A committed transaction that isn't applied yet.
#[derive(Debug)]
pub(crate) struct Commit {
    logged: Logged,
    /// The parts before the last one; `None` if this replica lacks some.
    before: Option<Vec<Arc<PartPages>>>,
    /// Whether the transaction may be published together with others, without a publication record of its own.
    pub(crate) is_mergeable: bool,
}

/// A transaction that is in the database's state, but not in its files yet.
#[derive(Clone, Debug)]
pub(crate) struct Unpublished {
    pub(super) id: TxnId,
    pub(super) index: u64,
    /// The index of the entry on which the transaction is based.
    base: u64,
    /// Size of the database before the transaction, in pages.
    pub(super) old_size: u32,
    /// The transaction, or its last part.
    pub(super) body: Bytes,
    /// The parts before the last one.
    pub(super) before: Vec<Arc<PartPages>>,
}

/// The transaction to publish; `None` if the replica is fenced, or has the transaction in its files already.
pub(crate) type Advanced = Result<Option<Unpublished>, DbError>;

impl Commit {
    pub(crate) fn new(logged: Logged, before: Option<Vec<Arc<PartPages>>>, is_mergeable: bool) -> Commit {
        Commit { logged, before, is_mergeable }
    }

    pub(crate) fn index(&self) -> u64 {
        self.logged.position.index
    }

    /// Bytes that the commit keeps in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.logged.body.len() + self.before.iter().flatten().map(|part| part.bytes()).sum::<usize>()
    }

    /// Verifies the commit against the applied state, and advances that state. `known_delta` returns the hashes of the
    /// transaction's pages if they were computed earlier.
    pub(crate) fn apply_to(
        &self,
        applied: &mut Applied,
        storage: &Storage,
        known_delta: impl FnOnce(TxnId) -> Option<HashDelta>,
    ) -> Advanced {
        let Logged { position, head, body } = &self.logged;
        let (index, base, last) = (position.index, head.base, applied.last());
        let verify = |applied: &Applied, found| {
            if found == head.checksum || index < applied.consistent_from() {
                return Ok(());
            }
            Err(DbError::Diverged { path: storage.path().to_owned(), index, found, expected: head.checksum })
        };
        if index < last {
            return Ok(None);
        }
        if index == last {
            return verify(applied, applied.hashes().checksum()).map(|()| None);
        }
        if base != last {
            return Err(DbError::Missing { path: storage.path().to_owned(), index, base, last });
        }
        let before = self.before.clone();
        let before =
            before.ok_or_else(|| DbError::MissingParts { path: storage.path().to_owned(), index })?;
        let txn = storage.decode(body)?;
        let id = txn.id();
        let delta = known_delta(id).unwrap_or_else(|| parts::delta(&before, &txn));
        verify(applied, applied.hashes().checksum_after(&delta))?;
        let old_size = applied.pages();
        applied.advance(*position, &delta);
        if !before.is_empty() {
            fault::point("run.admitted");
        }
        // If the transaction is in the files already, only the hashes needed updating.
        let is_new = !applied.is_published(index);
        Ok(is_new.then(|| Unpublished { id, index, base, old_size, body: body.clone(), before }))
    }
}

impl Unpublished {
    pub(crate) fn id(&self) -> TxnId {
        self.id
    }

    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    pub(crate) fn body(&self) -> &Bytes {
        &self.body
    }

    /// The transaction's publication record, for a commit frame at `target`.
    pub(crate) fn record(&self, target: WalTarget) -> Record {
        let publication =
            Publication { index: self.index, salts: target.salts, frame: target.frame, seen: false };
        Record { publication, base: self.base, txn: self.id }
    }
}
