//! Tells whether an operation, such as a commit or a sync, has been slow every time lately.

use std::time::{Duration, Instant};

/// An operation is slow if every sample has been for this long, and there were at least so many.
const MIN_DURATION: Duration = Duration::from_secs(15);
const MIN_SAMPLES: u32 = 3;
/// Older samples say nothing about an idle cluster.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The samples since the last one that was quick.
#[derive(Debug, Default)]
pub(crate) struct SlowStreak(Option<SlowPeriod>);

#[derive(Debug)]
struct SlowPeriod {
    first_at: Instant,
    last_at: Instant,
    samples: u32,
    last: Duration,
}

impl SlowStreak {
    /// Records how long the operation has taken. From `limit` on, that is slow.
    pub(crate) fn record(&mut self, time: Duration, limit: Duration, now: Instant) {
        if time < limit {
            self.0 = None;
            return;
        }
        let period = self.0.get_or_insert(SlowPeriod { first_at: now, last_at: now, samples: 0, last: time });
        (period.last_at, period.last) = (now, time);
        period.samples = period.samples.saturating_add(1);
    }

    /// The last sample, if the operation is slow.
    pub(crate) fn slow(&self, now: Instant) -> Option<Duration> {
        let period = self.0.as_ref()?;
        let has_lasted = period.samples >= MIN_SAMPLES && period.last_at - period.first_at >= MIN_DURATION;
        let is_recent = now.saturating_duration_since(period.last_at) < MAX_AGE;
        (has_lasted && is_recent).then_some(period.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn an_operation_is_slow_only_while_every_recent_sample_is() {
        let (start, mut times) = (Instant::now(), SlowStreak::default());
        let mut sample = |seconds: u32, at: u32| {
            times.record(seconds * SECOND, SECOND, start + at * SECOND);
            times.slow(start + at * SECOND).is_some()
        };
        assert_eq!([sample(9, 0), sample(9, 20)], [false; 2], "too few");
        assert_eq!([sample(0, 21), sample(2, 22), sample(2, 25), sample(2, 28)], [false; 4], "too short");
        assert!(sample(2, 37));
        assert_eq!(times.slow(start + 37 * SECOND + MAX_AGE), None);
    }
}
