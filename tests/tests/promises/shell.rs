//! `quire shell` against `sqlite3`, with random scripts that are given by a pipe, by `.read` and as arguments.
//!
//! The shell never deletes a row that `sqlite3` keeps, and if it exits 0, both databases are equal. It runs a script
//! without errors to its end, unless that needs a temporary object or a row count from an earlier transaction. A piped
//! dump is restored completely, or changes nothing. `QUIRE_SHELL=long` runs more scripts.

use quire_raft::rng::{Rng, seed};
use quire_tests::admin::quire;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Program, stock};
use quire_tests::http::post;
use quire_tests::{is_long, programs};
use serde_json::json;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

/// The rows whose tag is `old1` to `old4` are the user's. Scripts move them between tables, and never recreate them.
const SETUP: &str = "DROP TABLE IF EXISTS t; DROP TABLE IF EXISTS archive; DROP TABLE IF EXISTS keep; DROP TABLE IF EXISTS extra;
    DROP TABLE IF EXISTS moved; DROP VIEW IF EXISTS v;
    CREATE TABLE t(id INTEGER PRIMARY KEY, tag TEXT UNIQUE); CREATE TABLE archive(id, tag UNIQUE); CREATE TABLE keep(id);
    INSERT INTO t VALUES (1, 'old1'), (2, 'old2'), (3, 'old3'), (4, 'old4'); INSERT INTO keep VALUES (1), (2);";

/// Runs of statements. `$` is a random id, and `@` a number that no other run has.
const VALID: &[&[&str]] = &[
    &["DELETE FROM t WHERE id = $"],
    &["DELETE FROM t WHERE id NOT IN keep"],
    &["DELETE FROM t WHERE id = $ AND tag LIKE 'OLD%'"],
    &["INSERT INTO keep VALUES (3), (4)"],
    &["INSERT OR IGNORE INTO archive SELECT * FROM t WHERE id <= $", "DELETE FROM t WHERE id <= $"],
    &["INSERT OR REPLACE INTO t(tag) VALUES ('new; --\n.quit\n$')"],
    &["UPDATE keep SET id = id + 1 WHERE id = $ RETURNING id"],
    &["SELECT count(*) FROM t"],
    &["CREATE TABLE IF NOT EXISTS extra(a)"],
    &[
        "CREATE TRIGGER IF NOT EXISTS saved BEFORE DELETE ON t BEGIN\nINSERT OR IGNORE INTO archive VALUES (old.id, old.tag);\nEND",
    ],
    &["CREATE VIEW v AS SELECT temp.id FROM t temp", "DELETE FROM keep WHERE id NOT IN v", "DROP VIEW v"],
    &["PRAGMA legacy_alter_table = ON"],
    &["PRAGMA foreign_keys = ON"],
    &["PRAGMA case_sensitive_like = 'off'"],
    &["ALTER TABLE archive RENAME TO moved", "ALTER TABLE moved RENAME TO archive"],
    &["CREATE TEMP VIEW unused@ AS SELECT 1"],
];
/// Runs that are valid within a transaction.
const IN_TRANSACTION: &[&[&str]] = &[
    &["INSERT OR REPLACE INTO t(tag) VALUES ('parent')", "INSERT INTO keep VALUES (last_insert_rowid())"],
    &["DELETE FROM keep WHERE id = $", "INSERT INTO keep VALUES (changes())"],
    &["CREATE TEMP TABLE ids@ AS SELECT $", "DELETE FROM t WHERE id IN ids@"],
    &["DROP TABLE IF EXISTS ids@", "CREATE TABLE temp.ids@(id UNIQUE)"],
    &["PRAGMA case_sensitive_like = ON"],
    &["PRAGMA recursive_triggers = ON"],
];
/// Runs that are valid before a script's first write.
const FIRST: &[&[&str]] = &[
    &[],
    &["SELECT changes(), last_insert_rowid()"],
    &["BEGIN", "INSERT INTO keep VALUES (total_changes())", "COMMIT"],
];
/// Statements that SQLite refuses, at least in some states.
const INVALID: &[&[&str]] = &[
    &["INSERT INTO archiv SELECT * FROM t", "DELETE FROM t"],
    &["INSERT INTO archive SELECT * FORM t", "DELETE FROM t WHERE id = $"],
    &["INSERT INTO t VALUES ($, 'twice')"],
    &["INSERT OR FAIL INTO archive VALUES (8, 'a$'), (9, 'a$')"],
    &["INSERT OR ROLLBACK INTO t VALUES ($, 'twice')"],
    &["SELECT nope"],
    &["CREATE TABLE keep(id)"],
    &["BEGIN"],
    &["BEGIN WORK"],
    &["COMMIT"],
    &["ROLLBACK"],
    &["RELEASE s"],
    &["ROLLBACK TO s"],
];
/// Statements that `sqlite3` runs, and that need one connection or are refused over HTTP.
const LOCAL: &[&[&str]] = &[
    &["INSERT OR REPLACE INTO t(tag) VALUES ('parent')", "INSERT INTO keep VALUES (last_insert_rowid())"],
    &[
        "BEGIN",
        "CREATE TEMP TABLE c$ AS SELECT * FROM t",
        "COMMIT",
        "DELETE FROM t",
        "INSERT INTO t SELECT * FROM c$",
    ],
    &[
        "BEGIN",
        "CREATE TEMP TABLE c$ AS SELECT * FROM t",
        "DELETE FROM t",
        "COMMIT",
        "INSERT INTO t SELECT * FROM c$",
    ],
    &["CREATE TEMP TABLE c$ AS SELECT * FROM t", "DELETE FROM t", "INSERT INTO t SELECT * FROM c$"],
    &["CREATE TABLE IF NOT EXISTS temp.t(id, tag)", "DELETE FROM t", "DROP TABLE temp.t"],
    &["CREATE TEMP TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, tag)"],
    &[
        "ATTACH '' AS o$",
        "CREATE TABLE o$.c AS SELECT * FROM t",
        "DELETE FROM t",
        "INSERT INTO t SELECT * FROM o$.c",
    ],
    &["PRAGMA case_sensitive_like = ON", "DELETE FROM t WHERE tag LIKE 'OLD%'"],
    &["PRAGMA case_sensitive_like = ON"],
    &["INSERT INTO keep SELECT value FROM generate_series(3, 4)"],
    &["UPDATE keep SET id = $ ORDER BY id LIMIT 1", "DELETE FROM t WHERE id NOT IN keep"],
];
/// What follows a statement's semicolon.
const SEPARATORS: &[&str] = &[
    " ",
    " ",
    " ",
    "\n",
    "\n",
    "\n",
    "\r\n",
    " -- DELETE FROM t;\n",
    " /* ;\nDELETE FROM t; */ ",
    "\n# note\n",
    ";\n\n",
];

#[derive(Clone, Copy, Debug)]
enum Input {
    Pipe,
    Read,
    Arguments,
}

const INPUTS: [Input; 3] = [Input::Pipe, Input::Read, Input::Arguments];

/// Appends a run of statements, or a transaction or savepoint around several.
fn add_statements(rng: &mut Rng, errors_per_mille: u64, depth: u32, statements: &mut Vec<String>) {
    if depth < 2 && rng.chance(400) {
        let (begin, ends): (_, &[_]) = match depth == 0 && !rng.chance(errors_per_mille / 2) {
            true => (rng.pick(&["BEGIN", "begin immediate transaction"]), &["COMMIT", "END", "ROLLBACK"]),
            false => ("SAVEPOINT s", &["RELEASE s", "ROLLBACK TO s; RELEASE s"]),
        };
        statements.push(begin.into());
        for _ in 0..=rng.below(3) {
            add_statements(rng, errors_per_mille, depth + 1, statements);
        }
        return statements.push(rng.pick(ends).into());
    }
    let runs = if rng.chance(errors_per_mille) {
        rng.pick(&[INVALID, INVALID, LOCAL])
    } else if depth > 0 {
        rng.pick(&[VALID, IN_TRANSACTION])
    } else {
        VALID
    };
    let (id, number) = ((1 + rng.below(4)).to_string(), statements.len().to_string());
    statements.extend(rng.pick(runs).iter().map(|sql| sql.replace('$', &id).replace('@', &number)));
}

/// A script, in pieces that each end with a line.
fn random_script(rng: &mut Rng, errors_per_mille: u64) -> Vec<String> {
    let mut statements: Vec<String> = rng.pick(FIRST).iter().map(|sql| (*sql).into()).collect();
    for _ in 0..2 + rng.below(3) {
        add_statements(rng, errors_per_mille, 0, &mut statements);
    }
    let mut pieces = vec![String::new()];
    for statement in statements {
        let statement = if rng.chance(200) { statement.replacen(' ', "\n", 1) } else { statement };
        let piece = pieces.last_mut().unwrap();
        *piece += &format!("{statement};{}", rng.pick(SEPARATORS));
        if piece.ends_with('\n') && rng.chance(500) {
            pieces.push(String::new());
        }
    }
    pieces.retain(|piece| !piece.is_empty());
    pieces
}

/// A node, and a plain file for `sqlite3`.
struct Pair {
    test: TestCluster,
    plain: PathBuf,
}

/// The dumps of both databases after a script.
#[derive(Debug)]
struct Outcome {
    shell: Output,
    actual: String,
    expected: String,
}

impl Pair {
    fn start() -> Pair {
        let test = TestCluster::start(1, &[]);
        let plain = test.dir.path().join("plain.db");
        Pair { test, plain }
    }

    fn execute(&self, database: &str, sql: &str) {
        let path = format!("/db/execute?db={database}");
        let response = post(&self.test.node(1).http, &path, &json!([sql]).to_string());
        assert!(response.is_done(), "{response:?}");
    }

    fn dump(&self, database: &str) -> String {
        stock(&self.test.node(1).database(database), ".dump").unwrap()
    }

    fn shell(&self, database: &str) -> Command {
        let mut command = Command::new(&programs().quire);
        command.args(["shell", &self.test.node(1).http, "--db", database]);
        command
    }

    fn run(&self, mut command: Command, pieces: &[String], input: Input) -> Output {
        let file = self.test.dir.path().join("script.sql");
        std::fs::write(&file, pieces.concat()).unwrap();
        match input {
            Input::Pipe => command.stdin(std::fs::File::open(&file).unwrap()),
            Input::Read => command.stdin(Stdio::null()).arg(format!(".read {}", file.display())),
            Input::Arguments => command.stdin(Stdio::null()).args(pieces),
        };
        command.output().unwrap()
    }

    /// Runs a script in both shells, and checks the guarantees.
    fn compare(&self, pieces: &[String], input: Input) -> Outcome {
        self.execute("main", SETUP);
        stock(&self.plain, &format!("PRAGMA synchronous = OFF; {SETUP}")).unwrap();
        let mut sqlite3 = Command::new(Program::Cli.path());
        sqlite3.args(["-batch", "-init", "/dev/null", "-cmd", "PRAGMA synchronous = OFF"]).arg(&self.plain);
        self.run(sqlite3, pieces, input);
        let shell = self.run(self.shell("main"), pieces, input);
        let outcome =
            Outcome { shell, actual: self.dump("main"), expected: stock(&self.plain, ".dump").unwrap() };
        for tag in (1..=4).map(|id| format!("'old{id}'")) {
            let is_lost = outcome.expected.contains(&tag) && !outcome.actual.contains(&tag);
            assert!(!is_lost, "{tag} is lost by {input:?}: {pieces:#?}\n{outcome:#?}");
        }
        match outcome.shell.status.code() {
            Some(0) => assert_eq!(outcome.actual, outcome.expected, "{input:?}: {pieces:#?}"),
            status => assert_eq!(status, Some(1), "{outcome:#?}"),
        }
        outcome
    }
}

#[test]
fn random_scripts_keep_the_rows_that_sqlite3_keeps() {
    let (pair, mut rng) = (Pair::start(), Rng::new(seed()));
    let count = if is_long("QUIRE_SHELL") { 1500 } else { 48 };
    for input in INPUTS.into_iter().cycle().take(count) {
        let errors_per_mille = rng.pick(&[0, 0, 200, 400]);
        let mut script = random_script(&mut rng, errors_per_mille);
        // In its arguments, `sqlite3` has no such comments.
        if matches!(input, Input::Arguments) {
            script.iter_mut().for_each(|piece| *piece = piece.replace("# note", "-- note"));
        }
        let outcome = pair.compare(&script, input);
        assert!(
            errors_per_mille > 0 || outcome.shell.status.success(),
            "{input:?}: {script:#?}\n{outcome:#?}"
        );
    }
}

/// Corner cases of the grammar and the output.
#[test]
fn a_script_writes_nothing_that_relies_on_a_failed_statement() {
    let pair = Pair::start();
    for (script, input) in [
        ("BEGIN; INSERT INTO archiv SELECT * FROM t; DELETE FROM t; COMMIT;", Input::Pipe),
        ("INSERT INTO archiv SELECT * FROM t; DELETE\nFROM t; DELETE FROM t;", Input::Pipe),
        ("INSERT INTO archiv SELECT * FROM t; DELETE FROM t", Input::Read),
        ("INSERT INTO archiv SELECT * FROM t;\nDELETE FROM t;", Input::Arguments),
        (
            "BEGIN;\nINSERT INTO keep VALUES (3);\nSELECT nope;\nCOMMIT;\nDELETE FROM t WHERE id NOT IN keep;",
            Input::Pipe,
        ),
        (
            "CREATE TEMP TABLE c AS SELECT * FROM t;\nDELETE FROM t;\nINSERT INTO t SELECT * FROM c;",
            Input::Pipe,
        ),
        ("BEGIN; CREATE TEMP TABLE t(a); COMMIT;\nDELETE FROM t;", Input::Pipe),
        ("PRAGMA case_sensitive_like = ON;\nDELETE FROM t WHERE tag LIKE 'OLD%';", Input::Pipe),
        ("BEGIN; CREATE TEMP TABLE t(a); COMMIT;\nDROP TABLE IF EXISTS t;", Input::Pipe),
        (
            "CREATE TEMP TRIGGER g BEFORE DELETE ON t BEGIN SELECT raise(IGNORE); END;\nDELETE FROM t;",
            Input::Pipe,
        ),
        (
            "INSERT INTO keep SELECT id FROM t WHERE tag REGEXP 'old';\nDELETE FROM t WHERE id NOT IN keep;",
            Input::Pipe,
        ),
        (
            "REPLACE INTO t VALUES (4, 'old4');\nCREATE TABLE extra AS SELECT last_insert_rowid();
             DELETE FROM t WHERE id NOT IN extra;",
            Input::Pipe,
        ),
        ("UPDATE t SET id = id;\nSELECT changes();", Input::Pipe),
        ("BEGIN; PRAGMA foreign_keys = ON\nROLLBACK; DELETE FROM t; COMMIT;", Input::Pipe),
        ("BEGIN; INSERT INTO archive SELECT * FROM t;\n.dump\nDELETE FROM t; COMMIT;", Input::Pipe),
        (
            "UPDATE t SET id = id;\nBEGIN; PRAGMA defer_foreign_keys = ON; DELETE FROM t WHERE changes() = 0; COMMIT;",
            Input::Pipe,
        ),
        ("UPDATE t SET id = id;\nDELETE FROM t WHERE changes() = 0;", Input::Pipe),
        ("UPDATE t SET id = id;\nBEGIN; DELETE FROM t WHERE changes() = 0; COMMIT;", Input::Pipe),
        (
            "INSERT INTO t(tag) VALUES ('new');\nBEGIN; UPDATE t SET id = id;
             DELETE FROM t WHERE id <> last_insert_rowid(); COMMIT;",
            Input::Pipe,
        ),
    ] {
        let outcome = pair.compare(&[script.into()], input);
        assert_eq!(outcome.shell.status.code(), Some(1), "{script}: {outcome:#?}");
    }
}

/// `sqlite3`, or some builds of it, can run these scripts. After an error here, the DELETE would remove rows that `sqlite3`
/// keeps.
#[test]
fn a_script_stops_writing_after_an_error_that_sqlite3_may_not_have() {
    let pair = Pair::start();
    for script in [
        "UPDATE keep SET id = 3 ORDER BY id LIMIT 1;",
        "INSERT INTO keep SELECT rowid FROM (SELECT tag FROM t);",
        "CREATE VIRTUAL TABLE extra USING fts5(a);\nDELETE FROM extra_content;",
        "INSERT INTO keep VALUES (3)\n/\nSELECT 1;",
        "SELECT * FROM t\nGO\nINSERT INTO keep VALUES (3);",
        "UPDATE t SET id = id; SELECT changes(); INSERT INTO keep VALUES (3);",
    ] {
        let outcome = pair.compare(&[format!("{script}\nDELETE FROM t WHERE id NOT IN keep;")], Input::Pipe);
        assert!(outcome.actual.contains("'old4'"), "{script}: {outcome:#?}");
    }
}

#[test]
fn a_script_continues_where_it_can_do_what_sqlite3_does() {
    let pair = Pair::start();
    for (script, status) in [
        (
            "CREATE TABLE t(a);\nINSERT INTO t VALUES (1, 'twice'); DELETE FROM t;\nALTER TABLE t ADD tag;\nCOMMIT;\nDELETE FROM keep;",
            1,
        ),
        (".timeout 5000\n.width 10\nDROP TABLE nope;\nDELETE FROM keep;", 1),
        (
            "BEGIN; PRAGMA recursive_triggers = 1; PRAGMA recursive_triggers = 0; COMMIT;\nDELETE FROM keep;",
            0,
        ),
        ("CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO keep SELECT changes(); END;", 0),
        ("BEGIN; CREATE TEMP TABLE c(a); DROP TABLE c; COMMIT;\nDELETE FROM keep;", 0),
        ("INSERT INTO t(tag) VALUES ('new') RETURNING last_insert_rowid();", 0),
        (
            "BEGIN; INSERT INTO t(tag) VALUES ('new'); INSERT INTO keep VALUES (last_insert_rowid()); COMMIT;",
            0,
        ),
    ] {
        let Outcome { shell, actual, expected } = pair.compare(&[script.into()], Input::Pipe);
        assert_eq!((shell.status.code(), actual), (Some(status), expected), "{script}: {shell:?}");
    }
}

#[test]
fn a_script_without_errors_runs_to_its_end() {
    let pair = Pair::start();
    for script in [
        "BEGIN; CREATE TEMP TABLE old AS SELECT 1; DELETE FROM t WHERE id IN old; COMMIT;
         INSERT INTO archive VALUES (7, 'old'); SELECT id AS old FROM t;
         BEGIN; DROP TABLE IF EXISTS old; CREATE TEMP TABLE old AS SELECT 2; DELETE FROM t WHERE id IN old; COMMIT;",
        "CREATE TABLE extra(id REFERENCES t ON DELETE CASCADE, tag);\nINSERT INTO extra SELECT * FROM t;
         BEGIN; PRAGMA foreign_keys = ON; DELETE FROM t; COMMIT;",
        "BEGIN; PRAGMA case_sensitive_like = 1; ROLLBACK;\nDELETE FROM t WHERE tag LIKE 'OLD%';
         BEGIN; DELETE FROM t WHERE tag LIKE 'OLD%'; COMMIT;",
        "CREATE VIEW v AS SELECT temp.id FROM t temp; PRAGMA legacy_alter_table = ON; ALTER TABLE t RENAME TO moved;",
        "BEGIN; CREATE TEMP TABLE a(x); CREATE TEMP TABLE b(x); COMMIT; DROP TABLE a; DROP TABLE temp.b;",
        "BEGIN; CREATE TEMP TABLE a(x); DELETE FROM t; COMMIT;\n.quit\nDELETE FROM a;",
        &"BEGIN; CREATE TEMP TABLE a(x); CREATE INDEX i ON a(x); COMMIT; DROP TABLE IF EXISTS a;".repeat(2),
        "BEGIN; CREATE TEMP TABLE a(x); COMMIT; DROP TABLE a;\n.read /dev/null",
        "BEGIN; CREATE TEMP TABLE a(x); DELETE FROM t; COMMIT;\n.read /dev/null\n.quit",
        "BEGIN; CREATE TEMP TABLE a(x); DELETE FROM t; COMMIT; WITH a AS (SELECT * FROM t) SELECT * FROM a;\n.quit",
        "BEGIN; SELECT total_changes(); DELETE FROM t; COMMIT;",
        "BEGIN; SAVEPOINT s; PRAGMA defer_foreign_keys = ON; DELETE FROM t WHERE 0;\n.dump\nCOMMIT;",
    ] {
        let outcome = pair.compare(&[format!("{script}\nDELETE FROM keep;")], Input::Pipe);
        assert!(outcome.shell.status.success(), "{script}: {outcome:#?}");
    }
    let query = "BEGIN; PRAGMA case_sensitive_like = 1; COMMIT; SELECT 'a' LIKE 'A';";
    assert_eq!(pair.compare(&[query.into()], Input::Pipe).shell.stdout, b"0\n");
}

/// SQLite's own recipe for changing a table ends with `PRAGMA foreign_keys = ON`.
#[test]
fn foreign_keys_can_be_turned_on_for_the_session() {
    let script = "CREATE TABLE extra(id REFERENCES t ON DELETE CASCADE); INSERT INTO extra SELECT id FROM t;
        PRAGMA foreign_keys = ON; PRAGMA foreign_keys; DELETE FROM t WHERE id = 1; BEGIN; DELETE FROM t WHERE id = 2; COMMIT;
        BEGIN; PRAGMA foreign_keys = OFF; DELETE FROM t WHERE id = 4; COMMIT;
        PRAGMA foreign_keys = OFF; PRAGMA foreign_keys; DELETE FROM t WHERE id = 3;";
    let Outcome { shell, .. } = Pair::start().compare(&[script.into()], Input::Pipe);
    assert_eq!((shell.status.code(), &*shell.stdout), (Some(0), &b"1\n0\n"[..]), "{shell:?}");
}

/// The temporary table has the only copy of the rows, and the script still needs it after the commit.
#[test]
fn rows_that_are_moved_into_a_temporary_table_are_not_lost_at_the_commit() {
    const MOVE: &str = "BEGIN; CREATE TEMP TABLE temp AS SELECT * FROM t; DELETE FROM t; COMMIT;\n";
    let pair = Pair::start();
    for input in INPUTS {
        let pieces = [MOVE, "DROP TABLE IF EXISTS temp.other; INSERT INTO t SELECT * FROM temp;"];
        assert!(pair.compare(&pieces.map(String::from), input).actual.contains("'old4'"));
    }
    for script in [
        format!("{MOVE}SELECT * FROM temp;"),
        format!("{MOVE}.read not-written-yet.sql\n"),
        MOVE.replace(
            "COMMIT;",
            "CREATE TEMP VIEW v AS SELECT * FROM temp; COMMIT; INSERT INTO t SELECT * FROM v;",
        ),
    ] {
        let outcome = pair.compare(&[script], Input::Pipe);
        assert!(outcome.actual.contains("'old4'"), "{outcome:#?}");
    }
    // The writer of this pipe waits for the commit before it goes on.
    let mut shell = pair.shell("main").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    shell.stdin.as_ref().unwrap().write_all(MOVE.as_bytes()).unwrap();
    let count = || quire_tests::hosts::rows(&pair.test.node(1).database("main"), "SELECT count(*) FROM t");
    pair.test.wait("the commit", || count() == ["0"]);
    shell.stdin.take().unwrap().write_all(b"SELECT 7;").unwrap();
    let output = shell.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &*output.stdout), (Some(0), &b"7\n"[..]));
}

#[test]
fn a_drop_in_another_database_is_not_taken_for_that_of_a_lost_table() {
    let pair = Pair::start();
    pair.execute("main", SETUP);
    assert!(post(&pair.test.node(1).http, "/db/create?db=other", "").is_done());
    let script = "BEGIN; CREATE TEMP TABLE t(a); COMMIT;\n.db main\nDROP TABLE t;";
    let output = pair.run(pair.shell("other"), &[script.into()], Input::Pipe);
    assert!(String::from_utf8_lossy(&output.stderr).contains("lost a temporary object"), "{output:?}");
}

#[test]
fn a_later_use_of_a_lost_table_is_found_in_any_input() {
    const COPY: &str = "BEGIN; CREATE TEMP TABLE c AS SELECT * FROM t; COMMIT; DELETE FROM t;";
    const USE: &str = "INSERT INTO t SELECT c.* FROM (SELECT 1),\n\"C\";";
    let pair = Pair::start();
    let [read_copy, read_use] = [("copy.sql", COPY), ("use.sql", USE)].map(|(name, sql)| {
        let file = pair.test.dir.path().join(name);
        std::fs::write(&file, sql).unwrap();
        format!("\n.read {}\n", file.display())
    });
    for (pieces, input) in [
        ([COPY, USE], Input::Pipe),
        ([COPY, "DROP TRIGGER IF EXISTS c; INSERT INTO t SELECT * FROM c;"], Input::Pipe),
        ([COPY, USE], Input::Arguments),
        ([&*read_copy, USE], Input::Pipe),
        ([COPY, &*read_use], Input::Read),
        ([COPY, "BEGIN; DROP TABLE IF EXISTS c; ROLLBACK; INSERT INTO t SELECT * FROM temp.c;"], Input::Pipe),
    ] {
        let outcome = pair.compare(&pieces.map(String::from), input);
        assert!(outcome.actual.contains("'old4'"), "{pieces:?}: {outcome:#?}");
    }
    // The writer of this pipe never closes it.
    let mut shell = pair.shell("main").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut pipe = shell.stdin.take().unwrap();
    pipe.write_all(b"CREATE TEMP TABLE c(a);\n.timeout 1s\nDELETE FROM t;\n").unwrap();
    let output = shell.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("not run"), "{output:?}");
}

#[test]
fn dump_and_backup_write_the_files_that_they_are_given() {
    let pair = Pair::start();
    pair.execute("main", SETUP);
    for (script, file, status) in [
        (".dump t t\nDELETE FROM keep;", "t", 0),
        (".dump --force keep", "keep", 0),
        ("BEGIN; DELETE FROM t;\n.backup off\nROLLBACK;", "off", 0),
        // `sqlite3` would have dumped both tables.
        (".dump archive t\nDROP TABLE archive;", "archive", 1),
    ] {
        let output = pair.shell("main").current_dir(pair.test.dir.path()).arg(script).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{script}: {output:?}");
        let saved = std::fs::read(pair.test.dir.path().join(file)).unwrap();
        assert!(String::from_utf8_lossy(&saved).contains("old4"), "{script}");
    }
}

/// Only the comment "-- due to errors" after the last ROLLBACK marks a failed dump.
#[test]
fn a_loaded_script_may_roll_back_unless_it_is_a_failed_dump() {
    let pair = Pair::start();
    for path in ["/db/load?db=app", "/db/load?db=app", "/db/load?db=app&replace"] {
        for (comment, status) in [("", 200), (" -- due to errors", 400)] {
            let script = format!("{SETUP} BEGIN; DELETE FROM t; ROLLBACK;{comment}\n");
            let response = post(&pair.test.node(1).http, path, &script);
            assert_eq!(response.status, status, "{response:?}");
            assert!(pair.dump("app").contains("'old4'"));
        }
    }
}

/// The shell's `.backup` refuses that, as `quire backup` does.
#[test]
fn an_empty_default_database_replaces_no_backup() {
    let pair = Pair::start();
    assert!(quire(&["db", "create", "main", "--http-addr", &pair.test.node(1).http]).status.success());
    stock(&pair.plain, "CREATE TABLE kept(a)").unwrap();
    let command = format!(".backup --force {}", pair.plain.display());
    let output =
        Command::new(&programs().quire).args(["shell", &pair.test.node(1).http, &command]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("empty"), "{output:?}");
    assert_eq!(stock(&pair.plain, ".tables").unwrap().trim(), "kept");
}

#[test]
fn quit_ends_only_the_file_that_is_read() {
    let pair = Pair::start();
    let file = pair.test.dir.path().join("clear.sql");
    std::fs::write(&file, "DELETE FROM keep;\n.quit\nDELETE FROM t;").unwrap();
    let script = format!(".read {}\nINSERT INTO keep VALUES (7);", file.display());
    let Outcome { shell, actual, expected } = pair.compare(&[script], Input::Pipe);
    assert_eq!((shell.status.code(), actual), (Some(0), expected));
}

#[test]
fn a_piped_dump_is_restored_completely_or_changes_nothing() {
    const TABLE: &str = "CREATE TABLE posts(id INTEGER PRIMARY KEY AUTOINCREMENT, body);
        INSERT INTO posts(body) VALUES ('a;' || char(10, 13) || '.quit'), (x'00ff'), (0.1), (NULL);";
    const OBJECTS: &str = "CREATE VIEW bodies AS SELECT body FROM posts; CREATE INDEX by_body ON posts(body);
        CREATE TABLE log(id PRIMARY KEY) WITHOUT ROWID; INSERT INTO log VALUES (0);
        CREATE TRIGGER logged AFTER INSERT ON posts BEGIN INSERT INTO log VALUES (new.id); END;";
    const SEARCH: &str = "CREATE VIRTUAL TABLE search USING fts5(body); INSERT INTO search VALUES ('hello');";
    let (pair, mut rng) = (Pair::start(), Rng::new(seed()));
    for (name, more, existing, is_restored) in [
        ("objects", OBJECTS, "", true),
        ("search", SEARCH, "", false),
        ("conflict", OBJECTS, "CREATE TABLE log(id PRIMARY KEY)", false),
        ("truncated", OBJECTS, "", false),
    ] {
        let source = pair.test.dir.path().join(name);
        stock(&source, &format!("{TABLE}{more}")).unwrap();
        let mut dump = stock(&source, ".dump").unwrap();
        if name == "truncated" {
            let first_row = dump.find("INSERT").unwrap();
            dump.truncate(first_row + rng.index(dump.len() - first_row - "COMMIT;".len()));
        }
        assert!(post(&pair.test.node(1).http, &format!("/db/create?db={name}"), "").is_done());
        pair.execute(name, &format!("CREATE TABLE first(a); DROP TABLE first; {existing}"));
        let expected = if is_restored { dump.clone() } else { pair.dump(name) };
        let shell = pair.run(pair.shell(name), &[dump], Input::Pipe);
        assert_eq!((shell.status.success(), pair.dump(name)), (is_restored, expected), "{name}: {shell:?}");
    }
}
