//! Opens the API's own connections. A writer reaches the node's gate over the socket, as any app; a reader writes nothing.

use crate::db::database::Database;
use crate::db::own_writer::WatchedGate;
pub use crate::db::own_writer::{Answers, GateLog};
use crate::db::sql::ReadOnlyGate;
use crate::db::{DbError, sql};
use quire_vfs::gate::client::{ClientError, SocketGate, claim};
use quire_vfs::gate::proto::Hello;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::path::Path;

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Gate(#[from] ClientError),
    #[error(transparent)]
    Database(#[from] DbError),
    #[error("SQLite: {0}")]
    Sqlite(#[from] rusqlite::Error),
}

/// Opens a connection that writes through the node's gate at `socket`.
pub fn open_writer(
    database: &Database,
    socket: &Path,
    directory: (u64, u64),
) -> Result<(Connection, GateLog), ConnectError> {
    let hello = Hello {
        create: false,
        read_only: false,
        pid: std::process::id(),
        page_size: None,
        directory,
        name: database.name.clone(),
    };
    let inner = SocketGate::open(socket.to_owned(), database.path().to_owned(), hello, claim())?;
    let (gate, gate_log) = WatchedGate::to(Box::new(inner));
    let connection = sql::open(database.path(), OpenFlags::SQLITE_OPEN_READ_WRITE, Box::new(gate))?;
    database.still_there()?;
    Ok((connection, gate_log))
}

pub fn open_reader(database: &Database) -> Result<Connection, ConnectError> {
    let gate = ReadOnlyGate::new(database.name.clone(), database.page_size, false);
    let connection = sql::open(database.path(), OpenFlags::SQLITE_OPEN_READ_ONLY, Box::new(gate))?;
    database.still_there()?;
    Ok(connection)
}

/// Whether an older connection can still read the database. A loaded file may have another text encoding,
/// which SQLite doesn't change in an open connection.
pub fn is_current(connection: &Connection) -> bool {
    let look = || connection.prepare_cached("SELECT 1 FROM sqlite_schema LIMIT 0")?.exists(());
    // The next statement reports other failures.
    look().map_or_else(|error| error.sqlite_error_code() != Some(ErrorCode::Unknown), |_| true)
}
