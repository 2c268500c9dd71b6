//! Computes how long a writer waits at the gate, from the busy timeout that its app has set.
//!
//! SQLite doesn't pass that timeout to a VFS. After each `SQLITE_BUSY` it calls the busy handler. The default one
//! (`sqliteDefaultBusyCallback`) adds up its own sleeps, not the elapsed time, so time spent in the VFS isn't counted.
//! But that handler sleeps by calling `xSleep` on the connection's VFS, which is Quire's. So after a BUSY from the
//! gate, the VFS defers the sleep, and the next attempt spends that time queued at the gate, where the write lock can
//! be granted at any time. The waits then add up to the sleeps, and thus to the timeout.
//!
//! | attempt | waits for |
//! |---|---|
//! | the first | [`FIRST_WAIT`], credited against later sleeps |
//! | after deferred sleeps | their total, less the time already waited; if that is below [`MIN_WAIT`], it returns BUSY at once |
//! | after a BUSY without a deferred sleep | [`MIN_WAIT`]: the app has its own busy handler, or retries without one |
//!
//! Sans-io: the caller passes the current time.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long the first attempt waits, even without a busy timeout, as another writer holds the lease for a round trip
/// between nodes.
const FIRST_WAIT: Duration = Duration::from_millis(100);
/// The shortest wait: a busy node needs some time to respond.
const MIN_WAIT: Duration = Duration::from_millis(20);
/// After a gap this long between attempts, the next attempt counts as a first attempt.
const IDLE_RESET_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest sleep of SQLite's busy handler. Longer ones come from the app (`sqlite3_sleep`), and are not deferred.
const MAX_HANDLER_SLEEP: Duration = Duration::from_millis(100);

thread_local! {
    /// The connection that last got BUSY on this thread, and the sleep deferred since. The busy handler runs on the
    /// waiting thread.
    static DEFERRED_SLEEP: Cell<Option<(u64, Option<Duration>)>> = const { Cell::new(None) };
}

/// Handles `xSleep`. Returns true if the sleep was deferred, in which case the caller must not sleep.
pub(super) fn defer_sleep(time: Duration) -> bool {
    match DEFERRED_SLEEP.get() {
        Some((connection, None)) if time <= MAX_HANDLER_SLEEP => {
            DEFERRED_SLEEP.set(Some((connection, Some(time))));
            true
        }
        Some((_, None)) => {
            DEFERRED_SLEEP.set(None);
            false
        }
        _ => false,
    }
}

/// One connection's balance of time waited and sleeps requested.
#[derive(Debug)]
pub(super) struct BusyTimeout {
    connection: u64,
    /// When the connection last got BUSY.
    last_busy: Option<Instant>,
    /// Time already waited that no requested sleep has accounted for yet.
    credit: Duration,
    /// Sleep time that SQLite has requested, and that no attempt has spent waiting yet.
    debt: Duration,
    /// The snapshot was stale when the last grant arrived, so the node keeps the lease briefly for a retry.
    had_stale_grant: bool,
}

/// How long an attempt waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    began: Instant,
    /// The longest wait.
    pub(super) wait: Duration,
    /// The portion of `wait` that replaces deferred sleeps. It must elapse even if the node refuses earlier.
    debt: Duration,
}

impl Attempt {
    /// An attempt that will not be retried.
    pub(super) fn single(began: Instant, wait: Duration) -> Attempt {
        Attempt { began, wait, debt: Duration::ZERO }
    }

    /// How much longer than requested the attempt has taken.
    pub(super) fn overrun(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.began + self.wait)
    }
}

impl BusyTimeout {
    pub(super) fn new() -> BusyTimeout {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        BusyTimeout {
            connection: NEXT.fetch_add(1, Ordering::Relaxed),
            last_busy: None,
            credit: Duration::ZERO,
            debt: Duration::ZERO,
            had_stale_grant: false,
        }
    }

    /// Starts an attempt to acquire the gate. On `None`, the caller returns BUSY at once: the deferred sleep is too
    /// short to justify a request to the node.
    pub(super) fn begin_attempt(&mut self, now: Instant) -> Option<Attempt> {
        let deferred = DEFERRED_SLEEP.take().filter(|(connection, _)| *connection == self.connection);
        let deferred = deferred.and_then(|(_, sleep)| sleep);
        let attempt = |wait, debt| Some(Attempt { began: now, wait, debt });
        if self
            .last_busy
            .is_none_or(|last_busy| now.saturating_duration_since(last_busy) > IDLE_RESET_TIMEOUT)
        {
            (self.credit, self.debt) = (Duration::ZERO, Duration::ZERO);
            return attempt(FIRST_WAIT, Duration::ZERO);
        }
        let Some(sleep) = deferred else { return attempt(MIN_WAIT, Duration::ZERO) };
        self.debt += sleep;
        let paid = self.debt.min(self.credit);
        self.debt -= paid;
        self.credit -= paid;
        if self.had_stale_grant || self.debt >= MIN_WAIT {
            let debt = std::mem::take(&mut self.debt);
            return attempt(debt.max(MIN_WAIT), debt);
        }
        self.record_busy(now);
        None
    }

    /// Records a failed attempt. Returns how long to wait before SQLite gets BUSY.
    pub(super) fn record_failure(&mut self, attempt: Attempt, now: Instant) -> Duration {
        let took = now.saturating_duration_since(attempt.began);
        self.credit += took.saturating_sub(attempt.debt);
        let remaining_sleep = attempt.debt.saturating_sub(took);
        self.record_busy(now + remaining_sleep);
        remaining_sleep
    }

    /// Records that the gate was acquired.
    pub(super) fn record_grant(&mut self) {
        (self.last_busy, self.had_stale_grant) = (None, false);
    }

    /// Records that the snapshot was stale when the grant arrived. SQLite then sleeps and retries, as after a BUSY.
    pub(super) fn record_stale_grant(&mut self, now: Instant) {
        self.record_busy(now);
        self.had_stale_grant = true;
    }

    fn record_busy(&mut self, now: Instant) {
        self.last_busy = Some(now);
        self.had_stale_grant = false;
        DEFERRED_SLEEP.set(Some((self.connection, None)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Creates a `BusyTimeout` and clears the thread-local state, as tests may share a thread.
    fn fresh() -> BusyTimeout {
        DEFERRED_SLEEP.set(None);
        BusyTimeout::new()
    }

    /// Models SQLite's busy handler: its sleep after `count` attempts, or `None` once the timeout is used up.
    fn sleep(count: usize, timeout: u32) -> Option<Duration> {
        const DELAYS: [u32; 12] = [1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100];
        let before: u32 = (0..count).map(|n| DELAYS[n.min(11)]).sum();
        let delay = DELAYS[count.min(11)].min(timeout.saturating_sub(before));
        (delay > 0).then_some(delay * MS)
    }

    /// Fails a writer's attempts until its busy handler gives up. `latency` maps the allowed wait to the node's
    /// response time. Returns the elapsed time and the number of requests.
    fn run_until_timeout(timeout: u32, latency: impl Fn(Duration) -> Duration) -> (Duration, u32) {
        let mut busy_timeout = fresh();
        let begin = Instant::now();
        let (mut now, mut requests) = (begin, 0);
        for count in 0.. {
            if let Some(attempt) = busy_timeout.begin_attempt(now) {
                requests += 1;
                now += latency(attempt.wait);
                now += busy_timeout.record_failure(attempt, now);
            }
            match sleep(count, timeout) {
                Some(time) if defer_sleep(time) => {}
                Some(time) => now += time,
                None => break,
            }
        }
        (now - begin, requests)
    }

    #[test]
    fn total_wait_equals_the_busy_timeout() {
        for timeout in [0, 10, 100, 101, 300, 1000, 5000, 60_000] {
            let expected = timeout.max(100) * MS;
            // The node responds on time, slightly late, or after a long round trip.
            for late in [0, 3, 140] {
                let (waited, requests) = run_until_timeout(timeout, |wait| wait + late * MS);
                let max = expected + late * MS;
                assert!(waited + MIN_WAIT >= expected && waited <= max, "{timeout}, {late}: {waited:?}");
                assert!(requests <= 2 + timeout / 20, "{timeout}: {requests}");
            }
        }
    }

    #[test]
    fn a_node_that_is_down_is_retried_until_the_timeout() {
        for timeout in [100, 1000, 5000] {
            let (waited, requests) = run_until_timeout(timeout, |_| Duration::ZERO);
            assert!(waited + MIN_WAIT >= timeout * MS && waited <= timeout * MS, "{timeout}: {waited:?}");
            assert!(requests > timeout / 100, "{timeout}: {requests}");
        }
    }

    #[test]
    fn a_stale_grant_is_retried_immediately() {
        let mut busy_timeout = fresh();
        let now = Instant::now();
        assert_eq!(busy_timeout.begin_attempt(now).unwrap().wait, FIRST_WAIT);
        busy_timeout.record_grant();
        busy_timeout.record_stale_grant(now + 90 * MS);
        assert!(defer_sleep(MS));
        assert_eq!(busy_timeout.begin_attempt(now + 90 * MS).unwrap().wait, MIN_WAIT);
        busy_timeout.record_grant();
        assert!(!defer_sleep(MS), "no connection is waiting for the gate");
        assert_eq!(busy_timeout.begin_attempt(now + 92 * MS).unwrap().wait, FIRST_WAIT);
    }

    #[test]
    fn only_the_sleep_after_a_busy_is_deferred_and_only_for_its_connection() {
        let (mut one, mut other) = (fresh(), fresh());
        let now = Instant::now();
        assert!(!defer_sleep(MS), "no connection got BUSY");
        let attempt = one.begin_attempt(now).unwrap();
        assert_eq!(one.record_failure(attempt, now + FIRST_WAIT), Duration::ZERO);
        assert!(defer_sleep(50 * MS) && !defer_sleep(50 * MS), "only one sleep is deferred");
        assert_eq!(other.begin_attempt(now + FIRST_WAIT).unwrap().wait, FIRST_WAIT);
        // The app has its own busy handler, so `xSleep` is not called.
        let attempt = one.begin_attempt(now + 2 * FIRST_WAIT).unwrap();
        assert_eq!(attempt.wait, MIN_WAIT);
        one.record_failure(attempt, now + 3 * FIRST_WAIT);
        assert!(!defer_sleep(Duration::from_secs(5)), "the app's own sleep is not deferred");
        assert!(!defer_sleep(MS));
        assert_eq!(one.begin_attempt(now + IDLE_RESET_TIMEOUT + 4 * FIRST_WAIT).unwrap().wait, FIRST_WAIT);
    }
}
