//! The lessor: serves all writers of a database on the leader, whichever node they are on. It grants the lease
//! ([`quire_node_core::lease`]), and accepts the proposals of its holder for Raft.
//!
//! The lessor doesn't wait for this node's own replica: it bases each lease on the database's last entry in the log
//! ([`quire_node_core::head`]). A proposal is *in flight* from when the lessor accepts it until its entry is dispatched
//! or is known to be lost. Meanwhile no lease is granted, as the new holder's transaction would conflict with that
//! proposal. Only a shared lease has several proposals in flight (`sequencer`).
//!
//! A lease that isn't shared ends when its transaction is decided, so the next writer can start while the previous
//! writer is still publishing its commit.

use super::deadlines::Undecided;
use super::liveness::ProbedHolder;
use super::sequencer::{BaseReply, SharedProposal};
use super::{ProposalError, Transition, WriteAction, WritePath};
use bytes::Bytes;
use quire_node_core::command::{Command, DbId, TransactionHead};
use quire_node_core::head::UNVERIFIED;
use quire_node_core::lease::{Action, GrantCondition, Lease, LeaseTable, LeaseTimeouts, Who};
use quire_node_core::rule::checks;
use quire_vfs::format::transaction::{Transaction, TxnId};
use quire_vfs::gate::proto::{Refusal, RefusalCode};
use std::collections::{HashMap, VecDeque};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::{trace, warn};

/// A token that no lease has.
pub const NO_TOKEN: u64 = 0;
/// How long a new leader reserves a database for its previous holder, from when it can grant leases.
const PREVIOUS_HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The writers of a database, as the leader knows them.
#[derive(Debug, Default)]
pub(crate) struct Lessor {
    /// The queue of writers on all nodes.
    pub leases: LeaseTable,
    /// The term in which the table grants leases, once it has the previous holder's reservation.
    term: u64,
    /// The lease holder, as its node reported it in the last probe.
    pub probed: Option<ProbedHolder>,
    /// Sessions of other nodes that wait for the lease.
    remote_waiters: HashMap<Who, oneshot::Sender<Result<Lease, Refusal>>>,
    /// The token of the last lease that such a session has got, and its app's claim.
    remote_claim: Option<(u64, u64)>,
    /// When the timer for a lingering writer ends.
    linger_timer: Option<Instant>,
    /// The accepted, undecided proposals, in log order.
    pub in_flight: VecDeque<Proposal>,
    /// Proposals of a shared lease that wait for their predecessors.
    pub unsequenced: Vec<(SharedProposal, BaseReply)>,
    /// The last proposal that has committed, and its entry.
    pub last_commit: Option<(TxnId, u64)>,
    /// The number of proposals accepted so far; the source of `Proposal::number`.
    proposal_counter: u64,
    /// The token of the lease under which the latest part of a large transaction was written.
    large_txn_token: Option<u64>,
}

/// A proposal whose outcome is not known yet.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// Identifies the proposal. `id` can't, because each part of a large transaction is a proposal.
    pub number: u64,
    pub id: TxnId,
    term: u64,
    pub token: u64,
    /// Whether the lease is shared, and so outlasts this commit.
    is_shared: bool,
    /// The log index at which Raft has appended the proposal; tracked only for a shared lease.
    pub index: Option<u64>,
    /// Whether the proposal has reached Raft, so that later proposals are ordered after it.
    pub is_sent: bool,
    pub undecided: Undecided,
    /// Dropped, to wake the receivers, when the proposal reaches Raft or ends.
    watchers: Vec<oneshot::Sender<()>>,
}

/// A drop that the lessor has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptedDrop {
    /// The number of its proposal.
    pub number: u64,
    /// The only term in which it may be appended.
    pub term: u64,
}

/// How the log has decided a proposal's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoggedAs {
    Part,
    Commit(u64),
    Skipped,
}

/// The state of the writer of an unfinished large transaction, as the lessor knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LargeTxnWriterState {
    /// The writer's lease has ended.
    Gone,
    /// The writer's next entry is in flight, or the writer holds the lease on this node.
    Active,
    /// The writer holds the lease with this token, on another node.
    Remote(Who, u64),
}

/// The fields of a proposed entry that the lessor checks against the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalHeader {
    /// The transaction's id.
    pub id: TxnId,
    /// The index of the last entry that the transaction has seen.
    pub(crate) base: u64,
    pub(crate) term: u64,
    /// The node on which the transaction was written.
    pub(crate) origin: u64,
}

impl ProposalHeader {
    /// Decodes the header from an entry; fails if the entry can't come from a holder of this database's lease.
    pub fn decode(command: &Bytes, expected: DbId) -> Result<ProposalHeader, ProposalError> {
        let (Command::Transaction { head, body } | Command::Part { head, body }) = Command::decode(command)?
        else {
            return Err(ProposalError::NotATransaction);
        };
        let TransactionHead { database, base, lease_term: term, origin, .. } = head;
        let id = Transaction::decode(&body)?.id();
        if database != expected {
            return Err(ProposalError::WrongDatabase);
        }
        Ok(ProposalHeader { id, base, term, origin })
    }
}

impl Lessor {
    pub(crate) fn new(first_token: u64, timeouts: LeaseTimeouts) -> Lessor {
        Lessor { leases: LeaseTable::new(first_token, timeouts), ..Lessor::default() }
    }

    /// Whether the lease is free and no writer waits for it.
    pub(crate) fn is_idle(&self) -> bool {
        self.remote_waiters.is_empty()
            && self.in_flight.is_empty()
            && self.unsequenced.is_empty()
            && self.leases.holder().is_none()
            && self.leases.waiting() == 0
    }

    /// Ends the proposals of earlier terms. Once the first entry of `term` is dispatched, they can no longer commit.
    pub(crate) fn end_proposals_before(&mut self, term: u64) {
        self.in_flight.retain(|proposal| proposal.term >= term);
    }

    /// Resolves once Raft has the last proposal that `matches`. `None` if no such proposal is on its way to Raft.
    fn watch_unsent(&mut self, matches: impl Fn(&Proposal) -> bool) -> Option<oneshot::Receiver<()>> {
        let proposal = self.in_flight.iter_mut().rfind(|it| matches(it)).filter(|it| !it.is_sent)?;
        let (watcher, sent) = oneshot::channel();
        proposal.watchers.push(watcher);
        Some(sent)
    }

    fn take_proposal(&mut self, matches: impl Fn(&Proposal) -> bool) -> Option<Proposal> {
        self.in_flight.remove(self.in_flight.iter().position(matches)?)
    }

    /// Ends the leases and requests of a node's earlier processes, whose session ids are below `incarnation`.
    fn forget_before(&mut self, node: u64, incarnation: u64) {
        for who in self.leases.forget(|who| who.node == node && who.session < incarnation) {
            self.remote_waiters.remove(&who);
        }
    }
}

impl WritePath {
    /// Whether an accepted proposal may still be on its way to Raft.
    pub fn has_unsent_proposal(&self) -> bool {
        self.lessor.in_flight.iter().any(|proposal| !proposal.is_sent)
    }
}

/// Requests of other nodes.
impl Transition<'_> {
    /// Queues a writer of another node, with its ticket and the number of earlier attempts. The receiver gets the
    /// lease, or a refusal.
    pub fn acquire_remote(
        &mut self,
        who: Who,
        attempt: (u64, u32),
        incarnation: u64,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<Lease, Refusal>> {
        let (reply, lease) = oneshot::channel();
        self.lessor.forget_before(who.node, incarnation);
        let queued = match self.lessor.leases.is_superseded(who, attempt.0) {
            true => {
                Err(Refusal::new(RefusalCode::Busy, "a newer request of the session has replaced this one"))
            }
            false => self.queue_request(who, attempt, deadline),
        };
        match queued.transpose() {
            Some(response) => self.actions.push(WriteAction::SendLease(reply, response)),
            None => {
                self.lessor.remote_waiters.insert(who, reply);
                self.poll();
            }
        }
        lease
    }

    /// Grants the next lease to a remote writer whose transaction is decided, unless another writer waits.
    pub fn grant_prefetch(&mut self, who: Who, ticket: u64) -> Option<Lease> {
        let condition = self.grant_condition().ok().filter(|it| self.may_grant(it.term))?;
        self.lessor.leases.grant_ahead(who, ticket, condition, self.now)
    }

    /// Releases a lease that another node returns.
    pub fn release_remote(&mut self, node: u64, token: u64, linger: bool) {
        if self.lessor.leases.holder().is_some_and(|(who, _)| who.node == node) {
            self.lessor.leases.release(token, linger, self.now);
            self.poll();
        }
    }

    /// Bars a transaction whose outcome a node has requested: from now on, no proposal is accepted under this
    /// token, from an earlier process of the node, or for that transaction. The receiver, if there is one,
    /// resolves once all proposals accepted earlier have reached Raft.
    pub fn bar(
        &mut self,
        node: u64,
        incarnation: u64,
        token: u64,
        id: TxnId,
    ) -> Option<oneshot::Receiver<()>> {
        self.lessor.forget_before(node, incarnation);
        if self.lessor.leases.holder().is_some_and(|(who, _)| who.node == node) {
            self.lessor.leases.release(token, false, self.now);
        }
        // Also bar the transaction by its id, as the requesting node may not know the lease's token.
        let id = if checks().bar { id } else { TxnId::default() };
        self.lessor.leases.bar(id);
        self.poll();
        self.lessor.watch_unsent(|proposal| proposal.id == id)
    }

    /// Records the claim under which a session of another node has got a lease.
    pub fn record_remote_claim(&mut self, token: u64, claim: u64) {
        self.lessor.remote_claim = Some((token, claim));
    }

    /// The lease's holder, with its app's claim if it is on another node or is this node's pipeline.
    pub fn holder_claim(&self) -> Option<(Who, Option<u64>)> {
        let (who, lease) = self.lessor.leases.holder()?;
        let remote =
            self.lessor.remote_claim.filter(|(token, _)| *token == lease.token).map(|(_, claim)| claim);
        Some((who, if who.node == self.node { self.pipeline_claim(who.session).flatten() } else { remote }))
    }

    /// Revokes the lease if a writer of `node` holds it.
    pub fn revoke_lease(&mut self, node: u64) {
        if let Some((who, lease)) = self.lessor.leases.holder().filter(|(who, _)| who.node == node) {
            self.lessor.leases.release(lease.token, false, self.now);
            if node == self.node {
                self.writers.revoke(who.session);
            }
            self.poll();
        }
    }

    /// The receiver, if there is one, resolves once Raft has every proposal accepted so far.
    pub fn watch_accepted(&mut self) -> Option<oneshot::Receiver<()>> {
        self.lessor.watch_unsent(|_| true)
    }
}

/// The proposal in flight.
impl Transition<'_> {
    /// Accepts an entry of the lease's holder for Raft.
    pub fn accept_proposal(
        &mut self,
        from: u64,
        token: u64,
        header: ProposalHeader,
    ) -> Result<(), ProposalError> {
        let condition = self.check_term(header)?;
        if !checks().lease {
            return Ok(());
        }
        self.check_holder(from, token, header)?;
        if !self.lessor.in_flight.is_empty() {
            return Err(ProposalError::InProgress);
        }
        if header.base != condition.head {
            return Err(ProposalError::Conflict);
        }
        self.put_in_flight(token, header, false);
        Ok(())
    }

    /// Accepts the entry that drops the database, if the database is empty; returns `None` if it has content. The entry
    /// is in flight like a transaction, so that no commit comes between this check and the drop.
    pub fn accept_drop(&mut self) -> Result<Option<AcceptedDrop>, ProposalError> {
        let GrantCondition { term, head } = self.grant_condition().map_err(ProposalError::Unavailable)?;
        if self.replica.last == head && self.replica.pages > 1 {
            return Ok(None);
        }
        if self.replica.last != head || !self.lessor.in_flight.is_empty() {
            return Err(ProposalError::Unsettled);
        }
        let header = ProposalHeader { id: TxnId::default(), base: head, term, origin: self.node };
        self.put_in_flight(NO_TOKEN, header, false);
        Ok(Some(AcceptedDrop { number: self.lessor.proposal_counter, term }))
    }

    /// Checks that this node leads in the term of a proposal's lease.
    pub(crate) fn check_term(&self, header: ProposalHeader) -> Result<GrantCondition, ProposalError> {
        let condition = self.grant_condition().map_err(ProposalError::Unavailable)?;
        if header.term != condition.term {
            return Err(ProposalError::WrongTerm { lease: header.term, leader: condition.term });
        }
        Ok(condition)
    }

    /// Checks that a proposal comes from the holder of the lease, who may still send it.
    pub(crate) fn check_holder(
        &self,
        from: u64,
        token: u64,
        header: ProposalHeader,
    ) -> Result<(), ProposalError> {
        let holder =
            self.lessor.leases.holder().filter(|(who, lease)| who.node == from && lease.token == token);
        if holder.is_none() || header.origin != from {
            return Err(self.lease_expired());
        }
        if self.lessor.leases.is_barred(header.id) {
            return Err(ProposalError::Barred);
        }
        Ok(())
    }

    pub(crate) fn put_in_flight(&mut self, token: u64, header: ProposalHeader, is_shared: bool) {
        let ProposalHeader { id, term, origin, .. } = header;
        self.lessor.leases.progress(token, self.now);
        trace!(database = self.database.name, from = origin, transaction = %id, "proposal accepted");
        self.lessor.proposal_counter += 1;
        let (number, index, is_sent, watchers) = (self.lessor.proposal_counter, None, false, Vec::new());
        self.lessor.in_flight.push_back(Proposal {
            number,
            id,
            term,
            token,
            is_shared,
            index,
            is_sent,
            undecided: Undecided::since(self.now),
            watchers,
        });
    }

    /// Whether other writers wait for the lease, or the leader has paused grants for a leadership transfer.
    pub fn is_lease_contended(&self) -> bool {
        self.lessor.leases.waiting() > 0 || self.cluster.has_paused_grants()
    }

    /// Whether a writer has a lease of the current term, or a proposal is undecided.
    pub fn is_lease_held(&self) -> bool {
        let term = self.lessor.leases.holder().map(|(_, lease)| lease.term);
        !self.lessor.in_flight.is_empty() || term.is_some_and(|term| term == self.cluster.applied_term())
    }

    /// On the leader: the node of the writer that has the lease.
    pub fn holder_node(&self) -> Option<u64> {
        self.lessor.leases.holder().map(|(who, _)| who.node)
    }

    /// The number that identifies the in-flight proposal of this transaction, or of one of its parts.
    pub fn proposal_number(&self, id: TxnId) -> Option<u64> {
        self.lessor.in_flight.iter().find(|proposal| proposal.id == id).map(|proposal| proposal.number)
    }

    /// Records that a proposal has reached Raft.
    pub fn mark_sent(&mut self, number: u64) {
        if let Some(proposal) = self.lessor.in_flight.iter_mut().find(|proposal| proposal.number == number) {
            proposal.is_sent = true;
            proposal.watchers.clear();
        }
    }

    /// Ends a proposal that was not appended, or whose entry would have been dispatched by now. A shared lease
    /// ends with it; an ordinary lease is returned by its writer.
    pub fn end_proposal(&mut self, number: u64) {
        if let Some(proposal) = self.lessor.take_proposal(|proposal| proposal.number == number) {
            if proposal.is_shared {
                self.lessor.leases.release(proposal.token, false, self.now);
            }
            self.poll();
        }
    }

    /// Ends a transaction's proposal, as every entry that could contain it was dispatched.
    pub fn end_proposal_of(&mut self, id: TxnId) {
        if let Some(number) = self.proposal_number(id) {
            self.end_proposal(number);
        }
    }

    /// The state of the writer of the unfinished large transaction, if there is one.
    pub fn large_txn_writer_state(&self) -> LargeTxnWriterState {
        match self
            .lessor
            .leases
            .holder()
            .filter(|(_, lease)| Some(lease.token) == self.lessor.large_txn_token)
        {
            _ if !self.lessor.in_flight.is_empty() => LargeTxnWriterState::Active,
            None => LargeTxnWriterState::Gone,
            Some((who, _)) if who.node == self.node => LargeTxnWriterState::Active,
            Some((who, lease)) => LargeTxnWriterState::Remote(who, lease.token),
        }
    }

    /// Completes the proposal whose entry was dispatched. An ordinary lease ends if the entry has committed. A shared
    /// lease ends if the entry was skipped.
    pub(crate) fn complete_proposal(&mut self, id: TxnId, logged: LoggedAs) {
        let Some(Proposal { token, is_shared, .. }) = self.lessor.take_proposal(|it| it.id == id) else {
            return;
        };
        trace!(database = self.database.name, transaction = %id, ?logged, "decided");
        self.lessor.leases.progress(token, self.now);
        match logged {
            LoggedAs::Commit(index) if is_shared => self.lessor.last_commit = Some((id, index)),
            LoggedAs::Part => self.lessor.large_txn_token = Some(token),
            LoggedAs::Skipped if !is_shared => {}
            LoggedAs::Commit(_) | LoggedAs::Skipped => _ = self.lessor.leases.release(token, false, self.now),
        }
    }

    /// Puts an unsent proposal with the number 1 in flight, without a lease.
    #[cfg(any(test, feature = "test-util"))]
    pub fn insert_proposal(&mut self, id: TxnId) {
        self.put_in_flight(1, ProposalHeader { id, base: 1, term: 1, origin: self.node }, false);
    }
}

impl Transition<'_> {
    /// The term and head for a new lease, or the reason why this node can't grant leases.
    pub(crate) fn grant_condition(&self) -> Result<GrantCondition, Refusal> {
        let name = &self.database.name;
        if self.replica.is_dropped {
            return Err(Refusal::new(RefusalCode::NotFound, format!("{name} was dropped")));
        }
        if self.replica.retired.is_some() {
            let why = format!("the leader is replacing its files of {name}; try again");
            return Err(Refusal::new(RefusalCode::Unavailable, why));
        }
        let term = self.cluster.leader_term()?;
        if term < self.cluster.newest_term() {
            return Err(Refusal::new(RefusalCode::NotLeader, "another node leads by now; try again"));
        }
        let why = match self.replica.head {
            Some(at) if at.head.is_verified() => return Ok(GrantCondition { term, head: at.head.last }),
            Some(_) => format!("on the leader, {name} {UNVERIFIED}; try again"),
            None => format!("the leader lacks entries of {name} and is fetching them; try again"),
        };
        Err(Refusal::new(RefusalCode::Unavailable, why))
    }

    /// Whether the table is open. The first lease of a term goes to the previous holder, if there is one.
    fn may_grant(&mut self, term: u64) -> bool {
        if self.lessor.term != term {
            let Poll::Ready(previous) = self.cluster.previous_holder(term, self.database.id) else {
                return false;
            };
            self.lessor.term = term;
            if let Some(who) = previous {
                self.lessor.leases.reserve(who, self.now + PREVIOUS_HOLDER_TIMEOUT);
            }
        }
        self.lessor.in_flight.is_empty() && !self.cluster.has_paused_grants()
    }

    /// Queues a writer for the lease, if this node leads. Returns the lease if the writer has it already.
    pub(crate) fn queue_request(
        &mut self,
        who: Who,
        attempt: (u64, u32),
        deadline: Instant,
    ) -> Result<Option<Lease>, Refusal> {
        let condition = self.grant_condition()?;
        let queued = self.lessor.leases.request(who, attempt, condition.head, deadline, self.now);
        queued.map_err(|why| Refusal::new(RefusalCode::Busy, format!("{}: {why}", self.database.name)))
    }

    /// Polls the lease table, and delivers its grants, timeouts and revocations.
    pub(crate) fn grant_leases(&mut self) {
        if self.lessor.leases.waiting() == 0 {
            return;
        }
        loop {
            let condition = match self.grant_condition() {
                Ok(condition) => self.may_grant(condition.term).then_some(condition),
                Err(refusal) => return self.step_down(&refusal),
            };
            let (node, cluster) = (self.node, self.cluster);
            let is_up = |other, since| other == node || cluster.is_reachable(other, since);
            self.lessor.leases.set_timeouts(cluster.lease_timeouts());
            let mut is_lease_free = false;
            for action in self.lessor.leases.poll(self.now, condition, is_up) {
                is_lease_free |= self.deliver(action);
            }
            if !is_lease_free {
                break;
            }
        }
        // Set a timer, so that other writers get the lease if the previous holder doesn't request it again in time.
        let until = self.lessor.leases.lingers_until().filter(|_| self.lessor.leases.waiting() > 0);
        if let Some(until) = until.filter(|_| until != self.lessor.linger_timer) {
            self.lessor.linger_timer = Some(until);
            self.actions.push(WriteAction::PollAt(until));
        }
    }

    /// Empties the lease table, as this node can't grant leases. This node's sessions request the lease again, from the
    /// next leader.
    fn step_down(&mut self, refusal: &Refusal) {
        for who in self.lessor.leases.close(self.cluster.current_term()) {
            if who.node == self.node {
                self.request_lease(who.session);
            } else if let Some(reply) = self.lessor.remote_waiters.remove(&who) {
                self.actions.push(WriteAction::SendLease(reply, Err(refusal.clone())));
            }
        }
    }

    /// Passes a decision of the lease table on to its writer. True if it was a grant whose writer no longer waits,
    /// so that the lease is free again.
    fn deliver(&mut self, action: Action) -> bool {
        trace!(database = self.database.name, ?action, "lease");
        match action {
            Action::Grant { who, ticket, lease } if who.node == self.node => {
                self.take_local_lease(who.session, ticket, lease);
            }
            Action::Grant { who, lease, .. } => {
                match self.lessor.remote_waiters.remove(&who).filter(|reply| !reply.is_closed()) {
                    Some(reply) => self.actions.push(WriteAction::SendLease(reply, Ok(lease))),
                    None => return self.lessor.leases.release(lease.token, false, self.now),
                }
            }
            Action::Expire(who) => {
                if let Some(reply) = self.lessor.remote_waiters.remove(&who) {
                    self.actions.push(WriteAction::SendLease(reply, Err(self.busy_refusal())));
                }
            }
            Action::Revoked(who) => {
                warn!(
                    database = self.database.name,
                    node = who.node,
                    session = who.session,
                    "revoked the lease of an app that blocked other writers, so its COMMIT will be refused; the app \
                     is stopped, is unreachable, or has exceeded --lease-timeout-ms"
                );
                if who.node == self.node {
                    self.writers.revoke(who.session);
                }
            }
        }
        false
    }

    pub(crate) fn lease_expired(&self) -> ProposalError {
        ProposalError::LeaseExpired(self.cluster.lease_timeouts())
    }
}
