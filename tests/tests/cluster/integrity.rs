//! Combinations of two rare states: no replica diverges silently, and no repair loses a commit.
//!
//! Apps are stopped at fault points, so each test reaches its states in a fixed order. A replica is checked before
//! anything more is written to its database, as the next commit would expose and repair a stale one.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::Context as _;
use nix::sys::signal::Signal;
use quire_tests::admin::quire_json;
use quire_tests::breakpoint::is_stopped;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::hosts::rows;
use quire_tests::http::{ok, post, snapshot};
use quire_tests::retry;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// Small parts, and no timeout that ends the turn of a stopped app.
const FLAGS: &[&str] = &["--part-kib 64 --commit-timeout-ms 120000 --stopped-timeout-ms 600000"];
/// The log is purged as soon as nothing needs it.
const SHORT_LOG: &str = "--log-segment-mib 1 --log-retain-mib 0 --checkpoint-mib 1";
/// Rows of the large transaction, 40 kB each.
const ROWS: u64 = 12;
/// How many of its parts are in the log when its app stops.
const PARTS: u64 = 3;

fn start(flags: &[&str]) -> Fixture {
    let fixture = Fixture::start(&[FLAGS, flags].concat());
    create_table(&fixture);
    fixture
}

fn create_table(fixture: &Fixture) {
    execute(fixture, DATABASE, "CREATE TABLE big(body BLOB)");
    fixture.test.wait_applied(DATABASE);
}

fn execute(fixture: &Fixture, database: &str, sql: &str) {
    let path = format!("/db/execute?db={database}");
    let response = post(&fixture.test.node(fixture.leader()).http, &path, &json!([sql]).to_string());
    assert!(response.is_done(), "{sql}: {response:?}\n{}", fixture.test.cluster.logs(15));
}

fn status(fixture: &Fixture, node: u64) -> Value {
    fixture.test.node(node).database_status(DATABASE)
}

fn running(fixture: &Fixture) -> Vec<u64> {
    fixture.test.cluster.nodes.iter().filter(|node| node.is_running()).map(|node| node.id).collect()
}

/// A large transaction whose app is stopped between two parts.
struct LargeCommit(App);

impl LargeCommit {
    /// Returns once every replica that isn't fenced has the first parts.
    fn begin(fixture: &Fixture, node: u64) -> LargeCommit {
        let insert = format!(
            "INSERT INTO big WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
             SELECT randomblob(40000) FROM n"
        );
        let app = fixture.app_stopped_at(node, &format!("part.taken:{PARTS}"), &insert);
        let last = fixture.test.node(node).raft()["applied_index"].as_u64();
        for node in running(fixture) {
            fixture.test.wait(&format!("node {node} to have the first parts"), || {
                let has_entries = fixture.test.node(node).raft()["applied_index"].as_u64() >= last;
                let status = status(fixture, node);
                has_entries && (status["unfinished_parts"] == PARTS || status["fenced"].is_string())
            });
        }
        LargeCommit(app)
    }

    /// Lets the app continue; its commit must be acknowledged.
    fn finish(mut self) {
        self.0.signal(Signal::SIGCONT);
        assert_eq!(self.0.wait_for(&["done", "failed"]), "done");
        self.0.quit();
    }
}

/// Rows of the large transaction, by the first linearizable read that a node doesn't refuse.
fn large_rows(fixture: &Fixture, node: u64) -> u64 {
    let count = retry(|| {
        let path = format!("/db/query?db={DATABASE}&level=linearizable");
        let response = post(&fixture.test.node(node).http, &path, r#"["SELECT count(*) FROM big"]"#);
        let results: Value = serde_json::from_str(&response.body).unwrap_or_default();
        results["results"][0]["values"][0][0].as_u64().with_context(|| format!("{response:?}"))
    });
    count.unwrap_or_else(|why| panic!("node {node}: {why}\n{}", fixture.test.cluster.logs(15)))
}

/// Asserts that every node has the large transaction, and that all replicas are identical. Writes nothing to the
/// database.
fn assert_everywhere(fixture: &Fixture) {
    for node in running(fixture) {
        assert_eq!(large_rows(fixture, node), ROWS, "node {node}\n{}", fixture.test.cluster.logs(15));
    }
    fixture.check();
}

/// Removes the wal-index of a running node, and waits until the database is open with new files.
fn remove_wal_index(fixture: &Fixture, node: u64) {
    let index = fixture.test.node(node).database(DATABASE).with_extension("db-shm");
    std::fs::remove_file(&index).unwrap();
    fixture.test.wait("new files", || index.exists() && status(fixture, node)["index"].is_u64());
}

/// Transfers leadership to a node, and commits twice through its replica.
fn lead_and_write(fixture: &Fixture, node: u64) {
    fixture.test.make_leader(node);
    let mut app = fixture.app(node);
    for _ in 0..2 {
        fixture.must_write_with_retries(&mut app);
    }
    app.quit();
}

/// Writes to another database until no running node has this entry in its log any more.
pub(crate) fn purge_log(fixture: &Fixture, entry: u64) {
    let name = format!("ballast-{entry}");
    ok(&fixture.test.node(fixture.leader()).http, &format!("/db/create?db={name}"), "");
    execute(fixture, &name, "CREATE TABLE t(id INTEGER PRIMARY KEY, body BLOB)");
    for node in running(fixture) {
        let node = fixture.test.node(node);
        fixture.test.wait(&format!("node {} to purge entry {entry}", node.id), || {
            execute(fixture, &name, "REPLACE INTO t VALUES (1, randomblob(400000))");
            post(&node.http, "/snapshot", "");
            node.raft()["purged_index"].as_u64() >= Some(entry)
        });
    }
}

/// The replica has discarded the first parts, so the state before the transaction isn't enough to repair it.
#[test]
fn a_replica_that_is_repaired_amid_a_large_transaction_gets_the_commit() {
    if !have_app() {
        return;
    }
    let fixture = start(&["--queue-mib 1"]);
    let (leader, follower) = (fixture.leader(), fixture.followers()[0]);
    // This app no longer holds the lease, but blocks its node from applying entries.
    let stalled =
        fixture.app_stopped_at(follower, "commit.decided", "CREATE TABLE ballast AS SELECT 0 AS body");
    fixture.test.wait("the follower to lag", || {
        execute(&fixture, DATABASE, "UPDATE ballast SET body = randomblob(10)");
        status(&fixture, follower)["lagging"].is_string()
    });
    fixture.test.wait("the follower to discard entries", || {
        execute(&fixture, DATABASE, "UPDATE ballast SET body = randomblob(50000)");
        status(&fixture, follower)["fenced"].is_string()
    });
    let base = status(&fixture, leader)["index"].take();

    let large = LargeCommit::begin(&fixture, leader);
    stalled.kill();
    fixture.test.wait("the repair", || {
        let status = status(&fixture, follower);
        status["index"] == base && status["fenced"].is_null()
    });
    large.finish();
    assert_everywhere(&fixture);
}

/// Only the old files have received the first parts.
#[test]
fn a_replica_that_loses_its_wal_index_amid_a_large_transaction_gets_the_commit() {
    if !have_app() {
        return;
    }
    let fixture = start(&[]);
    let large = LargeCommit::begin(&fixture, fixture.leader());
    remove_wal_index(&fixture, fixture.followers()[0]);
    large.finish();
    assert_everywhere(&fixture);
}

/// The other nodes must not take its commits for a gap of their own, and be repaired from its stale replica.
#[test]
fn a_replica_that_lost_parts_does_not_roll_back_others_as_leader() {
    if !have_app() {
        return;
    }
    let mut fixture = start(&[]);
    let follower = fixture.followers()[0];
    let large = LargeCommit::begin(&fixture, fixture.leader());
    remove_wal_index(&fixture, follower);
    large.finish();
    let last = status(&fixture, fixture.leader())["index"].as_u64();
    let has_last = || fixture.test.node(follower).raft()["applied_index"].as_u64() >= last;
    fixture.test.wait("the follower to get the last part", has_last);
    fixture.test.stop(follower);
    fixture.restart(follower);
    lead_and_write(&fixture, follower);
    fixture.test.wait_applied(DATABASE);
    assert_everywhere(&fixture);
}

/// A fenced replica skips the entry, so a later term doesn't prove that the entry has failed to commit.
#[test]
fn a_pending_commit_on_a_fenced_replica_is_not_reported_as_refused() {
    if !have_app() {
        return;
    }
    let fixture = start(&[]);
    fixture.test.make_leader(1);
    execute(&fixture, DATABASE, "INSERT INTO big VALUES (zeroblob(100000))");
    let (leader, followers) = (fixture.test.node(1), [2, 3].map(|id| fixture.test.node(id)));
    snapshot(&leader.http, "");
    let (mut app, number) = (fixture.app(1), fixture.number());
    app.request(&format!("hold {number}"), &["held"]);

    // Without a quorum the commit stays pending.
    for follower in followers {
        follower.signal(Signal::SIGSTOP).unwrap();
        fixture.test.wait("a follower to stop", || is_stopped(follower.pid().unwrap()));
    }
    let before = leader.raft()["last_log_index"].as_u64();
    app.send("commit");
    fixture.test.wait("the entry", || leader.raft()["last_log_index"].as_u64() > before);
    // A repair can't start while this path is blocked, which simulates a slow transfer of a large database.
    let obstacle = leader.database(DATABASE).with_extension("db-incoming");
    std::fs::create_dir(&obstacle).unwrap();
    let file = File::options().write(true).open(leader.database(DATABASE)).unwrap();
    file.write_all_at(b"corrupt", file.metadata().unwrap().len() - 1000).unwrap();
    fixture.test.wait("the replica to be fenced", || status(&fixture, 1)["fenced"].is_string());

    // Nodes 1 and 3 elect no candidate that lacks the entry, so it commits.
    followers[1].signal(Signal::SIGCONT).unwrap();
    fixture.test.wait("node 3 to lead", || {
        post(&leader.http, "/leader?wait", r#"{"id":"3"}"#);
        followers[1].is_leader()
    });
    followers[0].signal(Signal::SIGCONT).unwrap();
    let verdict = app.wait_for(&["ack", "refused", "unknown"]);
    assert!(!verdict.starts_with("refused"), "{verdict}");
    app.quit();
    std::fs::remove_dir(&obstacle).unwrap();
    fixture.test.wait("the repair", || status(&fixture, 1)["fenced"].is_null());
    assert_eq!(fixture.check(), 1, "{verdict}");
}

/// An app's machine dies during its large transaction, and the database gets no further writes.
fn abandon_large_transaction(on_leader: bool, restarts: bool) {
    if !have_app() {
        return;
    }
    // A dead node can't report its app's death, so the default timeouts apply.
    let mut fixture = Fixture::start(&["--part-kib 64 --commit-timeout-ms 60000", SHORT_LOG]);
    create_table(&fixture);
    let node = if on_leader { fixture.leader() } else { fixture.followers()[0] };
    let LargeCommit(app) = LargeCommit::begin(&fixture, node);
    let last_part = fixture.test.node(node).raft()["last_log_index"].as_u64().unwrap();
    fixture.test.kill(node);
    app.kill();
    if restarts {
        fixture.restart(node);
    }
    for node in running(&fixture) {
        let is_void = || status(&fixture, node)["unfinished_parts"] == 0;
        fixture.test.wait(&format!("node {node} to drop the parts"), is_void);
    }
    purge_log(&fixture, last_part);
    if !restarts {
        fixture.restart(node);
    }
    fixture.check();
    for node in running(&fixture) {
        assert_eq!(large_rows(&fixture, node), 0, "node {node}");
        assert_eq!(status(&fixture, node)["unfinished_parts"], 0, "node {node}");
    }
}

#[test]
fn a_large_transaction_whose_follower_dies_does_not_pin_the_log() {
    abandon_large_transaction(false, false);
}

#[test]
fn a_large_transaction_whose_follower_restarts_does_not_pin_the_log() {
    abandon_large_transaction(false, true);
}

#[test]
fn a_large_transaction_whose_leader_dies_does_not_pin_the_log() {
    abandon_large_transaction(true, false);
}

/// The new chain begins after the transaction's first parts.
#[test]
fn an_archive_that_begins_amid_a_large_transaction_has_the_commit() {
    if !have_app() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}/archive", dir.path().display());
    let fixture = Fixture::on(TestCluster::start(1, &[FLAGS, &["--archive", &url]].concat()));
    create_table(&fixture);
    let archive = || fixture.test.node(1).store()["archive"].take();
    let wait_archived = || {
        let last = status(&fixture, 1)["index"].as_u64();
        fixture.test.wait("the archive to catch up", || archive()["index"].as_u64() >= last);
    };
    wait_archived();

    let large = LargeCommit::begin(&fixture, 1);
    let files = dir.path().join("archive").join(DATABASE);
    std::fs::rename(&files, dir.path().join("lost")).unwrap();
    fixture
        .test
        .wait("the archive to begin again", || archive()["gaps"].as_u64() > Some(0) && files.exists());
    large.finish();
    wait_archived();

    let restored = dir.path().join("restored.db");
    quire_json(&["restore", "--archive", &url, "--db", DATABASE, restored.to_str().unwrap()]);
    assert_eq!(rows(&restored, "SELECT count(*) FROM big"), [ROWS.to_string()]);
}
