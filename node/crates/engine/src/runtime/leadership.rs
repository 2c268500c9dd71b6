//! Decides whether this node may grant leases, from Raft's status and the entries that the state machine has
//! seen.

use crate::runtime::clock;
use quire_node_core::command::DbId;
use quire_node_core::lease::Who;
use quire_node_core::progress::ResignationBackoff;
use quire_node_util::lock::lock;
use quire_raft::{NodeId, RaftStatus, ServerState};
use quire_vfs::gate::proto::{Refusal, RefusalCode};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The error message of a leader that has lost its quorum.
pub const NO_QUORUM: &str = "the leader does not hear from a quorum";

/// How long after its announcement, or the loss of the leader, a leader change is expected.
const CHANGE_PERIOD: Duration = Duration::from_secs(2);
/// The same after a leader has begun a transfer: if its successor fails, an ordinary election follows.
const TERM_END_PERIOD: Duration = Duration::from_secs(5);

/// This node's view of who leads.
#[derive(Debug, Default)]
pub struct Leadership {
    status: OnceLock<watch::Receiver<RaftStatus>>,
    /// The highest term of an entry that was handed to the state machine.
    applied_term: AtomicU64,
    /// The highest term that is known to have a leader.
    newest_term: AtomicU64,
    /// When a quorum last acknowledged this leader, and since when it has done so without a gap.
    quorum_contact: Mutex<Option<(Instant, Instant)>>,
    previous_holders: Mutex<Option<PreviousHolders>>,
    /// Why this node is out of service, if its cluster has removed it.
    removed: Mutex<Option<String>>,
    /// The number of commits by each node's apps since the last `take_commits`.
    commits: Mutex<BTreeMap<NodeId, u64>>,
    /// The number of commits before that. Changes only under the lock of `commits`.
    taken_commits: AtomicU64,
    /// When a leader change was last announced or suspected.
    change_expected: Mutex<Option<Instant>>,
    /// The last term whose leader was found to refuse all proposals, and when.
    ending_term: Mutex<Option<(u64, Instant)>>,
    has_paused_grants: AtomicBool,
    /// When this node last gave up the leadership because of a fault, and when others last failed to take it over.
    held_down: Mutex<BTreeMap<NodeId, Instant>>,
    /// Set once this node has resigned for lack of progress.
    resigned: Mutex<Option<ResignationBackoff>>,
    /// Whether the lifecycle forbids leases.
    withholds_leases: AtomicBool,
}

/// The writers that had leases when this node began to lead.
#[derive(Debug)]
struct PreviousHolders {
    term: u64,
    holders: BTreeMap<DbId, Who>,
}

impl Leadership {
    /// Called once Raft has started.
    pub(crate) fn attach(&self, status: watch::Receiver<RaftStatus>) {
        self.status.get_or_init(|| status);
    }

    /// Records the lifecycle's decisions: whether this node grants leases, and why it is out of service, if it is.
    pub(crate) fn set_service(&self, grants_leases: bool, removed: Option<String>) {
        self.withholds_leases.store(!grants_leases, Ordering::SeqCst);
        *lock(&self.removed) = removed;
    }

    /// Why this node is out of service, if its cluster has removed it.
    pub fn removed(&self) -> Option<String> {
        lock(&self.removed).clone()
    }

    /// Counts a commit of an app on the node `origin`.
    pub(crate) fn record_commit(&self, origin: NodeId) {
        *lock(&self.commits).entry(origin).or_default() += 1;
    }

    /// The commits of each node's apps since the last call.
    pub(crate) fn take_commits(&self) -> BTreeMap<NodeId, u64> {
        let mut commits = lock(&self.commits);
        self.taken_commits.fetch_add(commits.values().sum(), Ordering::Relaxed);
        std::mem::take(&mut commits)
    }

    /// The commits of all nodes that this process has applied.
    pub(crate) fn total_commits(&self) -> u64 {
        let commits = lock(&self.commits);
        self.taken_commits.load(Ordering::Relaxed) + commits.values().sum::<u64>()
    }

    /// Records that the leader is about to transfer its leadership, or appears to be lost.
    pub(crate) fn expect_leader_change(&self) {
        *lock(&self.change_expected) = Some(clock::now());
    }

    pub(crate) fn expects_leader_change(&self) -> bool {
        self.is_term_ending()
            || lock(&self.change_expected).is_some_and(|at| clock::since(at) < CHANGE_PERIOD)
    }

    /// Records that the leader of this term has refused a proposal, as it no longer leads or has begun a transfer.
    pub(crate) fn record_term_ending(&self, term: u64) {
        self.expect_leader_change();
        if term >= self.applied_term() {
            *lock(&self.ending_term) = Some((term, clock::now()));
        }
    }

    fn is_term_ending(&self) -> bool {
        lock(&self.ending_term)
            .is_some_and(|(term, at)| term >= self.applied_term() && clock::since(at) < TERM_END_PERIOD)
    }

    /// Records that a voter has given up the leadership because of a fault, or has failed to take it over.
    pub(crate) fn hold_down(&self, id: NodeId) {
        lock(&self.held_down).insert(id, clock::now());
    }

    pub(crate) fn is_held_down(&self, id: NodeId, period: Duration) -> bool {
        lock(&self.held_down).get(&id).is_some_and(|at| clock::since(*at) < period)
    }

    /// Holds this node down after a resignation, for a multiple of `period`.
    pub(crate) fn record_resignation(&self, period: Duration) {
        let mut resigned = lock(&self.resigned);
        *resigned = Some(ResignationBackoff::after(*resigned, period, clock::now()));
    }

    pub(crate) fn has_resigned_recently(&self, period: Duration) -> bool {
        lock(&self.resigned).is_some_and(|backoff| backoff.holds_down(period, clock::now()))
    }

    /// Stops or resumes granting leases, for all databases.
    pub(crate) fn pause_grants(&self, is_paused: bool) {
        self.has_paused_grants.store(is_paused, Ordering::SeqCst);
    }

    /// A lease that is granted as the term ends would take the priority from a holder whose proposal was refused.
    pub(crate) fn has_paused_grants(&self) -> bool {
        self.has_paused_grants.load(Ordering::SeqCst) || self.is_term_ending()
    }

    /// Records that the state machine has received an entry of this term. True if it is the first of its term.
    pub(crate) fn record_term(&self, term: u64) -> bool {
        self.end_leases_before(term);
        self.applied_term.fetch_max(term, Ordering::SeqCst) < term
    }

    /// Records that this term has a leader.
    pub(crate) fn end_leases_before(&self, term: u64) {
        self.newest_term.fetch_max(term, Ordering::SeqCst);
    }

    /// The highest term that is known to have a leader.
    pub(crate) fn newest_term(&self) -> u64 {
        self.newest_term.load(Ordering::SeqCst)
    }

    /// Records which writers go first in a term that this node leads.
    pub(crate) fn record_holders(&self, term: u64, holders: BTreeMap<DbId, Who>) {
        let mut previous = lock(&self.previous_holders);
        if previous.as_ref().is_none_or(|previous| previous.term < term) {
            *previous = Some(PreviousHolders { term, holders });
        }
    }

    /// Takes the writer that goes first in a database.
    pub(crate) fn take_holder(&self, term: u64, database: DbId) -> Poll<Option<Who>> {
        match lock(&self.previous_holders).as_mut().filter(|previous| previous.term == term) {
            Some(previous) => Poll::Ready(previous.holders.remove(&database)),
            None => Poll::Pending,
        }
    }

    /// The highest term of an entry that the state machine has received.
    pub(crate) fn applied_term(&self) -> u64 {
        self.applied_term.load(Ordering::SeqCst)
    }

    /// On the leader: whether a member has responded to a heartbeat within its liveness timeout. The last response is
    /// assumed to be no earlier than `since`. False for nodes that aren't members.
    pub(crate) fn has_heard_from(&self, node: u64, since: Instant) -> bool {
        let Some(status) = self.status.get() else { return false };
        let status = status.borrow();
        // After a gap, the members respond one by one.
        let since = self.record_quorum(&status).map_or(since, |regained| regained.max(since));
        let last = status.heard.get(&node).map_or(since, |&heard| heard.max(since));
        let timeout = status.member_timeouts.get(&node).unwrap_or(&status.liveness_timeout);
        status.peers.contains_key(&node) && clock::since(last) <= *timeout
    }

    /// Follows the quorum's acknowledgements. Returns when they last began or resumed.
    pub(crate) fn record_quorum(&self, status: &RaftStatus) -> Option<Instant> {
        let (acked, mut contact) = (status.quorum_acked?, lock(&self.quorum_contact));
        let unbroken = contact.filter(|(last, _)| acked <= *last + status.liveness_timeout / 2);
        Some(contact.insert((acked, unbroken.map_or(acked, |(_, since)| since))).1)
    }

    /// Raft's status, once it has started.
    pub(crate) fn status(&self) -> Option<RaftStatus> {
        self.status.get().map(|status| status.borrow().clone())
    }

    /// Whether a quorum has responded to this leader within the liveness timeout.
    fn has_quorum(status: &RaftStatus) -> bool {
        status.voters.len() < 2
            || status.quorum_acked.is_none_or(|at| clock::since(at) <= status.liveness_timeout)
    }

    /// Whether this node leads without a quorum.
    pub fn leads_without_quorum(&self) -> bool {
        let Some(status) = self.status.get() else { return false };
        let status = status.borrow();
        status.state == ServerState::Leader && !Self::has_quorum(&status)
    }

    /// The term in which this node leads, has a quorum, and has seen all entries of earlier terms.
    pub fn leading(&self) -> Result<u64, Refusal> {
        let unavailable = |why: &str| Refusal::new(RefusalCode::Unavailable, why);
        let Some(status) = self.status.get() else { return Err(unavailable("the node is starting")) };
        let status = status.borrow();
        if let Err(why) = &status.running {
            return Err(unavailable(&format!("the node's Raft has stopped: {why}")));
        }
        if let Some(why) = self.removed() {
            return Err(unavailable(&why));
        }
        if status.state != ServerState::Leader {
            let leader = status.leader.filter(|&id| id != status.node_id);
            return Err(match leader.and_then(|id| Some((id, status.peers.get(&id)?))) {
                Some((id, peer)) => Refusal::new(
                    RefusalCode::NotLeader,
                    format!(
                        "node {} does not lead; the leader is node {id} at {}",
                        status.node_id, peer.http_addr
                    ),
                ),
                None => unavailable("there is no leader at present; try again"),
            });
        }
        if self.withholds_leases.load(Ordering::SeqCst) {
            return Err(unavailable(
                "the new cluster is waiting for a majority of its nodes to join; try again",
            ));
        }
        if !Self::has_quorum(&status) {
            return Err(unavailable(&format!("{NO_QUORUM}; try again")));
        }
        if self.applied_term.load(Ordering::SeqCst) != status.term {
            return Err(unavailable("the new leader is still applying entries; try again"));
        }
        Ok(status.term)
    }
}
