//! HTTP tests that need node processes: leader failures with requests in flight, lost quorums, signals and memory.
//! The test binary `http` covers the rest of the API.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod contract;
mod leader;
mod memory;
mod quorum;
mod replica;
mod schema;
mod users;
