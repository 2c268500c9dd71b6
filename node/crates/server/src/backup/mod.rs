//! Backup, load, import and revert: databases as files and as SQL scripts.

pub(crate) mod app;
pub mod convert;
pub mod dump;
pub mod import;
pub(crate) mod indexes;
pub mod input;
pub mod load;
pub(crate) mod revert;
pub(crate) mod revert_job;
pub mod script;
pub mod stop;

/// The warning for backups of an app's databases that weren't taken at one log index.
pub const MAY_MISMATCH: &str = "an app's rows and files may not match in this backup";
