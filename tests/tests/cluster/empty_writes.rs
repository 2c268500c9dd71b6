//! Write transactions that change no page have no log entry, so a quorum must confirm their snapshots.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_node::cli::host;
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{DATABASE, Fixture, have_app};
use quire_tests::hosts::uri;
use quire_tests::http::{connect, ok, post, read, send};
use quire_tests::standby::Standby;
use quire_tests::{programs, retry, scaled_timeout};
use rusqlite::{Connection, ErrorCode};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Changes nothing on a replica that still has the value 0.
const RESET: &str = "UPDATE total SET n = 0";
const SHORT_COMMIT_TIMEOUT: &str = "--commit-timeout-ms 3000";

/// Opens the database with the extension, pipelined or not.
fn open(test: &TestCluster, node: u64, pipeline: &str) -> Connection {
    let uri = format!("{}&pipeline={pipeline}", uri(&test.node(node).database(DATABASE)));
    let db = host::open(Some(&programs().extension), &uri).unwrap();
    db.busy_timeout(scaled_timeout()).unwrap();
    db
}

/// Runs a statement in a supervised program, and returns whether it succeeded.
fn supervised(test: &TestCluster, node: u64, sql: &str, busy_timeout: Duration) -> bool {
    const PROGRAM: &str = "import sqlite3, sys
sqlite3.connect(sys.argv[1], float(sys.argv[2]), isolation_level=None).execute(sys.argv[3])";
    let node = test.node(node);
    let mut run = Command::new(&programs().quire);
    run.args(["run", "--supervise", "--db", "main.db", "--data-dir"]).arg(&node.dir);
    // Isolated, Python doesn't find the hook that loads the extension.
    run.args(["--", "env", "/usr/bin/python3", "-I", "-c", PROGRAM, "main.db"]);
    run.args([&busy_timeout.as_secs().to_string(), sql]);
    let dir = node.dir.with_extension("app");
    std::fs::create_dir_all(&dir).unwrap();
    run.current_dir(&dir).stdin(Stdio::null()).env("XDG_CACHE_HOME", &dir);
    let output = run.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() || errors.contains("database is locked"), "{errors}");
    output.status.success()
}

fn assert_refused(db: &Connection, sql: &str, why: &str) {
    let error = db.execute_batch(sql).expect_err(sql);
    assert_eq!(error.sqlite_error_code(), Some(ErrorCode::SystemIoFailure), "{sql}: {error}");
    let reason: String = db.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap();
    assert!(reason.contains(" refused: ") && reason.contains(why), "{reason}");
    assert!(db.is_autocommit());
}

/// Three nodes, of which node 1 leads, and keeps granting leases for minutes after it is partitioned.
fn with_a_stubborn_leader() -> Option<Fixture> {
    let mut fixture = Fixture::start_partitionable(&[QUICK_ELECTIONS, "--leader manual"]);
    fixture.can_cut().then_some(())?;
    fixture.test.stop(1);
    fixture.test.node_mut(1).set_flags(&["--election-timeout-ms 120000", SHORT_COMMIT_TIMEOUT]);
    fixture.restart(1);
    fixture.test.make_leader(1);
    fixture.test.wait_applied(DATABASE);
    Some(fixture)
}

/// Partitions node 1, and runs `sql` through the new leader.
fn depose(fixture: &Fixture, sql: &str) {
    fixture.cut(1);
    fixture.test.wait("another leader", || [2, 3].into_iter().any(|id| fixture.test.node(id).is_leader()));
    let db = open(&fixture.test, 2, "off");
    retry(|| Ok(db.execute_batch(sql)?)).unwrap();
    assert!(fixture.test.node(1).is_leader());
}

fn newest_total(test: &TestCluster) -> String {
    let response = ok(&test.node(2).http, "/db/query?level=linearizable", r#"["SELECT n FROM total"]"#);
    serde_json::from_str::<serde_json::Value>(&response).unwrap()["results"][0]["values"][0][0].to_string()
}

/// Such a write changes nothing only in the deposed leader's outdated replica. It would have an effect on the current state.
#[test]
fn a_deposed_leader_acknowledges_no_write_that_changes_nothing() {
    let Some(fixture) = have_app().then(with_a_stubborn_leader).flatten() else { return };
    let test = &fixture.test;
    let apps = ["off", "on"].map(|pipeline| open(test, 1, pipeline));
    // With a super-journal, SQLite ignores the error that refuses a commit without changes.
    let with_attachments = ["off", "on"].map(|pipeline| {
        let app = open(test, 1, pipeline);
        for name in ["a", "b"] {
            let file = test.dir.path().join(format!("{name}-{pipeline}"));
            app.execute_batch(&format!("ATTACH 'file:{}?vfs=unix' AS {name}", file.display())).unwrap();
        }
        app.execute_batch(&format!("BEGIN IMMEDIATE; {RESET}; COMMIT")).unwrap();
        app.busy_timeout(Duration::ZERO).unwrap();
        app
    });
    assert!(supervised(test, 1, RESET, scaled_timeout()));
    depose(&fixture, "BEGIN; UPDATE total SET n = 1; CREATE TABLE IF NOT EXISTS new(a); COMMIT");

    for app in &apps {
        assert_refused(app, RESET, "no leader has confirmed");
    }
    for app in &with_attachments {
        let error = app.execute_batch(&format!("BEGIN IMMEDIATE; {RESET}; COMMIT")).unwrap_err();
        assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
    }
    assert!(!supervised(test, 1, RESET, Duration::ZERO));
    for body in [format!("[{RESET:?}]"), r#"["PRAGMA foreign_keys=ON", "DROP TABLE IF EXISTS new"]"#.into()] {
        let response = post(&test.node(1).http, "/db/execute?timeout=1s", &body);
        assert!(!response.is_done(), "{body}: {response:?}");
    }
    assert_eq!(newest_total(test), "1");

    fixture.heal();
    assert!(supervised(test, 1, RESET, scaled_timeout()));
    assert_eq!(newest_total(test), "0");
}

#[test]
fn a_commit_without_changes_fails_if_its_snapshot_was_stale() {
    for pipeline in ["off", "on"] {
        let Some(fixture) = have_app().then(with_a_stubborn_leader).flatten() else { return };
        let app = open(&fixture.test, 1, pipeline);
        depose(&fixture, "UPDATE total SET n = 1");
        app.execute_batch(&format!("BEGIN IMMEDIATE; {RESET}")).unwrap();
        fixture.heal();
        let committed = fixture.test.node(2).raft()["commit_index"].as_u64().unwrap();
        let has_log = || fixture.test.node(1).raft()["commit_index"].as_u64() >= Some(committed);
        fixture.test.wait("node 1 to get the log", has_log);
        assert_refused(&app, "COMMIT", "another transaction has committed");

        retry(|| Ok(app.execute_batch(RESET)?)).unwrap();
        assert_eq!(newest_total(&fixture.test), "0");
    }
}

/// Starts a supervised app with a claim. It runs the statements in the files 1, 2… as they appear, and prints their names.
fn start_single(test: &TestCluster, node: u64) -> Standby {
    const PROGRAM: &str = "import itertools, os, sqlite3, time
db = sqlite3.connect('app.db', 60, isolation_level=None)
print('started', flush=True)
for name in map(str, itertools.count(1)):
    while not os.path.exists(name):
        time.sleep(0.01)
    sql = os.readlink(name + '.sql')
    os.remove(name)
    db.execute(sql)
    print('done', name, flush=True)";
    // The first process would outlive the one that writes.
    let app = ["sh", "-c", "/usr/bin/python3 -I -c \"$0\" & exec sleep 3600", PROGRAM];
    Standby::start(test.node(node), &["--supervise"], &app)
}

fn submit(app: &Standby, number: u32, sql: &str) {
    std::os::unix::fs::symlink(sql, app.dir.join(format!("{number}.sql"))).unwrap();
    std::fs::write(app.dir.join(number.to_string()), "").unwrap();
}

fn execute(app: &Standby, number: u32, sql: &str) {
    submit(app, number, sql);
    let is_done = || app.stderr_text().contains(&format!("done {number}"));
    quire_tests::wait(sql, is_done).unwrap_or_else(|why| panic!("{why}\n{}", app.stderr_text()));
}

#[test]
fn a_supervised_app_with_a_claim_begins_without_a_quorum_and_is_restarted_before_it_sees_an_unconfirmed_result()
 {
    let test = TestCluster::start(3, &["--election-timeout-ms 60000 --leader manual"]);
    let (leader, followers) = test.roles();
    let app = start_single(&test, leader);
    execute(&app, 1, "CREATE TABLE total(n)");
    followers.iter().for_each(|id| test.node(*id).signal(Signal::SIGSTOP).unwrap());
    execute(&app, 2, "BEGIN IMMEDIATE");
    submit(&app, 3, "COMMIT");
    test.wait("the app's end", || app.stderr_text().contains("was stopped on this node"));
    followers.iter().for_each(|id| test.node(*id).signal(Signal::SIGCONT).unwrap());
    test.wait("its next start", || app.stderr_text().matches("started\n").count() == 2);
    assert!(!app.stderr_text().contains("done 3"), "{}", app.stderr_text());
}

/// Node 1 is deposed while its app waits for a confirmation, and another writer commits.
fn depose_beside_a_supervised_app(prepare: impl Fn(&TestCluster, &Standby)) -> Option<String> {
    let fixture = with_a_stubborn_leader()?;
    let (test, insert) = (&fixture.test, r#"["INSERT INTO total VALUES (1)"]"#);
    let app = start_single(test, 1);
    execute(&app, 1, "CREATE TABLE total(n)");
    prepare(test, &app);
    fixture.cut(1);
    submit(&app, 3, RESET);
    test.wait("the statement", || !app.dir.join("3").exists());
    test.wait("the other writer", || {
        post(&test.node(2).http, "/db/execute?db=app&timeout=1s", insert).is_done()
    });
    fixture.heal();
    test.wait("the app's result, or its next start", || {
        app.stderr_text().contains("done 3") || app.stderr_text().matches("started\n").count() == 2
    });
    let sum =
        ok(&test.node(2).http, "/db/query?db=app&level=linearizable", r#"["SELECT max(n) FROM total"]"#);
    assert!(!app.stderr_text().contains("done 3") || sum.contains("[[0]]"), "{sum}");
    Some(app.stderr_text())
}

#[test]
fn a_supervised_app_with_a_claim_never_succeeds_on_a_stale_snapshot() {
    depose_beside_a_supervised_app(|_, app| execute(app, 2, "INSERT INTO total VALUES (0)"));
}

#[test]
fn a_supervised_app_that_polls_or_has_another_writer_is_not_killed_by_a_partition() {
    let polls = |_: &TestCluster, app: &Standby| execute(app, 2, RESET);
    let shares = |test: &TestCluster, app: &Standby| {
        ok(&test.node(1).http, "/db/execute?db=app", r#"["INSERT INTO total VALUES (0)"]"#);
        execute(app, 2, "INSERT INTO total VALUES (0)");
    };
    for printed in
        [depose_beside_a_supervised_app(polls), depose_beside_a_supervised_app(shares)].iter().flatten()
    {
        assert!(!printed.contains("is killed, as it would take"), "{printed}");
    }
}

/// The app rolls back when it gets SIGTERM, and must not be killed for that.
#[test]
fn a_long_transaction_of_a_supervised_app_with_a_claim_can_be_rolled_back_without_its_node() {
    const PROGRAM: &str = "import signal, sqlite3
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
db = sqlite3.connect('app.db', 60, isolation_level=None)
db.executescript('CREATE TABLE t(n); BEGIN IMMEDIATE; INSERT INTO t VALUES (1)')
signal.sigwait([signal.SIGTERM])
db.execute('ROLLBACK')
print('rolled back', flush=True)";
    let mut test = TestCluster::start(1, &["--log info,quire_node_engine::gate::confirm=trace"]);
    let flags = ["--single=app", "--supervise", "--db", "app.db", "--stop-timeout", "3600"];
    let app = Standby::with_flags(
        &programs().quire,
        test.node(1),
        &flags,
        &["/usr/bin/python3", "-I", "-c", PROGRAM],
    );
    let is_known = || test.node(1).log().contains("a long transaction is confirmed pages=2");
    test.wait("the confirmation", is_known);
    test.kill(1);
    let has_rolled_back = || app.stderr_text().contains("rolled back");
    quire_tests::wait("the rollback", has_rolled_back)
        .unwrap_or_else(|why| panic!("{why}\n{}", app.stderr_text()));
}

/// The database is dropped and created again while the request waits for the log.
#[test]
fn a_request_in_autocommit_mode_follows_a_database_that_was_created_again() {
    const DROP: &str = r#"["PRAGMA foreign_keys=ON", "DROP TABLE IF EXISTS new"]"#;
    let Some(fixture) = have_app().then(with_a_stubborn_leader).flatten() else { return };
    let [old, other] = [1, 2].map(|id| fixture.test.node(id).http.as_str());
    ok(old, "/db/create?db=app", "");
    fixture.test.wait_applied("app");
    depose(&fixture, "UPDATE total SET n = 1");
    ok(other, "/db/drop?db=app", "");
    ok(other, "/db/create?db=app", "");
    ok(other, "/db/execute?db=app", r#"["CREATE TABLE new(a)"]"#);
    let mut stream = connect(old, scaled_timeout()).unwrap();
    send(&mut stream, "POST", "/db/execute?db=app&timeout=60s", &[], DROP.as_bytes()).unwrap();
    fixture.heal();
    let response = read(&mut stream).unwrap();
    let tables = ok(other, "/db/query?db=app&level=linearizable", r#"["SELECT name FROM sqlite_master"]"#);
    assert!(!response.is_done() || !tables.contains("new"), "{response:?}, then {tables}");
}

#[test]
fn a_rollback_needs_no_quorum() {
    let test = TestCluster::start(3, &["--election-timeout-ms 60000 --commit-timeout-ms 600000"]);
    let (leader, followers) = test.roles();
    ok(&test.node(leader).http, "/db/execute", r#"["CREATE TABLE t(a)"]"#);
    let apps = ["off", "on"].map(|pipeline| open(&test, leader, pipeline));
    let http = test.node(leader).http.clone();
    followers.iter().for_each(|id| test.node(*id).signal(Signal::SIGSTOP).unwrap());
    let rolling_back = std::thread::spawn(move || {
        let begun = post(&http, "/tx", "").json();
        ok(&http, &format!("/tx/{}/rollback", begun["id"].as_str().unwrap()), "");
        for app in apps {
            app.execute_batch("BEGIN IMMEDIATE; INSERT INTO t VALUES (1); /* ORM */ rollback").unwrap();
            // Closing the connection rolls back, too.
            app.execute_batch("BEGIN IMMEDIATE").unwrap();
        }
    });
    test.wait("the rollbacks", || rolling_back.is_finished());
    rolling_back.join().unwrap();
}

/// Commits of other writers right after a transaction without changes don't make it stale.
#[test]
fn polling_workers_never_fail_beside_writers_and_append_nothing() {
    const POLL: &str = "UPDATE jobs SET taken = 1 WHERE taken = 0";
    let test = TestCluster::start(3, &["--leader manual"]);
    let leader = test.node(test.leader());
    let tables = r#"["CREATE TABLE jobs(taken)", "CREATE TABLE t AS SELECT 0 n"]"#;
    ok(&leader.http, "/db/execute", tables);
    test.wait_applied(DATABASE);
    let run = |statements: &[&str]| {
        std::thread::scope(|scope| {
            for (node, pipeline) in (1..=3).flat_map(|node| [(node, "off"), (node, "on")]) {
                for sql in statements {
                    let db = open(&test, node, pipeline);
                    scope.spawn(move || (0..25).for_each(|_| db.execute_batch(sql).unwrap()));
                }
            }
        });
    };
    run(&[POLL, "UPDATE t SET n = n + 1"]);
    test.assert_identical(DATABASE, &["SELECT n FROM t"]);

    let last = leader.raft()["last_log_index"].as_u64().unwrap();
    run(&[POLL]);
    ok(&leader.http, "/db/execute", &format!("[{POLL:?}]"));
    assert_eq!(leader.raft()["last_log_index"], last);
}

/// SQLite keeps its read lock across these commits.
#[test]
fn a_commit_without_changes_is_confirmed_under_an_open_cursor() {
    let test = TestCluster::start(3, &["--election-timeout-ms 60000", SHORT_COMMIT_TIMEOUT]);
    let (leader, followers) = test.roles();
    let tables = r#"["CREATE TABLE total(n)", "INSERT INTO total VALUES (1), (2), (3)"]"#;
    ok(&test.node(leader).http, "/db/execute", tables);
    for pipeline in ["off", "on"] {
        let app = open(&test, leader, pipeline);
        let mut cursor = app.prepare("SELECT n FROM total").unwrap();
        let mut rows = cursor.query([]).unwrap();
        rows.next().unwrap();
        for sql in ["UPDATE total SET n = 7", RESET, RESET] {
            app.execute_batch(sql).unwrap();
        }
        followers.iter().for_each(|id| test.node(*id).signal(Signal::SIGSTOP).unwrap());
        assert_refused(&app, RESET, "no leader has confirmed");
        followers.iter().for_each(|id| test.node(*id).signal(Signal::SIGCONT).unwrap());
        drop(rows);
        retry(|| Ok(app.execute_batch(RESET)?)).unwrap();
    }
}
