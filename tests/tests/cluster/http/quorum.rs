//! What nodes say of themselves and of each other when some stand still, or are cut off: nobody is ready without a quorum,
//! and nobody is called reachable who doesn't answer.

use anyhow::ensure;
use nix::sys::signal::Signal::{self, SIGCONT, SIGKILL, SIGSTOP};
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{Fixture, have_app};
use quire_tests::http::{Answer, get, ok, post};
use quire_tests::retry;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// One request to a node.
fn ask(test: &TestCluster, node: u64, path: &str) -> Answer {
    get(&test.node(node).http, path)
}

/// The members that a node reaches; all others have an error.
fn reached(test: &TestCluster, node: u64) -> Vec<u64> {
    let nodes = ask(test, node, "/nodes?ver=2&timeout=1s").json();
    let is_reached = |node: &Value| {
        assert_eq!(node["reachable"] == false, node["error"].is_string(), "{nodes}");
        node["reachable"] == true
    };
    let nodes = nodes["nodes"].as_array().unwrap().iter();
    nodes.filter(|node| is_reached(node)).map(|node| node["id"].as_str().unwrap().parse().unwrap()).collect()
}

/// Waits until a node says that it is ready, or not.
fn wait(test: &TestCluster, node: u64, path: &str, is: impl Fn(&Answer) -> bool) {
    let waited = retry(|| {
        let answer = ask(test, node, path);
        ensure!(is(&answer), "{path}: {answer:?}");
        Ok(())
    });
    waited.unwrap();
}

fn is_ready(answer: &Answer) -> bool {
    let is_ready = answer.status == 200;
    assert!(!is_ready || answer.body.contains("[+]leader ok\n"), "{answer:?}");
    is_ready
}

/// It has no leader, and nothing else is wrong with it.
fn lacks_leader(answer: &Answer) -> bool {
    let faults: Vec<_> = answer.body.lines().filter(|line| line.starts_with("[-]")).collect();
    answer.status == 503 && faults.len() == 1 && faults[0].starts_with("[-]leader ")
}

fn signal(test: &TestCluster, ids: &[u64], signal: Signal) {
    ids.iter().for_each(|id| test.node(*id).signal(signal).unwrap());
}

/// Three nodes that are ready and reach each other.
fn ready_cluster() -> TestCluster {
    let test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    for id in 1..=3 {
        wait(&test, id, "/readyz", is_ready);
        test.wait("all to answer", || reached(&test, id) == [1, 2, 3]);
    }
    test
}

#[test]
fn a_leader_with_paused_followers_is_not_ready() {
    let test = &ready_cluster();
    let (leader, others) = test.roles();
    signal(test, &others, SIGSTOP);
    wait(test, leader, "/readyz", lacks_leader);
    // Raft has it lead nevertheless; after a while the reason is known without asking anybody.
    let why = "[-]leader the leader does not hear from a quorum\n";
    wait(test, leader, "/readyz", |answer| lacks_leader(answer) && answer.body.contains(why));
    assert_eq!(ask(test, leader, "/status?key=store.raft.state").json(), json!("Leader"));
    let without = ask(test, leader, "/readyz?noleader");
    assert_eq!((without.status, &*without.body), (200, "[+]node ok\n[+]member ok\n[+]store ok\n"));
    for query in ["sync&timeout=300ms", "sync&noleader&timeout=300ms"] {
        let answer = ask(test, leader, &format!("/readyz?{query}"));
        assert!(
            answer.status == 503 && answer.body.contains("[-]sync no leader has confirmed"),
            "{answer:?}"
        );
    }
    let answer = ask(test, leader, "/leader");
    assert_eq!((answer.status, answer.json()), (503, json!({ "error": "leader not found" })));
    assert_eq!(reached(test, leader), [leader]);

    signal(test, &others, SIGCONT);
    for id in 1..=3 {
        wait(test, id, "/readyz", is_ready);
        wait(test, id, "/readyz?sync", is_ready);
        test.wait("all to answer", || reached(test, id) == [1, 2, 3]);
    }
}

#[test]
fn a_follower_with_paused_peers_is_not_ready() {
    let test = &ready_cluster();
    let (leader, others) = test.roles();
    signal(test, &[leader, others[0]], SIGSTOP);
    wait(test, others[1], "/readyz?timeout=300ms", lacks_leader);
    wait(test, others[1], "/readyz", lacks_leader);
    assert_eq!(reached(test, others[1]), [others[1]]);

    // Only the old leader stays paused.
    signal(test, &[others[0]], SIGCONT);
    for id in &others {
        wait(test, *id, "/readyz", is_ready);
    }
    test.wait("two to answer", || reached(test, others[1]) == others);
    signal(test, &[leader], SIGCONT);
    wait(test, leader, "/readyz?sync", is_ready);
}

/// Three nodes whose links can be cut, if this machine can do that.
fn partitionable_cluster() -> Option<Fixture> {
    have_app().then(|| Fixture::start_apart(&[QUICK_ELECTIONS])).filter(Fixture::can_cut)
}

#[test]
fn a_partitioned_leader_is_not_ready() {
    let Some(fixture) = partitionable_cluster() else { return };
    let test = &fixture.test;
    let leader = fixture.leader();
    let others = fixture.followers();
    fixture.cut(leader);
    wait(test, leader, "/readyz", lacks_leader);
    for id in &others {
        wait(test, *id, "/readyz", is_ready);
        test.wait("the other two to answer", || reached(test, *id) == others);
    }
    assert_eq!(reached(test, leader), [leader]);

    fixture.heal();
    wait(test, leader, "/readyz?sync", is_ready);
}

#[test]
fn a_partitioned_follower_is_not_ready() {
    let Some(fixture) = partitionable_cluster() else { return };
    let test = &fixture.test;
    let follower = fixture.followers()[0];
    wait(test, follower, "/readyz", is_ready);
    fixture.cut(follower);
    wait(test, follower, "/readyz", lacks_leader);
    fixture.heal();
    wait(test, follower, "/readyz?sync", is_ready);
}

/// When the majority is gone, the last that led isn't called the leader, and nobody waits for it.
#[test]
fn without_a_quorum_no_leader_is_reported_and_requests_fail_fast() {
    let test = &TestCluster::start(3, &[QUICK_ELECTIONS]);
    let leader = test.leader();
    let last = test.cluster.nodes.iter().find(|node| node.id != leader).unwrap();
    let (id, at) = (last.id, last.http.clone());
    ok(&at, "/db/execute", r#"["CREATE TABLE t(x)"]"#);
    let is_led = get(&at, "/status?key=store.leader").json();
    assert_eq!(is_led["node_id"], leader.to_string());
    test.cluster.nodes.iter().filter(|node| node.id != id).for_each(|node| node.signal(SIGKILL).unwrap());

    let nobody = json!({ "node_id": "", "addr": "" });
    test.wait("the status to name no leader", || get(&at, "/status?key=store.leader").json() == nobody);
    let answer = get(&at, "/leader");
    assert_eq!((answer.status, answer.json()), (503, json!({ "error": "leader not found" })));
    let nodes = get(&at, "/nodes?ver=2&timeout=1s").json();
    assert!(nodes["nodes"].as_array().unwrap().iter().all(|node| node["leader"] == false), "{nodes}");
    assert!(get(&at, "/metrics").body.contains("\nquire_raft_has_leader 0\n"));

    // After the time that an election may take, each request has its answer at once.
    let requests = [
        ("/db/query", r#"["SELECT 1"]"#),
        ("/db/query?level=linearizable", r#"["SELECT 1"]"#),
        ("/db/query?level=strong", r#"["SELECT 1"]"#),
        ("/db/query?redirect", r#"["SELECT 1"]"#),
        ("/db/execute", r#"["INSERT INTO t VALUES(1)"]"#),
        ("/db/execute?redirect", r#"["INSERT INTO t VALUES(1)"]"#),
        ("/db/execute?queue", r#"["INSERT INTO t VALUES(1)"]"#),
        ("/db/load", "INSERT INTO t VALUES(1);"),
    ];
    for (path, body) in requests {
        test.wait(path, || {
            let began = Instant::now();
            let answer = post(&at, path, body);
            assert_eq!(answer.status, 503, "{path}: {answer:?}");
            assert!(answer.body.contains("leader not found"), "{path}: {answer:?}");
            began.elapsed() < Duration::from_secs(1)
        });
    }
}
