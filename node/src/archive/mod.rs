//! The archive: every transaction of every database, in an object store or a directory.
//!
//! ```text
//! ROOT/quire.json                     the manifest: the owning cluster, and the entry up to which it is complete
//! ROOT/NAME/ltx/LEVEL/MIN-MAX.ltx     pages changed by entries MIN to MAX, as of MAX; level 9: a full snapshot
//! ROOT/NAME/journal/MIN-MAX.zst       the same transactions one by one
//! ```
//!
//! The LTX files are compatible with Litestream, so its `restore` can read the archive; transaction ids are log
//! indexes. The journals add what LTX lacks: the state after each transaction, with its time and the database
//! checksum. docs/formats/archive.md specifies the format.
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

/// The manifest's file name.
const MANIFEST: &str = "quire.json";

/// An archive operation failed.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("{url}: {reason}")]
    Url { url: String, reason: String },
    /// The store rejected the request, or is unreachable.
    #[error("{}", with_causes(.0))]
    Store(object_store::Error),
    #[error("{path} is corrupt: {reason}")]
    Corrupt { path: String, reason: String },
    /// The archive doesn't have the requested state.
    #[error("{0}")]
    Missing(String),
    /// Files that precede the requested state are missing.
    #[error("{0}")]
    Gap(String),
    /// The state isn't completely archived yet.
    #[error("{0}")]
    NotYetArchived(String),
    #[error(
        "quire.json is missing: if the archive's disk is unmounted, mount it; otherwise a new archive will be started shortly"
    )]
    ManifestMissing,
    #[error("quire.json was changed by another writer; reloading it")]
    ManifestChanged,
    #[error("the archive has no whole state of {0}")]
    Empty(String),
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: std::io::Error },
    #[error("there is no directory {}: mount its disk, or correct the archive's URL", .0.display())]
    DirectoryMissing(PathBuf),
    /// The archive's history has diverged from the cluster's.
    #[error("{0}")]
    Diverged(String),
    /// A local failure, such as an unreadable database or log, or a timeout.
    #[error("{0}")]
    Node(String),
}

/// Formats a store error with the causes that its own text omits, such as a refused connection.
fn with_causes(error: &object_store::Error) -> String {
    let (mut text, mut cause) = (error.to_string(), std::error::Error::source(error));
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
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
    /// Whether the requested state is permanently missing.
    pub fn is_absent(&self) -> bool {
        matches!(self, ArchiveError::Missing(_) | ArchiveError::Gap(_) | ArchiveError::Empty(_))
    }
}

pub(crate) fn corrupt(path: &impl std::fmt::Display, reason: impl std::fmt::Display) -> ArchiveError {
    ArchiveError::Corrupt { path: path.to_string(), reason: reason.to_string() }
}
