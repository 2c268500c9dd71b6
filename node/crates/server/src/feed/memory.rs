//! Subscribers share the memory budget of HTTP requests. Each reserves room for a record before it reads that, and
//! keeps the room for its lines until they are sent.
//!
//! A subscriber that finds no room first sends what it has, so those that wait hold nothing, and never deadlock. They
//! wait in the order of their arrival. Large records always queue, and are formatted one at a time: what their values
//! take as JSON is only known afterwards.

use super::values::ValueFormat;
use quire_node_engine::db::memory::budget::{self, Reservation};
use quire_vfs::fault;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

/// A longer record has a large row, as others end after about 1 MiB.
const LARGE_RECORD_BYTES: usize = 4 << 20;
/// Bytes of memory for each byte of a record: the record, its events, and their line.
const BYTES_PER_RECORD_BYTE: usize = 3;
/// The same with `blob_array`, which writes up to three times as much as base64.
pub(super) const MAX_BYTES_PER_RECORD_BYTE: usize = 8;
/// How long a subscriber waits for room once it has been first in the queue. Slow clients lose theirs much sooner.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// How often the first subscriber in the queue checks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How soon a subscriber queues again after it has let the others pass.
const REQUEUE_INTERVAL: Duration = Duration::from_millis(250);

static QUEUE: Semaphore = Semaphore::const_new(1);

/// The budget has no room to format a record.
#[derive(Debug, thiserror::Error)]
#[error(
    "out of memory: the next change needs {} MiB, more than is left of this node's {} MiB for all requests; \
     try again, or give the node more memory",
    bytes >> 20,
    budget::capacity() >> 20
)]
pub(crate) struct NoRoom {
    bytes: usize,
}

/// One subscriber's part of the budget.
#[derive(Debug)]
pub(crate) struct SubscriberMemory {
    bytes_per_record_byte: usize,
    reservation: Reservation,
    /// Held from the end of a wait until the records are formatted.
    turn: Option<SemaphorePermit<'static>>,
}

impl SubscriberMemory {
    pub(crate) fn new(values: ValueFormat) -> SubscriberMemory {
        let bytes_per_record_byte =
            if values.blob_array { MAX_BYTES_PER_RECORD_BYTE } else { BYTES_PER_RECORD_BYTE };
        SubscriberMemory { bytes_per_record_byte, reservation: Reservation::default(), turn: None }
    }

    /// Reserves room to add a record of `length` bytes to `buffered` bytes of lines, if that needs no wait.
    pub(crate) fn try_reserve(&mut self, length: usize, buffered: usize) -> bool {
        // Twice, as a buffer is copied when it grows.
        let size = length.saturating_mul(self.bytes_per_record_byte).saturating_add(2 * buffered);
        (length <= LARGE_RECORD_BYTES || self.turn.is_some()) && self.reservation.resize(size).is_ok()
    }

    /// Waits until there is room for a record of `length` bytes.
    pub(crate) async fn reserve(&mut self, length: usize) -> Result<(), NoRoom> {
        let bytes = length.saturating_mul(self.bytes_per_record_byte);
        if budget::never_fits(bytes) {
            return Err(NoRoom { bytes });
        }
        let mut turn = QUEUE.acquire().await.ok();
        let since = Instant::now();
        while self.reservation.resize(bytes).is_err() {
            if since.elapsed() >= MAX_WAIT && !fault::disables_client_timeouts() {
                return Err(NoRoom { bytes });
            }
            if budget::is_contended() {
                sleep(POLL_INTERVAL).await;
            } else {
                // No other request is in the way, so room may never come. Smaller records must not wait for this one.
                drop(turn);
                sleep(REQUEUE_INTERVAL).await;
                turn = QUEUE.acquire().await.ok();
            }
        }
        self.turn = turn;
        Ok(())
    }

    /// Keeps room only for `buffered` bytes of lines, and lets the next subscriber go on.
    pub(crate) fn keep(&mut self, buffered: usize) {
        self.reservation = Reservation::existing(buffered);
        self.turn = None;
    }
}
