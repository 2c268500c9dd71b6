//! Keeps a node running while an app is stalled, that is, stopped or swapped out within a transaction. Such an app
//! holds the gate lock, or must publish its own transaction first, so the worker can't publish transactions
//! of other nodes. The other nodes and databases continue. Entries wait in the queue up to a bound. Beyond that bound
//! they are discarded, and the database is *behind*: it is fenced until the app continues or dies, and then gets its
//! state from another node.
//!
//! A database also falls behind if a stalled app or a fault in its files keeps it from installing the state of a Raft
//! snapshot. The other databases and this node's Raft membership then needn't wait for it ([`Database::leave_behind`]).
//!
//! The empty marker file `NAME.db-behind` durably records that the database is behind. The log can then be purged, as
//! the database no longer needs it. A node that finds the marker at startup fences the database. The marker is removed
//! once the database file holds the installed state.

use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::commit::Commit;
use crate::db::apply::queue::Work;
use crate::db::storage::behind::{self, behind_path};
use std::io;
use std::sync::Arc;
use tracing::warn;

impl Database {
    /// Queues a transaction, or discards it if a stalled app has let the queue fill up.
    pub(super) fn queue_commit(self: &Arc<Self>, state: &mut State, commit: Commit) {
        let (index, work) = (commit.index(), Work::Commit(commit));
        let bytes = work.held_bytes();
        let is_full = state.apply.queued_bytes() + bytes > self.context.settings.queue_bytes;
        // Without a stalled app, the node waits for the worker to free capacity instead (`super::backlog`).
        if state.apply.stalled_for().is_some() && (is_full || state.apply.behind().is_some()) {
            if state.apply.behind().is_none() {
                let why = "an app on this node has stopped in the middle of a transaction, and later commits are no longer \
                           kept; its state comes from another node when the app continues or exits";
                self.fall_behind(state, why.into());
                let database = self.clone();
                self.context.run_blocking(move || {
                    if let Err(error) = database.record_behind() {
                        // Without the marker file, the log keeps this database's entries.
                        warn!("{}: {error}", behind_path(database.path()).display());
                    }
                });
            }
            return state.apply.skip(index);
        }
        state.apply.push(work);
        self.update_backlog(state);
    }

    /// Discards all entries up to `last`, which the log no longer has. Returns once the marker file is durable.
    pub(crate) async fn leave_behind(self: &Arc<Self>, last: u64, why: String) -> Result<(), DbError> {
        {
            let mut state = self.state();
            if state.apply.behind().is_none() {
                self.fall_behind(&mut state, why);
            }
            state.apply.extend_behind(last);
            if state.apply.behind().is_some_and(|behind| behind.is_recorded) {
                return Ok(());
            }
        }
        let database = self.clone();
        let recorded = self.context.on_thread(move || database.record_behind()).await;
        let recorded = recorded.unwrap_or_else(|_| Err(io::Error::other("the node is shutting down")));
        recorded.map_err(DbError::io(self.path(), "recording that it is behind"))
    }

    /// Discards the waiting entries, and fences the database. [`Database::record_behind`] must follow.
    fn fall_behind(self: &Arc<Self>, state: &mut State, why: String) {
        state.apply.fall_behind();
        self.update_backlog(state);
        self.fence(state, why);
    }

    /// Records durably that the database lacks entries. Blocks.
    fn record_behind(&self) -> io::Result<()> {
        behind::record(self.path())?;
        // Hold the state lock while removing the marker, in case the database was repaired meanwhile.
        let mut state = self.state();
        if state.apply.mark_behind_recorded() {
            // The manifest no longer has to wait for this database.
            let _ = self.context.checkpoints.send(self.id);
        } else {
            behind::clear(self.path());
        }
        Ok(())
    }

    /// Whether an app keeps the worker from publishing, however briefly.
    pub(crate) fn is_blocked_by_app(&self) -> bool {
        self.state().apply.blocked_since().is_some()
    }

    /// Whether an app has kept the worker from publishing for so long that it counts as stalled.
    pub(crate) fn has_stalled_app(&self) -> bool {
        self.state().apply.stalled_for().is_some()
    }
}
