//! Readiness and reachability while nodes are paused or partitioned. No node is ready without a quorum, and an
//! unresponsive node is reported as unreachable.

use anyhow::ensure;
use nix::sys::signal::Signal::{self, SIGCONT, SIGKILL, SIGSTOP};
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{Fixture, have_app};
use quire_tests::http::{Response, get, ok, post};
use quire_tests::retry;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// One request to a node.
fn get_from(test: &TestCluster, node: u64, path: &str) -> Response {
    get(&test.node(node).http, path)
}

/// The members that a node reaches; all others have an error.
fn reached(test: &TestCluster, node: u64) -> Vec<u64> {
    let nodes = get_from(test, node, "/nodes?ver=2&timeout=1s").json();
    let is_reached = |node: &Value| {
        assert_eq!(node["reachable"] == false, node["error"].is_string(), "{nodes}");
        node["reachable"] == true
    };
    let nodes = nodes["nodes"].as_array().unwrap().iter();
    nodes.filter(|node| is_reached(node)).map(|node| node["id"].as_str().unwrap().parse().unwrap()).collect()
}

/// Waits until a node's response satisfies a condition.
fn wait(test: &TestCluster, node: u64, path: &str, is: impl Fn(&Response) -> bool) {
    let waited = retry(|| {
        let response = get_from(test, node, path);
        ensure!(is(&response), "{path}: {response:?}");
        Ok(())
    });
    waited.unwrap();
}

fn is_ready(response: &Response) -> bool {
    let is_ready = response.status == 200;
    assert!(!is_ready || response.body.contains("[+]leader ok\n"), "{response:?}");
    is_ready
}

/// Whether the missing leader is the only failed readiness check.
fn lacks_leader(response: &Response) -> bool {
    let faults: Vec<_> = response.body.lines().filter(|line| line.starts_with("[-]")).collect();
    response.status == 503 && faults.len() == 1 && faults[0].starts_with("[-]leader ")
}

fn signal(test: &TestCluster, ids: &[u64], signal: Signal) {
    ids.iter().for_each(|id| test.node(*id).signal(signal).unwrap());
}

/// Three nodes that are ready and reach each other.
fn ready_cluster() -> TestCluster {
    let test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    for id in 1..=3 {
        wait(&test, id, "/readyz", is_ready);
        test.wait("all nodes to be reachable", || reached(&test, id) == [1, 2, 3]);
    }
    test
}

#[test]
fn a_leader_with_paused_followers_is_not_ready() {
    let test = &ready_cluster();
    let (leader, others) = test.roles();
    signal(test, &others, SIGSTOP);
    wait(test, leader, "/readyz", lacks_leader);
    // Raft still considers it the leader. After a while it knows the cause without contacting its peers.
    let why = "[-]leader the leader does not hear from a quorum\n";
    wait(test, leader, "/readyz", |response| lacks_leader(response) && response.body.contains(why));
    assert_eq!(get_from(test, leader, "/status?key=store.raft.state").json(), json!("Leader"));
    let without = get_from(test, leader, "/readyz?noleader");
    assert_eq!((without.status, &*without.body), (200, "[+]node ok\n[+]member ok\n[+]store ok\n"));
    for query in ["sync&timeout=300ms", "sync&noleader&timeout=300ms"] {
        let response = get_from(test, leader, &format!("/readyz?{query}"));
        assert!(
            response.status == 503 && response.body.contains("[-]sync no leader has confirmed"),
            "{response:?}"
        );
    }
    let response = get_from(test, leader, "/leader");
    assert_eq!((response.status, response.json()), (503, json!({ "error": "leader not found" })));
    assert_eq!(reached(test, leader), [leader]);

    signal(test, &others, SIGCONT);
    for id in 1..=3 {
        wait(test, id, "/readyz", is_ready);
        wait(test, id, "/readyz?sync", is_ready);
        test.wait("all nodes to be reachable", || reached(test, id) == [1, 2, 3]);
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
    test.wait("two nodes to be reachable", || reached(test, others[1]) == others);
    signal(test, &[leader], SIGCONT);
    wait(test, leader, "/readyz?sync", is_ready);
}

/// Three nodes whose links can be cut, if this machine can do that.
fn partitionable_cluster() -> Option<Fixture> {
    have_app().then(|| Fixture::start_partitionable(&[QUICK_ELECTIONS])).filter(Fixture::can_cut)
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
        test.wait("the other two nodes to be reachable", || reached(test, *id) == others);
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

/// After the majority is lost, the former leader is no longer reported, and requests don't wait for it.
#[test]
fn without_a_quorum_no_leader_is_reported_and_requests_fail_fast() {
    let test = &TestCluster::start(3, &[QUICK_ELECTIONS]);
    let leader = test.leader();
    let last = test.cluster.nodes.iter().find(|node| node.id != leader).unwrap();
    let (id, at) = (last.id, last.http.clone());
    ok(&at, "/db/execute", r#"["CREATE TABLE t(x)"]"#);
    let leader_status = get(&at, "/status?key=store.leader").json();
    assert_eq!(leader_status["node_id"], leader.to_string());
    test.cluster.nodes.iter().filter(|node| node.id != id).for_each(|node| node.signal(SIGKILL).unwrap());

    let no_leader = json!({ "node_id": "", "addr": "" });
    test.wait("the status to name no leader", || get(&at, "/status?key=store.leader").json() == no_leader);
    let response = get(&at, "/leader");
    assert_eq!((response.status, response.json()), (503, json!({ "error": "leader not found" })));
    let nodes = get(&at, "/nodes?ver=2&timeout=1s").json();
    assert!(nodes["nodes"].as_array().unwrap().iter().all(|node| node["leader"] == false), "{nodes}");
    assert!(get(&at, "/metrics").body.contains("\nquire_raft_has_leader 0\n"));

    // Once the time for an election has passed, every request fails immediately.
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
            let response = post(&at, path, body);
            assert_eq!(response.status, 503, "{path}: {response:?}");
            assert!(response.body.contains("leader not found"), "{path}: {response:?}");
            began.elapsed() < Duration::from_secs(1)
        });
    }
}
