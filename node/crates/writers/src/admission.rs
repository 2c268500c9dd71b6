//! Decides which app on this node may write. Each of an app's connections is a session.
//!
//! ```text
//! app ──acquire──► waits ──request──► lessor, here or on the leader
//!                                        │ lease: token, term, head
//!     admitted ◄── the replica has the head, and no app publishes ◄── received
//! ```
//!
//! The lease orders writers across the cluster. This node admits an app once its replica has everything up to the
//! lease's head, and returns a lease that it can't use.

use super::liveness::AppProcess;
use super::prefetch::{Prefetch, RESERVATION_TTL};
use super::{LeaseState, ProposalError, Transition, WriteAction};
use quire_node_core::lease::{Lease, SessionId, Who};
use quire_vfs::format::PageSize;
use quire_vfs::gate::Grant;
use quire_vfs::gate::lock::HELD;
use quire_vfs::gate::proto::{Refusal, RefusalCode};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::trace;

/// An app that takes longer than this to publish is stalled: other apps of this node return their leases
/// instead of waiting.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);
/// A node whose replica lags by more entries requests no lease, as other writers would wait for it to catch up.
const MAX_REPLICA_LAG: usize = 256;
/// How much longer than requested a session waits for a leader that is far away, silent or changing. An app without a
/// busy timeout must not fail for that, and SQLite calls no busy handler for a transaction that has read. Apps give up
/// on their node soon after (`vfs/src/gate/client.rs`).
pub(crate) const FAILOVER_GRACE_PERIOD: Duration = Duration::from_millis(1900);
/// How much longer a session waits when it has the lease but this node still uses the files, for example for a
/// checkpoint. A sole writer may have no busy timeout, as plain SQLite would never block it.
pub(crate) const ADMISSION_GRACE_PERIOD: Duration = Duration::from_millis(1500);
/// The minimum wait during a leadership transfer, which must not fail a writer without a busy timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(900);

/// The apps of this node that have a database open.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    pub last_ticket: u64,
    /// Sessions that wait to be admitted.
    pub waiters: BTreeMap<SessionId, WaitingSession>,
    pub received: Option<ReceivedLease>,
    pub admitted: Option<Admitted>,
    /// The next lease of a session that writes one transaction after the other.
    pub prefetch: Option<Prefetch>,
    pub processes: BTreeMap<SessionId, AppProcess>,
    /// The processor time of the app that was probed last, in ticks.
    pub probed_ticks: u64,
}

/// A session that waits for its turn.
#[derive(Debug)]
pub(crate) struct WaitingSession {
    /// Identifies the current attempt.
    pub ticket: u64,
    /// The number of earlier failed attempts.
    attempts: u32,
    deadline: Instant,
    /// The end of all grace periods.
    limit: Instant,
    /// Whether a lease request to the leader is in progress. If so, the leader's response ends the wait.
    pub is_requested: bool,
    pub reply: Recipient,
    /// Why the session still waits, unless another writer simply has the lease.
    refusal: Option<Refusal>,
    /// Whether the lease request is deferred because a local app is stalled or the replica lags.
    pub is_parked: bool,
    /// Whether the session reads first. Then it only reserves its turn, without the right to write
    /// (`prefetch`).
    reserves: bool,
}

/// The recipient of a requested lease.
#[derive(Debug)]
pub(crate) enum Recipient {
    Session(oneshot::Sender<Result<Grant, Refusal>>),
    /// The pipelined sessions together.
    Pipeline,
    /// The admitted session, whose lease has ended with its term (`resume`).
    Holder,
}

/// A granted lease that is held back from its waiting session until the replica is ready.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReceivedLease {
    pub session: SessionId,
    pub ticket: u64,
    pub route: Route,
}

/// The app that may write.
#[derive(Debug)]
pub(crate) struct Admitted {
    pub session: SessionId,
    /// The token that the app was given.
    token: u64,
    pub route: Route,
    /// A lease of a later term, which the transaction doesn't use yet.
    pub next: Option<Route>,
    /// Whether the lease has ended while the app's transaction is open.
    pub is_revoked: bool,
    pub since: Instant,
}

impl Admitted {
    /// The last lease that was granted to the session.
    pub(crate) fn newest_route(&self) -> Route {
        self.next.unwrap_or(self.route)
    }

    /// Whether this is `session`, and `token` is the app's or that of a reacquired lease.
    fn is_holder(&self, session: SessionId, token: u64) -> bool {
        self.session == session && [self.token, self.newest_route().lease.token].contains(&token)
    }
}

/// How a transaction, or a part of one, gets to Raft: through the node that granted its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The node that granted the lease.
    pub lessor: u64,
    /// The lease, whose token and term the entry names.
    pub lease: Lease,
}

/// The result of requesting the lease from this node's own lessor.
#[derive(Debug)]
pub enum LocalRequest {
    /// The session waits in this node's queue, or no longer waits.
    Handled,
    /// This node can't grant leases; the refusal gives the reason.
    NotLessor(Refusal),
}

impl Writers {
    pub(crate) fn new(first_ticket: u64) -> Writers {
        Writers { last_ticket: first_ticket, ..Writers::default() }
    }

    /// Whether no app writes or wants to.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiters.is_empty()
            && self.received.is_none()
            && self.admitted.is_none()
            && self.prefetch.is_none()
    }

    /// The waiting session, if `ticket` identifies its current attempt.
    fn waiter(&mut self, session: SessionId, ticket: u64) -> Option<&mut WaitingSession> {
        self.waiters.get_mut(&session).filter(|waiter| waiter.ticket == ticket)
    }

    /// Records that the lease of a local app has ended while its transaction is open.
    pub(crate) fn revoke(&mut self, session: SessionId) {
        if let Some(admitted) = self.admitted.as_mut().filter(|admitted| admitted.session == session) {
            admitted.is_revoked = true;
        }
    }
}

/// Events of this node's sessions.
impl Transition<'_> {
    /// Registers a session that has opened the database.
    pub fn connect(&mut self, session: SessionId, app: AppProcess) {
        self.writers.processes.insert(session, app);
    }

    /// Queues a session that wants to write, and has failed `attempts` times before. The receiver gets the grant
    /// or a refusal. The caller must [`poll`](Self::poll) once the timeout has passed.
    ///
    /// With `reserves`, the session reads first and may write later. The grant blocks other writers for
    /// [`RESERVATION_TTL`]. To write, the session has to acquire the lease in that time.
    pub fn acquire(
        &mut self,
        session: SessionId,
        timeout: Duration,
        attempts: u32,
        reserves: bool,
    ) -> oneshot::Receiver<Result<Grant, Refusal>> {
        let (reply, grant) = oneshot::channel();
        if let Some(refusal) = self.write_refusal() {
            self.actions.push(WriteAction::SendGrant(reply, Err(refusal)));
            return grant;
        }
        let deadline = self.lease_deadline(timeout, self.writers.is_reserved());
        self.wait_for_lease(session, Recipient::Session(reply), deadline, attempts, reserves);
        if let Some(waiter) = self.writers.waiters.get_mut(&session) {
            // The app counts from its own timeout, which the deadline may exceed.
            waiter.limit = self.now + timeout + FAILOVER_GRACE_PERIOD;
        }
        self.poll();
        grant
    }

    /// Checks that a session may send a transaction, or a part of one, now. Returns the route of its entry.
    pub fn route(&self, session: SessionId, token: u64, page_size: PageSize) -> Result<Route, ProposalError> {
        self.check_writable(page_size)?;
        let admitted = self.writers.admitted.as_ref().filter(|it| it.is_holder(session, token));
        let admitted = admitted.ok_or_else(|| self.lease_expired())?;
        let lease = admitted.route.lease;
        if self.cluster.newest_term() > lease.term {
            return Err(ProposalError::LeaderChanged);
        }
        if admitted.is_revoked || self.replica.last != lease.head {
            return Err(self.lease_expired());
        }
        if self.pending.is_some() || self.replica.publisher.is_some() {
            return Err(ProposalError::InProgress);
        }
        Ok(admitted.route)
    }

    /// Releases a session's lease. The caller polls once it has ended the session's publication.
    pub fn release(&mut self, session: SessionId, token: u64, linger: bool) {
        // Only the holder may release a lease, even if another session knows the token.
        let is_holder = |it: &mut Admitted| it.is_holder(session, token);
        self.cancel_prefetch(|prefetch| prefetch.session == session && prefetch.has_token(token));
        self.release_admitted(is_holder, linger);
    }

    /// Withdraws a session's request for a lease or a turn, even if it has just been granted.
    pub fn cancel_request(&mut self, session: SessionId) {
        if !self.is_reacquiring(session) {
            self.writers.waiters.remove(&session);
        }
        self.leave_pipeline(session);
        self.release_admitted(|admitted| admitted.session == session, false);
        self.poll();
    }

    /// Forgets a session whose connection has ended. True if it was admitted, and so may have died within a write.
    /// The caller polls once it has ended the session's publication.
    pub fn disconnect(&mut self, session: SessionId) -> bool {
        self.writers.processes.remove(&session);
        if !self.is_reacquiring(session) {
            self.writers.waiters.remove(&session);
            let gone = Who { node: self.node, session };
            self.lessor.leases.forget(|who| who == gone);
        }
        self.cancel_prefetch(|prefetch| prefetch.session == session);
        self.leave_pipeline(session);
        let was_admitted = self.release_admitted(|admitted| admitted.session == session, false);
        if let Some(pending) = self.pending.as_mut().filter(|pending| pending.session == session) {
            pending.waiter = None;
        }
        was_admitted
    }

    /// Requests the lease for sessions that had to wait for a stalled app or a lagging replica.
    pub fn unpark(&mut self) {
        let parked = self.writers.waiters.iter().filter(|(_, waiter)| waiter.is_parked);
        for session in parked.map(|(session, _)| *session).collect::<Vec<_>>() {
            self.request_lease(session);
        }
    }
}

/// Events of a [`WriteAction::RequestLease`] in progress.
impl Transition<'_> {
    /// Requests the lease from this node, if it leads by now and the session still waits in this attempt.
    pub fn request_locally(&mut self, session: SessionId, ticket: u64) -> LocalRequest {
        let Some(&mut WaitingSession { attempts, deadline, .. }) = self.writers.waiter(session, ticket)
        else {
            return LocalRequest::Handled;
        };
        match self.queue_request(Who { node: self.node, session }, (ticket, attempts), deadline) {
            Err(refusal) if refusal.code == RefusalCode::Busy => {
                self.set_refusal(session, ticket, refusal);
                return LocalRequest::Handled;
            }
            Err(refusal) => return LocalRequest::NotLessor(refusal),
            Ok(None) => {}
            Ok(Some(lease)) => self.take_local_lease(session, ticket, lease),
        }
        self.poll();
        LocalRequest::Handled
    }

    /// Records that a session's request is on its way to the leader.
    pub fn record_request(&mut self, session: SessionId, ticket: u64) {
        if let Some(waiter) = self.writers.waiter(session, ticket) {
            waiter.is_requested = true;
        }
    }

    /// Records why a session hasn't got the lease yet. Once its deadline has passed, it gets this refusal.
    pub fn record_refusal(&mut self, session: SessionId, ticket: u64, refusal: Refusal) {
        let Some(waiter) = self.writers.waiter(session, ticket) else { return };
        (waiter.refusal, waiter.is_requested) = (Some(refusal), false);
        if waiter.deadline <= self.now {
            self.expire_waiter(session);
            self.poll();
        }
    }

    /// Takes the lease that the leader has granted to a session of this node.
    pub fn receive_lease(&mut self, session: SessionId, ticket: u64, lease: Lease, lessor: u64) {
        self.take_lease(ReceivedLease { session, ticket, route: Route { lessor, lease } });
        self.poll();
    }
}

impl Transition<'_> {
    /// The deadline of a wait for the lease. The wait may outlast `timeout` where plain SQLite would not have made the
    /// app wait at all: behind an app that has only read so far (`is_reserved`), and for a new leader.
    pub(crate) fn lease_deadline(&self, timeout: Duration, is_reserved: bool) -> Instant {
        let least = match (self.cluster.expects_leader_change(), is_reserved) {
            (true, _) => TRANSFER_TIMEOUT,
            (false, true) => 10 * RESERVATION_TTL,
            (false, false) => Duration::ZERO,
        };
        self.now + timeout.max(least)
    }

    /// Registers a waiting session, and requests its lease.
    pub(crate) fn wait_for_lease(
        &mut self,
        session: SessionId,
        reply: Recipient,
        deadline: Instant,
        attempts: u32,
        reserves: bool,
    ) {
        let (ticket, is_requested, refusal, is_parked) = (0, false, None, false);
        let limit = deadline + FAILOVER_GRACE_PERIOD;
        let waiter = WaitingSession {
            ticket,
            attempts,
            deadline,
            limit,
            is_requested,
            reply,
            refusal,
            is_parked,
            reserves,
        };
        self.writers.waiters.insert(session, waiter);
        self.request_lease(session);
    }

    /// The database's last commit that this node knows of, even if the replica hasn't applied it yet.
    pub fn last_commit(&self) -> u64 {
        self.replica.head.map_or(0, |at| at.head.last).max(self.replica.last)
    }

    /// Checks that a transaction with this page size can be written on this node.
    pub(crate) fn check_writable(&self, page_size: PageSize) -> Result<(), ProposalError> {
        let expected = self.database.page_size;
        if page_size != expected {
            return Err(ProposalError::WrongPageSize { found: page_size, expected });
        }
        self.write_refusal().map_or(Ok(()), |refusal| Err(ProposalError::Unavailable(refusal)))
    }

    /// Why this database can't be written on this node, if so.
    pub fn write_refusal(&self) -> Option<Refusal> {
        let name = &self.database.name;
        if self.replica.is_dropped {
            return Some(Refusal::new(RefusalCode::NotFound, format!("{name} was dropped; close it")));
        }
        if let Some(why) = self.replica.retired {
            return Some(Refusal::new(RefusalCode::NotFound, format!("{why}; close it, and open it again")));
        }
        let why = self.replica.fenced.as_ref()?;
        Some(Refusal::new(RefusalCode::Fenced, format!("{name} is fenced on this node: {why}")))
    }

    /// When the admitted app was notified of its commit, which ended its lease.
    fn commit_notified_at(&self) -> Option<Instant> {
        let (admitted, (publisher, since)) = (self.writers.admitted.as_ref()?, self.replica.publisher?);
        (admitted.session == publisher).then_some(since)
    }

    /// The app that is writing: it was admitted, and has a valid lease.
    pub(crate) fn writing(&self) -> Option<&Admitted> {
        self.writers.admitted.as_ref().filter(|it| !it.is_revoked && self.commit_notified_at().is_none())
    }

    /// Describes the app that is stalled, if one is, so that other writers shouldn't wait for it. An app that blocks the
    /// replica without having been admitted is in a transaction from before this node's restart.
    fn stalled_app(&self) -> Option<String> {
        let is_slow =
            |since: Option<Instant>| since.is_some_and(|since| self.elapsed(since) > PUBLISH_TIMEOUT);
        match &self.writers.admitted {
            Some(app) => (app.is_revoked || is_slow(self.commit_notified_at()))
                .then(|| self.local_writer(app.session, app.since).to_string()),
            None => is_slow(self.replica.blocked_since).then(|| HELD.into()),
        }
    }

    /// Whether the session with this lease was admitted; `None` if the session doesn't have the lease.
    pub(crate) fn is_admitted(&self, session: SessionId, token: u64) -> Option<bool> {
        let matches = |of: SessionId, route: Route| of == session && route.lease.token == token;
        if self.writing().is_some_and(|admitted| matches(admitted.session, admitted.newest_route())) {
            return Some(true);
        }
        self.writers
            .received
            .is_some_and(|received| matches(received.session, received.route))
            .then_some(false)
    }

    /// Requests the lease on behalf of a waiting session, in a new attempt.
    pub(crate) fn request_lease(&mut self, session: SessionId) {
        let is_reacquiring = self.is_reacquiring(session);
        if !is_reacquiring && self.use_prefetch(session) {
            return;
        }
        let stalled = self.stalled_app();
        let Some(waiter) = self.writers.waiters.get_mut(&session) else { return };
        self.writers.last_ticket += 1;
        waiter.ticket = self.writers.last_ticket;
        waiter.is_parked = !is_reacquiring && (stalled.is_some() || self.replica.queued > MAX_REPLICA_LAG);
        waiter.is_requested = false;
        if waiter.is_parked {
            let cause = match stalled {
                Some(app) => format!("an app on this node has stopped in the middle of a transaction: {app}"),
                None => "this node's replica lags".into(),
            };
            let why = format!("waiting for another writer to finish: {cause}");
            waiter.refusal = Some(Refusal::new(RefusalCode::Busy, why));
            if waiter.reserves {
                self.refuse_waiter(session); // The session can read without a reservation.
            }
            return;
        }
        let (ticket, attempts, deadline) = (waiter.ticket, waiter.attempts, waiter.deadline);
        match self.queue_request(Who { node: self.node, session }, (ticket, attempts), deadline) {
            Ok(None) => {}
            Ok(Some(lease)) => self.take_local_lease(session, ticket, lease),
            Err(refusal) if refusal.code == RefusalCode::Busy => self.set_refusal(session, ticket, refusal),
            Err(_) => self.actions.push(WriteAction::RequestLease { session, ticket, attempts, deadline }),
        }
    }

    fn set_refusal(&mut self, session: SessionId, ticket: u64, refusal: Refusal) {
        if let Some(waiter) = self.writers.waiter(session, ticket) {
            waiter.refusal = Some(refusal);
        }
    }

    /// Takes a lease that this node has granted to one of its own sessions.
    pub(crate) fn take_local_lease(&mut self, session: SessionId, ticket: u64, lease: Lease) {
        self.take_lease(ReceivedLease { session, ticket, route: Route { lessor: self.node, lease } });
    }

    /// Keeps a granted lease until its session can be admitted, or returns it if the session no longer waits.
    pub(crate) fn take_lease(&mut self, received: ReceivedLease) {
        let ReceivedLease { session, ticket, route } = received;
        let admitted = self.writers.admitted.as_ref();
        if admitted.is_some_and(|it| it.session == session && it.newest_route() == route) {
            return; // A duplicate response.
        }
        if self.writers.waiter(session, ticket).is_none() {
            return self.return_lease(route, false);
        }
        if route.lease.term < self.cluster.newest_term() {
            return self.request_lease(session);
        }
        // A new leader that this node didn't respond to in time doesn't know that another session must go first.
        let is_previous =
            |it: &&Admitted| it.session != session && it.newest_route().lease.term < route.lease.term;
        if let Some(holder) = self.writing().filter(is_previous).filter(|_| route.lessor != self.node)
            && self.lease_state(holder.session) != LeaseState::Lost
        {
            self.return_lease(route, false);
            return self.request_lease(session);
        }
        // There is only one lease, so any older lease of a local app has ended.
        self.cancel_prefetch(|prefetch| prefetch.route.is_some());
        if self.commit_notified_at().is_none()
            && !self.is_reacquiring(session)
            && let Some(admitted) = self.writers.admitted.as_mut()
            && !self.pending.as_ref().is_some_and(|it| it.session == admitted.session && it.is_commit())
        {
            admitted.is_revoked = true;
        }
        let previous = self.writers.received.replace(received);
        if let Some(previous) = previous.filter(|previous| previous.session != session) {
            self.request_lease(previous.session);
        }
    }

    /// Returns a lease to the node that granted it.
    pub(crate) fn return_lease(&mut self, Route { lessor, lease }: Route, linger: bool) {
        if lessor == self.node {
            self.lessor.leases.release(lease.token, linger, self.now);
        } else {
            self.actions.push(WriteAction::ReturnLease { lessor, token: lease.token, linger });
        }
    }

    /// Admits the session that has received the lease, if the replica is ready. True if the lease was returned
    /// instead, so that another writer may get their turn.
    pub(crate) fn admit(&mut self) -> bool {
        let Some(received) = self.writers.received else { return false };
        let ReceivedLease { session, ticket, route } = received;
        let is_wanted = self.writers.waiter(session, ticket).is_some();
        let (last, lease) = (self.replica.last, route.lease);
        let is_void = lease.term < self.cluster.newest_term();
        if is_wanted && !is_void && self.is_reacquiring(session) {
            return self.adopt_lease(received);
        }
        if let Some(why) = self.replica.divergence.take() {
            self.report_unpublishable();
            self.fence(why);
        }
        // After a repair, the leader's replica may be ahead of its head. A new lease would have the same head.
        let would_repeat =
            route.lessor == self.node && self.replica.head.is_some_and(|at| at.head.last == lease.head);
        if is_wanted && let Some(refusal) = self.write_refusal() {
            self.writers.received = None;
            if let Some(waiter) = self.writers.waiters.remove(&session) {
                self.refuse(waiter.reply, refusal);
            }
        } else if !is_wanted || is_void || last > lease.head && !would_repeat || self.stalled_app().is_some()
        {
            // The session is gone, the leader has changed, another writer has committed since the grant, or a local app
            // is stalled.
            self.writers.received = None;
            self.return_lease(route, false);
            if is_wanted {
                self.request_lease(session);
            }
            return true;
        } else {
            let is_busy = !self.replica.is_idle || self.pending.is_some() || self.writers.admitted.is_some();
            if is_busy || !self.pipeline.chain.is_empty() || last != lease.head || self.replica.is_unproven {
                return false;
            }
            self.writers.received = None;
            trace!(database = self.database.name, session, token = lease.token, "admitted");
            // A session that ends after this check returns the lease when it disconnects.
            let is_open =
                |it: &WaitingSession| !matches!(&it.reply, Recipient::Session(to) if to.is_closed());
            if let Some(waiter) = self.writers.waiters.remove(&session).filter(is_open) {
                let grant = Grant { token: lease.token, base: last, pages: self.replica.pages };
                match waiter.reply {
                    Recipient::Session(reply) => self.actions.push(WriteAction::SendGrant(reply, Ok(grant))),
                    Recipient::Pipeline => self.open_shared_lease(),
                    Recipient::Holder => {}
                }
                if waiter.reserves {
                    self.reserve(received);
                } else {
                    let (token, since) = (lease.token, self.now);
                    self.writers.admitted =
                        Some(Admitted { session, token, route, next: None, is_revoked: false, since });
                }
                return false;
            }
        }
        self.return_lease(route, false);
        true
    }

    /// Ends the turn of the admitted app, if it `matches`. Parked sessions then request the lease.
    pub(crate) fn release_admitted(
        &mut self,
        matches: impl FnOnce(&mut Admitted) -> bool,
        linger: bool,
    ) -> bool {
        let Some(admitted) = self.writers.admitted.take_if(matches) else { return false };
        let (route, Admitted { session, is_revoked, .. }) = (admitted.newest_route(), admitted);
        if self.replica.publisher.is_some_and(|(publisher, _)| publisher == session) {
            // The app's commit has ended the lease.
        } else if linger && !is_revoked && route.lessor != self.node {
            self.keep_for_retry(session, route);
        } else {
            self.return_lease(route, linger);
        }
        self.unpark();
        true
    }

    /// Refuses the sessions whose deadline has passed. True if there were any.
    pub(crate) fn expire_waiters(&mut self) -> bool {
        // There is no grace period while the replica lags, as writers on other nodes would have to wait.
        let next = self.writers.received.filter(|received| received.route.lease.head == self.replica.last);
        let next = next.map(|received| received.session);
        let is_expired = |(session, waiter): &(&SessionId, &WaitingSession)| {
            let grace_period = match (next == Some(**session), waiter.is_requested) {
                (true, _) => ADMISSION_GRACE_PERIOD,
                (false, true) => FAILOVER_GRACE_PERIOD,
                (false, false) => Duration::ZERO,
            };
            (waiter.deadline + grace_period).min(waiter.limit) <= self.now
        };
        let expired: Vec<_> =
            self.writers.waiters.iter().filter(is_expired).map(|(session, _)| *session).collect();
        for session in &expired {
            self.expire_waiter(*session);
        }
        !expired.is_empty()
    }

    /// Refuses a session whose deadline has passed, unless it may wait for a new leader.
    fn expire_waiter(&mut self, session: SessionId) {
        let has_lease = self.writers.received.is_some_and(|received| received.session == session);
        match self.writers.waiters.get_mut(&session) {
            Some(waiter) if self.now < waiter.limit && !has_lease && self.cluster.expects_leader_change() => {
                waiter.deadline = waiter.limit;
                self.request_lease(session);
            }
            _ => self.refuse_waiter(session),
        }
    }

    fn refuse_waiter(&mut self, session: SessionId) {
        if let Some(WaitingSession { reply, refusal, .. }) = self.writers.waiters.remove(&session) {
            let refusal = refusal.unwrap_or_else(|| self.busy_refusal());
            self.refuse(reply, refusal);
        }
    }

    pub(crate) fn refuse(&mut self, recipient: Recipient, refusal: Refusal) {
        match recipient {
            Recipient::Session(reply) => self.actions.push(WriteAction::SendGrant(reply, Err(refusal))),
            Recipient::Pipeline => self.refuse_pipeline(refusal),
            Recipient::Holder => {} // The next poll requests the lease again.
        }
    }

    /// The ticket of the last attempt.
    #[cfg(any(test, feature = "test-util"))]
    pub fn last_ticket(&self) -> u64 {
        self.writers.last_ticket
    }
}
