//! Reads a database's history from the archive: point-in-time restore, historical views, diffs and row changes.
//!
//! | module | what it does |
//! |---|---|
//! | `point_in_time` | a log entry or a time, and how users write it |
//! | `locate` | finds the files of the state at a point in time |
//! | `summary`, `last` | which states are restorable; where the last transactions start |
//! | `plan` | which states a restore of all databases takes |
//! | `restore` | writes a state to a file, and verifies it |
//! | `view`, `vfs` | a state that SQLite reads from the archive on demand |
//! | `diff`, `paired` | what differs between two states |
//! | `changes`, `replay`, `overlay`, `spill` | the rows that each transaction changed |

pub mod changes;
pub mod diff;
pub mod last;
pub mod locate;
pub mod overlay;
pub mod paired;
pub mod plan;
pub mod point_in_time;
mod replay;
pub mod restore;
pub mod spill;
pub mod summary;
mod vfs;
pub mod view;
