//! `quire bench --trace`: when each step of a commit happens, on which node. The nodes log the steps (target `quire_commit`);
//! the nodes and the app share one machine's clock, so their timestamps are comparable.

use super::{LocalCluster, median_of};
use anyhow::ensure;
use jiff::Timestamp;

/// The log filter that makes nodes log the steps.
pub(super) const LOG_FILTER: &str = "info,openraft=error,quire_commit=trace";

const DAY_MICROS: u64 = 24 * 60 * 60 * 1_000_000;

/// Where a step happens: on the leader, or on the first follower to respond.
const LEADER: &str = "leader";
const FOLLOWER: &str = "follower";

/// The steps in causal order: the node that performs the step, its log message, and the number of the preceding step,
/// counted from 1; 0 is the start of the app's commit.
const STEPS: [(&str, &str, usize); 10] = [
    (LEADER, "turn granted", 0),
    (LEADER, "transaction received", 1),
    (LEADER, "append sent", 2),
    (LEADER, "log synced", 2),
    (FOLLOWER, "append received", 3),
    (FOLLOWER, "log synced", 5),
    (FOLLOWER, "append acknowledged", 6),
    (LEADER, "response received", 7),
    (LEADER, "entry committed", 8),
    (LEADER, "app notified", 9),
];

/// A step, and its time after the app began to commit.
#[derive(Debug, serde::Serialize)]
pub(super) struct TracedStep {
    pub(super) what: String,
    /// The median of all commits.
    pub(super) micros: u64,
    /// The median of the slowest 1 %.
    pub(super) slowest: u64,
}

/// Microseconds since midnight.
pub(super) fn now() -> u64 {
    since_midnight(Timestamp::now())
}

fn since_midnight(time: Timestamp) -> u64 {
    time.as_microsecond() as u64 % DAY_MICROS
}

/// Parses the steps in a node's log. Each line begins with a timestamp such as `2026-05-01T10:20:30.123456Z`.
fn events(log: &str) -> Vec<(u64, &str)> {
    let event = |line| {
        let (head, what) = str::split_once(line, " quire_commit: ")?;
        Some((since_midnight(head.split(' ').next()?.parse().ok()?), what))
    };
    log.lines().filter_map(event).collect()
}

/// The times of one commit's steps. `None` if a step is missing, because it was logged late or the day has changed.
fn step_times(leader: &[(u64, &str)], follower: &[(u64, &str)], began: u64, ended: u64) -> Option<Vec<u64>> {
    let mut times = vec![began];
    for (who, what, after) in STEPS {
        let events = if who == LEADER { leader } else { follower };
        let from = events.partition_point(|(at, _)| *at < times[after]);
        let (at, _) = events[from..].iter().take_while(|(at, _)| *at <= ended).find(|(_, it)| *it == what)?;
        times.push(*at);
    }
    Some(times)
}

/// The timeline of one app's commits on the leader, given their start and end times.
pub(super) fn steps(
    cluster: &LocalCluster,
    leader: u64,
    commits: &[(u64, u64)],
) -> anyhow::Result<Vec<TracedStep>> {
    let logs: Vec<_> = cluster.nodes.iter().map(|node| (node.id, node.log())).collect();
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for (id, log) in &logs {
        if *id == leader { own = events(log) } else { others.push(events(log)) }
    }
    let lines = commits.iter().filter_map(|&(began, ended)| {
        let lines = others.iter().filter_map(|other| step_times(&own, other, began, ended));
        let mut line = lines.min_by_key(|line| line[7])?;
        line.push(ended);
        Some(line.into_iter().map(|at| at - began).collect())
    });
    let mut lines: Vec<Vec<u64>> = lines.collect();
    ensure!(!lines.is_empty(), "the nodes have logged no commit");
    lines.sort_unstable_by_key(|line| line.last().copied());
    let slowest = &lines[lines.len() - lines.len().div_ceil(100)..];
    let names = STEPS.iter().map(|(who, what, _)| format!("{who}: {what}"));
    let mut steps = Vec::new();
    for (n, what) in (1..).zip(names.chain(["app: transaction ended".into()])) {
        let median = |lines: &[Vec<u64>]| median_of(lines.iter().map(|line| line[n] as f64)) as u64;
        steps.push(TracedStep { what, micros: median(&lines), slowest: median(slowest) });
    }
    steps.sort_by_key(|step| step.micros);
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_found_in_the_logs() {
        let line = |micros: u64, what: &str| {
            format!("2026-05-01T10:20:30.{micros:06}Z TRACE quire_commit: {what}\n")
        };
        let own: String = [
            (5, "response received"),
            (10, "turn granted"),
            (11, "transaction received"),
            (12, "append sent"),
            (14, "response received"),
            (20, "log synced"),
            (40, "response received"),
            (41, "entry committed"),
            (42, "app notified"),
        ]
        .map(|(at, what)| line(at, what))
        .concat();
        let other: String = [
            (13, "append acknowledged"),
            (15, "append received"),
            (30, "log synced"),
            (31, "append acknowledged"),
        ]
        .map(|(at, what)| line(at, what))
        .concat();
        let base = (10 * 3600 + 20 * 60 + 30) * 1_000_000;
        let own = format!("{own}2026-05-01T10:20:31Z  INFO raft: something else\n");
        let times = step_times(&events(&own), &events(&other), base + 10, base + 50).unwrap();
        let times: Vec<_> = times.iter().map(|at| at - base).collect();
        assert_eq!(times, [10, 10, 11, 12, 20, 15, 30, 31, 40, 41, 42]);
        assert_eq!(step_times(&events(&own), &[], base + 10, base + 50), None);
    }
}
