//! Decides when the leader transfers its leadership, and to which voter (`docs/decisions/0032`).
//!
//! Every voter has one [`Rank`], whatever its role. The leadership moves to a voter of a higher rank, or to one of the
//! same rank that makes nearly all commits or that the operator wants. It never moves to a lower rank, so it can't
//! return while the ranks stay the same.
//!
//! Ranks may oscillate. So a node that has given up the leadership because of a fault is *held down* for a while: it
//! gets the leadership back only from a faulty leader or on request, and keeps it despite the faults that come and go. So is
//! a successor that has lost its election.

use quire_node_util::backoff::doubled;
use quire_raft::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long the leader's rank must be low before it acts, if the cause usually passes by itself.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Bounds of the backoff while no voter can take over.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(8);
/// The minimum number of commits in a window before the leader looks for a dominant writer.
const MIN_COMMITS: u64 = 20;
/// The share of the commits that one follower must have made, in percent.
const DOMINANT_SHARE: u64 = 90;

/// How fit a voter is to lead, from worst to best. The lowest rank that applies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Rank {
    /// It is stopping, or is being removed.
    Leaving,
    /// A disk is full or stalled.
    DiskFault,
    /// It is replaying or applying its log.
    Starting,
    /// A database is unreadable, or is blocked by a stalled app.
    DatabaseFault,
    /// It can't write the archive, or is too old to tell.
    ArchiveFault,
    /// Its log lacks entries that the archive needs.
    ShortLog,
    /// The setting `leader` excludes it.
    Excluded,
    /// Nothing speaks against it.
    Fit,
}

/// A voter's rank, with its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fitness {
    /// The rank.
    pub rank: Rank,
    /// The cause of the rank, such as "its disk is full".
    pub why: String,
    /// Whether the node has recently given up the leadership because of a fault, or has failed to take it over.
    pub is_held_down: bool,
}

/// A voter that has reported its fitness.
#[derive(Clone, Debug)]
pub struct Successor {
    /// The voter's id.
    pub id: NodeId,
    /// What it has reported.
    pub fitness: Fitness,
    /// The last entry that it is known to have.
    pub matched: u64,
}

/// Why the leader looks for a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Motive {
    /// The leader isn't fit. Among equal successors, it prefers the one that makes most commits.
    Unfit {
        /// The node that makes most commits.
        writer: Option<NodeId>,
    },
    /// This voter makes nearly all commits, and would save a round trip on each.
    Writes(NodeId),
    /// The operator wants this voter to lead, or any other.
    Operator(Option<NodeId>),
}

impl Motive {
    /// Whether a leader of the rank `own` may transfer its leadership to this voter.
    pub fn accepts(self, own: Rank, id: NodeId, other: &Fitness) -> bool {
        match self {
            Motive::Unfit { .. } => other.rank > own && (own < Rank::Excluded || !other.is_held_down),
            Motive::Writes(writer) => id == writer && other.rank >= own && !other.is_held_down,
            Motive::Operator(to) => to.is_none_or(|to| to == id) && other.rank >= own,
        }
    }

    /// The best of the acceptable successors.
    pub fn choose(self, own: Rank, voters: &[Successor]) -> Option<&Successor> {
        let is_writer = |id| self == Motive::Unfit { writer: Some(id) };
        let accepted = voters.iter().filter(|it| self.accepts(own, it.id, &it.fitness));
        accepted.max_by_key(|it| (it.fitness.rank, !it.fitness.is_held_down, is_writer(it.id), it.matched))
    }
}

/// Decides when the leader of one term looks for a successor.
#[derive(Debug)]
pub struct LeaderMonitor {
    /// When the window began, and the commits of each node's apps since then.
    window_start: Instant,
    commits: BTreeMap<NodeId, u64>,
    /// The leader's rank, and since when it has had it.
    rank: (Rank, Instant),
    next_attempt: Instant,
    backoff: Duration,
}

impl LeaderMonitor {
    /// Begins a term.
    pub fn new(now: Instant) -> LeaderMonitor {
        let (commits, rank) = (BTreeMap::new(), (Rank::Fit, now));
        LeaderMonitor { window_start: now, commits, rank, next_attempt: now, backoff: MIN_BACKOFF }
    }

    /// Takes the leader's fitness, and the commits since the last call. A dominant writer must have made nearly all
    /// commits of a `window`.
    pub fn poll(
        &mut self,
        own: &Fitness,
        commits: BTreeMap<NodeId, u64>,
        window: Duration,
        now: Instant,
    ) -> Option<Motive> {
        commits.into_iter().for_each(|(node, count)| *self.commits.entry(node).or_default() += count);
        let total: u64 = self.commits.values().sum();
        let busiest = self.commits.iter().map(|(node, count)| (*count, *node)).max();
        let is_window_over = total >= MIN_COMMITS && now >= self.window_start + window;
        if is_window_over {
            (self.window_start, self.commits) = (now, BTreeMap::new());
        }
        if self.rank.0 != own.rank {
            (self.rank, self.next_attempt, self.backoff) = ((own.rank, now), now, MIN_BACKOFF);
        }
        let has_lasted = now >= self.rank.1 + GRACE_PERIOD;
        let is_unfit = match own.rank {
            // A node that stops first waits for its apps, and then transfers the leadership itself.
            Rank::Leaving => return None,
            Rank::DiskFault | Rank::ShortLog | Rank::Excluded => true,
            Rank::Starting => has_lasted,
            Rank::DatabaseFault | Rank::ArchiveFault => has_lasted && !own.is_held_down,
            Rank::Fit => false,
        };
        let dominant = busiest.filter(|(count, _)| is_window_over && count * 100 >= total * DOMINANT_SHARE);
        if is_unfit && now >= self.next_attempt {
            (self.next_attempt, self.backoff) = (now + self.backoff, doubled(self.backoff, MAX_BACKOFF));
            return Some(Motive::Unfit { writer: busiest.map(|(_, node)| node) });
        }
        dominant.map(|(_, node)| Motive::Writes(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Rank::*;

    const RANKS: [Rank; 8] =
        [Leaving, DiskFault, Starting, DatabaseFault, ArchiveFault, ShortLog, Excluded, Fit];
    const WINDOW: Duration = Duration::from_secs(30);
    const UNFIT: Motive = Motive::Unfit { writer: None };

    fn fitness(rank: Rank, is_held_down: bool) -> Fitness {
        Fitness { rank, why: String::new(), is_held_down }
    }

    fn voter(id: NodeId, rank: Rank, matched: u64) -> Successor {
        Successor { id, fitness: fitness(rank, false), matched }
    }

    #[test]
    fn the_leadership_never_moves_to_a_lower_rank() {
        for (own, other) in RANKS.into_iter().flat_map(|own| RANKS.map(|other| (own, other))) {
            let accepts = |motive: Motive| motive.accepts(own, 2, &fitness(other, false));
            assert_eq!(accepts(UNFIT), other > own);
            for motive in [Motive::Writes(2), Motive::Operator(Some(2)), Motive::Operator(None)] {
                assert_eq!(accepts(motive), other >= own, "{motive:?}");
            }
            assert!(!accepts(Motive::Writes(3)) && !accepts(Motive::Operator(Some(3))));
        }
    }

    #[test]
    fn the_rank_counts_first_then_the_writes_then_the_log() {
        let voters = [voter(2, Excluded, 9), voter(3, Fit, 7), voter(4, Fit, 8)];
        let chosen = |writer| Motive::Unfit { writer }.choose(DiskFault, &voters).map(|it| it.id);
        assert_eq!([None, Some(2), Some(3)].map(chosen), [Some(4), Some(4), Some(3)]);
    }

    #[test]
    fn a_node_that_is_held_down_replaces_only_a_faulty_leader() {
        let accepts = |motive: Motive, own| motive.accepts(own, 2, &fitness(Fit, true));
        assert!(!accepts(Motive::Writes(2), Fit) && !accepts(UNFIT, Excluded));
        assert!(accepts(UNFIT, DatabaseFault) && accepts(Motive::Operator(Some(2)), Fit));
    }

    /// The seconds at which a leader with this fitness looks for a successor.
    fn attempts(own: &Fitness) -> Vec<u64> {
        let start = Instant::now();
        let mut monitor = LeaderMonitor::new(start);
        let at = |second| start + Duration::from_secs(second);
        (0..20).filter(|second| monitor.poll(own, BTreeMap::new(), WINDOW, at(*second)).is_some()).collect()
    }

    #[test]
    fn passing_faults_are_tolerated_and_attempts_back_off() {
        assert_eq!(attempts(&fitness(DiskFault, true)), [0, 1, 2, 4, 8, 16]);
        assert_eq!(attempts(&fitness(DatabaseFault, false)), [2, 3, 4, 6, 10, 18]);
        for own in [fitness(DatabaseFault, true), fitness(Leaving, false), fitness(Fit, false)] {
            assert!(attempts(&own).is_empty(), "{own:?}");
        }
    }

    #[test]
    fn constant_ranks_cause_at_most_one_transfer() {
        let pairs = RANKS.into_iter().flat_map(|a| RANKS.map(|b| (a, b)));
        let all = pairs.flat_map(|(a, b)| RANKS.map(|c| [a, b, c]));
        for (ranks, writer) in all.flat_map(|ranks| [0, 1, 2].map(|writer| (ranks, writer))) {
            let start = Instant::now();
            let (mut monitor, mut leader, mut transfers) = (LeaderMonitor::new(start), 0, 0);
            for now in (1..200).map(|second| start + Duration::from_secs(second)) {
                let own = ranks[leader as usize];
                let motive = monitor.poll(&fitness(own, false), [(writer, 10)].into(), WINDOW, now);
                let others = (0..3).filter(|id| *id != leader);
                let voters: Vec<_> = others.map(|id| voter(id, ranks[id as usize], 0)).collect();
                if let Some(to) = motive.and_then(|motive| motive.choose(own, &voters)) {
                    (monitor, leader, transfers) = (LeaderMonitor::new(now), to.id, transfers + 1);
                }
            }
            assert!(transfers <= 1, "{ranks:?}, writes on {writer}: {transfers} transfers");
        }
    }

    #[test]
    fn only_a_full_window_with_one_dominant_writer_moves_the_leadership() {
        let start = Instant::now();
        let mut monitor = LeaderMonitor::new(start);
        let mut poll = |seconds, commits: &[(NodeId, u64)]| {
            let now = start + Duration::from_secs(seconds);
            monitor.poll(&fitness(Fit, false), commits.iter().copied().collect(), WINDOW, now)
        };
        assert_eq!(poll(29, &[(2, 1000)]), None, "a burst");
        assert_eq!(poll(30, &[(3, 112)]), None, "another node writes, too");
        assert_eq!(poll(100, &[(3, 19)]), None, "too few commits");
        assert_eq!(poll(101, &[(3, 1), (1, 2)]), Some(Motive::Writes(3)));
        assert_eq!(poll(102, &[(2, 1000)]), None, "the next window has only begun");
    }
}
