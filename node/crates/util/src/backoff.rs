//! Exponential backoff. The caller keeps the delay and does the waiting, so state machines and virtual time can use it.

use std::time::Duration;

/// The delay after `last`: twice as long, and at most `max`.
pub fn doubled(last: Duration, max: Duration) -> Duration {
    last.saturating_mul(2).min(max)
}
