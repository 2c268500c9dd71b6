//! A thread pool for reads. Waking a thread takes tens of microseconds, as long as a typical read, so a new
//! read normally waits for a busy thread to finish. After [`MAX_QUEUE_DELAY`] it gets another thread, so that
//! slow reads don't delay fast ones.

use quire_node_util::lock::lock;
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// A job that has waited for this long gets another thread. A thread that has run one job for longer than this is not
/// expected to finish soon.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(1);
/// An idle thread ends after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of threads.
const MAX_THREADS: usize = 512;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    jobs: VecDeque<(Instant, Job)>,
    /// Each busy thread's number, and when it began its job.
    working: Vec<(u64, Instant)>,
    idle: usize,
    /// Idle threads that were woken, but haven't taken a job yet.
    woken: usize,
    last_thread_number: u64,
    /// Whether a task is checking for jobs that wait too long.
    is_monitored: bool,
    is_closed: bool,
}

struct Shared {
    state: Mutex<State>,
    wake: Condvar,
    runtime: Handle,
}

/// When the pool is dropped, idle threads exit at once, and the others after their jobs.
pub(super) struct ReaderPool(Arc<Shared>);

impl ReaderPool {
    /// Creates a pool without threads. `runtime` runs the task that monitors the backlog.
    pub(super) fn new(runtime: Handle) -> ReaderPool {
        ReaderPool(Arc::new(Shared { state: Mutex::default(), wake: Condvar::new(), runtime }))
    }

    /// Queues a job. Fails if the system can't start a thread.
    pub(super) fn submit(&self, job: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let now = Instant::now();
        let mut state = lock(&self.0.state);
        state.jobs.push_back((now, Box::new(job)));
        let may_finish_soon =
            state.working.iter().any(|(_, began)| now.saturating_duration_since(*began) < MAX_QUEUE_DELAY);
        if may_finish_soon || state.woken > 0 {
            if !std::mem::replace(&mut state.is_monitored, true) {
                let shared = self.0.clone();
                self.0.runtime.spawn(async move {
                    loop {
                        tokio::time::sleep(MAX_QUEUE_DELAY).await;
                        if !shared.check_backlog() {
                            return;
                        }
                    }
                });
            }
            return Ok(());
        }
        let added = self.0.add_worker(&mut state);
        if added.is_err() && !state.working.is_empty() {
            // A busy thread will take the job later.
            return Ok(());
        }
        if added.is_err() {
            state.jobs.pop_back();
        }
        added
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        lock(&self.0.state).is_closed = true;
        self.0.wake.notify_all();
    }
}

impl Shared {
    /// Wakes a thread, or starts one.
    fn add_worker(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        if state.idle > state.woken {
            state.woken += 1;
            self.wake.notify_one();
            return Ok(());
        }
        if state.working.len() >= MAX_THREADS {
            return Ok(());
        }
        state.last_thread_number += 1;
        let (shared, number) = (self.clone(), state.last_thread_number);
        std::thread::Builder::new().name(super::THREAD.to_owned()).spawn(move || shared.work(number))?;
        // The new thread counts as busy from now on, so that `submit` doesn't start a second thread for this job.
        state.working.push((number, Instant::now()));
        Ok(())
    }

    /// Adds a worker if the oldest job has waited too long. Returns false if the queue is empty.
    fn check_backlog(self: &Arc<Self>) -> bool {
        let mut state = lock(&self.state);
        let Some((since, _)) = state.jobs.front() else {
            state.is_monitored = false;
            return false;
        };
        if since.elapsed() >= MAX_QUEUE_DELAY {
            // If the system can't start a thread, a busy one takes the job later.
            let _ = self.add_worker(&mut state);
        }
        true
    }

    fn work(self: Arc<Self>, number: u64) {
        let _runtime = self.runtime.enter();
        let mut state = lock(&self.state);
        loop {
            if let Some((_, job)) = state.jobs.pop_front() {
                let now = Instant::now();
                match state.working.iter_mut().find(|(other, _)| *other == number) {
                    Some((_, began)) => *began = now,
                    None => state.working.push((number, now)),
                }
                drop(state);
                // After a panic, callers see the job's channels close; the panic hook logs it.
                let _ = catch_unwind(AssertUnwindSafe(job));
                state = lock(&self.state);
                continue;
            }
            state.working.retain(|(other, _)| *other != number);
            state.idle += 1;
            let keeps_waiting = |state: &mut State| state.woken == 0 && !state.is_closed;
            let (after, _) = self
                .wake
                .wait_timeout_while(state, IDLE_TIMEOUT, keeps_waiting)
                .unwrap_or_else(PoisonError::into_inner);
            state = after;
            state.idle -= 1;
            if state.woken == 0 {
                return;
            }
            state.woken -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    /// Short reads queued behind a slow one finish first.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_slow_job_does_not_delay_others() {
        let reader_pool = ReaderPool::new(Handle::current());
        let (release, released) = mpsc::channel::<()>();
        let (done, all) = mpsc::channel();
        let slow = done.clone();
        reader_pool
            .submit(move || {
                let _ = released.recv();
                let _ = slow.send(0);
            })
            .unwrap();
        for n in 1..=100 {
            let done = done.clone();
            reader_pool.submit(move || done.send(n).unwrap()).unwrap();
        }
        drop(done);
        let mut order: Vec<i32> = tokio::task::spawn_blocking(move || {
            let quick: Vec<_> = all.iter().take(100).collect();
            release.send(()).unwrap();
            quick.into_iter().chain(all).collect()
        })
        .await
        .unwrap();
        assert_eq!(order.pop(), Some(0));
        order.sort_unstable();
        assert_eq!(order, (1..=100).collect::<Vec<_>>());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_thread_survives_a_job_that_fails() {
        let reader_pool = ReaderPool::new(Handle::current());
        let (done, wait) = mpsc::channel();
        reader_pool.submit(|| panic!("deliberate panic")).unwrap();
        reader_pool.submit(move || done.send(std::thread::current().id()).unwrap()).unwrap();
        assert!(tokio::task::spawn_blocking(move || wait.recv()).await.unwrap().is_ok());
        let threads = reader_pool.0.clone();
        drop(reader_pool);
        tokio::task::spawn_blocking(move || {
            // Wait until all of the pool's threads have exited.
            while Arc::strong_count(&threads) > 1 {
                std::thread::yield_now();
            }
        })
        .await
        .unwrap();
    }
}
