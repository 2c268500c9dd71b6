//! Reservations: a transaction that is predicted to write blocks other writers before its first read, so that its
//! snapshot is still current when it requests WRITE.

use super::Connection;
use crate::format::wal_index;
use crate::gate::Grant;
use crate::gate::proto::{Refusal, RefusalCode};
use crate::shim::busy_timeout::Attempt;
use crate::shim::caller::Caller;
use crate::shim::write_intent::{Fingerprint, predictor};
use crate::shim::writers::ReservationGuard;
use std::time::{Duration, Instant};

/// How long a transaction waits for a reservation before it reads without one.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the leader is changing. Otherwise all such transactions would read the same state, and all but one fail.
const FAILOVER_RESERVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A node exceeds the requested wait by this much only while it waits for a leader.
const FAILOVER_OVERRUN: Duration = Duration::from_millis(1600);

/// A transaction that is waiting for a reservation before its first read.
pub(super) struct PendingReservation {
    pub(super) fingerprint: Fingerprint,
    /// Whether the transaction reads before it writes. False only for a pipelined statement that writes immediately.
    pub(super) reads_first: bool,
    pub(super) began: Instant,
    /// Whether an attempt has ended during a leader change.
    pub(super) has_met_failover: bool,
    /// The busy handler has given up.
    pub(super) is_cancelled: bool,
    pub(super) reserving: ReservationGuard,
}

impl PendingReservation {
    /// Whether a transaction that reads first tries again. Otherwise it reads without a reservation.
    pub(super) fn is_retried(&mut self, attempt: Attempt, refusal: &Refusal) -> bool {
        let is_failover = attempt.overrun(Instant::now()) >= FAILOVER_OVERRUN;
        self.has_met_failover |= is_failover;
        let timeout = if self.has_met_failover { FAILOVER_RESERVATION_TIMEOUT } else { RESERVATION_TIMEOUT };
        (is_failover || refusal.code == RefusalCode::Busy) && self.began.elapsed() < timeout
    }
}

/// A granted reservation, which briefly blocks other writers.
pub(super) struct Reservation {
    pub(super) grant: Grant,
    _reserving: ReservationGuard,
}

impl Connection {
    /// Called before SQLite takes a read lock. If the transaction is predicted to write, it requests a reservation
    /// before it reads. It waits through its busy handler, as `BEGIN IMMEDIATE` does, but gives up sooner and then
    /// reads without a reservation. If this returns true, the caller must call the busy handler, pass the result to
    /// [`Connection::record_busy_handler_result`], and call this again.
    pub fn poll_reservation(&mut self, caller: &Caller<'_>) -> bool {
        if self.pipelined.is_some() {
            return self.poll_turn(caller);
        }
        if self.writer.is_some() || self.is_read_confirmed || self.read_locks != 0 {
            return false;
        }
        let pending = self.pending.take().or_else(|| {
            self.header_before_reservation = None;
            self.fingerprint = caller.first_read_fingerprint();
            let is_ready = self.reservation.is_some() || self.is_read_only;
            let fingerprint = self
                .fingerprint
                .filter(|fingerprint| !is_ready && predictor().predicts_write(*fingerprint))?;
            let reserving = ReservationGuard::begin(caller.address(), &self.gate.info().name)?;
            self.header_before_reservation = self.region0.map(wal_index::raw_header);
            Some(PendingReservation {
                fingerprint,
                reads_first: true,
                began: Instant::now(),
                has_met_failover: false,
                is_cancelled: false,
                reserving,
            })
        });
        self.pending = pending.and_then(|pending| self.reserve(pending));
        self.pending.is_some()
    }

    /// Tries to get the reservation. Returns the request if it has to keep waiting.
    fn reserve(&mut self, mut pending: PendingReservation) -> Option<PendingReservation> {
        if !pending.is_cancelled
            && let Some(attempt) = self.busy_timeout.begin_attempt(Instant::now())
        {
            match self.gate.reserve(attempt.wait) {
                None => return None,
                Some(Ok(grant)) => {
                    self.busy_timeout.record_grant();
                    self.reservation = Some(Reservation { grant, _reserving: pending.reserving });
                    return None;
                }
                Some(Err(refusal)) if pending.is_retried(attempt, &refusal) => {
                    std::thread::sleep(self.busy_timeout.record_failure(attempt, Instant::now()));
                    return Some(pending);
                }
                Some(Err(_)) => {} // Read without a reservation: reads don't need the node.
            }
        } else if !pending.is_cancelled {
            return Some(pending);
        }
        predictor().record_reservation_timeout(pending.fingerprint);
        None
    }

    /// Records whether the busy handler wants to keep waiting.
    pub fn record_busy_handler_result(&mut self, keep_waiting: bool) {
        if let Some(pending) = &mut self.pending {
            pending.is_cancelled = !keep_waiting;
        }
    }

    /// Releases a reservation that was not used for a write.
    pub(super) fn release_reservation(&mut self) {
        if let Some(Reservation { grant, .. }) = self.reservation.take() {
            self.gate.release(grant, false);
            if let Some(fingerprint) = self.fingerprint {
                predictor().record_unused_reservation(fingerprint);
            }
        }
    }

    /// Updates the predictor after a grant with `token`. A reservation with the same token was used; any other
    /// reservation had expired.
    pub(super) fn record_reservation_use(&self, reserved: Option<Grant>, token: u64) {
        match self.fingerprint.zip(reserved) {
            Some((fingerprint, reserved)) if reserved.token == token => predictor().record_write(fingerprint),
            Some((fingerprint, _)) => predictor().record_expired_reservation(fingerprint),
            None => {}
        }
    }
}
