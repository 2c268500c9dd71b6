//! Samples when the leader's log reached each index, to express a member's replication lag in seconds.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Beyond this many samples, every other one is dropped.
const MAX_SAMPLES: usize = 4096;

/// Samples of the log's last index, each with the time it was first seen, in ascending order. Empty unless the node
/// leads.
#[derive(Debug, Default)]
pub struct LogTimes(VecDeque<(u64, Instant)>);

impl LogTimes {
    /// Takes a sample, and drops the samples that all members have `replicated`.
    pub(crate) fn sample(&mut self, last: u64, replicated: u64, now: Instant) {
        if self.0.back().is_none_or(|(index, _)| *index < last) {
            self.0.push_back((last, now));
        }
        self.0.retain(|(index, _)| *index > replicated);
        if self.0.len() > MAX_SAMPLES {
            self.0 = self.0.iter().copied().step_by(2).collect();
        }
    }

    /// The age of the oldest sampled entry after `replicated`.
    pub fn lag(&self, replicated: u64, now: Instant) -> Duration {
        let oldest = self.0.iter().find(|(index, _)| *index > replicated);
        oldest.map_or(Duration::ZERO, |(_, at)| now.saturating_duration_since(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_missing_entry() {
        let (start, mut times) = (Instant::now(), LogTimes::default());
        let at = |second| start + Duration::from_secs(second);
        for second in 1..=100_000 {
            times.sample(10 * second, 25, at(second));
        }
        let lags = [25, 999_975, 1_000_000].map(|replicated| times.lag(replicated, at(100_000)).as_secs());
        assert_eq!(lags, [99_997, 2, 0]);
        assert!(times.0.len() <= MAX_SAMPLES);
        times.sample(1_000_000, 1_000_000, at(100_001));
        assert!(times.0.is_empty());
    }
}
