//! Leadership transfer, and queries about the leader and the members. Membership changes are in `membership.rs`.

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;

use crate::machine::read_core_state;
use crate::raft::{CORE_CALL_TIMEOUT, stopped, timed};
use crate::{LogPosition, NodeId, Participation, Raft, RaftError, ServerState};

impl Raft {
    /// Whether a member is running, but shares no protocol version with this node, as of the last attempt to connect.
    pub fn is_incompatible(&self, id: NodeId) -> bool {
        self.inner.links.is_incompatible(id)
    }

    /// Whether a member has recently responded to a heartbeat. Leader only.
    pub fn is_responsive(&self, id: NodeId) -> bool {
        let metrics = self.inner.core.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.heartbeat.as_ref().and_then(|all| all.get(&id).cloned().flatten());
        last.is_some_and(|at| at.elapsed() <= self.inner.timing.member_timeout(id))
    }

    /// A counter that changes about once a second while a member receives large entries or a snapshot, even if it can't
    /// acknowledge any entry yet. Leader only.
    pub fn deliveries(&self, id: NodeId) -> u64 {
        self.inner.links.deliveries(id)
    }

    /// Whether a new leader can expect a response from a member, which may not have had time for a heartbeat yet.
    ///
    /// A connection outlasts its peer by some seconds. So if the previous leader fell silent, perhaps with a whole zone,
    /// the member must have responded since, as with its vote.
    pub fn is_presumed_up(&self, id: NodeId) -> bool {
        let leader_silence = self.silence_before(self.status().term);
        let silence = self.inner.links.silence(id).map(|silence| silence.min(leader_silence));
        self.is_responsive(id) || silence.is_some_and(|silence| silence < self.liveness_timeout())
    }

    /// Checks that this node leads, and that `to` is this node or a responsive voter.
    pub fn check_successor(&self, to: NodeId) -> Result<(), RaftError> {
        let status = self.status();
        if status.state != ServerState::Leader {
            return Err(self.not_leader());
        }
        let why = match to {
            _ if !status.peers.contains_key(&to) => "is not a member",
            _ if !status.voters.contains(&to) => "does not vote, so it can't lead",
            _ if to != status.node_id && !self.is_responsive(to) => "is not responding, so it can't lead now",
            _ => return Ok(()),
        };
        Err(RaftError::Refused(format!("node {to} {why}")))
    }

    /// Transfers leadership to `to`. Leader only. Returns once this node has seen another leader.
    ///
    /// A leader that has begun a transfer accepts no more proposals, and can't cancel it. So the voter must be
    /// responsive. If the transfer fails, an ordinary election follows, which this node may win.
    pub async fn hand_over(&self, to: NodeId) -> Result<(), RaftError> {
        self.check_successor(to)?;
        self.transfer_leader(to).await
    }

    /// Records that a member has announced an address that differs from the membership's. Connections try both
    /// addresses from now on, and verify the member's certificate. [`Raft::add_learner`] changes the membership.
    pub fn record_peer_address(&self, id: NodeId, raft_addr: &str) {
        if self.status().peers.contains_key(&id) {
            self.inner.links.record_move(id, raft_addr);
        }
    }

    /// Whether a node is a member, confirmed by a quorum. Leader only. During a change, members of the old and the new
    /// configuration count, as the change may be undone.
    pub async fn confirm_member(&self, id: NodeId) -> Result<bool, RaftError> {
        self.wait_first_commit().await?;
        let is_member = read_core_state(&self.inner.core, move |state| {
            let memberships = [state.membership_state.effective(), state.membership_state.committed()];
            memberships.iter().any(|m| m.membership().get_node(&id).is_some())
        });
        timed(CORE_CALL_TIMEOUT, "membership", is_member).await?.map_err(stopped)
    }

    /// The last entry that this node knows to be committed.
    pub fn committed_position(&self) -> Option<LogPosition> {
        self.inner.log.position_at(self.status().committed_index?)
    }

    /// Whether an entry is or was in this node's log; true for any index below the purge mark.
    pub fn has_entry(&self, at: LogPosition) -> bool {
        self.inner.log.purged().is_some_and(|p| p.index > at.index)
            || self.inner.log.position_at(at.index) == Some(at)
    }

    /// Changes what this node may do in Raft. Streams that it no longer accepts are closed.
    pub fn set_participation(&self, participation: Participation) {
        if self.inner.links.endpoint.participation.send_replace(participation) != participation {
            self.inner.core.runtime_config().elect(participation.may_campaign);
            self.inner.elections.wake();
        }
    }

    /// Whether a recovery ([`crate::recover`]) has abandoned the node `id`. Such an id must never be used again.
    pub fn is_abandoned(&self, id: NodeId) -> bool {
        self.inner.abandoned.contains(&id)
    }
}
