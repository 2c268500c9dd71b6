//! Queues the work of a database's worker in log order, and keeps the entries of a fenced database for its repair.

use super::commit::{Commit, Unpublished};
use crate::db::repair::install::{InstallError, Received};
use quire_node_core::heads::HeadAt;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// The maximum size of the entries that are queued while a repair runs, in bytes.
const MAX_HELD_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(crate) enum Work {
    /// Applies a committed transaction.
    Commit(Commit),
    /// Marks as processed the entries up to this index, which change nothing or were discarded (`database/lag.rs`).
    Skipped(u64),
    /// Publishes a verified transaction that no app publishes.
    Publish(Unpublished),
    /// Compares the replica with a head.
    Check(HeadAt),
    /// Records the checksum for the verification at an entry.
    Verify { index: u64, files: bool, scrub: bool },
    /// Repairs the wal-index after a writer has died.
    RepairIndex,
    /// Notifies the receiver when all earlier work is done.
    Signal(oneshot::Sender<()>),
    /// Pauses the worker until the sender of `resume` is dropped.
    Pause {
        /// Notified when the pause begins.
        paused: std::sync::mpsc::SyncSender<()>,
        /// Disconnects when the pause ends.
        resume: std::sync::mpsc::Receiver<()>,
    },
    /// Copies all of the WAL into the database file while nothing is published.
    Checkpoint,
    /// Truncates a WAL file that is much longer than necessary.
    ShrinkWal,
    /// Notifies waiting apps that the database was dropped.
    Drop,
    /// Installs a state received from another node, and replies with the index up to which the database is then
    /// complete.
    Install { received: Received, done: oneshot::Sender<Result<u64, InstallError>> },
}

impl Work {
    pub(super) fn entry(&self) -> Option<u64> {
        match self {
            Work::Commit(commit) => Some(commit.index()),
            Work::Skipped(index) => Some(*index),
            _ => None,
        }
    }

    /// The memory that a queued commit uses, in bytes; 0 for other work.
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Work::Commit(commit) => size_of::<Work>() + commit.bytes(),
            _ => 0,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    work: VecDeque<Work>,
    /// The memory used by the queued entries, in bytes.
    bytes: usize,
    /// During a repair, entries after this index stay queued until the repair ends.
    pub hold: Option<u64>,
}

impl Queue {
    pub(crate) fn is_empty(&self) -> bool {
        self.work.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.work.len()
    }

    /// The memory used by the queued entries, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Work> {
        self.work.iter()
    }

    pub(crate) fn push(&mut self, work: Work) {
        self.bytes += work.held_bytes();
        self.work.push_back(work);
    }

    /// Adds work at the front.
    pub(crate) fn push_first(&mut self, work: Work) {
        self.bytes += work.held_bytes();
        self.work.push_front(work);
    }

    /// Records a discarded entry.
    pub(crate) fn skip(&mut self, index: u64) {
        match self.work.back_mut() {
            Some(Work::Skipped(last)) => *last = index.max(*last),
            _ => self.push(Work::Skipped(index)),
        }
    }

    /// Whether there is work that can be done now.
    pub(crate) fn is_ready(&self, is_fenced: bool) -> bool {
        let hold = self.hold.filter(|_| is_fenced);
        let next = self.work.front().and_then(Work::entry);
        !self.work.is_empty() && hold.zip(next).is_none_or(|(hold, next)| next <= hold)
    }

    /// Removes and returns the next work item, unless it must wait for a repair.
    pub(crate) fn pop(&mut self, is_fenced: bool) -> Option<Work> {
        let work = if self.is_ready(is_fenced) { self.work.pop_front() } else { None }?;
        self.bytes = self.bytes.saturating_sub(work.held_bytes());
        Some(work)
    }

    /// Discards all queued entries, and returns the highest discarded index.
    pub(crate) fn discard_entries(&mut self) -> Option<u64> {
        let last = self.work.iter().filter_map(Work::entry).max();
        self.work.retain(|work| work.entry().is_none());
        self.bytes = 0;
        last
    }

    /// Releases the hold if an entry of this size would take the queue beyond `MAX_HELD_BYTES`. The held entries are
    /// then skipped, and the next repair attempt requests a newer state.
    pub(crate) fn limit_hold(&mut self, index: u64, bytes: usize) {
        if self.hold.is_some_and(|hold| index > hold) && self.bytes + bytes > MAX_HELD_BYTES {
            self.hold = None;
        }
    }
}
