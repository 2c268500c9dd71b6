//! The lessor: serves all writers of a database on the leader, whichever node they are on. It hands out the lease
//! ([`crate::core::lease`]), and lets the entries of its holder through to Raft.
//!
//! The lessor doesn't wait for this node's own copy: it grants leases by the log's last entry
//! ([`crate::core::head`]). At most one proposal of a database is in *flight*: from when the lessor accepts
//! it until its entry is handed over, or will certainly never be. Meanwhile no lease is granted, as its
//! writer would only collide.
//!
//! A lease ends when its transaction is decided. The next writer gets its turn while the app is still publishing.

use crate::core::clock;
use crate::core::command::{Command, DbId, TransactionHead};
use crate::core::holds;
use crate::core::lease::{Action, GrantCondition, Lease, LeaseTable, LeaseTimeouts, Who};
use crate::db::database::head::UNVERIFIED;
use crate::db::database::{Database, State};
use crate::db::write::admission::Arrived;
use crate::db::write::liveness::LeaseHolder;
use bytes::Bytes;
use quire_vfs::format::transaction::{Transaction, TxnId};
use quire_vfs::gate::proto::{Refusal, RefusalCode};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::oneshot;
use tracing::{trace, warn};

/// A proposal whose fate is not known yet.
#[derive(Debug)]
struct Proposal {
    /// Its number, as a transaction in parts has several proposals.
    number: u64,
    id: TxnId,
    term: u64,
    token: u64,
    /// Whether Raft has it, so that later proposals come after it.
    sent: bool,
    /// Notified when Raft has it, or when it has ended.
    watchers: Vec<oneshot::Sender<()>>,
}

/// The writers of a database, as the leader knows them.
#[derive(Debug, Default)]
pub(in crate::db) struct Lessor {
    /// The queue of writers on all nodes.
    pub(in crate::db) lease: LeaseTable,
    /// The holder, as its node describes it.
    pub(in crate::db) seen: Option<LeaseHolder>,
    /// Whether a task is asking about the holder.
    pub(in crate::db) is_watching: bool,
    /// Sessions of other nodes that wait for the lease.
    asked: HashMap<Who, oneshot::Sender<Result<Lease, Refusal>>>,
    /// When the timer for a lingering writer ends.
    linger_timer: Option<Instant>,
    /// The proposal in flight.
    proposal: Option<Proposal>,
    last_proposal: u64,
    /// The token of the lease under which the last part was written.
    run_token: Option<u64>,
}

/// What an accepted proposal was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::db) enum Proposed {
    Part,
    Commit,
}

/// The writer of an open run, as the lessor knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunWriter {
    /// Its lease has ended.
    Gone,
    /// Its next entry is in flight, or it has the lease on this node.
    Active,
    /// It has the lease with this token, on another node.
    Remote(Who, u64),
}

impl Lessor {
    pub(in crate::db) fn new(first_token: u64, patience: LeaseTimeouts) -> Lessor {
        Lessor { lease: LeaseTable::new(first_token, patience), ..Lessor::default() }
    }

    /// Whether nobody has the lease or waits for it.
    pub(in crate::db) fn is_idle(&self) -> bool {
        self.asked.is_empty()
            && self.proposal.is_none()
            && self.lease.holder().is_none()
            && self.lease.waiting() == 0
    }

    /// Whether an accepted proposal may still be on its way to Raft.
    pub(in crate::db) fn has_unsent_proposal(&self) -> bool {
        self.proposal.as_ref().is_some_and(|proposal| !proposal.sent)
    }

    /// Notes the first entry of a term: older proposals that aren't in the log never will be.
    pub(in crate::db) fn end_proposals_before(&mut self, term: u64) {
        self.proposal.take_if(|proposal| proposal.term < term);
    }

    /// Resolves once Raft has the proposal in flight. `None` if none is on its way to Raft.
    fn sending(&mut self, is_it: impl Fn(&Proposal) -> bool) -> Option<oneshot::Receiver<()>> {
        let proposal = self.proposal.as_mut().filter(|proposal| is_it(proposal) && !proposal.sent)?;
        let (tx, rx) = oneshot::channel();
        proposal.watchers.push(tx);
        Some(rx)
    }
}

/// An entry's claim to have been written under a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bid {
    pub database: DbId,
    pub id: TxnId,
    /// The entry that it was written on.
    pub base: u64,
    pub term: u64,
    /// The node that it comes from.
    pub origin: u64,
}

impl Bid {
    /// Reads it from an entry; fails if the entry can't come from a lease's holder.
    pub fn of(command: &Bytes) -> Result<Bid, String> {
        let command = Command::decode(command).map_err(|error| error.to_string())?;
        let (Command::Transaction { head, body } | Command::Part { head, body }) = command else {
            return Err("it is no transaction".into());
        };
        let TransactionHead { database, base, lease_term: term, origin, .. } = head;
        let id = Transaction::decode(&body).map_err(|error| error.to_string())?.id();
        Ok(Bid { database, id, base, term, origin })
    }
}

impl Database {
    /// The term and the last entry with which this node may grant leases.
    pub(in crate::db) fn leasing(&self, state: &State) -> Result<GrantCondition, Refusal> {
        if self.is_dropped() {
            return Err(Refusal::new(RefusalCode::NotFound, format!("{} was dropped", self.name)));
        }
        if self.retired().is_some() {
            let why = format!("{} gets new files on the leader; try again", self.name);
            return Err(Refusal::new(RefusalCode::Unavailable, why));
        }
        let term = self.context.leadership.leading()?;
        let why = match state.head {
            Some(at) if at.head.is_verified() => return Ok(GrantCondition { term, head: at.head.last }),
            Some(_) => format!("on the leader, {} {UNVERIFIED}; try again", self.name),
            None => format!("the leader lacks entries of {} and is getting them; try again", self.name),
        };
        Err(Refusal::new(RefusalCode::Unavailable, why))
    }

    /// Takes the request of a writer of this node, if this node leads.
    pub(in crate::db) fn lease_here(
        &self,
        state: &mut State,
        who: Who,
        attempt: (u64, u32),
        deadline: Instant,
    ) -> Result<Option<Lease>, Refusal> {
        let open = self.leasing(state)?;
        let asked = state.lessor.lease.request(who, attempt, open.head, deadline, clock::now());
        asked.map_err(|why| Refusal::new(RefusalCode::Busy, format!("{}: {why}", self.name)))
    }

    /// Takes the request of a writer of another node, whose process began at `life`, with its ticket and the
    /// number of earlier attempts. The receiver gets the lease, or a refusal.
    pub fn lease(
        self: &Arc<Self>,
        who: Who,
        attempt: (u64, u32),
        life: u64,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<Lease, Refusal>> {
        let (tx, rx) = oneshot::channel();
        let mut state = self.state();
        self.restarted(&mut state, who.node, life);
        match self.lease_here(&mut state, who, attempt, deadline) {
            Ok(Some(lease)) => {
                let _ = tx.send(Ok(lease));
            }
            Ok(None) => {
                state.lessor.asked.insert(who, tx);
                self.advance(&mut state);
            }
            Err(refusal) => {
                let _ = tx.send(Err(refusal));
            }
        }
        rx
    }

    /// Grants a writer of another node, whose transaction is decided, its next lease, unless another writer waits.
    pub fn lease_ahead(&self, who: Who, ticket: u64) -> Option<Lease> {
        let mut state = self.state();
        let open = self.leasing(&state).ok().filter(|_| state.lessor.proposal.is_none())?;
        state.lessor.lease.grant_ahead(who, ticket, open, clock::now())
    }

    /// Ends the leases that a node had before its restart.
    fn restarted(&self, state: &mut State, node: u64, life: u64) {
        for who in state.lessor.lease.forget(|who| who.node == node && who.session < life) {
            state.lessor.asked.remove(&who);
        }
    }

    /// Grants, expires and refuses leases as far as the log allows.
    pub(in crate::db) fn grant_leases(self: &Arc<Self>, state: &mut State) {
        if state.lessor.lease.waiting() == 0 {
            return;
        }
        loop {
            let open = match self.leasing(state) {
                Ok(open) => state.lessor.proposal.is_none().then_some(open),
                Err(refusal) => {
                    for who in state.lessor.lease.close() {
                        if who.node == self.context.node_id {
                            self.ask(state, who.session);
                        } else if let Some(tx) = state.lessor.asked.remove(&who) {
                            let _ = tx.send(Err(refusal.clone()));
                        }
                    }
                    return;
                }
            };
            let mut lost = false;
            let hears = |node, since| self.context.hears(node, since);
            state.lessor.lease.set_timeouts(self.context.lease_timeouts());
            for action in state.lessor.lease.poll(clock::now(), open, hears) {
                trace!(database = self.name, ?action, "lease");
                match action {
                    Action::Grant { who, ticket, lease } if who.node == self.context.node_id => {
                        let (session, lessor) = (who.session, who.node);
                        self.arrive(state, Arrived { session, ticket, lease, lessor });
                    }
                    Action::Grant { who, lease, .. } => {
                        let sent =
                            state.lessor.asked.remove(&who).is_some_and(|tx| tx.send(Ok(lease)).is_ok());
                        lost |= !sent && state.lessor.lease.release(lease.token, false, clock::now());
                    }
                    Action::Expire(who) => {
                        if let Some(tx) = state.lessor.asked.remove(&who) {
                            let _ = tx.send(Err(self.busy(state)));
                        }
                    }
                    Action::GaveWay(who) => {
                        warn!(
                            database = self.name,
                            node = who.node,
                            session = who.session,
                            "an app that has a transaction open is stopped, out of reach or at its limit, and others \
                             wait; its lease has ended, and its COMMIT will be refused"
                        );
                        if who.node == self.context.node_id {
                            self.overtaken(state, who.session);
                        }
                    }
                }
            }
            if !lost {
                break;
            }
        }
        self.watch_holder(state);
        // Others get their turn if the lingering writer isn't back in time.
        let until = state.lessor.lease.lingers_until().filter(|_| state.lessor.lease.waiting() > 0);
        if let Some(until) = until.filter(|_| until != state.lessor.linger_timer) {
            state.lessor.linger_timer = Some(until);
            let database = self.clone();
            self.context.spawn(async move {
                tokio::time::sleep_until(until.into()).await;
                database.expire();
            });
        }
    }

    /// Takes back a lease from another node.
    pub fn take_back(self: &Arc<Self>, node: u64, token: u64, linger: bool) {
        let mut state = self.state();
        if state.lessor.lease.holder().is_some_and(|(who, _)| who.node == node) {
            state.lessor.lease.release(token, linger, clock::now());
            self.advance(&mut state);
        }
    }

    /// Accepts an entry of the lease's holder for Raft, or returns why not.
    pub fn let_through(&self, from: u64, token: u64, bid: &Bid) -> Result<(), String> {
        self.put_in_flight(&mut self.state(), from, token, bid)
    }

    pub(in crate::db) fn put_in_flight(
        &self,
        state: &mut State,
        from: u64,
        token: u64,
        bid: &Bid,
    ) -> Result<(), String> {
        let open = self.leasing(state).map_err(|refusal| refusal.message)?;
        if bid.term != open.term {
            return Err(format!("the lease was of term {}, the leader is of term {}", bid.term, open.term));
        }
        if !holds!(Lease) {
            return Ok(());
        }
        let holder =
            state.lessor.lease.holder().filter(|(who, lease)| who.node == from && lease.token == token);
        if holder.is_none() || bid.origin != from {
            return Err(self.lease_ended());
        }
        if state.lessor.lease.is_barred(bid.id) {
            return Err(
                "it came so late that its outcome was asked for before, and told: not in the log".into()
            );
        }
        if state.lessor.proposal.is_some() {
            return Err("a transaction of this lease is under way".into());
        }
        if bid.base != open.head {
            return Err("another transaction came first".into());
        }
        state.lessor.lease.progress(token, clock::now());
        let Bid { id, term, .. } = *bid;
        trace!(database = self.name, from, transaction = %id, "let through");
        state.lessor.last_proposal += 1;
        let number = state.lessor.last_proposal;
        state.lessor.proposal = Some(Proposal { number, id, term, token, sent: false, watchers: Vec::new() });
        Ok(())
    }

    pub(in crate::db) fn lease_ended(&self) -> String {
        let LeaseTimeouts { silence, progress } = self.context.lease_timeouts();
        let why = match progress {
            Some(most) => format!("the transaction was open for longer than {most:?} (--lease-timeout-ms)"),
            None => format!("the app was stopped for {silence:?}"),
        };
        format!("the lease has expired: {why} while others waited, or its node was out of the leader's reach")
    }

    /// The proposal of a transaction, or of a part of it, that is in flight.
    pub fn proposal(&self, id: TxnId) -> Option<u64> {
        self.state()
            .lessor
            .proposal
            .as_ref()
            .filter(|proposal| proposal.id == id)
            .map(|proposal| proposal.number)
    }

    /// Whether a proposal is still in flight.
    pub fn is_in_flight(&self, number: u64) -> bool {
        self.state().lessor.proposal.as_ref().is_some_and(|proposal| proposal.number == number)
    }

    /// Ends a proposal that was not appended, or whose entry would have been handed over by now.
    pub fn proposal_ended(self: &Arc<Self>, number: u64) {
        let mut state = self.state();
        // The writer returns the lease itself.
        if state.lessor.proposal.take_if(|proposal| proposal.number == number).is_some() {
            self.advance(&mut state);
        }
    }

    /// Notes that Raft has a proposal whose fate is open.
    pub fn proposal_sent(&self, number: u64) {
        if let Some(proposal) =
            self.state().lessor.proposal.as_mut().filter(|proposal| proposal.number == number)
        {
            proposal.sent = true;
            proposal.watchers.clear();
        }
    }

    /// Bars a transaction, as a node asks for its outcome: from now on, no proposal is accepted under this
    /// token, from an earlier process of the node, or for that transaction. The receiver, if there is one,
    /// resolves once Raft has what was accepted before.
    pub fn close_off(
        self: &Arc<Self>,
        node: u64,
        life: u64,
        token: u64,
        id: TxnId,
    ) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state();
        self.restarted(&mut state, node, life);
        if state.lessor.lease.holder().is_some_and(|(who, _)| who.node == node) {
            state.lessor.lease.release(token, false, clock::now());
        }
        // The asking node may not know the token.
        let id = if holds!(Bar) { id } else { TxnId::default() };
        state.lessor.lease.bar(id);
        self.advance(&mut state);
        state.lessor.sending(|proposal| proposal.id == id)
    }

    /// Ends the lease that a node has now. The receiver, if there is one, resolves once Raft has what was
    /// accepted before.
    pub fn end_lease(self: &Arc<Self>, node: u64) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state();
        if let Some((who, lease)) = state.lessor.lease.holder().filter(|(who, _)| who.node == node) {
            state.lessor.lease.release(lease.token, false, clock::now());
            if node == self.context.node_id {
                self.overtaken(&mut state, who.session);
            }
            self.advance(&mut state);
        }
        state.lessor.sending(|_| true)
    }

    /// Notes that every entry that could contain this transaction was handed over.
    pub fn has_concluded(self: &Arc<Self>, id: TxnId) {
        let mut state = self.state();
        if state.lessor.proposal.take_if(|proposal| proposal.id == id).is_some() {
            self.advance(&mut state);
        }
    }

    /// Ends the flight of a proposal whose entry has come; `None` if that wasn't accepted. A commit ends its lease.
    pub(in crate::db) fn end_proposal(&self, state: &mut State, id: TxnId, accepted: Option<Proposed>) {
        let Some(Proposal { token, .. }) = state.lessor.proposal.take_if(|proposal| proposal.id == id) else {
            return;
        };
        trace!(database = self.name, transaction = %id, ?accepted, "decided");
        if accepted == Some(Proposed::Commit) {
            state.lessor.lease.release(token, false, clock::now());
            return;
        }
        if accepted == Some(Proposed::Part) {
            state.lessor.run_token = Some(token);
        }
        state.lessor.lease.progress(token, clock::now());
    }

    /// Who writes the open run.
    pub fn run_writer(&self) -> RunWriter {
        let lessor = &self.state().lessor;
        match lessor.lease.holder().filter(|(_, lease)| Some(lease.token) == lessor.run_token) {
            _ if lessor.proposal.is_some() => RunWriter::Active,
            None => RunWriter::Gone,
            Some((who, _)) if who.node == self.context.node_id => RunWriter::Active,
            Some((who, lease)) => RunWriter::Remote(who, lease.token),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::created;

    /// The next lessor said that the transaction would never commit, and then Raft got it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_database_gets_new_files_only_when_raft_has_its_proposal() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let (id, watchers) = (TxnId([1; 16]), Vec::new());
        database.state().lessor.proposal =
            Some(Proposal { number: 1, id, term: 1, token: 1, sent: false, watchers });
        let error = database.renew_by(1, clock::now()).unwrap_err();
        assert!(error.to_string().contains("has not reached Raft"), "{error}");
        database.proposal_sent(1);
        assert_eq!(database.renew_by(1, clock::now()).unwrap(), None);
    }
}
