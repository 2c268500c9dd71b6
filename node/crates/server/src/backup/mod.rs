//! Backup, load, import and revert: databases as files and as SQL scripts.

pub(crate) mod app;
pub mod dump;
pub(crate) mod file_rows;
pub mod import;
pub mod input;
pub mod load;
pub(crate) mod revert;
pub(crate) mod revert_job;
pub(crate) mod row_budget;
pub mod script;

/// The warning for backups of an app's databases that weren't taken at one log index.
pub const MAY_MISMATCH: &str = "an app's rows and files may not match in this backup";
