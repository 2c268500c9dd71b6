//! Paths that are slow, or that drop large packets while heartbeats pass.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::chaos::links::{Link, Links};
use quire_tests::cluster::QUICK_ELECTIONS;
use quire_tests::crash::Fixture;
use quire_tests::{http, scaled_timeout};
use serde_json::Value;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

const RESIGNED: &str = "this node has given up its leadership";

/// Three nodes in a virtual network, with a table. Node 1 leads.
fn start(flags: &[&str]) -> Option<Fixture> {
    let fixture = Some(Fixture::start_partitionable(flags)).filter(Fixture::can_cut)?;
    fixture.test.wait("a table", || execute(&fixture, 1, "CREATE TABLE IF NOT EXISTS blobs(b)"));
    fixture.test.make_leader(1);
    Some(fixture)
}

fn links(fixture: &Fixture) -> MutexGuard<'_, Links> {
    fixture.network.as_ref().unwrap().links()
}

/// Whether a statement commits.
fn execute(fixture: &Fixture, node: u64, sql: &str) -> bool {
    let body = format!("[{sql:?}]");
    let response = http::request(&fixture.test.node(node).http, "POST", "/db/execute", &[], body.as_bytes());
    response.is_ok_and(|response| response.status == 200 && !response.body.contains("error"))
}

fn insert(fixture: &Fixture, node: u64, bytes: usize) -> bool {
    execute(fixture, node, &format!("INSERT INTO blobs VALUES (randomblob({bytes}))"))
}

/// The leader's log is the longest, it receives everything, and the setting prefers it, so the leadership could return to it
/// in two ways.
#[test]
fn a_leader_whose_entries_are_dropped_is_replaced() {
    let Some(fixture) = start(&[QUICK_ELECTIONS, "--leader 1"]) else { return };
    [2, 3].into_iter().for_each(|to| links(&fixture).narrow(1, to));
    fixture.test.wait("a commit", || insert(&fixture, 2, 6000));
    // The policy would hand back within a second or two.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(4) {
        fixture.test.wait("a commit", || insert(&fixture, 2, 6000));
        assert_ne!(fixture.test.node(2).leader(), Some(1));
    }
    assert!(fixture.test.node(1).log().matches(RESIGNED).count() <= 1);
}

/// The leader has no entry that waits, as no proposal reaches it.
#[test]
fn a_leader_that_receives_no_proposal_is_replaced() {
    let Some(fixture) = start(&[QUICK_ELECTIONS, "--leader manual"]) else { return };
    fixture.drop_large_packets_to(1);
    fixture.test.wait("another leader", || fixture.test.node(2).leader().is_some_and(|id| id != 1));
    fixture.test.wait("a commit", || insert(&fixture, 2, 6000));
}

/// The entry takes 12 s to reach the followers, which is twice the time after which a leader resigns.
#[test]
fn a_slow_link_keeps_its_leader() {
    let flags = "--election-timeout-ms 1250 --commit-timeout-ms 10000 --leader manual";
    let Some(fixture) = start(&[flags]) else { return };
    let applied = || fixture.test.node(2).database_status("main")["pages"].as_u64();
    for to in [2, 3] {
        links(&fixture).set(1, to, Link { bits_per_second: Some(600_000), ..Link::default() });
    }
    // Its outcome is unknown, as it outlasts the commit timeout.
    insert(&fixture, 1, 900_000);
    fixture.test.wait("the commit", || applied() > Some(200));
    assert!(!fixture.test.node(1).log().contains(RESIGNED));
}

/// What the leader says of node 3: whether it is reachable, and the causes of the findings about it.
fn state_of_node_3(fixture: &Fixture) -> (bool, Vec<Value>) {
    let list = http::get(&fixture.test.node(1).http, "/nodes?ver=2&details").json();
    let findings = list["verdict"]["findings"].as_array().unwrap().iter().filter(|it| it["node"] == "3");
    (list["nodes"][2]["reachable"] == true, findings.map(|it| it["cause"].clone()).collect())
}

/// The member counts as reachable even while a backlog of entries fills its link.
#[test]
fn a_member_that_catches_up_is_behind_and_not_down() {
    let Some(fixture) = start(&["--leader manual"]) else { return };
    links(&fixture).set(1, 3, Link { bits_per_second: Some(1_000_000), ..Link::default() });
    (0..10).for_each(|_| assert!(insert(&fixture, 1, 900_000)));
    fixture.test.wait("the report of a node that is behind", || {
        let (is_reachable, causes) = state_of_node_3(&fixture);
        assert!(is_reachable);
        causes == ["log-behind"]
    });
}

#[test]
fn a_member_that_gets_no_entries_is_not_ready() {
    let Some(fixture) = start(&["--leader manual"]) else { return };
    let readyz = |query: &str| http::get(&fixture.test.node(3).http, &format!("/readyz{query}"));
    fixture.test.wait("the node to be ready", || readyz("").status == 200);
    links(&fixture).narrow(1, 3);
    assert!(insert(&fixture, 1, 6000));
    fixture.test.wait("the node not to be ready", || readyz("").body.contains("this node has entry"));
    assert_eq!((readyz("").status, readyz("?noleader").status), (503, 200));
    fixture.test.wait("the status", || {
        let (is_reachable, causes) = state_of_node_3(&fixture);
        is_reachable && causes.contains(&"log-behind".into())
    });
    fixture.heal();
    fixture.test.wait("the node to be ready again", || readyz("").status == 200);
}

/// The app must not hold the lease while it waits for entries.
#[test]
fn the_app_of_a_member_that_gets_no_entries_does_not_block_other_writers() {
    let Some(fixture) = start(&["--leader manual"]) else { return };
    fixture.test.wait_applied("main");
    let (behind, sound) = (fixture.test.open(3, "main"), fixture.test.open(1, "main"));
    let write = "INSERT INTO blobs VALUES (randomblob(6000))";
    behind.execute_batch(write).unwrap();
    links(&fixture).narrow(1, 3);
    sound.execute_batch(write).unwrap();
    let readyz = || http::get(&fixture.test.node(3).http, "/readyz");
    fixture.test.wait("the node not to be ready", || readyz().body.contains("this node has entry"));
    behind.busy_timeout(scaled_timeout()).unwrap();
    sound.busy_timeout(Duration::from_secs(1)).unwrap();
    let waiting = std::thread::spawn(move || behind.execute_batch(write));
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(2) {
        sound.execute_batch(write).unwrap();
    }
    fixture.heal();
    waiting.join().unwrap().unwrap();
}
