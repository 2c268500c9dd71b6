//! The liveness rule: nothing in the write path outlives its deadline without being settled.
//!
//! A response, a log entry or a timer usually ends each wait at once. But any of those may never come: a message is
//! lost, or a snapshot skips the entry. So the caller also calls [`Transition::enforce_deadlines`] periodically, which
//! depends on nothing but the state and the time.
//!
//! | what | deadline | then |
//! |---|---|---|
//! | a pending transaction or part, a link of the chain | the commit timeout | the leader ends its lease, and appends a barrier |
//! | a proposal in flight, on the leader | the commit timeout | a barrier, once Raft has the proposal |
//! | a prefetched lease that hasn't arrived | the commit timeout | it is requested again |
//! | a reservation, a prefetched lease, a waiting session | its own | it is returned, or refused |
//! | a lease that others wait for | a second without progress | its holder is probed (`liveness`) |
//!
//! Once this node has dispatched the barrier, or installed a later snapshot, no further entry can contain the
//! transaction, so it ends with the outcome that the log shows. A proposal whose response leaves its fate unknown is
//! settled in the same way, without waiting for its deadline.
//!
//! Settling needs a quorum and the log. While it lasts, [`Transition::blocked_reason`] reports the database.

use super::{Transition, WriteAction};
use quire_node_core::lease::Lease;
use quire_vfs::format::transaction::TxnId;
use std::fmt;
use std::time::Instant;

/// Identifies a proposal of this node. The pieces of a large transaction share its id, and the log may decide one
/// before the request that carried it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalId {
    /// The transaction's id.
    pub transaction: TxnId,
    /// The sequence number of a part; `None` for the entry that commits the transaction.
    pub part: Option<u32>,
}

impl ProposalId {
    /// The proposal that commits a transaction.
    pub fn commit(transaction: TxnId) -> ProposalId {
        ProposalId { transaction, part: None }
    }
}

/// A proposal that only a barrier can settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsettled {
    /// A transaction of this node, or a part of one. [`Transition::conclude`] ends it.
    Transaction {
        /// The proposal.
        id: ProposalId,
        /// The lease of its latest proposal; unknown if that was made before this node's restart.
        lease: Option<Lease>,
    },
    /// The lessor's proposal with this number. [`Transition::end_proposal`] ends it.
    Proposal(u64),
}

impl fmt::Display for Unsettled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unsettled::Transaction { id, .. } => write!(f, "transaction {}", id.transaction),
            Unsettled::Proposal(_) => f.write_str("a proposal"),
        }
    }
}

/// The age of an undecided proposal, and whether it is being settled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Undecided {
    since: Instant,
    is_settling: bool,
}

impl Undecided {
    pub(crate) fn since(since: Instant) -> Undecided {
        Undecided { since, is_settling: false }
    }

    /// True for the first call.
    fn begin_settling(&mut self) -> bool {
        !std::mem::replace(&mut self.is_settling, true)
    }
}

impl Transition<'_> {
    /// Settles everything whose deadline has passed.
    pub fn enforce_deadlines(&mut self) {
        if let Some((id, _)) = self.oldest_undecided().filter(|(_, since)| self.is_overdue(*since)) {
            self.settle(id);
        }
        let sent = self.lessor.in_flight.front().filter(|proposal| proposal.is_sent);
        if let Some(proposal) = sent.filter(|proposal| self.is_overdue(proposal.undecided.since)) {
            self.settle_proposal(proposal.number);
        }
        let awaited = self.writers.prefetch.as_ref().filter(|prefetch| prefetch.route.is_none());
        if awaited.is_some_and(|prefetch| self.is_overdue(prefetch.since)) {
            self.abandon_prefetch();
        }
        self.poll();
        self.probe_holder();
    }

    /// Settles a proposal of this node, if it is pending or undecided in the chain.
    pub fn settle(&mut self, id: ProposalId) {
        let link = self.pipeline.chain.undecided_mut(id.transaction).filter(|_| id.part.is_none());
        let is_link = link.is_some();
        let (undecided, lease) = match (link, self.pending.as_mut()) {
            (Some((undecided, lease)), _) => (undecided, Some(lease)),
            (None, Some(pending)) if pending.proposal_id() == id => (&mut pending.undecided, pending.lease),
            (None, _) => return,
        };
        if undecided.begin_settling() {
            self.actions.push(WriteAction::Settle(Unsettled::Transaction { id, lease }));
            // A link keeps its id when it is proposed again, and the barrier covers only earlier proposals.
            if is_link {
                self.retire_shared_lease();
            }
        }
    }

    /// Settles a proposal in flight, which must have reached Raft.
    pub fn settle_proposal(&mut self, number: u64) {
        let proposal = self.lessor.in_flight.iter_mut().find(|proposal| proposal.number == number);
        if proposal.is_some_and(|proposal| proposal.undecided.begin_settling()) {
            self.actions.push(WriteAction::Settle(Unsettled::Proposal(number)));
        }
    }

    /// Whether a proposal still waits to be settled.
    pub fn is_unsettled(&self, what: Unsettled) -> bool {
        match what {
            Unsettled::Transaction { id, .. } => {
                self.pending.as_ref().is_some_and(|pending| pending.proposal_id() == id)
                    || id.part.is_none() && self.pipeline.chain.undecided(id.transaction).is_some()
            }
            Unsettled::Proposal(number) => self.lessor.in_flight.iter().any(|it| it.number == number),
        }
    }

    /// Why no app on this node can write the database, if the cause is older than the commit timeout. A writer that
    /// merely takes long with a valid lease is no such cause.
    ///
    /// `gate_held_since` is since when an app has held the gate lock without having been admitted.
    pub fn blocked_reason(&self, gate_held_since: Option<Instant>) -> Option<String> {
        let age = |since: Instant| self.is_overdue(since).then(|| self.elapsed(since).as_secs());
        // A committed transaction only waits to be published, which may take long if it is large.
        let own = self.oldest_undecided().filter(|(id, _)| self.commit_index(id.transaction).is_none());
        let in_flight = self.lessor.in_flight.front().map(|proposal| proposal.undecided.since);
        if let Some(seconds) = own.map(|(_, since)| since).into_iter().chain(in_flight).find_map(age) {
            return Some(format!("the outcome of a transaction has been unknown for {seconds} s"));
        }
        let revoked = self.writers.admitted.as_ref().filter(|admitted| admitted.is_revoked);
        let held = [revoked.map(|it| it.since), self.replica.blocked_since, gate_held_since];
        let seconds = held.into_iter().flatten().find_map(age)?;
        Some(format!("an app has been in the middle of a transaction for {seconds} s; resume or end it"))
    }

    /// The oldest transaction of this node that waits for the log, and since when. All later ones depend on it.
    fn oldest_undecided(&self) -> Option<(ProposalId, Instant)> {
        let pending = self.pending.as_ref().map(|pending| (pending.proposal_id(), pending.undecided));
        let link = self.pipeline.chain.oldest_undecided().map(|(id, it)| (ProposalId::commit(id), it));
        link.or(pending).map(|(id, undecided)| (id, undecided.since))
    }

    fn is_overdue(&self, since: Instant) -> bool {
        self.elapsed(since) >= self.cluster.commit_timeout()
    }
}
