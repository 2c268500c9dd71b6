//! Runs SQL for clients without their own SQLite: the part of the HTTP API that isn't about HTTP.
//!
//! | module | what it is |
//! |---|---|
//! | [`request`] | statements and parameters, from JSON or text |
//! | [`params`], [`options`] | the query of a request's URL, and what it says |
//! | [`service`] | what becomes of a request: here, or at the leader; now, or queued |
//! | [`threads`] | the threads that serve connections and requests of other nodes |
//! | [`forward`] | a request on its way to the leader, and its answer |
//! | [`consent`] | what became of a request when there is no answer |
//! | `fresh` | the database of a request, and reads that must not be old |
//! | [`writer`] | group commit: the thread |
//! | `line` | group commit: who waits, and who shares a transaction |
//! | `batch` | group commit: the requests of one transaction |
//! | `autocommit` | what a text without a transaction comes to |
//! | [`reader`] | reads, on connections of their own |
//! | `crew` | the threads of reads |
//! | `quick` | which reads need none |
//! | [`interactive`] | transactions over several requests |
//! | [`queue`] | writes that nobody waits for |
//! | [`run`] | one statement, and its result |
//! | [`results`] | the results of a write, from this node or a remote leader |
//! | [`splitter`] | where a statement of a text ends |
//! | [`guard`] | what a client's SQL may do, and for how long |
//! | `nesting` | transactions that a client's SQL begins and ends |
//! | [`words`] | what can be told of SQL before SQLite sees it |
//! | `keywords` | names that have to be quoted |
//! | [`gates`] | how the connections reach the node's gate |
//! | [`json`], [`time`] | how results are written |
//! | [`stats`] | counters |

mod autocommit;
mod batch;
pub mod consent;
mod crew;
pub(crate) mod ffi;
pub mod forward;
mod fresh;
pub mod gates;
pub mod guard;
pub mod interactive;
pub mod json;
pub(crate) mod keywords;
mod line;
pub(crate) mod nesting;
pub mod options;
pub mod params;
pub mod queue;
mod quick;
pub mod reader;
pub mod request;
pub mod results;
pub mod run;
pub mod service;
pub mod splitter;
pub mod stats;
pub mod threads;
pub mod time;
pub mod words;
pub mod writer;

/// Bytes of results of one request that are kept until its transaction has an outcome.
pub const MAX_RESULT: usize = 32 << 20;
/// Bytes of one request's body.
pub const MAX_BODY: usize = 64 << 20;
/// Threads of this name may panic without ending the node.
pub const THREAD: &str = "quire-http";
