//! The leader fails with requests in flight. Surviving nodes report a definite and correct outcome for each.

use quire_node::cli::local::{LocalCluster, LocalNode};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{DATABASE, Fixture, have_app};
use quire_tests::http::{Response, ok, post, request};
use quire_tests::{StopOnDrop, scaled_timeout, step, was_killed};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};

const WRITERS: u64 = 16;
/// How many requests each writer sends after the leader has failed.
const REQUESTS_AFTER_FAULT: u32 = 20;

/// Three nodes that replace a lost leader quickly, if this machine has the app.
fn failover_cluster() -> Option<Fixture> {
    have_app().then(|| Fixture::on(TestCluster::start(3, &[QUICK_ELECTIONS])))
}

#[test]
fn outcomes_are_definite_when_the_leader_is_killed() {
    let Some(mut fixture) = failover_cluster() else { return };
    let leader = fixture.leader();
    write_during_fault(&mut fixture, "killed", |cluster| cluster.kill(leader).unwrap());
    fixture.restart(leader);
}

#[test]
fn outcomes_are_definite_when_the_leader_crashes_at_each_commit_step() {
    let Some(mut fixture) = failover_cluster() else { return };
    // Before consent is requested; after consent but before the proposal; after the commit but before any response.
    for (table, fault) in
        [("began", "commit.begin:40"), ("sent", "commit.sent:40"), ("decided", "commit.decided:40")]
    {
        step(&format!("it dies at {fault}"), || {
            let leader = fixture.leader();
            fixture.restart_with(leader, fault);
            fixture.test.make_leader(leader);
            write_during_fault(&mut fixture, table, |cluster| {
                assert!(was_killed(cluster.wait_exit(leader, scaled_timeout()).unwrap()));
            });
            fixture.restart(leader);
        });
    }
}

#[test]
fn outcomes_are_definite_when_the_leader_is_paused() {
    let Some(mut fixture) = failover_cluster() else { return };
    let leader = fixture.leader();
    write_during_fault(&mut fixture, "stopped", |cluster| {
        cluster.node(leader).unwrap().signal(SIGSTOP).unwrap();
        cluster
            .wait("another leader", scaled_timeout(), |cluster| has_other_leader(cluster, leader))
            .unwrap();
        cluster.node(leader).unwrap().signal(SIGCONT).unwrap();
    });
    fixture.wait_ready(leader);
}

#[test]
fn outcomes_are_definite_during_a_leadership_transfer() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::on(TestCluster::start(3, &[]));
    let address = fixture.test.node(fixture.leader()).http.clone();
    write_during_fault(&mut fixture, "handed", |_| drop(ok(&address, "/leader?wait", "")));
}

/// Queued writes that share a transaction must not be retried one by one if their results are lost with the leader.
#[test]
fn queued_writes_whose_results_are_lost_are_written_once() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::on(TestCluster::start(3, &[]));
    let leader = fixture.leader();
    let mut app = fixture.app(leader);
    app.rows("CREATE TABLE queued(n)").unwrap();
    app.quit();
    fixture.restart_with(leader, "commit.decided:2");
    fixture.test.make_leader(leader);
    let address = fixture.test.node(fixture.followers()[0]).http.clone();
    let queue = |flags: &str, statements: usize| {
        let body = json!(vec!["INSERT INTO queued VALUES (1)"; statements]).to_string();
        ok(&address, &format!("/db/execute?db={DATABASE}&queue{flags}"), &body);
    };
    // The first request runs alone, and waits for the app. The next two then run together.
    let mut app = fixture.app(leader);
    app.rows("BEGIN IMMEDIATE").unwrap();
    queue("&transaction", 1);
    let waits = || fixture.test.node(leader).database_status(DATABASE)["waiting"] == 1;
    fixture.test.wait("the first request to wait", waits);
    queue("", 200);
    queue("", 200);
    app.rows("ROLLBACK").unwrap();
    fixture.test.wait_killed(leader);
    queue("&wait&timeout=120s", 1);
    let count = post(
        &address,
        &format!("/db/query?db={DATABASE}&level=strong"),
        r#"["SELECT count(*) FROM queued"]"#,
    );
    assert_eq!(count.json()["results"][0]["values"][0][0], 402);
}

fn has_other_leader(cluster: &LocalCluster, old: u64) -> bool {
    let mut others = cluster.nodes.iter().filter(|node| node.id != old);
    others.any(LocalNode::is_leader)
}

/// Writes through the followers while `end` disrupts the leader, and checks each reported outcome against the table.
fn write_during_fault(fixture: &mut Fixture, table: &str, end: impl FnOnce(&mut LocalCluster)) {
    let leader = fixture.leader();
    let cluster = &mut fixture.test.cluster;
    let others = cluster.nodes.iter().filter(|node| node.id != leader);
    let addresses: Vec<_> = others.map(|node| node.http.clone()).collect();
    let create = format!("CREATE TABLE {table}(n INTEGER PRIMARY KEY, id INTEGER)");
    ok(&addresses[0], "/db/execute", &json!([create]).to_string());
    let stop = AtomicBool::new(false);
    let mut committed: BTreeMap<u64, u64> = BTreeMap::new();
    let (mut unknown, mut failed) = (Vec::new(), BTreeSet::new());
    thread::scope(|scope| {
        let (stop, addresses) = (&stop, &addresses);
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| scope.spawn(move || write(&addresses[writer as usize % 2], table, writer, stop)))
            .collect();
        let written = || {
            let body = json!([format!("SELECT count(*) FROM {table}")]).to_string();
            let value = post(&addresses[0], "/db/query?level=none", &body).json();
            value["results"][0]["values"][0][0].as_u64().unwrap_or(0)
        };
        let ends = StopOnDrop(stop);
        cluster.wait("100 rows", scaled_timeout(), |_| written() >= 100).unwrap();
        end(cluster);
        drop(ends);
        for (id, outcome) in writers.into_iter().flat_map(|writer| writer.join().unwrap()) {
            match outcome {
                Outcome::Committed(n) => assert_eq!(committed.insert(id, n), None),
                Outcome::Failed => drop(failed.insert(id)),
                Outcome::Unknown(why) => unknown.push((id, why)),
            }
        }
    });
    let query = json!([format!("SELECT id, n FROM {table}")]).to_string();
    let value = post(&addresses[0], "/db/query?level=strong", &query).json();
    let rows = value["results"][0]["values"].as_array().unwrap();
    let mut found: BTreeMap<u64, u64> = BTreeMap::new();
    for row in rows {
        let (id, n) = (row[0].as_u64().unwrap(), row[1].as_u64().unwrap());
        assert_eq!(found.insert(id, n), None, "{id} is there twice");
    }
    println!("{} committed, {} unknown, {} failed", committed.len(), unknown.len(), failed.len());
    for (id, n) in &committed {
        assert_eq!(found.get(id), Some(n), "the reported and the stored row id of {id}");
    }
    let misreported: Vec<_> = failed.iter().filter(|id| found.contains_key(id)).collect();
    assert!(misreported.is_empty(), "reported as failed, but committed: {misreported:?}");
    assert!(unknown.is_empty(), "unknown outcomes: {unknown:?}");
    assert!(
        committed.len() as u64 >= WRITERS * u64::from(REQUESTS_AFTER_FAULT) / 2,
        "most writes succeed under the new leader: {}",
        committed.len()
    );
}

fn write(address: &str, table: &str, writer: u64, stop: &AtomicBool) -> Vec<(u64, Outcome)> {
    let mut outcomes = Vec::new();
    let mut left = REQUESTS_AFTER_FAULT;
    while left > 0 {
        left -= u32::from(stop.load(SeqCst));
        let id = writer * 1_000_000 + outcomes.len() as u64;
        let body = json!([[format!("INSERT INTO {table}(id) VALUES(?)"), id]]).to_string();
        let response = request(address, "POST", "/db/execute?raft_index", &[], body.as_bytes()).unwrap();
        outcomes.push((id, parse_outcome(&response)));
    }
    outcomes
}

/// The reported outcome of a write.
enum Outcome {
    /// Committed, with this row id.
    Committed(u64),
    Failed,
    Unknown(String),
}

fn parse_outcome(response: &Response) -> Outcome {
    if response.status != 200 {
        assert!(matches!(response.status, 408 | 503), "{response:?}");
        return Outcome::Failed;
    }
    let value: Value = response.json();
    if let Some(error) = value["error"].as_str() {
        return Outcome::Unknown(error.to_owned());
    }
    assert_eq!(value["results"][0]["rows_affected"], 1, "{response:?}");
    assert!(value["raft_index"].as_u64().is_some_and(|index| index > 0), "{response:?}");
    Outcome::Committed(value["results"][0]["last_insert_id"].as_u64().unwrap())
}
