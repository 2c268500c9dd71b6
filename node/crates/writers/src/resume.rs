//! Carries a writer's lease over to the next leader. A lease ends with its term, but the transaction stays valid while
//! its base is the head.
//!
//! ```text
//! Current ──new term──► Reacquiring ──a lease on the same head──► Reacquired ──resume──► Current
//!                            └──another writer came first──► Lost
//! ```
//!
//! The new lease is requested like any other, for the same session. The app keeps its token. A new leader reserves each
//! database for its previous holder, so a request that was begun is always completed, and a lease that is no longer
//! needed is returned: otherwise all writers would wait until that reservation expires.
//!
//! None of this affects safety. An entry names the term of its lease and its base, and the commit rule checks both.

use super::admission::{ReceivedLease, Recipient};
use super::{Route, Transition, WriteAction};
use quire_node_core::lease::{Lease, SessionId};
use std::time::Duration;

/// How long one request for the new lease waits. It also bounds how long a node whose log lags keeps that lease.
const REACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// The lease of an admitted session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// The lease is from the newest term that this node knows.
    Current,
    /// The term has ended, and this node has requested a new lease.
    Reacquiring,
    /// A new lease on the same head has arrived. It is used after [`Transition::resume`].
    Reacquired(Route),
    /// The session can't commit.
    Lost,
}

impl Transition<'_> {
    /// The state of a session's lease.
    pub fn lease_state(&self, session: SessionId) -> LeaseState {
        let Some(admitted) = self.writing().filter(|admitted| admitted.session == session) else {
            return LeaseState::Lost;
        };
        let (Lease { term, head, .. }, newest) = (admitted.route.lease, self.cluster.newest_term());
        if self.last_commit() != head || self.write_refusal().is_some() {
            LeaseState::Lost
        } else if term >= newest {
            LeaseState::Current
        } else {
            let next = admitted.next.filter(|next| next.lease.term >= newest);
            next.map_or(LeaseState::Reacquiring, LeaseState::Reacquired)
        }
    }

    /// Continues a session's transaction under its reacquired lease. False if that is no longer `route`. If this node
    /// has granted the lease, the caller must have checked the app's claim.
    pub fn resume(&mut self, session: SessionId, route: Route) -> bool {
        let is_ready = self.lease_state(session) == LeaseState::Reacquired(route);
        if let Some(admitted) = self.writers.admitted.as_mut().filter(|_| is_ready) {
            (admitted.route, admitted.next) = (route, None);
        }
        is_ready
    }

    /// The session that is reacquiring its lease, and the last lease that it had.
    pub fn previous_holder(&self) -> Option<(SessionId, Lease)> {
        let admitted = self.writers.admitted.as_ref()?;
        let (session, lease) = (admitted.session, admitted.newest_route().lease);
        let is_stale = lease.term < self.cluster.newest_term();
        (is_stale && self.lease_state(session) == LeaseState::Reacquiring).then_some((session, lease))
    }

    /// Whether a session's request is that of a previous holder.
    pub fn is_reacquiring(&self, session: SessionId) -> bool {
        self.writers.waiters.get(&session).is_some_and(|waiter| matches!(waiter.reply, Recipient::Holder))
    }

    /// Requests a new lease for the admitted session, if its term has ended.
    pub(crate) fn reacquire(&mut self) {
        let Some((session, _)) = self.previous_holder() else { return };
        if !self.writers.waiters.contains_key(&session) {
            let deadline = self.now + REACQUIRE_TIMEOUT;
            self.wait_for_lease(session, Recipient::Holder, deadline, 0, false);
            self.actions.push(WriteAction::PollAt(deadline));
        }
    }

    /// Hands a received lease to the previous holder, or returns it. False while the log has yet to show which
    /// proposals of earlier terms have committed.
    pub(crate) fn adopt_lease(&mut self, ReceivedLease { session, route, .. }: ReceivedLease) -> bool {
        let is_needed = self.lease_state(session) == LeaseState::Reacquiring;
        if is_needed && self.cluster.applied_term() < route.lease.term {
            return false;
        }
        self.writers.received = None;
        self.writers.waiters.remove(&session);
        match self.writers.admitted.as_mut().filter(|_| is_needed) {
            Some(admitted) if admitted.route.lease.head == route.lease.head => admitted.next = Some(route),
            Some(_) => {
                self.writers.revoke(session);
                self.return_lease(route, false);
            }
            None => self.return_lease(route, false),
        }
        true
    }
}
