//! The library against SQLite itself: the bundled one in this process, and those of the machine in others.
//!
//! One program has all of these tests, so that they are linked once and run side by side. The VFS is registered once
//! for the whole process, and is never unregistered: [`common::set_gate`] gives each database a gate of its own behind
//! it. The loadable extension is only ever loaded into other processes.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod common;
mod extension;
mod golden;
mod interrupted_restart;
mod read_levels;
mod resend;
mod reservations;
#[path = "../../../tests/src/skip.rs"]
mod skip;
mod snapshot_isolation;
mod wal_against_sqlite;
