//! Group commit: queues requests, and decides which ones share a transaction.

use super::writer::{Job, WriteError};
use quire_node_util::lock::lock;
use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The maximum number of waiting requests per database.
const MAX_WAITING: usize = 8192;
/// The maximum total size of the waiting requests per database.
const MAX_WAITING_BYTES: usize = 128 << 20;
/// The maximum number of requests in one transaction.
const MAX_BATCH: usize = 512;
/// The maximum total size of the requests in one transaction.
const MAX_BATCH_BYTES: usize = 2 << 20;
/// Bounds on how long the thread waits for one more request from the clients of the last batch.
const MIN_ARRIVAL_TIMEOUT: Duration = Duration::from_micros(100);
const MAX_ARRIVAL_TIMEOUT: Duration = Duration::from_millis(2);
/// The longest total wait for the clients of the last batch.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(10);
/// After this many wasted waits in a row, the backoff stops growing: the thread waits only once every
/// `2.pow(MAX_WASTED_WAITS)` batches.
const MAX_WASTED_WAITS: u32 = 6;
/// How long an idle thread keeps its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests that wait for one database, and the thread that takes them.
#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The waiting requests, each with its size in bytes.
    jobs: VecDeque<(Job, usize)>,
    bytes: usize,
    is_running: bool,
    /// The queue length at which to wake the thread; `None` while the thread is not waiting.
    wake_at: Option<usize>,
    /// The last batch whose clients got their responses.
    last_batch: LastBatch,
    backoff: WaitBackoff,
    /// Whether no more requests will come.
    is_closed: bool,
}

/// A batch whose clients got their responses. They may send their next requests before the thread checks the queue.
#[derive(Clone, Copy, Debug, Default)]
struct LastBatch {
    requests: usize,
    /// The queue's length when the responses were sent.
    already_queued: usize,
}

/// Decides whether the thread waits for the clients of the last batch; backs off exponentially if they don't
/// return.
#[derive(Debug, Default)]
struct WaitBackoff {
    /// Wasted waits in a row, up to [`MAX_WASTED_WAITS`].
    wasted_waits: u32,
    /// The number of upcoming batches after which the thread will not wait.
    skips: u32,
}

impl WaitBackoff {
    fn should_wait(&mut self) -> bool {
        let should_wait = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        should_wait
    }

    /// Records how many clients returned. If fewer than half did, the backoff doubles.
    fn record(&mut self, returned: usize, responded: usize) {
        self.wasted_waits =
            if 2 * returned >= responded { 0 } else { MAX_WASTED_WAITS.min(self.wasted_waits + 1) };
        self.skips = (1 << self.wasted_waits) - 1;
    }
}

impl WriteQueue {
    pub(super) fn waiting(&self) -> usize {
        lock(&self.state).jobs.len()
    }

    /// The number of idle writer threads (0 or 1), or `None` if a request is waiting or running.
    pub(super) fn idle_threads(&self) -> Option<usize> {
        let state = lock(&self.state);
        let is_idle = state.jobs.is_empty() && (state.wake_at.is_some() || !state.is_running);
        is_idle.then_some(usize::from(state.is_running))
    }

    /// Makes the thread exit, as no more requests will come.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.arrived.notify_one();
    }

    /// Queues a request; starts a thread if there is none.
    pub(super) fn push(
        &self,
        job: Job,
        start: impl FnOnce() -> std::io::Result<()>,
    ) -> Result<(), WriteError> {
        let size = job.request.size();
        let mut state = lock(&self.state);
        let is_full = state.jobs.len() >= MAX_WAITING || state.bytes + size > MAX_WAITING_BYTES;
        if is_full && !state.jobs.is_empty() {
            return Err(WriteError::Overloaded("too many requests wait for this database".into()));
        }
        if !state.is_running {
            start().map_err(|why| WriteError::TimedOut(format!("can't start a thread: {why}")))?;
            state.is_running = true;
        }
        state.bytes += size;
        state.jobs.push_back((job, size));
        // Wake the thread only if it is waiting. A busy thread checks the queue by itself, so this saves a system call.
        if state.wake_at.is_some_and(|wake_at| state.jobs.len() >= wake_at) {
            state.wake_at = None;
            drop(state);
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Records the size of a batch, just before its responses are sent.
    pub(super) fn record_responses(&self, requests: usize) {
        let mut state = lock(&self.state);
        state.last_batch = LastBatch { requests, already_queued: state.jobs.len() };
    }

    /// Waits briefly for the clients of the last batch to send their next requests, so that these form one
    /// batch again. Otherwise the clients would split into two alternating batches, with twice as many log
    /// entries. A small batch takes about as long as a full one, so waiting up to the last batch's duration
    /// for the next client pays off.
    fn wait_for_clients(&self, last_duration: Duration) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        let LastBatch { requests, already_queued } = std::mem::take(&mut state.last_batch);
        if requests == 0 || !state.backoff.should_wait() {
            return state;
        }
        let arrival_timeout = last_duration.clamp(MIN_ARRIVAL_TIMEOUT, MAX_ARRIVAL_TIMEOUT);
        let limit = Instant::now() + (2 * last_duration).min(MAX_BATCH_DELAY);
        let expected = (already_queued + requests).min(MAX_BATCH);
        while state.jobs.len() < expected && state.bytes < MAX_BATCH_BYTES {
            if state.is_closed || Instant::now() >= limit {
                break;
            }
            let before = state.jobs.len();
            state.wake_at = Some(expected);
            state =
                self.arrived.wait_timeout(state, arrival_timeout).unwrap_or_else(PoisonError::into_inner).0;
            state.wake_at = None;
            if state.jobs.len() == before {
                break;
            }
        }
        let returned = state.jobs.len().saturating_sub(already_queued);
        state.backoff.record(returned, requests);
        state
    }

    /// The next requests that share a transaction. `None` once the queue is closed, or after
    /// [`IDLE_TIMEOUT`].
    pub(super) fn next_batch(&self, last_duration: Duration) -> Option<Vec<Job>> {
        let mut state = self.wait_for_clients(last_duration);
        while state.jobs.is_empty() {
            if state.is_closed {
                state.is_running = false;
                return None;
            }
            state.wake_at = Some(1);
            let (guard, waited) =
                self.arrived.wait_timeout(state, IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
            state = guard;
            state.wake_at = None;
            if waited.timed_out() && state.jobs.is_empty() {
                state.is_running = false;
                return None;
            }
        }
        let mut bytes = 0;
        let can_share = |(job, size): &&(Job, usize)| {
            bytes += size;
            !job.exclusive && bytes <= MAX_BATCH_BYTES
        };
        let count = state.jobs.iter().take(MAX_BATCH).take_while(can_share).count();
        // A request that can't share a transaction gets its own.
        let batch: Vec<_> = state.jobs.drain(..count.max(1)).collect();
        state.bytes -= batch.iter().map(|(_, size)| size).sum::<usize>();
        Some(batch.into_iter().map(|(job, _)| job).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::request::{Kind, Request, parse_json};
    use std::sync::Arc;
    use tokio::sync::oneshot;

    fn job(sql: &str, exclusive: bool) -> Job {
        let statements = parse_json(serde_json::json!([sql]).to_string().as_bytes()).unwrap();
        Job {
            request: Arc::new(Request { statements, ..Request::empty(Kind::Execute) }),
            requests: 1,
            exclusive,
            deadline: Instant::now() + IDLE_TIMEOUT,
            origin: None,
            cancellation: Default::default(),
            start: Default::default(),
            reply: oneshot::channel().0,
        }
    }

    fn push(queue: &WriteQueue, requests: usize) {
        (0..requests).for_each(|_| queue.push(job("INSERT INTO t VALUES(1)", false), || Ok(())).unwrap());
    }

    fn next(queue: &WriteQueue) -> usize {
        queue.next_batch(MAX_ARRIVAL_TIMEOUT).unwrap().len()
    }

    #[test]
    fn clients_that_have_already_returned_are_not_waited_for() {
        let queue = WriteQueue::default();
        push(&queue, 3);
        assert_eq!(next(&queue), 3);
        push(&queue, 2);
        queue.record_responses(3);
        push(&queue, 3);
        assert_eq!(next(&queue), 5);
        let wasted_waits = || lock(&queue.state).backoff.wasted_waits;
        assert_eq!(wasted_waits(), 0);
        // Two clients of five came back: too few.
        queue.record_responses(5);
        push(&queue, 2);
        assert_eq!((next(&queue), wasted_waits()), (2, 1));
    }

    #[test]
    fn batches_respect_limits_and_exclusive_requests() {
        let queue = WriteQueue::default();
        let large = format!("INSERT INTO t VALUES('{}')", "x".repeat(MAX_BATCH_BYTES));
        push(&queue, MAX_BATCH + 1);
        for (sql, exclusive) in [("VACUUM", true), ("INSERT INTO t VALUES(1)", false), (&large, false)] {
            queue.push(job(sql, exclusive), || Ok(())).unwrap();
        }
        assert_eq!([(); 5].map(|()| next(&queue)), [MAX_BATCH, 1, 1, 1, 1]);
        assert_eq!((queue.waiting(), lock(&queue.state).bytes), (0, 0));
    }

    #[test]
    fn a_request_without_a_thread_fails() {
        let queue = WriteQueue::default();
        let none = queue.push(job("SELECT 1", false), || Err(std::io::Error::other("too many")));
        assert_eq!(none, Err(WriteError::TimedOut("can't start a thread: too many".into())));
        assert_eq!((queue.waiting(), queue.idle_threads()), (0, Some(0)));
    }

    /// Counts how often the thread waits during `batches` batches, if `returned` of 10 clients return.
    fn waits(backoff: &mut WaitBackoff, batches: usize, returned: usize) -> usize {
        let mut waits = 0;
        for _ in 0..batches {
            if backoff.should_wait() {
                waits += 1;
                backoff.record(returned, 10);
            }
        }
        waits
    }

    #[test]
    fn clients_that_do_not_come_back_are_seldom_waited_for() {
        let mut backoff = WaitBackoff::default();
        assert_eq!(waits(&mut backoff, 100, 10), 100);
        assert_eq!(waits(&mut backoff, 100, 5), 100);
        assert!(waits(&mut backoff, 1000, 4) <= 6 + 1000 / 64);
        // Once they return, waiting resumes after the backoff.
        assert!(waits(&mut backoff, 1000, 10) >= 1000 - 64);
    }
}
