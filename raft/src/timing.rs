//! Derives a node's timeouts from its round-trip times.
//!
//! openraft's own timeouts are fixed when its core starts, and its heartbeat interval is also the timeout of each
//! heartbeat. So the core gets values sized for the longest supported round trip ([`Timing::core_timeouts`]). This
//! crate sends the heartbeats and runs the elections (`election.rs`), using the shorter values below.
//!
//! | time | value |
//! |---|---|
//! | heartbeat | as configured; over a long distance each heartbeat waits for the response to the previous one |
//! | election timeout | as configured, or three round trips if that is longer |
//! | liveness timeout | twice the election timeout: a leader or member silent for this long is considered down |
//!
//! These values use the longest round trip to any voter, as QUIC measures it (`net/distance.rs`). An explicitly
//! configured election timeout is not adjusted ([`RaftConfig::adapts`]).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{NodeId, RaftConfig};

/// The shortest election timeout, in round trips. A lost packet delays a heartbeat by about 2.5 round trips.
const ELECTION_ROUND_TRIPS: u32 = 3;
/// The longest supported round trip, unless the heartbeat interval is longer.
const DEFAULT_MAX_RTT: Duration = Duration::from_millis(500);
/// Nodes with a shorter round trip count as near.
pub(crate) const NEAR_RTT: Duration = Duration::from_millis(5);

/// The timeouts that openraft's core is configured with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CoreTimeouts {
    pub(crate) heartbeat: Duration,
    pub(crate) election_min: Duration,
    pub(crate) election_max: Duration,
}

/// The timeouts of one node.
#[derive(Debug)]
pub(crate) struct Timing {
    pub(crate) heartbeat: Duration,
    election: Duration,
    liveness_timeout: Duration,
    adapts: bool,
    measured: Mutex<Measured>,
}

#[derive(Debug, Default)]
struct Measured {
    /// The round trip to each other member.
    members: BTreeMap<NodeId, Duration>,
    /// The same for the voters alone, as only they matter for elections and commits.
    voters: BTreeMap<NodeId, Duration>,
    longest: Duration,
}

impl Timing {
    pub(crate) fn new(config: &RaftConfig) -> Self {
        Timing {
            heartbeat: config.heartbeat,
            election: config.election_min,
            liveness_timeout: config.election_max,
            adapts: config.adapts,
            measured: Mutex::default(),
        }
    }

    fn measured(&self) -> MutexGuard<'_, Measured> {
        self.measured.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the round trips to the connected members. Disconnected members keep their last value.
    pub(crate) fn record_round_trips(
        &self,
        members: impl Iterator<Item = (NodeId, Option<Duration>)>,
        is_voter: impl Fn(NodeId) -> bool,
    ) {
        let measured = &mut *self.measured();
        let before = std::mem::take(&mut measured.members);
        measured.members =
            members.filter_map(|(id, now)| Some((id, now.or(before.get(&id).copied())?))).collect();
        measured.voters = measured.members.clone();
        measured.voters.retain(|id, _| is_voter(*id));
        measured.longest = measured.voters.values().max().copied().unwrap_or_default();
    }

    /// The last known round trip to each other member.
    pub(crate) fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.measured().members.clone()
    }

    /// The time to add to a wait for a member's response: two round trips, but no more than a heartbeat may take. A
    /// member that is too slow even for that gets none, as others would wait in vain. One that isn't measured yet gets the
    /// most that any other gets.
    pub(crate) fn round_trip_allowance(&self, member: NodeId) -> Duration {
        let limit = self.core_timeouts().heartbeat;
        let allowance = |rtt: &Duration| if *rtt > limit { Duration::ZERO } else { limit.min(2 * *rtt) };
        let members = &self.measured().members;
        members.get(&member).map(allowance).or(members.values().map(allowance).max()).unwrap_or_default()
    }

    /// Whether a round trip to any voter selected by `filter` takes [`NEAR_RTT`] or longer.
    pub(crate) fn is_far(&self, filter: impl Fn(NodeId) -> bool) -> bool {
        self.measured().voters.iter().any(|(id, round_trip)| filter(*id) && *round_trip >= NEAR_RTT)
    }

    /// The longest round trip to a voter.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        self.measured().longest
    }

    /// The shortest election timeout.
    pub(crate) fn election_timeout(&self) -> Duration {
        if self.adapts { self.election.max(self.capped_rtt() * ELECTION_ROUND_TRIPS) } else { self.election }
    }

    /// How long a leader or member may be silent before it is considered down.
    pub(crate) fn liveness_timeout(&self) -> Duration {
        if self.adapts {
            self.liveness_timeout.max(2 * self.election_timeout())
        } else {
            self.liveness_timeout
        }
    }

    /// The same for one member. A read replica may be further away than any voter.
    pub(crate) fn member_timeout(&self, member: NodeId) -> Duration {
        self.liveness_timeout().max(ELECTION_ROUND_TRIPS * self.round_trip_allowance(member))
    }

    fn capped_rtt(&self) -> Duration {
        self.longest_round_trip().min(self.max_rtt())
    }

    /// The longest round trip that this node's settings support.
    fn max_rtt(&self) -> Duration {
        DEFAULT_MAX_RTT.max(self.heartbeat)
    }

    /// The timeouts for openraft's core, sized for the longest supported round trip.
    pub(crate) fn core_timeouts(&self) -> CoreTimeouts {
        let heartbeat = 2 * self.max_rtt();
        let election_min = self.election.max(self.max_rtt() * ELECTION_ROUND_TRIPS);
        CoreTimeouts { heartbeat, election_min, election_max: self.liveness_timeout.max(2 * election_min) }
    }

    /// A warning with the remedy, if the round trip to a voter is too long for this node's timeouts.
    pub(crate) fn distance_warning(&self) -> Option<String> {
        let measured = self.measured();
        let (id, longest) = measured.voters.iter().max_by_key(|(_, round_trip)| **round_trip)?;
        let (ms, min_election_ms) = (longest.as_millis(), (*longest * ELECTION_ROUND_TRIPS).as_millis());
        if *longest > self.max_rtt() {
            let max_rtt = self.max_rtt().as_millis();
            return Some(format!(
                "a round trip to node {id} takes {ms} ms, and at most {max_rtt} ms are supported: start all nodes with \
                 --heartbeat-ms {ms} --election-timeout-ms {}, or more",
                min_election_ms.max(3 * ms)
            ));
        }
        (!self.adapts && *longest * ELECTION_ROUND_TRIPS > self.election).then(|| {
            format!(
                "a round trip to node {id} takes {ms} ms, too long for --election-timeout-ms {}: omit that flag, \
                 or set it to at least {min_election_ms}",
                self.election.as_millis()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterKey, Peer};

    fn timing(change: impl FnOnce(&mut RaftConfig)) -> Timing {
        let key = ClusterKey::from_bytes([1; 32]);
        let mut config = RaftConfig::new(1, "d", ([127, 0, 0, 1], 0).into(), Peer::default(), key);
        config.heartbeat = Duration::from_millis(100);
        config.election_min = Duration::from_millis(500);
        config.election_max = Duration::from_millis(1000);
        change(&mut config);
        config.validate().unwrap();
        Timing::new(&config)
    }

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn timeouts_grow_with_the_round_trip() {
        let timing = timing(|_| {});
        for (round_trip, election) in [(0, 500), (20, 500), (140, 500), (300, 900), (500, 1500)] {
            timing.record_round_trips([(2, Some(ms(1))), (3, Some(ms(round_trip)))].into_iter(), |_| true);
            assert_eq!(
                (timing.election_timeout(), timing.liveness_timeout()),
                (ms(election), ms(2 * election))
            );
            assert_eq!(timing.distance_warning(), None, "{round_trip} ms");
            let core = timing.core_timeouts();
            assert!(core.heartbeat * 3 / 4 > ms(round_trip), "a response arrives in time");
            assert!(
                core.election_min >= timing.election_timeout()
                    && core.election_max >= timing.liveness_timeout()
            );
        }
        timing.record_round_trips([(2, Some(ms(1))), (3, Some(ms(800)))].into_iter(), |_| true);
        let why = timing.distance_warning().unwrap();
        assert!(why.contains("node 3 takes 800 ms") && why.contains("--heartbeat-ms 800"), "{why}");
    }

    #[test]
    fn explicit_timeouts_do_not_adapt() {
        let explicit = timing(|config| config.adapts = false);
        explicit.record_round_trips([(2, Some(ms(300)))].into_iter(), |_| true);
        assert_eq!((explicit.election_timeout(), explicit.liveness_timeout()), (ms(500), ms(1000)));
        assert!(explicit.distance_warning().unwrap().contains("at least 900"));
        let far = timing(|config| {
            (config.adapts, config.heartbeat) = (false, ms(1000));
            (config.election_min, config.election_max) = (ms(5000), ms(10_000));
        });
        far.record_round_trips([(2, Some(ms(900)))].into_iter(), |_| true);
        assert_eq!(far.distance_warning(), None);
        assert_eq!(
            far.core_timeouts(),
            CoreTimeouts { heartbeat: ms(2000), election_min: ms(5000), election_max: ms(10_000) }
        );
    }

    #[test]
    fn a_distant_read_replica_is_measured_but_changes_only_its_own_timeout() {
        let timing = timing(|_| {});
        timing.record_round_trips([(2, Some(ms(1))), (3, Some(ms(800)))].into_iter(), |id| id == 2);
        assert_eq!(timing.round_trips()[&3], ms(800));
        assert_eq!((timing.longest_round_trip(), timing.distance_warning()), (ms(1), None));
        assert!(!timing.is_far(|_| true));
        assert_eq!([2, 3].map(|id| timing.member_timeout(id)), [1000, 3000].map(ms));
    }

    /// One member whose link has degraded to seconds must not hold up all writers.
    #[test]
    fn the_wait_for_a_slow_member_is_capped() {
        let measured =
            || [(2, 1), (3, 400), (4, 750), (5, 3000)].into_iter().map(|(id, rtt)| (id, Some(ms(rtt))));
        let default = timing(|_| {});
        default.record_round_trips(measured(), |id| id == 2);
        assert_eq!(
            [2, 3, 4, 5, 6].map(|id| default.round_trip_allowance(id)),
            [2, 800, 1000, 0, 1000].map(ms)
        );
        let far = Timing { heartbeat: ms(3000), ..default };
        assert_eq!(far.round_trip_allowance(5), ms(6000));
    }

    #[test]
    fn disconnected_voters_keep_their_rtt_and_removed_ones_are_forgotten() {
        let timing = timing(|_| {});
        timing.record_round_trips([(2, Some(ms(5))), (3, Some(ms(300)))].into_iter(), |_| true);
        timing.record_round_trips([(2, Some(ms(6))), (3, None)].into_iter(), |_| true);
        assert_eq!(timing.round_trips(), [(2, ms(6)), (3, ms(300))].into());
        timing.record_round_trips([(2, None)].into_iter(), |_| true);
        assert_eq!(timing.longest_round_trip(), ms(6));
    }
}
