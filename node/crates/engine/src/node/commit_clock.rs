//! The commit clock: records when transactions were committed. A log entry contains its commit time. Entries of
//! earlier versions don't, and get the time at which this node reads them from the log.
//!
//! Commit times are monotonic, so one timestamp that is a day ahead would stall the commit clock for a day. The node
//! therefore follows its wall clock only as long as that clock doesn't jump. A jump is accepted once the clocks of
//! other nodes confirm it (`cluster::clocks`).

use crate::runtime::clock::{self, unix_millis};
use quire_node_util::lock::lock;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tracing::warn;

/// The maximum number of sampled commit times, and the minimum interval between samples, in milliseconds.
const MAX_SAMPLES: usize = 1 << 16;
const SAMPLE_INTERVAL_MS: u64 = 50;
/// Clock skew above which a warning is logged, in milliseconds, and the minimum interval between warnings.
const SKEW_WARNING_MS: u64 = 5000;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A jump of the wall clock by more than this many milliseconds means that the clock was stepped.
const STEP_THRESHOLD_MS: u64 = 500;

/// The commit times of the latest transactions, in milliseconds since 1970. They never go back.
#[derive(Debug, Default)]
pub struct CommitClock(Mutex<ClockState>);

#[derive(Debug, Default)]
struct ClockState {
    samples: VecDeque<Sample>,
    last: u64,
    /// The time of the last transaction, advanced by the time elapsed since.
    log: Option<SteadyClock>,
    /// The time as of the last comparison with other nodes' clocks.
    compared: Option<SteadyClock>,
    /// How far this node's clock was behind the majority at that comparison, in milliseconds.
    behind: i64,
    warned_at: Option<Instant>,
}

/// The transactions from entry `first` to entry `last` committed at `time`, or at most [`SAMPLE_INTERVAL_MS`] later.
#[derive(Debug)]
struct Sample {
    first: u64,
    last: u64,
    time: u64,
}

impl ClockState {
    fn now(&self) -> u64 {
        match (self.compared, self.log) {
            (Some(compared), _) => compared.now(),
            // Until the first comparison, never run ahead of the time that is extrapolated from the log.
            (None, Some(log)) => unix_millis().min(log.now()),
            (None, None) => unix_millis(),
        }
    }
}

/// A monotonic clock, in milliseconds since 1970. Setting the wall clock leaves it unchanged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SteadyClock {
    began: Instant,
    time: u64,
}

impl SteadyClock {
    fn starting_at(time: u64) -> SteadyClock {
        SteadyClock { began: clock::now(), time }
    }

    /// Starts at the current wall-clock time. A later step of the wall clock doesn't affect a running comparison.
    pub(crate) fn read() -> SteadyClock {
        SteadyClock::starting_at(unix_millis())
    }

    fn now(self) -> u64 {
        self.time + clock::since(self.began).as_millis() as u64
    }

    /// How far a time is ahead of this clock, in milliseconds.
    pub(crate) fn until(self, time: u64) -> i64 {
        time as i64 - self.now() as i64
    }
}

impl CommitClock {
    /// Records a transaction's time from the log.
    pub(crate) fn record(&self, index: u64, date: Option<u64>) {
        let mut state = lock(&self.0);
        let now = state.now();
        let time = date.unwrap_or(now).max(state.last);
        state.last = time;
        // Restart the log's clock only if the entry is ahead of it, as each restart loses a fraction of a millisecond.
        if state.log.is_none_or(|log| log.now() < time) {
            state.log = Some(SteadyClock::starting_at(time));
        }
        // During a replay, `now` is the time of the previous entry.
        let now = state.compared.map_or_else(unix_millis, SteadyClock::now);
        if time > now + SKEW_WARNING_MS
            && state.warned_at.is_none_or(|at| clock::since(at) > WARNING_INTERVAL)
        {
            state.warned_at = Some(clock::now());
            warn!(
                seconds = (time - now) / 1000,
                "the log is ahead of this node's clock: the clocks of nodes differ, or one was wrong; until they agree, the archive \
                 can't tell transactions apart by their times"
            );
        }
        if let Some(sample) = state.samples.back_mut().filter(|it| time < it.time + SAMPLE_INTERVAL_MS) {
            sample.last = index;
            return;
        }
        if state.samples.len() == MAX_SAMPLES {
            state.samples.pop_front();
        }
        state.samples.push_back(Sample { first: index, last: index, time });
    }

    /// The correction of this node's clock, in milliseconds, if it was compared with others.
    pub(crate) fn correction(&self, own: SteadyClock) -> Option<i64> {
        let state = lock(&self.0);
        state.compared.is_some().then(|| own.until(state.now()))
    }

    /// The time of the last transaction, plus the time since this node recorded it.
    pub(crate) fn log_time(&self) -> Option<u64> {
        lock(&self.0).log.map(SteadyClock::now)
    }

    /// Whether this node's clock has been compared with others, and hasn't been stepped since.
    pub(crate) fn is_compared(&self) -> bool {
        let state = lock(&self.0);
        let expected = unix_millis().saturating_add_signed(state.behind);
        state.compared.is_some() && state.now().abs_diff(expected) <= STEP_THRESHOLD_MS
    }

    /// Corrects this node's clock, which is `behind` milliseconds behind the majority of nodes.
    pub(crate) fn correct(&self, own: SteadyClock, behind: i64) {
        let mut state = lock(&self.0);
        state.compared = Some(SteadyClock::starting_at(own.now().saturating_add_signed(behind)));
        let before = std::mem::replace(&mut state.behind, behind);
        drop(state);
        if before.abs_diff(behind) > SKEW_WARNING_MS {
            let seconds = behind.abs() / 1000;
            match behind / 1000 {
                0 => warn!("this node's clock agrees with the majority of nodes again"),
                1.. => warn!(
                    "this node's clock is {seconds} s behind the majority of nodes; commit timestamps use the majority's time"
                ),
                _ => warn!(
                    "this node's clock is {seconds} s ahead of the majority of nodes; commit timestamps use the majority's time"
                ),
            }
        }
    }

    /// The timestamp for new transactions. It is monotonic, even if clocks differ.
    pub fn now(&self) -> u64 {
        let state = lock(&self.0);
        state.now().max(state.last)
    }

    /// The corrected time of this node's clock.
    pub fn clock(&self) -> u64 {
        lock(&self.0).now()
    }

    /// The commit time of an entry. For an entry before all samples, returns the oldest sampled time.
    pub fn time(&self, index: u64) -> u64 {
        let state = lock(&self.0);
        let after = state.samples.partition_point(|sample| sample.first <= index);
        let found = state.samples.get(after.saturating_sub(1)).map(|sample| sample.time);
        drop(state);
        found.unwrap_or_else(|| self.now())
    }

    /// The commit time of the first transaction at or after an entry; `None` if there is none. For an entry before all
    /// samples, returns the oldest sampled time.
    pub(crate) fn first_time_from(&self, index: u64) -> Option<u64> {
        let state = lock(&self.0);
        let before = state.samples.partition_point(|sample| sample.last < index);
        state.samples.get(before).map(|sample| sample.time)
    }

    /// The last log index that may have committed by `time`; `None` if no sample is later.
    pub fn last_index_by(&self, time: u64) -> Option<u64> {
        let state = lock(&self.0);
        let after = state.samples.partition_point(|sample| sample.time <= time);
        state.samples.get(after).map(|sample| sample.first - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recovery from a crash must not be mistaken for clock skew.
    #[test]
    fn a_replay_of_old_entries_raises_no_warning() {
        let (commit_clock, now) = (CommitClock::default(), unix_millis());
        commit_clock.record(1, Some(now - 20 * SKEW_WARNING_MS));
        commit_clock.record(2, Some(now - 10 * SKEW_WARNING_MS));
        assert!(lock(&commit_clock.0).warned_at.is_none());
        commit_clock.record(3, Some(now + 1000 * SKEW_WARNING_MS));
        assert!(lock(&commit_clock.0).warned_at.is_some());
    }

    #[test]
    fn times_are_those_of_the_log_and_never_go_back() {
        let commit_clock = CommitClock::default();
        assert_eq!(commit_clock.last_index_by(1000), None);
        for (index, date) in [(5, 1000), (6, 1010), (8, 1200), (9, 900), (12, 1300)] {
            commit_clock.record(index, Some(date));
        }
        assert_eq!(
            [4, 5, 6, 8, 9, 12, 99].map(|index| commit_clock.time(index)),
            [1000, 1000, 1000, 1200, 1200, 1300, 1300]
        );
        assert_eq!(
            [0, 999, 1000, 1199, 1200, 1299].map(|time| commit_clock.last_index_by(time)),
            [4, 4, 7, 7, 11, 11].map(Some)
        );
        assert_eq!(commit_clock.last_index_by(1300), None);
        assert_eq!(
            [4, 5, 6, 7, 9, 10, 12].map(|index| commit_clock.first_time_from(index)),
            [1000, 1000, 1000, 1200, 1200, 1300, 1300].map(Some)
        );
        assert_eq!(commit_clock.first_time_from(13), None);

        let future = unix_millis() + 60_000;
        commit_clock.record(13, Some(future));
        assert_eq!(commit_clock.now(), future);
        // An entry of an earlier version has no commit time.
        commit_clock.record(14, None);
        assert_eq!(commit_clock.time(14), future);
        commit_clock.correct(SteadyClock::read(), 300_000);
        assert!((future + 200_000..future + 300_000).contains(&commit_clock.now()));
    }

    /// Otherwise, a clock that is a day ahead for a few seconds would stop the log's time for a day.
    #[test]
    fn a_clock_that_is_set_counts_once_others_confirm_it() {
        let commit_clock = CommitClock::default();
        let date = unix_millis() - 60_000;
        commit_clock.record(1, Some(date));
        assert!(commit_clock.now() < date + 1000, "after a restart, only the log's time is known");
        commit_clock.correct(SteadyClock::read(), 0);
        assert!(commit_clock.is_compared() && commit_clock.now() + 1000 > unix_millis());
        // As if the clock had been set by a day.
        lock(&commit_clock.0).compared = Some(SteadyClock::starting_at(unix_millis() - 86_400_000));
        assert!(!commit_clock.is_compared() && commit_clock.now() + 50_000 < unix_millis());
        commit_clock.correct(SteadyClock::read(), 0);
        assert!(commit_clock.is_compared() && commit_clock.now() + 1000 > unix_millis());
    }

    /// The wall clock may be set while a comparison waits for a dead node. Adding the correction to the new time would
    /// put the log two hours ahead here.
    #[test]
    fn a_correction_applies_to_the_clock_that_was_compared() {
        let commit_clock = CommitClock::default();
        let compared = SteadyClock::starting_at(unix_millis() - 7_200_000);
        commit_clock.correct(compared, 7_200_000);
        assert!(commit_clock.now().abs_diff(unix_millis()) < 60_000);
        assert!(!commit_clock.is_compared(), "the new clock must be compared again");
    }

    /// If many commits just after a start slowed the log's time, a point-in-time restore would include later commits.
    #[tokio::test(start_paused = true)]
    async fn commits_do_not_slow_down_the_time() {
        let commit_clock = CommitClock::default();
        let begin = unix_millis() - 60_000;
        commit_clock.record(0, Some(begin));
        for index in 1..=1000 {
            tokio::time::advance(Duration::from_micros(400)).await;
            commit_clock.record(index, Some(commit_clock.now()));
        }
        assert_eq!(commit_clock.now(), begin + 400);
    }

    #[test]
    fn memory_is_bounded() {
        let commit_clock = CommitClock::default();
        let most = MAX_SAMPLES as u64;
        (1..=most + 9).for_each(|index| commit_clock.record(index, Some(SAMPLE_INTERVAL_MS * index)));
        assert_eq!(lock(&commit_clock.0).samples.len(), MAX_SAMPLES);
        assert_eq!((commit_clock.time(1), commit_clock.last_index_by(0)), (SAMPLE_INTERVAL_MS * 10, Some(9)));
    }
}
