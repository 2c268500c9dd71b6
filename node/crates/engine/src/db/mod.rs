//! The databases of this node. Each module imports only from the rows below its own.
//!
//! | module | owns |
//! |---|---|
//! | [`registry`] | all databases of the node: which are open, closed, arriving or dropped |
//! | [`database`], [`context`] | one open database: its state lock and its worker; what all databases share |
//! | `apply` | the queue of committed entries, and the state after the last applied one |
//! | [`repair`] | the fence, verifications, and changes by other programs |
//! | [`storage`] | the files and their locks |
//!
//! | helper module | owns |
//! |---|---|
//! | [`sql`], [`own_writer`], [`memory`] | the node's SQL connections, their gate responses, their memory limit |
//! | [`pre_images`] | a database's pages before and after a transaction, for the change feed |

pub(crate) mod apply;
pub mod context;
pub mod database;
pub(crate) mod error;
pub mod memory;
pub mod own_writer;
pub mod pre_images;
mod recent;
pub mod registry;
pub mod repair;
pub mod sql;
pub mod storage;

pub use error::DbError;
