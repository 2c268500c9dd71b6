//! Closes and drops a database, and carries what outlives its open files over to the next ones.

use super::Database;
use crate::db::apply::parts::RunParts;
use crate::db::apply::queue::Work;
use crate::db::repair::verification::Verification;
use crate::db::storage::side_file::{Durable, ScrubMark};
use quire_node_core::command::Described;
use std::collections::VecDeque;
use std::sync::Arc;

/// What stays in memory of a database that is closed, or whose files are rebuilt.
#[derive(Clone, Debug)]
pub(crate) struct DatabaseSummary {
    pub database: Described,
    pub durable: Durable,
    pub scrub: ScrubMark,
    pub verifications: VecDeque<Verification>,
    pub large: RunParts,
}

impl Database {
    /// Whether the file has everything that was committed, and nothing is in progress. Only the caller may
    /// have a reference.
    pub(in crate::db) fn is_at_rest(&self) -> bool {
        let Ok(_no_transfer) = self.transfers.try_lock() else { return false };
        let state = self.state();
        let is_idle = state.apply.is_idle() && state.write.is_idle();
        let is_complete = state.applied.is_complete()
            && state.apply.head().is_none_or(|at| at.head.last == state.applied.last())
            && state.apply.behind().is_none()
            && state.apply.run().parts() == 0;
        is_idle
            && is_complete
            && !state.health.is_fenced()
            && !state.apply.is_held()
            && state.health.transfer().is_none()
    }

    /// The part that stays in memory when it is closed.
    pub(in crate::db) fn summary(&self) -> DatabaseSummary {
        let state = self.state();
        let durable = state.applied.durable();
        DatabaseSummary {
            database: Described { id: self.id, name: self.name.clone(), page_size: self.page_size },
            durable: Durable { stamp: self.external.lasting_stamp(durable.stamp), ..durable },
            scrub: state.health.scrub_mark(),
            verifications: state.health.verifications().clone(),
            large: state.apply.run().clone(),
        }
    }

    /// Continues from the remembered state.
    pub(in crate::db) fn resume(&self, verifications: VecDeque<Verification>, run: RunParts) {
        let mut state = self.state();
        state.health.restore_verifications(verifications);
        state.apply.restore_run(run);
    }

    /// Marks it as dropped. Its writers are notified once all earlier work is done.
    pub(crate) fn mark_dropped(self: &Arc<Self>) {
        self.storage.mark_dropped();
        let mut state = self.state();
        // No entry waits for a repair any more.
        state.apply.release_hold();
        state.apply.push(Work::Drop);
        self.wake(&mut state);
    }
}
