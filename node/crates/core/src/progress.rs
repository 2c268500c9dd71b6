//! Decides when a leader that commits nothing resigns (`docs/decisions/0038`).
//!
//! Heartbeats are small, and need no disk on the leader, so they may pass where entries don't. The leader therefore counts the
//! time without *progress*, in both parts of a write's way:
//!
//! - **An entry waits**, for whatever cause. A commit is progress, and so are bytes or earlier entries that reach the voters
//!   which that commit needs.
//! - **Proposals can't arrive.** They leave no entry that waits, and the barriers that settle them are small enough to commit.
//!   So the leader *probes* the voters with full-size packets. A majority's response is progress, and so are bytes that reach
//!   a voter, as they may have delayed the probe.
//!
//! The time counts only while the other voters that respond are a majority by themselves. Otherwise they couldn't elect
//! anybody, as the leader refuses its vote to a shorter log. So a pair keeps its leader. A voter whose disk is full or stalled
//! responds too, but can't save a vote, so the leader asks them before it resigns.

use quire_raft::NodeId;
use quire_raft::quorum::is_majority;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The time from a successful probe to the next.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Each resignation in a row holds a node down this many times longer, up to the second of these.
const HOLD_DOWN_FACTOR: u32 = 4;
const MAX_HOLD_DOWN_FACTOR: u32 = 256;

/// What a leader knows of its replication.
#[derive(Clone, Debug, Default)]
pub struct ReplicationView {
    /// The leader.
    pub leader: NodeId,
    /// The voters: two groups in a joint configuration.
    pub groups: Vec<BTreeSet<NodeId>>,
    /// The last committed entry.
    pub committed: u64,
    /// Whether the log has further entries.
    pub has_waiting_entries: bool,
    /// The other voters that respond to heartbeats.
    pub responsive: BTreeMap<NodeId, VoterProgress>,
}

/// How far the replication to a voter is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoterProgress {
    /// The last entry that it has acknowledged.
    pub matched: u64,
    /// See [`quire_raft::Raft::deliveries`].
    pub deliveries: u64,
}

impl ReplicationView {
    fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        is_majority(&self.groups, |id| counts(*id))
    }

    /// Whether the responsive voters are a majority without the leader.
    pub fn can_others_elect(&self) -> bool {
        self.is_majority(|id| self.responsive.contains_key(&id))
    }

    fn has_delivered_since(&self, earlier: &ReplicationView) -> bool {
        self.responsive
            .iter()
            .any(|(id, now)| earlier.responsive.get(id).is_some_and(|it| it.deliveries != now.deliveries))
    }

    fn has_waiting_entry(&self, id: NodeId) -> bool {
        id == self.leader || self.responsive.get(&id).is_some_and(|voter| voter.matched > self.committed)
    }
}

/// Counts the time without progress in one term. It counts ticks, so that a pause of the process is no stall.
#[derive(Debug)]
pub struct ProgressTimer {
    timeout: Duration,
    last: ReplicationView,
    /// How long entries have waited without progress.
    stalled: Duration,
    /// The time since the last successful probe.
    since_probe: Duration,
    /// How long probes have failed, if the last one has.
    failing: Option<Duration>,
    /// The time since the replication to each voter last advanced.
    since_advance: BTreeMap<NodeId, Duration>,
}

impl ProgressTimer {
    /// A timer that expires after `timeout` without progress.
    pub fn new(timeout: Duration) -> ProgressTimer {
        let (last, since_advance) = (ReplicationView::default(), BTreeMap::new());
        let (stalled, since_probe) = (Duration::ZERO, Duration::ZERO);
        ProgressTimer { timeout, last, stalled, since_probe, failing: None, since_advance }
    }

    /// Whether the voters should be probed before the next tick.
    pub fn is_probe_due(&self) -> bool {
        self.since_probe >= PROBE_INTERVAL
    }

    /// Records which voters have responded to a probe.
    pub fn record_probe(&mut self, responded: &BTreeSet<NodeId>) {
        if self.last.is_majority(|id| id == self.last.leader || responded.contains(&id)) {
            (self.since_probe, self.failing) = (Duration::ZERO, None);
        } else {
            self.failing.get_or_insert_default();
        }
    }

    /// Records a tick of this length, and returns whether the leader should resign.
    pub fn tick(&mut self, length: Duration, now: ReplicationView) -> bool {
        let is_replicating = self.record_replication(length, &now);
        let is_stalled =
            self.last.has_waiting_entries && now.committed == self.last.committed && !is_replicating;
        self.stalled = if is_stalled { self.stalled + length } else { Duration::ZERO };
        self.since_probe += length;
        self.failing = self.failing.map(|time| time + length);
        if now.has_delivered_since(&self.last) {
            self.failing = None;
        }
        if !now.can_others_elect() {
            (self.stalled, self.since_probe, self.failing) = (Duration::ZERO, Duration::ZERO, None);
        }
        self.last = now;
        self.stalled >= self.timeout || self.failing.is_some_and(|time| time >= self.timeout)
    }

    /// Returns whether the first waiting entry has come closer to a majority.
    fn record_replication(&mut self, length: Duration, now: &ReplicationView) -> bool {
        self.since_advance.values_mut().for_each(|time| *time += length);
        let mut has_advanced = false;
        for (id, voter) in &now.responsive {
            // Later entries don't help the first one.
            if !self.last.has_waiting_entry(*id)
                && self.last.responsive.get(id).is_some_and(|last| last != voter)
            {
                self.since_advance.insert(*id, Duration::ZERO);
                has_advanced = true;
            }
        }
        let is_advancing = |id| self.since_advance.get(&id).is_some_and(|time| *time < self.timeout);
        has_advanced && now.is_majority(|id| now.has_waiting_entry(id) || is_advancing(id))
    }
}

/// Holds a node down after it has resigned. Its fault may show only while it leads, so each new attempt costs a stall, and the
/// attempts must become rare.
#[derive(Clone, Copy, Debug)]
pub struct ResignationBackoff {
    at: Instant,
    factor: u32,
}

impl ResignationBackoff {
    /// The backoff after a resignation. `period` is how long other faults hold a node down.
    pub fn after(previous: Option<ResignationBackoff>, period: Duration, now: Instant) -> ResignationBackoff {
        let recent = previous.filter(|previous| previous.holds_down(2 * period, now));
        let factor = recent.map_or(1, |recent| recent.factor) * HOLD_DOWN_FACTOR;
        ResignationBackoff { at: now, factor: factor.min(MAX_HOLD_DOWN_FACTOR) }
    }

    /// Whether the node is still held down.
    pub fn holds_down(&self, period: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.at) < period * self.factor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const ALL: &[NodeId] = &[2, 3, 4, 5];

    /// Node 1 leads, entry 11 waits, and all voters have entry 10.
    fn stuck(voters: NodeId) -> ReplicationView {
        let responsive = (2..=voters).map(|id| (id, VoterProgress { matched: 10, deliveries: 0 })).collect();
        let groups = vec![(1..=voters).collect()];
        ReplicationView { leader: 1, groups, committed: 10, has_waiting_entries: true, responsive }
    }

    /// The second at which the leader resigns. `change` gets each second; only the `probed` voters respond to probes.
    fn resigns_at(
        voters: NodeId,
        probed: &[NodeId],
        change: impl Fn(&mut ReplicationView, u64),
    ) -> Option<u64> {
        let mut timer = ProgressTimer::new(5 * SECOND);
        (0..100).find(|second| {
            if timer.is_probe_due() {
                timer.record_probe(&probed.iter().copied().collect());
            }
            let mut view = stuck(voters);
            change(&mut view, *second);
            timer.tick(SECOND, view)
        })
    }

    fn voter(view: &mut ReplicationView, id: NodeId) -> &mut VoterProgress {
        view.responsive.get_mut(&id).unwrap()
    }

    #[test]
    fn an_entry_that_waits_ends_the_term_whatever_the_cause() {
        assert_eq!(resigns_at(3, ALL, |_, _| ()), Some(5));
        assert_eq!(
            resigns_at(3, ALL, |view, second| voter(view, 2).matched = 11 + second),
            Some(5),
            "own disk"
        );
        assert_eq!(resigns_at(3, ALL, |view, second| view.has_waiting_entries = second >= 50), Some(55));
        assert_eq!(resigns_at(3, ALL, |view, second| view.committed = second / 5), None);
    }

    #[test]
    fn slow_replication_is_progress_if_it_reaches_a_majority() {
        let one = |view: &mut ReplicationView, second| voter(view, 2).deliveries = second / 3;
        assert_eq!([3, 5].map(|voters| resigns_at(voters, ALL, one)), [None, Some(5)]);
        let two = |view: &mut ReplicationView, second| {
            one(view, second);
            view.committed = 1000;
            voter(view, 3).matched = (second + 1) / 3;
        };
        assert_eq!(resigns_at(5, ALL, two), None);
    }

    #[test]
    fn the_leader_stays_while_the_others_could_not_elect() {
        assert_eq!([1, 2].map(|voters| resigns_at(voters, ALL, |_, _| ())), [None; 2]);
        assert_eq!(resigns_at(3, ALL, |view, _| view.groups.push([1, 2].into())), None);
        let returns_late =
            |view: &mut ReplicationView, second| view.responsive.retain(|id, _| *id == 2 || second > 50);
        assert_eq!(resigns_at(3, ALL, returns_late), Some(55));
    }

    #[test]
    fn probes_must_reach_a_majority_although_small_entries_commit() {
        let barriers = |view: &mut ReplicationView, second| view.committed = second;
        assert_eq!(resigns_at(3, &[3], barriers), None);
        assert_eq!(resigns_at(3, &[], barriers), Some(6));
        assert_eq!(resigns_at(5, &[3], barriers), Some(6));
        assert_eq!(resigns_at(2, &[], barriers), None);
        assert_eq!(
            resigns_at(3, &[], |view, second| voter(view, 2).deliveries = second),
            None,
            "a busy link"
        );
    }

    #[test]
    fn each_resignation_in_a_row_holds_the_node_down_longer() {
        let (mut now, mut backoff) = (Instant::now(), None);
        let mut resign_after = |pause: u32| {
            now += pause * SECOND;
            let backoff = *backoff.insert(ResignationBackoff::after(backoff, SECOND, now));
            while backoff.holds_down(SECOND, now) {
                now += SECOND;
            }
            (now - backoff.at).as_secs()
        };
        assert_eq!([0, 1, 1, 1, 1, 256].map(&mut resign_after), [4, 16, 64, 256, 256, 4]);
    }
}
