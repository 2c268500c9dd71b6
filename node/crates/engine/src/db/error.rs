//! Errors of a database's files.

use quire_vfs::format::wal_index::IndexError;
use quire_vfs::format::{FormatError, VersionError};
use quire_vfs::holder::HoldError;
use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum DbError {
    #[error("{}: {what}: {error}", path.display())]
    Io { path: PathBuf, what: &'static str, error: io::Error },
    #[error("{}: {error}; remove this node, and join under a new id with an empty data directory", path.display())]
    Format { path: PathBuf, error: FormatError },
    #[error("{}: {error}", path.display())]
    Version { path: PathBuf, error: VersionError },
    /// The thread of a blocking call has panicked, or the node is stopping.
    #[error(transparent)]
    Interrupted(#[from] tokio::sync::oneshot::error::RecvError),
    #[error(transparent)]
    Hold(#[from] HoldError),
    #[error("{}: {reason}", path.display())]
    Index { path: PathBuf, reason: String },
    #[error("{}: {what}: {error}", path.display())]
    Sqlite { path: PathBuf, what: &'static str, error: rusqlite::Error },
    #[error("{}: entry {index} stands on entry {base}, but the last one here is {last}: some are missing", path.display())]
    Missing { path: PathBuf, index: u64, base: u64, last: u64 },
    #[error("{}: entry {index} commits a large transaction, whose first parts are missing here", path.display())]
    MissingParts { path: PathBuf, index: u64 },
    #[error("{}: after entry {index} the checksum is {found}, the log says {expected}", path.display())]
    Diverged {
        path: PathBuf,
        index: u64,
        found: quire_vfs::format::checksum::DbChecksum,
        expected: quire_vfs::format::checksum::DbChecksum,
    },
}

impl DbError {
    /// An I/O error with its file and what was attempted.
    pub(crate) fn io(path: &std::path::Path, what: &'static str) -> impl FnOnce(io::Error) -> DbError {
        let path = path.to_owned();
        move |error| DbError::Io { path, what, error }
    }

    /// Whether the disk or the user's quota is full. The files are intact then.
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

    /// A file of another version.
    pub(super) fn version(path: &std::path::Path) -> impl FnOnce(VersionError) -> DbError {
        let path = path.to_owned();
        move |error| DbError::Version { path, error }
    }

    pub(super) fn index(path: &std::path::Path) -> impl Fn(IndexError<HoldError>) -> DbError {
        let path = path.to_owned();
        move |error| DbError::Index { path: path.clone(), reason: error.to_string() }
    }
}
