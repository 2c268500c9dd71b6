//! Computes how long a writer waits at the gate, from the busy timeout that its app has set.
//!
//! SQLite doesn't pass that timeout to a VFS. After each `SQLITE_BUSY` it calls the busy handler. The default one
//! (`sqliteDefaultBusyCallback`) adds up its own sleeps, not the elapsed time, so time spent in the VFS isn't counted.
//! But it sleeps through `xSleep` of the connection's VFS, which is this one. So after a BUSY from the gate, the VFS
//! defers the sleep, and the next attempt spends that time queued at the gate, where it can be granted at any time. The
//! waits then add up to the sleeps, and thus to the timeout.
//!
//! | attempt | waits for |
//! |---|---|
//! | the first | [`FIRST`], credited against later sleeps |
//! | after deferred sleeps | their total, less the time already waited; if that is below [`SHORT`], it returns BUSY at once |
//! | after a BUSY without a deferred sleep | [`SHORT`]: the app has its own busy handler, or retries without one |
//!
//! Sans-io: the caller passes the current time.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A writer's first wait, even without a busy timeout: another writer's transaction takes a round trip between nodes.
const FIRST: Duration = Duration::from_millis(100);
/// The shortest wait: a busy node needs some time to respond.
const SHORT: Duration = Duration::from_millis(20);
/// After a gap this long between attempts, the next attempt counts as a first one.
const FORGOTTEN: Duration = Duration::from_secs(1);
/// The longest sleep of SQLite's busy handler. Longer ones come from the app (`sqlite3_sleep`), and are not deferred.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

thread_local! {
    /// The connection that last got BUSY on this thread, and the sleep deferred since. The busy handler runs on the
    /// waiting thread.
    static PAUSED: Cell<Option<(u64, Option<Duration>)>> = const { Cell::new(None) };
}

/// Handles `xSleep`. Returns true if the sleep was deferred, in which case the caller must not sleep.
pub(super) fn pauses(time: Duration) -> bool {
    match PAUSED.get() {
        Some((connection, None)) if time <= LONGEST_PAUSE => {
            PAUSED.set(Some((connection, Some(time))));
            true
        }
        Some((_, None)) => {
            PAUSED.set(None);
            false
        }
        _ => false,
    }
}

/// One connection's balance of time waited and sleeps requested.
#[derive(Debug)]
pub(super) struct Patience {
    connection: u64,
    /// When the connection last got BUSY.
    told: Option<Instant>,
    /// Time already waited that no requested sleep has accounted for yet.
    advance: Duration,
    /// Sleeps that SQLite has requested and that have not been waited yet.
    owed: Duration,
    /// The last grant came on a stale snapshot, so the node keeps the lease briefly for a retry.
    was_late: bool,
}

/// How long an attempt waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    began: Instant,
    /// The longest wait.
    pub(super) wait: Duration,
    /// The part that replaces deferred sleeps. It must elapse even if the node refuses earlier.
    owed: Duration,
}

impl Attempt {
    /// An attempt that will not be retried.
    pub(super) fn only(began: Instant, wait: Duration) -> Attempt {
        Attempt { began, wait, owed: Duration::ZERO }
    }
}

impl Patience {
    pub(super) fn new() -> Patience {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Patience {
            connection: NEXT.fetch_add(1, Ordering::Relaxed),
            told: None,
            advance: Duration::ZERO,
            owed: Duration::ZERO,
            was_late: false,
        }
    }

    /// Starts an attempt to acquire the gate. `None` means return BUSY at once: too little sleep is owed to be worth a
    /// request.
    pub(super) fn attempt(&mut self, now: Instant) -> Option<Attempt> {
        let noted = PAUSED.take().filter(|(connection, _)| *connection == self.connection);
        let noted = noted.and_then(|(_, pause)| pause);
        let attempt = |wait, owed| Some(Attempt { began: now, wait, owed });
        if self.told.is_none_or(|told| now.saturating_duration_since(told) > FORGOTTEN) {
            (self.advance, self.owed) = (Duration::ZERO, Duration::ZERO);
            return attempt(FIRST, Duration::ZERO);
        }
        let Some(pause) = noted else { return attempt(SHORT, Duration::ZERO) };
        self.owed += pause;
        let paid = self.owed.min(self.advance);
        self.owed -= paid;
        self.advance -= paid;
        if self.was_late || self.owed >= SHORT {
            let owed = std::mem::take(&mut self.owed);
            return attempt(owed.max(SHORT), owed);
        }
        self.busy(now);
        None
    }

    /// Records a failed attempt. Returns how long to wait before SQLite gets BUSY.
    pub(super) fn in_vain(&mut self, attempt: Attempt, now: Instant) -> Duration {
        let took = now.saturating_duration_since(attempt.began);
        self.advance += took.saturating_sub(attempt.owed);
        let rest = attempt.owed.saturating_sub(took);
        self.busy(now + rest);
        rest
    }

    /// Records that the gate was acquired.
    pub(super) fn had_turn(&mut self) {
        (self.told, self.was_late) = (None, false);
    }

    /// Records that the grant came on a stale snapshot. SQLite then sleeps and retries, as after a BUSY.
    pub(super) fn was_late(&mut self, now: Instant) {
        self.busy(now);
        self.was_late = true;
    }

    fn busy(&mut self, now: Instant) {
        self.told = Some(now);
        self.was_late = false;
        PAUSED.set(Some((self.connection, None)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Tests may share a thread.
    fn anew() -> Patience {
        PAUSED.set(None);
        Patience::new()
    }

    /// Models SQLite's busy handler: its sleep after `count` attempts, or `None` once the timeout is used up.
    fn pause(count: usize, timeout: u32) -> Option<Duration> {
        const DELAYS: [u32; 12] = [1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100];
        let before: u32 = (0..count).map(|n| DELAYS[n.min(11)]).sum();
        let delay = DELAYS[count.min(11)].min(timeout.saturating_sub(before));
        (delay > 0).then_some(delay * MS)
    }

    /// Fails a writer's attempts until its busy handler gives up. `answer` maps the allowed wait to the node's response
    /// time. Returns the elapsed time and the number of requests.
    fn until_given_up(timeout: u32, answer: impl Fn(Duration) -> Duration) -> (Duration, u32) {
        let mut patience = anew();
        let begin = Instant::now();
        let (mut now, mut asked) = (begin, 0);
        for count in 0.. {
            if let Some(attempt) = patience.attempt(now) {
                asked += 1;
                now += answer(attempt.wait);
                now += patience.in_vain(attempt, now);
            }
            match pause(count, timeout) {
                Some(time) if pauses(time) => {}
                Some(time) => now += time,
                None => break,
            }
        }
        (now - begin, asked)
    }

    #[test]
    fn all_waits_together_are_as_long_as_the_timeout() {
        for timeout in [0, 10, 100, 101, 300, 1000, 5000, 60_000] {
            let expected = timeout.max(100) * MS;
            // The node responds on time, slightly late, or after a long round trip.
            for late in [0, 3, 140] {
                let (waited, asked) = until_given_up(timeout, |wait| wait + late * MS);
                let most = expected + late * MS;
                assert!(waited + SHORT >= expected && waited <= most, "{timeout}, {late}: {waited:?}");
                assert!(asked <= 2 + timeout / 20, "{timeout}: {asked}");
            }
        }
    }

    #[test]
    fn a_node_that_is_gone_is_waited_for() {
        for timeout in [100, 1000, 5000] {
            let (waited, asked) = until_given_up(timeout, |_| Duration::ZERO);
            assert!(waited + SHORT >= timeout * MS && waited <= timeout * MS, "{timeout}: {waited:?}");
            assert!(asked > timeout / 100, "{timeout}: {asked}");
        }
    }

    #[test]
    fn a_writer_whose_snapshot_was_old_comes_back_at_once() {
        let mut patience = anew();
        let now = Instant::now();
        assert_eq!(patience.attempt(now).unwrap().wait, FIRST);
        patience.had_turn();
        patience.was_late(now + 90 * MS);
        assert!(pauses(MS));
        assert_eq!(patience.attempt(now + 90 * MS).unwrap().wait, SHORT);
        patience.had_turn();
        assert!(!pauses(MS), "nobody waits");
        assert_eq!(patience.attempt(now + 92 * MS).unwrap().wait, FIRST);
    }

    #[test]
    fn only_the_pause_after_a_busy_is_noted_and_only_for_its_connection() {
        let (mut one, mut other) = (anew(), anew());
        let now = Instant::now();
        assert!(!pauses(MS), "nobody was told BUSY");
        let attempt = one.attempt(now).unwrap();
        assert_eq!(one.in_vain(attempt, now + FIRST), Duration::ZERO);
        assert!(pauses(50 * MS) && !pauses(50 * MS), "once");
        assert_eq!(other.attempt(now + FIRST).unwrap().wait, FIRST);
        // The app has its own busy handler, so `xSleep` is not called.
        let attempt = one.attempt(now + 2 * FIRST).unwrap();
        assert_eq!(attempt.wait, SHORT);
        one.in_vain(attempt, now + 3 * FIRST);
        assert!(!pauses(Duration::from_secs(5)), "an app that wants to sleep sleeps");
        assert!(!pauses(MS));
        assert_eq!(one.attempt(now + FORGOTTEN + 4 * FIRST).unwrap().wait, FIRST);
    }
}
