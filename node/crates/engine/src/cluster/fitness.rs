//! Finds out how fit this node and the other voters are to lead ([`quire_node_core::leadership`]).

use super::{PeerRequest, PeerResponse, call};
use crate::node::Node;
use crate::node::archived::PROBE_TIMEOUT;
use quire_node_core::faults::FaultCause;
use quire_node_core::leadership::{Fitness, Rank};
use quire_raft::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for a voter to report its fitness, apart from a probe of the archive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a successor may take to apply the entries that it knows to be committed.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node is held down, in windows of the search for a dominant writer: a minute by default.
const HOLD_DOWN_WINDOWS: u32 = 2;

/// This node's fitness, with the given cause.
pub(super) fn with_rank(node: &Node, rank: Rank, why: impl Into<String>) -> Fitness {
    Fitness { rank, why: why.into(), is_held_down: is_held_down(node, node.id()) }
}

/// Whether this node knows that a voter has recently resigned for a fault, or has failed to take over.
fn is_held_down(node: &Node, id: NodeId) -> bool {
    let period = hold_down_period(node);
    node.leadership().is_held_down(id, period)
        || id == node.id() && node.leadership().has_resigned_recently(period)
}

pub(crate) fn hold_down_period(node: &Node) -> Duration {
    HOLD_DOWN_WINDOWS * node.config().leader_window
}

/// This node's response to a leader that looks for a successor. A new leader grants no lease until it has applied its log.
pub(super) async fn as_successor(node: &Node, probe: bool) -> Fitness {
    let committed = node.raft_status().committed_index.unwrap_or_default();
    // After a rollback, the leader may still count on entries that this node has lost.
    let is_applied = timeout(APPLY_TIMEOUT, node.wait_dispatched(committed)).await.is_ok()
        && node.raft().rollback_reason().is_none();
    let fitness = if probe && is_applied { probed(node).await } else { local(node) };
    match is_applied || fitness.rank <= Rank::Starting {
        true => fitness,
        false => with_rank(node, Rank::Starting, "it is still catching up"),
    }
}

/// This node's fitness, apart from the archive and the setting `leader`.
pub(super) fn local(node: &Node) -> Fitness {
    let Some(worst) = node.faults().into_iter().min_by_key(|fault| fault.cause.rank()) else {
        return with_rank(node, Rank::Fit, "");
    };
    let why = match (worst.cause.rank(), &worst.database) {
        (Rank::Fit, _) => String::new(),
        (Rank::Starting, _) => "it is starting".into(),
        (Rank::DiskFault, _) => worst.to_string().replacen("the", "its", 1),
        (_, Some(name)) => format!("it can't use its replica of {name}: {}", worst.why),
        (_, None) => worst.to_string(),
    };
    with_rank(node, worst.cause.rank(), why)
}

fn with_archive_fault(node: &Node, why: &str) -> Fitness {
    with_rank(node, FaultCause::ArchiveFailing.rank(), format!("it can't write the archive: {why}"))
}

/// Like [`local`], but also tests whether this node could continue the archive.
pub(super) async fn probed(node: &Node) -> Fitness {
    let fitness = local(node);
    if fitness.rank < Rank::Fit || node.archive().url().is_none() {
        return fitness;
    }
    match node.archive().probe().await {
        Ok(archived) => check_log(node, archived),
        Err(why) => with_archive_fault(node, &why),
    }
}

/// Like [`local`], but also checks that the log continues an archive that ends with the entry `archived`.
fn check_log(node: &Node, archived: u64) -> Fitness {
    let fitness = local(node);
    if fitness.rank > Rank::ShortLog && node.raft_status().purged_index > Some(archived) {
        return with_rank(node, Rank::ShortLog, "its log lacks entries that the archive needs");
    }
    fitness
}

/// The leader's fitness. Its uploads show the state of the archive, so this needs no I/O.
pub(crate) fn of_leader(node: &Node) -> Fitness {
    let (error, archived) = node.archive().status().map_or((None, None), |it| (it.error, it.index));
    let fitness = check_log(node, archived.unwrap_or(u64::MAX));
    match error.filter(|_| fitness.rank > Rank::ArchiveFault) {
        Some(why) => with_archive_fault(node, &why),
        None => apply_setting(node, node.id(), fitness),
    }
}

/// Lowers a voter's rank if the setting `leader` excludes it. The leader does that, as its settings are the newest.
pub(super) fn apply_setting(node: &Node, id: NodeId, fitness: Fitness) -> Fitness {
    if fitness.rank <= Rank::Excluded || node.settings().get(|shared| shared.leader.allows(id)) {
        return fitness;
    }
    Fitness { rank: Rank::Excluded, why: "the setting `leader` excludes it".into(), ..fitness }
}

/// Whether a voter can read the archive; `None` unless its log continues the archive.
pub(super) async fn reads_archive(node: &Arc<Node>, id: NodeId) -> Option<bool> {
    let from = node.archive().status()?.recorded.saturating_add(1);
    if id == node.id() {
        return (node.raft_status().purged_index < Some(from)).then_some(true);
    }
    match call(node, id, &PeerRequest::ReadsArchive { from }, REQUEST_TIMEOUT).await {
        PeerResponse::Index(age) => Some(age < u64::MAX),
        _ => None,
    }
}

/// Requests another voter's fitness; `None` if it doesn't respond.
pub(crate) async fn of_voter(node: &Arc<Node>, id: NodeId, probe: bool) -> Option<Fitness> {
    let probing = if probe { PROBE_TIMEOUT } else { Duration::ZERO };
    let timeout = REQUEST_TIMEOUT + probing + node.raft().round_trip_allowance(id);
    let PeerResponse::Fitness(fitness) = call(node, id, &PeerRequest::Fitness { probe }, timeout).await
    else {
        return None;
    };
    let is_held_down = fitness.is_held_down || is_held_down(node, id);
    Some(apply_setting(node, id, Fitness { is_held_down, ..fitness }))
}
