//! Why the log or the archive can't supply what was committed earlier.

use crate::node::confirmed::ConfirmError;
use quire_node_archive::ArchiveError;
use quire_vfs::format::FormatError;

/// An entry can't be read from this node's log.
#[derive(Debug, thiserror::Error)]
#[error("log entry {index}: {fault}")]
pub struct LogEntryError {
    index: u64,
    fault: LogEntryFault,
}

/// What is wrong with the entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogEntryFault {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Malformed(#[from] FormatError),
    #[error("it was purged")]
    Purged,
    #[error("it is not a part of a large transaction")]
    NotAPart,
}

impl LogEntryError {
    pub(crate) fn new(index: u64, fault: impl Into<LogEntryFault>) -> LogEntryError {
        LogEntryError { index, fault: fault.into() }
    }
}

/// A historical state, or the changes between two, can't be read.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The archive has failed, or lacks the state.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The archive with this URL could not be opened in time.
    #[error("{0} is not responding")]
    NotResponding(String),
    /// An entry that isn't archived yet can't be read.
    #[error(transparent)]
    Log(#[from] LogEntryError),
    /// No quorum has confirmed which entry is the newest.
    #[error("{0}; an earlier point in time can be read")]
    Unconfirmed(ConfirmError),
}

impl HistoryError {
    /// Whether the requested state is permanently missing.
    pub fn is_absent(&self) -> bool {
        matches!(self, HistoryError::Archive(error) if error.is_absent())
    }
}
