//! Finds and repairs corruption.

pub mod fence;
pub mod offline;
pub mod on_open;
pub mod rebuild;
pub mod stats;
