//! Decides the race between a request's first change and its cancellation.

use std::sync::{Arc, OnceLock};

/// Before this point, a request has changed nothing, so it can be refused. After it, the request must run to its end,
/// as its client has to learn the outcome. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct PointOfNoReturn(Arc<OnceLock<Decision>>);

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Passed,
    Cancelled,
}

impl PointOfNoReturn {
    /// Returns whether the request may make changes. If so, it can't be cancelled any more.
    pub(crate) fn pass(&self) -> bool {
        *self.0.get_or_init(|| Decision::Passed) == Decision::Passed
    }

    /// Returns whether the request has changed nothing. If so, it never will.
    pub(crate) fn cancel(&self) -> bool {
        *self.0.get_or_init(|| Decision::Cancelled) == Decision::Cancelled
    }
}
