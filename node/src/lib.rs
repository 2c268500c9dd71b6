//! Quire's node: the daemon that ties SQLite's pages to Raft's log, and its command line.
//!
//! The life of a commit goes on here after [`quire_vfs::capture`]: `gate/session.rs` takes the transaction from the app
//! and proposes it; Raft logs and replicates it; `node/machine.rs` hands it to its database; `db/database/worker.rs`
//! verifies it, and `db/apply/applier.rs` publishes it on the nodes where no app does.
//!
//! Public is only what the program `quire` and the tests use, so that the compiler finds code that nothing uses.

#![allow(unreachable_pub, reason = "in a private module, `pub` is short for `pub(crate)`")]

mod api;
mod archive;
mod backup;
pub mod cli;
mod cluster;
mod config;
mod core;
mod db;
mod dispatch;
mod feed;
mod gate;
#[cfg(test)]
mod golden;
mod maintenance;
mod node;
mod recover;
#[cfg(test)]
mod sim;
mod sql;
mod start;
mod supervisor;
mod transfer;

pub use crate::api::PERMISSIONS;
pub use crate::archive::history::point_in_time::{now, rfc3339};
pub use crate::backup::dump::dump;
pub use crate::config::args::{Cli, ClientArgs};
pub use crate::core::allocator::Allocator;
pub use crate::core::files::beside;
