//! Group commit for pipelined transactions: delays a proposal while the next writer is about to submit its own, so that
//! they share log syncs, packets and wake-ups. Each stays a log entry of its own.
//!
//! A transaction is delayed only while another writer has the turn, and only if the last turn was short enough for the
//! next one to end within [`MAX_BATCH_DELAY`]. So a single writer never waits, nor do writers with slow transactions.

use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The longest delay of a proposal.
pub(crate) const MAX_BATCH_DELAY: Duration = Duration::from_millis(2);
/// The most transactions in a batch. With more writers, the next batch is written while this one is replicated.
pub(crate) const MAX_BATCH_LEN: usize = 16;

/// The submitted transactions that may not be proposed yet.
#[derive(Debug, Default)]
pub(crate) struct ProposalBatch {
    members: Vec<oneshot::Sender<()>>,
    /// When the batch is released at the latest. `None` if it must not wait for another transaction.
    deadline: Option<Instant>,
}

impl ProposalBatch {
    /// Adds a transaction whose turn took `turn_time`. The receiver resolves when it may be proposed.
    pub(crate) fn push(&mut self, now: Instant, turn_time: Duration) -> oneshot::Receiver<()> {
        let deadline = if self.members.is_empty() { Some(now + MAX_BATCH_DELAY) } else { self.deadline };
        let (release, released) = oneshot::channel();
        self.members.push(release);
        self.deadline = deadline.filter(|at| now + turn_time < *at && self.members.len() < MAX_BATCH_LEN);
        released
    }

    /// The time until which the batch may wait for another transaction; `None` if that has passed, or it is empty.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.deadline.filter(|at| now < *at)
    }

    /// Empties the batch. Returns the channels that release its transactions, in order.
    pub(crate) fn take(&mut self) -> Vec<oneshot::Sender<()>> {
        self.deadline = None;
        std::mem::take(&mut self.members)
    }
}
