//! Nodes that start with an empty directory. A voter that lost its disk isn't readmitted under its id, and neither
//! votes nor accepts entries meanwhile. New nodes are admitted, even if they are killed while joining.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::cli::local::LocalNode;
use quire_tests::cluster::{Members as _, NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{Fixture, have_app};
use quire_tests::{step, was_killed};
use std::time::{Duration, Instant};

const FAULT: &str = "admission.stored";

fn node(fixture: &Fixture, id: u64) -> &LocalNode {
    fixture.test.node(id)
}

fn is_admitted(node: &LocalNode) -> bool {
    std::fs::read_to_string(node.dir.join("state")).unwrap().contains(r#""entering":"joiner""#)
}

fn lose_disk(fixture: &mut Fixture, id: u64) {
    if node(fixture, id).is_running() {
        fixture.test.kill(id);
    }
    std::fs::remove_dir_all(&node(fixture, id).dir).unwrap();
}

fn write_some(fixture: &Fixture) {
    let mut app = fixture.app(fixture.leader());
    for _ in 0..3 {
        fixture.must_write(&mut app);
    }
    app.quit();
}

/// Asserts that a started node exits on its own, and logs the cause and the remedy.
fn assert_refused(fixture: &mut Fixture, id: u64, before: usize, what: &str) {
    let status = fixture.test.wait_exit(id);
    let log = node(fixture, id).log();
    assert!(!status.success() && !was_killed(status), "{status}\n{log}");
    let output = log.get(before..).unwrap();
    for part in [what, "data directory is empty", &format!("quire remove {id}"), "never used"] {
        assert!(output.contains(part), "{part:?} is not in\n{output}");
    }
    assert!(!is_admitted(node(fixture, id)));
}

/// Starts a node that lost its disk, and asserts that it is refused. Does so twice: had it stored a vote or an entry,
/// it would consider itself a member the second time.
fn start_and_assert_refused(fixture: &mut Fixture, id: u64, what: &str) {
    for _ in 0..2 {
        let before = node(fixture, id).log().len();
        fixture.test.start_node(id);
        assert_refused(fixture, id, before, what);
    }
}

#[test]
fn a_voter_that_lost_its_disk_cannot_rejoin_with_its_id() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS, "--commit-timeout-ms", "5000"]);
    step("a read replica that lost its disk", || lost_replica(&mut fixture));
    step("a follower with --join", || lost_follower(&mut fixture));
    step("it doesn't count towards a quorum", || no_quorum(&mut fixture));
}

fn lost_replica(fixture: &mut Fixture) {
    let id = fixture.test.cluster.add().unwrap();
    fixture.test.node_mut(id).set_flags(&[QUICK_ELECTIONS, "--non-voter"]);
    fixture.test.start_node(id);
    fixture.wait_ready(id);
    write_some(fixture);
    fixture.check();
    lose_disk(fixture, id);
    start_and_assert_refused(fixture, id, "belongs to a member that has entries of the log");
    write_some(fixture);
    fixture.test.cluster.forget(id).unwrap();
}

fn lost_follower(fixture: &mut Fixture) {
    fixture.test.make_leader(1);
    lose_disk(fixture, 3);
    start_and_assert_refused(fixture, 3, "node id 3 is a voter");
    // It is also refused if only one other member is running.
    fixture.test.kill(2);
    start_and_assert_refused(fixture, 3, "node id 3 is a voter");
    fixture.restart(2);
    write_some(fixture);
}

/// Node 3 has lost its disk and node 1 is down. Node 3's join address is its own, so no member can refuse it.
fn no_quorum(fixture: &mut Fixture) {
    fixture.test.make_leader(2);
    let join = node(fixture, 3).raft.clone();
    fixture.test.kill(1);
    fixture.test.node_mut(3).set_flags(&[QUICK_ELECTIONS, "--join", &join]);
    fixture.test.start_node(3);
    fixture.wait_ready(3);
    let mut app = fixture.app_with(2, &[], 1);
    let until = Instant::now() + Duration::from_secs(8);
    while Instant::now() < until {
        let verdict = fixture.write(&mut app);
        assert!(!verdict.starts_with("ack "), "{verdict}\n{}", fixture.test.cluster.logs(20));
        let lost = node(fixture, 3).raft();
        assert!(lost["term"] == 0 && lost["last_log_index"].is_null(), "{lost}");
        assert_eq!(lost["voter"], false, "{lost}");
    }
    app.quit();
    let before = node(fixture, 3).log().len();
    fixture.restart(1);
    assert_refused(fixture, 3, before, "node id 3 is a voter");
    write_some(fixture);
}

/// Without --join, the node contacts no peer and starts its own cluster. The old cluster must not affect it.
#[test]
fn a_first_node_that_lost_its_disk_forms_a_separate_cluster() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS]);
    fixture.test.make_leader(2);
    write_some(&fixture);
    let join = node(&fixture, 2).raft.clone();
    lose_disk(&mut fixture, 1);
    fixture.test.start_node(1);
    fixture.test.wait("node 1 to lead its own cluster", || fixture.test.node(1).is_leader());
    let own = fixture.test.node(1).raft();
    // Node 2 keeps sending to it, and so does any candidate.
    let mut app = fixture.app(2);
    (0..20).for_each(|_| fixture.must_write(&mut app));
    app.quit();
    fixture.test.kill(2);
    fixture.restart(2);
    let mut app = fixture.app(2);
    fixture.must_write(&mut app);
    app.quit();
    let now = fixture.test.node(1).raft();
    for what in ["state", "term", "leader", "voters"] {
        assert_eq!(now[what], own[what], "{what}: {now}");
    }
    assert_eq!(node(&fixture, 1).voters(), Some(vec![1]));
    // With --join, it requests admission and is refused.
    lose_disk(&mut fixture, 1);
    fixture.test.node_mut(1).set_flags(&[QUICK_ELECTIONS, "--join", &join]);
    start_and_assert_refused(&mut fixture, 1, "node id 1 is a voter");
}

/// Prepares three nodes that bootstrap a cluster together.
fn prepare_bootstrap() -> TestCluster {
    let mut test = TestCluster::prepare(3, &[]);
    let all: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
    let flags =
        [QUICK_ELECTIONS, "--bootstrap-expect", "3", "--join", &all.join(","), "--log-segment-mib", "1"];
    test.cluster.nodes.iter_mut().for_each(|node| node.set_flags(&flags));
    test
}

#[test]
fn a_bootstrapped_voter_that_lost_its_disk_is_refused() {
    if !have_app() {
        return;
    }
    let mut test = prepare_bootstrap();
    for id in 1..=3 {
        test.start_node(id);
    }
    test.wait_voters(&[1, 2, 3]);
    let mut fixture = Fixture::on(test);
    write_some(&fixture);
    for id in [1, 3] {
        lose_disk(&mut fixture, id);
        // All other nodes are down, so the node can't find out whether a cluster exists.
        let others: Vec<u64> = (1..=3).filter(|other| *other != id).collect();
        let before = node(&fixture, id).log().len();
        for &other in &others {
            if node(&fixture, other).is_running() {
                fixture.test.kill(other);
            }
        }
        fixture.test.start_node(id);
        let waits =
            || fixture.test.node(id).log()[before..].contains("waiting for the nodes that are to start");
        fixture.test.wait("the node to wait", waits);
        let back: Vec<u64> = others.into_iter().filter(|other| !(id == 3 && *other == 1)).collect();
        for &other in &back {
            fixture.test.start_node(other);
        }
        assert_refused(&mut fixture, id, before, &format!("node id {id} is a voter"));
        start_and_assert_refused(&mut fixture, id, &format!("node id {id} is a voter"));
        if back.len() == 2 {
            back.iter().for_each(|&other| fixture.wait_ready(other));
            write_some(&fixture);
        }
    }
}

#[test]
fn a_new_node_killed_after_admission_still_joins() {
    if !have_app() {
        return;
    }
    for victim in [2, 3] {
        let mut test = prepare_bootstrap();
        test.node_mut(victim).env = vec![("QUIRE_FAULT".into(), FAULT.into())];
        for id in 1..=3 {
            test.start_node(id);
        }
        test.wait_killed(victim);
        assert!(is_admitted(test.node(victim)));
        test.start_with_fault(victim, None);
        test.wait_voters(&[1, 2, 3]);
        let mut fixture = Fixture::on(test);
        write_some(&fixture);
        fixture.check();
        // The same for a node that joins an existing cluster.
        let id = fixture.test.cluster.add().unwrap();
        fixture.test.node_mut(id).set_flags(&[QUICK_ELECTIONS, "--log-segment-mib", "1"]);
        fixture.test.start_with_fault(id, Some(FAULT));
        fixture.test.wait_killed(id);
        fixture.test.start_with_fault(id, None);
        fixture.test.wait_voters(&(1..=id).collect::<Vec<_>>());
        write_some(&fixture);
        fixture.check();
    }
}
