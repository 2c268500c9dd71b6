//! Subscribers share the memory budget of HTTP requests. Each reserves room for a record before it reads that, and
//! keeps the room for its lines until they are sent.
//!
//! A subscriber that finds no room first sends what it has, so those that wait hold nothing, and never deadlock. They
//! wait in the order of their arrival. Large records always queue, and are formatted one at a time: what their values
//! take as JSON is only known afterwards.

use super::values::ValueFormat;
use quire_node_engine::db::memory::budget::{self, Exhausted, Reservation};
use quire_vfs::fault;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

/// A longer record has a large row, as others end after about 1 MiB.
const LARGE_RECORD_BYTES: usize = 4 << 20;
/// Bytes of memory for each byte of a record: the record, its events, and their line.
const BYTES_PER_RECORD_BYTE: usize = 3;
/// The same with `blob_array`, which writes up to three times as much as base64.
pub(super) const MAX_BYTES_PER_RECORD_BYTE: usize = 8;
/// How long a subscriber waits for room. Slow clients lose theirs much sooner.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// How often the first subscriber in the queue checks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

static QUEUE: Semaphore = Semaphore::const_new(1);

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
    pub(crate) async fn reserve(&mut self, length: usize) -> Result<(), Exhausted> {
        let size = length.saturating_mul(self.bytes_per_record_byte);
        if budget::never_fits(size) {
            return Err(Exhausted);
        }
        let waiting = async {
            let turn = QUEUE.acquire().await.ok();
            while self.reservation.resize(size).is_err() {
                sleep(POLL_INTERVAL).await;
            }
            self.turn = turn;
        };
        let limit = if fault::disables_client_timeouts() { Duration::MAX } else { MAX_WAIT };
        timeout(limit, waiting).await.map_err(|_| Exhausted)
    }

    /// Keeps room only for `buffered` bytes of lines, and lets the next subscriber go on.
    pub(crate) fn keep(&mut self, buffered: usize) {
        self.reservation = Reservation::existing(buffered);
        self.turn = None;
    }
}
