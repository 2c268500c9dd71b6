//! Reverts Quire's own databases of an app. A plain copy of their earlier state would let the machines bring later
//! data back. `quire-node-run` defines their tables (`directory/catalog.rs`, `files/table.rs`).

use quire_node_engine::gate::own::WriteTarget;
use quire_node_load::{LoadError, WRITE_LOCK_TIMEOUT, sqlite, write_failure};
use rusqlite::Connection;
use std::path::Path;

/// The databases that have a path in a catalog; with `all`, also those that have had one.
pub(crate) fn catalog_names(catalog: &Connection, all: bool) -> rusqlite::Result<Vec<String>> {
    let mut select = catalog.prepare("SELECT name FROM databases WHERE ? OR path NOT NULL")?;
    select.query_map([all], |row| row.get(0))?.collect()
}

/// Copies a catalog to a file, and marks these databases, given with their ids, as deleted. Without such a row, the
/// machines would add their links to the catalog again.
pub(crate) fn catalog_without(
    catalog: &Connection,
    deleted: &[(String, Option<i64>)],
    file: &Path,
) -> rusqlite::Result<Connection> {
    catalog.backup(rusqlite::MAIN_DB, file, None::<fn(rusqlite::backup::Progress)>)?;
    let copy = Connection::open(file)?;
    copy.execute_batch(
        "BEGIN; CREATE TABLE IF NOT EXISTS deleted(name TEXT PRIMARY KEY, id INTEGER) WITHOUT ROWID",
    )?;
    for (name, id) in deleted {
        copy.execute(
            "INSERT INTO databases VALUES (?, NULL) ON CONFLICT (name) DO UPDATE SET path = NULL",
            [name],
        )?;
        copy.execute("INSERT OR IGNORE INTO deleted VALUES (?, ?)", (name, id))?;
    }
    copy.execute_batch("COMMIT").map(|()| copy)
}

/// The table with the last owner of each `--files` directory. Format 1 has another name for it.
fn owners_table(files: &Connection) -> rusqlite::Result<&'static str> {
    Ok(if files.table_exists(None, "roots")? { "roots" } else { "directories" })
}

/// Whether the first import of an app's files had ended.
pub(crate) fn has_all_files(files: &Connection) -> rusqlite::Result<bool> {
    files.query_one(&format!("SELECT ifnull(min(complete), 0) FROM {}", owners_table(files)?), [], |row| {
        row.get(0)
    })
}

/// Has every machine take the stored files, as after a reboot. The last owner would count its own as newer.
pub(crate) fn disown_files(target: &WriteTarget) -> Result<(), LoadError> {
    let (files, gate_log) = target.connect()?;
    let table = files.busy_timeout(WRITE_LOCK_TIMEOUT).and_then(|()| owners_table(&files));
    let update = format!(
        "BEGIN IMMEDIATE; UPDATE {} SET boot = 'reverted'; COMMIT",
        table.map_err(sqlite("reading the schema"))?
    );
    files.execute_batch(&update).map_err(|error| write_failure(&error, gate_log.take()))
}
