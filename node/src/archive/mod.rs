//! The archive: every transaction of every database, in an object store or a directory elsewhere.
//!
//! ```text
//! ROOT/quire.json                     whose archive it is, and up to which entry it is complete
//! ROOT/NAME/ltx/LEVEL/MIN-MAX.ltx     pages as of entry MAX that changed since the one before MIN; level 9: all pages
//! ROOT/NAME/journal/MIN-MAX.zst       the same transactions one by one
//! ```
//!
//! The LTX files are compatible with Litestream, so that its `restore` reads the archive, too; transaction
//! ids are indexes of log entries. The journals add what LTX lacks: the state after each single transaction,
//! with its time and the checksum of the whole database. docs/formats/archive.md has the bytes.
//!
//! | module | what it does |
//! |---|---|
//! | `store`, `client`, `listing` | the object store, and the names in it |
//! | `outbox`, `patience`, `unfinished`, `directory` | files on their way there, however long that takes; in a directory |
//! | `download` | files on their way from there |
//! | `ltx`, `journal`, `reader` | the two kinds of files |
//! | `cursor` | follows a database's commits through the log |
//! | `task`, `monitor` | run on every node: choose between uploading and reading, and compare the archive with the log |
//! | `feeder`, `upload` | have the leader upload what is new |
//! | `lineage` | proves that the archive has this cluster's history |
//! | `bootstrap` | starts a new cluster from the archive |
//! | `ending` | has the last node to stop upload what is left |
//! | `chain`, `locate` | which files lead to a state, and which state a moment means |
//! | `summary`, `survey` | what could be restored, and whether what was uploaded is still there |
//! | `compact`, `merge`, `expire` | merge files, and remove what is too old |
//! | `restore` | writes a state to a file, and proves it |
//! | `past`, `vfs` | a state in the archive, which SQLite can read |
//! | `log` | what is read of this node's log beside that |
//! | `pasts` | finds the state that a request means |
//! | `diff`, `paired` | what differs between two states |
//! | `changes`, `replay`, `written`, `images` | the rows that each transaction has changed |
//! | `last` | where the last transactions begin |

pub(crate) mod bootstrap;
pub mod chain;
pub mod changes;
mod client;
mod compact;
pub(crate) mod cursor;
pub mod diff;
mod directory;
mod download;
pub(crate) mod ending;
mod expire;
mod feeder;
pub(crate) mod images;
pub mod journal;
mod last;
mod lineage;
mod listing;
pub mod locate;
pub(crate) mod log;
pub mod ltx;
mod merge;
pub mod moment;
mod monitor;
mod outbox;
pub mod paired;
pub mod past;
pub(crate) mod pasts;
mod patience;
mod reader;
mod replay;
pub mod restore;
pub mod store;
pub mod summary;
mod survey;
pub(crate) mod task;
#[cfg(test)]
mod tests;
mod unfinished;
mod upload;
mod vfs;
pub(crate) mod written;

use std::path::PathBuf;
use tokio::task::JoinError;

/// The archive's own record: its cluster, and its progress.
const HEAD: &str = "quire.json";

/// A request to the archive has failed.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("{url}: {reason}")]
    Url { url: String, reason: String },
    /// The store refuses, or can't be reached.
    #[error("{}", with_causes(.0))]
    Store(object_store::Error),
    #[error("{path} is corrupt: {reason}")]
    Damaged { path: String, reason: String },
    /// The archive doesn't have the requested state.
    #[error("{0}")]
    Missing(String),
    /// It lacks files before the state that was asked for.
    #[error("{0}")]
    Gap(String),
    /// The state isn't completely archived yet.
    #[error("{0}")]
    Late(String),
    #[error(
        "quire.json is missing: if the archive's disk is unmounted, mount it; otherwise a new archive will be started shortly"
    )]
    Gone,
    #[error("quire.json was changed by another writer; reloading it")]
    Changed,
    #[error("the archive has no whole state of {0}")]
    Empty(String),
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: std::io::Error },
    #[error("there is no directory {}: mount its disk, or correct the archive's URL", .0.display())]
    Away(PathBuf),
    /// The archive has another history than the cluster.
    #[error("{0}")]
    History(String),
    /// This node can't read its own database or log.
    #[error("{0}")]
    Node(String),
}

/// The text of a store's error, with causes that it doesn't mention, such as a refused connection.
fn with_causes(error: &object_store::Error) -> String {
    let (mut text, mut cause) = (error.to_string(), std::error::Error::source(error));
    while let Some(error) = cause {
        let said = error.to_string();
        if !text.contains(&said) {
            text = format!("{text}: {said}");
        }
        cause = error.source();
    }
    text
}

impl From<object_store::Error> for ArchiveError {
    fn from(error: object_store::Error) -> ArchiveError {
        ArchiveError::Store(error)
    }
}

impl From<JoinError> for ArchiveError {
    fn from(error: JoinError) -> ArchiveError {
        ArchiveError::Node(error.to_string())
    }
}

impl ArchiveError {
    /// Whether the archive lacks the state for good.
    pub fn is_absent(&self) -> bool {
        matches!(self, ArchiveError::Missing(_) | ArchiveError::Gap(_) | ArchiveError::Empty(_))
    }
}

pub(crate) fn damaged(path: &impl std::fmt::Display, reason: impl Into<String>) -> ArchiveError {
    ArchiveError::Damaged { path: path.to_string(), reason: reason.into() }
}
