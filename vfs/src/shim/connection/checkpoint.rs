//! An app's checkpoint. The node copies the WAL while SQLite waits for its locks, so SQLite finds nothing left to copy,
//! and reports the true counts (`sqlite3WalCheckpoint`):
//!
//! | SQLite requests | in the modes | the VFS |
//! |---|---|---|
//! | CKPT | all | has the node checkpoint, and grants the lock without taking it |
//! | WRITE | FULL, RESTART, TRUNCATE | gets the right to write, and has the node checkpoint again. While a reader prevents that, it returns BUSY, and SQLite calls the busy handler |
//! | reader slot 0 | all, if frames remain | returns BUSY, as SQLite would write the database file next |
//! | the other slots | RESTART, TRUNCATE | passes that on. SQLite then restarts the WAL, as any writer may |
//!
//! A pipelined connection checkpoints its private WAL, which proves nothing. So it gets CKPT only if the node's
//! checkpoint is complete.

use super::Connection;
use super::grant::Purpose;
use crate::shim::caller::Caller;
use crate::shim::checkpoints::{self, AUTOMATIC_FRAMES, Origin, READER_TIMEOUT};
use crate::shim::ffi::*;
use std::ffi::c_int;
use std::time::Duration;

impl Connection {
    /// Handles an exclusive lock of the wal-index if it belongs to an app's checkpoint.
    pub(super) fn checkpoint_lock(
        &mut self,
        (offset, n): (c_int, c_int),
        is_locking: bool,
        caller: &Caller<'_>,
    ) -> Option<c_int> {
        if (offset, n) == (WAL_CKPT_LOCK, 1) && !self.is_checkpointer() {
            self.is_checkpointing = is_locking && self.begin_checkpoint(caller);
            return Some(if self.is_checkpointing == is_locking { SQLITE_OK } else { SQLITE_BUSY });
        }
        match offset {
            _ if !self.is_checkpointing => None,
            _ if self.pipelined.is_some() => Some(SQLITE_OK),
            WAL_WRITE_LOCK if is_locking => Some(self.acquire_for_checkpoint()),
            WAL_WRITE_LOCK => {
                self.release();
                Some(SQLITE_OK)
            }
            WAL_READ_LOCK0 => Some(SQLITE_BUSY),
            _ => None,
        }
    }

    /// Returns whether SQLite gets CKPT.
    fn begin_checkpoint(&mut self, caller: &Caller<'_>) -> bool {
        let shared = self.region0.filter(|_| self.is_current()).and_then(checkpoints::published_header);
        let Some(shared) = shared else { return false };
        let wal = self.pipelined.as_ref().map_or(shared, |it| it.private_header());
        let timeout = match self.checkpoint_requests.record_request(&wal) {
            Origin::App => READER_TIMEOUT,
            // SQLite's automatic checkpoint runs after its statement has ended.
            _ if caller.is_running_pragma() => READER_TIMEOUT,
            Origin::Unknown if wal.max_frame.0 < AUTOMATIC_FRAMES || self.pipelined.is_some() => {
                Duration::ZERO
            }
            // Probably automatic, so the writer doesn't wait for the node. Any other mode than PASSIVE goes on to WRITE.
            Origin::Unknown => return true,
            Origin::Automatic => return false,
        };
        self.checkpoint(timeout) || self.pipelined.is_none()
    }

    /// Handles a checkpoint's request for WRITE. It succeeds only once the database file has all commits.
    pub fn acquire_for_checkpoint(&mut self) -> c_int {
        self.fingerprint = None;
        self.request_grant(0, Purpose::Checkpoint)
    }

    /// Has the node checkpoint, and waits up to `timeout` for readers. Returns whether the file has all earlier commits.
    pub(super) fn checkpoint(&mut self, timeout: Duration) -> bool {
        self.region0.is_some_and(|region0| checkpoints::run(region0, timeout, || self.gate.checkpoint()))
    }
}
