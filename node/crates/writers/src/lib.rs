//! The write path of one database: a state machine without I/O that decides which app may write, which proposal may go
//! to Raft, and which outcome an app receives.
//!
//! ```text
//! event, replica's position, time ──► WritePath ──► actions: replies, messages to the leader, timers
//! ```
//!
//! | module | state | decides |
//! |---|---|---|
//! | `admission`, `prefetch` | the sessions of this node | which of them may write now |
//! | `lessor` | on the leader: the lease, and the proposal in flight | whose turn it is, on all nodes |
//! | `resume` | the admitted session's next lease | whether its transaction continues under a new leader |
//! | `pending` | the transaction that an app here has sent | its outcome |
//! | `pipeline`, `chain` | pipelined sessions, unpublished transactions | turns under a shared lease; outcomes |
//! | `batch` | pipelined transactions that are not proposed yet | when they go to Raft together |
//! | `sequencer` | on the leader: proposals of a shared lease | their order and bases |
//! | `deadlines` | | what is overdue, and how it is settled |
//! | `liveness` | | when to probe the lease holder, and how to describe it to waiting apps |
//!
//! The caller begins a `Transition` with the current `ReplicaPosition`, applies events to it, and performs the
//! resulting actions in order before it releases the database's lock. The machine reads no clock, accesses no file and
//! starts no task. It keeps the reply channels of waiting callers, and returns each in an action with its reply.
//!
//! At most one app is admitted, at most one transaction is *pending* (proposed, outcome unknown), and at most one is
//! *publishing* (committed, its app is writing the commit frame). No app is admitted while a transaction is pending or
//! publishing, or an entry waits to be applied. The pipeline counts as one app, which is admitted only once the
//! transactions of its last lease are published.

mod admission;
mod batch;
mod chain;
mod deadlines;
mod error;
mod lessor;
mod liveness;
mod pending;
mod pipeline;
pub mod prefetch;
mod resume;
mod sequencer;
#[cfg(test)]
mod tests;

pub use admission::{LocalRequest, Route};
pub use chain::{LinkProposal, LinkTo};
pub use deadlines::{ProposalId, Unsettled};
pub use error::ProposalError;
pub use lessor::{AcceptedDrop, LargeTxnWriterState, NO_TOKEN, ProposalHeader};
pub use liveness::{AppProcess, LongWriter};
pub use pending::{Committer, NOT_REMEMBERED, PendingPiece, PreparedProposal, Resolution};
pub use pipeline::{CoveredCommits, Submitted, TurnRequest};
pub use resume::LeaseState;
pub use sequencer::{Base, SharedProposal};

use admission::Writers;
use lessor::Lessor;
use pending::Pending;
use pipeline::{Pipeline, TurnReply};
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_core::heads::{Fate, HeadAt};
use quire_node_core::lease::{Lease, LeaseTimeouts, SessionId, Who};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{Decided, Outcome, Refusal, Turn};
use std::borrow::Cow;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Begins the reason of a fence that only a bug can cause.
pub const VIOLATED: &str = "an invariant is violated, which is a bug in Quire";

/// The writers of one database, as this node knows them.
#[derive(Debug)]
pub struct WritePath {
    database: DbDescriptor,
    node: u64,
    writers: Writers,
    lessor: Lessor,
    pending: Option<Pending>,
    pipeline: Pipeline,
}

/// The state of this node's replica: all that the write path knows of the files and of the apply queue.
#[derive(Debug, Default)]
pub struct ReplicaPosition<'a> {
    /// The last applied entry: the base of the next transaction.
    pub last: u64,
    /// The last entry that readers see.
    pub published: u64,
    /// The database's size in pages after the last applied entry.
    pub pages: u32,
    /// The head after the last dispatched entry; `None` while a replay hasn't reached it.
    pub head: Option<HeadAt>,
    /// The length of the apply queue.
    pub queued: usize,
    /// Whether nothing waits to be applied or is being published.
    pub is_idle: bool,
    /// The session that is publishing its committed transaction, and since when.
    pub publisher: Option<(SessionId, Instant)>,
    /// Since when an app has kept the node from publishing.
    pub blocked_since: Option<Instant>,
    /// Whether the replica's pages have yet to be verified.
    pub is_unproven: bool,
    /// Why the replica is fenced.
    pub fenced: Option<Cow<'a, str>>,
    /// Why the replica must be fenced before it serves a writer. Set if it is idle and differs from the head.
    pub divergence: Option<String>,
    /// Whether the database was dropped.
    pub is_dropped: bool,
    /// Why the database's files were replaced.
    pub retired: Option<&'a str>,
}

/// Read-only queries about the cluster. They are made on demand, as most events need none.
pub trait ClusterView {
    /// The term in which this node leads and may grant leases.
    fn leader_term(&self) -> Result<u64, Refusal>;
    /// Raft's current term, once it has started.
    fn current_term(&self) -> Option<u64>;
    /// The highest term of a dispatched entry.
    fn applied_term(&self) -> u64;
    /// The highest term that is known to have a leader. Leases of earlier terms are void.
    fn newest_term(&self) -> u64;
    /// On the leader of `term`: the writer that had a database's lease before. Pending while the members are asked.
    fn previous_holder(&self, term: u64, database: DbId) -> Poll<Option<Who>>;
    /// Whether a node that was last active at this time is up, as far as this leader knows.
    fn is_reachable(&self, node: u64, since: Instant) -> bool;
    /// How long a holder of the lease may keep others waiting.
    fn lease_timeouts(&self) -> LeaseTimeouts;
    /// How long a proposal may stay undecided.
    fn commit_timeout(&self) -> Duration;
    /// Whether the leader has announced a transfer of its leadership, or has just been lost.
    fn expects_leader_change(&self) -> bool;
    /// Whether this leader grants no leases, as it is about to transfer its leadership.
    fn has_paused_grants(&self) -> bool;
    /// A session number that this node has never used.
    fn new_session(&self) -> SessionId;
    /// The entry that has committed a transaction, if this node remembers one.
    fn commit_index(&self, database: DbId, id: TxnId) -> Option<u64>;
    /// What the log proves about a transaction on `base`. `Absent` only if all later entries are remembered.
    fn proven_fate(&self, database: DbId, id: TxnId, base: u64) -> Option<Fate>;
    /// Converts an instant to Unix time, in seconds.
    fn unix_time(&self, at: Instant) -> u64;
}

/// What the caller has to do after a transition.
#[derive(Debug)]
pub enum WriteAction {
    /// Respond to a session of this node that wants to write.
    SendGrant(oneshot::Sender<Result<Grant, Refusal>>, Result<Grant, Refusal>),
    /// Respond to another node's request for the lease.
    SendLease(oneshot::Sender<Result<Lease, Refusal>>, Result<Lease, Refusal>),
    /// Send an app the outcome of its transaction.
    SendOutcome(oneshot::Sender<Outcome>, Outcome),
    /// Respond to a pipelined session. The caller fills in the turn's wal-index header.
    SendTurn(TurnReply, Result<Turn, Refusal>),
    /// Send the outcome of a pipelined transaction.
    SendDecided(oneshot::Sender<Decided>, Outcome),
    /// Accept or refuse a proposal of a shared lease.
    SendBase(sequencer::BaseReply, Result<Base, ProposalError>),
    /// Request the lease from the leader until the deadline.
    RequestLease {
        /// The waiting session.
        session: SessionId,
        /// Identifies this attempt.
        ticket: u64,
        /// The session's earlier failed attempts.
        attempts: u32,
        /// When the session stops waiting.
        deadline: Instant,
    },
    /// Return a lease to the node that granted it.
    ReturnLease {
        /// The node that granted the lease.
        lessor: u64,
        /// The lease's token.
        token: u64,
        /// Whether the writer is about to request the lease again.
        linger: bool,
    },
    /// Call [`Transition::poll`] at this time.
    PollAt(Instant),
    /// Lets a pipelined transaction be proposed.
    ReleaseProposal(oneshot::Sender<()>),
    /// Hands a pipelined session the next proposal of its transaction.
    RetryProposal(oneshot::Sender<LinkProposal>, LinkProposal),
    /// Have a barrier appended after this proposal, and end the proposal once the log has reached that barrier.
    Settle(Unsettled),
    /// Ask the node of the lease's holder whether the holder is alive.
    Probe {
        /// The holder.
        who: Who,
        /// The token of its lease.
        token: u64,
    },
    /// Fence the replica for this reason.
    Fence(String),
}

/// The write path at one instant and one position of the replica. Its public methods are the events.
pub struct Transition<'a> {
    database: &'a DbDescriptor,
    node: u64,
    writers: &'a mut Writers,
    lessor: &'a mut Lessor,
    pending: &'a mut Option<Pending>,
    pipeline: &'a mut Pipeline,
    replica: ReplicaPosition<'a>,
    cluster: &'a dyn ClusterView,
    now: Instant,
    actions: Vec<WriteAction>,
}

impl WritePath {
    /// A write path without writers, whose tokens and tickets begin after `first_token`.
    pub fn new(database: DbDescriptor, node: u64, first_token: u64, timeouts: LeaseTimeouts) -> WritePath {
        let (writers, lessor) = (Writers::new(first_token), Lessor::new(first_token, timeouts));
        WritePath { database, node, writers, lessor, pending: None, pipeline: Pipeline::default() }
    }

    /// Applies events, and returns their result and the actions that are due.
    #[must_use]
    pub fn step<T>(
        &mut self,
        replica: ReplicaPosition<'_>,
        cluster: &dyn ClusterView,
        now: Instant,
        events: impl FnOnce(&mut Transition<'_>) -> T,
    ) -> (T, Vec<WriteAction>) {
        let WritePath { database, node, writers, lessor, pending, pipeline } = self;
        let (node, actions) = (*node, Vec::new());
        let mut transition =
            Transition { database, node, writers, lessor, pending, pipeline, replica, cluster, now, actions };
        (events(&mut transition), transition.actions)
    }

    /// Whether no app is writing or waiting to write, on any node, as far as this node knows.
    pub fn is_idle(&self) -> bool {
        self.pending.is_none() && self.writers.is_idle() && self.lessor.is_idle() && self.pipeline.is_idle()
    }

    /// Whether an app of this node may hold the gate lock, or is about to take it.
    pub fn has_admitted_writer(&self) -> bool {
        self.writers.admitted.is_some() || self.pending.is_some()
    }

    /// The number of waiting writers: on the leader those of all nodes, otherwise those of this node.
    pub fn waiting(&self) -> usize {
        self.lessor.leases.waiting().max(self.writers.waiters.len()).max(self.pipeline.waiting())
    }
}

impl Transition<'_> {
    /// Whether a writer of this node has or wants a lease, or waits for an outcome.
    pub fn has_local_writers(&self) -> bool {
        self.pending.is_some() || !self.writers.is_idle() || !self.pipeline.is_idle()
    }

    /// Responds to all sessions whose wait is over. A session whose deadline has passed is refused only if it can't be
    /// admitted, because the delay may be this node's own.
    pub fn poll(&mut self) {
        if (self.replica.is_dropped || self.replica.retired.is_some())
            && let Some(refusal) = self.write_refusal()
        {
            for waiter in std::mem::take(&mut self.writers.waiters).into_values() {
                self.refuse(waiter.reply, refusal.clone());
            }
        }
        // Do this first, because admission waits for an empty chain.
        self.complete_links();
        self.expire_prefetch();
        loop {
            self.poll_sequencer();
            self.reacquire();
            self.grant_leases();
            if !self.admit() && !self.poll_pipeline() && !self.expire_waiters() {
                return self.poll_batch();
            }
        }
    }

    fn fence(&mut self, why: String) {
        self.replica.fenced = Some(why.clone().into());
        self.actions.push(WriteAction::Fence(why));
    }

    fn elapsed(&self, since: Instant) -> Duration {
        self.now.saturating_duration_since(since)
    }
}
