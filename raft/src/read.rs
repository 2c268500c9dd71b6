//! Confirms leadership for linearizable reads (Raft's ReadIndex).
//!
//! The leader records its commit index, and then checks with all voters in parallel that they still follow it. If a
//! majority does, no other leader can have committed anything before that point. This takes one round trip. openraft
//! does the same with its heartbeats, but sends a heartbeat only after the response to the previous heartbeat, so over
//! a long distance a read would wait for two round trips.
//!
//! If the voters are near and the leader needs only one of them for a majority, it contacts only the voter that most
//! recently confirmed its leadership, and falls back to the others if that voter is slow. This saves CPU, which limits
//! reads in such a cluster more than latency does.
//!
//! Nothing here waits for openraft's core, neither on the leader nor on the voters:
//!
//! - *What is committed*: the leader records the commit index in [`AnnouncedCommit`] before it sends it to a node or
//!   passes the entries to the state machine, so no client can have read a later entry.
//! - *Which leader a node follows*: the log store saves each vote before any other node learns of it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::ReadPolicy;
use openraft::errors::LinearizableReadError;

use crate::lead::LeaderView;
use crate::net::client::{self, Follows};
use crate::net::link::Lane;
use crate::quorum::is_majority;
use crate::raft::{RaftResult, stopped, timed};
use crate::timing::NEAR_RTT;
use crate::types::LogId;
use crate::{NodeId, Peer, Raft, RaftError};

/// The delay before retrying a voter that didn't respond.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The highest index that was announced as committed: by this process, to other nodes or to the state machine, or by a
/// leader to this process.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedCommit(AtomicU64);

impl AnnouncedCommit {
    /// Advances the index. Must be called before the commit is announced.
    pub(crate) fn advance(&self, committed: Option<&LogId>) {
        self.0.fetch_max(committed.map_or(0, |id| id.index()), Ordering::SeqCst);
    }

    fn index(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

impl Raft {
    /// Confirms with a quorum that this node leads, and returns a log index. Once the caller has applied that index, it
    /// can read everything that was committed before this call. This is Raft's ReadIndex, which relies on no clock.
    pub async fn read_barrier(&self, deadline: Duration) -> RaftResult<u64> {
        let Some((lead, committed)) = self.leader_view() else { return Err(self.not_leader()) };
        // A leader that has lost its quorum waits no longer than the liveness timeout.
        let timeout = deadline.min(self.inner.timing.liveness_timeout());
        let no_quorum =
            || RaftError::NoQuorum(format!("no majority has responded to the leader within {timeout:?}"));
        // Heartbeats stop after a failed transfer. Voters take a confirmation for one, and would never elect a successor.
        let is_transferring = self.inner.transfer_term.load(Ordering::Relaxed) == lead.vote.leader_id().term;
        if is_transferring
            && !is_majority(&lead.groups, |id| *id == self.node_id() || self.is_responsive(*id))
        {
            return Err(no_quorum());
        }
        if self.inner.links.resignation.abstains() {
            return Err(self.not_leader());
        }
        let Some(committed) = committed else { return self.barrier_through_core(deadline).await };
        match tokio::time::timeout(timeout, self.confirm_quorum(lead)).await {
            Ok(true) => Ok(committed),
            Ok(false) => Err(self.not_leader()),
            Err(_) => Err(no_quorum()),
        }
    }

    /// The highest index that another node, or a local app, can know to be committed. On a leader that has committed an
    /// entry of its term, no client can have read an entry above this index.
    pub fn announced_commit(&self) -> u64 {
        self.inner.links.announced.index()
    }

    /// The highest commit index that a leader has sent to this process, or 0. This node's log may not reach that far.
    pub fn leader_commit(&self) -> u64 {
        self.inner.links.leader_commit.index()
    }

    /// Returns the leader's view and its announced commit index; `None` if this node doesn't lead. The index is `None`
    /// until an entry of the leader's own term is committed, as the leader may not know all commits before that.
    fn leader_view(&self) -> Option<(LeaderView, Option<u64>)> {
        // Read this first: entries that are committed later needn't be included.
        let announced = self.announced_commit();
        let lead = LeaderView::of(&self.inner.core, &self.inner.log)?;
        let leader = lead.vote.leader_id();
        let at = self.inner.log.position_at(announced);
        let is_own = at.is_some_and(|at| (at.term, at.leader) == (leader.term, leader.node_id));
        let committed = (lead.is_newest && is_own).then_some(announced);
        Some((lead, committed))
    }

    /// Waits until a majority of each group confirms that it follows this leader; returns false if a voter follows
    /// another leader.
    async fn confirm_quorum(&self, lead: LeaderView) -> bool {
        let LeaderView { vote, groups, peers, .. } = lead;
        let is_voter = |id: &NodeId| groups.iter().any(|group| group.contains(id));
        let limit = self.inner.timing.core_timeouts().heartbeat;
        let confirm = async |(id, peer): &(NodeId, Peer)| {
            let link = self.inner.links.to(Some(*id), &peer.raft_addr, Lane::Control);
            loop {
                match client::confirm_leadership(&link, vote, limit).await {
                    Some(follows) => return (*id, follows),
                    None => tokio::time::sleep(CONFIRM_RETRY_DELAY).await,
                }
            }
        };
        let mut confirmed = BTreeSet::from([self.node_id()]);
        let has_quorum = |confirmed: &BTreeSet<NodeId>| is_majority(&groups, |id| confirmed.contains(id));
        let other_voters = peers.iter().filter(|(id, _)| *id != self.node_id() && is_voter(id));
        let last_confirmer = self.inner.last_confirmer.load(Ordering::Relaxed);
        let one_voter_suffices = !self.inner.timing.is_far(|_| true)
            && has_quorum(&BTreeSet::from([self.node_id(), last_confirmer]));
        let (first, mut fallback): (Vec<_>, Vec<_>) =
            other_voters.partition(|(id, _)| !one_voter_suffices || *id == last_confirmer);
        let mut responses: FuturesUnordered<_> = first.into_iter().map(&confirm).collect();
        while !has_quorum(&confirmed) {
            let response = tokio::select! {
                biased;
                response = responses.next() => response,
                () = tokio::time::sleep(NEAR_RTT), if !fallback.is_empty() => {
                    responses.extend(fallback.drain(..).map(&confirm));
                    continue;
                }
            };
            match response {
                Some((id, Follows::This)) => {
                    self.inner.last_confirmer.store(id, Ordering::Relaxed);
                    confirmed.insert(id);
                }
                Some((_, Follows::Another)) | None => return false,
            }
        }
        true
    }

    /// The read barrier, through openraft, for a leader that hasn't committed an entry of its term yet.
    async fn barrier_through_core(&self, deadline: Duration) -> RaftResult<u64> {
        let barrier = self.inner.core.get_read_log_id(ReadPolicy::ReadIndex);
        match timed(deadline, "read barrier", barrier).await? {
            Ok((read, _)) => Ok(read.log_id().index()),
            Err(openraft::errors::RaftError::APIError(LinearizableReadError::ForwardToLeader(f))) => {
                Err(RaftError::NotLeader { leader: self.leader_of(f) })
            }
            Err(openraft::errors::RaftError::APIError(LinearizableReadError::QuorumNotEnough(q))) => {
                Err(RaftError::NoQuorum(q.to_string()))
            }
            Err(openraft::errors::RaftError::Fatal(e)) => Err(stopped(e)),
        }
    }
}
