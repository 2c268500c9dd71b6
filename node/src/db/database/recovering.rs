//! Completes a database after a start. Its files may lack committed entries, and need all of them before
//! anybody reads the database.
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
//! None of these ways needs a new write or a certain leader:
//!
//! - *This node's log.* Recorded publications were committed. So the node applies its own log up to there
//!   when it starts, even if the log doesn't mark these entries as committed yet (`Database::remembers`). A
//!   node with a complete log is therefore readable, and can send its state to others, before any quorum has
//!   formed.
//! - *The leader's log, or a state.* If the leader has purged the entries that this node needs, it sends its
//!   state. The node's own connections can read the incomplete database for that.
//! - *A repair.* If the log has been applied beyond N, and N did not come with it, it never will: the database is
//!   fenced.

use crate::core::clock;
use crate::db::database::Database;
use crate::db::repair::fence::Fence;
use crate::db::repair::offline::IS_COMPARED;
use quire_vfs::format::transaction::TxnId;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An incomplete database is fenced when no more entries have come for this long.
const PATIENCE: Duration = Duration::from_secs(1);

/// Entries that a restarted database knows to be in the log.
#[derive(Debug, Default)]
pub(in crate::db) struct Remembered {
    /// Transactions that were published here, with their entries, and that its file may lack.
    pub transactions: Vec<(u64, TxnId)>,
    /// Since when it is incomplete without further entries on their way.
    pub stranded: Option<Instant>,
}

impl Database {
    /// Entries of the log that this node had applied before it was started, and that the database's file may lack.
    pub(crate) fn remembered(&self) -> Vec<u64> {
        self.state().remembered.transactions.iter().map(|(index, _)| *index).collect()
    }

    /// Whether this node had applied this transaction at this entry before its start.
    pub(crate) fn remembers(&self, index: u64, id: TxnId) -> bool {
        self.state().remembered.transactions.contains(&(index, id))
    }

    /// The last entry that changed the database.
    pub(crate) fn last(&self) -> u64 {
        self.state().applied.last()
    }

    /// Why the database can't be read, if so.
    pub fn unreadable(&self) -> Option<String> {
        let state = self.state();
        let incomplete = || match state.applied.lacks() {
            Some(needs) => {
                let has = state.applied.last();
                Some(format!("is incomplete after a start: it has entry {has}, and needs entry {needs}"))
            }
            None if state.applied.found.is_some() => {
                Some(format!("{IS_COMPARED}: its file was changed while the node was down"))
            }
            None => {
                state.applied.unproven.map(|_| format!("{IS_COMPARED}: all its pages are being verified"))
            }
        };
        state.fenced.as_ref().map(Fence::to_string).or_else(incomplete)
    }

    /// Fences a database that will stay incomplete: it got all entries up to `taken`, without the one that it
    /// needs. To be called regularly.
    pub(crate) fn watch_recovery(self: &Arc<Self>, taken: u64) {
        let mut state = self.state();
        let lacks = state
            .applied
            .lacks()
            .filter(|needs| state.is_quiet() && taken >= *needs && state.fenced.is_none());
        let Some(needs) = lacks.filter(|_| !self.is_dropped()) else {
            state.remembered.stranded = None;
            return;
        };
        // An entry may be between the log and the queue.
        let since = *state.remembered.stranded.get_or_insert_with(clock::now);
        if clock::since(since) >= PATIENCE {
            let why = format!(
                "it needs entry {needs}, which is no longer in the log; its state comes from another node"
            );
            self.fence(&mut state, why);
        }
    }
}
