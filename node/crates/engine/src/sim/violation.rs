//! The error type of the simulation's checks.

use std::fmt::Display;

/// A broken invariant, described for the trace. It fails the run.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Violation(String);

impl Violation {
    pub(super) fn new(what: impl Display) -> Violation {
        Violation(what.to_string())
    }
}
