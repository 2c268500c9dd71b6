//! Changes of the membership, on the leader.
//!
//! Either of two voters may have a witness's permission to continue alone (`witness.rs`), which holds for one membership
//! entry. So a change from two voters first *closes* that entry: both voters store an identical one, for which nobody gets
//! a permission. Only the core can check that no other leader has added a membership between the two steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError};
use openraft::{ChangeMembers, EntryPayload, Precondition};

use crate::machine::read_core_state;
use crate::raft::{
    ADMIN_TIMEOUT, CORE_CALL_TIMEOUT, MAX_CAUGHT_UP_LAG, MAX_MEMBERS, RaftResult, check_peer, stopped, timed,
};
use crate::types::{C, LogId, StoredMembership, log_id, position};
use crate::{LogPosition, NodeId, Peer, Raft, RaftError, RaftStatus, ServerState};

impl Raft {
    /// Adds a learner, or changes a member's addresses. Leader only. Then waits up to `wait_caught_up` for the member
    /// to catch up; [`RaftError::NotCaughtUp`] means that the member was added, but is still behind.
    pub async fn add_learner(&self, id: NodeId, peer: Peer, wait_caught_up: Duration) -> RaftResult<()> {
        check_peer(&peer)?;
        {
            let _guard = self.inner.admin.lock().await;
            // Give the new address to the links first: the quorum that confirms this leader may need the member that
            // has moved, and openraft uses the new address only once the change is appended.
            self.record_peer_address(id, &peer.raft_addr);
            self.wait_first_commit().await?;
            let now = self.status();
            if !now.peers.contains_key(&id) && now.peers.len() >= MAX_MEMBERS {
                return Err(RaftError::Refused(format!("more than {MAX_MEMBERS} members")));
            }
            match now.peers.get(&id) {
                Some(current) if *current == peer => {}
                Some(_) => self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]))).await?,
                None => {
                    let added = self.inner.core.add_learner(id, peer, false);
                    self.membership_result(timed(ADMIN_TIMEOUT, "adding a learner", added).await?)?;
                }
            }
        }
        self.wait_caught_up(id, wait_caught_up).await
    }

    /// Promotes a caught-up learner to a voter. Leader only.
    pub async fn promote(&self, id: NodeId) -> RaftResult<()> {
        let _guard = self.inner.admin.lock().await;
        self.wait_first_commit().await?;
        let now = self.status();
        if now.voters.contains(&id) {
            return Ok(());
        }
        if !now.peers.contains_key(&id) {
            return Err(RaftError::Refused(format!("node {id} is not a member")));
        }
        self.wait_caught_up(id, Duration::ZERO).await?;
        self.change_voters(ChangeMembers::AddVoterIds(BTreeSet::from([id])), false).await
    }

    /// Demotes a voter to a learner. Leader only.
    pub async fn demote(&self, id: NodeId) -> RaftResult<()> {
        let _guard = self.inner.admin.lock().await;
        self.wait_first_commit().await?;
        match self.status().voters.contains(&id) {
            true => self.change_voters(ChangeMembers::RemoveVoters(BTreeSet::from([id])), true).await,
            false => Ok(()),
        }
    }

    /// Removes a member, voter or learner. Leader only. Its id must never be used again.
    pub async fn remove(&self, id: NodeId) -> RaftResult<()> {
        let _guard = self.inner.admin.lock().await;
        self.wait_first_commit().await?;
        let now = self.status();
        if now.voters.contains(&id) {
            self.change_voters(ChangeMembers::RemoveVoters(BTreeSet::from([id])), false).await
        } else if now.peers.contains_key(&id) {
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await
        } else {
            Ok(())
        }
    }

    /// The old and the new voters, while the configuration is joint. Each group needs its own majority then.
    ///
    /// A leader adds or removes a voter with one entry, but a log of an earlier release can end in a joint
    /// configuration.
    pub fn joint_voters(&self) -> Option<[BTreeSet<NodeId>; 2]> {
        let metrics = self.inner.core.metrics();
        let metrics = metrics.borrow_watched();
        <&[_; 2]>::try_from(metrics.membership_config.membership().get_joint_config().as_slice())
            .ok()
            .cloned()
    }

    /// Leaves a joint configuration whose change was interrupted. Leader only. Returns the resulting voters, or `None`
    /// if the configuration was not joint.
    ///
    /// The change is undone if it would remove this leader's vote, and completed otherwise. A node that loses its vote
    /// stays a learner, as the log doesn't say whether the change was a removal or a demotion.
    pub async fn leave_joint(&self) -> RaftResult<Option<BTreeSet<NodeId>>> {
        let _guard = self.inner.admin.lock().await;
        self.wait_first_commit().await?;
        let current = self.last_membership().await?;
        let groups = current.membership().get_joint_config().clone();
        let Ok([old, new]) = <[_; 2]>::try_from(groups) else { return Ok(None) };
        let voters = if new.contains(&self.node_id()) { new } else { old };
        self.change_membership(
            ChangeMembers::ReplaceAllVoters(voters.clone()),
            true,
            Some(is_last(*current.log_id())),
        )
        .await?;
        Ok(Some(voters))
    }

    /// Commits a membership that is identical to the one at `last`, and returns its position. Leader only. Fails unless
    /// `last` is the last membership, has two voters, and isn't joint.
    pub async fn repeat_membership(&self, last: LogPosition) -> RaftResult<LogPosition> {
        let _guard = self.inner.admin.lock().await;
        self.wait_first_commit().await?;
        let current = self.last_membership().await?;
        if *current.log_id() != Some(log_id(last)) || !is_pair(&current) {
            return Err(RaftError::MembershipChanging("the membership is changing".into()));
        }
        Ok(position(&self.repeat(&current).await?))
    }

    /// The last membership in the log, as the core has it. The metrics may still show an earlier one.
    pub(crate) async fn last_membership(&self) -> RaftResult<Arc<StoredMembership>> {
        let last = read_core_state(&self.inner.core, |state| state.membership_state.effective().clone());
        timed(CORE_CALL_TIMEOUT, "membership", last).await?.map_err(stopped)
    }

    async fn repeat(&self, last: &StoredMembership) -> RaftResult<LogId> {
        let (membership, condition) = (last.membership().clone(), is_last(*last.log_id()));
        let appending = self.inner.core.append_membership(membership, EntryPayload::Blank, [condition]);
        Ok(self.membership_result(timed(ADMIN_TIMEOUT, "change of membership", appending).await?)?.log_id)
    }

    async fn change(&self, change: ChangeMembers<NodeId, Peer>) -> RaftResult<()> {
        self.change_membership(change, false, None).await
    }

    /// Adds or removes a voter, unless the configuration is joint. openraft could then add a third group of voters,
    /// which [`Raft::leave_joint`] doesn't end.
    async fn change_voters(&self, change: ChangeMembers<NodeId, Peer>, retain: bool) -> RaftResult<()> {
        let current = self.last_membership().await?;
        if current.membership().get_joint_config().len() > 1 {
            return Err(RaftError::MembershipChanging("an earlier membership change is unfinished".into()));
        }
        let last = if is_pair(&current) { Some(self.repeat(&current).await?) } else { *current.log_id() };
        self.change_membership(change, retain, Some(is_last(last))).await
    }

    /// Changes the membership. With `retain`, a voter that is removed stays as a learner.
    async fn change_membership(
        &self,
        change: ChangeMembers<NodeId, Peer>,
        retain: bool,
        condition: Option<Precondition<C>>,
    ) -> RaftResult<()> {
        let changing = self.inner.core.change_membership_if(change, retain, condition);
        self.membership_result(timed(ADMIN_TIMEOUT, "change of membership", changing).await?).map(drop)
    }

    fn membership_result<T>(
        &self,
        r: Result<T, openraft::errors::RaftError<C, ClientWriteError<C>>>,
    ) -> RaftResult<T> {
        match r {
            Ok(done) => Ok(done),
            Err(openraft::errors::RaftError::Fatal(e)) => Err(stopped(e)),
            Err(openraft::errors::RaftError::APIError(e)) => Err(match e {
                ClientWriteError::ForwardToLeader(f) => RaftError::NotLeader { leader: self.leader_of(f) },
                ClientWriteError::LogEntryDiscarded(_) => RaftError::TimedOut(e.to_string()),
                // The previous change or the leader's first entry isn't committed yet, as there is no quorum.
                ClientWriteError::ChangeMembershipError(
                    e @ (ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_)),
                ) => RaftError::NoQuorum(e.to_string()),
                ClientWriteError::ChangeMembershipError(e) => RaftError::Refused(e.to_string()),
                // Another leader has changed the membership meanwhile.
                ClientWriteError::PreconditionFailed(e) => RaftError::MembershipChanging(e.to_string()),
            }),
        }
    }

    async fn wait_caught_up(&self, id: NodeId, limit: Duration) -> RaftResult<()> {
        if id == self.node_id() {
            return Ok(());
        }
        let is_caught_up = |s: &RaftStatus| {
            let last = s.last_log_index.unwrap_or(0);
            s.replication.get(&id).is_some_and(|m| *m > 0 && last.saturating_sub(*m) <= MAX_CAUGHT_UP_LAG)
        };
        let waited = self.wait_status(limit, "", |s| is_caught_up(s) || s.state != ServerState::Leader).await;
        let now = self.status();
        if now.state != ServerState::Leader {
            return Err(self.not_leader());
        }
        if waited.is_ok() || is_caught_up(&now) {
            return Ok(());
        }
        let (matched, last) = (now.replication.get(&id).copied(), now.last_log_index.unwrap_or(0));
        Err(RaftError::NotCaughtUp { node: id, matched, last })
    }
}

fn is_pair(stored: &StoredMembership) -> bool {
    matches!(stored.membership().get_joint_config().as_slice(), [voters] if voters.len() == 2)
}

fn is_last(last_membership_log_id: Option<LogId>) -> Precondition<C> {
    Precondition::LastMembershipLogId { last_membership_log_id }
}
