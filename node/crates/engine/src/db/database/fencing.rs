//! Fences a replica ([`crate::db::repair::fence`]), and keeps track of its repair.

use super::{Database, State};
use crate::db::repair::Progress;
use crate::db::repair::fence::Fence;
use std::sync::Arc;
use tracing::error;

impl Database {
    /// Fences the database on this node, as it doesn't match the log, and requests a repair.
    pub(in crate::db) fn fence_now(self: &Arc<Self>, why: impl Into<Fence>) {
        self.fence(&mut self.state(), why);
    }

    /// As [`Database::fence_now`], for a caller that holds the state lock.
    pub(super) fn fence(self: &Arc<Self>, state: &mut State, why: impl Into<Fence>) {
        let fence = why.into();
        // Work that a drop has overtaken finds no files, which is no fault of the replica.
        if !self.is_dropped() {
            error!(database = self.name, "fenced: {fence}");
            if !state.health.is_fenced() {
                self.context.repair_stats.record_fence(self.id, fence.why());
            }
        }
        state.health.set_fence(fence);
        self.step(state, |path| path.report_unpublishable());
        self.storage.request_repair();
    }

    /// The reason why the database is fenced, or `None` if it isn't.
    pub fn fenced(&self) -> Option<String> {
        self.state().health.fence().map(Fence::to_string)
    }

    /// Records why a fenced database can't be repaired.
    pub(crate) fn set_unrepaired(&self, why: String) {
        self.state().health.set_unrepaired(why);
    }

    /// Records the progress of a transfer.
    pub(crate) fn set_transfer(&self, progress: Option<Progress>) {
        self.state().health.set_transfer(progress);
    }

    /// Prepares a fenced database for repair: new entries stay queued until the repair ends. Returns the index of the
    /// last processed entry.
    pub(crate) fn hold_entries(&self) -> u64 {
        let mut state = self.state();
        let processed = self.processed_index();
        if state.health.is_fenced() {
            state.apply.hold_after(processed);
        }
        processed
    }
}
