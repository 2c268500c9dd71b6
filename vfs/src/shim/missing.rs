//! Tracks the threads that are opening a path at which they have found nothing.
//!
//! Under `quire run --dir`, the supervisor makes such a path a database and serves that connection. It can't if another
//! thread meanwhile finds the new link and tells it not to intercept the database.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

static COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static CURRENT: Cell<Option<MissingOpen>> = const { Cell::new(None) };
}

/// Counts as an open of a missing path until it is dropped.
pub(super) struct MissingOpen(());

impl MissingOpen {
    /// Must precede the lookup of the path.
    pub(super) fn begin() -> MissingOpen {
        COUNT.fetch_add(1, SeqCst);
        MissingOpen(())
    }

    /// Keeps it for the `xOpen` that follows on this thread.
    pub(super) fn keep(self) {
        // This fails only in a thread that is exiting.
        let _ = CURRENT.try_with(|current| current.set(Some(self)));
    }

    pub(super) fn take() -> Option<MissingOpen> {
        CURRENT.try_with(Cell::take).ok().flatten()
    }

    pub(super) fn is_any_running() -> bool {
        COUNT.load(SeqCst) > 0
    }
}

impl Drop for MissingOpen {
    fn drop(&mut self) {
        COUNT.fetch_sub(1, SeqCst);
    }
}
