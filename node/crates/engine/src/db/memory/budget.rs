//! The memory budget that all HTTP requests share: three quarters of what the process may use.
//!
//! SQLite's heap and each [`Reservation`] count against it. Growth is refused unless it leaves headroom in proportion
//! to the size of the request that grows, so small requests go on while large ones have used up their part.
//!
//! Memory that nobody reserves, such as Raft's cache and pages on their way to the log, normally fits into the last
//! quarter. It is measured while requests grow, and the budget shrinks if there is more of it.
//!
//! Replication, repairs, backups, `/status` and `/readyz` are never refused memory.

use quire_node_util::lock::lock;
use quire_node_util::{allocator, limits};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// A request of up to this many bytes neither waits for memory nor measures the process.
pub(super) const SMALL_BYTES: usize = 256 << 10;
/// The process is measured each time that requests have grown by this many bytes.
const MEASURE_AFTER_BYTES: usize = 4 << 20;
/// How often the allocators return free memory to the system, while the process is large and requests grow.
const TRIM_INTERVAL: Duration = Duration::from_millis(250);
/// The budget counts as contended for this long after a request found no room.
const CONTENTION_PERIOD: Duration = Duration::from_secs(2);

static LIMIT: LazyLock<usize> = LazyLock::new(limits::memory_bytes);
static USED: AtomicUsize = AtomicUsize::new(0);
/// The memory of the process beyond `USED`, when it was last measured.
static UNRESERVED: AtomicUsize = AtomicUsize::new(0);
static GROWTH_SINCE_MEASURED: AtomicUsize = AtomicUsize::new(0);
static TRIMMED_AT: Mutex<Option<Instant>> = Mutex::new(None);
static CONTENDED_AT: Mutex<Option<Instant>> = Mutex::new(None);

thread_local! {
    static IS_WORTH_RETRYING: Cell<bool> = const { Cell::new(false) };
}

/// The budget has no room for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "out of memory: the request needs more than is left of this node's {} MiB for all requests; \
     try again, or split it",
    capacity() >> 20
)]
pub struct Exhausted;

/// The size of the budget, in bytes.
pub fn capacity() -> usize {
    *LIMIT / 4 * 3
}

/// Whether a request of this size is refused even if it is alone.
pub fn never_fits(size: usize) -> bool {
    size > ceiling(size, 0)
}

/// Whether so much is in use that idle connections should give up their caches.
pub fn is_scarce() -> bool {
    USED.load(Relaxed) > capacity() / 8
}

/// Whether so much would be in use, with `bytes` more, that large statements should run one at a time.
pub(super) fn is_crowded(bytes: usize) -> bool {
    USED.load(Relaxed) + bytes > capacity() / 3
}

/// Whether a request has just found no room because of other requests.
pub fn is_contended() -> bool {
    lock(&CONTENDED_AT).is_some_and(|at| at.elapsed() < CONTENTION_PERIOD)
}

/// Whether, since the last call, work on this thread was refused memory mostly because of other requests.
pub fn take_contention() -> bool {
    IS_WORTH_RETRYING.replace(false)
}

/// Records that work on this thread has failed, as it couldn't grow from `held` to `size`.
pub(super) fn record_refusal(size: usize, held: usize) {
    let has_rivals = USED.load(Relaxed).saturating_sub(held) > capacity() / 8;
    IS_WORTH_RETRYING.set(size <= capacity() / 2 || has_rivals && !never_fits(size));
}

/// How much may be in use once a request has grown to `size`.
fn ceiling(size: usize, unreserved: usize) -> usize {
    // Some requests go on however much the node needs for itself.
    let least = capacity() / if size <= SMALL_BYTES { 4 } else { 12 };
    let available = (*LIMIT / 6 * 5).saturating_sub(unreserved).clamp(least, capacity());
    available - size.saturating_mul(8).min(capacity() / 16)
}

/// Takes `bytes` more for a request that already has `held`, if there is room.
pub(super) fn try_take(bytes: usize, held: usize) -> bool {
    let size = held + bytes;
    if size > SMALL_BYTES && GROWTH_SINCE_MEASURED.fetch_add(bytes, Relaxed) + bytes >= MEASURE_AFTER_BYTES {
        measure(TRIM_INTERVAL);
    }
    let take = || {
        let ceiling = ceiling(size, UNRESERVED.load(Relaxed));
        USED.fetch_update(Relaxed, Relaxed, |used| Some(used + bytes).filter(|used| *used <= ceiling))
    };
    let Err(used) = take() else { return true };
    // What is in the way may be free memory that an allocator has kept.
    if used + bytes <= ceiling(size, 0) {
        measure(Duration::ZERO);
        if take().is_ok() {
            return true;
        }
    }
    if used.saturating_sub(held) > capacity() / 8 {
        *lock(&CONTENDED_AT) = Some(Instant::now());
    }
    false
}

/// Records that something of `before` bytes now has `after`, whether or not there is room.
pub(super) fn record(before: usize, after: usize) {
    if before != after {
        USED.fetch_add(after.wrapping_sub(before), Relaxed);
    }
}

fn measure(trim_interval: Duration) {
    let mut trimmed_at = lock(&TRIMMED_AT);
    GROWTH_SINCE_MEASURED.store(0, Relaxed);
    if trimmed_at.is_none_or(|at| at.elapsed() >= trim_interval) && limits::used_memory_bytes() > *LIMIT / 4 {
        allocator::trim();
        *trimmed_at = Some(Instant::now());
    }
    UNRESERVED.store(limits::used_memory_bytes().saturating_sub(USED.load(Relaxed)), Relaxed);
}

/// A part of the budget, for memory outside of SQLite. Dropping it returns that part. It never waits for room.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reservation(usize);

impl Reservation {
    /// Reserves memory that is already in use, whether or not there is room.
    pub fn existing(bytes: usize) -> Reservation {
        record(0, bytes);
        Reservation(bytes)
    }

    /// Changes the size. Shrinking always succeeds.
    pub fn resize(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if bytes <= self.0 {
            record(self.0, bytes);
        } else if !try_take(bytes - self.0, self.0) {
            record_refusal(bytes, self.0);
            return Err(Exhausted);
        }
        self.0 = bytes;
        Ok(())
    }
}

impl Clone for Reservation {
    fn clone(&self) -> Reservation {
        Reservation::existing(self.0)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        record(self.0, 0);
    }
}
