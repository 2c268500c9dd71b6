//! Point-in-time recovery: query or back up a historical state, revert a table, or restore into another cluster.

use super::{of_file, text};
use quire_node::beside;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::archive::location;
use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, ok, post};
use quire_tests::{programs, step};
use rusqlite::Connection;
use serde_json::{Value, json};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

const SHOP: [&str; 8] = [
    "CREATE TABLE orders(id INTEGER PRIMARY KEY AUTOINCREMENT, item TEXT CHECK(item <> ''), size AS (length(item)))",
    "CREATE INDEX by_item ON orders(item)",
    "CREATE TABLE log(what)",
    "CREATE TRIGGER logged AFTER INSERT ON orders BEGIN INSERT INTO log VALUES (new.item); END",
    "CREATE TABLE lines(\"order\" REFERENCES orders(id), n)",
    "CREATE VIRTUAL TABLE words USING fts5(word)",
    "INSERT INTO orders(item) VALUES ('tea'), ('cups'), ('milk')",
    "INSERT INTO lines VALUES (1, 10), (2, 20)",
];

/// Runs statements, each in a transaction of its own, and returns the last entry.
fn write(address: &str, database: &str, statements: &[&str]) -> u64 {
    let response =
        post(address, &format!("/db/execute?db={database}&raft_index"), &json!(statements).to_string());
    assert!(response.is_done(), "{response:?}");
    response.json()["raft_index"].as_u64().unwrap()
}

fn rows(address: &str, sql: &str) -> Value {
    let response = post(address, "/db/query?db=shop", &json!([sql]).to_string());
    response.json()["results"][0]["values"].take()
}

/// Runs a shell on a historical state. Returns its stdout and stderr.
fn shell(address: &str, at: &str, input: &str) -> (String, String) {
    let mut command = Command::new(&programs().quire);
    command.args(["shell", address, "--db", "shop", "--at", at]);
    let mut shell =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    shell.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = shell.wait_with_output().unwrap();
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn historical_states_are_backed_up_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let url = location(format!("file://{}/archive", dir.path().display()));
    let test = TestCluster::start(3, &["--archive", &url]);
    let address = test.node(test.leader()).http.clone();
    ok(&address, "/db/create?db=shop", "");
    let good = write(&address, "shop", &SHOP).to_string();
    write(
        &address,
        "shop",
        &["INSERT INTO orders(item) VALUES ('late')", "INSERT INTO lines VALUES (4, 40)"],
    );
    write(
        &address,
        "shop",
        &["DELETE FROM orders WHERE id IN (2, 3)", "DROP INDEX by_item", "DROP TRIGGER logged"],
    );

    step("the shell saves the state that it shows", || shell_backup(&address, &good, dir.path()));
    step("a table is reverted", || revert_tables(&address, &good));
    step("a backup replaces a file atomically", || replace_file(&address, &good, dir.path()));
    step("all databases are restored into a new cluster", || restore_cluster(&address, &url, dir.path()));
}

/// `.dump` and `.backup` save the state at the shell's point in time.
fn shell_backup(address: &str, good: &str, dir: &Path) {
    let file = dir.join("saved.db");
    let input =
        format!("SELECT count(*) FROM orders;\n.tables ord%\n.dump - orders\n.backup {}\n", text(&file));
    for at in [good, "-0s"] {
        let _ = std::fs::remove_file(&file);
        let (out, error) = shell(address, at, &input);
        let (count, index) = if at == good { (3, "by_item") } else { (2, "") };
        assert!(error.is_empty() && out.starts_with(&format!("{count}\norders\n")), "{out}{error}");
        assert_eq!(out.matches("INSERT INTO \"orders\"").count(), count, "{out}");
        let saved = of_file(&file);
        assert_eq!(saved.matches("INSERT INTO \"orders\"").count(), count, "{saved}");
        assert!(saved.contains(index) && out.contains(index), "{saved}");
    }
    for refused in [
        "BEGIN;",
        &format!(".restore {}", text(&file)),
        ".import x.csv orders",
        ".dbs",
        "DELETE FROM orders;",
    ] {
        let (out, error) = shell(address, good, refused);
        assert!(
            out.is_empty() && (error.contains("--at") || error.contains("--list")),
            "{refused}: {out}{error}"
        );
    }
    let packed = dir.join("packed.db");
    let save = ["backup", text(&packed), "--db", "shop", "--vacuum", "--at", good, "--http-addr", address];
    quire_json(&save);
    assert!(of_file(&packed).contains("'milk'"));
}

fn revert_tables(address: &str, good: &str) {
    let revert = |tables: &[&str]| {
        let flags = tables.iter().flat_map(|table| ["--table", table]);
        let rest = ["db", "revert", "--db", "shop", "--at", good, "--http-addr", address];
        rest.into_iter().chain(flags).map(str::to_owned).collect::<Vec<_>>()
    };
    let refused = |tables: &[&str], expected: &str| {
        let arguments = revert(tables);
        let why = quire_fails(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(why.contains(expected), "{why}");
    };
    refused(&["none"], "there was no table none");
    refused(&["words"], "virtual table");
    refused(&["words_data"], "virtual table");
    // One line refers to an order that was inserted later.
    refused(&["orders"], "rows of lines would violate a foreign key (1)");
    assert_eq!(rows(address, "SELECT count(*) FROM orders"), json!([[2]]), "nothing was changed");

    let arguments = [revert(&["Orders"]), vec!["--skip-checks".into()]].concat();
    let done = quire_json(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(done["tables"], json!([{ "table": "orders", "rows": 3, "before": 2 }]));
    assert_eq!(
        rows(address, "SELECT id, item, size FROM orders"),
        json!([[1, "tea", 3], [2, "cups", 4], [3, "milk", 4]])
    );
    assert_eq!(rows(address, "SELECT count(*) FROM lines"), json!([[3]]), "others stay as they are");
    assert_eq!(rows(address, "SELECT count(*) FROM log"), json!([[4]]), "no trigger has fired");
    write(address, "shop", &["INSERT INTO orders(item) VALUES ('new')"]);
    assert_eq!(rows(address, "SELECT max(id) FROM orders"), json!([[5]]), "AUTOINCREMENT reuses no id");
    assert_eq!(rows(address, "SELECT count(*) FROM log"), json!([[5]]), "the trigger is back");
    assert_eq!(rows(address, "SELECT count(*) FROM sqlite_schema WHERE name = 'by_item'"), json!([[1]]));
    assert_eq!(rows(address, "PRAGMA integrity_check"), json!([["ok"]]));

    // Two related tables, one of which was dropped.
    write(address, "shop", &["DROP TABLE lines"]);
    let arguments = revert(&["lines", "orders"]);
    let done = quire_json(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(done["tables"][0], json!({ "table": "lines", "rows": 2, "before": null }));
    assert_eq!(rows(address, "SELECT sum(n) FROM lines JOIN orders ON id = \"order\""), json!([[30]]));
}

/// A backup that replaces a file removes the WAL that a killed app has left, and keeps the file's permissions.
fn replace_file(address: &str, good: &str, dir: &Path) {
    let (file, link) = (dir.join("app.db"), dir.join("link.db"));
    let app = Connection::open(&file).unwrap();
    app.execute_batch("PRAGMA journal_mode=WAL; CREATE TABLE old(a); INSERT INTO old VALUES (1)").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    std::os::unix::fs::symlink("app.db", &link).unwrap();
    let save = ["backup", text(&link), "--db", "shop", "--force", "--http-addr", address];
    let why = quire_fails(&save);
    assert!(why.contains("another program has the old file open"), "{why}");
    // Simulates a killed app, which leaves its WAL behind.
    let (wal, kept) = (beside(&file, "-wal"), dir.join("kept-wal"));
    std::fs::copy(&wal, &kept).unwrap();
    drop(app);
    std::fs::copy(&kept, &wal).unwrap();
    quire_json(&save);
    assert!(!wal.exists() && link.is_symlink() && !of_file(&file).contains("old"));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let output = quire(&["backup", "/dev/stdout", "--db", "shop", "--at", good, "--http-addr", address]);
    assert!(output.status.success() && output.stdout.starts_with(b"SQLite format 3\0"));
    std::fs::write(&file, output.stdout).unwrap();
    assert!(of_file(&file).contains("'milk'"));
    let why = quire_fails(&["backup", text(dir), "--force", "--http-addr", address]);
    assert!(why.contains("is a directory"), "{why}");
}

/// The documented disaster recovery command must be safe to run more than once.
fn restore_cluster(address: &str, url: &str, dir: &Path) {
    for name in ["empty", "gone", "stays", "taken"] {
        ok(address, &format!("/db/create?db={name}"), "");
    }
    for name in ["gone", "stays", "taken"] {
        write(address, name, &["CREATE TABLE t(a)", "INSERT INTO t VALUES (randomblob(100000))"]);
    }
    quire_json(&["db", "drop", "gone", "--force", "--http-addr", address]);
    let last = write(address, "stays", &["INSERT INTO t VALUES (2)"]);
    let there = TestCluster::start(3, &[]);
    let node = there.node(there.leader()).http.clone();
    ok(&node, "/db/create?db=taken", "");
    write(&node, "taken", &["CREATE TABLE mine(a)"]);

    let is_archived = || get(address, "/status?key=store.archive").json()["recorded"].as_u64() >= Some(last);
    there.wait("the archive to know of all databases", is_archived);
    let restore = ["restore", "--archive", url, "--all", "--into", "--http-addr", &node];
    for skipped in [false, true] {
        let output = quire(&restore);
        let expected = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && expected.contains("not restored: taken"), "{expected}");
        assert!(expected.contains("taken has other content") && expected.contains("--force"), "{expected}");
        assert_eq!(expected.contains("stays is already in the requested state"), skipped, "{expected}");
    }
    quire_json(&[&restore[..], &["--force"]].concat());
    let list = quire_json(&["db", "list", "--http-addr", &node]);
    let names: Vec<_> = list["databases"].as_array().unwrap().iter().map(|one| one["name"].clone()).collect();
    assert!(!names.contains(&json!("gone")) && names.contains(&json!("shop")), "{names:?}");
    for name in ["shop", "stays", "taken"] {
        let files = [(address, "here.db"), (&node, "there.db")].map(|(node, file)| {
            let file = dir.join(file);
            quire_json(&["backup", text(&file), "--db", name, "--force", "--http-addr", node]);
            of_file(&file)
        });
        assert!(files[0] == files[1], "{name}");
    }
}
