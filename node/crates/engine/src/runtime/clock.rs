//! Reads the runtime's clock, so that a simulation can set the time. In a running node, that is the system's
//! clock.

use jiff::Timestamp;
use nix::time::ClockId;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// A monotonic clock that also runs while the machine is suspended.
pub(crate) fn boot_time() -> Duration {
    ClockId::CLOCK_BOOTTIME.now().map_or(Duration::ZERO, Duration::from)
}

/// Microseconds since 1970, on the wall clock.
pub(crate) fn unix_micros() -> u64 {
    #[cfg(test)]
    if let Some(micros) = crate::sim::wall_clock() {
        return micros;
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_micros() as u64)
}

/// Milliseconds since 1970, on the wall clock.
pub fn unix_millis() -> u64 {
    unix_micros() / 1000
}

/// The time elapsed since `at`.
pub(crate) fn since(at: Instant) -> Duration {
    now().saturating_duration_since(at)
}

/// Formats seconds since 1970 as an RFC 3339 time in UTC. Empty if the time is out of range.
pub fn rfc3339(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or_else(String::new, |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::rfc3339;

    #[test]
    fn times_are_rfc3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(rfc3339(1_795_437_123), "2026-11-23T12:32:03Z");
    }
}
