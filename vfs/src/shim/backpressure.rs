//! Decides when a writer waits for the node's checkpoint after its commit. No I/O.
//!
//! SQLite restarts the WAL only for a writer that begins after a complete checkpoint, which writers that run back to
//! back never do. So once the WAL is far beyond its limit, all writers wait until the node has copied all of it. In
//! plain SQLite, a writer would run the checkpoint itself, within COMMIT.

use crate::gate::BACKPRESSURE_FACTOR;
use std::time::{Duration, Instant};

/// How long to wait for a checkpoint to start. The node starts one once the transaction is published and any earlier
/// checkpoint has finished.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the rest of a nearly complete checkpoint. Writers that don't wait may keep it from completing.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);
/// No further waits for this long after a timeout: a reader on an old snapshot may be blocking the checkpoint.
const COOLDOWN: Duration = Duration::from_secs(30);

/// The state of the WAL, in bytes of pages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WalSizes {
    /// The length at which the WAL should restart.
    pub limit: u64,
    pub length: u64,
    /// The part that no checkpoint has copied.
    pub remaining: u64,
    /// The length up to which a checkpoint has begun to copy.
    pub attempted: u64,
}

impl WalSizes {
    /// The node's checkpoint threshold.
    fn threshold(self) -> u64 {
        self.limit / 4
    }

    pub(super) fn is_nearly_copied(self) -> bool {
        self.remaining <= self.threshold()
    }

    fn is_overlong(self) -> bool {
        self.length >= self.limit.saturating_mul(BACKPRESSURE_FACTOR)
    }
}

/// The waits of one connection.
#[derive(Debug, Default)]
pub(super) struct Backpressure {
    wait: Option<Wait>,
    timed_out_at: Option<Instant>,
    /// The WAL's length after the last wait. If readers have prevented the restart, the WAL may grow by the checkpoint
    /// threshold before the next wait, so that not every commit pays for a checkpoint.
    resumed_at: Option<u64>,
}

#[derive(Debug)]
struct Wait {
    since: Instant,
    /// The WAL's length when the wait began.
    length: u64,
    nearly_copied_since: Option<Instant>,
}

impl Backpressure {
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Begins a wait if one is due after a write transaction. `before` is the WAL's length when that began.
    pub(super) fn begin(&mut self, before: u64, wal: WalSizes) {
        self.wait = None;
        // A single large transaction needn't wait: the next transaction finds the WAL checkpointed, or else waits when
        // it ends.
        if before < wal.limit || !wal.is_overlong() {
            self.resumed_at = None;
            return;
        }
        let has_just_waited =
            self.resumed_at.is_some_and(|length| (length..length + wal.threshold()).contains(&wal.length));
        let now = Instant::now();
        if !has_just_waited && self.timed_out_at.is_none_or(|at| now - at >= COOLDOWN) {
            self.wait = Some(Wait { since: now, length: wal.length, nearly_copied_since: None });
        }
    }

    /// Whether the wait continues. A running checkpoint is given `timeout` to finish.
    pub(super) fn poll(&mut self, wal: WalSizes, timeout: Duration, now: Instant) -> bool {
        let Some(wait) = &mut self.wait else { return false };
        let continues = if !wal.is_overlong() || wal.remaining == 0 {
            false
        } else if wal.is_nearly_copied() {
            now - *wait.nearly_copied_since.get_or_insert(now) < COMPLETION_TIMEOUT
        } else if now - wait.since < if wal.attempted >= wait.length { timeout } else { START_TIMEOUT } {
            true
        } else {
            self.timed_out_at = Some(now);
            false
        };
        if !continues {
            (self.wait, self.resumed_at) = (None, Some(wal.length));
        }
        continues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 100;
    const LIMIT: u64 = 4 * THRESHOLD;
    const OVERLONG: u64 = BACKPRESSURE_FACTOR * LIMIT;
    const TIMEOUT: Duration = Duration::from_secs(10);

    fn wal(length: u64, remaining: u64) -> WalSizes {
        WalSizes { limit: LIMIT, length, remaining, attempted: length - remaining }
    }

    /// Ends a small transaction, and returns whether the writer waits.
    fn commit(backpressure: &mut Backpressure, wal: WalSizes) -> bool {
        backpressure.begin(wal.length - 1, wal);
        backpressure.poll(wal, TIMEOUT, Instant::now())
    }

    /// Regression: writers resumed while a little remained to be copied, so the WAL never restarted.
    #[test]
    fn a_writer_waits_until_an_overlong_wal_is_fully_copied() {
        let mut backpressure = Backpressure::default();
        assert!(!commit(&mut backpressure, wal(OVERLONG - 1, LIMIT)));
        assert!(commit(&mut backpressure, wal(OVERLONG, 1)));
        assert!(!backpressure.poll(wal(OVERLONG, 0), TIMEOUT, Instant::now()));
    }

    #[test]
    fn a_wal_that_did_not_restart_grows_by_the_threshold_between_waits() {
        let mut backpressure = Backpressure::default();
        assert!(commit(&mut backpressure, wal(OVERLONG, 1)));
        assert!(!backpressure.poll(wal(OVERLONG, 1), TIMEOUT, Instant::now() + COMPLETION_TIMEOUT));
        assert!(!commit(&mut backpressure, wal(OVERLONG + THRESHOLD - 1, 1)));
        assert!(commit(&mut backpressure, wal(OVERLONG + THRESHOLD, 1)));
    }

    #[test]
    fn a_blocked_checkpoint_delays_a_writer_once() {
        let (mut backpressure, blocked) = (Backpressure::default(), wal(OVERLONG, LIMIT));
        assert!(commit(&mut backpressure, blocked));
        let later = Instant::now() + START_TIMEOUT;
        assert!(backpressure.poll(WalSizes { attempted: OVERLONG, ..blocked }, TIMEOUT, later));
        assert!(!backpressure.poll(blocked, TIMEOUT, later));
        assert!(!commit(&mut backpressure, wal(2 * OVERLONG, OVERLONG)));
    }

    #[test]
    fn a_single_large_transaction_does_not_wait() {
        let mut backpressure = Backpressure::default();
        backpressure.begin(LIMIT - 1, wal(OVERLONG, OVERLONG));
        assert!(!backpressure.is_waiting());
    }
}
