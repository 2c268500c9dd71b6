//! The services of a Quire node, on top of [`quire_node_engine`], and the code that starts and stops them.
//!
//! Each module imports only from the rows below its own.
//!
//! | module | what it holds |
//! |---|---|
//! | [`recover`] | forms a cluster from a survivor's data directory |
//! | [`start`] | starts and stops a node and all of its tasks |
//! | [`api`] | HTTP: routes, users, TLS, status, and the console's files |
//! | `dispatch` | routes each request from another node to its handler |
//! | [`events`] | what has happened in the cluster, and notifications of it |
//! | [`webhook`] | posts JSON to a user's URL |
//! | [`health`] | the verdict on the cluster's health, the task that evaluates it, and the responses that carry it |
//! | [`backup`] | dumps, loads and imports databases; undo and revert |
//! | [`feed`] | the change feed: the rows that each transaction changes |
//! | [`sql`] | SQL requests: group commit, reads, forwarding to the leader |

pub mod api;
pub mod backup;
mod dispatch;
pub mod events;
pub mod feed;
#[cfg(test)]
mod golden;
pub mod health;
pub mod recover;
#[cfg(test)]
#[path = "../../../../tests/src/skip.rs"]
mod skip;
pub mod sql;
pub mod start;
pub mod webhook;
