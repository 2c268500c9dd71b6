//! Membership changes that could cost a cluster its quorum, and nodes without one.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use nix::sys::signal::Signal;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{Members as _, NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::feed::Lines;
use serde_json::{Value, json};
use std::process::Command;

/// With one of three voters down, removing a live one would time out in the joint configuration and block all writes.
#[test]
fn a_removal_that_leaves_no_quorum_is_refused() {
    let mut test = TestCluster::start(3, &[]);
    let (leader, followers) = test.roles();
    let (healthy, dead) = (followers[0], followers[1]);
    test.cluster.forget(dead).unwrap();
    let http = test.node(leader).http.clone();
    for id in [healthy, leader] {
        let output = quire_fails(&["remove", &id.to_string(), "--http-addr", &http]);
        assert!(
            output.contains("without a quorum") && output.contains(&format!("node {dead} is down")),
            "{output}"
        );
        write(&test, "main", id);
    }
    for id in [dead, healthy] {
        quire_json(&["remove", &id.to_string(), "--http-addr", &http]);
    }
    assert_eq!(test.node(leader).voters().unwrap(), [leader]);
}

/// The clone must not take the member's place, whether or not the cluster has a leader.
#[test]
fn a_clone_of_a_running_member_stops() {
    let mut test = TestCluster::start(2, &[]);
    write(&test, "main", 1);
    test.wait_applied("main");
    let (leader, member) = (test.node(1), test.node(2));
    let clone_dir = test.dir.path().join("copy");
    member.signal(Signal::SIGSTOP).unwrap();
    let copied = Command::new("cp").arg("-a").arg(&member.dir).arg(&clone_dir).status().unwrap();
    member.signal(Signal::SIGCONT).unwrap();
    assert!(copied.success());

    let (http, raft) = test.cluster.unused_ports().unwrap();
    let key = test.dir.path().join("cluster.key");
    let (clone_dir, key) = (clone_dir.to_str().unwrap(), key.to_str().unwrap());
    let start_clone = || {
        quire_fails(&[
            "node",
            "--data-dir",
            clone_dir,
            "--cluster-key",
            key,
            "--http-addr",
            &http,
            "--raft-addr",
            &raft,
        ])
    };
    let (output, why) = (start_clone(), format!("node 2 is already running at {}", member.raft));
    assert!(output.contains(&why), "{output}");
    // The clone hasn't lent the member's vote either, as one of two voters does when it stops.
    assert_eq!(leader.store()["nodes"][1], json!({ "id": "2", "addr": member.raft, "suffrage": "voter" }));
    write(&test, "main", 2);
    test.kill(1);
    let output = start_clone();
    assert!(output.contains(&why), "{output}");
}

#[test]
fn a_clone_of_a_lone_node_runs_independently() {
    let mut test = TestCluster::start(1, &[]);
    write(&test, "main", 1);
    test.stop(1);
    let mut clone = TestCluster::prepare(1, &[]);
    let copied = Command::new("cp").arg("-aT").args([test.dir.path(), clone.dir.path()]).status().unwrap();
    assert!(copied.success());
    test.start_node(1);
    test.leader();
    clone.start_node(1);
    let node = clone.node(1);
    clone
        .wait("the clone to have its own address", || node.store()["nodes"][0]["addr"] == node.raft.as_str());
    write(&clone, "main", 2);
}

/// Readers get an error, because progress lines would suggest that there are no writes.
#[test]
fn a_node_without_a_leader_ends_its_feeds() {
    let mut test = TestCluster::start(2, &[QUICK_ELECTIONS, "--changes main"]);
    quire_tests::cluster::create(&test.cluster, "main", &json!(["CREATE TABLE t(n)"])).unwrap();
    test.wait_applied("main");
    let mut lines = quire_tests::retry(|| {
        Lines::open(&test.node(2).http, "db=main", &[])?.map_err(|refusal| anyhow::anyhow!("{refusal:?}"))
    })
    .unwrap();
    test.kill(1);
    let mut error = Value::Null;
    test.wait("an error", || {
        error = lines.next_line().unwrap()["error"].take();
        !error.is_null()
    });
    assert!(error.as_str().unwrap().contains("no leader"), "{error}");
    assert_eq!(lines.next_text().unwrap(), None);
}

#[test]
fn dead_members_are_removed_until_three_voters_remain() {
    let mut test = TestCluster::start(4, &[]);
    let replica = test.cluster.add().unwrap();
    test.node_mut(replica).set_flags(&["--non-voter"]);
    test.start_node(replica);
    let members = |test: &TestCluster| test.node(1).store()["nodes"].as_array().map(Vec::len);
    test.wait("the read replica to join", || {
        members(&test) == Some(5) && test.node(replica).leader().is_some()
    });
    quire_json(&["config", "set", "remove-dead-after-s", "10", "--http-addr", &test.node(1).http]);
    test.cluster.forget(4).unwrap();
    test.wait_voters(&[1, 2, 3]);
    // The voter has been dead for longer, and has the lower id.
    test.cluster.forget(3).unwrap();
    test.cluster.forget(replica).unwrap();
    test.wait("the read replica to be removed", || members(&test) == Some(3));
    assert_eq!(test.node(1).voters().unwrap(), [1, 2, 3]);
}

/// With one of four voters down, either removal is safe alone, so exactly one must succeed.
#[test]
fn concurrent_removals_cannot_break_the_quorum() {
    let mut test = TestCluster::start(4, &[]);
    test.cluster.forget(4).unwrap();
    let http = &test.node(1).http;
    let removed = std::thread::scope(|scope| {
        let removals = ["2", "3"].map(|id| scope.spawn(move || quire(&["remove", id, "--http-addr", http])));
        removals.map(|removal| removal.join().unwrap().status.success())
    });
    assert_ne!(removed[0], removed[1]);
    write(&test, "main", 1);
}
