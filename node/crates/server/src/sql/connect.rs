//! Opens the API's own connections. A writer goes through the node's gate, like any app; a reader writes
//! nothing.

use quire_node_engine::db::database::Database;
use quire_node_engine::db::memory::budget;
pub(crate) use quire_node_engine::db::own_writer::{GateLog, GateResponses};
use quire_node_engine::db::{DbError, sql};
use quire_node_engine::gate::own::WriteTarget;
use quire_node_engine::node::Node;
use rusqlite::{Connection, ErrorCode, StatementStatus};
use std::sync::{Arc, Weak};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("the node is stopping")]
    Stopping,
    #[error(transparent)]
    Database(#[from] DbError),
    #[error("SQLite: {0}")]
    Sqlite(#[from] rusqlite::Error),
}

pub(crate) fn open_writer(
    node: &Weak<Node>,
    database: &Arc<Database>,
) -> Result<(Connection, GateLog), ConnectError> {
    let node = node.upgrade().ok_or(ConnectError::Stopping)?;
    let connected = WriteTarget::new(node, database.clone()).connect()?;
    database.storage.ensure_present()?;
    quire_node_util::extensions::load(&connected.0)?;
    Ok(connected)
}

pub(crate) fn open_reader(database: &Database) -> Result<Connection, ConnectError> {
    let connection = sql::reader(database.path(), &database.name, database.page_size)?;
    database.storage.ensure_present()?;
    Ok(connection)
}

/// Frees the cached statements and pages of a connection that becomes idle, if memory is scarce.
pub(super) fn shrink_caches(connection: &Connection) {
    if budget::is_scarce() {
        connection.flush_prepared_statement_cache();
        let _ = connection.release_memory();
    }
}

/// Whether a connection that was opened earlier can still read the database. A load may have changed the database's
/// text encoding, and an open SQLite connection can't follow that change.
///
/// Discards the cached statements if the schema has changed. SQLite notices that only in those that read a table, so
/// others, such as a query of a view of constants, would keep their old columns.
pub(crate) fn is_reusable(connection: &Connection) -> bool {
    let probe = || {
        let mut probe = connection.prepare_cached("SELECT 1 FROM sqlite_schema LIMIT 0")?;
        // A probe that wasn't cached can't tell which schema the other statements have.
        let is_new = probe.get_status(StatementStatus::Run) == 0;
        let ran = probe.exists(());
        if probe.reset_status(StatementStatus::RePrepare) > 0 || is_new {
            connection.flush_prepared_statement_cache();
        }
        ran
    };
    // Other errors are ignored, as the next statement will report them.
    probe().map_or_else(|error| error.sqlite_error_code() != Some(ErrorCode::Unknown), |_| true)
}
