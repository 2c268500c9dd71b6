//! Ends blocking work at its deadline, or as soon as its caller is gone.

use quire_node_archive::history::diff::Cancelled;
use rusqlite::{Connection, ErrorCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The number of SQLite VM instructions between checks for cancellation.
const PROGRESS_INTERVAL: i32 = 2000;

/// A flag that is set once the caller stops waiting for a result. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    /// Returns a guard that sets the flag when dropped. The caller holds it while waiting.
    pub fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop(self.clone())
    }

    /// Whether the caller has stopped waiting.
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Relaxed)
    }
}

/// Sets its `Cancellation` when dropped.
#[derive(Debug)]
pub struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Relaxed);
    }
}

/// A deadline and a cancellation flag for blocking work.
#[derive(Clone, Debug)]
pub struct Stop {
    deadline: Instant,
    cancellation: Cancellation,
}

impl Stop {
    /// Creates a `Stop` whose deadline is `time` from now.
    pub fn after(time: Duration) -> Stop {
        Stop { deadline: Instant::now() + time, cancellation: Cancellation::default() }
    }

    /// A guard that the caller holds while it waits; dropping it cancels the work.
    pub fn cancel_on_drop(&self) -> CancelOnDrop {
        self.cancellation.cancel_on_drop()
    }

    /// Why the work must stop, or `None` if it may continue.
    pub fn reason(&self) -> Option<&'static str> {
        if self.cancellation.is_cancelled() {
            return Some("the client is gone");
        }
        (Instant::now() >= self.deadline).then_some("the timeout has expired")
    }

    /// Fails if the work was cancelled or has timed out.
    pub fn check_cancelled(&self) -> Result<(), Cancelled> {
        self.reason().map_or(Ok(()), |why| Err(Cancelled::new(why)))
    }

    /// Installs a progress handler that interrupts the connection's statements on cancellation or timeout.
    pub fn watch(&self, connection: &mut Connection) -> rusqlite::Result<()> {
        let stop = self.clone();
        connection.progress_handler(PROGRESS_INTERVAL, Some(move || stop.reason().is_some()))
    }

    /// The reason for stopping, if `error` means that the statement was interrupted.
    pub fn interrupted(&self, error: &rusqlite::Error) -> Option<&'static str> {
        let interrupted = error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted);
        if interrupted { self.reason() } else { None }
    }
}
