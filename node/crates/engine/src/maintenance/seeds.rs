//! Verifies heads that were seeded from this node's replicas at an upgrade ([`quire_node_core::head`]).
//!
//! In earlier versions, a replica could miss a commit unnoticed. The next commit under another node's lease
//! reveals such a replica. But that commit may never come: the database may be idle, or this node may lead. So the node
//! polls all members for the state of their replicas, which they report at the start of a transfer. The state
//! with the most votes wins; a tie goes to the later state, as a stale replica lacks a commit. A decision needs votes
//! from a majority of the voters, so that one stale replica never decides.
//!
//! A leader may not have noticed yet that it is outvoted, and its next commits would overrule all other replicas. It is
//! therefore asked to step down first.

use crate::cluster::{self, PeerRequest};
use crate::node::Node;
use crate::runtime::clock;
use crate::transfer::{self, TransferError};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quire_node_core::command::{Command, DbId};
use quire_raft::NodeId;
use quire_raft::quorum::{is_majority, majority_of};
use quire_vfs::format::checksum::DbChecksum;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

/// How often the node checks for unverified heads. Without an upgrade there are none.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// How many databases are verified before the list of unverified heads is refreshed.
const DATABASES_PER_BATCH: usize = 64;
/// Timeout for a replica to catch up, and for a member to respond.
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);
/// Members that refuse to vote for this long have no usable replica, so the others decide without a majority.
const ABSTENTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The last entry of a replica, and its checksum.
type Vote = (u64, DbChecksum);

/// Verifies seeded heads for as long as the node runs.
pub(crate) async fn verify(node: Arc<Node>) {
    node.wait_ready().await;
    // When each database was first tried, and when it is tried again.
    let mut attempts: BTreeMap<DbId, (Instant, Instant)> = BTreeMap::new();
    loop {
        let unverified = node.context().heads().unverified();
        if unverified.is_empty() {
            attempts.clear();
            sleep(POLL_INTERVAL).await;
            continue;
        }
        // Open databases come first, as an app may wait for them.
        let (now, open) = (clock::now(), node.registry().in_use());
        let retry_at = |id: &DbId| attempts.get(id).map(|(_, at)| *at);
        let mut due = unverified;
        due.retain(|id| retry_at(id).is_none_or(|at| at <= now));
        due.sort_by_cached_key(|id| (retry_at(id), open.binary_search(id).is_err()));
        if due.is_empty() {
            sleep(RETRY_BACKOFF).await;
        }
        for id in due.into_iter().take(DATABASES_PER_BATCH) {
            let first = attempts.get(&id).map_or_else(clock::now, |(first, _)| *first);
            if try_verify_head(&node, id, clock::since(first) >= ABSTENTION_TIMEOUT).await.is_some() {
                attempts.remove(&id);
            } else {
                let backoff = (clock::since(first) / 4).clamp(RETRY_BACKOFF, POLL_INTERVAL);
                attempts.insert(id, (first, clock::now() + backoff));
                // Refresh the list: the attempt may have taken long, and an app may have opened another database
                // meanwhile.
                break;
            }
        }
    }
}

/// Makes one attempt at verifying a head.
async fn try_verify_head(node: &Arc<Node>, id: DbId, accepts_abstentions: bool) -> Option<()> {
    let (status, since) = (node.raft_status(), node.dispatched_index());
    let seed = node.context().heads().get(id)?.last;
    if seed > since {
        // A snapshot has brought the replica ahead of the log. If `quire recover` has discarded those entries, barriers
        // have to fill their indexes before the next commit.
        while node.leadership().leading().is_ok() && node.dispatched_index() < seed {
            node.raft().propose(Command::Barrier { nonce: seed }.encode()).await.ok()?;
        }
        return None;
    }
    let mut votes = BTreeMap::new();
    if let Ok(Ok(Some(database))) = timeout(VOTE_TIMEOUT, node.registry().open(id)).await
        && timeout(VOTE_TIMEOUT, database.caught_up()).await.is_ok()
        && let Some(vote) = database.last_index_and_checksum()
    {
        votes.insert(node.id(), vote);
    }
    let others = status.peers.keys().copied().filter(|peer| *peer != node.id());
    let probe = |peer| timeout(VOTE_TIMEOUT, transfer::probe(node.raft(), id, peer, since));
    let request_vote = |peer| probe(peer).map(move |response| (peer, response));
    let mut responses: FuturesUnordered<_> = others.map(request_vote).collect();
    let (mut until, mut all_responded) = (since, true);
    let leader = status.leader.filter(|leader| *leader != node.id());
    let mut awaited_leader = leader;
    while (awaited_leader.is_some()
        || winner(&votes).is_none_or(|(_, count)| count < majority_of(status.peers.len())))
        && let Some((peer, response)) = responses.next().await
    {
        awaited_leader.take_if(|leader| *leader == peer);
        match response {
            Ok(Ok(offer)) => {
                votes.insert(peer, (offer.position.index, offer.checksum));
                until = until.max(offer.as_of);
            }
            Ok(Err(TransferError::Refused { .. })) => {}
            _ => all_responded = false,
        }
    }
    drop(responses);
    let voters: Vec<_> = votes.iter().filter(|(member, _)| status.voters.contains(member)).collect();
    let has_majority = is_majority(&node.voter_groups(&status), |id| votes.contains_key(id));
    let (state, _) = winner(&votes).filter(|_| has_majority || all_responded && accepts_abstentions)?;
    // The votes are comparable if the log has no entry for this database between the positions at which they were cast.
    timeout(VOTE_TIMEOUT, node.wait_dispatched(until)).await.ok()?;
    if let Some(leader) = leader.filter(|leader| votes.get(leader).is_some_and(|vote| *vote != state))
        && !node.context().heads().is_written_after(id, since)
    {
        let to = voters.iter().find(|(_, vote)| **vote == state).map(|(member, _)| **member);
        error!(
            database = node.registry().name_of(id),
            leader,
            to,
            "the leader's replica is outvoted by the other replicas; requesting a leadership transfer"
        );
        cluster::call(node, leader, &PeerRequest::StepDown { to }, VOTE_TIMEOUT).await;
        return None;
    }
    let (last, checksum) = state;
    node.machine().verify_head(id, since, last, checksum).then_some(())?;
    let database = node.registry().name_of(id);
    if votes.values().any(|vote| *vote != state) || last != seed {
        warn!(database, here = seed, "the members' replicas differ; the replica at entry {last} wins");
    } else {
        info!(database, index = last, "the members' replicas agree");
    }
    Some(())
}

/// The state that wins, and its number of votes.
fn winner(votes: &BTreeMap<NodeId, Vote>) -> Option<(Vote, usize)> {
    let counted = votes.values().map(|vote| (*vote, votes.values().filter(|other| *other == vote).count()));
    counted.max_by_key(|((last, checksum), count)| (*count, *last, checksum.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_replica_that_differs_never_wins_by_lacking_a_commit() {
        let [stale, healthy, forked] = [5, 8, 9].map(|last| (last, DbChecksum(last)));
        let winner = |votes: &[Vote]| winner(&(1..).zip(votes.iter().copied()).collect());
        assert_eq!(winner(&[stale, healthy]), Some((healthy, 1)));
        assert_eq!(winner(&[healthy, stale, healthy]), Some((healthy, 2)));
        assert_eq!(winner(&[forked, healthy, healthy]), Some((healthy, 2)));
        assert_eq!(winner(&[]), None);
    }
}
