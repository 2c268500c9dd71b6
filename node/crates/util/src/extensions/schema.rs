//! Keeps an extension from adding its tables to every database that it is loaded for, as sqlean's `define` would.
//!
//! While such an extension initializes, its `CREATE` statements do nothing. It may go on to read its tables, so empty
//! temporary tables stand in for those that the database lacks. They are dropped afterwards: they would hide a table that
//! is created later, and lose what is written to them.

use rusqlite::{Connection, Result, ffi};
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::null_mut;

/// A table, view, index or trigger that an extension creates when it is loaded.
#[derive(Debug)]
pub(super) struct CreatedObject {
    pub(super) name: String,
    /// Empty for an index or a trigger.
    columns: Vec<String>,
}

/// The objects of a database that was empty before an extension was loaded.
pub(super) fn created_objects(probe: &Connection) -> Result<Vec<CreatedObject>> {
    let mut names = probe.prepare("SELECT name FROM main.sqlite_schema WHERE name NOT GLOB 'sqlite_*'")?;
    let mut columns = probe.prepare("SELECT name FROM pragma_table_info(?, 'main')")?;
    let mut objects = Vec::new();
    for name in names.query_map([], |row| row.get(0))? {
        let name: String = name?;
        let columns = columns.query_map([&name], |row| row.get(0))?.collect::<Result<_>>()?;
        objects.push(CreatedObject { name, columns });
    }
    Ok(objects)
}

/// Whether the database has a table, view, index or trigger of this name.
pub fn has_object(connection: &Connection, name: &str) -> Result<bool> {
    connection.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = ? COLLATE NOCASE")?.exists([name])
}

/// Runs `load`, which would create these objects, so that it creates none. Removes the connection's authorizer.
pub(super) fn without_creating(
    connection: &Connection,
    objects: &[CreatedObject],
    load: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let quoted = |name: &String| format!("\"{}\"", name.replace('"', "\"\""));
    let mut stand_ins = Vec::new();
    for table in objects.iter().filter(|object| !object.columns.is_empty()) {
        if !has_object(connection, &table.name)? {
            let (name, columns) = (quoted(&table.name), Vec::from_iter(table.columns.iter().map(quoted)));
            connection.execute_batch(&format!("CREATE TEMP TABLE {name}({})", columns.join(",")))?;
            stand_ins.push(name);
        }
    }
    // SAFETY: the handle is that of an open connection, and the callback needs no context.
    let authorize = |with| unsafe { ffi::sqlite3_set_authorizer(connection.handle(), with, null_mut()) };
    authorize(Some(ignore_create));
    let loaded = load();
    authorize(None);
    loaded?;
    stand_ins
        .iter()
        .try_for_each(|name| connection.execute_batch(&format!("DROP TABLE IF EXISTS temp.{name}")))
}

/// Every `CREATE` asks whether it may insert into the schema table, which has another name in the temporary database.
unsafe extern "C" fn ignore_create(
    _: *mut c_void,
    action: c_int,
    table: *const c_char,
    _: *const c_char,
    _: *const c_char,
    _: *const c_char,
) -> c_int {
    // SAFETY: for this action, SQLite passes the table's name, which ends with a NUL.
    let is_create = action == ffi::SQLITE_INSERT && unsafe { CStr::from_ptr(table) } == c"sqlite_master";
    if is_create { ffi::SQLITE_IGNORE } else { ffi::SQLITE_OK }
}
