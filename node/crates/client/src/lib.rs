//! The commands' client for a node's HTTP API. It prints the node's warnings and its own progress to standard error.
//!
//! | module | what it holds |
//! |---|---|
//! | [`download`], [`dump_body`] | writes a backup to a file or a stream |
//! | [`upload`] | loads a file into a database |
//! | [`removal`] | removes a member |
//! | [`database`] | lists the databases, and chooses the default |
//! | [`failover`] | tries one node after the other |
//! | `client` | [`Client`]: requests to one node, and their errors |
//! | [`query`] | the parameters of a URL |
//! | `token` | the token of a cluster with `local-auth` |
//! | `args` | [`ClientArgs`]: the flags that name a node and a user |
//! | [`local_node`] | finds the node on this machine |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod args;
mod client;
pub mod database;
pub mod download;
pub mod dump_body;
pub mod failover;
pub mod local_node;
pub mod query;
pub mod removal;
mod token;
pub mod upload;

pub use args::ClientArgs;
pub use client::{
    Client, LOAD_TIMEOUT, Response, StatusError, advise_on_conflict, authorization, describe_error,
    error_and_body, error_message, list, members, print, text, token_authorization, unauthorized_message,
    version_of,
};
pub use token::Login;
