//! The leadership follows the writes, unless it is manual or restricted to some nodes, and never moves to a less fit node.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::cli::host;
use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::chaos::disk::{self, Disk};
use quire_tests::cluster::{NodeState as _, TestCluster, create};
use quire_tests::crash::{DATABASE, Fixture, have_app};
use quire_tests::hosts::{stock, uri};
use quire_tests::http::ok;
use quire_tests::programs;
use quire_tests::standby::Standby;
use rusqlite::Connection;
use serde_json::json;
use std::time::{Duration, Instant};

const NAME: &str = "main";
const INSERT: &str = "INSERT INTO t VALUES (1)";
/// More than the leader needs to determine where the writes are.
const BATCH: usize = 25;

/// Three nodes, their leader and its followers.
fn start() -> (TestCluster, u64, Vec<u64>) {
    let test = TestCluster::start(3, &["--leader-window-ms 200"]);
    create(&test.cluster, NAME, &json!(["CREATE TABLE t(n)"])).unwrap();
    let (leader, followers) = test.roles();
    (test, leader, followers)
}

fn set_policy(test: &TestCluster, policy: &str) {
    quire_json(&["config", "set", "leader", policy, "--http-addr", &test.node(1).http]);
    test.wait_setting("leader", policy);
}

/// Commits a batch on each connection, in turns.
fn write(writers: &[&Connection]) {
    for db in writers.repeat(BATCH) {
        if let Err(error) = db.execute(INSERT, []) {
            panic!("{error}: {:?}", db.query_row("PRAGMA quire_error", [], |row| row.get::<_, String>(0)));
        }
    }
}

fn write_until_leader(test: &TestCluster, db: &Connection, node: u64) {
    test.wait(&format!("node {node} to lead"), || {
        write(&[db]);
        test.node(node).is_leader()
    });
    write(&[db]);
}

/// Writes during several of the leader's checks, and asserts that there was no election.
fn assert_leader_stays(test: &TestCluster, writers: &[&Connection]) {
    const OBSERVATION_TIME: Duration = Duration::from_millis(2500);
    let leader = test.node(test.leader());
    let (term, began, mut batches) = (leader.raft()["term"].as_u64().unwrap(), Instant::now(), 0);
    test.wait("the writes", || {
        write(writers);
        batches += 1;
        batches >= 4 && began.elapsed() >= OBSERVATION_TIME
    });
    assert!(leader.is_leader() && leader.raft()["term"] == term, "{}", test.cluster.logs(15));
}

#[test]
fn the_leadership_follows_a_writer_without_a_busy_timeout() {
    let (test, _, followers) = start();
    for (node, pipeline) in followers.into_iter().zip(["off", "on"]) {
        test.wait_applied(NAME);
        let file = format!("{}&pipeline={pipeline}", uri(&test.node(node).database(NAME)));
        let db = host::open(Some(&programs().extension), &file).unwrap();
        db.execute(INSERT, []).unwrap();
        db.busy_timeout(Duration::ZERO).unwrap();
        write_until_leader(&test, &db, node);
    }
    test.assert_identical(NAME, &["SELECT count(*) FROM t"]);
}

#[test]
fn the_leadership_follows_an_app_that_runs_on_one_node_at_a_time() {
    // Any error ends it.
    const APP: &str = "
import sqlite3
db = sqlite3.connect('app.db', timeout=60, isolation_level=None)
db.execute('CREATE TABLE t(n)')
db.execute('PRAGMA busy_timeout = 0')
while True:
    db.execute('INSERT INTO t VALUES (1)')
";
    if !have_app() {
        return;
    }
    let (test, _, followers) = start();
    let node = test.node(followers[0]);
    let mut standby = Standby::start(node, &[], &["/usr/bin/python3", "-c", APP]);
    let count = || stock(&node.database("app"), "SELECT count(*) FROM t").ok()?.parse::<usize>().ok();
    let mut wait = |what, condition: &dyn Fn() -> bool| {
        test.wait(what, || {
            assert!(standby.child.try_wait().unwrap().is_none(), "{}", standby.stderr_text());
            condition()
        });
    };
    wait("the app's node to lead", &|| node.is_leader());
    let before = quire_tests::retry(|| count().ok_or_else(|| anyhow::anyhow!("no count"))).unwrap();
    wait("further commits", &|| count() > Some(before + BATCH));
}

#[test]
fn the_leadership_stays_with_writers_on_two_nodes() {
    let (test, _, followers) = start();
    assert_leader_stays(&test, &[&test.open(followers[0], NAME), &test.open(followers[1], NAME)]);
}

#[test]
fn a_manual_leadership_stays() {
    let (test, _, followers) = start();
    set_policy(&test, "manual");
    let db = test.open(followers[0], NAME);
    assert_leader_stays(&test, &[&db]);
    set_policy(&test, "auto");
    write_until_leader(&test, &db, followers[0]);
}

#[test]
fn the_leadership_moves_to_a_pinned_node_and_stays() {
    let (test, leader, followers) = start();
    set_policy(&test, &followers[0].to_string());
    test.wait("the pinned node to lead", || test.node(followers[0]).is_leader());
    assert_leader_stays(&test, &[&test.open(leader, NAME)]);
}

#[test]
fn an_excluded_node_hands_over_although_it_has_the_writes() {
    let (test, excluded, followers) = start();
    set_policy(&test, &format!("not:{excluded}"));
    test.wait("another node to lead", || followers.iter().any(|&id| test.node(id).is_leader()));
    assert_leader_stays(&test, &[&test.open(excluded, NAME)]);

    // Among the others, it still follows the writes.
    let other = followers.into_iter().find(|&id| id != test.leader()).unwrap();
    write_until_leader(&test, &test.open(other, NAME), other);
}

/// Why the leader refuses to transfer its leadership to a node.
fn refusal(test: &TestCluster, to: u64) -> String {
    let body = json!({ "id": to.to_string() }).to_string();
    let response = quire_tests::http::post(&test.node(test.leader()).http, "/leader?wait&timeout=3s", &body);
    assert_ne!(response.status, 200, "{response:?}");
    response.body
}

#[test]
fn the_operator_cannot_choose_an_excluded_node() {
    let (test, leader, followers) = start();
    set_policy(&test, &format!("not:{}", followers[0]));
    let why =
        quire_fails(&["leader", "--to", &followers[0].to_string(), "--http-addr", &test.node(leader).http]);
    assert!(why.contains("the setting `leader` excludes it"), "{why}");
}

#[test]
fn the_leadership_moves_to_a_pinned_node_only_once_that_has_the_log() {
    const PINNED: u64 = 3;
    // With this timeout, the node doesn't notice that its disk stalls, and so reports itself as fit.
    let mut test = TestCluster::prepare(3, &["--commit-timeout-ms 600000"]);
    let disk = Disk::create(test.dir.path().join("control")).unwrap();
    let shim = disk::build(test.dir.path()).unwrap();
    test.node_mut(PINNED).env = disk.environment(&shim, &test.node(PINNED).dir);
    test.cluster.start().unwrap();
    test.make_leader(1);
    create(&test.cluster, NAME, &json!(["CREATE TABLE t(n)"])).unwrap();
    let term = test.node(1).raft()["term"].as_u64().unwrap();

    disk.hang(false).unwrap();
    ok(&test.node(1).http, "/config", &json!({ "key": "leader", "value": PINNED.to_string() }).to_string());
    assert_leader_stays(&test, &[&test.open(1, NAME)]);
    let why = refusal(&test, PINNED);
    assert!(why.contains("its log is behind") || why.contains("catching up"), "{why}");

    disk.heal().unwrap();
    test.wait("the pinned node to lead", || test.node(PINNED).is_leader());
    assert_eq!(test.node(PINNED).raft()["term"], term + 1);
}

/// The leadership doesn't follow the writes to that node, as HTTP writes to the blocked database would then fail on all
/// nodes.
#[test]
fn the_leadership_avoids_a_node_with_a_stopped_app() {
    if !have_app() {
        return;
    }
    let fixture = &mut Fixture::start(&["--leader-window-ms 200"]);
    let (leader, followers) = fixture.test.roles();
    create(&fixture.test.cluster, "busy", &json!(["CREATE TABLE t(n)"])).unwrap();
    let stalled = fixture.app_stopped_at(followers[0], "commit.decided", "CREATE TABLE blocked(n)");
    let test = &mut fixture.test;
    ok(&test.node(leader).http, "/db/execute", r#"["INSERT INTO blocked VALUES (1)"]"#);
    test.wait("the app to stall", || {
        test.node(followers[0]).database_status(DATABASE)["lagging"].is_string()
    });
    assert_leader_stays(test, &[&test.open(followers[0], "busy")]);
    assert!(refusal(test, followers[0]).contains("a stalled app blocks it"));
    test.stop(leader);
    assert_eq!(test.leader(), followers[1]);
    stalled.kill();
}

/// The leadership doesn't follow the writes to that node, as only the leader uploads.
#[test]
fn the_leadership_avoids_a_node_that_cannot_write_the_archive() {
    let site = crate::archive_history::Site::new();
    let test = TestCluster::start(3, &["--leader-window-ms 200 --archive", &site.path()]);
    create(&test.cluster, NAME, &json!(["CREATE TABLE t(n)"])).unwrap();
    let journal = std::path::Path::new(&site.path()).join(NAME).join("journal");
    test.wait_applied(NAME);
    site.wait_recorded(&test, test.node(1).database_status(NAME)["index"].as_u64().unwrap());
    let follower = test.followers()[0];
    // Permissions wouldn't stop root.
    let obstacle = journal.join(format!("quire.probe-{follower}"));
    std::fs::create_dir_all(&obstacle).unwrap();
    let db = test.open(follower, NAME);
    assert_leader_stays(&test, &[&db]);
    assert!(refusal(&test, follower).contains("it can't write the archive"));
    std::fs::remove_dir(&obstacle).unwrap();
    write_until_leader(&test, &db, follower);
}
