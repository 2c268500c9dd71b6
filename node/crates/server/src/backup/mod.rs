//! Backup, load, import and revert: databases as files and as SQL scripts.

pub mod convert;
pub mod dump;
pub mod import;
pub mod input;
pub mod load;
pub(crate) mod revert;
pub(crate) mod revert_job;
pub mod script;
pub mod stop;
