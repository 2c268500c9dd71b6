//! Runs blocking work on the simulation's single thread.
//!
//! The product's workers block, so each runs on a stack of its own, as a coroutine: a waiting worker yields to the
//! simulation for some virtual time. So what happens depends on nothing but the seed, and no thread ever waits for
//! another. Work of a node that crashes unwinds where it waits.

use crate::runtime::clock;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use quire_node_util::lock::try_lock;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr::NonNull;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

type Work = Box<dyn FnOnce() + Send>;
/// A coroutine yields the time to sleep, and is resumed with whether to continue or to unwind.
type WorkYielder = Yielder<bool, Duration>;

/// The stack size: enough for SQLite and for unoptimized product code.
const STACK_BYTES: usize = 2 << 20;

/// The panic payload that unwinds the work of a crashed node.
struct Crashed;

thread_local! {
    /// The yielder of the running coroutine.
    static YIELDER: Cell<Option<NonNull<WorkYielder>>> = const { Cell::new(None) };
    /// Unused stacks.
    static STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// Whether the caller runs in a simulated blocking thread.
pub(crate) fn is_simulated() -> bool {
    YIELDER.get().is_some()
}

/// Yields to the simulation for this much virtual time.
pub(crate) fn sleep(time: Duration) {
    let yielder = YIELDER.take().expect("work in a simulation");
    // SAFETY: the yielder belongs to the running coroutine, and so outlives this call; nothing else uses it.
    let continues = unsafe { yielder.as_ref() }.suspend(time);
    YIELDER.set(Some(yielder));
    if !continues {
        resume_unwind(Box::new(Crashed));
    }
}

/// Waits for a message.
pub(crate) fn receive<T>(from: &Receiver<T>, time_limit: Duration) -> Result<T, RecvTimeoutError> {
    let began = clock::now();
    loop {
        match from.try_recv() {
            Ok(message) => return Ok(message),
            Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
            Err(TryRecvError::Empty) if clock::since(began) >= time_limit => {
                return Err(RecvTimeoutError::Timeout);
            }
            Err(TryRecvError::Empty) => sleep(Duration::from_millis(1)),
        }
    }
}

/// Releases a lock for `time`, then takes it again.
pub(crate) fn pause<'a, T>(
    lock: &'a Mutex<T>,
    guard: MutexGuard<'a, T>,
    time: Duration,
) -> MutexGuard<'a, T> {
    drop(guard);
    sleep(time);
    lock.lock().unwrap()
}

/// Takes a lock once it is free.
pub(crate) fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    loop {
        match try_lock(of) {
            Some(guard) => return guard,
            None => sleep(Duration::from_millis(1)),
        }
    }
}

/// Waits for what a task sends.
pub(crate) fn next<T>(from: &mut mpsc::Receiver<T>) -> Option<T> {
    loop {
        match from.try_recv() {
            Ok(message) => return Some(message),
            Err(mpsc::error::TryRecvError::Disconnected) => return None,
            Err(mpsc::error::TryRecvError::Empty) => sleep(Duration::from_millis(1)),
        }
    }
}

/// Sends to a task, once the channel has capacity.
pub(crate) fn send<T>(to: &mpsc::Sender<T>, message: T) -> bool {
    loop {
        match to.try_reserve() {
            Ok(permit) => {
                permit.send(message);
                return true;
            }
            Err(mpsc::error::TrySendError::Closed(())) => return false,
            Err(mpsc::error::TrySendError::Full(())) => sleep(Duration::from_millis(1)),
        }
    }
}

/// Runs work to completion. If the future is dropped, the work unwinds where it is blocked. `waits` is called each time
/// that the work blocks or ends, before anything else runs.
pub(crate) async fn drive(work: Work, waits: impl Fn()) {
    let mut running = Running::start(work);
    loop {
        let time = running.resume(true);
        waits();
        let Some(time) = time else { return };
        tokio::time::sleep(time).await;
    }
}

struct Running {
    /// `None` once the work has ended.
    coroutine: Option<Coroutine<bool, Duration, ()>>,
    runtime: Handle,
}

// SAFETY: a `Running` never leaves its thread: a simulation's runtime has only one, and runs and drops all its tasks
// there.
unsafe impl Send for Running {}

impl Running {
    fn start(work: Work) -> Running {
        let stack = STACKS.with_borrow_mut(Vec::pop);
        let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("a stack"));
        let coroutine = Coroutine::with_stack(stack, |yielder: &WorkYielder, begins| {
            YIELDER.set(Some(NonNull::from(yielder)));
            // The panic hook has already recorded a panic (`sim::run`).
            let _ = catch_unwind(AssertUnwindSafe(move || if begins { work() } else { drop(work) }));
            YIELDER.set(None);
        });
        Running { coroutine: Some(coroutine), runtime: Handle::current() }
    }

    /// Resumes the work, or unwinds it. Returns how long it sleeps next; `None` once it has ended.
    fn resume(&mut self, continues: bool) -> Option<Duration> {
        let _inside = self.runtime.enter();
        let mut coroutine = self.coroutine.take()?;
        match coroutine.resume(continues) {
            CoroutineResult::Yield(time) => {
                self.coroutine = Some(coroutine);
                Some(time)
            }
            CoroutineResult::Return(()) => {
                STACKS.with_borrow_mut(|stacks| stacks.push(coroutine.into_stack()));
                None
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        while self.resume(false).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn simulated<T>(test: impl Future<Output = T>) -> T {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(test)
    }

    #[test]
    fn other_workers_run_while_one_sleeps() {
        let steps = Arc::new(Mutex::new(String::new()));
        let work = |name: char, millis: u64| {
            let steps = steps.clone();
            let work = move || {
                for _ in 0..3 {
                    steps.lock().unwrap().push(name);
                    sleep(Duration::from_millis(millis));
                }
            };
            drive(Box::new(work), || ())
        };
        simulated(async { tokio::join!(work('a', 20), work('b', 11)) });
        assert_eq!(*steps.lock().unwrap(), "abbaba");
        assert!(!is_simulated());
    }

    #[test]
    fn work_that_is_given_up_unwinds_where_it_waits() {
        struct Ended(Arc<Mutex<u32>>);
        impl Drop for Ended {
            fn drop(&mut self) {
                *self.0.lock().unwrap() += 1;
            }
        }
        let ended = Arc::new(Mutex::new(0));
        simulated(async {
            let (held, begun) = (Ended(ended.clone()), Ended(ended.clone()));
            let work = move || {
                let _begun = begun;
                sleep(Duration::from_secs(60));
                panic!("the work was not unwound");
            };
            let waits = drive(Box::new(work), || ());
            // This work is never started.
            let idle = drive(Box::new(move || drop(held)), || ());
            let _ = tokio::time::timeout(Duration::from_secs(1), waits).await;
            assert_eq!(*ended.lock().unwrap(), 1);
            drop(idle);
        });
        assert_eq!(*ended.lock().unwrap(), 2);
        assert!(!is_simulated());
    }
}
