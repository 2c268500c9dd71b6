//! The databases of this node: their files, and for each the one worker that changes them.
//!
//! | to find a database | |
//! |---|---|
//! | [`registry`] | has all databases of the node, and opens and closes them |
//! | [`context`] | what they share |
//! | `creation`, [`dropping`] | create and remove their files |
//! | [`closed`] | what is kept of one that nobody uses |
//!
//! | to write it | |
//! |---|---|
//! | [`database`] | one database: its state, and its queue of work |
//! | [`gate`] | lets the apps of this node write, one after the other |
//! | [`lessor`] | on the leader: decides whose turn it is, on all nodes |
//! | [`alive`] | finds out whether the writer lives that others wait for |
//! | [`pending`] | what an app has sent, until its outcome is known |
//! | [`own_writer`] | keeps what the gate answers to the node's own writers |
//! | [`sql`] | the node's own connections, through the quire VFS |
//!
//! | to apply the log | |
//! |---|---|
//! | [`entry`] | an entry of the log that is one database's |
//! | `queue`, [`worker`] | what is yet to be done, and the thread that does it |
//! | [`publish`] | makes a committed transaction visible, by its app or by the applier |
//! | `merged` | publishes transactions of other nodes that wait together as one |
//! | [`applier`] | writes a transaction into the WAL beside its readers |
//! | [`parts`] | keeps track of the parts of large transactions, and reads them back from the log |
//! | `applied` | the state after the last entry, and how much of it the files have |
//! | [`backlog`], `lag` | bound what waits for workers, and for an app that is stalled |
//!
//! | to keep it | |
//! |---|---|
//! | [`side_file`] | `NAME.db-quire`: durable index, page hashes, publications |
//! | [`checkpoint`], `growth` | copy the WAL into the database file, and keep it short |
//! | `open`, [`recovering`] | make a database of what a crash has left, and get what it still lacks |
//! | `found`, [`stamp`] | decide about changes that were made to a file while no node ran, by what is on record of it |
//! | `touched`, `renewal`, `mending` | find what is done to files that are open, replace them, and mend what keeps a database from being opened |
//! | [`scrub`] | reads pages and compares them with their hashes |
//! | [`head`] | compares the replica with the database's head in the log |
//! | `fence` | keeps everybody from a database that isn't what the log says |
//! | [`repairs`] | counts fences and repairs |
//! | [`incoming`], [`install`] | `NAME.db-incoming`, a state on its way from another node; makes it this node's own |
//! | [`view`], [`export`], [`replace`] | the whole database at one entry; as an ordinary SQLite file; in the place of another one |
//! | [`memory`] | bounds the memory that long values take |
//! | [`schema`], [`changed`] | tell what the records of each table mean, and which rows a transaction changes |
//! | [`fed`] | how far the change feed is, for which checkpoints wait |

pub mod alive;
mod applied;
pub mod applier;
pub mod backlog;
pub mod changed;
pub mod checkpoint;
pub mod closed;
pub mod context;
pub(crate) mod creation;
pub mod database;
pub mod dropping;
pub mod entry;
pub(crate) mod error;
pub mod export;
pub mod fed;
mod fence;
pub(crate) mod found;
pub mod gate;
mod growth;
pub mod head;
pub mod incoming;
pub mod install;
pub(crate) mod lag;
pub mod lessor;
pub mod memory;
mod mending;
mod merged;
mod open;
pub mod own_writer;
pub mod parts;
pub mod pending;
pub mod publish;
mod queue;
pub mod recovering;
pub mod registry;
#[cfg(test)]
mod regressions;
mod renewal;
pub mod repairs;
pub mod replace;
pub mod schema;
pub mod scrub;
pub mod side_file;
pub mod sql;
pub mod stamp;
#[cfg(test)]
mod tests;
mod touched;
pub mod view;
pub mod worker;

pub use error::DbError;
