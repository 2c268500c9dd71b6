//! Writes a database as an SQL script, in the form of `.dump` in SQLite's shell. Rows are written while they
//! are read.
//!
//! Unlike `.dump`, this module writes text that isn't UTF-8 or contains a NUL as `CAST(X'…' AS TEXT)`, so that its
//! bytes are preserved, and it keeps `user_version` and `application_id`. It also keeps every rowid, as virtual tables
//! refer to them: a row names its rowid wherever a load would give it another. Comments at its end let a load check the
//! indexes and generated columns that it has computed (`revert/checksums.rs`).

use super::revert::{checksum_comments, shadow_tables};
use crate::sql::splitter::Splitter;
use quire_node_util::extensions::{self, with_hint};
use quire_node_util::keywords::identifier;
use quire_node_util::text::hex;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};
use std::io::{self, Write};

/// Begins the last line of a dump that has failed, before the cause. `sqlite3` ends such a dump in the same way.
pub const FAILURE_PREFIX: &str = "ROLLBACK; -- due to errors: ";
/// The most characters of the cause in that line.
pub const MAX_CAUSE_CHARS: usize = 1000;

/// Why a dump has failed.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// Reading the database failed.
    #[error("reading the database: {}", with_hint(.0))]
    Sqlite(#[from] rusqlite::Error),
    /// Reading a table failed.
    #[error("reading the table {table}: {}", with_hint(.error))]
    Table {
        /// The table's name.
        table: String,
        /// SQLite's error.
        error: rusqlite::Error,
    },
    /// Writing the dump failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// What follows the output of a dump that has failed for this reason.
pub(crate) fn failure_line(why: &str) -> String {
    let cause = why.chars().take(MAX_CAUSE_CHARS).map(|c| if c.is_control() { ' ' } else { c });
    format!("\n{FAILURE_PREFIX}{}\n", String::from_iter(cause))
}

/// The first of these names that is not a table or view of the database.
pub(crate) fn first_missing_table<'a>(
    connection: &Connection,
    tables: &'a [String],
) -> rusqlite::Result<Option<&'a String>> {
    let find =
        "SELECT count(*) FROM sqlite_schema WHERE type IN ('table', 'view') AND lower(name) = lower(?)";
    let mut find = connection.prepare(find)?;
    for table in tables {
        if find.query_row([table], |row| row.get::<_, i64>(0))? == 0 {
            return Ok(Some(table));
        }
    }
    Ok(None)
}

/// Writes the script; with `tables`, only for those tables and their indexes, triggers and shadow tables. The
/// connection must be in a transaction, so that all queries read the same state, and must not be used afterwards.
pub fn dump(connection: &Connection, tables: &[String], out: &mut impl Write) -> Result<(), DumpError> {
    // SQLite opens no table without the collations of its key, which only the app may have. A scan never calls them.
    connection.collation_needed(|connection, name| connection.create_collation(name, str::cmp))?;
    let shadows = if tables.is_empty() { Vec::new() } else { shadow_tables(connection, tables)? };
    let is_selected = |name: &str| {
        tables.is_empty() || tables.iter().chain(&shadows).any(|table| table.eq_ignore_ascii_case(name))
    };
    out.write_all(b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n")?;
    if tables.is_empty() {
        for pragma in ["user_version", "application_id"] {
            let value: i64 = connection.query_row(&format!("PRAGMA {pragma}"), [], |row| row.get(0))?;
            if value != 0 {
                writeln!(out, "PRAGMA {pragma}={value};")?;
            }
        }
    }
    let (mut writable, mut checksums) = (false, String::new());
    // `sqlite_sequence` comes last, as inserts into the other tables would change it.
    let tables_in_order = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND sql IS NOT NULL \
                 ORDER BY tbl_name = 'sqlite_sequence', rowid";
    for (name, sql) in names_and_sql(connection, tables_in_order)? {
        let lower = name.to_ascii_lowercase();
        if lower == "sqlite_sequence" {
            if !tables.is_empty() {
                write_counters(connection, is_selected, out)?;
            } else if has_autoincrement(connection)? {
                out.write_all(b"DELETE FROM sqlite_sequence;\n")?;
                write_rows(connection, &name, out)?;
            }
            continue;
        }
        if !is_selected(&name) {
            continue;
        }
        if lower == "sqlite_stat1" {
            out.write_all(b"ANALYZE sqlite_schema;\n")?;
        } else if lower.starts_with("sqlite_") {
            // This also skips the query planner's samples in `sqlite_stat4`, a table that most builds of SQLite lack.
            continue;
        } else if is_virtual(&sql) {
            // A virtual table's content is in its shadow tables, which are dumped like ordinary tables.
            if !writable {
                out.write_all(b"PRAGMA writable_schema=ON;\n")?;
                writable = true;
            }
            out.write_all(b"INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table',")?;
            text(name.as_bytes(), out)?;
            out.write_all(b",")?;
            text(name.as_bytes(), out)?;
            out.write_all(b",0,")?;
            text(&sql, out)?;
            out.write_all(b");\n")?;
            continue;
        } else {
            write_definition(&name, &sql, out)?;
            checksums += &checksum_comments(connection, &name)?;
        }
        write_rows(connection, &name, out)?;
    }
    let other_objects = "SELECT CASE type WHEN 'view' THEN name ELSE tbl_name END, sql FROM sqlite_schema \
                WHERE type IN ('index', 'trigger', 'view') AND sql IS NOT NULL \
                ORDER BY CASE type WHEN 'view' THEN 0 WHEN 'index' THEN 1 ELSE 2 END, rowid";
    for (name, sql) in names_and_sql(connection, other_objects)? {
        if is_selected(&name) {
            write_definition(&name, &sql, out)?;
        }
    }
    if writable {
        out.write_all(b"PRAGMA writable_schema=OFF;\n")?;
    }
    Ok(writeln!(out, "{checksums}COMMIT;")?)
}

/// Reads a name and a statement from each row. The statement may have text in any encoding.
fn names_and_sql(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<(String, Vec<u8>)>> {
    let mut statement = connection.prepare(sql)?;
    let pair = |row: &Row<'_>| Ok((row.get(0)?, row.get_ref(1)?.as_bytes()?.to_vec()));
    statement.query_map([], pair)?.collect()
}

/// Whether any table may use AUTOINCREMENT. `sqlite_sequence` remains, empty, after the last one is dropped.
fn has_autoincrement(connection: &Connection) -> rusqlite::Result<bool> {
    let find =
        "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%autoincrement%')";
    connection.query_row(find, [], |row| row.get(0))
}

fn is_virtual(sql: &[u8]) -> bool {
    let mut words = sql.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    words.next().is_some_and(|word| word.eq_ignore_ascii_case(b"create"))
        && words.next().is_some_and(|word| word.eq_ignore_ascii_case(b"virtual"))
}

/// Writes the statement that creates a table or a view, or one of its indexes or triggers.
fn write_definition(table: &str, sql: &[u8], out: &mut impl Write) -> io::Result<()> {
    // A `sqlite3` that has loaded the extension already has its tables.
    if extensions::creates(table) {
        write_statement(&if_not_exists(sql), out)
    } else {
        write_statement(sql, out)
    }
}

/// Adds `IF NOT EXISTS` to a statement of the schema, whose first words SQLite has normalized.
fn if_not_exists(sql: &[u8]) -> Vec<u8> {
    for kind in ["TABLE", "VIEW", "INDEX", "UNIQUE INDEX", "TRIGGER"] {
        let start = format!("CREATE {kind} ");
        if let Some(rest) = sql.strip_prefix(start.as_bytes()) {
            return [start.as_bytes(), b"IF NOT EXISTS ", rest].concat();
        }
    }
    sql.to_vec()
}

/// Writes a statement of the schema. An open comment at its end must not hide the next statement.
fn write_statement(sql: &[u8], out: &mut impl Write) -> io::Result<()> {
    let mut splitter = Splitter::default();
    sql.iter().for_each(|byte| _ = splitter.feed(*byte));
    out.write_all(sql)?;
    writeln!(out, "{};", splitter.comment_terminator())
}

/// Writes the rows of a table, without generated columns.
fn write_rows(connection: &Connection, table: &str, out: &mut impl Write) -> Result<(), DumpError> {
    let failed = |error| DumpError::Table { table: table.to_owned(), error };
    let Layout { columns, hidden_rowid } = Layout::of(connection, table).map_err(failed)?;
    let (name, list) = (identifier(table), columns.join(","));
    let insert = format!("INSERT INTO {name} VALUES(");
    // An index could return the rows in another order.
    let select = match hidden_rowid {
        Some(rowid) => format!("SELECT {list},{rowid} FROM {name} NOT INDEXED ORDER BY {rowid}"),
        None => format!("SELECT {list} FROM {name} NOT INDEXED"),
    };
    let mut select = connection.prepare(&select).map_err(failed)?;
    let mut rows = select.query([]).map_err(failed)?;
    // The rowid that a load would give the next row.
    let mut next_rowid = 1;
    while let Some(row) = rows.next().map_err(failed)? {
        let rowid = if hidden_rowid.is_some() { row.get(columns.len())? } else { next_rowid };
        match hidden_rowid {
            Some(column) if rowid != next_rowid => {
                write!(out, "INSERT INTO {name}({column},{list}) VALUES({rowid},")?;
            }
            _ => out.write_all(insert.as_bytes())?,
        }
        next_rowid = i64::saturating_add(rowid, 1);
        for column in 0..columns.len() {
            if column > 0 {
                out.write_all(b",")?;
            }
            write_value(row.get_ref(column)?, out)?;
        }
        out.write_all(b");\n")?;
    }
    Ok(())
}

/// What a dump saves of each row of a table.
struct Layout {
    /// The quoted names of the columns that aren't generated.
    columns: Vec<String>,
    /// A name for the rowid. `None` if there is no rowid, if a column is its alias, or if no statement can have it beside
    /// the columns, which take all of its names or are as many as SQLite allows.
    hidden_rowid: Option<&'static str>,
}

impl Layout {
    fn of(connection: &Connection, table: &str) -> rusqlite::Result<Layout> {
        let (mut columns, mut names) = (Vec::new(), vec!["rowid", "_rowid_", "oid"]);
        let (mut has_key, mut has_key_index, mut is_without_rowid) = (false, false, false);
        connection.pragma(Some("main"), "table_xinfo", table, |column| {
            let name: String = column.get("name")?;
            names.retain(|free| !free.eq_ignore_ascii_case(&name));
            has_key |= column.get::<_, bool>("pk")?;
            if !column.get::<_, bool>("hidden")? {
                columns.push(identifier(&name));
            }
            Ok(())
        })?;
        connection.pragma(Some("main"), "index_list", table, |index| {
            has_key_index |= index.get_ref("origin")?.as_str()? == "pk";
            Ok(())
        })?;
        // Of all tables, only those without rowids count as indexes.
        connection.pragma(Some("main"), "index_info", table, |_| {
            is_without_rowid = true;
            Ok(())
        })?;
        // Any other primary key has an index, even `INTEGER PRIMARY KEY DESC`.
        let has_alias = has_key && !has_key_index;
        // Nothing refers to the rowids of SQLite's own tables, and the target may have rows in them.
        let is_hidden = !has_alias && !is_without_rowid && !table.starts_with("sqlite_");
        let fits = columns.len() < connection.limit(Limit::SQLITE_LIMIT_COLUMN)? as usize;
        let hidden_rowid = if is_hidden && fits { names.first().copied() } else { None };
        Ok(Layout { columns, hidden_rowid })
    }
}

/// Writes the AUTOINCREMENT counters of the selected tables, and leaves the target's others alone.
fn write_counters(
    connection: &Connection,
    is_selected: impl Fn(&str) -> bool,
    out: &mut impl Write,
) -> Result<(), DumpError> {
    let mut select =
        connection.prepare("SELECT CAST(name AS TEXT), seq FROM sqlite_sequence WHERE name NOTNULL")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let table: String = row.get(0)?;
        if is_selected(&table) {
            out.write_all(b"DELETE FROM sqlite_sequence WHERE name=")?;
            text(table.as_bytes(), out)?;
            out.write_all(b";\nINSERT INTO sqlite_sequence VALUES(")?;
            text(table.as_bytes(), out)?;
            out.write_all(b",")?;
            write_value(row.get_ref(1)?, out)?;
            out.write_all(b");\n")?;
        }
    }
    Ok(())
}

fn write_value(value: ValueRef<'_>, out: &mut impl Write) -> io::Result<()> {
    match value {
        ValueRef::Null => out.write_all(b"NULL"),
        ValueRef::Integer(number) => write!(out, "{number}"),
        // SQLite reads a number that is too large as infinity.
        ValueRef::Real(number) if number.is_infinite() => {
            out.write_all(if number > 0.0 { b"9.0e+999" } else { b"-9.0e+999" })
        }
        // The shortest form that round-trips, always with a decimal point or an exponent.
        ValueRef::Real(number) => write!(out, "{number:?}"),
        ValueRef::Text(bytes) => text(bytes, out),
        ValueRef::Blob(bytes) => write_blob(bytes, out),
    }
}

/// Writes a string as an SQL expression whose value survives a conversion of the script's line endings.
pub fn text(bytes: &[u8], out: &mut impl Write) -> io::Result<()> {
    if bytes.contains(&0) || std::str::from_utf8(bytes).is_err() {
        out.write_all(b"CAST(")?;
        write_blob(bytes, out)?;
        return out.write_all(b" AS TEXT)");
    }
    if !bytes.contains(&b'\r') {
        return write_quoted(bytes, out);
    }
    // SQLite's shell converts CRLF to LF, so each CR is written as a marker.
    let is_free = |marker: &String| !bytes.windows(marker.len()).any(|part| part == marker.as_bytes());
    let markers = std::iter::once("\\r".to_owned()).chain((0u32..).map(|n| format!("\\r{n}")));
    let marker = markers.into_iter().find(is_free).unwrap_or_default();
    let parts: Vec<_> = bytes.split(|byte| *byte == b'\r').collect();
    out.write_all(b"replace(")?;
    write_quoted(&parts.join(marker.as_bytes()), out)?;
    write!(out, ",'{marker}',char(13))")
}

fn write_quoted(bytes: &[u8], out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"'")?;
    let mut parts = bytes.split(|byte| *byte == b'\'');
    out.write_all(parts.next().unwrap_or_default())?;
    for part in parts {
        out.write_all(b"''")?;
        out.write_all(part)?;
    }
    out.write_all(b"'")
}

fn write_blob(bytes: &[u8], out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"X'")?;
    bytes.chunks(1024).try_for_each(|chunk| out.write_all(hex(chunk).as_bytes()))?;
    out.write_all(b"'")
}

#[cfg(test)]
mod tests {
    mod random;

    use super::*;
    use crate::backup::script;
    use quire_node_load::Stop;
    use std::time::Duration;

    const SCHEMA: &str = r#"
        PRAGMA user_version = 7;
        CREATE TABLE "odd ""name" (id INTEGER PRIMARY KEY AUTOINCREMENT, "a b", c AS ("a b" || '!'), d -- end
        );
        CREATE TABLE plain(x, y) ;
        CREATE TABLE pairs(k TEXT PRIMARY KEY, v) WITHOUT ROWID;
        CREATE INDEX by_y ON plain(y);
        CREATE VIEW seen AS SELECT x FROM plain;
        CREATE TRIGGER after_insert AFTER INSERT ON plain BEGIN
            INSERT INTO pairs VALUES (new.x || ';' || random(), 'END;'); SELECT 1; END;
        CREATE VIRTUAL TABLE words USING fts5(body);
        INSERT INTO words VALUES ('to be or not to be'), ('it''s');
        INSERT INTO "odd ""name"("a b", d) VALUES ('it''s', 1.5), (X'00ff27', 1e300), (NULL, 9e999), ('a;b', -0.1);
        INSERT INTO "odd ""name"("a b", d) VALUES (CAST(X'6100ff' AS TEXT), -9223372036854775807);
        INSERT INTO plain VALUES (1, 2), ('three', 4.25);
        DELETE FROM "odd ""name" WHERE id = 2;
    "#;

    fn contents(connection: &Connection) -> Vec<String> {
        let mut found = Vec::new();
        for sql in [
            "SELECT quote(type) || quote(name) || quote(sql) FROM sqlite_schema ORDER BY type, name",
            "SELECT id || quote(hex(\"a b\")) || typeof(\"a b\") || quote(d) || c FROM \"odd \"\"name\"",
            "SELECT quote(x) || quote(y) FROM seen JOIN plain USING (x)",
            "SELECT quote(k) || quote(v) FROM pairs",
            "SELECT name || seq FROM sqlite_sequence",
            "SELECT body FROM words WHERE words MATCH 'be'",
            "SELECT user_version FROM pragma_user_version",
        ] {
            let mut statement = connection.prepare(sql).unwrap();
            let rows = statement.query_map([], |row| Ok(format!("{:?}", row.get_ref(0)?))).unwrap();
            found.extend(rows.map(Result::unwrap));
        }
        found
    }

    #[test]
    fn a_dump_round_trips() {
        let from = Connection::open_in_memory().unwrap();
        from.execute_batch(SCHEMA).unwrap();
        let mut sql = Vec::new();
        dump(&from, &[], &mut sql).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy");
        let stop = Stop::after(Duration::from_secs(600));
        script::run(&mut Connection::open(&path).unwrap(), sql.as_slice(), &stop).unwrap();
        let again = Connection::open(&path).unwrap();
        assert_eq!(contents(&again), contents(&from), "{}", String::from_utf8_lossy(&sql));
        assert_eq!(again.query_row("PRAGMA integrity_check", [], |r| r.get(0)), Ok("ok".to_owned()));
    }

    #[test]
    fn unusual_schemas_and_texts_round_trip() {
        let from = Connection::open_in_memory().unwrap();
        let run = |connection: &Connection, sql: &[u8]| {
            crate::sql::ffi::execute(connection, &std::ffi::CString::new(sql).unwrap()).unwrap();
        };
        run(&from, b"CREATE TABLE gone(id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE gone");
        run(&from, b"CREATE TABLE t(x DEFAULT 'gr\xf6\xdfer'); INSERT INTO t DEFAULT VALUES");
        run(&from, b"CREATE VIEW seen AS SELECT x FROM t /* never ends");
        run(&from, b"CREATE INDEX by_x ON t(x) -- ends with the line");
        run(&from, b"INSERT INTO t VALUES ('a\r\nb\\rc'), ('\x01')");
        let mut sql = Vec::new();
        dump(&from, &[], &mut sql).unwrap();
        let mut to = Connection::open_in_memory().unwrap();
        script::run(&mut to, sql.as_slice(), &Stop::after(Duration::from_secs(600))).unwrap();
        let contents = |connection: &Connection| {
            let mut statement = connection.prepare("SELECT hex(x) FROM seen ORDER BY x").unwrap();
            let rows = statement.query_map([], |row| row.get::<_, String>(0)).unwrap();
            rows.map(Result::unwrap).collect::<Vec<_>>()
        };
        assert_eq!(contents(&to), contents(&from), "{}", String::from_utf8_lossy(&sql));
        let names = "SELECT group_concat(name) FROM (SELECT name FROM sqlite_schema ORDER BY name)";
        assert_eq!(to.query_row(names, [], |row| row.get(0)), Ok("by_x,seen,t".to_owned()));
        // SQLite's shell would drop a CR at the end of a line.
        assert!(!sql.contains(&b'\r'));
    }

    #[test]
    fn a_dump_of_a_full_text_table_includes_its_shadow_tables() {
        let from = Connection::open_in_memory().unwrap();
        from.execute_batch(SCHEMA).unwrap();
        from.execute_batch("CREATE VIRTUAL TABLE words_more USING fts5(body)").unwrap();
        let mut sql = Vec::new();
        dump(&from, &["Words".to_owned()], &mut sql).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let open = || Connection::open(dir.path().join("copy")).unwrap();
        script::run(&mut open(), sql.as_slice(), &Stop::after(Duration::from_secs(600))).unwrap();
        let find = "SELECT count(*) FROM words WHERE words MATCH 'be'";
        assert_eq!(open().query_row(find, [], |row| row.get(0)), Ok(1));
        let script = String::from_utf8(sql).unwrap();
        assert!(!script.contains("words_more") && !script.contains("plain"), "{script}");
    }

    #[test]
    fn a_table_with_the_most_columns_round_trips() {
        let from = Connection::open_in_memory().unwrap();
        let columns = Vec::from_iter((0..2000).map(|n| format!("c{n}"))).join(",");
        from.execute_batch(&format!("CREATE TABLE t({columns}); INSERT INTO t(rowid, c1999) VALUES (5, 7)"))
            .unwrap();
        let mut sql = Vec::new();
        dump(&from, &[], &mut sql).unwrap();
        let mut to = Connection::open_in_memory().unwrap();
        script::run(&mut to, sql.as_slice(), &Stop::after(Duration::from_secs(600))).unwrap();
        assert_eq!(to.query_row("SELECT c1999 FROM t", [], |row| row.get(0)), Ok(7));
    }

    #[test]
    fn selected_tables_are_dumped() {
        let from = Connection::open_in_memory().unwrap();
        from.execute_batch(SCHEMA).unwrap();
        let mut sql = Vec::new();
        let tables = ["Plain".to_owned()];
        assert_eq!(first_missing_table(&from, &tables).unwrap(), None);
        assert_eq!(first_missing_table(&from, &["none".to_owned()]).unwrap(), Some(&"none".to_owned()));
        dump(&from, &tables, &mut sql).unwrap();
        let sql = String::from_utf8(sql).unwrap();
        assert!(sql.contains("INSERT INTO \"plain\" VALUES('three',4.25);\n"), "{sql}");
        assert!(sql.contains("CREATE INDEX by_y") && sql.contains("CREATE TRIGGER after_insert"), "{sql}");
        for other in ["odd", "INTO \"pairs\"", "words", "VIEW", "sqlite_sequence"] {
            assert!(!sql.contains(other), "{other}: {sql}");
        }
    }
}
