//! Harnesses of the fuzz targets (`fuzz/`) that need private items of this crate.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a harness reports by panicking")]

pub mod delta;
pub mod log;
pub mod recovered;
pub mod vote;
pub mod wire;
