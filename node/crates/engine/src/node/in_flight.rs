//! Counts the work that a clean shutdown waits for.

use quire_node_util::lock::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The number of transactions or requests in flight, by the id of their process, if they have one.
#[derive(Clone, Debug, Default)]
pub struct InFlight(Arc<Mutex<BTreeMap<Option<u32>, usize>>>);

/// Counts as in flight until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct InFlightGuard(InFlight, Option<u32>);

impl InFlight {
    /// Counts one more.
    pub fn enter(&self, pid: Option<u32>) -> InFlightGuard {
        *lock(&self.0).entry(pid).or_default() += 1;
        InFlightGuard(self.clone(), pid)
    }

    /// Whether this process has a guard.
    pub(crate) fn contains(&self, pid: u32) -> bool {
        lock(&self.0).contains_key(&Some(pid))
    }

    /// Whether all guards were dropped.
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut counts = lock(&self.0.0);
        if let Some(count) = counts.remove(&self.1).filter(|count| *count > 1) {
            counts.insert(self.1, count - 1);
        }
    }
}
