//! Moves the leadership to where the writes are, and away from nodes that the setting `leader` excludes. A commit on
//! the leader takes one round trip, and a commit on a follower takes two.

use crate::cluster::handover::try_hand_over;
use crate::config::leader::LeaderPolicy;
use crate::node::Node;
use crate::runtime::clock;
use quire_raft::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tracing::{debug, info, warn};

/// How often the leader checks whether another node should lead.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum number of commits in a window before the leader looks for a dominant writer.
const MIN_COMMITS: u64 = 20;
/// The share of the commits that one follower must have made, in percent.
const DOMINANT_SHARE: u64 = 90;
/// The delay before a failed transfer to a preferred node is retried. Each attempt may delay writers.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// Counts each node's commits in one measurement window, within one term.
#[derive(Debug)]
struct Window {
    term: u64,
    since: Instant,
    commits: BTreeMap<NodeId, u64>,
}

impl Window {
    fn new(term: u64, since: Instant) -> Window {
        Window { term, since, commits: BTreeMap::new() }
    }

    /// Adds commits. Once the window has this `length` and enough commits, begins the next window, and returns the node
    /// that has made nearly all commits.
    fn observe(&mut self, commits: BTreeMap<NodeId, u64>, length: Duration, now: Instant) -> Option<NodeId> {
        commits.into_iter().for_each(|(node, count)| *self.commits.entry(node).or_default() += count);
        let total: u64 = self.commits.values().sum();
        if total < MIN_COMMITS || now < self.since + length {
            return None;
        }
        let ended = std::mem::replace(self, Window::new(self.term, now));
        ended
            .commits
            .into_iter()
            .find(|(_, count)| count * 100 >= total * DOMINANT_SHARE)
            .map(|(node, _)| node)
    }
}

/// Transfers the leadership when another node should have it, for as long as the node runs.
pub async fn balance(node: Arc<Node>) {
    let (mut window, mut has_warned) = (Window::new(0, clock::now()), false);
    loop {
        sleep(CHECK_INTERVAL).await;
        let commits = node.leadership().take_commits();
        let Ok(term) = node.leadership().leading() else { continue };
        if window.term != term {
            window = Window::new(term, clock::now());
        }
        let writer = window.observe(commits, node.config().leader_window, clock::now());
        let policy = node.settings().get(|shared| shared.leader.clone());
        let excludes_all =
            !policy.allows(node.id()) && !node.raft_status().voters.iter().any(|&id| policy.allows(id));
        if !std::mem::replace(&mut has_warned, excludes_all) && excludes_all {
            warn!(
                "the setting `leader` allows no voter, so it has no effect; correct it with `quire config set leader`"
            );
        }
        let candidates = candidates(&node, &policy, writer);
        for &to in &candidates {
            match try_hand_over(&node, to).await {
                Ok(()) if Some(to) == writer => {
                    info!(to, "leadership transferred: that node makes nearly all commits")
                }
                Ok(()) => info!(to, "leadership transferred: the setting `leader` excludes this node"),
                Err(why) => {
                    debug!(to, "leadership not transferred: {why}");
                    continue;
                }
            }
            break;
        }
        if !candidates.is_empty() && node.leadership().leading() == Ok(term) {
            sleep(RETRY_BACKOFF).await;
        }
    }
}

/// The responsive voters that should lead instead of this node, best first.
fn candidates(node: &Node, policy: &LeaderPolicy, writer: Option<NodeId>) -> Vec<NodeId> {
    let is_excluded = !policy.allows(node.id());
    let writer = writer.filter(|_| *policy != LeaderPolicy::Manual);
    if !is_excluded && writer.is_none() || node.is_stopping() {
        return Vec::new();
    }
    let status = node.raft_status();
    let mut voters: Vec<_> = status.voters.iter().copied().collect();
    voters.retain(|&id| id != node.id() && policy.allows(id) && (is_excluded || Some(id) == writer));
    voters.retain(|&id| node.raft().is_responsive(id));
    voters.sort_by_key(|id| std::cmp::Reverse((Some(*id) == writer, status.replication.get(id).copied())));
    voters
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(30);

    #[test]
    fn only_a_full_window_with_one_dominant_writer_moves_the_leadership() {
        let start = Instant::now();
        let mut window = Window::new(1, start);
        let mut observe = |seconds, commits: &[(NodeId, u64)]| {
            window.observe(commits.iter().copied().collect(), LENGTH, start + Duration::from_secs(seconds))
        };
        assert_eq!(observe(29, &[(2, 1000)]), None, "a burst");
        assert_eq!(observe(30, &[(3, 112)]), None, "another node writes, too");
        assert_eq!(observe(100, &[(3, 19)]), None, "too few commits");
        assert_eq!(observe(101, &[(3, 1), (1, 2)]), Some(3));
        assert_eq!(observe(102, &[(2, 1000)]), None, "the next window has only begun");
    }
}
