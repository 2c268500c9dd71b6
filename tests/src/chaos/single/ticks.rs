//! A second writer beside a supervised app, whose write transactions without changes must never miss its commits.
//!
//! It raises the number in the table `tick` over HTTP, through every node, but only while the app is stalled: nodes
//! confirm each grant beside a known writer. The app logs the number that each such transaction has found, and when that
//! began.

use super::fixture::now;
use super::rollback::{Rollback, expects};
use crate::http;
use anyhow::{Context as _, ensure};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::Duration;

/// The table.
pub const TABLE: &str = "CREATE TABLE tick AS SELECT 0 AS n";
/// The app's log, in the run's directory. Each line has a number, and a time in nanoseconds since 1970.
pub const LOG: &str = "ticks";
const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// A number, and when it was acknowledged or a transaction that has found it began.
#[derive(Clone, Copy, Debug)]
pub struct Tick {
    n: u64,
    at: Duration,
}

/// Writes through one node until `stop` is set. Returns the acknowledged writes.
pub fn write(address: &str, log: &Path, stop: &AtomicBool) -> Vec<Tick> {
    let mut acks = Vec::new();
    let logged = || log.metadata().ok().map(|log| log.len());
    while !stop.load(Relaxed) {
        let before = logged();
        sleep(INTERVAL);
        if logged() != before {
            continue;
        }
        let n = now().as_micros() as u64;
        let body = format!(r#"["UPDATE tick SET n = max(n, {n})"]"#);
        let response = http::connect(address, TIMEOUT).and_then(|mut stream| {
            http::send(&mut stream, "POST", "/db/execute?db=app&timeout=1s", &[], body.as_bytes())?;
            http::read(&mut stream)
        });
        acks.extend(response.is_ok_and(|response| response.is_done()).then(|| Tick { n, at: now() }));
    }
    acks
}

/// Returns the violations in the app's log.
pub fn check(log: &Path, acks: &[Tick], rollbacks: &[Rollback]) -> anyhow::Result<Vec<String>> {
    let parse = |line: &str| {
        let (n, began) = line.split_once(' ')?;
        Some(Tick { n: n.parse().ok()?, at: Duration::from_nanos(began.parse().ok()?) })
    };
    let found: Option<Vec<_>> = std::fs::read_to_string(log)?.lines().map(parse).collect();
    let found = found.context("a malformed line")?;
    ensure!(found.iter().any(|tick| tick.n > 0), "the app has seen no write of the other writer");
    Ok(stale(&found, acks, rollbacks))
}

fn stale(found: &[Tick], acks: &[Tick], rollbacks: &[Rollback]) -> Vec<String> {
    let describe = |found: &Tick| {
        // A number is the time at which its write began.
        let is_due =
            |ack: &Tick| expects(rollbacks, &(Duration::from_micros(ack.n)..ack.at), found.at) == Some(true);
        let missed = acks.iter().find(|ack| ack.n > found.n && is_due(ack))?;
        Some(format!(
            "a transaction without changes has succeeded on a stale snapshot: {found:?} after {missed:?}"
        ))
    };
    found.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_was_acknowledged_before_must_be_seen() {
        let tick = |n, at| Tick { n, at: Duration::from_secs(at) };
        let acks = [tick(1, 10), tick(2, 20)];
        assert_eq!(stale(&[tick(0, 9), tick(1, 19), tick(2, 19), tick(2, 21)], &acks, &[]).len(), 0);
        assert_eq!(stale(&[tick(0, 11), tick(1, 21)], &acks, &[]).len(), 2);
    }
}
