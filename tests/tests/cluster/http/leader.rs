//! A leader that ends with requests in flight: what a living node says of each is true, and none is left open.

use quire_node::cli::local::{LocalCluster, LocalNode};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{DATABASE, Fixture, have_app};
use quire_tests::http::{Answer, ok, post, request};
use quire_tests::{StopOnDrop, scaled_timeout, step, was_killed};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};

const WRITERS: u64 = 16;
/// Requests of each writer after the leader's end.
const AFTER: u32 = 20;

/// Three nodes that replace a lost leader quickly, if this machine has the app.
fn failover_cluster() -> Option<Fixture> {
    have_app().then(|| Fixture::on(TestCluster::start(3, &[QUICK_ELECTIONS])))
}

#[test]
fn outcomes_are_definite_when_the_leader_is_killed() {
    let Some(mut fixture) = failover_cluster() else { return };
    let leader = fixture.leader();
    write_through(&mut fixture, "killed", |cluster| cluster.kill(leader).unwrap());
    fixture.restart(leader);
}

#[test]
fn outcomes_are_definite_when_the_leader_crashes_at_each_commit_step() {
    let Some(mut fixture) = failover_cluster() else { return };
    // Before the question is put; before the proposal, consent given; when it is committed and nobody knows it.
    for (table, fault) in
        [("began", "commit.begin:40"), ("sent", "commit.sent:40"), ("decided", "commit.decided:40")]
    {
        step(&format!("it dies at {fault}"), || {
            let leader = fixture.leader();
            fixture.restart_with(leader, fault);
            fixture.test.make_leader(leader);
            write_through(&mut fixture, table, |cluster| {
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
    write_through(&mut fixture, "stopped", |cluster| {
        cluster.node(leader).unwrap().signal(SIGSTOP).unwrap();
        cluster.wait("another leader", scaled_timeout(), |cluster| leads_another(cluster, leader)).unwrap();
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
    write_through(&mut fixture, "handed", |_| drop(ok(&address, "/leader?wait", "")));
}

/// Queued writes that shared a transaction ran again, one by one, if their results were lost with the leader.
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
    fixture.test.dies(leader);
    queue("&wait&timeout=120s", 1);
    let count = post(
        &address,
        &format!("/db/query?db={DATABASE}&level=strong"),
        r#"["SELECT count(*) FROM queued"]"#,
    );
    assert_eq!(count.json()["results"][0]["values"][0][0], 402);
}

fn leads_another(cluster: &LocalCluster, old: u64) -> bool {
    let mut others = cluster.nodes.iter().filter(|node| node.id != old);
    others.any(LocalNode::leads)
}

/// Writers at the nodes that don't lead, while the leader ends.
fn write_through(fixture: &mut Fixture, table: &str, end: impl FnOnce(&mut LocalCluster)) {
    let leader = fixture.leader();
    let cluster = &mut fixture.test.cluster;
    let others = cluster.nodes.iter().filter(|node| node.id != leader);
    let addresses: Vec<_> = others.map(|node| node.http.clone()).collect();
    let create = format!("CREATE TABLE {table}(n INTEGER PRIMARY KEY, id INTEGER)");
    ok(&addresses[0], "/db/execute", &json!([create]).to_string());
    let stop = AtomicBool::new(false);
    let mut yes: BTreeMap<u64, u64> = BTreeMap::new();
    let (mut perhaps, mut no) = (Vec::new(), BTreeSet::new());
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
        for (id, fate) in writers.into_iter().flat_map(|writer| writer.join().unwrap()) {
            match fate {
                Fate::Done(n) => assert_eq!(yes.insert(id, n), None),
                Fate::NotDone => drop(no.insert(id)),
                Fate::Perhaps(why) => perhaps.push((id, why)),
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
    println!("{} done, {} perhaps, {} not done", yes.len(), perhaps.len(), no.len());
    for (id, n) in &yes {
        assert_eq!(found.get(id), Some(n), "what was said of {id}, and what is there");
    }
    let denied: Vec<_> = no.iter().filter(|id| found.contains_key(id)).collect();
    assert!(denied.is_empty(), "denied, but there: {denied:?}");
    assert!(perhaps.is_empty(), "left open: {perhaps:?}");
    assert!(
        yes.len() as u64 >= WRITERS * u64::from(AFTER) / 2,
        "most go on with the new leader: {}",
        yes.len()
    );
}

fn write(address: &str, table: &str, writer: u64, stop: &AtomicBool) -> Vec<(u64, Fate)> {
    let mut fates = Vec::new();
    let mut left = AFTER;
    while left > 0 {
        left -= u32::from(stop.load(SeqCst));
        let id = writer * 1_000_000 + fates.len() as u64;
        let body = json!([[format!("INSERT INTO {table}(id) VALUES(?)"), id]]).to_string();
        let answer = request(address, "POST", "/db/execute?raft_index", &[], body.as_bytes()).unwrap();
        fates.push((id, fate(&answer)));
    }
    fates
}

/// What is said of a write.
enum Fate {
    /// It is done, and has this row id.
    Done(u64),
    NotDone,
    Perhaps(String),
}

fn fate(answer: &Answer) -> Fate {
    if answer.status != 200 {
        assert!(matches!(answer.status, 408 | 503), "{answer:?}");
        return Fate::NotDone;
    }
    let value: Value = answer.json();
    if let Some(error) = value["error"].as_str() {
        return Fate::Perhaps(error.to_owned());
    }
    assert_eq!(value["results"][0]["rows_affected"], 1, "{answer:?}");
    assert!(value["raft_index"].as_u64().is_some_and(|index| index > 0), "{answer:?}");
    Fate::Done(value["results"][0]["last_insert_id"].as_u64().unwrap())
}
