//! Bounds the memory that a proxy's unfinished request heads take together.
//!
//! With `--client-address headers`, a request that finds the budget used up gets a 503. In the other modes it
//! passes, and a drain treats its connection like TLS.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Each connection may buffer this much without the budget, so large heads can't crowd out ordinary ones.
const ALLOWANCE_BYTES: usize = 16 << 10;
/// What all connections may buffer beyond their allowances: over 160 heads of the maximum size.
pub(super) const BUDGET_BYTES: usize = 64 << 20;

/// The bytes that a proxy's connections have reserved.
#[derive(Clone, Default)]
pub(super) struct HeadBudget(Arc<AtomicUsize>);

/// A connection's part of the budget, which returns when this is dropped.
pub(super) struct HeadReservation {
    budget: HeadBudget,
    bytes: usize,
}

impl HeadBudget {
    pub(super) fn empty_reservation(&self) -> HeadReservation {
        HeadReservation { budget: self.clone(), bytes: 0 }
    }

    #[cfg(test)]
    pub(super) fn reserved(&self) -> usize {
        self.0.load(Relaxed)
    }
}

impl HeadReservation {
    /// Reserves room for a buffer of this length. If the budget lacks it, returns false and changes nothing.
    pub(super) fn resize(&mut self, buffered: usize) -> bool {
        let needed = buffered.saturating_sub(ALLOWANCE_BYTES);
        if needed == self.bytes {
            return true;
        }
        let update = |reserved| Some(reserved - self.bytes + needed).filter(|total| *total <= BUDGET_BYTES);
        let fits = self.budget.0.fetch_update(Relaxed, Relaxed, update).is_ok();
        if fits {
            self.bytes = needed;
        }
        fits
    }
}

impl Drop for HeadReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
