//! Closes and drops a database, and preserves the state that must survive closing or rebuilding its files.

use super::Database;
use crate::db::apply::parts::LargeTxnParts;
use crate::db::apply::queue::Work;
use crate::db::repair::verification::Verification;
use crate::db::storage::side_file::{Durable, ScrubMark};
use quire_node_core::command::DbDescriptor;
use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;
use tracing::{debug, warn};

/// The state kept in memory while a database is closed, or its files are rebuilt.
#[derive(Clone, Debug)]
pub(crate) struct DatabaseSummary {
    pub database: DbDescriptor,
    pub durable: Durable,
    pub scrub: ScrubMark,
    pub verifications: VecDeque<Verification>,
    pub large: LargeTxnParts,
}

impl Database {
    /// Whether all commits are in the database file, and no work is in progress. The caller must hold the only
    /// reference to the database.
    pub(in crate::db) fn can_close(&self) -> bool {
        let Ok(_no_transfer) = self.transfers.try_lock() else { return false };
        let state = self.state();
        let is_idle = state.apply.is_idle() && state.write.is_idle();
        let is_complete = state.applied.is_complete()
            && state.apply.head().is_none_or(|at| at.head.last == state.applied.last())
            && state.apply.behind().is_none()
            && state.apply.large_txn().parts() == 0;
        is_idle
            && is_complete
            && !state.health.is_fenced()
            && !state.apply.is_held()
            && state.health.transfer().is_none()
    }

    /// The state to keep in memory while the database is closed.
    pub(in crate::db) fn summary(&self) -> DatabaseSummary {
        let state = self.state();
        let durable = state.applied.durable();
        DatabaseSummary {
            database: DbDescriptor { id: self.id, name: self.name.clone(), page_size: self.page_size },
            durable: Durable { stamp: self.external.stamp_to_store(durable.stamp), ..durable },
            scrub: state.health.scrub_mark(),
            verifications: state.health.verifications().clone(),
            large: state.apply.large_txn().clone(),
        }
    }

    /// Restores the state that was kept while the database was closed.
    pub(in crate::db) fn resume(&self, verifications: VecDeque<Verification>, large_txn: LargeTxnParts) {
        let mut state = self.state();
        state.health.restore_verifications(verifications);
        state.apply.restore_large_txn(large_txn);
    }

    /// Logs a failure of background work. A drop removes the files without waiting for such work, so its failures
    /// are expected then, and raise no alert.
    pub(crate) fn warn(&self, message: impl Display) {
        match self.is_dropped() {
            true => debug!(database = self.name, "dropped; {message}"),
            false => warn!(database = self.name, "{message}"),
        }
    }

    /// Marks the database as dropped. Its writers are notified once all earlier work is done.
    pub(crate) fn mark_dropped(self: &Arc<Self>) {
        self.storage.mark_dropped();
        let mut state = self.state();
        // Release the entries that were held for a repair.
        state.apply.release_hold();
        state.apply.push(Work::Drop);
        self.wake(&mut state);
    }
}
