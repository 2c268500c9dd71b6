//! Recovers a database after a restart. Its files may lack committed entries, which must be applied before the database
//! is read.
//!
//! ```text
//!                               start
//!        +------------------------+-------------------------+
//!        | a sealed state of      | a checkpoint up to N    | nothing
//!        | another node is there  | had begun, or N was     | was under
//!        |                        | published               | way
//!        |                        v                         |
//!        |              +--- INCOMPLETE ---+                |
//!        |  the log has |                  | N comes from   |
//!        |  passed N    |                  | this node's    |
//!        |  without it  v                  | log, from the  |
//!        |           FENCED                | leader's, or   |
//!        |              | a repair gets    | with a state   |
//!        | installed    | the state from   | of the leader  |
//!        v              v another node     v                v
//!        +-------> READABLE <--------------+----------------+
//! ```
//!
//! None of these paths needs a new write or a particular leader:
//!
//! - *This node's log.* Recorded publications were committed. So at startup the node applies its own log up to the last
//!   recorded publication, even if the log doesn't mark these entries as committed yet (`Health::published_before`). A
//!   node with a complete log is therefore readable, and can send its state to other nodes, before any quorum has
//!   formed.
//! - *The leader's log, or a state transfer.* If the leader has purged the entries that this node needs, it sends its
//!   state. To receive that state, the node's own connections may read the incomplete database.
//! - *A repair.* If the log has been applied beyond N, without entry N, that entry will never arrive: the database is
//!   fenced.

use super::Database;
use crate::db::repair::fence::Fence;
use crate::runtime::clock;
use quire_vfs::gate::proto::IS_COMPARED;
use std::sync::Arc;
use std::time::Duration;

/// An incomplete database is fenced when no more entries have arrived for this long.
const STRANDED_TIMEOUT: Duration = Duration::from_secs(1);

impl Database {
    /// The reason why the database can't be read, or `None` if it is readable.
    pub(crate) fn unreadable(&self) -> Option<String> {
        let state = self.state();
        let incomplete = || match state.applied.awaited_entry() {
            Some(needs) => {
                let has = state.applied.last();
                Some(format!("is incomplete after a start: it has entry {has}, and needs entry {needs}"))
            }
            None if state.applied.offline_change().is_some() => {
                Some(format!("{IS_COMPARED}: its file was changed while the node was down"))
            }
            None => {
                state.applied.unproven().map(|_| format!("{IS_COMPARED}: all its pages are being verified"))
            }
        };
        state.health.fence().map(Fence::to_string).or_else(incomplete)
    }

    /// Whether the database is unreadable only until its file has been compared with the log.
    pub(crate) fn is_compared(&self) -> bool {
        let state = self.state();
        let (applied, health) = (&state.applied, &state.health);
        let is_complete = !health.is_fenced() && applied.awaited_entry().is_none();
        is_complete && (applied.offline_change().is_some() || applied.unproven().is_some())
    }

    /// Fences an incomplete database if the log has been dispatched beyond the entry that it needs, as that entry will
    /// never arrive. Call it periodically.
    pub(crate) fn watch_recovery(self: &Arc<Self>, dispatched: u64) {
        let state = &mut *self.state();
        let is_waiting = state.apply.is_idle() && !state.health.is_fenced() && !self.is_dropped();
        let needs = state.applied.awaited_entry().filter(|needs| is_waiting && dispatched >= *needs);
        // Wait before fencing, as the entry may have been dispatched but not queued yet.
        if let (Some(needs), Some(waited)) =
            (needs, state.health.track_stranded(needs.is_some(), clock::now()))
            && waited >= STRANDED_TIMEOUT
        {
            let why = format!(
                "it needs entry {needs}, which is no longer in the log; its state comes from another node"
            );
            self.fence(state, why);
        }
    }
}
