//! Counts the work that a clean shutdown waits for.

use std::sync::Arc;

/// The number of transactions or requests in flight.
#[derive(Debug, Default)]
pub struct InFlight(Arc<()>);

/// Counts as in flight until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct InFlightGuard {
    _count: Arc<()>,
}

impl InFlight {
    /// Counts one more.
    pub fn enter(&self) -> InFlightGuard {
        InFlightGuard { _count: self.0.clone() }
    }

    /// Whether all guards were dropped.
    pub fn is_empty(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}
