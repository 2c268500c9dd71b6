//! Keeps the WAL within its limit: transactions wait for the node's checkpoint, so that SQLite can restart the WAL.

use super::Connection;
use crate::format::wal_index;
use crate::shim::backpressure::{Backpressure, WalState};
use std::time::{Duration, Instant};

impl Connection {
    pub(super) fn wal_state(&self) -> Option<WalState> {
        let (region0, info) = (self.region0?, self.gate.info());
        let header = wal_index::read_header(region0)?;
        let [_, _, _, _, random_salt @ ..] = header.salts.0;
        Some(WalState {
            generation: u32::from_be_bytes(random_salt),
            limit: info.wal_limit / u64::from(info.page_size.get()),
            length: header.max_frame.0.into(),
            remaining: header.max_frame.0.saturating_sub(wal_index::backfilled(region0).0).into(),
            attempted: wal_index::backfill_attempted(region0).0.into(),
        })
    }

    /// Whether a transaction that begins now must wait for a checkpoint ([`Connection::await_checkpoint`]).
    pub(super) fn is_checkpoint_due(&self) -> bool {
        const CHECKPOINT_WAIT_INTERVAL: Duration = Duration::from_millis(500);
        self.wal_state().is_some_and(|wal| wal.length >= wal.limit && wal.is_nearly_copied())
            && self.last_checkpoint_wait.is_none_or(|at| at.elapsed() >= CHECKPOINT_WAIT_INTERVAL)
    }

    /// Called before a transaction takes a snapshot that includes WAL frames. SQLite restarts the WAL only for a writer
    /// that began when the WAL was fully checkpointed, so an unbroken sequence of writers would let it grow forever. If
    /// the WAL is too long, and the node's checkpoint is nearly complete, this method waits for the checkpoint. Returns
    /// true if the checkpoint completed: SQLite then gets BUSY for its reader slot, reads the header again
    /// (`walTryBeginRead`), and reads only the database file.
    pub(super) fn await_checkpoint(&mut self) -> bool {
        const CHECKPOINT_WAIT_TIMEOUT: Duration = Duration::from_millis(50);
        if !self.is_checkpoint_due() {
            return false;
        }
        let began = *self.last_checkpoint_wait.insert(Instant::now());
        while began.elapsed() < CHECKPOINT_WAIT_TIMEOUT {
            if self.wal_state().is_some_and(|wal| wal.remaining == 0) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }

    /// Called when a transaction has released its locks. If it has written, waits for the node's checkpoint as long as
    /// [`Backpressure`] requires.
    #[inline]
    pub(super) fn apply_backpressure(&mut self) {
        const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(10);
        if self.frames_before_write.is_some() {
            self.defer_backpressure();
            while self.has_backpressure(BACKPRESSURE_TIMEOUT) {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    /// Skips the checkpoint wait at the end of this transaction. The next transaction must poll
    /// [`Connection::has_backpressure`] instead.
    pub fn defer_backpressure(&mut self) {
        if let (Some(before), Some(wal)) = (self.frames_before_write.take(), self.wal_state()) {
            self.backpressure = Backpressure::begin(before, wal);
        }
    }

    /// Whether the caller must keep waiting for the node's checkpoint. A running checkpoint is given `timeout` to
    /// finish.
    pub fn has_backpressure(&mut self, timeout: Duration) -> bool {
        self.backpressure = self.backpressure.take().and_then(|mut wait| {
            let continues = self.wal_state().is_some_and(|wal| wait.poll(wal, timeout, Instant::now()));
            continues.then_some(wait)
        });
        self.backpressure.is_some()
    }
}
