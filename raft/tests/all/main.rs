//! Nodes without databases, in one process: over real QUIC and a real disk.
//!
//! One program has all of these tests, so that they are linked once and run side by side. So a test must not depend on
//! process-wide state. Tests wait for conditions with [`common::until`] and similar helpers, and never assert
//! durations.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod auth;
mod cluster;
mod common;
mod deltas;
mod elections;
mod members;
mod retention;
mod time_travel;
mod versions;
mod witness;
