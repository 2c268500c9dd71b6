//! Monitors a node's disks. While one is full or stalled, the node admits no writers and isn't ready. It also ranks
//! low, so a leader hands over ([`super::leadership`]), and remains a lagging member until its disks recover.
//!
//! The log and the databases may be on different disks. The log itself reports whether it has free space
//! ([`quire_raft::Raft::log_growth_error`]; purged segments count as free space), and which batch it is writing. The
//! databases' disk is probed. A disk is *stalled* while the same batch or probe is unfinished for too many checks in a
//! row. Unlike a clock, that count doesn't advance while the process is paused. The stall ends when the disk is idle, or
//! finishes an operation promptly. Otherwise a disk that stalls on every sync would count as healthy after each.

use crate::node::Node;
use quire_node_util::lock::lock;
use std::fs::{File, FileTimes};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;
use tracing::{info, warn};

/// How often a node checks its disks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Lower bound of the stall timeout, which is otherwise half of the commit timeout, so that the failover ends before a
/// pending commit times out.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between probes of the databases' disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Free bytes below which the databases' disk counts as full.
const MIN_FREE_BYTES: u64 = 1 << 20;

/// Counts the checks that have found the same operation unfinished.
#[derive(Debug, Default)]
struct Unfinished {
    operation: Option<u64>,
    checks: u32,
}

impl Unfinished {
    /// Records a check, and returns how long `operation` has been unfinished.
    fn observe(&mut self, operation: Option<u64>) -> Duration {
        let is_same = operation.is_some() && operation == self.operation;
        *self = Unfinished { operation, checks: if is_same { self.checks.saturating_add(1) } else { 0 } };
        CHECK_INTERVAL * self.checks
    }
}

/// Decides whether a disk is stalled.
#[derive(Debug, Default)]
struct StallDetector {
    unfinished: Unfinished,
    is_stalled: bool,
}

impl StallDetector {
    /// Records a check. If the disk is stalled, returns how long `operation` has been unfinished.
    fn observe(&mut self, operation: Option<u64>, limit: Duration) -> Option<Duration> {
        let was_slow = self.unfinished.checks > 0;
        let waited = self.unfinished.observe(operation);
        let is_still_slow = operation.is_some() && (was_slow || !waited.is_zero());
        self.is_stalled = waited >= limit || self.is_stalled && is_still_slow;
        self.is_stalled.then_some(waited)
    }
}

/// Probes the databases' disk, and returns an error message if it is full. Blocks while the file system is stalled.
fn probe(databases: &Path) -> Option<String> {
    // Setting a timestamp is the smallest write: it needs no space and no sync. Ignore errors, as real writes report
    // theirs.
    let _ =
        File::open(databases).and_then(|dir| dir.set_times(FileTimes::new().set_accessed(SystemTime::now())));
    let left = quire_node_util::limits::free_disk_bytes(databases).ok()?;
    (left < MIN_FREE_BYTES)
        .then(|| format!("{left} bytes are left for the databases in {}", databases.display()))
}

/// Checks the disks for as long as the node runs.
pub async fn watch(node: Arc<Node>) {
    let (probing, probe_in_flight) = tokio::sync::watch::channel(None);
    let probes = async {
        for number in 0.. {
            let databases = node.registry().directory().to_owned();
            probing.send_replace(Some(number));
            node.set_space_error(node.context().on_thread(move || probe(&databases)).await.ok().flatten());
            probing.send_replace(None);
            sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::join!(probes, detect_stalls(&node, || *probe_in_flight.borrow()));
}

/// How long an operation may take before it counts as stalled.
pub(super) fn stall_timeout(node: &Node) -> Duration {
    (node.limits().commit_deadline / 2).max(MIN_STALL_TIMEOUT)
}

async fn detect_stalls(node: &Node, probe_in_flight: impl Fn() -> Option<u64>) {
    let limit = stall_timeout(node);
    let (mut batch, mut probe) = (StallDetector::default(), StallDetector::default());
    let mut full = Unfinished::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        *lock(&node.full_for) = full.observe(node.disk_full().map(|_| 0));
        let waits = [
            ("raft", batch.observe(node.raft().log_batch_in_flight(), limit)),
            ("db", probe.observe(probe_in_flight(), limit)),
        ];
        let why = waits.into_iter().find_map(|(dir, waited)| {
            let (waited, dir) = (waited?, node.config().data_dir.join(dir));
            Some(match waited >= limit {
                true => format!("a write to {} has not finished in {} s", dir.display(), waited.as_secs()),
                false => format!(
                    "a write to {} took over {} s, and no later one was fast",
                    dir.display(),
                    limit.as_secs()
                ),
            })
        });
        match (node.disk_stalled(), &why) {
            (None, Some(why)) => warn!("the disk is stalled: {why}"),
            (Some(_), None) => info!("the disk works again"),
            _ => {}
        }
        node.set_disk_stalled(why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_operation_counts_as_a_stall() {
        let mut unfinished = Unfinished::default();
        let seen = [None, None, Some(1), Some(3), Some(3), Some(3), None, Some(5)];
        let expected = [0, 0, 0, 0, 1, 2, 0, 0].map(|checks| CHECK_INTERVAL * checks);
        assert_eq!(seen.map(|operation| unfinished.observe(operation)), expected);
    }

    #[test]
    fn a_stall_ends_with_an_idle_disk_or_a_prompt_operation() {
        // A digit is the operation that a check finds, and `#` is a stall.
        for (seen, expected) in [
            ("1111-33", "...#..."),
            ("1111357", "...##.."),
            ("1111333355557-", "...##########."),
            ("1111335779", "...####..."),
            ("111333555", "........."),
        ] {
            let mut detector = StallDetector::default();
            let stalls = seen
                .chars()
                .map(|digit| detector.observe(digit.to_digit(10).map(u64::from), CHECK_INTERVAL * 3));
            assert_eq!(
                String::from_iter(stalls.map(|stall| if stall.is_some() { '#' } else { '.' })),
                expected,
                "{seen}"
            );
        }
    }
}
