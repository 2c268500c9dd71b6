//! Lets a node continue while one app is stalled: stopped or swapped out within a transaction. Such an app
//! holds the gate lock, or must publish its own transaction first, so the worker can't publish transactions
//! of other nodes. The other nodes and databases continue. Entries wait in the queue up to a bound. Beyond
//! that, they are discarded, and the database is *behind*: it is fenced until the app continues or dies, and
//! then gets its state from another node.
//!
//! A database also falls behind if a stalled app or a fault in its files keeps it from installing the state
//! of a Raft snapshot, so that the other databases and this node's vote needn't wait for it
//! ([`Database::leave_behind`]).
//!
//! The empty file `NAME.db-behind` records that durably. From then on the log can be purged, as the database
//! doesn't need it. A node that finds the file at its start fences the database. The file is removed when the
//! database file holds the installed state.

use crate::core::clock;
use crate::core::files::{beside, remove_if_there, sync_dir};
use crate::db::DbError;
use crate::db::database::{Database, State, Work};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::warn;

/// An app that blocks the worker for longer than this is stalled.
const PATIENCE: Duration = Duration::from_secs(2);

/// The entries that a database has discarded.
#[derive(Clone, Copy, Debug)]
pub(in crate::db) struct Behind {
    /// The last discarded entry that this process knows.
    pub(in crate::db) last: u64,
    /// Whether the file `NAME.db-behind` is on disk.
    pub(in crate::db) is_recorded: bool,
}

/// The file that marks a database as behind.
pub(in crate::db) fn behind_path(database: &Path) -> PathBuf {
    beside(database, "-behind")
}

/// Marks a database as behind, durably.
pub(crate) fn record(database: &Path) -> io::Result<()> {
    let path = behind_path(database);
    File::create(&path)?.sync_all()?;
    sync_dir(&path)
}

/// Removes the mark, as the database has its state again.
pub(in crate::db) fn forget(database: &Path) {
    let path = behind_path(database);
    // If it stays, the next start fetches the state once more.
    if let Err(error) = remove_if_there(&path) {
        warn!("{}: {error}", path.display());
    }
}

impl State {
    /// Describes a stalled app that keeps this node from applying entries.
    pub(in crate::db) fn lagging(&self) -> Option<String> {
        let since = self.stalled_for()?.as_secs();
        Some(format!("an app on this node stopped in the middle of a transaction {since} s ago"))
    }

    /// Since when an app keeps the worker from publishing: it holds the gate lock, or hasn't published its
    /// own transaction yet.
    fn stuck_since(&self) -> Option<Instant> {
        let publishing = self.publishing.as_ref().filter(|publishing| !publishing.ended);
        self.stuck.or(publishing.map(|publishing| publishing.since))
    }

    /// How long an app has been stalled, if one is.
    fn stalled_for(&self) -> Option<Duration> {
        self.stuck_since().map(clock::since).filter(|since| *since > PATIENCE)
    }

    /// Whether an app is stalled.
    pub(in crate::db) fn has_stalled_app(&self) -> bool {
        self.stalled_for().is_some()
    }

    /// Notes entries up to this one that the worker doesn't apply.
    pub(in crate::db) fn skip(&mut self, index: Option<u64>) {
        let Some(index) = index else { return };
        if let Some(behind) = &mut self.behind {
            behind.last = behind.last.max(index);
        }
        self.queue.skip(index);
    }
}

impl Database {
    /// Puts an entry in the queue, if there is room for it.
    pub(in crate::db) fn keep(self: &Arc<Self>, state: &mut State, work: Work) {
        let bytes = work.held_bytes();
        let is_full = state.queue.bytes() + bytes > self.context.settings.queue_bytes;
        // Without a stalled app, the worker makes room, for which the node waits (`crate::db::database::backlog`).
        if state.has_stalled_app() && (is_full || state.behind.is_some()) {
            if state.behind.is_none() {
                let why = "an app on this node has stopped in the middle of a transaction, and later commits are no longer \
                           kept; its state comes from another node when the app goes on, or is ended";
                self.fall_behind(state, why.into());
                let database = self.clone();
                self.context.run_blocking(move || {
                    if let Err(error) = database.record_behind() {
                        // In that case the log is kept for it.
                        warn!("{}: {error}", behind_path(database.path()).display());
                    }
                });
            }
            return state.skip(work.entry());
        }
        state.queue.push(work);
        self.queue_changed(state);
    }

    /// Discards all entries up to `last`, which the log no longer has. Returns when the mark is durable.
    pub(crate) async fn leave_behind(self: &Arc<Self>, last: u64, why: String) -> Result<(), DbError> {
        {
            let mut state = self.state();
            if state.behind.is_none() {
                self.fall_behind(&mut state, why);
            }
            if let Some(behind) = &mut state.behind {
                behind.last = behind.last.max(last);
                if behind.is_recorded {
                    return Ok(());
                }
            }
        }
        let database = self.clone();
        let recorded = self.context.on_thread(move || database.record_behind()).await;
        let recorded = recorded.unwrap_or_else(|_| Err(io::Error::other("the node is shutting down")));
        recorded.map_err(DbError::io(self.path(), "putting on record that it is behind"))
    }

    /// Discards the waiting entries, and fences the database. [`Database::record_behind`] must follow.
    fn fall_behind(self: &Arc<Self>, state: &mut State, why: String) {
        let last = state.queue.discard_entries();
        self.queue_changed(state);
        state.behind = Some(Behind { last: 0, is_recorded: false });
        state.skip(last);
        self.fence(state, why);
    }

    /// Records durably that the database lacks entries. Blocks.
    fn record_behind(&self) -> io::Result<()> {
        record(self.path())?;
        match &mut self.state().behind {
            Some(behind) => {
                behind.is_recorded = true;
                // The manifest no longer has to wait for this database.
                let _ = self.context.checkpoints.send(self.id);
            }
            // The database was repaired meanwhile.
            None => forget(self.path()),
        }
        Ok(())
    }

    /// Whether an app keeps the worker from publishing, even for a moment.
    pub fn is_stuck(&self) -> bool {
        self.state().stuck_since().is_some()
    }

    /// Whether an app has kept the worker from publishing for longer than a moment.
    pub(crate) fn has_stalled_app(&self) -> bool {
        self.state().has_stalled_app()
    }
}
