//! The cluster's commits, latency and lag, and its apps' responses, over the last 24 hours, in bounded memory and without I/O.
//!
//! A sample is the difference between two consecutive polls of the members' [`Counters`]. Each tier sums the samples up
//! in steps of its own. Whatever was not measured is absent, never zero. Times are durations on a monotonic clock, so
//! that a step of the wall clock neither reorders nor drops samples.

use quire_node_apps::responses::{RESPONSE_BOUNDS, RESPONSE_CLASSES, ResponseCounts};
use quire_raft::{Latencies, NodeId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The time between two polls.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The seconds per step and the number of steps of each tier: an hour, and a day.
const TIERS: [(u64, u64); 2] = [(SAMPLE_INTERVAL.as_secs(), 720), (60, 1440)];
/// A step keeps the lag of at most this many members, those that lag most. This bounds the memory.
const MAX_LAGS: usize = 32;

/// What a member reports for a sample.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counters {
    /// Identifies the process: the counters restart with it.
    pub(crate) incarnation: u64,
    pub(crate) uptime_ms: u64,
    /// The commits of all nodes that it has applied. `None` while it catches up.
    pub(crate) commits: Option<u64>,
    /// The cumulative histogram of its own commits' latencies: upper bounds in microseconds, and counts.
    pub(crate) latencies: Vec<(u64, u64)>,
    /// The term in which it leads with a quorum. Only then does it report lag.
    pub(crate) leads: Option<u64>,
    pub(crate) lag_ms: Vec<(NodeId, u64)>,
    pub(crate) archive_lag_ms: Option<u64>,
    /// Those of all its apps; `None` if none has had `--listen`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) responses: Option<Box<ResponseCounts>>,
}

/// What was measured during one step of a tier.
#[derive(Debug, Default)]
struct Sample {
    /// The step's number, from the clock's zero.
    number: u64,
    /// How many commits there were in how many milliseconds.
    commits: (u64, u64),
    /// Like [`Counters::latencies`], with the bounds of [`TimeSeries::bounds`].
    latencies: Vec<u64>,
    lag_ms: Vec<(NodeId, u64)>,
    archive_lag_ms: Option<u64>,
    /// The last node that became the leader.
    elected: Option<NodeId>,
    responses: ResponseSample,
}

/// The responses of all apps during one step. It takes half the memory of [`ResponseCounts`].
#[derive(Debug, Default)]
struct ResponseSample {
    /// For how long they were counted.
    millis: u32,
    classes: [u32; RESPONSE_CLASSES.len()],
    /// See [`ResponseCounts::cumulative`].
    latencies: [u32; RESPONSE_BOUNDS.len()],
}

/// The samples of one node.
#[derive(Debug, Default)]
pub(crate) struct TimeSeries {
    tiers: [VecDeque<Sample>; TIERS.len()],
    /// The bounds of this version's histogram.
    bounds: Vec<u64>,
    /// The time and the responses of the last poll.
    previous: (Duration, BTreeMap<NodeId, Counters>),
    /// The last term that was seen to have a leader.
    term: Option<u64>,
}

/// The response of `/metrics/history`. Each series has one value per step, `None` where nothing was measured.
#[derive(Debug, Default, Serialize)]
pub struct Plots {
    /// The time of the first value, in milliseconds since 1970.
    start: i64,
    step_ms: u64,
    commits_per_second: Vec<Option<f32>>,
    latency_p50_ms: Vec<Option<f32>>,
    latency_p99_ms: Vec<Option<f32>>,
    lag_ms: BTreeMap<NodeId, Vec<Option<u64>>>,
    archive_lag_ms: Vec<Option<u64>>,
    /// By status class. Empty if no response was measured.
    responses_per_second: BTreeMap<&'static str, Vec<Option<f32>>>,
    response_p50_ms: Vec<Option<f32>>,
    response_p99_ms: Vec<Option<f32>>,
    /// The new leader, by the position of the step.
    leader_changes: BTreeMap<usize, NodeId>,
    names: BTreeMap<NodeId, String>,
}

impl TimeSeries {
    pub(crate) fn new() -> TimeSeries {
        let bounds = Latencies::default().snapshot().0.into_iter().map(|(bound, _)| bound);
        TimeSeries { bounds: bounds.chain([u64::MAX]).collect(), ..TimeSeries::default() }
    }

    /// Records a poll: the `members` that have responded, and the term and the id of the `leader` that this node knows.
    pub(crate) fn record(
        &mut self,
        now: Duration,
        members: BTreeMap<NodeId, Counters>,
        leader: Option<(u64, NodeId)>,
    ) {
        let elected = leader.filter(|(term, _)| self.term.replace(*term).is_some_and(|last| last != *term));
        // After a pause of this process, it is unknown when the counters rose.
        let interval = now.saturating_sub(self.previous.0);
        let is_consecutive = interval < 2 * SAMPLE_INTERVAL;
        let before = |id: &NodeId, after: &Counters| {
            self.previous.1.get(id).filter(|before| is_consecutive && before.incarnation == after.incarnation)
        };
        let leading = members.iter().filter(|(_, of)| of.leads.is_some()).max_by_key(|(_, of)| of.leads);
        let commits = leading.and_then(|(id, after)| {
            let before = before(id, after)?;
            Some((
                after.commits?.checked_sub(before.commits?)?,
                after.uptime_ms.checked_sub(before.uptime_ms)?,
            ))
        });
        let mut latencies = vec![0; self.bounds.len()];
        let mut responses: Option<ResponseCounts> = None;
        for (before, after) in members.iter().filter_map(|(id, after)| Some((before(id, after)?, after))) {
            if let Some(counts) = &after.responses {
                let earlier = before.responses.clone().unwrap_or_default();
                responses.get_or_insert_default().add(&counts.since(&earlier));
            }
            // Histograms with other bounds, of another version, can't be added.
            if after.latencies.iter().map(|(bound, _)| bound).eq(&self.bounds) {
                let counts = before.latencies.iter().zip(&after.latencies);
                latencies.iter_mut().zip(counts).for_each(|(sum, (a, b))| *sum += b.1.saturating_sub(a.1));
            }
        }
        for (samples, (step, length)) in self.tiers.iter_mut().zip(TIERS) {
            let number = now.as_secs() / step;
            samples.retain(|sample| sample.number + length > number);
            if samples.back().is_none_or(|last| last.number < number) {
                samples.push_back(Sample {
                    number,
                    latencies: vec![0; latencies.len()],
                    ..Sample::default()
                });
            }
            let Some(sample) = samples.back_mut() else { continue };
            let (count, millis) = commits.unwrap_or_default();
            sample.commits = (sample.commits.0 + count, sample.commits.1 + millis);
            sample.latencies.iter_mut().zip(&latencies).for_each(|(sum, count)| *sum += count);
            if let Some(counts) = &responses {
                sample.responses.add(counts, interval);
            }
            sample.elected = elected.map(|(_, id)| id).or(sample.elected);
            leading.into_iter().for_each(|(_, counters)| sample.add_lag(counters));
        }
        self.previous = (now, members);
    }

    /// The last `range` of time, from the finest tier that covers it. `unix_ms` is the wall clock at `now`.
    pub(crate) fn plots(
        &self,
        (now, unix_ms): (Duration, u64),
        range: Duration,
        name: impl Fn(NodeId) -> Option<String>,
    ) -> Plots {
        let tier = usize::from(range.as_secs() > TIERS[0].0 * TIERS[0].1);
        let (step, length) = TIERS[tier];
        let length = range.as_secs().div_ceil(step).clamp(1, length) as usize;
        // A poll that is under way is not a gap yet.
        let last = self.previous.0.max(now.saturating_sub(SAMPLE_INTERVAL)).as_secs() / step;
        let first = (last + 1) as i64 - length as i64;
        let mut plots = Plots {
            start: unix_ms as i64 - now.as_millis() as i64 + first * step as i64 * 1000,
            step_ms: step * 1000,
            commits_per_second: vec![None; length],
            latency_p50_ms: vec![None; length],
            latency_p99_ms: vec![None; length],
            archive_lag_ms: vec![None; length],
            response_p50_ms: vec![None; length],
            response_p99_ms: vec![None; length],
            ..Plots::default()
        };
        for sample in &self.tiers[tier] {
            let Ok(at) = usize::try_from(sample.number as i64 - first) else { continue };
            let (count, millis) = sample.commits;
            plots.commits_per_second[at] = (millis > 0).then(|| count as f32 * 1000.0 / millis as f32);
            plots.latency_p50_ms[at] = quantile_ms(0.5, &self.bounds, &sample.latencies);
            plots.latency_p99_ms[at] = quantile_ms(0.99, &self.bounds, &sample.latencies);
            plots.archive_lag_ms[at] = sample.archive_lag_ms;
            for &(id, lag) in &sample.lag_ms {
                plots.lag_ms.entry(id).or_insert_with(|| vec![None; length])[at] = Some(lag);
            }
            if let ResponseSample { millis: millis @ 1.., classes, latencies } = sample.responses {
                for (class, count) in RESPONSE_CLASSES.into_iter().zip(classes) {
                    let rates = plots.responses_per_second.entry(class).or_insert_with(|| vec![None; length]);
                    rates[at] = Some(count as f32 * 1000.0 / millis as f32);
                }
                plots.response_p50_ms[at] = quantile_ms(0.5, &RESPONSE_BOUNDS, &latencies.map(u64::from));
                plots.response_p99_ms[at] = quantile_ms(0.99, &RESPONSE_BOUNDS, &latencies.map(u64::from));
            }
            plots.leader_changes.extend(sample.elected.map(|id| (at, id)));
        }
        let ids = plots.lag_ms.keys().chain(plots.leader_changes.values());
        plots.names = ids.filter_map(|&id| Some((id, name(id)?))).collect();
        plots
    }
}

impl Sample {
    /// Keeps the greatest lag of each member, and of the archive.
    fn add_lag(&mut self, leader: &Counters) {
        self.archive_lag_ms = self.archive_lag_ms.max(leader.archive_lag_ms);
        self.lag_ms.extend(&leader.lag_ms);
        self.lag_ms.sort_by_key(|&(id, lag)| (id, Reverse(lag)));
        self.lag_ms.dedup_by_key(|(id, _)| *id);
        self.lag_ms.sort_by_key(|&(_, lag)| Reverse(lag));
        self.lag_ms.truncate(MAX_LAGS);
        self.lag_ms.shrink_to_fit();
    }
}

impl ResponseSample {
    fn add(&mut self, counts: &ResponseCounts, interval: Duration) {
        self.millis += interval.as_millis() as u32;
        let sums = self.classes.iter_mut().chain(&mut self.latencies);
        for (sum, count) in sums.zip(counts.classes.into_iter().chain(counts.cumulative())) {
            *sum = sum.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
        }
    }
}

/// Estimates a quantile as Prometheus does: linearly within its bucket, or as the lower bound of the last, unbounded one.
fn quantile_ms(quantile: f64, bounds: &[u64], cumulative: &[u64]) -> Option<f32> {
    let rank = quantile * *cumulative.last().filter(|total| **total > 0)? as f64;
    let at = cumulative.iter().position(|count| *count as f64 >= rank)?;
    let (low, below) = at.checked_sub(1).map_or((0, 0), |at| (bounds[at], cumulative[at]));
    let width = if at + 1 == bounds.len() { 0 } else { bounds[at] - low };
    let part = (rank - below as f64) / (cumulative[at] - below) as f64;
    Some((low as f64 + width as f64 * part).round() as f32 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: [u64; 3] = [1000, 3000, u64::MAX];
    const WALL: u64 = 1_800_000_000_000;

    fn follower(second: u64, commits: u64, latencies: [u64; 3]) -> Counters {
        let latencies = BOUNDS.into_iter().zip(latencies).collect();
        Counters { uptime_ms: second * 1000, commits: Some(commits), latencies, ..Counters::default() }
    }

    fn leader(second: u64, commits: u64) -> Counters {
        Counters { leads: Some(1), lag_ms: vec![(1, 0), (2, second)], ..follower(second, commits, [0; 3]) }
    }

    fn record<const N: usize>(series: &mut TimeSeries, second: u64, members: [Counters; N]) {
        series.record(Duration::from_secs(second), (1..).zip(members).collect(), Some((1, 1)));
    }

    fn plots(series: &TimeSeries, second: u64, range: u64) -> Plots {
        series.plots((Duration::from_secs(second), WALL), Duration::from_secs(range), |_| None)
    }

    #[test]
    fn the_leader_counts_commits_and_all_members_measure_latency() {
        let mut series = TimeSeries { bounds: BOUNDS.into(), ..TimeSeries::default() };
        record(&mut series, 0, [leader(0, 7), follower(0, 0, [5, 5, 5])]);
        record(&mut series, 5, [leader(5, 107), follower(5, 0, [5, 105, 105])]);
        record(&mut series, 10, [leader(10, 107), follower(10, 0, [5, 105, 105])]);
        record(&mut series, 15, [leader(15, 157), follower(15, 0, [5, 105, 155])]);
        let fine = plots(&series, 15, 25);
        assert_eq!((fine.start, fine.step_ms), (WALL as i64 - 20_000, 5000));
        assert_eq!(fine.commits_per_second, [None, None, Some(20.0), Some(0.0), Some(10.0)]);
        assert_eq!(fine.latency_p50_ms, [None, None, Some(2.0), None, Some(3.0)]);
        assert_eq!(fine.latency_p99_ms, [None, None, Some(2.98), None, Some(3.0)]);
        assert_eq!(fine.lag_ms[&2], [None, Some(0), Some(5), Some(10), Some(15)]);
        assert_eq!(fine.archive_lag_ms, [None; 5]);
        let coarse = plots(&series, 15, u64::MAX);
        assert_eq!((coarse.step_ms, coarse.commits_per_second.len()), (60_000, 1440));
        let last = (coarse.commits_per_second[1439], coarse.latency_p50_ms[1439], coarse.lag_ms[&2][1439]);
        assert_eq!(last, (Some(10.0), Some(2.5), Some(15)));
    }

    #[test]
    fn what_was_not_measured_is_a_gap() {
        let mut series = TimeSeries { bounds: BOUNDS.into(), ..TimeSeries::default() };
        let restarted = |second, commits| Counters { incarnation: 1, ..leader(second, commits) };
        record(&mut series, 100, [leader(100, 0)]);
        // No leader responds.
        record(&mut series, 105, [follower(105, 0, [0; 3])]);
        record(&mut series, 110, [restarted(110, 50)]);
        // This node was paused.
        record(&mut series, 120, [restarted(120, 60)]);
        record(&mut series, 125, [Counters { commits: None, ..restarted(125, 0) }]);
        record(&mut series, 130, [restarted(130, 900)]);
        record(&mut series, 135, [restarted(135, 905)]);
        let plots = plots(&series, 146, 45);
        assert_eq!(plots.commits_per_second, [None, None, None, None, None, None, None, Some(1.0), None]);
        assert_eq!(plots.lag_ms[&2][..5], [Some(100), None, Some(110), None, Some(120)]);
    }

    #[test]
    fn the_responses_of_all_members_add_up() {
        let mut series = TimeSeries { bounds: BOUNDS.into(), ..TimeSeries::default() };
        let member = |incarnation, status, count, millis| {
            let mut counts = ResponseCounts::default();
            (0..count).for_each(|_| counts.record(Some(status), Duration::from_millis(millis)));
            Counters { incarnation, responses: Some(counts.into()), ..Counters::default() }
        };
        record(&mut series, 0, [Counters::default(), Counters::default()]);
        record(&mut series, 5, [Counters::default(), Counters::default()]);
        assert!(plots(&series, 5, 10).responses_per_second.is_empty(), "no app has a proxy");
        record(&mut series, 10, [member(0, 200, 50, 1), member(0, 503, 50, 40)]);
        // The second member has restarted.
        record(&mut series, 15, [member(0, 200, 50, 1), member(1, 503, 70, 40)]);
        let fine = plots(&series, 15, 15);
        assert_eq!(fine.responses_per_second["2xx"], [None, Some(10.0), Some(0.0)]);
        assert_eq!(fine.responses_per_second["5xx"], [None, Some(10.0), Some(0.0)]);
        assert_eq!(fine.responses_per_second["4xx"], [None, Some(0.0), Some(0.0)]);
        assert_eq!(fine.response_p50_ms, [None, Some(1.0), None]);
        assert_eq!(fine.response_p99_ms, [None, Some(49.5), None]);
        assert_eq!(plots(&series, 15, u64::MAX).responses_per_second["5xx"][1439], Some(5.0));
    }

    #[test]
    fn only_a_new_term_with_a_leader_is_a_leader_change() {
        let mut series = TimeSeries { bounds: BOUNDS.into(), ..TimeSeries::default() };
        for (at, leader) in (0..).zip([None, Some((3, 1)), None, Some((3, 1)), Some((5, 2)), Some((5, 2))]) {
            series.record(SAMPLE_INTERVAL * at, BTreeMap::new(), leader);
        }
        assert_eq!(plots(&series, 25, 30).leader_changes, [(4, 2)].into());
        assert_eq!(plots(&series, 25, 7200).leader_changes, [(119, 2)].into());
    }

    #[test]
    fn a_day_takes_less_than_two_mebibytes_with_any_number_of_members() {
        let mut series = TimeSeries::new();
        // Each poll finds other members. Those before the last hour count only once a minute.
        let seconds = (0..90_000).step_by(60).chain((90_000..94_000).step_by(5));
        for second in seconds {
            let lag_ms = (0..100).map(|member| (second * 100 + member, member)).collect();
            record(&mut series, second, [Counters { lag_ms, ..leader(second, second) }]);
        }
        assert_eq!(series.tiers.each_ref().map(VecDeque::len), [720, 1440]);
        // With the allocator's overhead.
        let heap = |sample: &Sample| 8 * sample.latencies.capacity() + 16 * sample.lag_ms.capacity() + 64;
        let tier = |samples: &VecDeque<Sample>| {
            samples.capacity() * size_of::<Sample>() + samples.iter().map(heap).sum::<usize>()
        };
        let bytes: usize = series.tiers.iter().map(tier).sum();
        assert!(bytes < 2 << 20, "{bytes}");
        assert_eq!(plots(&series, 93_995, 5).lag_ms.values().min(), Some(&vec![Some(68)]));
    }
}
