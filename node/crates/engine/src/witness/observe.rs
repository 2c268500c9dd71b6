//! Watches Raft and the peer, and publishes this node's [`WitnessStatus`]. It does no I/O, so it continues while the store
//! or a disk hangs.

use super::error::PairError;
use crate::cluster::{pair, voters};
use crate::node::Node;
use crate::runtime::clock;
use quire_node_archive::store::witness::WitnessError;
use quire_node_core::witness::{PairView, PeerObservation, PeerTimer, WitnessStatus};
use quire_node_util::lock::lock;
use quire_raft::{DUMMY_LEADER, LogPosition, NodeId, RaftStatus, ServerState};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_millis(100);
/// An older check proves nothing. This allows for the interval between checks, and for some slow requests.
const MAX_CHECK_AGE: Duration = Duration::from_secs(45);

/// What the observer and the steps tell each other.
#[derive(Debug, Default)]
pub(super) struct PairState {
    /// The view at the last tick.
    pub(super) view: watch::Sender<PairView>,
    last_check: Mutex<Option<Check>>,
}

#[derive(Debug)]
struct Check {
    /// `None` if the result holds for any membership.
    membership: Option<LogPosition>,
    at: Instant,
    result: WitnessStatus,
}

impl PairState {
    pub(super) fn record(&self, membership: Option<LogPosition>, result: WitnessStatus) {
        *lock(&self.last_check) = Some(Check { membership, at: Instant::now(), result });
    }

    pub(super) fn record_error(&self, error: &PairError) {
        let status = match error {
            PairError::Store(refusal @ (WitnessError::Unfit(_) | WitnessError::Unsupported)) => {
                WitnessStatus::Refused { why: refusal.problem() }
            }
            _ => WitnessStatus::NotReady { why: error.to_string() },
        };
        self.record(None, status);
    }

    pub(super) fn clear(&self) {
        *lock(&self.last_check) = None;
    }

    /// The result of the last check, if it still holds for this membership.
    pub(super) fn result(&self, membership: Option<LogPosition>) -> Option<WitnessStatus> {
        let holds = |check: &&Check| {
            check.membership.is_none() || check.membership == membership && check.at.elapsed() < MAX_CHECK_AGE
        };
        lock(&self.last_check).as_ref().filter(holds).map(|check| check.result.clone())
    }

    /// The view now, with the timer's result at the last tick.
    pub(super) fn current_view(&self, node: &Node) -> PairView {
        let has_lost_peer = self.view.borrow().has_lost_peer;
        view(node, &node.raft_status(), has_lost_peer)
    }
}

/// Never returns.
pub(super) async fn run(node: &Node, state: &PairState) {
    let (mut timer, mut last_tick) = (PeerTimer::default(), Instant::now());
    loop {
        let status = node.raft_status();
        let length = std::mem::replace(&mut last_tick, Instant::now()).elapsed().min(2 * TICK);
        // A peer that is refused for its version is running, and keeps its vote.
        let has_lost_peer = match pair::peer_of(&status).filter(|peer| !node.raft().is_incompatible(*peer)) {
            Some(peer) => timer.tick(length, observe_peer(node, &status, peer)),
            None => {
                timer = PeerTimer::default();
                false
            }
        };
        let now = view(node, &status, has_lost_peer);
        state.view.send_if_modified(|last| std::mem::replace(last, now) != now);
        let described = describe(node, &status, state.result(now.membership));
        *lock(&node.witness) = Some(described);
        sleep(TICK).await;
    }
}

fn view(node: &Node, status: &RaftStatus, has_lost_peer: bool) -> PairView {
    PairView {
        id: node.id(),
        membership: pair::peer_of(status).and(status.membership).filter(|_| is_pair(node)),
        is_leader: status.state == ServerState::Leader,
        has_lost_peer,
        is_fit: unfit_reason(node, status).is_none(),
    }
}

/// Whether the cluster is meant to have two voters. One of three that lacks a member must not fall to one copy.
fn is_pair(node: &Node) -> bool {
    voters::intended(node).count == 2
}

fn observe_peer(node: &Node, status: &RaftStatus, peer: NodeId) -> PeerObservation {
    let (is_leader, silence) = (status.state == ServerState::Leader, node.raft().time_since_contact());
    let registry = node.registry();
    let mut observed = PeerObservation {
        is_leader,
        silence,
        behind_at: status.replication.get(&peer).copied().filter(|at| Some(*at) < status.last_log_index),
        has_all_apps: is_leader
            && node.claims.table(status.term).holders(clock::now()).into_iter().eq([peer]),
        is_impaired: false,
        timeout: status.liveness_timeout,
    };
    // This visits all databases, so it waits until the result can matter.
    if silence.is_none_or(|silence| silence >= observed.timeout) {
        observed.is_impaired = !registry.faults().is_empty() || !registry.arriving().is_empty();
    }
    observed
}

/// Why this node couldn't run alone.
fn unfit_reason(node: &Node, status: &RaftStatus) -> Option<String> {
    if status.peers.contains_key(&DUMMY_LEADER) {
        return Some(format!("the witness reserves the node id {DUMMY_LEADER}: replace that member"));
    }
    if node.is_stopping() || status.running.is_err() {
        return Some("the node is stopping".into());
    }
    (node.not_member_reason().map(|what| format!("the node {what}")))
        .or_else(|| Some(format!("the log {}", node.raft().rollback_reason()?)))
        .or_else(|| Some(format!("the {}", node.disk_fault()?)))
}

fn describe(node: &Node, status: &RaftStatus, checked: Option<WitnessStatus>) -> WitnessStatus {
    let intended = voters::intended(node);
    let sole_voter = status.voters.first().copied().filter(|_| status.voters.len() == 1);
    match (intended.count, sole_voter, checked) {
        _ if !intended.ids.contains(&node.id()) => WitnessStatus::Unused,
        (2, Some(id), _) if id == node.id() => WitnessStatus::Alone,
        (2, Some(node), _) => WitnessStatus::Waiting { node },
        (..=2, _, Some(status @ (WitnessStatus::Refused { .. } | WitnessStatus::Waiting { .. }))) => status,
        (2, None, checked) => (unfit_reason(node, status).map(|why| WitnessStatus::NotReady { why }))
            .or(checked)
            .unwrap_or_else(|| WitnessStatus::NotReady { why: "the store is being checked".into() }),
        _ => WitnessStatus::Unused,
    }
}
