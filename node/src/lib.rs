//! The `quire` program: its commands and flags. The node that they run is in the crates under `crates/`.
//!
//! Only the items that `main.rs` and the end-to-end tests use are public, so that the compiler can detect dead code.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(unreachable_pub, reason = "in a private module, `pub` is short for `pub(crate)`")]

#[allow(missing_docs, reason = "clap shows the documentation of each flag; the types only group them")]
mod args;
pub mod cli;

pub use args::{Cli, ClientArgs};
pub use quire_node_archive::history::point_in_time::{now, rfc3339};
pub use quire_node_client::Client;
pub use quire_node_server::api::PERMISSIONS;
pub use quire_node_server::backup::dump::dump;
pub use quire_node_util::allocator::Allocator;
pub use quire_node_util::files::beside;
