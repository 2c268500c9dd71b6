//! Harnesses of the fuzz targets (`fuzz/`) that need private items of this crate.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a harness reports by panicking")]

pub mod forward;
pub mod options;
pub mod origin;
pub mod statements;
pub mod users;
