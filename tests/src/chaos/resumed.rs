//! Counts the transactions that nodes resumed after a leader change.
//!
//! A node's counter starts at zero with each process, so it is sampled throughout the run. What a node resumes just
//! before it dies is missed.

use super::run::Shared;
use crate::http::resumed_transactions;
use std::thread::sleep;
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Samples the nodes in a slot until the run ends, and returns their sum.
pub fn count(shared: &Shared, slot: usize) -> u64 {
    let (mut sum, mut last) = (0, 0);
    while !shared.should_stop() {
        sleep(SAMPLE_INTERVAL);
        let sample = shared.endpoint(slot).and_then(|node| resumed_transactions(&node.http, REQUEST_TIMEOUT));
        if let Some(count) = sample {
            sum += count.checked_sub(last).unwrap_or(count);
            last = count;
        }
    }
    sum
}
