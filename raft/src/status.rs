//! The Raft status of a node, and the task that publishes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use crate::machine::Core;
use crate::timing::Timing;
use crate::types::{C, position};
use crate::{DUMMY_LEADER, LogPosition, NodeId, Peer};

/// The role of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerState {
    /// A member that receives the log but has no vote. Also the state of a node that isn't a member yet.
    #[default]
    Learner,
    /// A voter that follows a leader or waits for one.
    Follower,
    /// A voter that stands for election.
    Candidate,
    /// The leader. It may have lost its quorum meanwhile: see [`RaftStatus::quorum_acked`].
    Leader,
    /// The node is stopping or has stopped.
    Shutdown,
}

impl ServerState {
    /// The role's name, in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            ServerState::Learner => "learner",
            ServerState::Follower => "follower",
            ServerState::Candidate => "candidate",
            ServerState::Leader => "leader",
            ServerState::Shutdown => "shutdown",
        }
    }
}

/// A snapshot of a node's Raft state. Indexes are `None` while there is no such entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node.
    pub node_id: NodeId,
    /// The node's current term.
    pub term: u64,
    /// The node's role.
    pub state: ServerState,
    /// The leader of this term, if known. It may be down: see [`crate::Raft::leader`].
    pub leader: Option<NodeId>,
    /// Last index in the log (possibly not durable yet).
    pub last_log_index: Option<u64>,
    /// Last index that is known to be committed and in this node's log.
    pub committed_index: Option<u64>,
    /// Last index passed to the state machine.
    pub applied_index: Option<u64>,
    /// Last index covered by the snapshot (the state machine's durable state as last reported).
    pub snapshot_index: Option<u64>,
    /// Last index purged from the log.
    pub purged_index: Option<u64>,
    /// The last membership entry in the log.
    pub membership: Option<LogPosition>,
    /// Voters, of both configurations while the membership changes.
    pub voters: BTreeSet<NodeId>,
    /// All members, learners included.
    pub peers: BTreeMap<NodeId, Peer>,
    /// Leader only: highest index known to be durable on each other member (0 until known).
    pub replication: BTreeMap<NodeId, u64>,
    /// Leader only: for each other member, when the last heartbeat that it acknowledged was sent.
    pub heard: BTreeMap<NodeId, Instant>,
    /// Leader only: when a quorum last acknowledged this leader.
    pub quorum_acked: Option<Instant>,
    /// How long a leader or member may be silent before it is considered down. Grows with the round-trip time.
    pub liveness_timeout: Duration,
    /// Leader only: the same for each member whose own distance needs a longer timeout.
    pub member_timeouts: BTreeMap<NodeId, Duration>,
    /// Whether the core runs, or why it stopped.
    pub running: Result<(), StopReason>,
}

/// Why a Raft node has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StopReason(pub(crate) String);

impl RaftStatus {
    /// Leader only: how long ago a quorum last acknowledged this leader. `None` if it is the only voter, or was just
    /// elected.
    pub(crate) fn time_since_quorum_ack(&self) -> Option<Duration> {
        self.quorum_acked.filter(|_| self.voters.len() > 1).map(|at| at.elapsed())
    }

    pub(crate) fn of(core: &Core, timing: &Timing) -> Self {
        let rx = core.metrics();
        let m = rx.borrow_watched();
        let membership = m.membership_config.membership();
        let followers = m.replication.iter().flatten().filter(|(id, _)| **id != m.id);
        let liveness_timeout = timing.liveness_timeout();
        RaftStatus {
            node_id: m.id,
            term: m.current_term,
            state: match m.state {
                openraft::ServerState::Learner => ServerState::Learner,
                openraft::ServerState::Follower => ServerState::Follower,
                openraft::ServerState::Candidate => ServerState::Candidate,
                openraft::ServerState::Leader => ServerState::Leader,
                openraft::ServerState::Shutdown => ServerState::Shutdown,
            },
            leader: m.current_leader.filter(|id| *id != DUMMY_LEADER || membership.get_node(id).is_some()),
            last_log_index: m.last_log_index,
            committed_index: m.local_committed.as_ref().map(|l| l.index()),
            applied_index: m.last_applied.as_ref().map(|l| l.index()),
            snapshot_index: m.snapshot.as_ref().map(|l| l.index()),
            purged_index: m.purged.as_ref().map(|l| l.index()),
            membership: m.membership_config.log_id().as_ref().map(position),
            voters: membership.voter_ids().collect(),
            peers: membership.nodes().map(|(id, p)| (*id, p.clone())).collect(),
            replication: followers
                .clone()
                .map(|(id, at)| (*id, at.as_ref().map_or(0, |l| l.index())))
                .collect(),
            heard: m
                .heartbeat
                .iter()
                .flatten()
                .filter_map(|(id, at)| Some((*id, Instant::now().checked_sub(at.as_ref()?.elapsed())?)))
                .collect(),
            quorum_acked: m.last_quorum_acked.as_ref().and_then(|t| Instant::now().checked_sub(t.elapsed())),
            liveness_timeout,
            member_timeouts: followers
                .map(|(id, _)| (*id, timing.member_timeout(*id)))
                .filter(|(_, timeout)| *timeout > liveness_timeout)
                .collect(),
            running: m.running_state.as_ref().map(|_| ()).map_err(|e| StopReason(e.to_string())),
        }
    }
}

/// The minimum interval between status updates. The core's metrics change several times per commit, and waking all
/// watchers each time would cost more than the commit.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// Keeps `tx` up to date until the core ends, and logs changes of the leader and the membership.
pub(crate) async fn publish_updates(core: Core, timing: Arc<Timing>, tx: Arc<watch::Sender<RaftStatus>>) {
    let mut metrics = core.metrics();
    loop {
        let status = RaftStatus::of(&core, &timing);
        let before = tx.send_replace(status.clone());
        if (before.leader, before.term, before.state) != (status.leader, status.term, status.state) {
            tracing::info!(
                node = status.node_id,
                term = status.term,
                leader = status.leader,
                state = status.state.as_str(),
                "raft state changed"
            );
        }
        if before.voters != status.voters || before.peers.len() != status.peers.len() {
            tracing::info!(node = status.node_id, voters = ?status.voters, members = status.peers.len(), "membership changed");
        }
        if changed(&mut metrics).await.is_err() {
            break;
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
    // The core has stopped, though its last metrics may report it as running.
    tx.send_modify(|s| {
        s.state = ServerState::Shutdown;
        if s.running.is_ok() {
            s.running = Err(StopReason("raft stopped".into()));
        }
    });
}

async fn changed(
    rx: &mut openraft::type_config::alias::WatchReceiverOf<C, openraft::RaftMetrics<C>>,
) -> Result<(), ()> {
    rx.changed().await.map_err(|_| ())
}
