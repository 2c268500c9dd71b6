//! Histograms for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of latencies, in microseconds.
const LATENCY_BOUNDS: [u64; 14] =
    [250, 500, 1000, 2000, 3000, 5000, 8000, 12_000, 20_000, 50_000, 100_000, 250_000, 1_000_000, 5_000_000];

/// A histogram with fixed bounds.
#[derive(Debug)]
pub struct Histogram<const N: usize> {
    bounds: [u64; N],
    counts: [AtomicU64; N],
    above: AtomicU64,
    sum: AtomicU64,
}

impl<const N: usize> Histogram<N> {
    /// An empty histogram with these ascending upper bounds.
    pub const fn new(bounds: [u64; N]) -> Self {
        Histogram {
            bounds,
            counts: [const { AtomicU64::new(0) }; N],
            above: AtomicU64::new(0),
            sum: AtomicU64::new(0),
        }
    }

    /// Records a value.
    pub fn add(&self, value: u64) {
        let slot = self.bounds.iter().zip(&self.counts).find(|(bound, _)| value <= **bound);
        slot.map_or(&self.above, |(_, count)| count).fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    /// Returns the cumulative count for each bound, the total count, and the sum.
    pub fn snapshot(&self) -> (Vec<(u64, u64)>, u64, u64) {
        let mut total = 0;
        let buckets = self.bounds.iter().zip(&self.counts).map(|(bound, count)| {
            total += count.load(Relaxed);
            (*bound, total)
        });
        let buckets = buckets.collect();
        (buckets, total + self.above.load(Relaxed), self.sum.load(Relaxed))
    }
}

/// A histogram of durations, in microseconds.
pub type Latencies = Histogram<14>;

impl Default for Latencies {
    fn default() -> Latencies {
        Histogram::new(LATENCY_BOUNDS)
    }
}

impl Latencies {
    /// Records a duration.
    pub fn record(&self, time: Duration) {
        self.add(time.as_micros() as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_counts_up_to_each_bound() {
        let histogram = Histogram::new([1, 2, 4]);
        [0, 1, 2, 3, 9].into_iter().for_each(|value| histogram.add(value));
        assert_eq!(histogram.snapshot(), (vec![(1, 2), (2, 3), (4, 4)], 5, 15));
    }
}
