//! SQL over HTTP: statements, transactions, bad input, and everything that rqlite's clients and tools expect.
//!
//! Each case creates its own tables. A case that needs one node is a test of its own, against a node in this process
//! ([`server`]). [`three_nodes`] has the cases that need a cluster, and repeats through a follower those whose
//! requests can be forwarded. Tests that kill or pause nodes are in `cluster/http`.
//!
//! This is a program of its own, because `cluster` loads the extension, whose VFS has the same name as the node's.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

/// Defines a test on a single node for each of these cases, which also run on a cluster.
macro_rules! single_node_tests {
    ($($case:ident),+ $(,)?) => {
        mod single_node {
            $(
                #[test]
                fn $case() {
                    super::$case(&crate::Fixture::single());
                }
            )+
        }
    };
}

mod api;
mod bad_input;
mod edge_cases;
mod fixture;
mod foreign_keys;
mod parameters;
mod reported_outcomes;
mod rqlite;
mod server;
mod statements;
mod three_nodes;
mod transactions;

use fixture::{Fixture, WriteLock};
use server::Server;

const ENDLESS: &str = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c)";
