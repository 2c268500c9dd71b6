//! A random database and its restored dump must answer the same queries, whether Quire or `sqlite3` restores it.

use crate::backup::dump::dump;
use crate::backup::load;
use crate::skip::skip;
use proptest::prelude::*;
use quire_node_load::Stop;
use rusqlite::Connection;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const WORDS: [&str; 4] = ["alpha", "bravo", "charlie", "delta"];

/// What follows the name of a table, and a name for its rowid. Each has a unique number `k` and a text `body`.
const TABLES: [(&str, &str); 15] = [
    ("(k, body)", "rowid"),
    ("(k TEXT PRIMARY KEY, body)", "rowid"),
    ("(k INT PRIMARY KEY, body TEXT) STRICT", "rowid"),
    ("(k INTEGER PRIMARY KEY, body)", "rowid"),
    ("(k INTEGER PRIMARY KEY DESC, body)", "rowid"),
    ("(k INTEGER, body, PRIMARY KEY(k DESC))", "rowid"),
    ("(k INTEGER, body, PRIMARY KEY(body, k))", "rowid"),
    ("(id INTEGER PRIMARY KEY AUTOINCREMENT, k, body)", "rowid"),
    ("(k INTEGER PRIMARY KEY, body) WITHOUT ROWID", "k"),
    ("(k, body, RowId DEFAULT 'mine')", "_rowid_"),
    ("(k, body, rowid AS (k + 1), _ROWID_ DEFAULT 5)", "oid"),
    ("(k UNIQUE, body, rowid, _rowid_, oid)", "k"),
    ("(early AS (body || '!') STORED, k, late AS (-k), body)", "rowid"),
    ("(k, body, wide BLOB, UNIQUE(body, k, wide))", "rowid"),
    ("(k, \"it's \"\"odd\"\"\" DEFAULT 1.5, body)", "rowid"),
];

/// A virtual table `{v}` that refers to the rows of `{t}` by their rowids.
#[derive(Clone, Copy, Debug)]
struct Index {
    module: &'static str,
    insert: &'static str,
    /// Without it, the index keeps the entries of deleted rows.
    delete: Option<&'static str>,
    /// Selects rowids.
    search: &'static str,
}

const INSERT_TEXT: &str = "INSERT INTO {v}(rowid, body) VALUES (new.{id}, new.body)";
const INSERT_DOCUMENT: &str = "INSERT INTO {v}(docid, body) VALUES (new.{id}, new.body)";
const DELETE_TEXT: &str = "INSERT INTO {v}({v}, rowid, body) VALUES ('delete', old.{id}, old.body)";
const DELETE_ROW: &str = "DELETE FROM {v} WHERE rowid = old.{id}";
const MATCH: &str = "SELECT rowid FROM {v} WHERE {v} MATCH '{word}'";
const INDEXES: [Index; 7] = [
    Index { module: "fts5(body)", insert: INSERT_TEXT, delete: Some(DELETE_ROW), search: MATCH },
    Index {
        module: "fts5(body, content={t}, content_rowid={id})",
        insert: INSERT_TEXT,
        delete: Some(DELETE_TEXT),
        search: MATCH,
    },
    Index { module: "fts5(body, content='')", insert: INSERT_TEXT, delete: Some(DELETE_TEXT), search: MATCH },
    Index { module: "fts4(body)", insert: INSERT_DOCUMENT, delete: Some(DELETE_ROW), search: MATCH },
    Index { module: "fts4(body, content={t})", insert: INSERT_DOCUMENT, delete: None, search: MATCH },
    Index { module: "fts4(body, content='')", insert: INSERT_DOCUMENT, delete: None, search: MATCH },
    Index {
        module: "rtree(id, low, high)",
        insert: "INSERT INTO {v} VALUES (new.{id}, length(new.body), 9)",
        delete: Some(DELETE_ROW),
        search: "SELECT id FROM {v} WHERE low <= length('{word}')",
    },
];

#[derive(Clone, Debug)]
enum Step {
    Insert(&'static str),
    InsertAt(i64, &'static str),
    Delete(&'static str),
}

#[derive(Clone, Debug)]
struct Table {
    definition: (&'static str, &'static str),
    index: Option<Index>,
    steps: Vec<Step>,
}

fn table() -> impl Strategy<Value = Table> {
    let word = || proptest::sample::select(&WORDS[..]);
    let rowid = prop_oneof![4 => -3..30i64, 1 => Just(i64::MIN), 1 => Just(1 << 40)];
    let step = prop_oneof![
        4 => word().prop_map(Step::Insert),
        1 => (rowid, word()).prop_map(|(rowid, word)| Step::InsertAt(rowid, word)),
        1 => word().prop_map(Step::Delete),
    ];
    let index = proptest::option::weighted(0.7, proptest::sample::select(&INDEXES[..]));
    (proptest::sample::select(&TABLES[..]), index, proptest::collection::vec(step, 0..14))
        .prop_map(|(definition, index, steps)| Table { definition, index, steps })
}

impl Table {
    /// Creates and fills `tN` and `vN`. Returns the queries that show their content.
    fn create(&self, db: &Connection, n: usize) -> Vec<String> {
        let (definition, id) = self.definition;
        let expand = |sql: &str| {
            sql.replace("{t}", &format!("t{n}")).replace("{v}", &format!("v{n}")).replace("{id}", id)
        };
        let run = |sql: String| db.execute_batch(&expand(&sql));
        run(format!("CREATE TABLE t{n}{definition}")).unwrap();
        let mut queries = vec![format!("SELECT {id}, * FROM t{n} NOT INDEXED")];
        if definition.contains("AUTOINCREMENT") {
            queries.push(format!("SELECT seq FROM sqlite_sequence WHERE name = 't{n}'"));
        }
        if let Some(Index { module, insert, delete, search }) = self.index {
            run(format!("CREATE VIRTUAL TABLE v{n} USING {module}")).unwrap();
            run(format!("CREATE TRIGGER added{n} AFTER INSERT ON t{n} BEGIN {insert}; END")).unwrap();
            if let Some(delete) = delete {
                run(format!("CREATE TRIGGER gone{n} AFTER DELETE ON t{n} BEGIN {delete}; END")).unwrap();
            }
            let found = format!("SELECT k, body FROM t{n} WHERE {id} IN ({search}) ORDER BY k");
            queries.extend(WORDS.map(|word| expand(&found).replace("{word}", word)));
        }
        for (at, step) in self.steps.iter().enumerate() {
            // The keys have another order than the rows.
            let k = 100 + at * 7 % 17;
            let done = run(match step {
                Step::Insert(word) => format!("INSERT INTO t{n}(k, body) VALUES ({k}, '{word}')"),
                Step::InsertAt(rowid, word) => {
                    format!("INSERT INTO t{n}({id}, k, body) VALUES ({rowid}, {k}, '{word}')")
                }
                Step::Delete(word) => format!("DELETE FROM t{n} WHERE body = '{word}'"),
            });
            // The rowid may be taken.
            if let Err(error) = done {
                assert_eq!(
                    error.sqlite_error_code(),
                    Some(rusqlite::ErrorCode::ConstraintViolation),
                    "{error}"
                );
            }
        }
        queries
    }
}

fn answers(db: &Connection, queries: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for query in queries {
        let mut select = db.prepare(query).unwrap();
        let width = select.column_count();
        let values = |row: &rusqlite::Row<'_>| (0..width).map(|at| row.get(at)).collect();
        let rows: Vec<Vec<rusqlite::types::Value>> =
            select.query_map([], values).unwrap().map(Result::unwrap).collect();
        found.push(format!("{query}: {rows:?}"));
    }
    found
}

/// Restores a dump of a random database, or of its first table, into a new file of a directory.
fn compare(cases: u32, restore: impl Fn(&[u8], &Path)) {
    let databases = (proptest::collection::vec(table(), 1..4), any::<bool>(), any::<bool>());
    let config = ProptestConfig { cases, ..ProptestConfig::default() };
    let ran =
        proptest::test_runner::TestRunner::new(config).run(&databases, |(tables, is_analyzed, is_whole)| {
            let original = Connection::open_in_memory().unwrap();
            let queries =
                Vec::from_iter(tables.iter().enumerate().map(|(n, table)| table.create(&original, n)));
            if is_analyzed {
                original.execute_batch("ANALYZE").unwrap();
            }
            let (selected, mut queries) = match is_whole {
                true => (vec![], queries.concat()),
                false => (vec!["t0".to_owned(), "v0".to_owned()], queries[0].clone()),
            };
            if is_whole {
                queries.push(
                    "SELECT name, sql FROM sqlite_schema WHERE name != 'sqlite_stat4' ORDER BY 1".into(),
                );
            }
            if is_whole && is_analyzed {
                queries.push("SELECT * FROM sqlite_stat1".into());
            }
            let expected = answers(&original, &queries);
            let mut script = Vec::new();
            dump(&original, &selected, &mut script).unwrap();
            // A memory file system, so that cases don't wait for the disk.
            let dir = tempfile::tempdir_in("/dev/shm").unwrap();
            let file = dir.path().join("restored");
            restore(&script, &file);
            let found = answers(&Connection::open(file).unwrap(), &queries);
            prop_assert_eq!(found, expected, "{}", String::from_utf8_lossy(&script));
            Ok(())
        });
    ran.unwrap();
}

#[test]
fn a_restored_dump_gives_the_same_answers() {
    compare(150, |script, file| {
        let staged = load::stage(file.parent().unwrap(), script).unwrap();
        let ready = load::prepare(staged, None, &Stop::after(Duration::from_secs(600))).unwrap();
        std::fs::rename(&ready.path, file).unwrap();
    });
}

#[test]
fn a_dump_that_sqlite3_restores_gives_the_same_answers() {
    if Command::new("sqlite3").arg("--version").output().is_err() {
        return skip("sqlite3 is not installed");
    }
    compare(80, |script, file| {
        let input = file.with_extension("sql");
        std::fs::write(&input, script).unwrap();
        let mut sqlite3 = Command::new("sqlite3");
        sqlite3.args(["-bail", "-batch"]).arg(file).stdin(std::fs::File::open(input).unwrap());
        let output = sqlite3.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    });
}
