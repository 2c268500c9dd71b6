//! Group commit for pipelined transactions: delays a proposal while the next writer is about to submit its own, so that
//! they share log syncs, packets and wake-ups. Each stays a log entry of its own.
//!
//! A transaction is delayed only while another writer has the turn, and only if the last turn was short enough for the
//! next one to end within [`MAX_BATCH_DELAY`]. So a single writer never waits, nor do writers with slow transactions.
//!
//! While more writers wait than the batch has members, those members would only join the queue again. Their delay then
//! costs no throughput, so it may reach [`MAX_BACKLOG_DELAY`]. That keeps batches large on a slow or busy processor.

use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The longest delay of a proposal while few writers wait.
pub(crate) const MAX_BATCH_DELAY: Duration = Duration::from_millis(2);
/// The longest delay of a proposal while more writers wait than its batch has members.
pub(crate) const MAX_BACKLOG_DELAY: Duration = Duration::from_millis(5);
/// The most transactions in a batch. With more writers, the next batch is written while this one is replicated.
pub(crate) const MAX_BATCH_LEN: usize = 16;

/// The submitted transactions that may not be proposed yet.
#[derive(Debug, Default)]
pub(crate) struct ProposalBatch {
    members: Vec<oneshot::Sender<()>>,
    /// When the first member was submitted.
    since: Option<Instant>,
    /// When the batch is released at the latest. `None` if it must not wait for another transaction.
    deadline: Option<Instant>,
}

impl ProposalBatch {
    /// Adds a transaction whose turn took `turn_time`, while `waiting` writers want a turn. The receiver resolves when the
    /// transaction may be proposed.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        turn_time: Duration,
        waiting: usize,
    ) -> oneshot::Receiver<()> {
        let (release, released) = oneshot::channel();
        self.members.push(release);
        let delay = if waiting > self.members.len() { MAX_BACKLOG_DELAY } else { MAX_BATCH_DELAY };
        let deadline = *self.since.get_or_insert(now) + delay;
        self.deadline =
            (now + turn_time < deadline && self.members.len() < MAX_BATCH_LEN).then_some(deadline);
        released
    }

    /// The time until which the batch may wait for another transaction; `None` if that has passed, or it is empty.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.deadline.filter(|at| now < *at)
    }

    /// Empties the batch. Returns the channels that release its transactions, in order.
    pub(crate) fn take(&mut self) -> Vec<oneshot::Sender<()>> {
        (self.since, self.deadline) = (None, None);
        std::mem::take(&mut self.members)
    }
}
