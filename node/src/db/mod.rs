//! The databases of this node: their files, and for each the one worker that changes them.

pub mod apply;
pub mod changed;
pub mod context;
pub mod database;
pub(crate) mod error;
pub mod memory;
pub mod own_writer;
pub mod process;
pub mod registry;
pub mod repair;
pub mod replace;
pub mod schema;
pub mod sql;
pub mod storage;
pub mod write;

pub use error::DbError;
