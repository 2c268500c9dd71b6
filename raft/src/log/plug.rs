//! Delays the leader's I/O while a batch of pipelined proposals is appended, as a block device is *plugged*.
//!
//! Each proposal of such a batch is made once its predecessor is in the log. If the first one were written and sent at
//! once, the others would wait for its sync and then need another, on every node. So the writer and the replication
//! streams get the entries only when the runtime has run out of work that appends more.
//!
//! The plug changes when an entry is written, never the order: every other operation removes it first.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::task::{Context, Poll, Waker};

use openraft::storage::IOFlushed;

use super::writer::Op;
use crate::types::{C, Entry};

/// A batch that keeps growing is released at this length.
const MAX_BATCH_ENTRIES: usize = 64;

/// The sending end of the writer's queue.
pub(crate) struct Plug {
    queue: mpsc::Sender<Op>,
    batch: Mutex<Option<HeldAppends>>,
}

struct HeldAppends {
    entries: Vec<Entry>,
    /// That of the last append. To openraft, a completion covers all earlier appends.
    callback: IOFlushed<C>,
    /// The replication streams that wait for the batch.
    streams: Vec<Waker>,
}

impl Plug {
    pub(crate) fn new(queue: mpsc::Sender<Op>) -> Plug {
        Plug { queue, batch: Mutex::default() }
    }

    fn batch(&self) -> MutexGuard<'_, Option<HeldAppends>> {
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues an operation for the writer, after the appends that are held.
    pub(crate) fn submit(&self, op: Op) -> io::Result<()> {
        let mut batch = self.batch();
        self.unplug(&mut batch);
        self.queue.send(op).map_err(|_| closed())
    }

    /// Holds an append that another one may follow at once.
    pub(crate) fn hold(self: &Arc<Self>, entries: Vec<Entry>, callback: IOFlushed<C>) {
        match &mut *self.batch() {
            Some(batch) => {
                batch.entries.extend(entries);
                batch.callback = callback;
            }
            none => {
                *none = Some(HeldAppends { entries, callback, streams: Vec::new() });
                tokio::spawn(self.clone().unplug_when_idle());
            }
        }
    }

    /// Ready unless a batch is being appended.
    pub(crate) fn poll_unplugged(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut batch = self.batch();
        let Some(batch) = &mut *batch else { return Poll::Ready(()) };
        batch.streams.push(cx.waker().clone());
        Poll::Pending
    }

    async fn unplug_when_idle(self: Arc<Self>) {
        let len = || self.batch().as_ref().map_or(0, |batch| batch.entries.len());
        let mut seen = 0;
        while (seen + 1..MAX_BATCH_ENTRIES).contains(&len()) {
            seen = len();
            // Returns once the other tasks have run, or after the runtime's event interval.
            tokio::task::yield_now().await;
        }
        self.unplug(&mut self.batch());
    }

    fn unplug(&self, batch: &mut Option<HeldAppends>) {
        let Some(HeldAppends { entries, callback, streams }) = batch.take() else { return };
        streams.into_iter().for_each(Waker::wake);
        if let Err(mpsc::SendError(Op::Append(_, callback))) = self.queue.send(Op::Append(entries, callback))
        {
            callback.io_completed(Err(closed()));
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the log is closed")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogPosition;
    use crate::types::log_id;
    use openraft::EntryPayload;
    use std::future::poll_fn;

    fn plug() -> (Arc<Plug>, mpsc::Receiver<Op>) {
        let (queue, ops) = mpsc::channel();
        (Arc::new(Plug::new(queue)), ops)
    }

    fn hold(plug: &Arc<Plug>, index: u64) {
        let log_id = log_id(LogPosition { term: 1, leader: 1, index });
        plug.hold(vec![Entry { log_id, payload: EntryPayload::Blank }], IOFlushed::noop());
    }

    /// The indexes of each queued append; none for another operation.
    fn queued(ops: &mpsc::Receiver<Op>) -> Vec<Vec<u64>> {
        let indexes = |op| match op {
            Op::Append(entries, _) => entries.iter().map(|entry| entry.log_id.index()).collect(),
            _ => Vec::new(),
        };
        ops.try_iter().map(indexes).collect()
    }

    #[tokio::test]
    async fn appends_of_consecutive_tasks_are_written_together_before_streams_continue() {
        let (plug, ops) = plug();
        hold(&plug, 1);
        let successor = plug.clone();
        tokio::spawn(async move { hold(&successor, 2) });
        poll_fn(|cx| plug.poll_unplugged(cx)).await;
        assert_eq!(queued(&ops), [[1, 2]]);
    }

    #[tokio::test]
    async fn another_operation_follows_the_held_appends() {
        let (plug, ops) = plug();
        hold(&plug, 1);
        assert!(queued(&ops).is_empty());
        plug.submit(Op::Base(1, None)).unwrap();
        assert_eq!(queued(&ops), [vec![1], vec![]]);
    }

    #[tokio::test]
    async fn a_batch_that_keeps_growing_is_released() {
        let (plug, ops) = plug();
        for index in 0..2 * MAX_BATCH_ENTRIES as u64 {
            hold(&plug, index);
            tokio::task::yield_now().await;
        }
        assert!(!queued(&ops).is_empty());
    }
}
