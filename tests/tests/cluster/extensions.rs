//! `--load-extension`: queries, undo, dumps and loads give the same results as `sqlite3` with that extension.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use quire_tests::admin::{quire, quire_fails};
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::{Program, skip};
use quire_tests::http::{get, ok, post};
use quire_tests::toolchains::{ProgramGroup, lock_build_dir, run_step};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Like most extensions, it doesn't mark its function as harmless.
const TWICE: &str = r#"
#include <sqlite3ext.h>
SQLITE_EXTENSION_INIT1
static void twice(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3_result_int64(context, 2 * sqlite3_value_int64(values[0]));
}
int sqlite3_twice_init(sqlite3 *db, char **error, const sqlite3_api_routines *api) {
    SQLITE_EXTENSION_INIT2(api);
    return sqlite3_create_function(db, "twice", 1, SQLITE_UTF8 | SQLITE_DETERMINISTIC, 0, twice, 0, 0);
}
"#;

/// Creates and reads a table when it loads. `note(text)` writes to that table. `keep(sql)` prepares a statement that it
/// never finalizes, and `hold(sql)` one that the function's destructor does.
const NOTES: &str = r#"
#include <sqlite3ext.h>
#include <stdlib.h>
SQLITE_EXTENSION_INIT1
static void note(sqlite3_context *context, int count, sqlite3_value **values) {
    char *sql = sqlite3_mprintf("INSERT INTO notes VALUES (%Q)", sqlite3_value_text(values[0]));
    int code = sqlite3_exec(sqlite3_context_db_handle(context), sql, 0, 0, 0);
    sqlite3_free(sql);
    if (code) sqlite3_result_error_code(context, code);
}
static void keep(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3_stmt *lost, **held = sqlite3_user_data(context), **statement = held ? held : &lost;
    const char *sql = (const char *)sqlite3_value_text(values[0]);
    int code = sqlite3_prepare_v2(sqlite3_context_db_handle(context), sql, -1, statement, 0);
    if (code) return sqlite3_result_error_code(context, code);
    sqlite3_step(*statement);
    sqlite3_reset(*statement);
}
static void release(void *held) {
    if (sqlite3_finalize(*(sqlite3_stmt **)held) == SQLITE_MISUSE) abort();
    free(held);
}
int sqlite3_notes_init(sqlite3 *db, char **error, const sqlite3_api_routines *api) {
    SQLITE_EXTENSION_INIT2(api);
    sqlite3_create_function(db, "note", 1, SQLITE_UTF8, 0, note, 0, 0);
    sqlite3_create_function(db, "keep", 1, SQLITE_UTF8, 0, keep, 0, 0);
    sqlite3_create_function_v2(db, "hold", 1, SQLITE_UTF8, calloc(1, sizeof(void *)), keep, 0, 0, release);
    return sqlite3_exec(db, "CREATE TABLE IF NOT EXISTS notes(body); CREATE INDEX IF NOT EXISTS by_body ON notes(body);"
                            "SELECT body FROM notes", 0, 0, error);
}
"#;

/// Returns the library's path.
fn build(dir: &Path, name: &str, source: &str) -> String {
    let (file, library) = (format!("{name}.c"), format!("{name}.so"));
    std::fs::write(dir.join(&file), source).unwrap();
    run_step(Command::new("gcc").args(["-shared", "-fPIC", "-o", &library, &file]).current_dir(dir)).unwrap();
    dir.join(library).display().to_string()
}

fn build_twice(dir: &Path) -> String {
    build(dir, "twice", TWICE)
}

fn succeed(arguments: &[&str]) {
    let output = quire(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A node with an extension, and a file on which `sqlite3` runs the same statements.
struct Twins {
    test: TestCluster,
    dir: tempfile::TempDir,
    extension: String,
}

impl Twins {
    fn start(extension: &str) -> Twins {
        let dir = tempfile::tempdir().unwrap();
        let archive = quire_tests::archive::location(dir.path().join("archive").display());
        let test = TestCluster::start(1, &["--archive", &archive, "--load-extension", extension]);
        Twins { test, dir, extension: extension.into() }
    }

    fn address(&self) -> &str {
        &self.test.node(1).http
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn sqlite3(&self, file: &str, sql: &str) -> String {
        let mut command = Command::new(Program::Cli.path());
        let load = format!(".load {}", self.extension);
        let output =
            command.args(["-batch", "-bail", "-cmd", &load, &self.path(file), sql]).output().unwrap();
        assert!(output.status.success(), "{sql}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs statements on the node alone, and returns their entry.
    fn write_on_node(&self, statements: &[&str]) -> u64 {
        let path = "/db/execute?transaction&raft_index&timeout=60s";
        let response = post(self.address(), path, &json!(statements).to_string());
        assert!(response.is_done(), "{statements:?}: {response:?}");
        response.json()["raft_index"].as_u64().unwrap()
    }

    fn write(&self, statements: &[&str]) -> u64 {
        self.sqlite3("twin.db", &format!("BEGIN; {}; COMMIT", statements.join(";")));
        self.write_on_node(statements)
    }

    /// The query must return one column of text, and some rows.
    fn assert_same(&self, parameters: &str, query: &str) {
        let response = post(self.address(), &format!("/db/query?{parameters}"), &json!([query]).to_string());
        assert!(response.is_done(), "{parameters}: {response:?}");
        let rows = response.json()["results"][0]["values"].take();
        let line = |row: &Value| format!("{}\n", row[0].as_str().unwrap());
        let lines: String =
            rows.as_array().unwrap_or_else(|| panic!("{response:?}")).iter().map(line).collect();
        assert_eq!(lines, self.sqlite3("twin.db", query), "{parameters}");
    }

    /// Compares a query after `sqlite3` and the node have restored a dump of the node's database.
    fn assert_dump_is_same(&self, query: &str) {
        let dump = self.path("dump.sql");
        succeed(&["backup", &dump, "--format", "sql", "--db", "main", "--http-addr", self.address()]);
        self.sqlite3("from-dump.db", &format!(".read {dump}"));
        assert_eq!(self.sqlite3("from-dump.db", query), self.sqlite3("twin.db", query));
        succeed(&["restore", "--db", "from-dump", &dump, "--http-addr", self.address()]);
        self.assert_same("db=from-dump", query);
    }

    /// The names in the schema of a database.
    fn schema(&self, database: &str) -> Value {
        let names = json!(["SELECT group_concat(name, ' ' ORDER BY name) FROM sqlite_schema"]).to_string();
        let response = post(self.address(), &format!("/db/query?db={database}"), &names);
        assert!(response.is_done(), "{response:?}");
        response.json()["results"][0]["values"][0][0].take()
    }

    /// Runs a statement on many connections, which must not stay open.
    fn assert_connections_close(&self, statement: &str) {
        const CONNECTIONS: usize = 30;
        let descriptors = format!("/proc/{}/fd", self.test.node(1).pid().unwrap());
        let count = || std::fs::read_dir(&descriptors).unwrap().count();
        let before = count();
        // A request with a pragma gets a connection of its own.
        let request = json!(["PRAGMA recursive_triggers = ON", statement]).to_string();
        for _ in 0..CONNECTIONS {
            let response = post(self.address(), "/db/execute", &request);
            assert!(response.is_done(), "{response:?}");
        }
        self.test.wait("the connections to close", || count() < before + CONNECTIONS);
    }

    /// Compares a query now, in the past, after an undo of `mistake`, and after dumps and loads in all directions.
    fn compare(&self, schema: &[&str], mistake: &[&str], query: &str) {
        let before = self.write(schema);
        self.assert_same("", query);
        let mistake = self.write_on_node(mistake);
        self.assert_same(&format!("at={before}"), query);
        succeed(&["undo", &mistake.to_string(), "--yes", "--http-addr", self.address()]);
        self.assert_same("", query);

        let expected = self.sqlite3("twin.db", query);
        for (file, parameters) in [("ours.sql", "fmt=sql"), ("vacuumed.db", "vacuum")] {
            let url = format!("http://{}/db/backup?{parameters}", self.address());
            run_step(Command::new("curl").args(["-fsS", "--noproxy", "*", "-o", &self.path(file), &url]))
                .unwrap();
        }
        self.sqlite3("from-ours.db", &format!(".read {}", self.path("ours.sql")));
        assert_eq!(self.sqlite3("from-ours.db", query), expected);
        assert_eq!(self.sqlite3("vacuumed.db", query), expected);
        std::fs::write(self.path("theirs.sql"), self.sqlite3("twin.db", ".dump")).unwrap();
        for (database, file) in [("a", "ours.sql"), ("b", "theirs.sql"), ("c", "twin.db")] {
            succeed(&["restore", "--db", database, &self.path(file), "--http-addr", self.address()]);
            self.assert_same(&format!("db={database}"), query);
        }
    }
}

#[test]
fn a_function_works_in_every_part_of_a_schema() {
    let dir = tempfile::tempdir().unwrap();
    let twins = Twins::start(&build_twice(dir.path()));
    // The library stays loaded while a package upgrade replaces it.
    std::fs::rename(&twins.extension, dir.path().join("away")).unwrap();
    twins.write_on_node(&["CREATE TABLE first AS SELECT twice(1) AS n"]);
    std::fs::rename(dir.path().join("away"), &twins.extension).unwrap();
    twins.compare(
        &[
            "CREATE TABLE t(n INTEGER PRIMARY KEY CHECK (twice(n) > 0), d AS (twice(n)) STORED, v AS (twice(d)))",
            "CREATE INDEX by_twice ON t(twice(n))",
            "CREATE TABLE log(n)",
            "CREATE TRIGGER logs AFTER INSERT ON t BEGIN INSERT INTO log VALUES (twice(new.n)); END",
            "INSERT INTO t(n) VALUES (1), (2), (3)",
        ],
        &["DELETE FROM t WHERE n > 1"],
        "SELECT n || ' ' || d || ' ' || v || ' ' || (SELECT sum(n) FROM log) FROM t ORDER BY n",
    );
    let load = format!("SELECT load_extension('{}')", twins.extension);
    for path in ["/db/query", "/db/execute"] {
        let body = post(twins.address(), path, &json!([load]).to_string()).body;
        assert!(body.contains("extensions can't be loaded"), "{body}");
    }
    std::fs::write(twins.path("load.sql"), format!("CREATE TABLE t(n); {load};")).unwrap();
    let refusal =
        quire_fails(&["restore", "--db", "d", &twins.path("load.sql"), "--http-addr", twins.address()]);
    assert!(refusal.contains("may not load extensions"), "{refusal}");
}

#[test]
fn only_a_database_that_uses_an_extension_gets_its_tables() {
    let dir = tempfile::tempdir().unwrap();
    let twins = Twins::start(&build(dir.path(), "notes", NOTES));
    let address = twins.address();
    twins.write(&[
        "CREATE TABLE note(keep)",
        "INSERT INTO note VALUES ('note(1)')",
        "CREATE TRIGGER gone AFTER DELETE ON note BEGIN SELECT 1; SELECT keep('SELECT 1'); END",
    ]);
    assert_eq!(twins.schema("main"), "gone note");
    let unused = get(address, "/db/backup?fmt=sql").body;
    ok(address, "/db/load?db=unused", &unused);
    assert_eq!(twins.schema("unused"), "gone note");

    // In a transaction, outside of one, and in a script.
    twins.write(&["SELECT note('first')"]);
    ok(address, "/db/execute?db=unused", r#"["PRAGMA recursive_triggers = ON", "SELECT note('first')"]"#);
    ok(address, "/db/load?db=script", "SELECT note('first')");
    ok(address, "/db/load?db=deleted", "DELETE FROM notes; SELECT note('first')");
    ok(address, "/db/load?db=qualified", "INSERT INTO main.notes(body) VALUES ('first')");
    for database in ["main", "unused", "script", "deleted", "qualified"] {
        twins.assert_same(&format!("db={database}"), "SELECT body FROM notes");
    }
    twins.assert_dump_is_same("SELECT body FROM notes");

    // Other dumps create the table without IF NOT EXISTS, whether or not the database has it.
    let theirs = twins.sqlite3("twin.db", ".dump notes by_body");
    assert!(theirs.contains("CREATE TABLE notes"), "{theirs}");
    ok(address, "/db/load?db=theirs", &theirs);
    twins.assert_same("db=theirs", "SELECT body FROM notes");
    ok(address, "/db/load?db=theirs", &theirs);
    let count = ok(address, "/db/query?db=theirs", r#"["SELECT count(*) FROM notes"]"#);
    assert!(count.contains("[[2]]"), "{count}");
}

#[test]
fn a_connection_closes_although_an_extension_keeps_statements() {
    let dir = tempfile::tempdir().unwrap();
    let twins = Twins::start(&build(dir.path(), "notes", NOTES));
    twins.write(&["CREATE VIRTUAL TABLE words USING fts5(body)", "INSERT INTO words VALUES ('one')"]);
    twins.assert_connections_close("SELECT keep('SELECT 1')");
    // The virtual table and the destructor finalize statements of their own, which must happen only once.
    twins.assert_connections_close("SELECT keep('SELECT * FROM words(''one'')'), hold('SELECT 2')");
    twins.assert_same("", "SELECT body FROM words");
}

#[test]
fn a_member_without_the_extension_is_named_and_says_what_it_lacks() {
    let mut test = TestCluster::prepare(2, &[]);
    let library = build_twice(test.dir.path());
    test.node_mut(1).set_flags(&["--load-extension", &library]);
    test.cluster.start().unwrap();
    let query =
        |node, sql| post(&test.node(node).http, "/db/query?level=none", &json!([sql]).to_string()).body;
    assert!(query(1, "SELECT twice(21)").contains("[[42]]"));
    assert!(query(2, "SELECT twice(21)").contains("no such function: twice (if an extension provides it"));
    let create =
        post(&test.node(1).http, "/db/execute", r#"["CREATE VIRTUAL TABLE v USING vec0(a float[2])"]"#);
    assert!(
        create.body.contains("no such module: vec0") && create.body.contains("--load-extension"),
        "{create:?}"
    );
    test.wait("a hint below a healthy status", || {
        let verdict = get(&test.node(1).http, "/nodes?details&ver=2").json()["verdict"].take();
        let is_hint =
            |it: &Value| it["node"] == "2" && it["message"].as_str().unwrap().ends_with("load (twice)");
        verdict["level"] == "ok" && verdict["findings"].as_array().unwrap().iter().any(is_hint)
    });
}

#[test]
fn a_file_that_does_not_load_stops_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let (data, text) = (dir.path().join("data"), dir.path().join("text.so"));
    std::fs::write(&text, "This file is no library. ".repeat(9)).unwrap();
    for (library, why) in [(dir.path().join("missing.so"), "No such file"), (text, "invalid ELF header")] {
        let flags = ["--data-dir", data.to_str().unwrap(), "--load-extension", library.to_str().unwrap()];
        for command in [[&["node"], &flags[..]].concat(), [&["run"], &flags[..], &["--", "true"]].concat()] {
            let printed = quire_fails(&command);
            assert!(printed.contains(why) && printed.contains(flags[3]), "{printed}");
            assert!(!data.exists());
        }
    }
}

/// Installs a package for Python, and returns the path of this library in it.
fn install(package: &'static str, version: &str, library: &str) -> anyhow::Result<PathBuf> {
    let build_dir = ProgramGroup(package).build_dir(version);
    let _building = lock_build_dir(&build_dir)?;
    let library = build_dir.join(library);
    if !library.exists() {
        let mut pip = Command::new("python3");
        pip.args(["-m", "pip", "install", "--no-deps", &format!("{package}=={version}"), "--target"]);
        run_step(pip.arg(&build_dir))?;
    }
    Ok(library)
}

#[test]
fn sqlite_vec_gives_the_same_results_as_in_sqlite3() {
    let library = match install("sqlite-vec", "0.1.9", "sqlite_vec/vec0.so") {
        Ok(library) => library,
        Err(why) => return skip(&format!("sqlite-vec: {why}")),
    };
    let twins = Twins::start(library.to_str().unwrap());
    let nearest = "SELECT rowid || ' ' || kind || ' ' || round(distance, 3) FROM v \
                   WHERE embedding MATCH '[3, 4]' AND k = 5 ORDER BY distance";
    twins.compare(
        &[
            "CREATE VIRTUAL TABLE v USING vec0(embedding float[2], kind text, chunk_size=8)",
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30) \
             INSERT INTO v(rowid, embedding, kind) SELECT i, json_array(i, i * 1.1), 'kind ' || i FROM n",
        ],
        &["DELETE FROM v WHERE rowid < 12"],
        nearest,
    );
    twins.write(&["INSERT INTO v(rowid, embedding, kind) VALUES (99, '[3, 4]', 'later')"]);
    twins.assert_same("", nearest);
    // The dump of one virtual table has its vectors, but no other table whose name merely resembles those of its shadow
    // tables.
    twins.write(&["CREATE TABLE v_owner(n)", "CREATE VIRTUAL TABLE v_next USING vec0(a float[2])"]);
    let inserted = twins.write_on_node(&["INSERT INTO v_owner VALUES (1)"]);
    twins.write(&["INSERT INTO v_owner VALUES (2)"]);
    succeed(&["undo", &inserted.to_string(), "--yes", "--http-addr", twins.address()]);
    twins.assert_same("", "SELECT group_concat(n) || '' FROM v_owner");
    let dump = get(twins.address(), "/db/backup?fmt=sql&tables=v").body;
    assert!(!dump.contains("v_owner") && !dump.contains("v_next"), "{dump}");
    std::fs::write(twins.path("v.sql"), dump).unwrap();
    twins.sqlite3("v.db", &format!(".read {}", twins.path("v.sql")));
    assert_eq!(twins.sqlite3("v.db", nearest), twins.sqlite3("twin.db", nearest));
    // A dump must keep the rowids by which the chunks of vectors are found. They have a gap once a chunk is empty.
    twins.write(&["DELETE FROM v WHERE rowid <= 8"]);
    twins.assert_dump_is_same(nearest);
}

#[test]
fn sqlean_keeps_its_functions_in_the_databases_that_define_some() {
    let library = match install("sqlite-sqlean", "0.1", "sqlite_sqlean/define.so") {
        Ok(library) => library,
        Err(why) => return skip(&format!("sqlean: {why}")),
    };
    let twins = Twins::start(library.to_str().unwrap());
    twins.write(&["CREATE TABLE t(n)", "INSERT INTO t VALUES (3)"]);
    assert_eq!(twins.schema("main"), "t");
    twins.write(&["SELECT define('square', '?1 * ?1')"]);
    twins.assert_dump_is_same("SELECT square(n) || '' FROM t");
    twins.assert_connections_close("SELECT square(2)");
    // This would finalize the statements of all connections, including the closed ones.
    let freed = ok(twins.address(), "/db/execute", r#"["SELECT define_free()", "SELECT square(2)"]"#);
    assert!(!freed.contains("error"), "{freed}");
    twins.assert_same("db=from-dump", "SELECT square(n) || '' FROM t");
}

/// Reports the test as skipped if the library is missing.
fn has_spatialite() -> bool {
    let load = run_step(Command::new(Program::Cli.path()).args([":memory:", ".load mod_spatialite"]));
    load.inspect_err(|why| skip(&format!("libsqlite3-mod-spatialite: {why}"))).is_ok()
}

#[test]
fn spatialite_gives_the_same_results_as_in_sqlite3() {
    if !has_spatialite() {
        return;
    }
    Twins::start("mod_spatialite").compare(
        &[
            "SELECT InitSpatialMetaData('WGS84')",
            "CREATE TABLE city(id INTEGER PRIMARY KEY, name TEXT)",
            "SELECT AddGeometryColumn('city', 'place', 4326, 'POINT', 'XY')",
            "SELECT CreateSpatialIndex('city', 'place')",
            "INSERT INTO city VALUES (1, 'a', MakePoint(3, 0.5, 4326)), (2, 'b', MakePoint(4, 1, 4326)), \
             (3, 'far', MakePoint(50, 50, 4326))",
        ],
        &["DELETE FROM city WHERE id = 1", "UPDATE city SET place = MakePoint(60, 60, 4326) WHERE id = 2"],
        "SELECT name || ' ' || round(Y(Transform(place, 32631))) FROM city WHERE rowid IN (SELECT rowid FROM SpatialIndex \
         WHERE f_table_name = 'city' AND search_frame = BuildMbr(0, 0, 10, 10)) ORDER BY id",
    );
}

/// The spatial index refers to rowids, so the dump must keep them.
#[test]
fn spatialite_finds_the_same_rows_in_a_restored_dump() {
    if !has_spatialite() {
        return;
    }
    let twins = Twins::start("mod_spatialite");
    twins.write(&[
        "SELECT InitSpatialMetaData('WGS84')",
        "CREATE TABLE city(name TEXT PRIMARY KEY)",
        "SELECT AddGeometryColumn('city', 'place', 4326, 'POINT', 'XY')",
        "SELECT CreateSpatialIndex('city', 'place')",
        "INSERT INTO city VALUES ('gone', MakePoint(1, 1, 4326)), ('near', MakePoint(2, 2, 4326)), \
         ('far', MakePoint(50, 50, 4326))",
        "DELETE FROM city WHERE name = 'gone'",
    ]);
    twins.assert_dump_is_same(
        "SELECT name FROM city WHERE rowid IN (SELECT rowid FROM SpatialIndex \
         WHERE f_table_name = 'city' AND search_frame = BuildMbr(0, 0, 10, 10))",
    );
}
