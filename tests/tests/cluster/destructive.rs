//! Restore, fork and drop destroy only what they were allowed to, whatever commits meanwhile and whichever node lags.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::cluster::TestCluster;
use quire_tests::crash::{DATABASE, Fixture, have_app};
use quire_tests::hosts::stock;
use quire_tests::http::{ok, post, snapshot};
use quire_tests::retry;
use rusqlite::Connection;

const WRITE: &str = "BEGIN IMMEDIATE; CREATE TABLE t AS SELECT 'acknowledged' AS a";

fn content(db: &Connection) -> String {
    db.query_row("SELECT a FROM t", [], |row| row.get(0)).unwrap()
}

/// A SQLite file with other content.
fn backup(test: &TestCluster) -> String {
    let file = test.dir.path().join("backup.db");
    stock(&file, "CREATE TABLE t AS SELECT 'restored' AS a").unwrap();
    file.to_str().unwrap().to_owned()
}

/// They check that the database is empty only once they have the write lock.
#[test]
fn a_restore_or_fork_overwrites_no_commit_that_it_has_waited_for() {
    let archive = tempfile::tempdir().unwrap();
    let test = TestCluster::start(3, &["--leader manual --archive", archive.path().to_str().unwrap()]);
    let (leader, followers) = test.roles();
    let (file, script) = (backup(&test), test.dir.path().join("backup.sql"));
    std::fs::write(&script, "DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT 'restored' AS a;").unwrap();
    let address = &test.node(followers[0]).http;
    quire_json(&["restore", &file, "--db", "source", "--http-addr", address]);
    let fork = |name| vec!["db", "fork", name, "--db", "source", "--at", "now"];
    for (name, command) in [
        ("file", vec!["restore", &file, "--db", "file"]),
        ("script", vec!["restore", script.to_str().unwrap(), "--db", "script"]),
        ("fork", fork("fork")),
    ] {
        let app = test.open(leader, name);
        app.execute_batch(WRITE).unwrap();
        let why = std::thread::scope(|scope| {
            let command = scope.spawn(|| quire_fails(&[&command[..], &["--http-addr", address]].concat()));
            let is_waiting = || test.node(leader).database_status(name)["waiting"] == 1;
            test.wait("the command to wait for the write lock", || is_waiting() || command.is_finished());
            app.execute_batch("COMMIT").unwrap();
            command.join().unwrap()
        });
        assert!(why.contains(&format!("{name} exists and is not empty")), "{why}");
        test.wait_applied(name);
        assert_eq!(content(&app), "acknowledged");
    }
}

/// Without `--db`, the archive's default database must still be empty here once the restore has the write lock.
#[test]
fn a_forced_restore_overwrites_no_commit_to_a_database_that_it_did_not_name() {
    let archive = tempfile::tempdir().unwrap();
    let url = archive.path().to_str().unwrap();
    let mut source = TestCluster::start(1, &["--archive", url]);
    source.open(1, "app").execute_batch("CREATE TABLE t AS SELECT 'restored' AS a").unwrap();
    source.stop(1);

    let test = TestCluster::start(1, &[]);
    let node = test.node(1);
    ok(&node.http, "/db/execute?db=main", r#"["CREATE TABLE t(a)"]"#);
    let app = test.open(1, "app");
    app.execute_batch(WRITE).unwrap();
    let why = std::thread::scope(|scope| {
        let restore = ["restore", "--archive", url, "--into", "--force", "--http-addr", &node.http];
        let command = scope.spawn(move || quire_fails(&restore));
        let is_waiting = || node.database_status("app")["waiting"] == 1;
        test.wait("the command to wait for the write lock", || is_waiting() || command.is_finished());
        app.execute_batch("COMMIT").unwrap();
        command.join().unwrap()
    });
    assert!(why.contains("app exists and is not empty"), "{why}");
    assert_eq!(content(&app), "acknowledged");
}

fn assert_drops_only_if_empty(test: &TestCluster, node: u64) {
    let drop = |name| post(&test.node(node).http, &format!("/db/drop?db={name}&ifempty"), "");
    let [full, empty] = ["full", "empty"].map(|name| test.open(node, name));
    full.execute_batch(&format!("{WRITE}; COMMIT")).unwrap();
    let refused = drop("full");
    assert_eq!((refused.status, &refused.json()["error"]), (409, &"full is not empty".into()));
    full.execute_batch("CREATE TABLE later(a)").unwrap();

    // A transaction that is still open doesn't count, and is refused.
    empty.execute_batch(WRITE).unwrap();
    assert_eq!(drop("empty").status, 200);
    empty.execute_batch("COMMIT").unwrap_err();
    assert_eq!(drop("empty").status, 404);
}

#[test]
fn the_leader_checks_that_a_database_to_drop_is_empty() {
    let test = TestCluster::start(3, &["--leader manual"]);
    assert_drops_only_if_empty(&test, test.followers()[0]);
}

/// Commits in the directory depend on its catalog, so they need a leader that isn't blocked.
#[test]
fn a_leader_whose_catalog_is_blocked_by_a_stalled_app_hands_over() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&["--leader manual"]);
    let (test, leader, follower) = (&fixture.test, fixture.leader(), fixture.followers()[0]);
    let app = test.open(follower, "data.a");
    test.open(leader, "data.dir").execute_batch("CREATE TABLE databases(name, path)").unwrap();
    let catalog = test.node(leader).database("data.dir");
    let stalled =
        fixture.app_stopped_in(&catalog, "commit.decided", "INSERT INTO databases VALUES ('a', 'a')");
    retry(|| Ok(app.execute_batch("CREATE TABLE t(a)")?)).unwrap();
    assert_ne!(fixture.leader(), leader);
    stalled.kill();
}

#[test]
fn a_restore_through_a_fenced_replica_does_not_drop_the_database() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&["--leader manual --queue-mib 1"]);
    let (test, leader, follower) = (&fixture.test, fixture.leader(), fixture.followers()[0]);
    let stalled = fixture.app_stopped_at(follower, "commit.decided", "CREATE TABLE ballast AS SELECT 0 AS a");
    test.wait("the follower to discard entries", || {
        ok(&test.node(leader).http, "/db/execute", r#"["UPDATE ballast SET a = randomblob(50000)"]"#);
        test.node(follower).database_status(DATABASE)["fenced"].is_string()
    });
    let (app, file) = (test.open(leader, DATABASE), backup(test));
    let restore =
        |node| ["restore", &file, "--db", DATABASE, "--force", "--http-addr", &test.node(node).http];
    let why = quire_fails(&restore(follower));
    assert!(why.contains("has a replica that isn't fenced"), "{why}");
    quire_json(&restore(leader));
    assert_eq!(content(&app), "restored");
    stalled.kill();
}

/// A checkpoint, for example, may find that the database's files are gone.
#[test]
fn a_drop_during_background_work_logs_no_warning() {
    let archive = tempfile::tempdir().unwrap();
    let test = TestCluster::start(
        1,
        &["--checkpoint-mib 1 --changes * --archive", archive.path().to_str().unwrap()],
    );
    let node = test.node(1);
    for _ in 0..20 {
        test.open(1, "staging").execute_batch("CREATE TABLE t AS SELECT randomblob(3000000) AS a").unwrap();
        ok(&node.http, "/db/drop?db=staging", "");
    }
    test.open(1, "last").execute_batch("CREATE TABLE t(a)").unwrap();
    snapshot(&node.http, "");
    let log = node.log();
    let is_alert =
        |line: &&str| line.contains("staging") && (line.contains("WARN") || line.contains("ERROR"));
    assert_eq!(Vec::from_iter(log.lines().filter(is_alert)), [""; 0]);
}
