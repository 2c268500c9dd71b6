//! Statistics of this node's writers.

use quire_raft::{Histogram, Latencies};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the histogram of batch sizes, in requests.
pub(crate) const BATCH_BOUNDS: [u64; 10] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512];

/// Counters of a node's writers.
#[derive(Debug)]
pub(crate) struct Stats {
    /// Transaction latency in microseconds, from its first statement to its outcome.
    pub commit_micros: Latencies,
    /// The number of requests per transaction.
    pub batch: Histogram<10>,
    /// Transactions that changed nothing.
    pub empty: AtomicU64,
    /// Transactions whose outcome was unknown.
    pub unknown: AtomicU64,
}

impl Default for Stats {
    fn default() -> Stats {
        Stats {
            commit_micros: Latencies::default(),
            batch: Histogram::new(BATCH_BOUNDS),
            empty: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
        }
    }
}

impl Stats {
    /// Counts a committed transaction with this many requests.
    pub(crate) fn record_commit(&self, requests: usize, changed: bool, time: Duration) {
        if !changed {
            self.empty.fetch_add(1, Relaxed);
            return;
        }
        self.commit_micros.record(time);
        self.batch.add(requests as u64);
    }

    pub(crate) fn record_unknown(&self) {
        self.unknown.fetch_add(1, Relaxed);
    }
}
