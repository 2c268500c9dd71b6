//! SQL over HTTP where a test needs node processes: leaders that end with requests in flight, lost quorums, earlier
//! versions, signals and memory. The test program `http` has the rest of the API.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod contract;
mod leader;
mod long_values;
mod older_versions;
mod quorum;
mod replica;
mod users;
