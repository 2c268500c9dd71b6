//! Ends blocking work at its deadline, or as soon as its caller is gone.

use crate::sql::guard::{CancelOnDrop, Cancellation};
use quire_node_archive::history::diff::{Cancelled, WorkLimit};
use quire_node_engine::db::memory::budget::Reservation;
use rusqlite::{Connection, ErrorCode};
use std::cell::RefCell;
use std::time::{Duration, Instant};

/// The number of SQLite VM instructions between checks for cancellation.
const PROGRESS_INTERVAL: i32 = 2000;

/// What a request does with changed rows.
#[derive(Clone, Copy)]
pub(crate) enum RowUse {
    /// Decodes both states of a row.
    Compare,
    /// Also writes them as JSON.
    Render,
}

impl RowUse {
    /// Bytes of memory for each byte of the largest record.
    fn bytes_per_record_byte(self) -> usize {
        match self {
            RowUse::Compare => 5,
            RowUse::Render => 11,
        }
    }
}

/// Counts a comparison of rows against the memory budget, until this is dropped. `F` checks for cancellation.
pub(crate) struct RowBudget<F> {
    row_use: RowUse,
    check_cancelled: F,
    /// The reservation, with its size.
    reserved: RefCell<(usize, Reservation)>,
}

impl<F: Fn() -> Result<(), Cancelled>> RowBudget<F> {
    pub(crate) fn new(row_use: RowUse, check_cancelled: F) -> RowBudget<F> {
        RowBudget { row_use, check_cancelled, reserved: RefCell::default() }
    }

    /// Keeps the memory reserved, for the results.
    pub(crate) fn into_reservation(self) -> Reservation {
        self.reserved.into_inner().1
    }
}

impl<F: Fn() -> Result<(), Cancelled>> WorkLimit for RowBudget<F> {
    fn check(&self) -> Result<(), Cancelled> {
        (self.check_cancelled)()
    }

    fn admit(&self, bytes: usize) -> Result<(), Cancelled> {
        let (size, reservation) = &mut *self.reserved.borrow_mut();
        *size = bytes.saturating_mul(self.row_use.bytes_per_record_byte()).max(*size);
        reservation.resize(*size).map_err(Cancelled::new)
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
    pub(crate) fn check_cancelled(&self) -> Result<(), Cancelled> {
        self.reason().map_or(Ok(()), |why| Err(Cancelled::new(why)))
    }

    /// Installs a progress handler that interrupts the connection's statements on cancellation or timeout.
    pub(crate) fn watch(&self, connection: &mut Connection) -> rusqlite::Result<()> {
        let stop = self.clone();
        connection.progress_handler(PROGRESS_INTERVAL, Some(move || stop.reason().is_some()))
    }

    /// The reason for stopping, if `error` means that the statement was interrupted.
    pub(crate) fn interrupted(&self, error: &rusqlite::Error) -> Option<&'static str> {
        let interrupted = error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted);
        if interrupted { self.reason() } else { None }
    }
}
