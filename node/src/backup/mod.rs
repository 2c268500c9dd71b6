//! Databases as files and as SQL scripts, in and out.

pub mod dump;
pub mod import;
pub mod input;
pub mod load;
pub mod revert;
pub mod revert_job;
pub mod script;
pub mod stop;
