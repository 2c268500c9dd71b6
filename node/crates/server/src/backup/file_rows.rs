//! Reverts the database of an app's files row by row. A copy of all its pages would write every file again, while the app is
//! down.
//!
//! The bytes of a chunk aren't compared: its hash stands for them, and each read of a file checks that.

use quire_node_engine::gate::own::WriteTarget;
use quire_node_load::{LoadError, Stop, WRITE_LOCK_TIMEOUT, write_failure};
use rusqlite::types::Value;
use rusqlite::{Connection, Row, params_from_iter};

/// An insertion into another table changes this one, so it comes last.
const TABLES: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name = 'sqlite_sequence'";
const COMPARED_COLUMNS: &str = "SELECT format('\"%w\"', name) FROM pragma_table_info(?1)
                                WHERE NOT (?1 = 'chunks' AND name = 'data')";

/// Gives the target the rows of `source`, in one transaction. Returns false, and changes nothing, if that needs a copy of
/// all pages.
pub(crate) fn revert_rows(source: &Connection, target: &WriteTarget, stop: &Stop) -> Result<bool, LoadError> {
    let (files, gate_log) = target.connect()?;
    let begun = files.busy_timeout(WRITE_LOCK_TIMEOUT).and_then(|()| files.execute_batch("BEGIN IMMEDIATE"));
    begun.map_err(|error| write_failure(&error, gate_log.take()))?;
    // A copy also replaces what can't be read, and reports any other error.
    if !matches!(copy_rows(source, &files, stop), Ok(true)) {
        gate_log.roll_back(|| drop(files));
        return Ok(false);
    }
    files.execute_batch("COMMIT").map_err(|error| write_failure(&error, gate_log.take()))?;
    Ok(true)
}

fn texts(db: &Connection, sql: &str, values: impl rusqlite::Params) -> rusqlite::Result<Vec<String>> {
    db.prepare(sql)?.query_map(values, |row| row.get(0))?.collect()
}

fn values(row: &Row<'_>) -> rusqlite::Result<Vec<Value>> {
    (0..row.as_ref().column_count()).map(|column| row.get(column)).collect()
}

/// Returns false if the schemas differ, or the caller has to stop.
fn copy_rows(source: &Connection, target: &Connection, stop: &Stop) -> rusqlite::Result<bool> {
    let schema = "SELECT sql FROM sqlite_schema WHERE sql NOT NULL UNION SELECT '' || user_version FROM pragma_user_version";
    // That table has whole files, of format 1 or from a backup.
    if texts(source, schema, [])? != texts(target, schema, [])? || source.table_exists(None, "sqlar")? {
        return Ok(false);
    }
    // Overwriting deleted files would write each of them once more.
    target.execute_batch("PRAGMA secure_delete = OFF")?;
    let _snapshot = source.unchecked_transaction()?;
    for name in texts(source, TABLES, [])? {
        let (table, columns) =
            (format!("\"{}\"", name.replace('"', "\"\"")), texts(source, COMPARED_COLUMNS, [&name])?);
        let list = format!("SELECT {} FROM {table} ORDER BY 1", columns.join(", "));
        let equal_row = format!("FROM {table} WHERE {} IS ?", columns.join(" IS ? AND "));
        let for_each_extra = |db: &Connection, other: &Connection, visit: &mut Visitor<'_>| {
            let (mut list, mut find) = (db.prepare(&list)?, other.prepare(&format!("SELECT 1 {equal_row}"))?);
            let mut rows = list.query([])?;
            while let Some(row) = rows.next()?.filter(|_| stop.reason().is_none()) {
                let row = values(row)?;
                if !find.exists(params_from_iter(&row))? {
                    visit(&row)?;
                }
            }
            Ok::<_, rusqlite::Error>(())
        };
        let mut delete = target.prepare(&format!("DELETE {equal_row}"))?;
        for_each_extra(target, source, &mut |row| delete.execute(params_from_iter(row)))?;
        let mut select = source.prepare(&format!("SELECT * {equal_row}"))?;
        let marks = vec!["?"; select.column_count()].join(", ");
        let mut insert = target.prepare(&format!("INSERT INTO {table} VALUES ({marks})"))?;
        for_each_extra(source, target, &mut |row| {
            insert.execute(params_from_iter(select.query_one(params_from_iter(row), values)?))
        })?;
    }
    Ok(stop.reason().is_none())
}

type Visitor<'a> = dyn FnMut(&[Value]) -> rusqlite::Result<usize> + 'a;

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn open(changes: &str) -> Connection {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(include_str!("../../../../../tests/golden/files-2.sql")).unwrap();
        db.execute_batch(changes).unwrap();
        db
    }

    fn rows(db: &Connection) -> Vec<Vec<Value>> {
        let read = |table| -> Vec<_> {
            let mut select = db.prepare(&format!("SELECT * FROM {table} ORDER BY 1")).unwrap();
            select.query_map([], values).unwrap().map(Result::unwrap).collect()
        };
        texts(db, TABLES, []).unwrap().into_iter().flat_map(read).collect()
    }

    #[test]
    fn only_the_rows_that_differ_are_written() {
        let changes =
            "INSERT INTO nodes(name) VALUES ('new'); UPDATE nodes SET user = NULL WHERE parent IS NULL;
                       UPDATE chunks SET id = 99 WHERE id = 1; DELETE FROM roots";
        let (source, target, stop) = (open(""), open(changes), Stop::after(Duration::from_secs(60)));
        let before = target.total_changes();
        assert!(copy_rows(&source, &target, &stop).unwrap());
        assert_eq!(rows(&target), rows(&source));
        // One row goes, one returns, and three are replaced; the last is in `sqlite_sequence`.
        assert_eq!(target.total_changes() - before, 8);
    }

    #[test]
    fn another_schema_and_a_timeout_are_left_to_the_copy() {
        for (changes, seconds) in [("CREATE TABLE torn(x)", 60), ("PRAGMA user_version = 3", 60), ("", 0)] {
            assert!(
                !copy_rows(&open(""), &open(changes), &Stop::after(Duration::from_secs(seconds))).unwrap()
            );
        }
    }
}
