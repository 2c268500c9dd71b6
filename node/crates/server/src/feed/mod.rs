//! The change feed: the rows that each transaction has changed, with their values before and after.
//!
//! Each node computes the changes from its own Raft log and stores them in files. The output is the same on all nodes,
//! so a client can resume on any node after the last entry that it received. A slow client never delays the node.
//!
//! ```text
//! before = database file + log entries after its durable one, up to the last one that was read
//! after  = before + the next transaction
//! ```
//!
//! The node needs the same data to recover after a restart, so the data is always available. Checkpoints wait until the
//! feed has read it ([`quire_node_engine::db::storage::feed_watermark`]). But databases have priority: if a feed misses
//! an entry or falls too far behind, it discards its stored changes and restarts from the current state. Clients that
//! request older changes get an error.
//!
//! | module | what it does |
//! |---|---|
//! | `reader` | reads the Raft log, and passes each entry to its producer |
//! | `producer` | computes the changes of one database's transactions |
//! | `event`, `values` | a change as JSON |
//! | `records` | the events of a transaction, as they are stored |
//! | `select` | filters the stored events for a client |
//! | `store`, `segment` | the files of all databases, and their format |
//! | `tail` | reads the files, and follows them as they grow |
//! | `memory` | the subscribers' share of the memory budget |
//! | `member` | fetches changes that this node lacks from another member |
//! | `error` | the errors of writing and opening a feed |

mod error;
pub mod event;
pub(crate) mod member;
pub(crate) mod memory;
mod producer;
pub(crate) mod reader;
pub(crate) mod records;
pub(crate) mod segment;
pub(crate) mod select;
pub(crate) mod store;
pub(crate) mod tail;
#[cfg(test)]
mod tests;
pub mod values;
