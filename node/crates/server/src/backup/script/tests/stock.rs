//! Random scripts must produce the same database as they do in the installed `sqlite3` shell.

use crate::backup::script::run;
use crate::skip;
use proptest::prelude::*;
use quire_node_load::Stop;
use rusqlite::Connection;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Strings that could be mistaken for SQL syntax.
const TEXTS: [&str; 14] = [
    "",
    "it''s",
    "a;b",
    "-- no comment",
    "/* nor this",
    "*/",
    "line\nend; --\n",
    "END;",
    "größer 漢字 🦀",
    "\"double\" `back` [square]",
    "\t\\n ",
    "CREATE TRIGGER",
    "x'00'",
    "\u{feff}",
];
/// Separators between statements.
const GAPS: [&str; 6] =
    [";\n", ";", " ; ;\n\n", "; -- it's; a comment\n", ";\n/* BEGIN; 'x */\n", " /* \" */ ;\r\n"];

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        proptest::sample::select(TEXTS.to_vec()).prop_map(|text| format!("'{text}'")),
        "[ -&(-~é\n]{0,12}".prop_map(|text| format!("'{text}'")),
        proptest::collection::vec(any::<u8>(), 0..6)
            .prop_map(|bytes| { format!("x'{}'", hex::encode(bytes)) }),
        any::<i64>().prop_map(|n| n.to_string()),
        (-1000..1000i32).prop_map(|n| format!("{}", f64::from(n) / 8.0)),
        Just("NULL".to_owned()),
    ]
}

fn statement() -> impl Strategy<Value = String> {
    const FIXED: [&str; 24] = [
        "BEGIN",
        "BEGIN IMMEDIATE",
        "COMMIT",
        "END TRANSACTION",
        "ROLLBACK",
        "SAVEPOINT a",
        "SAVEPOINT \"b;c\"",
        "RELEASE a",
        "RELEASE \"b;c\"",
        "ROLLBACK TO a",
        "ROLLBACK TRANSACTION TO SAVEPOINT \"b;c\"",
        "CREATE TRIGGER IF NOT EXISTS log AFTER INSERT ON t BEGIN INSERT INTO seen VALUES(new.x); SELECT 1; END",
        "CREATE TRIGGER IF NOT EXISTS \"end;\" AFTER DELETE ON t WHEN old.x IS NOT NULL BEGIN\n\
         INSERT INTO seen SELECT CASE WHEN typeof(old.x) = 'text' THEN 'gone; ' || old.x ELSE 0 END; -- END;\nEND",
        "DROP TRIGGER IF EXISTS log",
        "DELETE FROM t WHERE rowid % 3 = 0",
        "UPDATE t SET x = x || ';' WHERE typeof(x) = 'text'",
        "CREATE INDEX IF NOT EXISTS by_x ON t(x)",
        "CREATE VIEW IF NOT EXISTS v AS SELECT x AS \"a;b\" FROM t -- the end",
        "CREATE TABLE IF NOT EXISTS \"odd;name\"(x DEFAULT ';')",
        "DROP TABLE IF EXISTS \"odd;name\"",
        "PRAGMA user_version=7",
        "PRAGMA foreign_keys=ON",
        "INSERT OR IGNORE INTO u VALUES(1), (2)",
        "INSERT OR REPLACE INTO u VALUES(2), (3)",
    ];
    prop_oneof![
        2 => proptest::sample::select(FIXED.to_vec()).prop_map(str::to_owned),
        1 => value().prop_map(|value| format!("INSERT INTO t VALUES({value})")),
        1 => value().prop_map(|value| format!("INSERT INTO seen SELECT x FROM t WHERE x IS NOT {value}")),
    ]
}

/// The entire content of a database.
fn contents(path: &Path) -> Vec<String> {
    let connection = Connection::open(path).unwrap();
    let mut found = Vec::new();
    for sql in [
        "SELECT quote(type) || quote(name) || quote(sql) FROM sqlite_schema ORDER BY type, name",
        "SELECT rowid || quote(x) FROM t",
        "SELECT rowid || quote(x) FROM seen",
        "SELECT x FROM u",
        "SELECT user_version FROM pragma_user_version",
        "SELECT integrity_check FROM pragma_integrity_check",
    ] {
        let mut statement = connection.prepare(sql).unwrap();
        let rows = statement.query_map([], |row| Ok(format!("{:?}", row.get_ref(0)?))).unwrap();
        found.extend(rows.map(Result::unwrap));
    }
    found
}

/// Pipes a script into `sqlite3`. Returns false if the shell reports an error.
fn sqlite3(path: &Path, script: &str) -> bool {
    let mut command = Command::new("sqlite3");
    let command = command.args(["-bail", "-batch"]).arg(path);
    let command = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    // After an error, the shell stops reading its input.
    let _ = child.stdin.take().unwrap().write_all(script.as_bytes());
    child.wait().unwrap().success()
}

#[test]
fn scripts_leave_what_they_leave_in_sqlite3() {
    if Command::new("sqlite3").arg("--version").output().is_err() {
        return skip::skip("sqlite3 is not installed");
    }
    const SETUP: &str = "CREATE TABLE t(x); CREATE TABLE seen(x); CREATE TABLE u(x INTEGER PRIMARY KEY);\n";
    // Use a memory file system, so that cases don't wait for the disk.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let step = (statement(), proptest::sample::select(GAPS.to_vec()));
    let compared = std::cell::Cell::new(0);
    let mut runner = proptest::test_runner::TestRunner::default();
    let ran = runner.run(&proptest::collection::vec(step, 0..14), |steps| {
        // First detect scripts that fail or end inside a transaction: `sqlite3` applies those partially.
        let model = Connection::open_in_memory().unwrap();
        model.execute_batch(SETUP).unwrap();
        let mut script = SETUP.to_owned();
        let mut all_succeeded = true;
        for (sql, gap) in &steps {
            let ends = sql == "COMMIT" || sql.starts_with("END");
            // `sqlite3` rejects a COMMIT outside a transaction. Quire accepts it, as some programs' dumps have one.
            if ends && model.is_autocommit() {
                continue;
            }
            // A comment at the end of the statement would hide the semicolon.
            let sql = format!("{sql}{}", if sql.contains("-- the end") { "\n" } else { "" });
            all_succeeded &= model.execute_batch(&sql).is_ok();
            script += &sql;
            script += gap;
        }
        let (quire, stock) = (dir.path().join("ours"), dir.path().join("stock"));
        let _ = (std::fs::remove_file(&quire), std::fs::remove_file(&stock));
        let stop = Stop::after(Duration::from_secs(600));
        let done = run(&mut Connection::open(&quire).unwrap(), script.as_bytes(), &stop);
        if !all_succeeded || !model.is_autocommit() {
            prop_assert!(done.is_err(), "{}", script);
            return Ok(());
        }
        prop_assert!(done.is_ok(), "{:?}: {}", done, script);
        prop_assert!(sqlite3(&stock, &script), "{}", script);
        prop_assert_eq!(contents(&quire), contents(&stock), "{}", script);
        compared.set(compared.get() + 1);
        Ok(())
    });
    ran.unwrap();
    assert!(compared.get() > 20, "only {} scripts ran to their end", compared.get());
}
