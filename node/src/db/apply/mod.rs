//! Applies the log.

pub mod applied;
pub mod entry;
pub mod parts;
pub mod queue;
