//! Transfers the leadership between transactions, so that no app sees an error. Every transfer goes through here.
//!
//! 1. The leader requests the voters' fitness, and chooses its successor ([`quire_node_core::leadership`]) among those
//!    that have the committed entries. Any other would lose the election.
//! 2. It notifies all members. For the next seconds, their writers wait longer for a lease, even without a busy timeout.
//! 3. It stops granting leases, and waits briefly for the open transactions. Writers are paused from here on.
//! 4. It checks that the successor is still fit and has the whole log, as Raft can't cancel a transfer, and hands over.
//!    Waiting writers request their leases from the new leader.
//!
//! Each timeout below is in addition to [`quire_raft::Raft::round_trip_allowance`] for the member that is awaited.

use super::message::PeerResponse;
use super::{PeerRequest, call, fitness, voters};
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_core::leadership::{Fitness, Motive, Rank, Successor};
use quire_raft::{NodeId, RaftError, ServerState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// Timeout for the members to acknowledge the notification.
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long writers are delayed while open transactions end.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a successor may take to acknowledge the entries that the leader has already appended.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a leaving leader uploads entries that its successor lacks. Docker kills a process after 10 s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why the leadership was not transferred.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandoverError {
    #[error("no other voter is responding, so leadership can't be transferred")]
    Alone,
    #[error("too few other voters could vote for a successor")]
    NoMajority,
    #[error("node {label} is not fit to take over: {}", fitness.why)]
    Unfit { label: String, fitness: Fitness },
    #[error("node {0} has not reported whether it is fit to lead")]
    Silent(String),
    #[error("node {0} can't take over yet, as its log is behind the leader's")]
    Lagging(String),
    #[error("a transaction is still open")]
    Busy,
    #[error(transparent)]
    Raft(#[from] RaftError),
}

impl From<HandoverError> for PeerResponse {
    /// The operator's request is tried again if the cause may pass by itself.
    fn from(error: HandoverError) -> PeerResponse {
        match error {
            HandoverError::Raft(error) => error.into(),
            HandoverError::Alone
            | HandoverError::Unfit {
                fitness: Fitness { rank: Rank::DiskFault | Rank::ArchiveFault | Rank::Excluded, .. },
                ..
            } => PeerResponse::Refused(error.to_string()),
            _ => PeerResponse::Unavailable(format!("timed out: {error}")),
        }
    }
}

/// Transfers the leadership on the operator's request: to the voter `to`, or else to the best one.
pub(super) async fn step_down(node: &Arc<Node>, to: Option<NodeId>) -> Result<(), HandoverError> {
    if let Some(to) = to {
        node.raft().check_successor(to)?;
    }
    if to != Some(node.id()) {
        transfer(node, fitness::of_leader(node), Motive::Operator(to)).await?;
    }
    Ok(())
}

/// Transfers the leadership of a node that leaves the cluster, for now or for good.
pub(crate) async fn resign(node: &Arc<Node>, why: &str) -> Result<(), HandoverError> {
    transfer(node, fitness::with_rank(node, Rank::Leaving, why), Motive::Unfit { writer: None }).await
}

/// Whether a voter other than `except` has the entries that the archive needs, even if it can't take over yet.
pub(super) async fn has_voter_with_log(node: &Arc<Node>, except: NodeId) -> bool {
    let others = node.raft_status().voters.into_iter().filter(|id| *id != except);
    join_all(others.map(|id| fitness::reads_archive(node, id))).await.iter().any(Option::is_some)
}

/// Whether another node may still upload the entries that this leader lacks: a voter that has them, or a member that has
/// lent its vote for a restart.
pub async fn may_get_successor_with_log(node: &Arc<Node>) -> bool {
    voters::intended(node).ids != node.raft_status().voters || has_voter_with_log(node, node.id()).await
}

/// Transfers the leadership of this node, whose fitness is `own`, if there is a successor for this motive.
pub(crate) async fn transfer(
    node: &Arc<Node>,
    mut own: Fitness,
    motive: Motive,
) -> Result<(), HandoverError> {
    let _guard = node.transferring.lock().await;
    let Successor { id: to, fitness, .. } = choose(node, &mut own, motive).await?;
    // A worse rank hides a short log.
    if own.rank == Rank::Leaving
        && fitness.rank <= Rank::ShortLog
        && node.archive().url().is_some()
        && fitness::reads_archive(node, to).await.is_none()
    {
        node.archive().wait_recorded(node.dispatched_index(), UPLOAD_TIMEOUT).await;
    }
    announce(node).await;
    let pause = GrantPause::begin(node);
    // A move that only saves round trips isn't worth the risk to an open transaction.
    if !pause.drain().await && matches!(motive, Motive::Writes(_)) {
        return Err(HandoverError::Busy);
    }
    let (fitness, has_log) = tokio::join!(
        fitness::of_voter(node, to, false),
        await_log(node, to, node.raft_status().last_log_index)
    );
    let fitness = fitness.ok_or_else(|| HandoverError::Silent(node.label(to)))?;
    if !motive.accepts(own.rank, to, &fitness) {
        return Err(HandoverError::Unfit { label: node.label(to), fitness });
    }
    has_log?;
    let result = node.raft().hand_over(to).await;
    // Whatever has kept the successor from winning may last, and each further attempt would cost an election.
    if matches!(result, Ok(()) | Err(RaftError::TimedOut(_))) && node.raft_status().leader != Some(to) {
        node.leadership().hold_down(to);
    }
    result?;
    let why = match motive {
        Motive::Unfit { .. } => &own.why,
        Motive::Writes(_) => "that node makes nearly all commits",
        Motive::Operator(_) => "the operator has requested it",
    };
    match motive {
        Motive::Unfit { .. } if own.rank > Rank::Leaving && own.rank < Rank::Excluded => {
            node.leadership().hold_down(node.id());
            warn!(to, name = node.names.get(to), "this node has transferred its leadership: {why}");
        }
        _ => info!(to, name = node.names.get(to), "this node has transferred its leadership: {why}"),
    }
    Ok(())
}

/// Chooses the successor, and corrects `own` if a probe of the archive contradicts it.
async fn choose(node: &Arc<Node>, own: &mut Fitness, motive: Motive) -> Result<Successor, HandoverError> {
    let status = node.raft_status();
    if status.state != ServerState::Leader {
        return Err(not_leader());
    }
    let named = match motive {
        Motive::Operator(to) => to,
        Motive::Writes(to) => Some(to),
        Motive::Unfit { .. } => None,
    };
    let mut others: Vec<_> = status.voters.iter().copied().collect();
    others.retain(|&id| id != node.id() && named.is_none_or(|to| to == id) && node.raft().is_responsive(id));
    let rank = own.rank;
    let responses = others.into_iter().map(|id| {
        let matched = status.replication.get(&id).copied().unwrap_or_default();
        // A store charges for each probe, so skip the voters that the setting rules out.
        let at_best = Fitness { rank: Rank::Fit, why: String::new(), is_held_down: false };
        let probe = motive.accepts(rank, id, &fitness::apply_setting(node, id, at_best));
        async move {
            let (fitness, has_log) =
                tokio::join!(fitness::of_voter(node, id, probe), await_log(node, id, status.committed_index));
            let fitness = fitness.ok_or_else(|| HandoverError::Silent(node.label(id)))?;
            // A fault that rules the voter out anyway says more than the lag that it causes.
            if motive.accepts(rank, id, &fitness) {
                has_log?;
            }
            Ok(Successor { id, fitness, matched })
        }
    });
    let (mut voters, mut error) = (Vec::new(), HandoverError::Alone);
    for response in join_all(responses).await {
        match response {
            Ok(successor) => voters.push(successor),
            Err(why) => error = why,
        }
    }
    // This node probes last, so that the end of an outage of the store doesn't make the others look better.
    // The operator may transfer during an outage that this node hasn't noticed yet.
    let may_be_outage = matches!(motive, Motive::Operator(_))
        && voters.iter().any(|it| it.fitness.rank == Rank::ArchiveFault);
    if own.rank == Rank::ArchiveFault && !voters.is_empty() || may_be_outage {
        *own = fitness::apply_setting(node, node.id(), fitness::probed(node).await);
    }
    if let Some(successor) = motive.choose(own.rank, &voters) {
        return Ok(successor.clone());
    }
    Err(match voters.into_iter().max_by_key(|it| it.fitness.rank) {
        Some(Successor { id, fitness, .. }) => HandoverError::Unfit { label: node.label(id), fitness },
        None => error,
    })
}

/// Waits until a voter has the log up to entry `last`.
async fn await_log(node: &Node, id: NodeId, last: Option<u64>) -> Result<(), HandoverError> {
    node.raft().notify_eagerly(id);
    let acknowledged = async {
        loop {
            let status = node.raft_status();
            match status.replication.get(&id) {
                Some(matched) if Some(*matched) >= last => return Ok(()),
                None if status.state != ServerState::Leader => return Err(not_leader()),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let limit = CATCH_UP_TIMEOUT + node.raft().round_trip_allowance(id);
    timeout(limit, acknowledged).await.unwrap_or_else(|_| Err(HandoverError::Lagging(node.label(id))))
}

fn not_leader() -> HandoverError {
    RaftError::NotLeader { leader: None }.into()
}

/// Notifies the responsive members.
async fn announce(node: &Arc<Node>) {
    let members = node.raft_status().peers.into_keys();
    let members = members.filter(|&id| id != node.id() && node.raft().is_responsive(id));
    let limit = |id| NOTIFY_TIMEOUT + node.raft().round_trip_allowance(id);
    join_all(members.map(|id| call(node, id, &PeerRequest::ExpectTransfer, limit(id)))).await;
}

/// Keeps this leader from granting leases, until it is dropped.
struct GrantPause<'a>(&'a Node);

impl GrantPause<'_> {
    fn begin(node: &Node) -> GrantPause<'_> {
        node.leadership().expect_leader_change();
        node.leadership().pause_grants(true);
        GrantPause(node)
    }

    /// Waits until no lease is held. Returns false if that takes too long.
    async fn drain(&self) -> bool {
        let databases = || self.0.registry().open_databases().into_iter();
        let drained = async {
            while databases().any(|database| database.write_path(|path| path.is_lease_held())) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let holders = databases().filter_map(|database| database.write_path(|path| path.holder_node()));
        let remote = holders.filter(|id| *id != self.0.id());
        let allowance = remote.map(|id| self.0.raft().round_trip_allowance(id)).max().unwrap_or_default();
        timeout(DRAIN_TIMEOUT + allowance, drained).await.is_ok()
    }
}

impl Drop for GrantPause<'_> {
    fn drop(&mut self) {
        self.0.leadership().pause_grants(false);
        self.0.registry().open_databases().iter().for_each(|database| database.poll_writers());
    }
}
