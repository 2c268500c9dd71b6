//! The WAL file shrinks after a long read or a large transaction, and the status names a read that prevents that.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::quire;
use quire_tests::cluster::{TestCluster, create};
use quire_tests::hosts::rows;
use rusqlite::Connection;
use serde_json::json;
use std::path::{Path, PathBuf};

const FLAGS: [&str; 1] = ["--checkpoint-mib 1 --checkpoint-idle-s 1"];
/// The size that a WAL file keeps with these flags.
const LIMIT: u64 = 4 << 20;

fn beside(file: &Path, suffix: &str) -> PathBuf {
    format!("{}{suffix}", file.display()).into()
}

fn wal_bytes(test: &TestCluster, node: u64) -> u64 {
    beside(&test.node(node).database("app"), "-wal").metadata().unwrap().len()
}

fn number(connection: &Connection) -> i64 {
    connection.query_row("SELECT n FROM t", [], |row| row.get(0)).unwrap()
}

fn shrinks_after_a_long_read(test: &TestCluster) {
    create(&test.cluster, "app", &json!(["CREATE TABLE t(n, x)", "INSERT INTO t VALUES (0, 0)"])).unwrap();
    let (reader, writer) = (test.open(1, "app"), test.open(1, "app"));
    reader.execute_batch("BEGIN").unwrap();
    assert_eq!(number(&reader), 0);
    for _ in 0..28 {
        writer.execute_batch("UPDATE t SET n = n + 1, x = randomblob(500000)").unwrap();
    }
    assert!(wal_bytes(test, 1) > 3 * LIMIT);
    assert_eq!(number(&reader), 0);
    reader.execute_batch("COMMIT").unwrap();
    // The database is never idle, and every commit overlaps a read.
    test.wait("the WAL to shrink", || {
        reader.execute_batch("BEGIN").unwrap();
        let before = number(&reader);
        writer.execute_batch("UPDATE t SET n = n + 1, x = randomblob(50000)").unwrap();
        assert_eq!(number(&reader), before);
        reader.execute_batch("COMMIT").unwrap();
        writer.execute_batch("UPDATE t SET n = n + 1; UPDATE t SET n = n + 1").unwrap();
        wal_bytes(test, 1) <= 2 * LIMIT
    });
    drop((reader, writer));
    test.assert_identical("app", &["SELECT n FROM t"]);
    assert!(!test.node(1).log().contains("rebuilding"), "{}", test.node(1).log());
}

#[test]
fn a_busy_wal_shrinks_after_a_long_read() {
    shrinks_after_a_long_read(&TestCluster::start(1, &FLAGS));
}

#[test]
fn a_busy_wal_shrinks_beside_pipelined_connections() {
    shrinks_after_a_long_read(&TestCluster::start_pipelined(1, &FLAGS));
}

#[test]
fn a_wal_shrinks_after_a_pipelined_commit_while_another_node_writes() {
    let test = TestCluster::start_pipelined(2, &FLAGS);
    create(&test.cluster, "app", &json!(["CREATE TABLE t(n)", "INSERT INTO t VALUES (1)"])).unwrap();
    test.open(2, "app").execute_batch("CREATE TABLE large AS SELECT randomblob(12000000)").unwrap();
    let writer = test.open(1, "app");
    test.wait("the large commit", || writer.execute_batch("SELECT 1 FROM large").is_ok());
    test.wait("the WAL to shrink", || {
        writer.execute_batch("UPDATE t SET n = n + 1").unwrap();
        wal_bytes(&test, 2) <= 2 * LIMIT
    });
    drop(writer);
    test.assert_identical("app", &["SELECT n FROM t, large"]);
}

#[test]
fn an_idle_wal_shrinks_and_leaves_no_old_commit_to_recover() {
    let mut test = TestCluster::start(2, &FLAGS);
    create(&test.cluster, "app", &json!(["CREATE TABLE t(n)", "INSERT INTO t VALUES (1)"])).unwrap();
    let app = test.open(1, "app");
    app.execute_batch("BEGIN; UPDATE t SET n = 2; CREATE TABLE large AS SELECT randomblob(12000000); COMMIT")
        .unwrap();
    test.wait_applied("app");
    test.wait("the WALs to shrink", || wal_bytes(&test, 1) <= LIMIT && wal_bytes(&test, 2) <= LIMIT);

    // Stock SQLite recovers the WAL that a crash leaves. The commits at its start are older than the file.
    test.kill(2);
    let (original, copy) = (test.node(2).database("app"), test.dir.path().join("copy.db"));
    for suffix in ["", "-wal"] {
        std::fs::copy(beside(&original, suffix), beside(&copy, suffix)).unwrap();
    }
    assert_eq!(rows(&copy, "SELECT n FROM t, large"), ["2"]);
    test.start_node(2);
    test.wait("a write", || app.execute_batch("UPDATE t SET n = 3").is_ok());
    drop(app);
    test.assert_identical("app", &["SELECT n FROM t, large"]);
}

/// A forgotten cursor can fill the disk.
#[test]
fn the_status_names_a_long_read_that_holds_the_wal_or_the_log() {
    let test = TestCluster::start(2, &FLAGS);
    let status = || {
        let output = quire(&["status", "--http-addr", &test.node(1).http]);
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    };
    let advice = |name| format!("a long read of {name} in process {} holds ", std::process::id());
    let readers = ["app", "quiet"].map(|name| {
        create(&test.cluster, name, &json!(["CREATE TABLE t(n, x)", "INSERT INTO t VALUES (0, 0)"])).unwrap();
        test.wait_applied(name);
        let reader = test.open(2, name);
        reader.execute_batch("BEGIN").unwrap();
        assert_eq!(number(&reader), 0);
        reader
    });
    // The WAL of this one stays short, but the log can't be purged beyond its commit.
    test.open(1, "quiet").execute_batch("UPDATE t SET n = 1").unwrap();
    let writer = test.open(1, "app");
    for _ in 0..20 {
        writer.execute_batch("UPDATE t SET x = randomblob(500000)").unwrap();
    }
    test.wait("the advice", || {
        let (is_ok, text) = status();
        let is_healthy = is_ok && text.starts_with("all 2 nodes are healthy");
        is_healthy && text.contains(&advice("app")) && text.contains(&advice("quiet"))
    });
    // A node that lags writes several commits as one, so its WAL may be shorter than the log.
    test.wait("the long WAL", || {
        writer.execute_batch("UPDATE t SET x = randomblob(500000)").unwrap();
        test.node(2).database_status("app")["wal_kept_by_reader"] == true
    });
    assert_eq!(test.node(2).database_status("quiet")["wal_kept_by_reader"], false);
    drop(readers);
    test.wait("the advice to end", || !status().1.contains("a long read"));
}

/// One large commit can make the WAL long without any reader holding it back.
#[test]
fn a_reader_of_the_newest_state_is_not_blamed_for_a_long_wal() {
    let test = TestCluster::start(1, &FLAGS);
    let [current, old] = ["current", "old"].map(|name| {
        create(&test.cluster, name, &json!(["CREATE TABLE t(n, x)", "INSERT INTO t VALUES (0, 0)"])).unwrap();
        test.open(1, name)
    });
    let commit = |name| test.open(1, name).execute_batch("UPDATE t SET x = randomblob(9000000)").unwrap();
    commit("current");
    for reader in [&current, &old] {
        reader.execute_batch("BEGIN").unwrap();
        assert_eq!(number(reader), 0);
    }
    // Once the node reports this one, it has looked at the other for longer.
    commit("old");
    let warnings = || {
        let log = test.node(1).log();
        Vec::from_iter(log.lines().filter(|line| line.contains("its WAL grows")).map(str::to_owned))
    };
    test.wait("the warning", || warnings().iter().any(|line| line.contains("\"old\"")));
    assert_eq!(test.node(1).database_status("current")["wal_kept_by_reader"], false);
    assert_eq!(warnings().len(), 1, "{:?}", warnings());
}
