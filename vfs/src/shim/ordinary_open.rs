//! Tracks the threads that are opening a path that is not a replicated database.
//!
//! Under `quire run --dir`, the supervisor replicates such a path and serves that connection. It can't if another
//! thread meanwhile finds the new link and tells it not to intercept the database.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

static COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static CURRENT: Cell<Option<OrdinaryOpen>> = const { Cell::new(None) };
}

/// Counts as such an open until it is dropped.
pub(super) struct OrdinaryOpen(());

impl OrdinaryOpen {
    /// Must precede the lookup of the path.
    pub(super) fn begin() -> OrdinaryOpen {
        COUNT.fetch_add(1, SeqCst);
        OrdinaryOpen(())
    }

    /// Keeps it for the `xOpen` that follows on this thread.
    pub(super) fn keep(self) {
        // This fails only in a thread that is exiting.
        let _ = CURRENT.try_with(|current| current.set(Some(self)));
    }

    pub(super) fn take() -> Option<OrdinaryOpen> {
        CURRENT.try_with(Cell::take).ok().flatten()
    }

    pub(super) fn is_any_running() -> bool {
        COUNT.load(SeqCst) > 0
    }
}

impl Drop for OrdinaryOpen {
    fn drop(&mut self) {
        COUNT.fetch_sub(1, SeqCst);
    }
}
