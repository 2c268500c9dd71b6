//! Requests a lease before the app does. An app on a follower that writes back to back saves a round trip per
//! transaction: its node requests the next lease with the proposal of a transaction, and the leader grants it with the
//! response, unless another writer waits.
//!
//! The node returns the lease when another app here wants to write, or after its [`ttl`]: an unused lease delays a
//! writer on another node no longer than that.
//!
//! An app that reads before it writes can *reserve* its turn: it gets the lease before it reads, so that no other
//! commit makes its snapshot stale. As it may never write, it has no gate lock. Its lease is kept like a prefetched
//! one, for [`RESERVATION_TTL`] at most, even if others want to write. When the app begins to write, the reservation
//! becomes an ordinary lease.
//!
//! An app whose snapshot is stale when its lease arrives has to begin again. Its node keeps that lease like a reserved
//! one, so the retry costs no round trip.

use super::admission::{ReceivedLease, Route, Writers};
use super::{Transition, WriteAction};
use quire_node_core::lease::{Lease, SessionId};
use std::time::{Duration, Instant};

/// How long a prefetched lease is kept. An app that requests the lease within this time after a commit counts as
/// writing back to back.
pub fn ttl(is_leader_far: bool) -> Duration {
    Duration::from_millis(if is_leader_far { 10 } else { 2 })
}

/// How long a turn is reserved for an app that reads first. That covers the time from the first read to the
/// first write if the app only computes. If it takes longer, other apps may write.
pub const RESERVATION_TTL: Duration = Duration::from_millis(50);
/// How long a lease is kept for an app that retries its transaction. SQLite's own busy handler retries in time. If the
/// app takes longer, the lease is returned and the leader keeps the app's position in the queue.
const RETRY_TTL: Duration = Duration::from_millis(10);

/// The next lease of a session.
#[derive(Debug)]
pub(crate) struct Prefetch {
    pub session: SessionId,
    /// The attempt that the prefetch belongs to.
    ticket: u64,
    /// The term of the leader that the lease was requested from.
    term: u64,
    /// When the lease arrived; until then, when it was requested.
    pub since: Instant,
    ttl: Duration,
    /// The lease, once it has arrived.
    pub route: Option<Route>,
    purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The session is expected to write again. Any other local writer has precedence.
    NextTransaction,
    /// The session has its grant, and is reading.
    Reserved,
    /// The session has found its snapshot stale.
    Retry,
}

impl Prefetch {
    pub(crate) fn has_token(&self, token: u64) -> bool {
        self.route.is_some_and(|route| route.lease.token == token)
    }
}

impl Writers {
    /// Whether a local app has its turn reserved.
    pub(crate) fn is_reserved(&self) -> bool {
        self.prefetch.as_ref().is_some_and(|prefetch| prefetch.purpose == Purpose::Reserved)
    }
}

impl Transition<'_> {
    /// Records that a session's next lease is being requested. Returns the ticket of that attempt.
    pub fn begin_prefetch(&mut self, session: SessionId, ttl: Duration) -> u64 {
        let term = self.cluster.applied_term();
        self.cancel_prefetch(|_| true);
        self.writers.last_ticket += 1;
        let (ticket, since, purpose) = (self.writers.last_ticket, self.now, Purpose::NextTransaction);
        self.writers.prefetch = Some(Prefetch { session, ticket, term, since, ttl, route: None, purpose });
        ticket
    }

    /// Handles the leader's response, which may or may not grant the lease.
    pub fn finish_prefetch(&mut self, ticket: u64, lease: Option<Lease>, lessor: u64) {
        let prefetch = self.writers.prefetch.take_if(|prefetch| prefetch.ticket == ticket);
        let waiter = self.writers.waiters.iter().find(|(_, waiter)| waiter.ticket == ticket);
        let waiter = waiter.map(|(session, _)| *session);
        match (lease.map(|lease| Route { lessor, lease }), waiter, prefetch) {
            (Some(route), Some(session), _) => self.take_lease(ReceivedLease { session, ticket, route }),
            (None, Some(session), _) => self.request_lease(session),
            (Some(route), None, Some(prefetch)) if self.writers.waiters.is_empty() => {
                self.keep_prefetch(Prefetch { route: Some(route), since: self.now, ..prefetch });
            }
            (Some(route), None, _) => self.return_lease(route, false),
            (None, None, _) => {}
        }
        self.poll();
    }

    /// Returns a prefetched or reserved lease that is still unused after its time to live.
    pub(crate) fn expire_prefetch(&mut self) {
        let now = self.now;
        self.cancel_prefetch(|prefetch| prefetch.route.is_some() && prefetch.since + prefetch.ttl <= now);
    }

    fn keep_prefetch(&mut self, prefetch: Prefetch) {
        self.actions.push(WriteAction::PollAt(prefetch.since + prefetch.ttl));
        self.writers.prefetch = Some(prefetch);
    }

    /// Reserves the turn of a session that reads first.
    pub(crate) fn reserve(&mut self, ReceivedLease { session, ticket, route }: ReceivedLease) {
        let (term, route, ttl) = (self.cluster.applied_term(), Some(route), RESERVATION_TTL);
        let (since, purpose) = (self.now, Purpose::Reserved);
        self.keep_prefetch(Prefetch { session, ticket, term, since, ttl, route, purpose });
    }

    /// Keeps the lease of a session whose snapshot was stale.
    pub(crate) fn keep_for_retry(&mut self, session: SessionId, route: Route) {
        self.cancel_prefetch(|_| true);
        self.writers.last_ticket += 1;
        let (ticket, term, route) = (self.writers.last_ticket, route.lease.term, Some(route));
        self.keep_prefetch(Prefetch {
            session,
            ticket,
            term,
            since: self.now,
            ttl: RETRY_TTL,
            route,
            purpose: Purpose::Retry,
        });
    }

    /// Serves a waiting session from its prefetch, which has arrived or is on its way. False if there is no prefetch.
    pub(crate) fn use_prefetch(&mut self, session: SessionId) -> bool {
        let term = self.cluster.newest_term();
        let is_usable = |prefetch: &mut Prefetch| prefetch.session == session && prefetch.term == term;
        let Some(prefetch) = self.writers.prefetch.take_if(is_usable) else {
            self.cancel_prefetch(|it| {
                it.route.is_some() && (it.session == session || it.purpose == Purpose::NextTransaction)
            });
            return false;
        };
        let Some(waiter) = self.writers.waiters.get_mut(&session) else { return false };
        (waiter.ticket, waiter.is_requested, waiter.is_parked) = (prefetch.ticket, true, false);
        match prefetch.route {
            Some(route) => self.take_lease(ReceivedLease { session, ticket: prefetch.ticket, route }),
            None => self.writers.prefetch = Some(prefetch),
        }
        true
    }

    /// Gives up a prefetch from the leader of an earlier term, which may never respond.
    pub(crate) fn end_prefetch_before(&mut self, term: u64) {
        if self.writers.prefetch.as_ref().is_some_and(|prefetch| prefetch.term < term) {
            self.abandon_prefetch();
        }
    }

    /// Forgets the prefetch. A session that waits for it requests the lease itself.
    pub(crate) fn abandon_prefetch(&mut self) {
        let Some(Prefetch { session, ticket, .. }) = self.writers.prefetch.take() else { return };
        if self.writers.waiters.get(&session).is_some_and(|waiter| waiter.ticket == ticket) {
            self.request_lease(session);
        }
    }

    /// Returns the prefetched lease if it `matches`. A lease that hasn't arrived yet is returned on arrival.
    pub(crate) fn cancel_prefetch(&mut self, matches: impl Fn(&Prefetch) -> bool) {
        if let Some(Prefetch { route: Some(route), purpose, .. }) =
            self.writers.prefetch.take_if(|it| matches(it))
        {
            self.return_lease(route, purpose == Purpose::Retry);
        }
    }
}
