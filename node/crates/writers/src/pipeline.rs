//! Passes turns among this node's pipelined writers.
//!
//! The lessor sees these writers as a single session, with a new session number for each lease. That lease is *shared*:
//! it outlasts its commits, and this node hands out turns under it without contacting the leader. A turn ends when its
//! transaction is submitted to the chain, and the next writer begins on the result.
//!
//! ```text
//! begin ──► queue ──► turn ──submit──► chain ──► proposed, committed, published ──► outcome
//!                      ▲        │
//!                      └─ next ─┘
//! ```
//!
//! The lease is returned when it is idle, or after a limited time or number of turns if other writers wait for it. It
//! isn't kept or requested for a chain that is decided but can't be published, as that would block all other nodes.
//!
//! The lease outlasts a leader change if it is reacquired on the same head (`resume`). The open turn then continues, and
//! the chain's undecided transactions are proposed again. No turn is granted meanwhile.
//!
//! A turn holds no lock on this machine, so it can be revoked without its app's help. When a slow turn delays other
//! local writers, the pipeline requests its next lease. That request makes the lessor probe the slow app, as it would
//! probe any lease holder.

use super::admission::{FAILOVER_GRACE_PERIOD, Recipient};
use super::batch::ProposalBatch;
use super::chain::{LinkProposal, LinkTo, UnpublishedChain};
use super::prefetch::RESERVATION_TTL;
use super::{LeaseState, ProposalError, Route, Transition, WriteAction};
use quire_node_core::lease::SessionId;
use quire_vfs::format::PageSize;
use quire_vfs::format::checksum::{DbChecksum, HashDelta};
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::gate::proto::{Decided, Outcome, Refusal, RefusalCode, Turn, UndecidedPages};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How many turns a shared lease covers while other writers wait for it.
const MAX_CONTENDED_TURNS: u32 = 64;
/// How long a contended shared lease hands out turns: half the time that a writer without a busy timeout waits.
pub(crate) const MAX_CONTENDED_TIME: Duration = Duration::from_millis(50);

pub(crate) type TurnReply = oneshot::Sender<Result<Turn, Refusal>>;

/// The pipelined writers of one database on this node.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// The sessions that wait for a turn, sorted by the time of their first attempt.
    queue: VecDeque<Queued>,
    /// The session number of the next lease. Retries reuse it, and so keep their position in the lessor's queue.
    next_session: Option<SessionId>,
    /// The claim under which the next lease is being requested; `None` if there is no request.
    request: Option<Option<u64>>,
    /// Why the last lease request failed. Cleared when a turn is granted.
    refusal: Option<Refusal>,
    lease: Option<SharedLease>,
    pub chain: UnpublishedChain,
    batch: ProposalBatch,
    /// When the next poll is scheduled.
    timer: Option<Instant>,
}

/// A session's request for a turn.
#[derive(Clone, Copy, Debug)]
pub struct TurnRequest {
    /// The requesting session.
    pub session: SessionId,
    /// When the session first tried to begin this transaction.
    pub since: Instant,
    /// How long this attempt waits.
    pub timeout: Duration,
    /// Whether the transaction reads first. The turn then expires unless the session requests it again for writing.
    pub reserves: bool,
    /// Whether the transaction may begin on top of undecided transactions.
    pub overlaps: bool,
    /// The app's claim, under which the lease must be granted.
    pub claim: Option<u64>,
    /// How long an idle lease from a remote lessor is kept for the next request.
    pub idle_ttl: Duration,
}

/// A pipelined transaction that is ready to be proposed.
#[derive(Debug)]
pub struct Submitted {
    /// The first attempt.
    pub proposal: LinkProposal,
    /// Resolves when the transaction may be proposed, which group commit may delay.
    pub released: oneshot::Receiver<()>,
    /// The outcome, once the transaction is published or has failed.
    pub decided: oneshot::Receiver<Decided>,
}

/// The commits that a transaction's snapshot includes, or that began after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoveredCommits {
    /// All commits up to this entry.
    pub until: u64,
    /// These transactions, if they commit.
    pub chained: Vec<TxnId>,
}

#[derive(Debug)]
struct Queued {
    request: TurnRequest,
    deadline: Instant,
    /// The end of all grace periods.
    limit: Instant,
    reply: TurnReply,
}

/// The pipeline's state under its current lease. The lease itself is in `Writers::admitted`, under `session`.
#[derive(Debug)]
struct SharedLease {
    session: SessionId,
    claim: Option<u64>,
    since: Instant,
    turn: Option<ActiveTurn>,
    /// The turn of a large transaction that was submitted, which is the lease's last. A leader change voids its parts,
    /// so its app gets the turn back to send them again.
    large_turn: Option<ActiveTurn>,
    /// Sessions whose turn has ended without a change, and whose snapshots are being confirmed.
    confirming: Vec<SessionId>,
    turns: u32,
    last_submitted: Option<TxnId>,
    /// When a lessor on another node last reported that no other writer waits; `None` once one does.
    uncontended_at: Option<Instant>,
    /// Whether the lease accepts no more turns.
    is_closing: bool,
    /// Whether the lease may continue in a later term.
    is_resumable: bool,
    idle_ttl: Duration,
    idle_since: Option<Instant>,
}

#[derive(Debug)]
struct ActiveTurn {
    session: SessionId,
    token: u64,
    since: Instant,
    reservation: Option<Reservation>,
    /// Whether the lease was reacquired during the turn.
    is_resumed: bool,
}

/// The state of a turn whose transaction has only read so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reservation {
    Until(Instant),
    /// The app waits for the chain, so the reservation's timer is suspended.
    Blocked,
}

impl Pipeline {
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.lease.is_none() && self.chain.is_empty()
    }

    pub(crate) fn waiting(&self) -> usize {
        self.queue.len()
    }

    fn turn_of(&mut self, session: SessionId) -> Option<&mut ActiveTurn> {
        self.lease.as_mut()?.turn.as_mut().filter(|turn| turn.session == session)
    }
}

/// Events of pipelined sessions.
impl Transition<'_> {
    /// Queues a session for a turn. The caller must [`poll`](Self::poll) once the timeout has passed.
    pub fn begin_turn(&mut self, request: TurnRequest) -> oneshot::Receiver<Result<Turn, Refusal>> {
        let (reply, turn) = oneshot::channel();
        let reserved = self.pipeline.turn_of(request.session).filter(|turn| turn.reservation.is_some());
        if let Some(reserved) = reserved.filter(|_| !request.reserves) {
            reserved.reservation = None;
            let token = reserved.token;
            self.send_turn(reply, token, UndecidedPages::default());
            return turn;
        }
        self.leave_pipeline(request.session);
        let active = self.pipeline.lease.as_ref().and_then(|lease| lease.turn.as_ref());
        let is_reserved = active.is_some_and(|turn| turn.reservation.is_some());
        let deadline = self.lease_deadline(request.timeout, is_reserved);
        let at = self.pipeline.queue.partition_point(|queued| queued.request.since <= request.since);
        let limit = self.now + request.timeout + FAILOVER_GRACE_PERIOD;
        self.pipeline.queue.insert(at, Queued { request, deadline, limit, reply });
        self.poll();
        turn
    }

    /// Ends a session's turn without a commit, or cancels its wait for a turn. The caller polls.
    pub fn leave_pipeline(&mut self, session: SessionId) {
        self.pipeline.queue.retain(|queued| queued.request.session != session);
        if let Some(lease) = &mut self.pipeline.lease {
            lease.turn.take_if(|turn| turn.session == session);
            lease.is_resumable &= lease.large_turn.take_if(|turn| turn.session == session).is_none();
            lease.confirming.retain(|confirming| *confirming != session);
        }
    }

    /// Passes on the turn of a transaction that has changed nothing. The lease is kept until the session leaves the
    /// pipeline, so that no other node commits before the read index that confirms its snapshot.
    pub fn pass_turn(&mut self, session: SessionId) {
        if let Some(lease) = &mut self.pipeline.lease
            && lease.turn.take_if(|turn| turn.session == session).is_some()
        {
            lease.confirming.push(session);
            self.poll();
        }
    }

    /// The commits that can't have made a session's snapshot stale, which was granted on `base`. Each commit of the
    /// shared lease under which it had its turn is either in that snapshot, or began after it.
    pub fn covered_commits(&self, session: SessionId, base: u64) -> CoveredCommits {
        let includes = |lease: &SharedLease| {
            lease.confirming.contains(&session) || lease.turn.as_ref().is_some_and(|it| it.session == session)
        };
        match self.shared_route().filter(|_| self.pipeline.lease.as_ref().is_some_and(includes)) {
            Some(route) => CoveredCommits { until: route.lease.head, chained: self.pipeline.chain.ids() },
            None => CoveredCommits { until: base, chained: Vec::new() },
        }
    }

    /// Checks that a session may send its transaction now. Returns the lease's session and route.
    pub fn check_turn(
        &mut self,
        session: SessionId,
        token: u64,
        page_size: PageSize,
    ) -> Result<(SessionId, Route), ProposalError> {
        self.check_writable(page_size)?;
        let has_turn =
            self.pipeline.turn_of(session).is_some_and(|it| it.token == token && it.reservation.is_none());
        let holder = self.pipeline.lease.as_ref().filter(|_| has_turn).map(|lease| lease.session);
        match holder.zip(self.shared_route()) {
            Some(_) if self.pending.is_some() => Err(ProposalError::InProgress),
            Some(lease) => Ok(lease),
            None => Err(ProposalError::TurnRevoked(self.cluster.lease_timeouts())),
        }
    }

    /// Appends a transaction to the chain, and passes the turn on. `route` comes from [`check_turn`](Self::check_turn);
    /// `checksum` is the database's checksum after the transaction.
    pub fn submit(
        &mut self,
        route: Route,
        txn: &Transaction<'_>,
        changes: (HashDelta, DbChecksum),
        drains: bool,
    ) -> Submitted {
        let link = match &mut self.pipeline.lease {
            Some(lease) => LinkTo::Shared(lease.last_submitted.replace(txn.id())),
            None => LinkTo::SingleLease,
        };
        let turn = self.pipeline.lease.as_mut().and_then(|lease| lease.turn.take());
        let (turn_time, is_resumed) =
            turn.as_ref().map_or((Duration::ZERO, false), |turn| (self.elapsed(turn.since), turn.is_resumed));
        if let Some(lease) = self.pipeline.lease.as_mut().filter(|_| txn.piece() != Piece::Complete) {
            lease.large_turn = turn;
        }
        let released = self.pipeline.batch.push(self.now, turn_time, self.pipeline.queue.len());
        let decided = self.pipeline.chain.push(txn, changes, route.lease, drains, self.now);
        let proposal = self.link_proposal(self.pipeline.chain.len() - 1, route, link, is_resumed);
        self.poll();
        Submitted { proposal, released, decided }
    }

    /// Resolves with the outcome of a transaction in the chain, on which this session depends.
    pub fn watch_link(&mut self, session: SessionId, id: TxnId) -> Option<oneshot::Receiver<Decided>> {
        let decided = self.pipeline.chain.watch(id)?;
        if let Some(reservation) = self.pipeline.turn_of(session).and_then(|turn| turn.reservation.as_mut()) {
            *reservation = Reservation::Blocked;
        }
        self.release_batch();
        Some(decided)
    }

    /// Resolves when the chain is published, or has failed. `None` if it is empty.
    pub fn watch_tip(&mut self) -> Option<oneshot::Receiver<Decided>> {
        let tip = self.pipeline.chain.tip(self.replica.last)?;
        self.release_batch();
        self.pipeline.chain.watch(tip)
    }
}

/// Events of the shared lease.
impl Transition<'_> {
    /// The claim under which this session requests a lease for the pipeline; `None` for any other session.
    pub fn pipeline_claim(&self, session: SessionId) -> Option<Option<u64>> {
        let reacquired = self.pipeline.lease.as_ref().filter(|lease| lease.session == session);
        let requested = self.pipeline.request.filter(|_| self.pipeline.next_session == Some(session));
        reacquired.map(|lease| lease.claim).or(requested)
    }

    /// What has become of the shared lease of `term`. Unlike a session's lease, it resumes by itself.
    pub fn shared_lease_state(&self, term: u64) -> LeaseState {
        match self.shared_route() {
            None => LeaseState::Lost,
            Some(route) if route.lease.term > term => LeaseState::Reacquired(route),
            Some(_) if self.cluster.newest_term() > term => LeaseState::Reacquiring,
            Some(_) => LeaseState::Current,
        }
    }

    /// Makes a transaction's proposal of `term` its last. False if it is decided, or has a later proposal.
    pub fn stop_retrying(&mut self, id: TxnId, term: u64) -> bool {
        let is_latest = self.pipeline.chain.term_of(id) == Some(term);
        if let Some(lease) = self.pipeline.lease.as_mut().filter(|_| is_latest) {
            lease.is_resumable = false;
            self.poll();
        }
        is_latest
    }

    /// Records whether other writers wait for this lease, as its lessor has reported with an outcome.
    pub fn record_contention(&mut self, token: u64, is_contended: bool) {
        let is_current = self.shared_route().is_some_and(|route| route.lease.token == token);
        if let Some(lease) = self.pipeline.lease.as_mut().filter(|_| is_current) {
            lease.uncontended_at = lease.uncontended_at.and(Some(self.now)).filter(|_| !is_contended);
            if is_contended {
                self.poll();
            }
        }
    }

    /// Hands out no further turn under this lease.
    pub fn close_shared_lease(&mut self, token: u64) {
        let is_current = self.shared_route().is_some_and(|route| route.lease.token == token);
        if let Some(lease) = self.pipeline.lease.as_mut().filter(|_| is_current) {
            lease.is_closing = true;
        }
    }

    /// Hands out no further turn under the shared lease, and doesn't continue it in a later term.
    pub(crate) fn retire_shared_lease(&mut self) {
        if let Some(lease) = &mut self.pipeline.lease {
            (lease.is_closing, lease.is_resumable) = (true, false);
        }
    }

    /// Revokes the current turn, and returns the lease. The caller polls.
    pub fn end_shared_lease(&mut self) {
        if let Some(lease) = self.pipeline.lease.take() {
            self.writers.processes.remove(&lease.session);
            self.release_admitted(|admitted| admitted.session == lease.session, false);
        }
    }

    /// Starts a shared lease, now that the pipeline's session has been admitted.
    pub(crate) fn open_shared_lease(&mut self) {
        let (Some(session), Some(claim)) = (self.pipeline.next_session.take(), self.pipeline.request.take())
        else {
            return;
        };
        self.pipeline.lease = Some(SharedLease {
            session,
            claim,
            since: self.now,
            turn: None,
            large_turn: None,
            confirming: Vec::new(),
            turns: 0,
            last_submitted: None,
            uncontended_at: Some(self.now),
            is_closing: false,
            is_resumable: true,
            idle_ttl: Duration::ZERO,
            idle_since: None,
        });
    }

    /// Handles the refusal of the pipeline's request: the sessions whose deadline has passed receive the refusal.
    pub(crate) fn refuse_pipeline(&mut self, refusal: Refusal) {
        let now = self.now;
        self.pipeline.request = None;
        self.refuse_queued(&refusal, |queued| queued.deadline <= now);
        self.pipeline.refusal = Some(refusal).filter(|_| !self.pipeline.queue.is_empty());
    }

    /// Moves the lease's head to a commit of the chain.
    pub(crate) fn advance_shared_lease(&mut self, index: u64) {
        let Some(lease) = &mut self.pipeline.lease else { return };
        // The lessor's response to the proposal may arrive after the commit.
        lease.uncontended_at = lease.uncontended_at.and(Some(self.now));
        lease.large_turn = None;
        if let Some(admitted) = self.writers.admitted.as_mut().filter(|it| it.session == lease.session) {
            admitted.route.lease.head = index;
        }
    }

    /// The route of the shared lease, as long as nothing shows that it has ended.
    fn shared_route(&self) -> Option<Route> {
        let lease = self.pipeline.lease.as_ref()?;
        let route = self.writing().filter(|admitted| admitted.session == lease.session)?.route;
        let has_term = lease.is_resumable || self.cluster.applied_term() <= route.lease.term;
        (self.last_commit() <= route.lease.head && has_term).then_some(route)
    }

    /// Continues under the reacquired lease, if it has arrived. Each session checks its claim before it proposes.
    fn resume_shared_lease(&mut self) {
        let Some(session) = self.pipeline.lease.as_ref().map(|lease| lease.session) else { return };
        let LeaseState::Reacquired(route) = self.lease_state(session) else { return };
        let Pipeline { lease: Some(lease), chain, .. } = &mut *self.pipeline else { return };
        lease.is_resumable &= chain.can_retry();
        if !lease.is_resumable {
            return;
        }
        let is_large = lease.large_turn.is_some();
        lease.turn =
            lease.turn.take().or(lease.large_turn.take()).map(|turn| ActiveTurn { is_resumed: true, ..turn });
        if let Some(at) = chain.first_undecided().filter(|_| is_large) {
            self.remove_links(at, &Outcome::Refused(ProposalError::LargeTxnIncomplete.to_string()));
        }
        self.resume(session, route);
        let last_submitted = self.retry_links(route);
        self.pipeline.lease.iter_mut().for_each(|lease| lease.last_submitted = last_submitted);
    }
}

impl Transition<'_> {
    /// Passes the turn on, and returns or requests the lease. True if the lessor has to be polled again.
    pub(crate) fn poll_pipeline(&mut self) -> bool {
        if self.pipeline.is_idle() {
            return false;
        }
        let unwritable = self.write_refusal();
        if let Some(refusal) = &unwritable {
            self.refuse_queued(refusal, |_| true);
        }
        if self.pipeline.lease.is_some() {
            self.resume_shared_lease();
            let route = self.shared_route().filter(|_| unwritable.is_none());
            if !route.is_some_and(|route| self.use_shared_lease(route)) {
                self.end_shared_lease();
                return true;
            }
        }
        if self.pipeline.lease.is_none() {
            self.conclude_links_before(self.cluster.applied_term());
        }
        self.expire_queued();
        self.request_shared_lease()
    }

    /// Releases the delayed proposals, unless another writer is expected to submit its transaction in time.
    pub(crate) fn poll_batch(&mut self) {
        let has_writer = self.pipeline.lease.as_ref().is_some_and(|lease| lease.turn.is_some());
        match self.pipeline.batch.deadline(self.now).filter(|_| has_writer) {
            Some(deadline) => self.poll_at(deadline),
            None => self.release_batch(),
        }
    }

    fn release_batch(&mut self) {
        let members = self.pipeline.batch.take();
        self.actions.extend(members.into_iter().map(WriteAction::ReleaseProposal));
    }

    /// Grants the next turn, if it is due. False if the lease is no longer needed.
    fn use_shared_lease(&mut self, route: Route) -> bool {
        let (now, is_contended) = (self.now, self.is_contended(route));
        let (is_drained, is_blocked) = (self.pipeline.chain.is_empty(), self.is_applier_blocked());
        let Pipeline { lease: Some(lease), queue, chain, .. } = &mut *self.pipeline else { return false };
        if let Some(turn) = &mut lease.turn {
            if turn.reservation == Some(Reservation::Blocked) && is_drained {
                turn.reservation = Some(Reservation::Until(now + RESERVATION_TTL));
            }
            match turn.reservation {
                Some(Reservation::Until(until)) if until <= now => lease.turn = None,
                Some(Reservation::Until(until)) => {
                    self.poll_at(until);
                    return true;
                }
                _ => return true,
            }
        }
        let is_used_up = lease.turns >= MAX_CONTENDED_TURNS || now >= lease.since + MAX_CONTENDED_TIME;
        lease.is_closing |= is_blocked
            || lease.turns > 0 && is_contended && is_used_up
            || queue.front().is_some_and(|next| next.request.claim != lease.claim);
        let is_ready = |next: &mut Queued| is_drained || next.request.overlaps && chain.is_extensible();
        if !lease.is_closing
            && route.lease.term >= self.cluster.newest_term()
            && queue.front_mut().is_some_and(is_ready)
            && let Some(next) = queue.pop_front()
        {
            // The lease timeout applies to each turn. A lessor on another node sees only commits, but without those
            // the lease soon counts as contended.
            if route.lessor == self.node {
                self.lessor.leases.progress(route.lease.token, now);
            }
            self.grant_turn(next);
            return true;
        }
        let is_in_use = chain.first_undecided().is_some() || !lease.confirming.is_empty();
        if is_in_use || lease.is_closing {
            return is_in_use;
        }
        if !is_drained {
            // Publishing may take long, so check again for contention.
            self.poll_at(now + MAX_CONTENDED_TIME);
            return true;
        }
        if is_contended || route.lessor == self.node {
            return false;
        }
        let until = *lease.idle_since.get_or_insert(now) + lease.idle_ttl;
        if until > now {
            self.poll_at(until);
        }
        until > now
    }

    /// Whether other writers may be waiting for the shared lease. A lessor on another node reports that only with
    /// outcomes, so a long time without a report counts as contention.
    fn is_contended(&self, route: Route) -> bool {
        if route.lessor == self.node {
            return self.is_lease_contended();
        }
        let is_decided = self.pipeline.chain.first_undecided().is_none();
        let is_silent = |at| is_decided && self.elapsed(at) > MAX_CONTENDED_TIME;
        self.pipeline.lease.as_ref().is_some_and(|lease| lease.uncontended_at.is_none_or(is_silent))
    }

    /// Since when the app that may write now has had its lease, or its turn under the shared lease.
    pub fn writer_since(&self) -> Option<Instant> {
        match &self.pipeline.lease {
            Some(lease) => lease.turn.as_ref().or(lease.large_turn.as_ref()).map(|turn| turn.since),
            None => self.writing().map(|admitted| admitted.since),
        }
    }

    /// Whether an app keeps this node from publishing, for longer than an ordinary commit does.
    fn is_applier_blocked(&self) -> bool {
        self.replica.blocked_since.is_some_and(|since| self.elapsed(since) > MAX_CONTENDED_TIME)
    }

    fn grant_turn(&mut self, Queued { request, reply, .. }: Queued) {
        let Some(lease) = &mut self.pipeline.lease else { return };
        self.writers.last_ticket += 1;
        let (session, token, until) = (request.session, self.writers.last_ticket, self.now + RESERVATION_TTL);
        let reservation = request.reserves.then_some(Reservation::Until(until));
        lease.turn = Some(ActiveTurn { session, token, since: self.now, reservation, is_resumed: false });
        (lease.turns, lease.idle_ttl, lease.idle_since) =
            (lease.turns.saturating_add(1), request.idle_ttl, None);
        // From now on, liveness probes of the lease inspect this app.
        if let Some(&process) = self.writers.processes.get(&session) {
            self.writers.processes.insert(lease.session, process);
        }
        self.pipeline.refusal = None;
        if request.reserves {
            self.poll_at(until);
        }
        self.send_turn(reply, token, self.pipeline.chain.undecided_pages());
    }

    fn send_turn(&mut self, reply: TurnReply, token: u64, undecided: UndecidedPages) {
        let (chain, last) = (&self.pipeline.chain, self.replica.last);
        let turn = Turn {
            token,
            base: last,
            pages: chain.db_size().unwrap_or(self.replica.pages),
            tip: chain.tip(last),
            is_published: chain.is_empty(),
            header: IndexHeader::empty(),
            undecided,
        };
        self.actions.push(WriteAction::SendTurn(reply, Ok(turn)));
    }

    /// Requests the next lease if the current lease won't serve the waiting sessions soon. True if requested.
    fn request_shared_lease(&mut self) -> bool {
        let is_needed = match &self.pipeline.lease {
            Some(lease) => lease.turn.as_ref().is_some_and(|it| self.elapsed(it.since) >= MAX_CONTENDED_TIME),
            // Otherwise this node would hold a lease that it can't use yet.
            None => self.pipeline.chain.is_empty() && !self.is_applier_blocked(),
        };
        let Pipeline { queue, request, next_session, .. } = &mut *self.pipeline;
        let Some(first) = queue.front().filter(|_| is_needed && request.is_none()) else { return false };
        let deadline = queue.iter().map(|queued| queued.deadline).fold(first.deadline, Instant::min);
        *request = Some(first.request.claim);
        let session = *next_session.get_or_insert_with(|| self.cluster.new_session());
        self.wait_for_lease(session, Recipient::Pipeline, deadline, 0, false);
        true
    }

    /// Refuses the sessions whose deadline has passed. Those that wait for the cluster rather than for another app get a
    /// grace period, as the leader may be changing. If a lease is being requested, its refusal ends their wait sooner.
    fn expire_queued(&mut self) {
        let (now, lease) = (self.now, self.pipeline.lease.as_ref());
        let is_requested = lease.is_none() && self.pipeline.request.is_some();
        let awaits_chain = !self.pipeline.chain.is_empty() && lease.is_none_or(|lease| lease.turn.is_none());
        let is_late = |queued: &Queued| queued.deadline <= now;
        if !self.pipeline.queue.iter().any(is_late) {
            return;
        }
        if (awaits_chain || self.cluster.expects_leader_change()) && !self.is_applier_blocked() {
            self.pipeline
                .queue
                .iter_mut()
                .filter(|queued| is_late(queued))
                .for_each(|queued| queued.deadline = queued.limit);
        }
        let is_expired = |queued: &Queued| if is_requested { queued.limit <= now } else { is_late(queued) };
        if self.pipeline.queue.iter().any(is_expired) {
            let refusal = self.pipeline.refusal.clone().filter(|refusal| refusal.code == RefusalCode::Busy);
            self.refuse_queued(&refusal.unwrap_or_else(|| self.busy_refusal()), is_expired);
        }
    }

    fn refuse_queued(&mut self, refusal: &Refusal, is_refused: impl Fn(&Queued) -> bool) {
        let refused: VecDeque<_>;
        (refused, self.pipeline.queue) = self.pipeline.queue.drain(..).partition(is_refused);
        let refuse = |queued: Queued| WriteAction::SendTurn(queued.reply, Err(refusal.clone()));
        self.actions.extend(refused.into_iter().map(refuse));
    }

    /// Schedules a poll, unless an earlier poll is scheduled; that poll will set the timer again.
    fn poll_at(&mut self, at: Instant) {
        if self.pipeline.timer.is_none_or(|timer| timer <= self.now || at < timer) {
            self.pipeline.timer = Some(at);
            self.actions.push(WriteAction::PollAt(at));
        }
    }
}
