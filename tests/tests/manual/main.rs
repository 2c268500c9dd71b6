//! Checks the manual against the product: its commands, its flags, its guides, and the tests that it cites.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod built_in;
mod commands;
mod encryption;
mod getting_started;
mod guarantees;
mod machine;
mod markdown;
mod operations;
mod previous_release;
mod tables;
mod wait_loops;
