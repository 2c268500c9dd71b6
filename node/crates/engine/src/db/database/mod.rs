//! One open database on this node: the lock over its components' state, and the operations that span components.
//!
//! ```text
//! app ──acquire──► lease, grant ──► app writes its WAL ──commit──► pending ──propose──► Raft
//!                                                                          │
//! Raft ──entries, in order──► queue ──► worker: verify ────────┬─ pending: notify the app; it publishes
//!                                                              └─ else: the applier publishes
//! ```
//!
//! One lock, held only briefly, protects the state; the worker and checkpoints do their file I/O outside it. The
//! components ([`quire_node_writers`], `super::apply`, [`super::repair`], [`super::storage`]) don't depend on this
//! module.
//!
//! | purpose | modules |
//! |---|---|
//! | write | `writing` runs the write path |
//! | apply the log | `dispatch`, then `worker` with `publish` and `merge`; `backlog` and `lag` bound the queue |
//! | keep the files current | `checkpoint`, `shrink`; [`view`] reads the database at one entry |
//! | find faults | `head`, `scrub`, `verify`, `external`, `offline`, `unproven`, `recovering` |
//! | repair faults | `fencing`, `install` |
//! | open, close and report | `open`, `lifecycle`, `status` |

pub(crate) mod backlog;
mod checkpoint;
mod dispatch;
mod external;
mod fencing;
mod head;
mod install;
mod lag;
pub(crate) mod lifecycle;
mod merge;
mod offline;
mod open;
mod publish;
mod recovering;
#[cfg(test)]
pub(crate) mod regressions;
pub(crate) mod scrub;
mod shrink;
pub(crate) mod status;
#[cfg(test)]
mod testing;
mod unproven;
mod verify;
pub mod view;
mod worker;
mod writing;

pub use status::DatabaseStatus;

use crate::db::DbError;
use crate::db::apply::ApplyState;
use crate::db::apply::applied::Applied;
use crate::db::apply::commit::{Advanced, Commit};
use crate::db::context::Context;
use crate::db::repair::Health;
use crate::db::repair::external::ExternalWrites;
use crate::db::storage::Storage;
use crate::db::storage::growth::WalGrowth;
use crate::db::storage::side_file::Durable;
use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use quire_node_writers::WritePath;
use quire_raft::LogPosition;
use quire_vfs::format::PageSize;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::watch;

/// The maximum number of concurrent lease requests per database, so that a busy database can't starve the others.
const MAX_LEASE_REQUESTS: usize = 24;

/// The state of all components, under one lock. Each component's fields are private.
#[derive(Debug)]
struct State {
    write: WritePath,
    apply: ApplyState,
    applied: Applied,
    health: Health,
    growth: WalGrowth,
    /// Since when an app without a lease has held the gate lock, and the last entry at that time.
    gate_held: Option<(Instant, u64)>,
}

impl State {
    fn is_durable(&self) -> bool {
        // The log must keep the entries that a fenced database has skipped, and the parts of an open large transaction.
        let is_complete = !self.health.is_fenced() && self.apply.large_txn().parts() == 0;
        self.apply.is_idle() && is_complete && self.applied.is_durable()
    }

    /// Verifies a committed transaction and advances the applied state, unless the replica is fenced.
    fn verify_and_advance(&mut self, storage: &Storage, commit: &Commit) -> Advanced {
        if self.health.is_fenced() {
            return Ok(None);
        }
        DbError::check(self.apply.publisher().is_none(), "a second publication would be in doubt")?;
        commit.apply_to(&mut self.applied, storage, |id| self.write.take_delta(id))
    }
}

/// Which entries the log must keep for a database.
pub(crate) struct LogRequirement {
    /// The position of the last entry in the database file.
    pub(crate) durable: LogPosition,
    /// Whether the log must keep the entries after `durable`, such as the parts of an unfinished large transaction.
    pub(crate) needs_later_entries: bool,
}

/// An open database: this node's replica, its writers, and its queue of committed entries.
#[derive(Debug)]
pub struct Database {
    /// The database's id in the cluster.
    pub id: DbId,
    /// The name by which apps and clients open it.
    pub name: String,
    /// The page size.
    pub page_size: PageSize,
    pub(crate) context: Arc<Context>,
    /// The database's files and their locks.
    pub storage: Storage,
    /// Has a receiver for each commit on this node that a backlog of its app's files delays.
    pub(crate) file_backlog: watch::Sender<()>,
    state: Mutex<State>,
    /// Wakes a worker that waits for the gate lock when an app requests its transaction's outcome.
    app_returned: Condvar,
    /// The index of the last processed entry, for callers that wait for an entry.
    progress: watch::Sender<u64>,
    external: ExternalWrites,
    /// Limits the requests that wait for the lease on the leader.
    pub(crate) lease_requests: tokio::sync::Semaphore,
    /// Permits one transfer to this node at a time.
    pub(crate) transfers: Arc<tokio::sync::Mutex<()>>,
    /// Whether a snapshot's transfer waits for `transfers`.
    pub(crate) is_snapshot_waiting: AtomicBool,
}

impl Database {
    /// The path of the database file.
    pub fn path(&self) -> &Path {
        self.storage.path()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Reads the applied state, with the database's lock held.
    pub fn with_applied<T>(&self, read: impl FnOnce(&Applied) -> T) -> T {
        read(&self.state().applied)
    }

    /// Reads the state of checks and repairs, with the database's lock held.
    pub(crate) fn with_health<T>(&self, read: impl FnOnce(&Health) -> T) -> T {
        read(&self.state().health)
    }

    /// Whether the database has been dropped.
    pub fn is_dropped(&self) -> bool {
        self.storage.is_dropped()
    }

    /// The recorded state of the database file: its last entry, and the target of the latest checkpoint.
    pub fn stored(&self) -> Durable {
        self.state().applied.durable()
    }

    /// The size in pages after the last applied entry.
    pub fn pages(&self) -> u32 {
        self.state().applied.pages()
    }

    /// Which entries the log must keep for this database.
    pub(crate) fn log_requirement(&self) -> LogRequirement {
        let state = self.state();
        // A database that is marked as behind gets the missing entries from another node, not from the log.
        let is_left_behind =
            state.health.is_fenced() && state.apply.behind().is_some_and(|behind| behind.is_recorded);
        LogRequirement {
            durable: state.applied.durable().position,
            needs_later_entries: !is_left_behind && !state.is_durable(),
        }
    }

    /// Whether the database file contains all entries that were dispatched to the database.
    pub(in crate::db) fn is_durable(&self) -> bool {
        self.state().is_durable()
    }
}
