//! The archive: every transaction can be restored and queried, regardless of which node uploads and which nodes crash.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::ensure;
use quire_node::cli::verify::verify;
use quire_node::{now, rfc3339};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::archive::{is_encrypted, location, suffix};
use quire_tests::chaos::disk::{self, Disk};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::Fixture;
use quire_tests::hosts::{skip, stock, uri};
use quire_tests::http::{get, ok, post, snapshot};
use quire_tests::toolchains::litestream;
use quire_tests::{retry, scaled_timeout, wait};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

fn directory_of(url: &str) -> &str {
    url.split_once("file://").unwrap().1
}

/// Three nodes that share an archive in a directory.
struct Archived {
    fixture: Fixture,
    _dir: tempfile::TempDir,
    url: String,
    out: PathBuf,
}

impl Archived {
    fn start(flags: &[&str]) -> Archived {
        let dir = tempfile::Builder::new().prefix("quire-archive-").tempdir().unwrap();
        let url = location(format!("file://{}/archive", dir.path().display()));
        let fixture = Fixture::start(&[&["--archive", &url], flags].concat());
        Archived { fixture, out: dir.path().join("restored.db"), _dir: dir, url }
    }

    fn address(&self, node: u64) -> &str {
        &self.fixture.test.node(node).http
    }

    /// Executes a statement on the leader, with retries, and returns its log index.
    fn write(&self, sql: &str) -> u64 {
        self.write_to("main", sql)
    }

    fn write_to(&self, database: &str, sql: &str) -> u64 {
        let path = format!("/db/execute?db={database}&transaction&raft_index&timeout=5s");
        let written = retry(|| {
            let response = post(self.address(self.fixture.leader()), &path, &json!([sql]).to_string());
            ensure!(response.is_done(), "{sql}: {response:?}");
            Ok(response.json()["raft_index"].as_u64().unwrap())
        });
        written.unwrap()
    }

    /// Waits until an entry is archived.
    fn await_entry(&self, index: u64) {
        self.fixture.test.wait(&format!("entry {index} to be archived"), || {
            let archive = self.status(self.fixture.leader());
            archive["uploads"] == true && archive["index"].as_u64() >= Some(index)
        });
    }

    /// Checkpoints a node. Later log entries omit unchanged pages that the database files already contain.
    fn checkpoint(&self, node: u64) {
        let response = snapshot(self.address(node), "");
        // 204: the log was already purged as far as possible.
        assert!(matches!(response.status, 200 | 204), "{response:?}");
    }

    fn checkpoint_all(&self) {
        self.fixture.test.wait_applied("main");
        (1..=3).for_each(|node| self.checkpoint(node));
    }

    /// The archive section of a node's status.
    fn status(&self, node: u64) -> Value {
        self.fixture.test.node(node).store()["archive"].take()
    }

    fn restore(&self, arguments: &[&str]) -> Value {
        let out = self.out.to_str().unwrap();
        let all = [&["restore", "--archive", &self.url, "--force", out], arguments].concat();
        quire_json(&all)["restored"][0].take()
    }

    /// Rows of a table in the restored file.
    fn count(&self, table: &str) -> u64 {
        assert_eq!(stock(&self.out, "PRAGMA integrity_check").unwrap(), "ok");
        stock(&self.out, &format!("SELECT count(*) FROM {table}")).unwrap().parse().unwrap()
    }

    fn query(&self, node: u64, parameters: &str, sql: &str) -> Value {
        let path = format!("/db/query?{parameters}&level=none");
        let response = post(self.address(node), &path, &json!([sql]).to_string());
        assert!(response.is_done(), "{response:?}");
        response.json()["results"][0]["values"][0][0].take()
    }
}

/// The row count of each restored state must equal the count that the writer recorded.
#[test]
fn every_transaction_is_restorable_across_leader_crashes() {
    let mut archived = Archived::start(&[QUICK_ELECTIONS]);
    archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY, body)");
    let mut counts = Vec::new();
    for n in 1..=90 {
        counts.push((archived.write("INSERT INTO t(body) VALUES (randomblob(3000))"), n));
        if n % 30 == 0 {
            let leader = archived.fixture.leader();
            archived.fixture.test.kill(leader);
            archived.fixture.leader();
            archived.fixture.restart(leader);
        }
    }
    // A multi-part transaction.
    let large = archived.write(
        "INSERT INTO t(body) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400) \
         SELECT randomblob(50000) FROM n",
    );
    counts.push((large, 490));
    counts.push((archived.write("DELETE FROM t WHERE n > 5"), 5));
    archived.await_entry(counts.last().unwrap().0);
    for &(index, count) in counts.iter().rev().step_by(7).chain(&counts[88..]) {
        let restored = archived.restore(&["--at", &index.to_string()]);
        assert_eq!((restored["index"].as_u64(), archived.count("t")), (Some(index), count), "{restored}");
        for node in 1..=3 {
            let found = archived.query(node, &format!("at={index}"), "SELECT count(*) FROM t");
            assert_eq!(found, count, "node {node} at {index}");
        }
    }
    let early = quire_fails(&["restore", "--archive", &archived.url, "--at", "1", "early.db"]);
    assert!(early.contains("no state of main at entry 1"), "{early}");
}

#[test]
fn a_virtual_table_is_compared_by_its_shadow_tables() {
    let archived = Archived::start(&[]);
    archived.write("CREATE VIRTUAL TABLE notes USING fts5(body)");
    let at = archived.write("CREATE TABLE notes_other(n)").to_string();
    archived.write("INSERT INTO notes_other VALUES (1)");
    archived.write("INSERT INTO notes VALUES ('milk')");
    let flags =
        ["--table", "notes", "--from", &at, "--http-addr", archived.address(archived.fixture.leader())];
    let diff = quire(&[&["db", "diff"], &flags[..]].concat());
    let printed = String::from_utf8(diff.stdout).unwrap();
    assert_eq!(diff.status.code(), Some(1));
    assert!(printed.contains("'milk'") && !printed.contains("notes_other"), "{printed}");
    let history = quire(&[&["history"], &flags[..]].concat());
    assert!(String::from_utf8(history.stderr).unwrap().contains("notes is a virtual table"));
    let typo = quire(&[&["db", "diff", "--table", "ntoes"], &flags[..]].concat());
    let warnings = String::from_utf8(typo.stderr).unwrap();
    assert_eq!(warnings, "quire: warning: there is no table ntoes in either state\n");
}

/// Creates the table `t`, inserts `'milk'`, and runs `quire db diff --table t`.
fn diff_beside_unparsable_view(create: &str) -> std::process::Output {
    let archived = Archived::start(&[]);
    let at = archived.write(create).to_string();
    let node = archived.fixture.leader();
    let mut app = archived.fixture.app(node);
    let uri = uri(&archived.fixture.test.node(node).database("main"));
    app.rows(&format!("ATTACH '{uri}' AS now")).unwrap();
    app.rows("INSERT INTO now.t VALUES ('milk')").unwrap();
    app.rows("PRAGMA writable_schema = ON").unwrap();
    app.rows("INSERT INTO now.sqlite_schema VALUES ('view', 'v', 'v', 0, 'CREATE VIEW v AS LATER SYNTAX')")
        .unwrap();
    let flags = ["--db", "main", "--table", "t", "--from", &at, "--http-addr", archived.address(node)];
    quire(&[&["db", "diff"], &flags[..]].concat())
}

#[test]
fn a_table_is_compared_beside_a_view_that_the_nodes_sqlite_cannot_parse() {
    let diff = diff_beside_unparsable_view("CREATE TABLE t(body)");
    assert!(String::from_utf8_lossy(&diff.stdout).contains("'milk'"), "{diff:?}");
}

#[test]
fn a_virtual_table_is_compared_beside_a_view_that_the_nodes_sqlite_cannot_parse() {
    let diff = diff_beside_unparsable_view("CREATE VIRTUAL TABLE t USING fts5(body)");
    assert!(String::from_utf8_lossy(&diff.stdout).contains("'milk'"), "{diff:?}");
}

#[test]
fn a_database_is_diffed_forked_and_reverted() {
    let archived = Archived::start(&[]);
    archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY, body TEXT)");
    archived.write(&format!("CREATE TABLE ballast AS {}", rows(3000)));
    let good = archived.write("INSERT INTO t VALUES (1, 'one'), (2, 'it''s two')");
    let bad = archived.write("DELETE FROM t WHERE n = 2");
    let (node, at) = (archived.fixture.followers()[0], good.to_string());
    let address = ["--http-addr", archived.address(node)];
    let run = |arguments: &[&str]| {
        let output = quire(&[arguments, &address].concat());
        let printed = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(printed).unwrap())
    };

    let (code, printed) = run(&["db", "diff", "--db", "main", "--from", &at]);
    assert_eq!((code, printed.as_str()), (Some(1), "table t\n- 2 | 'it''s two'\n"));
    assert_eq!(run(&["db", "diff", "--db", "main", "--from", &at, "--to", &at]), (Some(0), String::new()));
    let (_, printed) = run(&["shell", "--at", &at, archived.address(node), "SELECT body FROM t WHERE n = 2"]);
    assert_eq!(printed, "it's two\n");
    let (code, printed) = run(&["shell", "--at", &at, archived.address(node), "DELETE FROM t"]);
    assert!(code == Some(1) && printed.contains("a historical state can't be changed"), "{printed}");
    let (code, printed) = run(&["shell", "--at", &at, archived.address(node), "SELECT * FROM typo"]);
    assert!(code == Some(1) && printed.contains("no such table: typo"), "{printed}");

    // Each node already has the pages in the source database, so they aren't sent.
    let counter = || {
        let leader = archived.address(archived.fixture.leader());
        let vars = get(leader, "/debug/vars?key=quire_raft_sent_bytes_total").json();
        vars["quire_raft_sent_bytes_total"].as_f64().unwrap()
    };
    archived.checkpoint_all();
    let before = counter();
    let (code, printed) = run(&["db", "fork", "copy", "--db", "main", "--at", &at]);
    assert_eq!(code, Some(0), "{printed}");
    let sent = counter() - before;
    assert!(sent < 1e6, "{sent} bytes for a fork of 9 MB");
    assert_eq!(archived.query(node, "db=copy&level=weak", "SELECT count(*) FROM t"), 2);
    let (code, printed) = run(&["db", "fork", "copy", "--db", "main", "--at", &at]);
    assert!(code == Some(1) && printed.contains("copy exists and is not empty"), "{printed}");

    archived.checkpoint_all();
    let logged = || archived.fixture.test.node(node).store()["log_bytes"].as_u64().unwrap();
    let before = logged();
    let (code, printed) = run(&["db", "revert", "--db", "main", "--at", &at]);
    assert_eq!(code, Some(0), "{printed}");
    let sent = logged() - before;
    assert!(sent < 100_000, "{sent} bytes for a few pages of 9 MB that differ");
    assert_eq!(archived.query(node, "level=weak", "SELECT count(*) FROM t"), 2);
    // The state before the revert can still be read.
    assert_eq!(archived.query(node, &format!("at={bad}"), "SELECT count(*) FROM t"), 1);
    let (code, printed) = run(&["db", "diff", "--db", "main", "--from", "99999999"]);
    assert!(code == Some(1) && printed.contains("does not exist yet"), "{printed}");
}

/// On every node, the latest state includes a commit that directly follows a large transaction.
#[test]
fn the_latest_point_in_time_includes_all_commits() {
    let archived = Archived::start(&[]);
    archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY, body)");
    for (round, node) in [1, 2, 3].into_iter().enumerate() {
        archived.write(&format!("INSERT INTO t(body) SELECT body FROM ({})", rows(4000)));
        let last = archived.write("INSERT INTO t(body) VALUES ('next')");
        let found = archived.query(node, "at=-0s", "SELECT count(*) FROM t WHERE body = 'next'");
        assert_eq!(found, round + 1, "node {node}");
        let address = ["--db", "main", "--from", "-0s", "--http-addr", archived.address(node)];
        let same = quire(&[&["db", "diff"], &address[..]].concat());
        assert_eq!((same.status.code(), same.stdout), (Some(0), vec![]), "node {node}");
        let changes = quire(&[&["changes"], &address[..]].concat());
        let changes: Value = serde_json::from_slice(&changes.stdout).unwrap();
        assert!(changes["events"].is_null() && changes["index"].as_u64() >= Some(last), "{changes}");
    }
}

/// Rows are compared by value, duplicates included. Indexes and views are compared, too.
#[test]
fn diff_reports_only_real_differences() {
    let archived = Archived::start(&[]);
    archived.write("CREATE TABLE t(a, b)");
    archived.write("CREATE TABLE k(id TEXT PRIMARY KEY, v REAL)");
    archived.write("CREATE VIEW v AS SELECT a FROM t");
    archived
        .write("INSERT INTO t VALUES ('same', 1), ('same', 1), ('same', 1), ('other', x'00ff'), (9, NULL)");
    archived.write("CREATE TABLE long(id INTEGER PRIMARY KEY, body)");
    archived.write("INSERT INTO long VALUES (1, hex(zeroblob(9000)) || 'end'), (2, 2)");
    let before = archived.write("INSERT INTO k VALUES ('one', 1), ('two', 2.5)").to_string();
    let differences = |from: &str, to: &str| {
        let address = archived.address(archived.fixture.followers()[0]);
        let all = ["db", "diff", "--db", "main", "--from", from, "--to", to, "--http-addr", address];
        let output = quire(&all);
        assert!(output.status.code().is_some_and(|code| code < 2), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    // Rows move to other pages and rowids, but keep their values.
    archived.write("DELETE FROM t WHERE a = 'other'");
    archived.write("INSERT INTO t VALUES ('other', x'00ff')");
    archived.write("UPDATE long SET body = NULL");
    archived.write("UPDATE long SET body = iif(id = 1, hex(zeroblob(9000)) || 'end', 2)");
    let same = archived.write("REPLACE INTO k VALUES ('one', 1)").to_string();
    assert_eq!(differences(&before, &same), "");
    archived.write("DELETE FROM t WHERE rowid = 2");
    archived.write("UPDATE k SET v = 3 WHERE id = 'two'");
    archived.write("DROP VIEW v");
    // Changes only the last overflow page of this row.
    archived.write("UPDATE long SET body = hex(zeroblob(9000)) || 'END' WHERE id = 1");
    let after = archived.write("CREATE INDEX i ON t(a)").to_string();
    let [end, other] = ["end", "END"].map(|end| format!("1 | '{}{end}'", "0".repeat(18_000)));
    let tables = format!(
        "table k\n- 'two' | 2.5\n+ 'two' | 3.0\ntable long\n- {end}\n+ {other}\ntable t\n- 'same' | 1\n"
    );
    let forward = "index i\n+ CREATE INDEX i ON t(a)\nview v\n- CREATE VIEW v AS SELECT a FROM t\n";
    assert_eq!(differences(&before, &after), format!("{tables}{forward}"));
    let tables = format!(
        "table k\n- 'two' | 3.0\n+ 'two' | 2.5\ntable long\n- {other}\n+ {end}\ntable t\n+ 'same' | 1\n"
    );
    let back = "index i\n- CREATE INDEX i ON t(a)\nview v\n+ CREATE VIEW v AS SELECT a FROM t\n";
    assert_eq!(differences(&after, &before), format!("{tables}{back}"));
}

#[test]
fn changes_lists_the_rows_of_each_transaction() {
    let archived = Archived::start(&[]);
    let created = archived.write("CREATE TABLE orders(id INTEGER PRIMARY KEY, item TEXT, paid)");
    let first = archived.write("INSERT INTO orders VALUES (41, 'tea', 0), (42, 'milk', 9e999)");
    archived.write("CREATE TABLE other(x)");
    archived.write("INSERT INTO other VALUES (42)");
    // A multi-part transaction.
    archived
        .write(&format!("INSERT INTO orders {}", rows(7000).replace("SELECT i AS n", "SELECT i + 100, 1")));
    let paid = archived.write("UPDATE orders SET paid = 1.5 WHERE id = 42");
    let gone = archived.write("DELETE FROM orders WHERE id < 100");
    let node = archived.fixture.followers()[0];
    let changes = |arguments: &[&str]| {
        let address = ["--http-addr", archived.address(node)];
        let output = quire(&[&["changes", "--db", "main"], arguments, &address].concat());
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success(), "{printed:.2000}");
        printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<Value>>()
    };
    let events = |line: &Value, index: u64| {
        assert_eq!(line["index"], index, "{line}");
        assert!(line["commit_timestamp"].as_u64() > Some(1_700_000_000_000), "{line}");
        line["events"].clone()
    };
    // Starts at a time before the database existed.
    let all = changes(&["--from", "@1000000000", "--table", "orders", "--key", "42"]);
    assert_eq!(all.len(), 4, "{all:?}");
    let milk = |paid: Value| json!({ "id": 42, "item": "milk", "paid": paid });
    let insert =
        json!([{ "op": "INSERT", "table": "orders", "new_row_id": 42, "after": milk(json!("9e999")) }]);
    assert_eq!(events(&all[0], first), insert);
    let update = json!([{ "op": "UPDATE", "table": "orders", "old_row_id": 42, "before": milk(json!("9e999")),
        "new_row_id": 42, "after": milk(json!(1.5)) }]);
    assert_eq!(events(&all[1], paid), update);
    let delete = json!([{ "op": "DELETE", "table": "orders", "old_row_id": 42, "before": milk(json!(1.5)) }]);
    assert_eq!(events(&all[2], gone), delete);
    assert!(all[3]["events"].is_null() && all[3]["index"].as_u64() >= Some(gone), "{}", all[3]);

    let all = changes(&["--from", &created.to_string(), "--to", &(paid - 1).to_string()]);
    let count = |line: &Value| line["events"].as_array().map_or(0, Vec::len);
    assert_eq!(all.iter().map(count).sum::<usize>(), 2 + 1 + 1 + 7000);
    let parts = all.iter().filter(|line| line["more"] == true).count();
    assert!(parts > 10, "{parts} parts of a transaction of 21 MB");
    let wrong = ["--from", "1", "--table", "order", "--http-addr", archived.address(node)];
    let why = quire_fails(&[&["changes", "--db", "main"], &wrong[..]].concat());
    assert!(why.contains("there was no table order in the requested period"), "{why}");
}

/// The leader uploads once an hour, or as soon as a client waits for the archive.
#[test]
fn reading_the_latest_state_triggers_an_upload() {
    let archived = Archived::start(&["--archive-interval", "3600"]);
    archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY)");
    archived.write("INSERT INTO t VALUES (1)");
    let time = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let written = time();
    // A more recent time would resolve to the current state, which doesn't need the archive.
    wait("the clock to advance", || time() > written + 200).unwrap();
    let at = format!("at=@{}.{:03}", written / 1000, written % 1000);
    for node in 1..=3 {
        assert_eq!(archived.query(node, &at, "SELECT count(*) FROM t"), 1, "node {node}");
    }
    let last = archived.write("INSERT INTO t VALUES (2)");
    assert!(archived.status(archived.fixture.leader())["index"].as_u64() < Some(last));
    let restored = archived.restore(&["--http-addr", archived.address(archived.fixture.followers()[0])]);
    assert_eq!((restored["index"].as_u64(), archived.count("t")), (Some(last), 2), "{restored}");
}

/// Pages that haven't changed since are read locally. The archive is needed only to resolve the point in time, and for
/// the other pages.
#[test]
fn unchanged_pages_of_a_historical_view_are_read_from_the_replica() {
    let archived = Archived::start(&[]);
    let created = archived.write(&format!("CREATE TABLE t AS {}", rows(300)));
    let at = format!("at={created}");
    // Gives this state its own archive file, whose pages are read on demand.
    archived.await_entry(created);
    let last = "SELECT hex(body) FROM t WHERE rowid = 300";
    let before = archived.query(archived.fixture.leader(), "db=main", last);
    // Changes the pages of these rows, and no others.
    archived.await_entry(archived.write("UPDATE t SET body = randomblob(3000) WHERE rowid > 298"));
    archived.fixture.test.wait_applied("main");
    let node = archived.fixture.followers()[0];
    assert_eq!(archived.query(node, &at, "SELECT 1"), 1);
    let folder = Path::new(directory_of(&archived.url));
    let away = folder.with_extension("away");
    std::fs::rename(folder, &away).unwrap();
    assert_eq!(archived.query(node, &at, "SELECT sum(length(body)) FROM t WHERE rowid < 290"), 289 * 3000);
    std::fs::rename(&away, folder).unwrap();
    assert_eq!(archived.query(node, &at, last), before);
}

/// Rows of 3000 bytes.
fn rows(count: u64) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
         SELECT i AS n, randomblob(3000) AS body FROM n"
    )
}

#[test]
fn an_app_attaches_a_historical_view() {
    let mut archived = Archived::start(&[]);
    let full = archived.write(&format!("CREATE TABLE t AS {}", rows(300)));
    archived.write("DELETE FROM t WHERE n > 3");
    let node = archived.fixture.followers()[0];
    let uri = uri(&archived.fixture.test.node(node).database("main"));
    let mut app = archived.fixture.app(node);
    app.rows(&format!("ATTACH '{uri}' AS now")).unwrap();
    app.rows("PRAGMA now.quire_barrier").unwrap();
    app.rows(&format!("ATTACH '{uri}&at={full}' AS was")).unwrap();
    app.rows("PRAGMA was.cache_size = 5").unwrap();
    assert_eq!(app.number("SELECT count(*) FROM was.t LEFT JOIN now.t USING (n) WHERE now.t.n IS NULL"), 297);
    assert_eq!(app.number("PRAGMA was.quire_index"), full);
    // The state stays open while the node is restarted.
    archived.fixture.test.kill(node);
    archived.fixture.restart(node);
    assert_eq!(app.number("SELECT sum(length(body)) FROM was.t"), 900_000);
    let why = app.rows("DELETE FROM was.t").unwrap_err();
    assert!(why.contains("readonly"), "{why}");
    for at in ["yesterday", "1", "99999999"] {
        assert!(app.rows(&format!("ATTACH '{uri}&at={at}' AS other")).is_err(), "{at}");
    }
}

/// The log retains unarchived entries up to a limit. Beyond it, the archive continues with a gap.
#[test]
fn an_archive_catches_up_after_an_outage() {
    // The log is purged by whole segments.
    let mut archived = Archived::start(&["--archive-log-mib 8 --log-retain-mib 1 --log-segment-mib 4"]);
    let first = archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY, body)");
    archived.await_entry(first);
    let url = archived.url.clone();
    let folder = Path::new(directory_of(&url));
    let away = folder.with_extension("away");
    let insert = "INSERT INTO t(body) VALUES (randomblob(100000))";
    for (rows, gaps) in [(20, 0), (200, 1)] {
        // A file where the directory was: nothing can be created there.
        std::fs::rename(folder, &away).unwrap();
        std::fs::write(folder, "").unwrap();
        let entries: Vec<u64> = (0..rows).map(|_| archived.write(insert)).collect();
        // A node starts without its archive.
        let node = archived.fixture.followers()[0];
        archived.fixture.test.kill(node);
        archived.fixture.restart(node);
        let leader = archived.fixture.leader();
        archived.checkpoint(leader);
        if gaps > 0 {
            // The leader retains the entries that it still has to send to the restarted node.
            archived.fixture.test.wait("the log to be purged", || {
                archived.checkpoint(leader);
                archived.fixture.test.node(leader).raft()["purged_index"].as_u64() >= Some(entries[0])
            });
        }
        std::fs::remove_file(folder).unwrap();
        std::fs::rename(&away, folder).unwrap();
        archived.await_entry(*entries.last().unwrap());
        let status = archived.status(leader);
        assert_eq!(status["gaps"], gaps, "{status} {}", archived.fixture.test.node(leader).log());
        archived.restore(&[]);
        assert_eq!(archived.count("t"), if gaps == 0 { 20 } else { 220 });
        if gaps == 0 {
            archived.restore(&["--at", &entries[9].to_string()]);
            assert_eq!(archived.count("t"), 10);
        }
    }
}

/// Covers deleted archive files, and a directory that is temporarily unavailable, like an unmounted disk.
#[test]
fn files_missing_from_an_archive_are_detected_and_archived_again() {
    // The log is purged by whole segments.
    let archived = Archived::start(&["--log-retain-mib 1 --log-segment-mib 4"]);
    let folder = PathBuf::from(directory_of(&archived.url));
    let first = archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY)");
    let write = |archived: &Archived| {
        let entry = archived.write("INSERT INTO t DEFAULT VALUES");
        archived.await_entry(entry);
        entry
    };
    let entries: Vec<u64> = (0..4).map(|_| write(&archived)).collect();

    // Commits during the outage are uploaded once the directory is back. No new directory is created meanwhile.
    let away = folder.with_extension("away");
    std::fs::rename(&folder, &away).unwrap();
    let while_away: Vec<u64> = (0..3).map(|_| archived.write("INSERT INTO t DEFAULT VALUES")).collect();
    let leader = archived.fixture.leader();
    let has_error = || archived.status(leader)["error"].is_string();
    archived.fixture.test.wait("an archive error", has_error);
    assert!(!folder.exists());
    std::fs::rename(&away, &folder).unwrap();
    archived.await_entry(while_away[2]);
    for (at, count) in [(entries[2], 3), (while_away[0], 5), (while_away[2], 7)] {
        archived.restore(&["--at", &at.to_string()]);
        assert_eq!(archived.count("t"), count);
    }
    assert_eq!(archived.status(archived.fixture.leader())["gaps"], 0);

    for kind in ["ltx/0", "journal"] {
        for file in std::fs::read_dir(folder.join("main").join(kind)).unwrap() {
            let path = file.unwrap().path();
            if path.to_str().unwrap().contains(&format!("-{:016x}.", entries[1])) {
                std::fs::remove_file(path).unwrap();
            }
        }
    }
    let restore =
        |at: &str| quire_fails(&["restore", "--archive", &archived.url, "--at", at, "--force", "no.db"]);
    let why = restore(&entries[2].to_string());
    assert!(why.contains(&format!("lacks files after entry {}", entries[0])), "{why}");
    let is_noticed = || archived.status(archived.fixture.leader())["gaps"] == 1;
    archived.fixture.test.wait("the gap to be counted", is_noticed);
    let last = write(&archived);
    archived.restore(&[]);
    assert_eq!(archived.count("t"), 8);
    archived.restore(&["--at", &last.to_string()]);
    archived.restore(&["--at", &entries[0].to_string()]);
    assert_eq!(archived.count("t"), 1);
    let list = quire_json(&["restore", "--archive", &archived.url, "--list"]);
    let (main, gap) = (&list["archive"][0], &list["archive"][0]["gaps"][0]);
    assert_eq!(gap["after"]["index"], json!(entries[0]), "{list}");
    assert!(main["oldest"]["index"].as_u64() <= Some(first), "{list}");
    assert!(gap["before"]["index"].as_u64() > Some(entries[1]), "{list}");
}

#[test]
fn a_corrupt_database_does_not_block_archiving_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("archive");
    let url = location(format!("file://{}", folder.display()));
    let test = TestCluster::start(1, &["--archive", &url]);
    let address = &test.node(1).http;
    let write = |database: &str, sql: &str| {
        let path = format!("/db/execute?db={database}&raft_index");
        let written = post(address, &path, &json!([sql]).to_string());
        assert!(written.is_done(), "{written:?}");
        written.json()["raft_index"].as_u64().unwrap()
    };
    let archive = || test.node(1).store()["archive"].take();
    let await_entry =
        |entry| test.wait("an entry to be archived", || archive()["index"].as_u64() >= Some(entry));
    for database in ["bad", "good"] {
        ok(address, &format!("/db/create?db={database}"), "");
        await_entry(write(database, "CREATE TABLE t AS SELECT randomblob(90000) AS x"));
    }
    // Checkpoints the pages into the database file.
    assert!(verify(address, true, false, scaled_timeout()).unwrap().identical);
    let file = File::options().write(true).open(test.node(1).database("bad")).unwrap();
    file.write_all_at(&[0xa5; 4096], 3 * 4096).unwrap();
    let _ = verify(address, true, true, scaled_timeout());
    test.wait("the corruption to be detected", || test.node(1).database_status("bad")["fenced"].is_string());
    std::fs::remove_dir_all(folder.join("bad")).unwrap();
    let is_reported = || archive()["error"].as_str().is_some_and(|why| why.starts_with("bad: page 4 "));
    test.wait("the archive status to report the database", is_reported);
    await_entry(write("good", "INSERT INTO t VALUES (2)"));
    let out = dir.path().join("good.db");
    quire_json(&["restore", "--archive", &url, "--db", "good", out.to_str().unwrap()]);
    assert_eq!(stock(&out, "SELECT count(*) FROM t").unwrap(), "2");
    let why = quire_fails(&[
        "restore",
        "--archive",
        &url,
        "--db",
        "bad",
        dir.path().join("bad.db").to_str().unwrap(),
    ]);
    assert!(why.contains("no snapshot of database bad"), "{why}");
}

/// A transaction that is still unarchived when the nodes stop keeps its commit time, and doesn't get the time of the next
/// start.
#[test]
fn transactions_keep_their_times_over_restarts() {
    let mut archived = Archived::start(&[QUICK_ELECTIONS]);
    archived.await_entry(archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY)"));
    let folder = PathBuf::from(directory_of(&archived.url));
    let away = folder.with_extension("away");
    std::fs::rename(&folder, &away).unwrap();
    std::fs::write(&folder, "").unwrap();
    let mut seen = Vec::new();
    for count in 1..=5 {
        let entry = archived.write("INSERT INTO t DEFAULT VALUES");
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
        seen.push((format!("@{}.{:03}", time / 1000, time % 1000), entry, count));
        // Ensures that the next commit gets a later time.
        wait("the clock to advance", || {
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() > time + 2
        })
        .unwrap();
    }
    for node in 1..=3 {
        archived.fixture.test.kill(node);
    }
    std::fs::remove_file(&folder).unwrap();
    std::fs::rename(&away, &folder).unwrap();
    for node in 1..=3 {
        archived.fixture.restart(node);
    }
    archived.await_entry(archived.write("INSERT INTO t DEFAULT VALUES"));
    let node = archived.fixture.followers()[0];
    for (time, entry, count) in seen {
        let restored = archived.restore(&["--at", &time]);
        assert_eq!((restored["index"].as_u64(), archived.count("t")), (Some(entry), count), "{time}");
        assert_eq!(archived.query(node, &format!("at={time}"), "SELECT count(*) FROM t"), count);
    }
}

/// Of two clocks, the earlier one must not be used if it is behind the log's time.
#[test]
fn commit_time_advances_with_one_clock_behind_and_one_node_down() {
    let mut archived = Archived::start(&[QUICK_ELECTIONS]);
    archived.await_entry(archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY)"));
    let test = &mut archived.fixture.test;
    test.wait_applied("main");
    (1..=3).for_each(|node| test.stop(node));
    let later = rfc3339(now() + 1000);

    let dir = tempfile::tempdir().unwrap();
    let control = Disk::create(dir.path().join("control")).unwrap();
    control.set_clock_offset(-7200).unwrap();
    test.node_mut(1).env = control.environment(&disk::build(dir.path()).unwrap(), &test.node(1).dir);
    (1..=2).for_each(|node| test.start_node(node));
    test.make_leader(1);
    archived.fixture.test.wait("a transaction with a later time", || {
        archived.await_entry(archived.write("INSERT INTO t DEFAULT VALUES"));
        archived.restore(&[])["time"].as_str().unwrap() > later.as_str()
    });
}

/// A file that is written to a directory archive shortly before a power cut may exist but be empty.
#[test]
fn a_file_lost_in_a_power_cut_is_archived_again() {
    let mut archived = Archived::start(&[QUICK_ELECTIONS]);
    let folder = PathBuf::from(directory_of(&archived.url));
    let record = folder.join("quire.json");
    let first = archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY)");
    let is_recorded = || {
        let text = std::fs::read_to_string(&record).ok()?;
        serde_json::from_str::<Value>(&text).ok()?["index"].as_u64()
    };
    let is_there = || is_recorded() >= Some(first);
    archived.fixture.test.wait("a record of the table", is_there);
    let before = std::fs::read(&record).unwrap();
    let last = archived.write("INSERT INTO t VALUES (1), (2), (3)");
    archived.await_entry(last);
    for node in 1..=3 {
        archived.fixture.test.kill(node);
    }
    // Simulates a power cut before the next update of the record.
    std::fs::write(&record, before).unwrap();
    let mut lost = 0;
    for kind in ["ltx/0", "journal"] {
        for file in std::fs::read_dir(folder.join("main").join(kind)).unwrap() {
            let path = file.unwrap().path();
            if path.to_str().unwrap().contains(&format!("-{last:016x}.")) {
                std::fs::write(path, "").unwrap();
                lost += 1;
            }
        }
    }
    assert_eq!(lost, 2);
    for node in 1..=3 {
        archived.fixture.restart(node);
    }
    archived.await_entry(archived.write("INSERT INTO t VALUES (4)"));
    archived.restore(&["--at", &last.to_string()]);
    assert_eq!(archived.count("t"), 3);
    archived.restore(&[]);
    assert_eq!(archived.count("t"), 4);
}

/// The next leader archives each transaction separately, and assumes no gap before the first.
#[test]
fn a_database_that_was_empty_when_the_leader_died_is_archived_from_its_first_transaction() {
    let mut archived = Archived::start(&[QUICK_ELECTIONS]);
    let leader = archived.fixture.leader();
    ok(archived.address(leader), "/db/create?db=late", "");
    let record = Path::new(directory_of(&archived.url)).join("quire.json");
    let is_known = || std::fs::read_to_string(&record).is_ok_and(|text| text.contains("late"));
    archived.fixture.test.wait("the archive's record to list the database", is_known);
    archived.fixture.test.kill(leader);
    let first = archived.write_to("late", "CREATE TABLE t AS SELECT 1");
    archived.await_entry(archived.write_to("late", "INSERT INTO t VALUES (2)"));
    archived.restore(&["--db", "late", "--at", &first.to_string()]);
    assert_eq!(archived.count("t"), 1);
}

/// Each transaction is archived as two files. The second is retried even if the first has been uploaded, as Litestream
/// rejects all files after a gap.
#[test]
fn a_failed_upload_is_retried() {
    let archived = Archived::start(&[]);
    archived.await_entry(archived.write("CREATE TABLE t(n INTEGER PRIMARY KEY)"));
    let folder = PathBuf::from(directory_of(&archived.url)).join("main");
    let (pages, away) = (folder.join("ltx"), folder.join("away"));
    std::fs::rename(&pages, &away).unwrap();
    std::fs::write(&pages, "").unwrap();
    let failed = archived.write("INSERT INTO t DEFAULT VALUES");
    let journal = format!("-{failed:016x}.zst{}", suffix());
    let has_journal = || {
        let mut files = std::fs::read_dir(folder.join("journal")).unwrap();
        files.any(|file| file.unwrap().file_name().to_str().unwrap().ends_with(&journal))
    };
    archived.fixture.test.wait("the first file", has_journal);
    let has_error = || archived.status(archived.fixture.leader())["error"].is_string();
    archived.fixture.test.wait("an error", has_error);
    std::fs::remove_file(&pages).unwrap();
    std::fs::rename(&away, &pages).unwrap();
    archived.await_entry(archived.write("INSERT INTO t DEFAULT VALUES"));
    archived.restore(&["--at", &failed.to_string()]);
    assert_eq!(archived.count("t"), 1);
    // Litestream reads only plain archives.
    if is_encrypted() {
        return;
    }
    match litestream() {
        Ok(litestream) => {
            std::fs::remove_file(&archived.out).unwrap();
            let restored = Command::new(litestream)
                .args(["restore", "-o", archived.out.to_str().unwrap(), &format!("{}/main", archived.url)])
                .output()
                .unwrap();
            assert!(restored.status.success(), "{restored:?}");
            assert_eq!(archived.count("t"), 2);
        }
        Err(why) => skip(&format!("Litestream: {why}")),
    }
}

#[test]
fn an_archive_belongs_to_one_cluster_and_a_wrong_url_is_refused() {
    let archived = Archived::start(&[]);
    archived.await_entry(archived.write("CREATE TABLE t(n)"));
    let other = Fixture::start(&[]);
    quire_json(&["config", "set", "archive", &archived.url, "--http-addr", &other.test.node(1).http]);
    other.test.wait("the archive to be refused", || {
        let why = other.test.node(other.leader()).store()["archive"]["error"].take();
        why.as_str().is_some_and(|why| why.contains("it belongs to another cluster"))
    });
    for (url, why) in [
        ("ftp://host/x", "file:///DIR, s3://BUCKET/PREFIX"),
        ("var/archive", "file:///DIR, s3://BUCKET/PREFIX"),
        ("file:///proc/none", "/proc/none"),
    ] {
        let printed = quire_fails(&["restore", "--archive", url, "--list"]);
        assert!(printed.contains(why), "{url}: {printed}");
    }
    let list = quire_json(&["restore", "--archive", &archived.url, "--list"]);
    assert_eq!(list["archive"][0]["database"], "main", "{list}");
}
