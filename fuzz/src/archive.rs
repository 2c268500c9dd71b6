//! From node/src/archive.

#[path = "../../node/src/archive/format/journal.rs"]
pub mod journal;
#[path = "../../node/src/archive/format/ltx.rs"]
pub mod ltx;
#[path = "../../node/src/archive/history/point_in_time.rs"]
pub mod point_in_time;

/// The path by which the node's files import it.
pub mod history {
    pub use super::point_in_time;
}
