//! Errors of a database's files.

use quire_node_writers::VIOLATED;
use quire_vfs::format::wal_index::IndexError;
use quire_vfs::format::{FormatError, VersionError};
use quire_vfs::holder::HoldError;
use std::io;
use std::path::PathBuf;

/// Why an operation on a database's files failed.
#[derive(Debug, thiserror::Error)]
pub enum DbError {
    /// A file operation failed.
    #[error("{}: {what}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operation, such as "opening it".
        what: &'static str,
        /// The operating system's error.
        error: io::Error,
    },
    /// A reader, a writer or the replay of the log keeps an operation from running now.
    #[error("{}: {what}: {}", path.display(), why.unwrap_or("resource busy"))]
    Busy {
        /// The database file.
        path: PathBuf,
        /// The operation, such as "checkpointing it".
        what: &'static str,
        /// What is in the way, if `what` doesn't say so.
        why: Option<&'static str>,
    },
    /// A file, or a log entry of the database, can't be decoded.
    #[error("{}: {error}; remove this node, and join under a new id with an empty data directory", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// What is malformed.
        error: FormatError,
    },
    /// A file has a format version that this program doesn't read.
    #[error("{}: {error}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The version mismatch.
        error: VersionError,
    },
    /// The thread of a blocking call has panicked, or the node is stopping.
    #[error(transparent)]
    Interrupted(#[from] tokio::sync::oneshot::error::RecvError),
    /// Opening, locking or accessing the database through SQLite's VFS failed.
    #[error(transparent)]
    Hold(#[from] HoldError),
    /// The wal-index is invalid, or can't be read or updated.
    #[error("{}: {reason}", path.display())]
    Index {
        /// The database file.
        path: PathBuf,
        /// What is wrong with its wal-index.
        reason: String,
    },
    /// A call on one of the node's own SQLite connections failed.
    #[error("{}: {what}: {error}", path.display())]
    Sqlite {
        /// The database file.
        path: PathBuf,
        /// The operation, such as "taking a snapshot".
        what: &'static str,
        /// SQLite's error.
        error: rusqlite::Error,
    },
    /// A committed transaction is not based on the replica's last entry.
    #[error("{}: entry {index} is based on entry {base}, but this replica is at entry {last}", path.display())]
    Missing {
        /// The database file.
        path: PathBuf,
        /// The transaction's log index.
        index: u64,
        /// The entry that the transaction is based on.
        base: u64,
        /// The replica's last applied entry.
        last: u64,
    },
    /// The replica lacks earlier parts of a committed large transaction.
    #[error("{}: entry {index} commits a large transaction, whose first parts are missing here", path.display())]
    MissingParts {
        /// The database file.
        path: PathBuf,
        /// The log index of the transaction's last part.
        index: u64,
    },
    /// The replica's checksum after a transaction differs from the one in the log.
    #[error("{}: after entry {index} the checksum is {found}, the log has {expected}", path.display())]
    Diverged {
        /// The database file.
        path: PathBuf,
        /// The transaction's log index.
        index: u64,
        /// The checksum that the replica computes.
        found: quire_vfs::format::checksum::DbChecksum,
        /// The checksum in the log entry.
        expected: quire_vfs::format::checksum::DbChecksum,
    },
    /// The node's own state contradicts an invariant of `docs/design.md`.
    #[error("{VIOLATED}: {0}")]
    Invariant(&'static str),
}

impl DbError {
    /// Fails with `violation` unless an invariant holds. The caller fences the database.
    pub(crate) fn check(holds: bool, violation: &'static str) -> Result<(), DbError> {
        holds.then_some(()).ok_or(DbError::Invariant(violation))
    }

    /// Returns a function that adds the path and the attempted operation to an I/O error.
    pub(crate) fn io(path: &std::path::Path, what: &'static str) -> impl FnOnce(io::Error) -> DbError {
        let path = path.to_owned();
        move |error| DbError::Io { path, what, error }
    }

    /// Whether the disk or the user's quota is full. Such an error leaves the files intact.
    pub(crate) fn is_disk_full(&self) -> bool {
        let is_full = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        };
        match self {
            DbError::Io { error, .. } | DbError::Hold(HoldError::Io { error, .. }) => is_full(error),
            DbError::Hold(HoldError::Sqlite { code, .. }) => code & 0xff == rusqlite::ffi::SQLITE_FULL,
            DbError::Sqlite { error, .. } => error.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull),
            _ => false,
        }
    }

    /// Returns a function that adds the path to a version mismatch.
    pub(super) fn version(path: &std::path::Path) -> impl FnOnce(VersionError) -> DbError {
        let path = path.to_owned();
        move |error| DbError::Version { path, error }
    }

    pub(super) fn index(path: &std::path::Path) -> impl Fn(IndexError<HoldError>) -> DbError {
        let path = path.to_owned();
        move |error| DbError::Index { path: path.clone(), reason: error.to_string() }
    }
}
