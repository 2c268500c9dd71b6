//! Why data can't be loaded.

use crate::Stop;
use quire_node_engine::db::DbError;
use quire_node_util::extensions::with_hint;
use std::io;

/// Why a load, an import or a revert has failed.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The body is empty.
    #[error("there is nothing to load: the body is empty")]
    Empty,
    /// The node's disk has too little free space.
    #[error(
        "not enough disk space to load it: {need} bytes are needed on this node's disk, {free} are free; free \
         up space, or load something smaller"
    )]
    NoSpace {
        /// The bytes needed.
        need: u64,
        /// The bytes available.
        free: u64,
    },
    /// The content is neither a database nor a script. The text is a hint that is appended to the message.
    #[error("this is neither a SQLite database nor an SQL script; {0}")]
    Foreign(String),
    /// The database file or the gzip stream is not valid.
    #[error("the file is {0}")]
    Corrupt(String),
    /// A conversion to another page size would sort this index by the node's collations.
    #[error(
        "converting the file to the database's page size would corrupt {0}, as the node doesn't compare text as the \
         app does; load the file as a new database, or start the nodes with the same SQLite extensions as the app \
         (--load-extension)"
    )]
    Reordered(String),
    /// The SQL script failed.
    #[error("the SQL script failed, and nothing was changed: {0}")]
    Script(ScriptError),
    /// The rows of a text file can't be imported.
    #[error("{0}")]
    Rows(String),
    /// The database with this name has content, which the request may not overwrite.
    #[error("{0} exists and is not empty")]
    NotEmpty(String),
    /// The database is one of Quire's own, and the request would change only a part of it.
    #[error("{0}")]
    Protected(String),
    /// The request was cancelled or timed out before the commit.
    #[error("the operation was cancelled, and nothing was changed: {0}")]
    Stopped(String),
    /// The transaction was not committed.
    #[error("the data could not be written, and nothing was changed: {0}")]
    Refused(String),
    /// The transaction may or may not have been committed.
    #[error(
        "the outcome is unknown: the data may or may not have been written; check before you load it again: {0}"
    )]
    Unknown(String),
    /// The node's replica is unavailable.
    #[error(transparent)]
    Database(#[from] DbError),
    /// Staging the file failed.
    #[error("staging the file: {0}")]
    Io(#[from] io::Error),
    /// A call to SQLite failed.
    #[error("{what}: {}", with_hint(.error))]
    Sqlite {
        /// What was attempted.
        what: &'static str,
        /// SQLite's error.
        error: rusqlite::Error,
    },
}

/// Why a script has failed. A failed script has no effect.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// The script can't be read.
    #[error("reading the script: {0}")]
    Io(#[from] io::Error),
    /// A statement failed or is not allowed.
    #[error("line {line}: {why} (column {column}: {text})")]
    Statement {
        /// The line of the error if SQLite reports it, or else the line where the statement begins.
        line: u64,
        /// The column in that line, in characters, counted from 1.
        column: u64,
        /// The text at that position.
        text: String,
        /// The error message.
        why: String,
    },
    /// The script ends inside one of its own transactions.
    #[error(
        "the script ends within the transaction that begins on line {line}: it was cut off, or lacks a COMMIT"
    )]
    CutOff {
        /// The line of the `BEGIN` or `SAVEPOINT`.
        line: u64,
    },
    /// The script is the dump of a damaged database.
    #[error("line {line}: the transaction ends in ROLLBACK, as the dump of a damaged database does")]
    RolledBack {
        /// The line of the `ROLLBACK`.
        line: u64,
    },
    /// The script is a dump, and this index or generated column differs from that of the original database.
    #[error(
        "{0} would differ from the original, as the node doesn't compare text or compute values as the app did. Load the \
         dump into a file with the app's own SQLite and extensions, and restore that file. To accept the node's results \
         instead, delete the dump's lines that begin with `-- quire-checksum`"
    )]
    Mismatch(String),
    /// The script was cancelled or timed out.
    #[error("line {line}: {why}")]
    Stopped {
        /// The line where the statement begins.
        line: u64,
        /// Why it was stopped.
        why: &'static str,
    },
    /// Setting up or ending the enclosing transaction failed.
    #[error("{what}: {error}")]
    Transaction {
        /// What was attempted.
        what: &'static str,
        /// SQLite's error.
        error: rusqlite::Error,
    },
}

/// Adds what was attempted to SQLite's error.
pub fn sqlite(what: &'static str) -> impl FnOnce(rusqlite::Error) -> LoadError {
    move |error| LoadError::Sqlite { what, error }
}

/// Like [`sqlite`], but reports an interruption by the [`Stop`] as [`LoadError::Stopped`].
pub fn sqlite_or_stopped(what: &'static str, stop: &Stop) -> impl FnOnce(rusqlite::Error) -> LoadError {
    move |error| match stop.interrupted(&error) {
        Some(why) => LoadError::Stopped(format!("{what}: {why}")),
        None => LoadError::Sqlite { what, error },
    }
}
