//! Checks a SQLite file, and copies it into a replicated database in one transaction. A node does that for loads and reverts,
//! and `quire run` for imports.
//!
//! | module | what it does |
//! |---|---|
//! | `copy` | checks the disk's space and the file's pages, converts its page size, and copies it |
//! | [`indexes`], `imposter` | compare the stored order of indexes with this process's collations |
//! | `stop` | ends that work early |
//! | `error` | why it has failed |

mod copy;
mod error;
mod imposter;
pub mod indexes;
mod stop;

pub use copy::{
    Overwrite, SPACE_FACTOR, WRITE_LOCK_TIMEOUT, check_pages, check_space, check_space_to_copy, convert,
    copy, write_failure,
};
pub use error::{LoadError, ScriptError, sqlite, sqlite_or_stopped};
pub use stop::{CancelOnDrop, Cancellation, Stop};
