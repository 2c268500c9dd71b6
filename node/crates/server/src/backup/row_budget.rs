//! Counts comparisons of rows against the memory budget.

use quire_node_archive::history::diff::{Cancelled, WorkLimit};
use quire_node_engine::db::memory::budget::Reservation;
use std::cell::RefCell;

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
