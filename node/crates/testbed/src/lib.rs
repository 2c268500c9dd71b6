//! A temporary cluster on this machine, and an app's connection to it, for the demo, the benchmarks and the tests.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod connection;
pub mod local;
