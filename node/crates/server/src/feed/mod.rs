//! The change feed: the rows that each transaction has changed, with their values before and after.
//!
//! Each node computes the changes from its own log and stores them in files. So the lines are the same on all
//! nodes, and readers can continue on any node after their last entry. Nothing waits for readers.
//!
//! ```text
//! before = database file + log entries after its durable one, up to the last one that was read
//! after  = before + the next transaction
//! ```
//!
//! A restarted node needs the same data, so it always exists, and checkpoints wait until the feed has read it
//! ([`quire_node_engine::db::storage::feed_watermark`]). But databases have priority: if the feed lacks something or is too slow, it removes
//! its changes of that database, and begins again with the state by then. Readers that request older changes
//! get an error.
//!
//! | module | what it does |
//! |---|---|
//! | `reader` | reads the log |
//! | `producer` | computes the changes of one database's transactions |
//! | `before` | the pages before and after a transaction |
//! | `event`, `values` | a change as JSON |
//! | `records` | the events of a transaction, as they are stored |
//! | `select` | what a reader gets of them |
//! | `store`, `segment` | the files of all databases, and their format |
//! | `tail` | reads them, also as they grow |
//! | `member` | fetches changes that this node lacks from another member |

pub mod event;
pub(crate) mod member;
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
