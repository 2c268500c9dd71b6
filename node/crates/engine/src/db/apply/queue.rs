//! Queues the work of a database's worker in log order, and keeps the entries of a fenced database for its repair.

use super::commit::{Commit, Unpublished};
use crate::db::repair::install::{InstallError, Received};
use quire_node_core::heads::HeadAt;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// Bytes of entries that wait for a repair, at most.
const MAX_HELD: usize = 64 << 20;

#[derive(Debug)]
pub(crate) enum Work {
    /// Applies a committed transaction.
    Commit(Commit),
    /// Marks entries up to this one that change nothing, or were discarded (`database/lag.rs`).
    Skipped(u64),
    /// A verified transaction that no app publishes.
    Publish(Unpublished),
    /// Compares the replica with a head.
    Check(HeadAt),
    /// Records the checksum for the verification at an entry.
    Verify { index: u64, files: bool, scrub: bool },
    /// Repairs the wal-index after a writer that has died.
    RepairIndex,
    /// Notifies when all earlier work is done.
    Signal(oneshot::Sender<()>),
    /// Pauses the worker until the other end is dropped.
    Pause {
        /// Notified when the pause begins.
        paused: std::sync::mpsc::SyncSender<()>,
        /// Dropped to end the pause.
        resume: std::sync::mpsc::Receiver<()>,
    },
    /// Copies all of the WAL into the database file while nothing is published.
    Checkpoint,
    /// Notifies waiting apps that the database was dropped.
    Drop,
    /// Installs a state of another node, and replies with the index up to which the database is then complete.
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

    /// Bytes that it keeps in memory while it waits, if it is an entry.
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
    /// Bytes that the entries in it keep in memory.
    bytes: usize,
    /// During a repair: entries after this one wait for it.
    pub hold: Option<u64>,
}

impl Queue {
    pub(crate) fn is_empty(&self) -> bool {
        self.work.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.work.len()
    }

    /// Bytes that the entries in it keep in memory.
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

    /// The next work, if it can be done now.
    pub(crate) fn pop(&mut self, is_fenced: bool) -> Option<Work> {
        let work = if self.is_ready(is_fenced) { self.work.pop_front() } else { None }?;
        self.bytes = self.bytes.saturating_sub(work.held_bytes());
        Some(work)
    }

    /// Discards all entries, and returns the last one.
    pub(crate) fn discard_entries(&mut self) -> Option<u64> {
        let last = self.work.iter().filter_map(Work::entry).max();
        self.work.retain(|work| work.entry().is_none());
        self.bytes = 0;
        last
    }

    /// Prepares for an entry of this many bytes. If too many wait for a repair, they are skipped instead, and
    /// the next attempt at a repair requests a newer state.
    pub(crate) fn limit_hold(&mut self, index: u64, bytes: usize) {
        if self.hold.is_some_and(|hold| index > hold) && self.bytes + bytes > MAX_HELD {
            self.hold = None;
        }
    }
}
