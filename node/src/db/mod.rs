//! The databases of this node. Each module imports only from the rows below its own.
//!
//! | module | owns |
//! |---|---|
//! | [`registry`] | all databases of the node: which are open, closed, arriving or dropped |
//! | [`database`], [`context`] | one open database: the lock over its parts, and its worker; what all of them share |
//! | [`apply`] | the queue of committed entries, and the state after the last applied one |
//! | [`repair`] | the fence, verifications, and changes by other programs |
//! | [`storage`] | the files and their locks |
//! | [`mod@write`] | who may write, and the outcome of each transaction; a state machine without I/O |
//!
//! | beside them | |
//! |---|---|
//! | [`sql`], [`own_writer`], [`memory`] | the node's own connections, their gate's responses, and their memory for long values |
//! | [`schema`], [`changed`] | what the records of each table mean, and which rows a transaction changes |
//! | [`replace`], [`process`] | puts a copy in the place of another file; reads the state of an app's process |

pub mod apply;
pub mod changed;
pub mod context;
pub mod database;
pub(crate) mod error;
pub mod memory;
pub mod own_writer;
pub mod process;
mod recent;
pub mod registry;
pub mod repair;
pub mod replace;
pub mod schema;
pub mod sql;
pub mod storage;
pub mod write;

pub use error::DbError;
