//! Computes the time from the clocks of all voters. Transactions get the leader's time, and one wrong clock must not
//! change it when the leader changes. So each node regularly polls the others, and corrects its time to the median of
//! all clocks.

use super::client::call;
use super::discovery::{greet, seeds};
use super::message::{PeerRequest, PeerResponse};
use crate::node::Node;
use crate::node::commit_clock::SteadyClock;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quire_node_core::command::timestamp_of;
use quire_node_core::lifecycle::Entrance;
use quire_node_util::backoff::doubled;
use quire_raft::Payload;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest interval between clock comparisons. The interval starts shorter, as responses are inexact while
/// nodes start.
const MAX_COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// Slower responses are ignored, as the time that they report may be off by half the round trip.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often this node checks whether its system clock was stepped.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Clocks that differ by no more than this many milliseconds aren't corrected.
const SKEW_TOLERANCE_MS: i64 = 500;
/// How many entries a node reads at its start to find the last transaction.
const MAX_SEARCHED_ENTRIES: usize = 64;

/// How far another node's clock is ahead of the local clock, and the margin of error, both in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Difference {
    ahead: i64,
    margin: i64,
}

/// Keeps the node's time correct for as long as it runs.
pub async fn run(node: Weak<Node>) {
    let stored = match node.upgrade() {
        Some(node) => last_commit_time(&node).await,
        None => return,
    };
    let (mut next, mut interval) = (Instant::now(), STEP_POLL_INTERVAL);
    while let Some(node) = node.upgrade() {
        if !node.machine().commit_clock().is_compared() {
            (next, interval) = (Instant::now(), STEP_POLL_INTERVAL);
        }
        if Instant::now() >= next {
            compare(&node, stored).await;
            next = Instant::now() + interval;
            interval = doubled(interval, MAX_COMPARE_INTERVAL);
        }
        drop(node);
        sleep(STEP_POLL_INTERVAL).await;
    }
}

/// The time of the last applied transaction in the log. After a clean stop, that transaction isn't replayed, so the
/// commit clock lacks its time.
async fn last_commit_time(node: &Node) -> Option<u64> {
    for index in (1..=node.dispatched_index()).rev().take(MAX_SEARCHED_ENTRIES) {
        let entry = node.raft().entries(index, index + 1).await.ok()?.pop()?;
        if let Payload::Command(command) = entry.payload
            && let Some(date) = timestamp_of(&command)
        {
            return Some(date);
        }
    }
    None
}

/// Compares this node's clock with those of the other voters, as their responses arrive. `stored` is the time of the
/// log's last transaction at startup.
async fn compare(node: &Arc<Node>, stored: Option<u64>) {
    if node.lifecycle().record().entering == Some(Entrance::Founder) && !node.config().join.is_empty() {
        return compare_founders(node).await;
    }
    let commit_clock = node.machine().commit_clock();
    let own = SteadyClock::read();
    let voters = node.raft_status().voters;
    let others: Vec<_> = voters.iter().copied().filter(|id| *id != node.id()).collect();
    if others.is_empty() && !voters.is_empty() && !commit_clock.is_compared() {
        commit_clock.correct(own, 0);
    }
    let before = commit_clock.correction(own);
    let mut pending: FuturesUnordered<_> = others.into_iter().map(|id| difference(node, id, own)).collect();
    let mut differences = Vec::new();
    while let Some(response) = pending.next().await {
        differences.extend(response);
        // The log's time may overrule an earlier correction only after all responses have arrived.
        let log = commit_clock.log_time().max(stored).filter(|_| before.is_none() || pending.is_empty());
        if let Some(correction) = correction(&differences, before, log.map(|time| own.until(time))) {
            commit_clock.correct(own, correction);
        }
    }
}

/// Compares a founder's clock with those of the other founders. They aren't voters yet, but a restore and the first
/// commits already get timestamps.
pub(super) async fn compare_founders(node: &Arc<Node>) {
    let (commit_clock, own) = (node.machine().commit_clock(), SteadyClock::read());
    let measure = async |address: String| {
        let sent_at = Instant::now();
        Some(offset(time_in(node, greet(node, &address).await.ok()?)?, sent_at, own))
    };
    let others =
        Vec::from_iter(join_all(seeds(node).await.into_iter().map(measure)).await.into_iter().flatten());
    if let Some(correction) = correction(&others, commit_clock.correction(own), None) {
        commit_clock.correct(own, correction);
    }
}

/// Computes the correction of this node's clock from the offsets of the other clocks and of the `log`, and from the
/// previous correction `before`. Returns `None` to keep the previous correction.
fn correction(others: &[Difference], before: Option<i64>, log: Option<i64>) -> Option<i64> {
    match *others {
        [] => None,
        // With two clocks, either may be wrong, so keep the previous correction, unless the log's time is later.
        [other] => match before.filter(|before| log.is_none_or(|log| log - before <= SKEW_TOLERANCE_MS)) {
            Some(before) if (other.ahead - before).abs() <= SKEW_TOLERANCE_MS => Some(before),
            _ if other.ahead.abs() <= SKEW_TOLERANCE_MS => Some(0),
            Some(_) => None,
            // Pick the clock that is closer to the log's time. Without a log, pick the earlier clock: a commit time in
            // the future would stall the log's time until the clocks reach it.
            None => [0, other.correction()].into_iter().min_by_key(|it| it.abs_diff(log.unwrap_or(i64::MIN))),
        },
        _ => Some(median(others.to_vec())),
    }
}

/// Measures the offset of another node's clock.
async fn difference(node: &Arc<Node>, id: u64, own: SteadyClock) -> Option<Difference> {
    probe(async { time_in(node, call(node, id, &PeerRequest::Hello, PROBE_TIMEOUT).await) }, own).await
}

/// The offset of the time that a request returns, unless that takes too long. Its own timeout doesn't fire if this node stalls
/// while the response arrives.
async fn probe(request: impl Future<Output = Option<u64>>, own: SteadyClock) -> Option<Difference> {
    let sent_at = Instant::now();
    let difference = offset(request.await?, sent_at, own);
    (sent_at.elapsed() <= PROBE_TIMEOUT).then_some(difference)
}

/// The time in a response, unless that is from this node.
fn time_in(node: &Node, response: PeerResponse) -> Option<u64> {
    let PeerResponse::Hello { node_id, time, .. } = response else { return None };
    (node_id != node.id()).then_some(time)
}

/// The offset of a time that has just arrived.
fn offset(time: u64, sent_at: Instant, own: SteadyClock) -> Difference {
    let one_way = sent_at.elapsed().as_millis() as i64 / 2;
    // Each of the times is truncated to milliseconds.
    Difference { ahead: own.until(time) + one_way, margin: one_way + 3 }
}

/// The correction that sets this node's clock to the median of all clocks.
fn median(mut clocks: Vec<Difference>) -> i64 {
    clocks.push(Difference { ahead: 0, margin: 0 });
    clocks.sort_unstable_by_key(|clock| clock.ahead);
    let middle = (clocks.len() - 1) / 2;
    // With an even number of clocks, pick the median with the smaller offset.
    let chosen = match clocks.len() % 2 {
        0 => clocks[middle..=middle + 1].iter().min_by_key(|clock| clock.ahead.abs()),
        _ => clocks.get(middle),
    };
    chosen.map_or(0, Difference::correction)
}

impl Difference {
    /// The correction that matches the other clock. It is rounded down, so that by that clock a transaction's timestamp
    /// is never later than its commit. A difference within the margin of error may be due to the delay alone.
    fn correction(&self) -> i64 {
        if self.ahead.abs() > SKEW_TOLERANCE_MS.max(self.margin) { self.ahead - self.margin } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clocks(ahead: &[i64]) -> Vec<Difference> {
        ahead.iter().map(|ahead| Difference { ahead: *ahead, margin: 3 }).collect()
    }

    /// Members may be replaced, and nodes be down, while a clock is wrong.
    #[test]
    fn with_one_other_clock_the_time_is_unchanged() {
        for (other, before, now) in [
            (10, Some(0), Some(0)),
            (-60_000, Some(-60_003), Some(-60_003)),
            (10, Some(-60_000), Some(0)),
            (-60_000, Some(0), None),
            (-60_000, None, Some(-60_003)),
            (60_000, None, Some(0)),
        ] {
            assert_eq!(correction(&clocks(&[other]), before, None), now, "{other} {before:?}");
        }
        assert_eq!(correction(&[], Some(7), None), None);
    }

    /// A node starts with its clock two hours behind while another node is down. If it led with that clock, the log's
    /// time would stall, and point-in-time restores would include later transactions.
    #[test]
    fn the_log_decides_between_two_clocks() {
        const HOUR: i64 = 3_600_000;
        for (other, before, log, now, what) in [
            (2 * HOUR, None, 2 * HOUR - 3000, Some(2 * HOUR - 3), "this clock is behind"),
            (2 * HOUR, Some(0), 2 * HOUR, Some(2 * HOUR - 3), "the log shows that later"),
            (-2 * HOUR, None, -3000, Some(0), "the other is behind"),
            (-2 * HOUR, Some(-2 * HOUR), 0, Some(0), "the log shows that later"),
            (-2 * HOUR, None, -2 * HOUR - 3000, Some(-2 * HOUR - 3), "this clock is ahead"),
            (2 * HOUR, None, -3000, Some(0), "the other is ahead"),
            (2 * HOUR, Some(0), 3000, Some(0), "the other is ahead, and the log a little"),
            (-2 * HOUR, Some(0), -3 * HOUR, None, "the log is old"),
            (10, Some(0), HOUR, Some(0), "both agree against the log"),
        ] {
            assert_eq!(correction(&clocks(&[other]), before, Some(log)), now, "{what}");
        }
    }

    /// A fixed margin of 100 ms would make point-in-time restores include transactions up to 100 ms too late.
    #[test]
    fn a_correction_is_as_exact_as_what_was_measured() {
        for margin in [2, 250] {
            assert_eq!(median(vec![Difference { ahead: 60_000, margin }; 2]), 60_000 - margin);
        }
    }

    /// A stall makes a correct clock seem behind, and together with one wrong clock it could outvote this node's.
    #[tokio::test(start_paused = true)]
    async fn a_response_that_has_waited_through_a_stall_is_ignored() {
        for (stall_ms, expected) in [(100, Some(0)), (2000, None)] {
            let request = async {
                let time = crate::runtime::clock::unix_millis();
                sleep(Duration::from_millis(stall_ms)).await;
                Some(time)
            };
            let others = probe(request, SteadyClock::read()).await.into_iter().chain(clocks(&[-60_000]));
            let others = Vec::from_iter(others);
            assert_eq!(correction(&others, Some(0), None), expected, "{others:?}");
        }
    }

    /// A founder's requests have no short timeout, as they include a handshake.
    #[tokio::test(start_paused = true)]
    async fn a_difference_within_its_margin_of_error_is_not_corrected() {
        for (ahead, is_corrected) in [(0, false), (60_000, true)] {
            let (own, sent_at) = (SteadyClock::read(), Instant::now());
            let time = crate::runtime::clock::unix_millis() + ahead;
            sleep(Duration::from_secs(2)).await;
            let other = offset(time, sent_at, own);
            assert_eq!(median(vec![other; 2]) != 0, is_corrected, "{other:?}");
        }
    }

    #[test]
    fn a_clock_that_is_wrong_is_outvoted() {
        for (others, correction) in [
            (vec![3, -60_000], 0),
            (vec![-60_000, -60_010], -60_003),
            (vec![-60_000, -80_000], -60_003),
            (vec![200, 300], 0),
            (vec![20_000, 0, 0], 0),
            (vec![20_000, 20_001, 20_002], 19_997),
            (vec![5000, -5000, 7000, 9000], 4997),
        ] {
            assert_eq!(median(clocks(&others)), correction, "{others:?}");
        }
    }
}
