//! Moves the leadership to where the writes are, and away from nodes that the setting `leader` excludes. A commit on
//! the leader takes one round trip, and one on a follower two.
//!
//! A transfer happens between transactions, and is abandoned if it would make a transaction fail:
//!
//! 1. The leader notifies all members, and the successor confirms that it is healthy. For the next seconds, their
//!    writers wait longer for a lease, even without a busy timeout.
//! 2. The leader stops granting leases, and waits briefly for the open transactions.
//! 3. It hands over. The writers that wait turn to the new leader.

use crate::cluster::{self, PeerRequest, PeerResponse};
use crate::config::leader::LeaderPolicy;
use crate::node::Node;
use crate::runtime::clock;
use futures_util::future::join_all;
use quire_raft::{NodeId, RaftError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

/// How often the leader checks whether another node should lead.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum number of commits in a window before the leader looks for a dominant writer.
const MIN_COMMITS: u64 = 20;
/// The share of the commits that one follower must have made, in percent.
const DOMINANT_SHARE: u64 = 90;
/// The delay before a failed transfer to a preferred node is retried. Each attempt may delay writers.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);
/// Timeout for the members to acknowledge the notification.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before grants pause, so that writers queued before the notification, with the usual deadline, get their
/// turn.
const NOTICE_PERIOD: Duration = Duration::from_millis(120);
/// How long writers are delayed while open transactions end.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why a leadership transfer failed.
#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("it can't lead now: {0:?}")]
    Unfit(Box<PeerResponse>),
    #[error("a transaction is still open")]
    Busy,
    #[error(transparent)]
    Raft(#[from] RaftError),
}

/// The commits of each node in one term, since some time.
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
    let mut window = Window::new(0, clock::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let commits = node.leadership().take_commits();
        let Ok(term) = node.leadership().leading() else { continue };
        if window.term != term {
            window = Window::new(term, clock::now());
        }
        let writer = window.observe(commits, node.config().leader_window, clock::now());
        let policy = node.settings().get(|shared| shared.leader.clone());
        let candidates = candidates(&node, &policy, writer);
        for &to in &candidates {
            match transfer(&node, to).await {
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
    voters.retain(|&id| node.consensus().is_responsive(id));
    voters.sort_by_key(|id| std::cmp::Reverse((Some(*id) == writer, status.replication.get(id).copied())));
    voters
}

async fn transfer(node: &Arc<Node>, to: NodeId) -> Result<(), TransferError> {
    let status = node.raft_status();
    let members =
        status.peers.keys().copied().filter(|&id| id != node.id() && node.consensus().is_responsive(id));
    let notify = async |id| (id, cluster::call(node, id, &PeerRequest::ExpectTransfer, NOTIFY_TIMEOUT).await);
    let responses = join_all(members.map(notify)).await;
    match responses.into_iter().find(|(id, _)| *id == to).map(|(_, response)| response) {
        Some(PeerResponse::Index(_)) => {}
        Some(other) => return Err(TransferError::Unfit(other.into())),
        None => return Err(TransferError::Unfit(PeerResponse::NotMember.into())),
    }
    node.leadership().expect_transfer();
    sleep(NOTICE_PERIOD).await;

    node.leadership().pause_grants(true);
    let drained = async {
        while node.registry().open_databases().iter().any(|db| db.write_path(|path| path.is_lease_held())) {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    };
    let result = match timeout(DRAIN_TIMEOUT, drained).await {
        Ok(()) => node.consensus().hand_over(Some(to)).await.map(drop).map_err(TransferError::from),
        Err(_) => Err(TransferError::Busy),
    };
    node.leadership().pause_grants(false);
    node.registry().open_databases().iter().for_each(|database| database.poll_writers());
    result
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
