//! Counts the responses of an app's proxy, for metrics. No decision depends on them.
//!
//! A response counts on the machine that its client has connected to, so the sum over all machines has each one once.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The status classes. `none` is a request whose connection has ended without a response.
pub const RESPONSE_CLASSES: [&str; 6] = ["1xx", "2xx", "3xx", "4xx", "5xx", "none"];
/// The upper bounds of the histogram's buckets, in microseconds. Other bounds need another key in [`ResponseCounts`].
pub const RESPONSE_BOUNDS: [u64; 14] = [
    1000,
    2500,
    5000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    10_000_000,
    30_000_000,
    u64::MAX,
];

/// How many responses there were, and how long their clients have waited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResponseCounts {
    /// By [`RESPONSE_CLASSES`].
    pub classes: [u64; RESPONSE_CLASSES.len()],
    /// By [`RESPONSE_BOUNDS`]. Each response is in one bucket only.
    pub buckets: [u64; RESPONSE_BOUNDS.len()],
    /// The sum of the latencies, in microseconds.
    pub micros: u64,
}

impl ResponseCounts {
    /// Counts a request that has got this status, or none. An invalid status counts as 5xx (RFC 9110, 15).
    pub fn record(&mut self, status: Option<u16>, latency: Duration) {
        let class = match status {
            Some(status @ 100..500) => usize::from(status / 100 - 1),
            Some(_) => 4,
            None => 5,
        };
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.classes[class] += 1;
        self.buckets[RESPONSE_BOUNDS.partition_point(|bound| *bound < micros)] += 1;
        self.micros = self.micros.saturating_add(micros);
    }

    /// Adds other counts to these.
    pub fn add(&mut self, other: &ResponseCounts) {
        self.combine(other, u64::saturating_add);
    }

    /// What was counted after `earlier`.
    pub fn since(&self, earlier: &ResponseCounts) -> ResponseCounts {
        let mut difference = self.clone();
        difference.combine(earlier, u64::saturating_sub);
        difference
    }

    fn combine(&mut self, other: &ResponseCounts, operation: fn(u64, u64) -> u64) {
        let own = self.classes.iter_mut().chain(&mut self.buckets).chain([&mut self.micros]);
        for (own, other) in own.zip(other.classes.iter().chain(&other.buckets).chain([&other.micros])) {
            *own = operation(*own, *other);
        }
    }

    /// For each of [`RESPONSE_BOUNDS`], the responses that have taken at most that long.
    pub fn cumulative(&self) -> [u64; RESPONSE_BOUNDS.len()] {
        let mut total: u64 = 0;
        self.buckets.map(|count| {
            total = total.saturating_add(count);
            total
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_in_one_class_and_one_bucket() {
        let mut counts = ResponseCounts::default();
        for (status, micros) in [(101, 0), (200, 1000), (299, 1001), (304, 2500), (499, 2501), (500, 1 << 30)]
        {
            counts.record(Some(status), Duration::from_micros(micros));
        }
        assert_eq!(counts.classes, [1, 2, 1, 1, 1, 0]);
        assert_eq!(counts.cumulative(), [2, 4, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 6]);
        assert_eq!(counts.micros, 7002 + (1 << 30));

        let mut earlier = counts.clone();
        counts.record(Some(999), Duration::ZERO);
        counts.record(None, Duration::from_secs(1));
        let later = counts.since(&earlier);
        assert_eq!((later.classes, later.micros), ([0, 0, 0, 0, 1, 1], 1_000_000));
        earlier.add(&later);
        assert_eq!(earlier, counts);
    }
}
