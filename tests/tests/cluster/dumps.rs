//! SQL dumps: what they keep, and what their users learn when they fail.
#![allow(clippy::unwrap_used, reason = "tests")]

use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::stock;
use quire_tests::http::{get, ok};
use rusqlite::Connection;
use std::path::Path;

/// Loads a file into the database of the same name.
fn restore(address: &str, file: &Path) {
    let name = file.file_stem().unwrap().to_str().unwrap();
    quire_json(&["restore", file.to_str().unwrap(), "--db", name, "--http-addr", address]);
}

#[test]
fn every_kind_of_backup_keeps_rowids() {
    let test = TestCluster::start(1, &[]);
    let address = &*test.node(1).http;
    ok(
        address,
        "/db/execute",
        r#"["CREATE TABLE t(a)", "INSERT INTO t(rowid, a) VALUES (3, 'c'), (7, 'g')"]"#,
    );
    let path = |name: &str| test.dir.path().join(name).display().to_string();
    let commands: [&[&str]; 4] = [
        &["backup", &path("whole.sql"), "--format", "sql"],
        &["backup", &path("table.gz"), "--format", "sql", "--table", "t", "--compress"],
        &["backup", &path("vacuumed.db"), "--vacuum"],
        &["shell", &format!(".dump {}", path("shell.sql"))],
    ];
    for command in commands {
        let output = quire(&[command, &["--db", "main", "--http-addr", address]].concat());
        assert!(output.status.success(), "{output:?}");
    }
    for (name, extension) in [("whole", "sql"), ("table", "gz"), ("vacuumed", "db"), ("shell", "sql")] {
        restore(address, Path::new(&path(&format!("{name}.{extension}"))));
        let rows = ok(address, &format!("/db/query?db={name}"), r#"["SELECT rowid, a FROM t"]"#);
        assert!(rows.contains(r#"[[3,"c"],[7,"g"]]"#), "{name}: {rows}");
    }
}

#[test]
fn the_shell_prints_a_schema_that_is_not_utf_8_unaltered() {
    const TABLE: &[u8] = b"CREATE TABLE t(a DEFAULT 'gr\xf6\xdfer');";
    let test = TestCluster::start(1, &[]);
    let (address, file) = (&*test.node(1).http, test.dir.path().join("latin.sql"));
    std::fs::write(&file, [b"PRAGMA foreign_keys=OFF;\n", TABLE].concat()).unwrap();
    restore(address, &file);
    let output = quire(&["shell", ".dump", "--db", "latin", "--http-addr", address]);
    assert!(output.stdout.split(|byte| *byte == b'\n').any(|line| line == TABLE), "{output:?}");
}

#[test]
fn a_dump_needs_none_of_the_apps_collations() {
    let test = TestCluster::start(1, &[]);
    let address = &*test.node(1).http;
    let open = |name: &str| {
        let connection = Connection::open(test.dir.path().join(name)).unwrap();
        connection.create_collation("backwards", |one, other| other.cmp(one)).unwrap();
        connection
    };
    let schema = "CREATE TABLE a(k TEXT COLLATE backwards PRIMARY KEY) WITHOUT ROWID;
        CREATE TABLE b(k TEXT COLLATE backwards UNIQUE);
        INSERT INTO a VALUES ('x'), ('z'), ('y'); INSERT INTO b SELECT * FROM a";
    open("app.db").execute_batch(schema).unwrap();
    restore(address, &test.dir.path().join("app.db"));
    let dump = get(address, "/db/backup?db=app&fmt=sql").body;
    let copy = open("copy.db");
    copy.execute_batch(&dump).unwrap();
    let keys = "SELECT group_concat(k, '') FROM (SELECT k FROM a UNION ALL SELECT k FROM b)";
    assert_eq!(copy.query_row(keys, [], |row| row.get(0)), Ok("zyxzyx".to_owned()));

    let file = test.dir.path().join("dump.sql");
    std::fs::write(&file, dump).unwrap();
    let why = quire_fails(&["restore", file.to_str().unwrap(), "--db", "copy", "--http-addr", address]);
    assert!(
        why.contains("no such collation sequence: backwards") && why.contains("--load-extension"),
        "{why}"
    );
}

#[test]
fn a_dump_that_fails_tells_its_cause_and_leaves_no_file() {
    const CAUSE: &str = "reading the table broken: database disk image is malformed";
    let test = TestCluster::start(1, &[]);
    let address = &*test.node(1).http;
    // The first fails before the response begins, and the second after that, even when it is compressed.
    for (name, bytes) in [("early", 1), ("late", 1 << 20)] {
        // The schema says that an ordinary table is stored as an index, which only reading it reveals.
        let script = format!(
            "CREATE TABLE first AS SELECT randomblob({bytes}); CREATE TABLE broken(k); INSERT INTO broken VALUES (1);
             PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = 'CREATE TABLE broken(k PRIMARY KEY) WITHOUT ROWID' WHERE name = 'broken'"
        );
        ok(address, &format!("/db/create?db={name}"), "");
        ok(address, &format!("/db/load?db={name}"), &script);

        let directory = tempfile::tempdir().unwrap();
        let file = &*directory.path().join("night").display().to_string();
        let commands: [&[&str]; 5] = [
            &["backup", file, "--format", "sql"],
            &["backup", file, "--format", "sql", "--compress"],
            &["backup", "-", "--format", "sql"],
            &["shell", &format!(".dump {file}")],
            &["shell", ".dump"],
        ];
        for command in commands {
            let output = quire(&[command, &["--db", name, "--http-addr", address]].concat());
            let why = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && why.contains(CAUSE), "{name}, {command:?}: {why}");
            assert!(!String::from_utf8_lossy(&output.stdout).contains("COMMIT;"), "{name}, {command:?}");
            assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0, "{name}, {command:?}");
        }
    }
    let response = get(address, "/db/backup?db=early&fmt=sql");
    assert!(response.status == 503 && response.body.contains(CAUSE), "{response:?}");

    // Other clients see an aborted transfer, and what they have saved changes nothing.
    let (saved, url) =
        (test.dir.path().join("saved.sql"), format!("http://{address}/db/backup?db=late&fmt=sql"));
    let mut curl = std::process::Command::new("curl");
    assert!(!curl.args(["-fs", "--noproxy", "*", &url, "-o"]).arg(&saved).status().unwrap().success());
    quire_fails(&["restore", saved.to_str().unwrap(), "--db", "copy", "--http-addr", address]);
    let copy = test.dir.path().join("copy.db");
    let _ = stock(&copy, &format!(".read {}", saved.display()));
    assert_eq!(stock(&copy, "SELECT count(*) FROM sqlite_schema").unwrap().trim(), "0");
}
