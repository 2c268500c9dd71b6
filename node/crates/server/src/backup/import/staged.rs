//! Imports the rows of a file that a node has received, in one transaction on an ordinary connection.

use super::{ImportColumn, ImportError, ImportOptions, ImportTarget, Plan};
use crate::backup::load::{Staged, connect_to_edit};
use crate::sql::request::parse_json;
use quire_node_engine::db::own_writer::GateLog;
use quire_node_engine::gate::own::WriteTarget;
use quire_node_load::{LoadError, Stop, WRITE_LOCK_TIMEOUT, sqlite, write_failure};
use quire_vfs::gate::proto::Outcome;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, params_from_iter};
use serde_json::Value;

#[derive(Debug)]
pub(crate) struct ImportJob {
    pub options: ImportOptions,
    /// Whether to return only the plan, and change nothing.
    pub is_preview: bool,
    /// Whether to enforce foreign keys.
    pub foreign_keys: bool,
}

#[derive(Debug)]
pub(crate) struct Imported {
    pub rows: u64,
    /// Whether the import created the table.
    pub is_new: bool,
    pub columns: Vec<ImportColumn>,
    /// Warnings about the columns.
    pub warnings: Vec<String>,
}

impl From<ImportError> for LoadError {
    fn from(error: ImportError) -> LoadError {
        match error {
            ImportError::Invalid(why) => LoadError::Rows(why),
            ImportError::Interrupted => LoadError::Stopped("the timeout has expired".into()),
        }
    }
}

struct Writer<'a> {
    connection: &'a Connection,
    gate_log: &'a GateLog,
    stop: &'a Stop,
}

impl ImportTarget for Writer<'_> {
    type Error = LoadError;

    fn run(&mut self, statements: &[Value]) -> Result<Option<(usize, String)>, LoadError> {
        let text = serde_json::to_vec(statements).map_err(std::io::Error::from)?;
        let statements = parse_json(&text).map_err(|error| LoadError::Rows(error.to_string()))?;
        for (at, mut statement) in statements.into_iter().enumerate() {
            statement.params.convert_blob_literals();
            let values = statement.params.iter().map(|param| param.value);
            let run = |sql| self.connection.prepare_cached(sql)?.execute(params_from_iter(values));
            let Err(error) = run(&statement.sql) else { continue };
            if let Some(why) = self.stop.interrupted(&error) {
                return Err(LoadError::Stopped(why.into()));
            }
            // The node has refused a part of the transaction, though the rows are valid.
            if let Some(Outcome::Refused(why)) = self.gate_log.take().outcome {
                return Err(LoadError::Refused(why));
            }
            return Ok(Some((at, error.to_string())));
        }
        Ok(None)
    }
}

/// Imports the rows of a file into a table.
pub(crate) fn import(
    staged: &Staged,
    ImportJob { options, is_preview, foreign_keys }: &ImportJob,
    at: &WriteTarget,
    stop: &Stop,
) -> Result<Imported, LoadError> {
    let (mut to, gate_log) = connect_to_edit(at)?;
    let begin = || sqlite("beginning to write");
    let table_columns = columns(&to, &options.table).map_err(sqlite("reading the table's columns"))?;
    let input = staged.input()?;
    let plan = Plan::new(&|| stop.reason().is_none(), &input, options, &table_columns)?;
    if !is_preview {
        to.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, *foreign_keys).map_err(begin())?;
        to.busy_timeout(WRITE_LOCK_TIMEOUT).map_err(begin())?;
        to.execute_batch("BEGIN IMMEDIATE").map_err(|error| write_failure(&error, gate_log.take()))?;
        stop.watch(&mut to).map_err(begin())?;
        plan.load(&mut Writer { connection: &to, gate_log: &gate_log, stop }, &|_| ())?;
        to.progress_handler(0, None::<fn() -> bool>).map_err(sqlite("committing"))?;
        to.execute_batch("COMMIT").map_err(|error| write_failure(&error, gate_log.take()))?;
    }
    let columns = plan.columns.into_iter().map(|(_, column)| column).collect();
    Ok(Imported { rows: plan.rows, is_new: plan.is_new, columns, warnings: plan.warnings })
}

/// The insertable columns of a table; empty if there is no such table.
fn columns(connection: &Connection, table: &str) -> rusqlite::Result<Vec<ImportColumn>> {
    let mut find = connection.prepare("SELECT name, type FROM pragma_table_info(?)")?;
    let found = find
        .query_map([table], |row| Ok(ImportColumn { name: row.get(0)?, kind: row.get(1)?, commas: None }))?;
    found.collect()
}
