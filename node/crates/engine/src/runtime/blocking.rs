//! Wait primitives for blocking threads. File access blocks, and a worker may wait for another process, so neither runs
//! on the runtime's own threads. Blocking threads wait only through these functions (except for the disk), so that a
//! simulation can advance its clock meanwhile.

use quire_node_util::lock;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;

/// On a simulated thread, returns the result of the simulation's function instead.
macro_rules! simulated {
    ($($instead:tt)*) => {
        #[cfg(test)]
        if crate::sim::threads::is_simulated() {
            return crate::sim::threads::$($instead)*;
        }
    };
}

/// Releases a lock until `changed` is notified or `time` has passed, then takes it again.
pub(crate) fn wait_timeout<'a, T>(
    _lock: &'a Mutex<T>,
    changed: &Condvar,
    guard: MutexGuard<'a, T>,
    time: Duration,
) -> MutexGuard<'a, T> {
    simulated!(pause(_lock, guard, time));
    changed.wait_timeout(guard, time).unwrap_or_else(PoisonError::into_inner).0
}

pub(crate) fn receive<T>(from: &Receiver<T>, timeout: Duration) -> Result<T, RecvTimeoutError> {
    simulated!(receive(from, timeout));
    from.recv_timeout(timeout)
}

pub(crate) fn sleep(time: Duration) {
    simulated!(sleep(time));
    std::thread::sleep(time);
}

/// Takes a lock that another thread may hold for a long time.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    simulated!(lock(mutex));
    lock::lock(mutex)
}

/// Waits for a task's next message; `None` once the channel is closed.
pub(crate) fn next<T>(from: &mut mpsc::Receiver<T>) -> Option<T> {
    simulated!(next(from));
    from.blocking_recv()
}

/// Sends to a task, once the channel has capacity. Returns false if the task has ended.
pub(crate) fn send<T>(to: &mpsc::Sender<T>, message: T) -> bool {
    simulated!(send(to, message));
    to.blocking_send(message).is_ok()
}

/// Waits for the other end to be dropped, however long that takes.
pub(crate) fn await_end(receiver: &Receiver<()>) {
    simulated!(receive(receiver, Duration::MAX).map_or((), drop));
    let _ = receiver.recv();
}
