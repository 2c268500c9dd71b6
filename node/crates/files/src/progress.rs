//! Shows whether work on a blocking thread advances, and cancels it.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub(super) struct WorkProgress {
    steps: AtomicU64,
    /// The size of the files that the last takeover has found to store, and how much of them was read.
    pub found_bytes: AtomicU64,
    pub read_bytes: AtomicU64,
    /// The work on content that was stored already, in bytes read.
    pub reread_bytes: AtomicU64,
    is_waiting_for_node: AtomicBool,
    is_cancelled: AtomicBool,
}

impl WorkProgress {
    /// Counts a step, unless the work is cancelled.
    pub(super) fn advance(&self) -> io::Result<()> {
        self.steps.fetch_add(1, Relaxed);
        if self.is_cancelled.load(Relaxed) { Err(io::Error::other("cancelled")) } else { Ok(()) }
    }

    /// Runs a request to the node. That counts as progress, as the request has timeouts of its own.
    pub(super) fn wait_for_node<T>(&self, request: impl FnOnce() -> T) -> T {
        self.is_waiting_for_node.store(true, Relaxed);
        let result = request();
        self.is_waiting_for_node.store(false, Relaxed);
        result
    }

    /// Whether the work has advanced since the last call with `seen`.
    pub(super) fn has_advanced(&self, seen: &mut u64) -> bool {
        let steps = self.steps.load(Relaxed);
        std::mem::replace(seen, steps) != steps || self.is_waiting_for_node.load(Relaxed)
    }

    #[cfg(test)]
    pub(super) fn steps(&self) -> u64 {
        self.steps.load(Relaxed)
    }

    pub(super) fn set_cancelled(&self, is_cancelled: bool) {
        self.is_cancelled.store(is_cancelled, Relaxed);
    }
}
