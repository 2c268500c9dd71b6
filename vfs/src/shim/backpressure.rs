//! Decides when a writer waits for the node's checkpoint after its commit. No I/O.
//!
//! SQLite restarts the WAL only for a writer that begins after a complete checkpoint, which writers that run back to
//! back never do. So once the WAL is far beyond its limit, all writers wait until the node has copied all of it. In
//! plain SQLite, a writer would run the checkpoint itself, within COMMIT.
//!
//! Readers can make a wait useless, so after each wait the WAL may grow for a while before the next. The process
//! remembers this, not the connection, as many apps open a connection per request.

use crate::gate::{BACKPRESSURE_COMPLETION_TIMEOUT, BACKPRESSURE_FACTOR, WAL_LIMIT_FACTOR};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long to wait for a checkpoint to start. The node starts one once the transaction is published and any earlier
/// checkpoint has finished.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// A lock-free cache: a WAL's generation in the high half of a slot, and the length at which its writers wait again in
/// the low half. An evicted entry costs one more wait.
static NEXT_WAITS: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

/// The state of a WAL. Lengths are in frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalState {
    /// A random number that changes when the WAL restarts.
    pub generation: u32,
    /// The length at which the WAL should restart.
    pub limit: u64,
    pub length: u64,
    /// The part that no checkpoint has copied.
    pub remaining: u64,
    /// The length up to which a checkpoint has begun to copy.
    pub attempted: u64,
}

impl WalState {
    /// The node's checkpoint threshold.
    fn threshold(self) -> u64 {
        self.limit / WAL_LIMIT_FACTOR
    }

    pub(super) fn is_nearly_copied(self) -> bool {
        self.remaining <= self.threshold()
    }

    fn is_overlong(self) -> bool {
        self.length >= self.limit.saturating_mul(BACKPRESSURE_FACTOR)
    }

    fn slot(self) -> &'static AtomicU64 {
        &NEXT_WAITS[self.generation as usize % NEXT_WAITS.len()]
    }

    fn is_wait_postponed(self) -> bool {
        let entry = self.slot().load(Ordering::Relaxed);
        entry >> 32 == u64::from(self.generation) && self.length < entry & u64::from(u32::MAX)
    }

    /// No writer of this process waits until the WAL has grown by this many frames, or has restarted.
    fn postpone_waits(self, growth: u64) {
        let next = self.length.saturating_add(growth).min(u32::MAX.into());
        self.slot().store(u64::from(self.generation) << 32 | next, Ordering::Relaxed);
    }
}

/// A writer's wait for a checkpoint.
#[derive(Debug)]
pub(super) struct Backpressure {
    since: Instant,
    /// The WAL's length when the wait began.
    length: u64,
    nearly_copied_since: Option<Instant>,
}

impl Backpressure {
    /// Begins a wait if one is due after a write transaction. `before` is the WAL's length when that began.
    pub(super) fn begin(before: u64, wal: WalState) -> Option<Backpressure> {
        // A single large transaction needn't wait: the next transaction finds the WAL checkpointed, or else waits when
        // it ends.
        let is_due = before >= wal.limit && wal.is_overlong() && !wal.is_wait_postponed();
        is_due.then(|| Backpressure { since: Instant::now(), length: wal.length, nearly_copied_since: None })
    }

    /// Whether the wait continues. A running checkpoint is given `timeout` to finish.
    pub(super) fn poll(&mut self, wal: WalState, timeout: Duration, now: Instant) -> bool {
        if !wal.is_overlong() {
            return false;
        }
        let (continues, growth) = if wal.is_nearly_copied() {
            let waited = now - *self.nearly_copied_since.get_or_insert(now);
            (wal.remaining > 0 && waited < BACKPRESSURE_COMPLETION_TIMEOUT, wal.threshold())
        } else {
            // A timeout here suggests a long reader, so the WAL may double.
            let timeout = if wal.attempted >= self.length { timeout } else { START_TIMEOUT };
            (now - self.since < timeout, wal.length)
        };
        if !continues {
            wal.postpone_waits(growth);
        }
        continues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 100;
    const LIMIT: u64 = WAL_LIMIT_FACTOR * THRESHOLD;
    const OVERLONG: u64 = BACKPRESSURE_FACTOR * LIMIT;
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// The tests share the cache, so each uses generations of its own.
    fn wal(generation: u32, length: u64, remaining: u64) -> WalState {
        WalState { generation, limit: LIMIT, length, remaining, attempted: length - remaining }
    }

    /// Ends a small transaction on a new connection, and returns its wait.
    fn commit(wal: WalState) -> Option<Backpressure> {
        let mut wait = Backpressure::begin(wal.length - 1, wal)?;
        wait.poll(wal, TIMEOUT, Instant::now()).then_some(wait)
    }

    /// The WAL can restart only once nothing remains to be copied.
    #[test]
    fn a_writer_waits_until_an_overlong_wal_is_fully_copied() {
        assert!(commit(wal(1, OVERLONG - 1, LIMIT)).is_none());
        let mut wait = commit(wal(1, OVERLONG, 1)).unwrap();
        assert!(!wait.poll(wal(1, OVERLONG, 0), TIMEOUT, Instant::now()));
    }

    /// With a connection per request, one reader must not delay every commit.
    #[test]
    fn no_connection_waits_again_until_the_wal_has_grown_or_restarted() {
        let mut wait = commit(wal(2, OVERLONG, 1)).unwrap();
        assert!(!wait.poll(wal(2, OVERLONG, 1), TIMEOUT, Instant::now() + BACKPRESSURE_COMPLETION_TIMEOUT));
        assert!(commit(wal(2, OVERLONG + THRESHOLD - 1, 1)).is_none());
        assert!(commit(wal(2, OVERLONG + THRESHOLD, 1)).is_some());
        assert!(commit(wal(2 + NEXT_WAITS.len() as u32, OVERLONG, 1)).is_some());
    }

    #[test]
    fn a_long_reader_delays_writers_each_time_the_wal_doubles() {
        let blocked = wal(3, OVERLONG, LIMIT);
        let mut wait = commit(blocked).unwrap();
        let later = Instant::now() + START_TIMEOUT;
        assert!(wait.poll(WalState { attempted: OVERLONG, ..blocked }, TIMEOUT, later));
        assert!(!wait.poll(blocked, TIMEOUT, later));
        assert!(commit(wal(3, 2 * OVERLONG - 1, OVERLONG)).is_none());
        assert!(commit(wal(3, 2 * OVERLONG, OVERLONG)).is_some());
    }

    #[test]
    fn a_single_large_transaction_does_not_wait() {
        assert!(Backpressure::begin(LIMIT - 1, wal(4, OVERLONG, OVERLONG)).is_none());
    }
}
