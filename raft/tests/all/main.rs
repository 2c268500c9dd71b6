//! Nodes without databases, in one process: over real QUIC and a real disk.
//!
//! One program has all of these tests, so that they are linked once and run side by side. Nothing that a test looks at
//! may therefore be shared by all nodes of the process. What has to happen is waited for, by [`common::until`] and its
//! like; how long it takes is nowhere asserted.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod auth;
mod cluster;
mod common;
mod members;
mod retention;
mod time_travel;
