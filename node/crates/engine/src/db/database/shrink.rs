//! Returns the disk space of a WAL that a long read or a large transaction has extended. SQLite only reuses it.
//!
//! The worker truncates the file under the gate lock, so no transaction is being written. It keeps all published
//! frames, so readers are unaffected, and the space that is allocated for pipelined commits. An idle database has no
//! writer that would restart its WAL, so the worker does that first.

use super::Database;
use super::worker::Worker;
use crate::db::DbError;
use crate::db::apply::queue::Work;
use crate::runtime::clock;
use std::sync::Arc;

impl Database {
    /// Has the worker truncate the WAL file if it is too long. Call it periodically.
    pub(crate) fn watch_wal_size(self: &Arc<Self>) {
        let (Some(header), length) = (self.storage.index_header(), self.storage.wal_file_bytes()) else {
            return;
        };
        let state = &mut *self.state();
        state.growth.observe(header, clock::now());
        if state.growth.shrink_target(length).is_some() && state.apply.blocked_since().is_none() {
            state.apply.push(Work::ShrinkWal);
            self.wake(state);
        }
    }
}

impl Worker {
    /// Truncates a part of the WAL file if that is due, unless an app is writing.
    pub(super) fn shrink_wal(&self) {
        let Database { storage, .. } = &*self.database;
        let length = storage.wal_file_bytes();
        let target = {
            let state = self.database.state();
            // No further writer is admitted while the worker runs.
            let is_free = !state.write.has_admitted_writer() && !state.health.is_fenced();
            state.growth.shrink_target(length).filter(|_| is_free && storage.retired().is_none())
        };
        if let Some(target) = target
            && matches!(storage.try_lock_gate(), Ok(true))
        {
            let result = self.truncate_wal(target);
            storage.unlock_gate();
            if let Err(error) = result {
                self.database.warn(format_args!("the WAL keeps its size: {error}"));
            }
        }
    }

    fn truncate_wal(&self, target: u64) -> Result<(), DbError> {
        let (database, storage) = (&self.database, &self.database.storage);
        let mut files = storage.files();
        // Changes by other programs are left for the repair.
        let header = storage.index_header().filter(|header| files.is_known_header(header));
        let Some(mut header) = header.filter(|_| storage.check_wal() && !files.is_wal_hidden()) else {
            return Ok(());
        };
        let mut state = database.state();
        // A pipelined writer's turn names the header, so none may begin before the restart is complete.
        if !database.step(&mut state, |path| path.has_local_writers()) {
            files.release_allocation();
            if state.growth.is_idle() {
                header = files.restart_unused_wal(header)?;
            }
        }
        drop(state);
        files.truncate_wal(&header, target)
    }
}
