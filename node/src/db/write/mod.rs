//! The write path.

pub mod admission;
pub mod lessor;
pub mod liveness;
pub mod pending;
pub mod prefetch;
