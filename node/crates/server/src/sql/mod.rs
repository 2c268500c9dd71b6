//! Runs SQL for clients that have no SQLite of their own: the part of the HTTP API that is independent of
//! HTTP.
//!
//! | module | what it is |
//! |---|---|
//! | [`request`] | statements and parameters, from JSON or text |
//! | [`bindings`] | the parameters of a statement, packed |
//! | [`params`], `options` | the query string, and the options in it |
//! | `service` | routes a request: local or to the leader, immediate or queued |
//! | `threads` | the threads that serve connections and requests of other nodes |
//! | `forward` | wire format of forwarded requests and their responses |
//! | `consent` | resolves the outcome of a write whose response is lost |
//! | `point_of_no_return` | until when a request can be cancelled without any effect |
//! | `freshness` | opens a request's database, and enforces the read consistency level |
//! | [`writer`] | group commit: the thread |
//! | `write_queue` | group commit: queues requests and forms batches |
//! | `batch` | group commit: the requests of one transaction |
//! | `autocommit` | the outcome of SQL that runs in autocommit mode |
//! | `reader` | reads, on connections of their own |
//! | `reader_pool` | the thread pool for reads |
//! | `fast_reads` | predicts which reads can run inline |
//! | [`interactive`] | transactions over several requests |
//! | `queue` | queued writes, which are acknowledged before they run |
//! | `run` | one statement, and its result |
//! | `results` | the results of a write, from this node or a remote leader |
//! | [`splitter`] | where a statement of a text ends |
//! | [`guard`] | what a client's SQL may do, and for how long |
//! | `protected` | Quire's own databases, whose rows clients may not change |
//! | `nesting` | transactions that a client's SQL begins and ends |
//! | [`words`] | a tokenizer, for checks before SQLite parses a statement |
//! | `connect` | opens connections through the node's gate |
//! | `extension_tables` | creates an extension's own tables when they are first needed |
//! | [`json`], `time` | how results are written |
//! | `slow_client` | how long a client may keep a request waiting |
//! | `stats` | counters |

mod autocommit;
mod batch;
pub mod bindings;
pub(crate) mod connect;
pub(crate) mod consent;
pub(crate) mod extension_tables;
mod fast_reads;
pub(crate) mod ffi;
pub(crate) mod forward;
mod freshness;
pub mod guard;
pub mod interactive;
pub mod json;
pub(crate) mod nesting;
pub(crate) mod options;
pub mod params;
pub(crate) mod point_of_no_return;
pub(crate) mod protected;
pub(crate) mod queue;
pub(crate) mod reader;
mod reader_pool;
pub mod request;
pub(crate) mod results;
pub(crate) mod run;
pub(crate) mod service;
pub(crate) mod slow_client;
pub mod splitter;
pub(crate) mod stats;
pub(crate) mod threads;
pub(crate) mod time;
pub mod words;
mod write_queue;
pub mod writer;

/// Limit for the results of one request that are buffered until its transaction has an outcome.
pub(crate) const MAX_RESULT_BYTES: usize = 32 << 20;
/// Limit for a request body, in bytes.
pub const MAX_BODY: usize = 64 << 20;
/// With `exact`, the `code` of a statement's error that is SQLite's own, such as a syntax error or a violated constraint.
pub const SQL_ERROR_CODE: &str = "sql";
/// The `code` of a request that may or may not have committed.
const UNKNOWN_OUTCOME_CODE: &str = "unknown";
/// The name of threads that serve requests. A panic in such a thread doesn't terminate the node.
pub const THREAD: &str = "quire-http";
