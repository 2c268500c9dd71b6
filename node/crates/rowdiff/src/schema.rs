//! Derives the record layout of each table. SQLite itself parses the `CREATE TABLE` statements: they are written into
//! the schema table of an in-memory database, which then reloads its schema. No statement is executed, so the app's own
//! functions and collations aren't needed.

use crate::{Column, Object, RowsError, SortOrder, Table, Value};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result, Row};
use std::sync::Arc;

impl From<rusqlite::Error> for RowsError {
    fn from(error: rusqlite::Error) -> RowsError {
        RowsError::Schema(error.to_string())
    }
}

/// Converts a value from SQLite.
pub fn value(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::real(number),
        ValueRef::Text(text) => Value::Text(text.to_vec()),
        ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
    }
}

/// Converts a value for SQLite.
pub fn value_ref(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Null => ValueRef::Null,
        Value::Integer(number) => ValueRef::Integer(*number),
        Value::Real(bits) => ValueRef::Real(f64::from_bits(*bits)),
        Value::Text(text) => ValueRef::Text(text),
        Value::Blob(blob) => ValueRef::Blob(blob),
    }
}

/// The tables of a schema, except SQLite's internal tables, and virtual tables, which store no rows.
pub fn tables(objects: &[Object]) -> Result<Vec<Arc<Table>>, RowsError> {
    let is_table = |object: &&Object| {
        object.kind == "table" && object.root != 0 && !object.name.to_ascii_lowercase().starts_with("sqlite_")
    };
    let found: Vec<&Object> = objects.iter().filter(is_table).collect();
    let sql = |object: &Object| object.sql.clone().unwrap_or_default();
    let parsed =
        load("UTF-8", found.iter().map(|object| (object.name.as_str(), sql(object), object.is_index)))?;
    let parse = |object: &&Object| {
        let table = table(&parsed, object);
        table.map(Arc::new).map_err(|why| RowsError::Schema(format!("table {}: {why}", object.name)))
    };
    found.iter().map(parse).collect()
}

/// Creates a database with these tables, some of them without rowids. Each table gets one row that stores only its
/// first column, so that the other columns show their defaults.
fn load<'a>(
    encoding: &str,
    tables: impl Iterator<Item = (&'a str, String, bool)> + Clone,
) -> Result<Connection> {
    let db = Connection::open_in_memory()?;
    db.pragma_update(None, "encoding", encoding)?;
    for (n, (_, _, is_index)) in tables.clone().enumerate() {
        let key = if is_index { "x PRIMARY KEY) WITHOUT ROWID" } else { "x)" };
        db.execute_batch(&format!("CREATE TABLE t{n}({key}; INSERT INTO t{n} VALUES (0)"))?;
    }
    db.execute_batch("PRAGMA writable_schema = ON")?;
    for (row, (name, sql, _)) in (1..).zip(tables) {
        let update = "UPDATE sqlite_schema SET name = ?2, tbl_name = ?2, sql = ?3 WHERE rowid = ?1";
        db.execute(update, (row, name, sql))?;
    }
    db.execute_batch("PRAGMA writable_schema = RESET")?;
    Ok(db)
}

/// The value that a column has in rows written before the column was added. It is evaluated in a separate table, as
/// reading the real table may require the app's collations.
fn default_value(encoding: &str, declared: &str, default: &str) -> Result<Value> {
    let declared = if declared.is_empty() { String::new() } else { quoted(declared) };
    let read = |default: String| {
        let sql = format!("CREATE TABLE t(x, c {declared} DEFAULT {default})");
        load(encoding, [("t", sql, false)].into_iter())?
            .query_row("SELECT c FROM t", [], |row| Ok(value(row.get_ref(0)?)))
    };
    // SQLite reports an expression without its parentheses. Try it with them first, then without: in parentheses, a
    // bare word would be parsed as a column name.
    read(format!("({default}\n)")).or_else(|_| read(default.to_owned()))
}

/// Returns the rows of a pragma. The table-valued form isn't used, as a table with the same name would shadow it.
fn pragma<T>(
    db: &Connection,
    pragma: &str,
    of: &str,
    read: impl FnMut(&Row<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    db.prepare(&format!("PRAGMA main.{pragma}({})", quoted(of)))?.query_map([], read)?.collect()
}

fn table(db: &Connection, object: &Object) -> Result<Table> {
    let name = object.name.as_str();
    // Find the primary key's index. A rowid alias has none.
    let indexes = pragma(db, "index_list", name, |row| Ok((row.get("name")?, row.get("origin")?)))?;
    let index =
        indexes.into_iter().find(|(_, origin): &(String, String)| origin == "pk").map(|(name, _)| name);
    // A WITHOUT ROWID table is stored as that index: the key's columns, then the remaining columns.
    let layout = index.as_ref().filter(|_| object.is_index).map(|index| {
        pragma(db, "index_xinfo", index, |row| {
            let sorted = SortOrder { collation: row.get("coll")?, is_descending: row.get("desc")? };
            Ok((row.get::<_, i64>("cid")?, row.get::<_, bool>("key")?.then_some(sorted)))
        })
    });
    let layout = layout.transpose()?;
    let is_strict = || pragma(db, "table_list", name, |row| row.get("strict")).map(|all| all.contains(&true));
    let mut stored = 0;
    let found = pragma(db, "table_xinfo", name, |row| {
        let (position, key, hidden): (u32, u32, u32) = (row.get("cid")?, row.get("pk")?, row.get("hidden")?);
        // Skip virtual generated columns, which aren't stored.
        if hidden == 2 {
            return Ok(None);
        }
        let declared_type: String = row.get("type")?;
        let default = match row.get::<_, Option<String>>("dflt_value")? {
            // The first column, key columns and stored generated columns can't be added later, so need no default.
            Some(default) if key == 0 && position > 0 && hidden == 0 => {
                let has_no_affinity = declared_type.eq_ignore_ascii_case("ANY") && is_strict()?;
                default_value(object.encoding, if has_no_affinity { "" } else { &declared_type }, &default)?
            }
            _ => Value::Null,
        };
        let field = match &layout {
            Some(layout) => layout.iter().position(|(cid, _)| *cid == i64::from(position)),
            None => Some(stored),
        };
        stored += 1;
        let column = Column {
            name: row.get("name")?,
            field: field.ok_or(rusqlite::Error::InvalidColumnIndex(position as usize))?,
            is_real: is_real(&declared_type),
            declared_type,
            is_generated: hidden != 0,
            position,
            default,
        };
        Ok(Some((column, key)))
    })?;
    let mut found: Vec<(Column, u32)> = found.into_iter().flatten().collect();
    found.sort_by_key(|(column, _)| column.field);
    let mut key: Vec<_> = (0..found.len()).filter(|n| found[*n].1 > 0).collect();
    key.sort_by_key(|n| found[*n].1);
    Ok(Table {
        name: name.to_owned(),
        root: object.root,
        sql: object.sql.clone().unwrap_or_default(),
        columns: found.into_iter().map(|(column, _)| column).collect(),
        alias: if index.is_none() { key.first().copied() } else { None },
        key,
        order: layout.map(|layout| layout.into_iter().filter_map(|(_, sorted)| sorted).collect()),
    })
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Whether a declared type has REAL affinity, by SQLite's rules.
fn is_real(declared: &str) -> bool {
    let declared = declared.to_ascii_uppercase();
    let has = |words: &[&str]| words.iter().any(|word| declared.contains(word));
    !has(&["INT", "CHAR", "CLOB", "TEXT", "BLOB"]) && has(&["REAL", "FLOA", "DOUB"])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn columns(sql: &str, is_index: bool) -> (Table, Vec<(String, Value)>) {
        let (kind, name, sql) = ("table".into(), "a \"b".into(), Some(sql.into()));
        let mut found = tables(&[Object { kind, name, root: 2, sql, is_index, encoding: "UTF-8" }]).unwrap();
        let table = Arc::unwrap_or_clone(found.remove(0));
        let columns = table.columns.iter().map(|column| (column.name.clone(), column.default.clone()));
        let columns = columns.collect();
        (table, columns)
    }

    #[test]
    fn tables_are_parsed_without_the_apps_functions_and_collations() {
        let (table, found) = columns(
            "CREATE TABLE \"a \"\"b\"(a TEXT COLLATE own PRIMARY KEY, b REAL DEFAULT 7, c AS (own(a)) STORED, v AS (own(b)), \
             d DEFAULT abc, e DEFAULT (-5), f DEFAULT x'00ff', CHECK (own(b)), UNIQUE (b))",
            false,
        );
        let expected = [
            ("a", Value::Null),
            ("b", Value::real(7.0)),
            ("c", Value::Null),
            ("d", Value::Text(b"abc".into())),
            ("e", Value::Integer(-5)),
            ("f", Value::Blob(vec![0, 255])),
        ];
        assert_eq!(found, expected.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!((table.key, table.alias, table.order), (vec![0], None, None));

        let (table, found) = columns(
            "CREATE TABLE \"a \"\"b\"(v ANY, b TEXT COLLATE own, a INT, c ANY DEFAULT '12', UNIQUE (c), PRIMARY KEY (a DESC, b)) \
             STRICT , without\n Rowid",
            true,
        );
        let expected =
            [("a", Value::Null), ("b", Value::Null), ("v", Value::Null), ("c", Value::Text(b"12".into()))];
        assert_eq!(found, expected.map(|(name, value)| (name.to_owned(), value)));
        let order = table.order.unwrap();
        assert_eq!((order[0].is_descending, order[1].collation.as_str()), (true, "own"));
        assert_eq!((table.key, table.alias), (vec![0, 1], None));
    }

    #[test]
    fn what_follows_the_columns_does_not_matter() {
        for end in ["WITHOUT ROWID ", "WITHOUT/* ) */ROWID -- (", "WITHOUT ROWID\n,\tSTRICT /**/"] {
            let sql = format!(
                "CREATE TABLE \"a \"\"b\"(k TEXT PRIMARY KEY, v INT DEFAULT ('7' -- )\n), w TEXT DEFAULT \"x\") {end}"
            );
            let expected = [("k", Value::Null), ("v", Value::Integer(7)), ("w", Value::Text(b"x".into()))];
            assert_eq!(
                columns(&sql, true).1,
                expected.map(|(name, value)| (name.to_owned(), value)),
                "{end}"
            );
        }
    }

    #[test]
    fn an_invalid_table_is_named_in_the_error() {
        let (kind, name, sql) = ("table".into(), "t".into(), Some("CREATE TABLE t(a, a)".into()));
        let why = tables(&[Object { kind, name, root: 2, sql, is_index: false, encoding: "UTF-8" }])
            .unwrap_err()
            .to_string();
        assert!(why.starts_with("the schema can't be read"), "{why}");
    }
}
