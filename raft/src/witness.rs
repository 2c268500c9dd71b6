//! The steps by which one of two voters becomes the only voter, without the other's consent.
//!
//! They are safe only for the voter that an external arbiter has chosen, and only in the order of
//! `quire_node_core::witness`, which has the rules. openraft changes a log only for a leader, so the node gives its own
//! core two appends from a *dummy leader*, whose id is greater than that of every member. The appends have no timeout,
//! as the caller must know whether they have taken effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use crate::machine::read_core_state;
use crate::raft::{RaftResult, stopped};
use crate::types::{Entry, Membership, Vote, log_id, position};
use crate::{LogPosition, NodeId, Raft, RaftError};

/// The leader of the votes and entries that a node gives to its own core.
pub const DUMMY_LEADER: NodeId = NodeId::MAX;

/// The end of a node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LogEnd {
    /// The last entry.
    pub last: LogPosition,
    /// The last membership entry.
    pub membership: LogPosition,
}

impl Raft {
    /// The time since a quorum last acknowledged this node as the leader, or since it last heard from another leader.
    /// `None` for a leader that no quorum has acknowledged yet.
    pub fn time_since_contact(&self) -> Option<Duration> {
        self.inner.elections.time_since_contact()
    }

    /// Writes to the log's disk and syncs it. Blocks for as long as that disk is stalled.
    pub async fn sync_log(&self) -> RaftResult<()> {
        self.inner.log.sync().await.map_err(|error| RaftError::Stopped(error.to_string()))
    }

    /// Stores a vote for the dummy leader in the next term, and returns that term. This node then acknowledges nothing,
    /// until it sees a higher vote.
    pub async fn fence(&self) -> RaftResult<u64> {
        let term = read_core_state(&self.inner.core, |state| state.vote_ref().leader_id().term + 1);
        let term = term.await.map_err(stopped)?;
        self.append_as_dummy(term, None, Vec::new()).await?;
        Ok(term)
    }

    /// Reads the end of the log from the log store and the core. [`Raft::status`] may lag behind both.
    pub async fn log_end(&self) -> RaftResult<LogEnd> {
        let last = self.inner.log.last();
        let membership = self.last_membership().await?.log_id().as_ref().map(position);
        let end = last.zip(membership).map(|(last, membership)| LogEnd { last, membership });
        end.ok_or_else(|| RaftError::Refused("the log is empty".into()))
    }

    /// Appends a membership after `last`, in which all other members are learners. Returns once it is durable. Fails if
    /// this node has seen a higher vote since the [`Raft::fence`] that returned `term`.
    pub async fn append_sole_voter(&self, term: u64, last: LogPosition) -> RaftResult<()> {
        let current = self.last_membership().await?;
        let members = BTreeMap::from_iter(current.membership().nodes().map(|(id, peer)| (*id, peer.clone())));
        let membership = Membership::new(vec![BTreeSet::from([self.node_id()])], members);
        let membership = membership.map_err(|error| RaftError::Refused(error.to_string()))?;
        let log_id = log_id(LogPosition { term, leader: DUMMY_LEADER, index: last.index + 1 });
        let entry = Entry { log_id, payload: EntryPayload::Membership(membership) };
        self.append_as_dummy(term, Some(last), vec![entry]).await
    }

    /// Stands for election at once. A pre-vote would wait for the dummy leader's lease.
    pub async fn elect(&self) -> RaftResult<()> {
        Box::pin(self.inner.core.trigger().elect(false)).await.map_err(stopped)
    }

    /// Stops this node for good, as its cluster continues with another history. See [`Raft::divergence_reason`].
    pub async fn stop_diverged(&self, reason: String) {
        self.inner.history.store_divergence(reason).await;
        let _ = Box::pin(self.inner.core.shutdown()).await;
    }

    async fn append_as_dummy(
        &self,
        term: u64,
        after: Option<LogPosition>,
        entries: Vec<Entry>,
    ) -> RaftResult<()> {
        let vote = Vote::new_committed(term, DUMMY_LEADER);
        let request =
            AppendEntriesRequest { vote, prev_log_id: after.map(log_id), entries, leader_commit: None };
        match Box::pin(self.inner.core.append_entries(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(refusal)) => Err(RaftError::Refused(refusal.to_string())),
            Err(error) => Err(RaftError::Stopped(error.to_string())),
        }
    }
}
