//! The gate of one database on one node: decides which app here may write, and tells it the outcome of its transaction.
//! Apps come through [`crate::gate::session`], one session for each connection.
//!
//! ```text
//! app ──acquire──► waits ──ask──► lessor, here ([`crate::db::write::lessor`]) or on the leader ([`crate::cluster::leases`])
//!                                    │ lease: token, term, head
//!      granted ◄── this node's copy is that of the head, and nobody publishes ◄── arrived
//! ```
//!
//! The lease orders writers in the whole cluster. This node lets an app in once its copy has everything up to the
//! lease's head, and returns a lease that it can't use.

use super::prefetch::{self, Ahead};
use crate::core::clock;
use crate::core::command::TransactionHead;
use crate::core::lease::{Lease, SessionId, Who};
use crate::core::rule::Candidate;
use crate::core::run::LastPart;
use crate::db::apply::parts;
use crate::db::database::{Database, State, Work};
use crate::db::write::lessor::Bid;
use crate::db::write::liveness::Apps;
use crate::db::write::pending::{self, Pending};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, PageHashes};
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{Outcome, Refusal, RefusalCode, WalTarget};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::trace;

/// Most requests for a lease that one database sends at a time, so that a busy one leaves room for others.
pub(in crate::db) const MAX_ASKING: usize = 24;
/// An app that takes longer than this to publish is stalled: other apps of this node return their leases
/// instead of waiting.
const PUBLISHING: Duration = Duration::from_secs(1);
/// A node whose copy is this many entries behind asks for no lease, as other writers would wait for it.
const MAX_BEHIND: usize = 256;

/// How much longer than requested a session waits for the leader's answer, as the leader may be far away.
/// Apps wait longer than that for their node (`vfs/src/gate/client.rs`).
const FAR_AWAY: Duration = Duration::from_secs(1);
/// How much longer a session waits when it has its turn but this node still uses the files, for a checkpoint,
/// say. An app that writes alone may have no busy timeout, and would never find a lock with plain SQLite.
const ITS_TURN: Duration = Duration::from_millis(1500);

/// A session that waits for its turn.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) ticket: u64,
    /// Failed attempts before this one.
    attempts: u32,
    deadline: Instant,
    /// Whether the leader was asked, whose answer then ends the wait.
    pub(super) is_asked: bool,
    tx: oneshot::Sender<Result<Grant, Refusal>>,
    /// Why it still waits, unless another writer simply has the lease.
    why: Option<Refusal>,
    /// Whether it doesn't ask for a lease yet, as an app here is stalled, or the copy here lags.
    pub(super) is_parked: bool,
    /// Whether the session reads first. Then it only reserves its turn, without the right to write
    /// ([`ahead`]).
    reserves: bool,
}

/// A lease that has arrived for a waiting session, until the copy here is ready.
#[derive(Clone, Copy, Debug)]
pub(in crate::db) struct Arrived {
    pub(in crate::db) session: SessionId,
    pub(in crate::db) ticket: u64,
    pub(in crate::db) lease: Lease,
    /// The node that granted it.
    pub(in crate::db) lessor: u64,
}

/// The app that may write.
#[derive(Debug)]
struct Held {
    session: SessionId,
    lease: Lease,
    /// The node that granted the lease.
    lessor: u64,
    /// Whether its lease has ended before its transaction.
    is_overtaken: bool,
    since: Instant,
}

/// The apps of this node that write a database, or want to.
#[derive(Debug)]
pub(in crate::db) struct Writers {
    pub(super) next_ticket: u64,
    /// Sessions that wait to be let in.
    pub(super) grants: BTreeMap<SessionId, Waiting>,
    arrived: Option<Arrived>,
    /// The session that was let in.
    held: Option<Held>,
    /// The next lease of a session that writes one transaction after the other.
    pub(super) ahead: Option<Ahead>,
    pub(in crate::db) apps: Apps,
}

impl Writers {
    pub(in crate::db) fn new(first_ticket: u64) -> Writers {
        Writers {
            next_ticket: first_ticket,
            grants: BTreeMap::new(),
            arrived: None,
            held: None,
            ahead: None,
            apps: Apps::default(),
        }
    }

    /// Whether no app writes or wants to.
    pub(in crate::db) fn is_idle(&self) -> bool {
        self.grants.is_empty() && self.arrived.is_none() && self.held.is_none() && self.ahead.is_none()
    }

    pub(in crate::db) fn waiting(&self) -> usize {
        self.grants.len()
    }

    /// A waiting session, if this is still its current attempt.
    fn attempt(&mut self, session: SessionId, ticket: u64) -> Option<&mut Waiting> {
        self.grants.get_mut(&session).filter(|waiting| waiting.ticket == ticket)
    }

    /// The ticket of the last attempt.
    #[cfg(test)]
    pub(in crate::db) fn last_ticket(&self) -> u64 {
        self.next_ticket
    }
}

impl State {
    /// When the app that was let in was told "committed", which ended its lease.
    fn committed_since(&self) -> Option<Instant> {
        let (held, publishing) = (self.writers.held.as_ref()?, self.publishing.as_ref()?);
        (held.session == publishing.session).then_some(publishing.since)
    }

    /// The app that is writing: it was let in, and has a valid lease.
    fn writing(&self) -> Option<&Held> {
        self.writers.held.as_ref().filter(|held| !held.is_overtaken && self.committed_since().is_none())
    }

    /// The app that was let in, if it is stalled, so that others shouldn't wait for it.
    fn stalled(&self) -> Option<&Held> {
        let is_slow = self.committed_since().is_some_and(|at| clock::since(at) > PUBLISHING);
        self.writers.held.as_ref().filter(|held| held.is_overtaken || is_slow)
    }

    /// Whether a session with this lease was let in; `None` if the session doesn't have the lease.
    pub(in crate::db) fn has_lease(&self, session: SessionId, token: u64) -> Option<bool> {
        let is_it = |of: SessionId, lease: &Lease| of == session && lease.token == token;
        if self.writing().is_some_and(|held| is_it(held.session, &held.lease)) {
            return Some(true);
        }
        let arrived = self.writers.arrived.as_ref();
        arrived.is_some_and(|arrived| is_it(arrived.session, &arrived.lease)).then_some(false)
    }

    /// The session that is writing, and since when.
    pub(in crate::db) fn written_since(&self) -> Option<(SessionId, Instant)> {
        self.writing().map(|held| (held.session, held.since))
    }
}

/// How a transaction, or a part of one, gets to Raft: through the node that granted its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The node that granted the lease.
    pub lessor: u64,
    pub lease: Lease,
}

/// A proposal for an app: a transaction, or a part of one.
#[derive(Debug)]
pub struct Begun {
    /// The fixed part of its entry.
    pub head: TransactionHead,
    /// How it gets to Raft.
    pub route: Route,
    /// The outcome, once it is known.
    pub answer: oneshot::Receiver<Outcome>,
    /// Pages that the database has already as they are sent: they need not be in the entry.
    pub known: Vec<PageNo>,
}

impl Database {
    /// Queues a session that wants to write, after this many failed `attempts`. The receiver gets the grant
    /// or a refusal. The caller must call [`Database::expire`] when the time is over.
    ///
    /// With `reserves`, the session reads first and may write then. The grant keeps others from writing for a
    /// moment ([`prefetch::RESERVED`]). To write, the session has to acquire the lease in that time.
    pub fn acquire(
        self: &Arc<Self>,
        session: SessionId,
        wait: Duration,
        attempts: u32,
        reserves: bool,
    ) -> oneshot::Receiver<Result<Grant, Refusal>> {
        let (tx, rx) = oneshot::channel();
        let mut state = self.state();
        if let Some(refusal) = self.is_closed(&state) {
            let _ = tx.send(Err(refusal));
            return rx;
        }
        // An app without a busy timeout would fail, though the other app has only read so far.
        let least = if state.writers.is_reserved() { 10 * prefetch::RESERVED } else { Duration::ZERO };
        let deadline = clock::now() + wait.max(least);
        let (ticket, is_asked, why, is_parked) = (0, false, None, false);
        let waiting = Waiting { ticket, attempts, deadline, is_asked, tx, why, is_parked, reserves };
        state.writers.grants.insert(session, waiting);
        self.ask(&mut state, session);
        self.advance(&mut state);
        rx
    }

    /// Answers sessions whose time in the queue is over.
    pub fn expire(self: &Arc<Self>) {
        self.advance(&mut self.state());
    }

    /// Why this database can't be written on this node, if so.
    fn is_closed(&self, state: &State) -> Option<Refusal> {
        if self.is_dropped() {
            return Some(Refusal::new(RefusalCode::NotFound, format!("{} was dropped; close it", self.name)));
        }
        if let Some(why) = self.retired() {
            return Some(Refusal::new(RefusalCode::NotFound, format!("{why}; close it, and open it again")));
        }
        let why = &state.fenced.as_ref()?.why;
        Some(Refusal::new(RefusalCode::Fenced, format!("{} is fenced on this node: {why}", self.name)))
    }

    /// Asks for the lease on behalf of a session that waits, in a new attempt.
    pub(in crate::db) fn ask(self: &Arc<Self>, state: &mut State, session: SessionId) {
        if self.has_ahead(state, session) {
            return;
        }
        let stalled = state.stalled().map(|held| self.writer_here(state, held.session, held.since));
        let is_behind = state.queue.len() > MAX_BEHIND;
        let Some(waiting) = state.writers.grants.get_mut(&session) else { return };
        state.writers.next_ticket += 1;
        waiting.ticket = state.writers.next_ticket;
        waiting.is_parked = stalled.is_some() || is_behind;
        waiting.is_asked = false;
        if waiting.is_parked {
            let what = match stalled {
                Some(app) => format!("an app on this node has stopped in the middle of a transaction: {app}"),
                None => "this node's copy lags".into(),
            };
            waiting.why =
                Some(Refusal::new(RefusalCode::Busy, format!("another writer has {}: {what}", self.name)));
            if waiting.reserves {
                self.send_one_away(state, session); // It can read meanwhile.
            }
            return;
        }
        let (ticket, attempts, deadline) = (waiting.ticket, waiting.attempts, waiting.deadline);
        let who = Who { node: self.context.node_id, session };
        match self.lease_here(state, who, (ticket, attempts), deadline) {
            Ok(None) => {}
            Ok(Some(lease)) => self.arrive(state, Arrived { session, ticket, lease, lessor: who.node }),
            Err(refusal) if refusal.code == RefusalCode::Busy => self.note(state, session, ticket, refusal),
            Err(_) => {
                if let Some(leases) = self.context.leases() {
                    leases.acquire(self.clone(), session, (ticket, attempts), deadline);
                }
            }
        }
    }

    /// Asks this node for the lease, if it leads by now and the session still waits in this attempt.
    pub fn ask_here(self: &Arc<Self>, session: SessionId, ticket: u64) -> Asked {
        let mut state = self.state();
        let Some(&mut Waiting { attempts, deadline, .. }) = state.writers.attempt(session, ticket) else {
            return Asked::Over;
        };
        let who = Who { node: self.context.node_id, session };
        match self.lease_here(&mut state, who, (ticket, attempts), deadline) {
            Err(refusal) if refusal.code == RefusalCode::Busy => {
                self.note(&mut state, session, ticket, refusal);
                return Asked::Over;
            }
            Err(refusal) => return Asked::Elsewhere(refusal),
            Ok(None) => {}
            Ok(Some(lease)) => self.arrive(&mut state, Arrived { session, ticket, lease, lessor: who.node }),
        }
        self.advance(&mut state);
        Asked::Over
    }

    /// Notes that the leader is being asked for a session.
    pub fn is_asking(&self, session: SessionId, ticket: u64) {
        if let Some(waiting) = self.state().writers.attempt(session, ticket) {
            waiting.is_asked = true;
        }
    }

    /// Notes why a session hasn't got the lease yet. If its time is over, it gets this reason.
    pub fn has_not(&self, session: SessionId, ticket: u64, why: Refusal) {
        let mut state = self.state();
        let Some(waiting) = state.writers.attempt(session, ticket) else { return };
        (waiting.why, waiting.is_asked) = (Some(why), false);
        if waiting.deadline <= clock::now() {
            self.send_one_away(&mut state, session);
        }
    }

    fn note(&self, state: &mut State, session: SessionId, ticket: u64, why: Refusal) {
        if let Some(waiting) = state.writers.attempt(session, ticket) {
            waiting.why = Some(why);
        }
    }

    /// Takes the lease that the leader has granted to a session of this node.
    pub fn arrived(self: &Arc<Self>, session: SessionId, ticket: u64, lease: Lease, lessor: u64) {
        let mut state = self.state();
        self.arrive(&mut state, Arrived { session, ticket, lease, lessor });
        self.advance(&mut state);
    }

    pub(in crate::db) fn arrive(self: &Arc<Self>, state: &mut State, arrived: Arrived) {
        let Arrived { session, ticket, lease, lessor } = arrived;
        let is_held =
            state.writers.held.as_ref().is_some_and(|held| held.session == session && held.lease == lease);
        if is_held {
            return; // Said twice.
        }
        if state.writers.attempt(session, ticket).is_none() {
            return self.give_back(state, lessor, lease, false);
        }
        // There is only one lease, so an older one of an app here has ended.
        self.end_ahead(state, |ahead| ahead.lease.is_some());
        if state.committed_since().is_none()
            && let Some(held) = state.writers.held.as_mut()
            && !state.pending.as_ref().is_some_and(|it| it.session == held.session && it.is_commit())
        {
            held.is_overtaken = true;
        }
        let before = state.writers.arrived.replace(arrived);
        if let Some(before) = before.filter(|before| before.session != session) {
            self.ask(state, before.session);
        }
    }

    /// Notes that the lease of an app here has ended before its transaction.
    pub(in crate::db) fn overtaken(&self, state: &mut State, session: SessionId) {
        if let Some(held) = state.writers.held.as_mut().filter(|held| held.session == session) {
            held.is_overtaken = true;
        }
    }

    /// Gives a lease back to the node that granted it.
    pub(super) fn give_back(self: &Arc<Self>, state: &mut State, lessor: u64, lease: Lease, linger: bool) {
        if lessor == self.context.node_id {
            state.lessor.lease.release(lease.token, linger, clock::now());
        } else if let Some(leases) = self.context.leases() {
            leases.release(lessor, self.id, lease.token, linger);
        }
    }

    /// Answers all waiting sessions that can be answered now. One whose time is over is refused only if it can't be
    /// let in: the node may not have run meanwhile.
    pub(in crate::db) fn advance(self: &Arc<Self>, state: &mut State) {
        if (self.is_dropped() || self.retired().is_some())
            && let Some(refusal) = self.is_closed(state)
        {
            let grants = std::mem::take(&mut state.writers.grants);
            grants.into_values().for_each(|waiting| drop(waiting.tx.send(Err(refusal.clone()))));
        }
        loop {
            self.grant_leases(state);
            if !self.let_in(state) && !self.send_away(state) {
                return;
            }
        }
    }

    /// Refuses the sessions whose time is over. True if there were any.
    fn send_away(&self, state: &mut State) -> bool {
        let now = clock::now();
        // The extra time isn't given while this copy lags, as writers on other nodes would have to wait.
        let last = state.applied.last();
        let turn = state.writers.arrived.as_ref().filter(|arrived| arrived.lease.head == last);
        let turn = turn.map(|arrived| arrived.session);
        let is_over = |(session, waiting): &(&SessionId, &Waiting)| {
            let more = match (turn == Some(**session), waiting.is_asked) {
                (true, _) => ITS_TURN,
                (false, true) => FAR_AWAY,
                (false, false) => Duration::ZERO,
            };
            waiting.deadline + more <= now
        };
        let over: Vec<_> = state.writers.grants.iter().filter(is_over).map(|(session, _)| *session).collect();
        for session in &over {
            self.send_one_away(state, *session);
        }
        !over.is_empty()
    }

    fn send_one_away(&self, state: &mut State, session: SessionId) {
        if let Some(Waiting { tx, why, .. }) = state.writers.grants.remove(&session) {
            let _ = tx.send(Err(why.unwrap_or_else(|| self.busy(state))));
        }
    }

    /// Lets in the session whose lease has arrived, if the copy is ready. True if the lease was returned
    /// instead, so that others may get their turn.
    fn let_in(self: &Arc<Self>, state: &mut State) -> bool {
        let Some(arrived) = state.writers.arrived else { return false };
        let Arrived { session, ticket, lease, lessor } = arrived;
        let is_wanted = state.writers.attempt(session, ticket).is_some();
        let last = state.applied.last();
        if state.is_quiet() {
            self.check_head(state);
        }
        if is_wanted && let Some(refusal) = self.is_closed(state) {
            state.writers.arrived = None;
            if let Some(waiting) = state.writers.grants.remove(&session) {
                let _ = waiting.tx.send(Err(refusal));
            }
        } else if !is_wanted || last > lease.head || state.stalled().is_some() {
            // The session is gone, others have written since, or an app here is stalled.
            state.writers.arrived = None;
            self.give_back(state, lessor, lease, false);
            if is_wanted {
                self.ask(state, session);
            }
            return true;
        } else {
            let busy = state.running || state.pending.is_some() || state.publishing.is_some();
            let busy = busy || state.writers.held.is_some() || !state.queue.is_empty();
            if busy || last < lease.head || state.applied.unproven.is_some() {
                return false;
            }
            state.writers.arrived = None;
            trace!(database = self.name, session, token = lease.token, "let in");
            let grant = Grant { token: lease.token, base: last, pages: state.applied.pages() };
            let waiting = state.writers.grants.remove(&session);
            let reserves = waiting.as_ref().is_some_and(|waiting| waiting.reserves);
            if waiting.is_some_and(|waiting| waiting.tx.send(Ok(grant)).is_ok()) {
                if reserves {
                    self.keep_reserved(state, arrived);
                } else {
                    let held = Held { session, lease, lessor, is_overtaken: false, since: clock::now() };
                    state.writers.held = Some(held);
                }
                return false;
            }
        }
        self.give_back(state, lessor, lease, false);
        true
    }

    /// Called when an app here has ended its transaction: sessions that only waited for that ask for the
    /// lease now.
    fn left(self: &Arc<Self>, state: &mut State, held: &Held, linger: bool) {
        // A committed transaction has already ended its lease.
        if state.publishing.as_ref().is_none_or(|publishing| publishing.session != held.session) {
            self.give_back(state, held.lessor, held.lease, linger);
        }
        self.ask_for_parked(state);
    }

    /// Asks for the lease for sessions that had to wait for a stalled app or a lagging copy.
    pub(in crate::db) fn ask_for_parked(self: &Arc<Self>, state: &mut State) {
        let parked =
            state.writers.grants.iter().filter(|(_, waiting)| waiting.is_parked).map(|(session, _)| *session);
        for session in parked.collect::<Vec<_>>() {
            self.ask(state, session);
        }
    }

    /// Takes back a session's lease.
    pub fn release(self: &Arc<Self>, session: SessionId, token: u64, linger: bool) {
        let mut state = self.state();
        // Only its holder returns a lease, even if another session knows the token.
        let held = state.writers.held.take_if(|held| held.session == session && held.lease.token == token);
        if let Some(held) = held {
            self.left(&mut state, &held, linger);
        }
        self.end_ahead(&mut state, |ahead| ahead.session == session && ahead.has(token));
        self.end_publishing(&mut state, session);
        self.advance(&mut state);
    }

    /// Called when a session's connection has ended: the app has closed it, was killed, or has given up.
    pub fn gone(self: &Arc<Self>, session: SessionId) {
        let mut state = self.state();
        state.writers.grants.remove(&session);
        state.writers.apps.gone(session);
        let gone = Who { node: self.context.node_id, session };
        state.lessor.lease.forget(|who| who == gone);
        self.end_ahead(&mut state, |ahead| ahead.session == session);
        if let Some(held) = state.writers.held.take_if(|held| held.session == session) {
            self.left(&mut state, &held, false);
            state.queue.push(Work::Tidy);
            self.wake(&mut state);
        }
        if let Some(pending) = state.pending.as_mut().filter(|p| p.session == session) {
            pending.waiter = None;
        }
        self.end_publishing(&mut state, session);
        self.advance(&mut state);
    }

    /// Called when the app that was publishing has finished or is gone.
    fn end_publishing(self: &Arc<Self>, state: &mut State, session: SessionId) {
        let Some(publishing) = state.publishing.as_mut().filter(|p| p.session == session) else { return };
        publishing.ended = true;
        if !self.see_published(state) {
            self.wake(state);
        }
    }

    /// Checks that a session may send a transaction, or a part of one, now. Returns the route of its entry.
    pub(in crate::db) fn may_send(
        &self,
        state: &mut State,
        session: SessionId,
        token: u64,
        txn: &Transaction<'_>,
    ) -> Result<Route, String> {
        if txn.page_size() != self.page_size {
            return Err(format!("pages of {} bytes, the database has {}", txn.page_size(), self.page_size));
        }
        if let Some(refusal) = self.is_closed(state) {
            return Err(refusal.message);
        }
        let held =
            state.writers.held.as_ref().filter(|held| held.lease.token == token && held.session == session);
        let held = held.ok_or_else(|| self.lease_ended())?;
        let Held { lease, lessor, .. } = *held;
        if held.is_overtaken || state.applied.last() != lease.head {
            return Err(self.lease_ended());
        }
        if self.context.leadership.applied_term() > lease.term {
            return Err("the leader has changed since the transaction began".into());
        }
        if state.pending.is_some() || state.publishing.is_some() {
            return Err("a transaction of this lease is under way".into());
        }
        Ok(Route { lessor, lease })
    }

    /// Begins the proposal of a transaction, or of a part of one, which makes this checksum. If this node is the lessor,
    /// it counts the entry as in flight; otherwise the lessor does.
    pub(in crate::db) fn begin(
        &self,
        state: &mut State,
        session: SessionId,
        route: Route,
        (id, piece): (TxnId, pending::Piece),
        (checksum, known): (DbChecksum, Vec<PageNo>),
    ) -> Result<Begun, String> {
        let (origin, Lease { token, term, head: base }) = (self.context.node_id, route.lease);
        if route.lessor == origin {
            self.put_in_flight(state, origin, token, &Bid { database: self.id, id, base, term, origin })?;
        }
        let head = TransactionHead { database: self.id, base, lease_term: term, checksum, origin };
        let answer = state.expect(Pending { id, piece, term: Some(term), base, session, waiter: None });
        Ok(Begun { head, route, answer, known })
    }

    /// Takes a transaction, or the last part of one, for proposal: checks it against the lease, and computes the checksum that the
    /// database will have. The receiver gets the outcome.
    pub fn begin_commit(
        &self,
        session: SessionId,
        token: u64,
        target: WalTarget,
        txn: &Transaction<'_>,
    ) -> Result<Begun, String> {
        // The pages are hashed before the lock is taken; those of parts were hashed when they came.
        let whole = (txn.piece() == Piece::Whole).then(|| PageHashes::delta(txn.db_size(), txn.pages()));
        let mut state = self.state();
        let route = self.may_send(&mut state, session, token, txn)?;
        let Lease { head: base, term, .. } = route.lease;
        let entry = Candidate { index: u64::MAX, term, base, lease_term: term };
        let is_complete = |last| state.head.is_some_and(|at| at.head.runs.is_complete(&entry, &last));
        let before = state.large.before(txn).filter(|_| LastPart::of(txn).is_none_or(is_complete));
        let before = before.ok_or("the parts before its last one are void")?;
        // The VFS sends every page by which the database grew, all but the lock-byte page.
        let pages = txn.before().pages as usize + txn.page_count();
        if txn.db_size().saturating_sub(state.applied.pages()) as usize > pages + 1 {
            return Err(format!("it grows to {} pages and does not contain them", txn.db_size()));
        }
        let hashes = state.applied.hashes();
        let after = match &whole {
            Some(delta) => (hashes.checksum_after(delta), state.applied.known(delta)),
            None => {
                let delta = parts::delta(&before, txn);
                (hashes.checksum_after(&delta), state.applied.known(&delta))
            }
        };
        let piece = pending::Piece::Commit { target, delta: whole };
        self.begin(&mut state, session, route, (txn.id(), piece), after)
    }
}

/// The result of asking this node for the lease.
#[derive(Debug)]
pub enum Asked {
    /// The session waits in this node's queue, or no longer waits.
    Over,
    /// This node can't grant leases; the refusal says why.
    Elsewhere(Refusal),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::database::regressions::created;
    use quire_raft::{RaftStatus, ServerState};

    /// The node did not run for as long as a writer would wait, and refused the writer without a look at the lease.
    #[tokio::test(start_paused = true)]
    async fn a_writer_whose_time_is_over_gets_a_lease_that_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let node_id = database.context.node_id;
        let (_raft, status) = tokio::sync::watch::channel(RaftStatus {
            node_id,
            term: 1,
            state: ServerState::Leader,
            leader: Some(node_id),
            last_log_index: None,
            committed_index: None,
            applied_index: None,
            snapshot_index: None,
            purged_index: None,
            voters: [node_id].into(),
            peers: BTreeMap::new(),
            replication: BTreeMap::new(),
            heard: BTreeMap::new(),
            quorum_acked: None,
            patience: Duration::ZERO,
            running: Ok(()),
        });
        database.context.leadership.attach(status);
        database.context.leadership.saw_term(1);
        assert!(database.acquire(5, Duration::ZERO, 0, false).try_recv().unwrap().is_ok());
        let second = database.acquire(6, Duration::ZERO, 0, false).try_recv().unwrap();
        assert_eq!(second.unwrap_err().code, RefusalCode::Busy);
    }

    /// An app without a busy timeout writes alone, and the node is still at work on its last transaction, for longer than the
    /// app would wait for another writer. It waits, as nobody has locked anything.
    #[tokio::test(start_paused = true)]
    async fn a_lone_writer_waits_for_its_own_node() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let lease = |token| Lease { token, term: 1, head: 1 };
        let waits = async |session, token| {
            let wait = Duration::from_millis(100);
            let mut answer = database.acquire(session, wait, 0, false);
            let ticket = database.state().writers.next_ticket;
            database.arrived(session, ticket, lease(token), 9);
            tokio::time::sleep(wait).await;
            database.expire();
            assert_eq!(answer.try_recv().unwrap_err(), oneshot::error::TryRecvError::Empty);
            (answer,)
        };
        database.state().running = true;
        let (answer,) = waits(5, 1).await;
        database.state().running = false;
        database.expire();
        assert_eq!(answer.await.unwrap().unwrap().token, 1);
        database.release(5, 1, false);
        // Not for ever.
        database.state().running = true;
        let (answer,) = waits(5, 2).await;
        tokio::time::sleep(ITS_TURN).await;
        database.expire();
        assert_eq!(answer.await.unwrap().unwrap_err().code, RefusalCode::Busy);
        // Nor does it wait for another writer.
        let answer = database.acquire(6, Duration::ZERO, 0, false);
        database.expire();
        assert_eq!(answer.await.unwrap().unwrap_err().code, RefusalCode::Busy);
    }
}
