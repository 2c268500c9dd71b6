//! Membership changes while apps write: nodes join and are removed, leaders step down and are stopped, addresses
//! change. All remaining nodes have every commit.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::cli::local::{LocalCluster, LocalNode};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{
    Members as _, NodeState as _, QUICK_ELECTIONS, TestCluster, unique_loopback_address,
};
use quire_tests::crash::{Fixture, have_app};
use quire_tests::hosts::skip;
use quire_tests::http::{get, ok, post, request};
use quire_tests::toolchains::require_with_args;
use quire_tests::{MAX_SCALED_TIMEOUT, scaled_timeout, step, was_killed};
use std::os::unix::fs::PermissionsExt;

/// At least as long as any wait of a test.
const MAX_COMMIT_TIMEOUT: &str = "--commit-timeout-ms 600000";

fn node(fixture: &Fixture, id: u64) -> &LocalNode {
    fixture.test.node(id)
}

/// Writes some transactions on the leader.
fn write_some(fixture: &Fixture) {
    let mut app = fixture.app(fixture.leader());
    for _ in 0..5 {
        fixture.must_write(&mut app);
    }
    app.quit();
}

/// Adds a node and starts it.
fn add(fixture: &mut Fixture, flags: &[&str]) -> u64 {
    let cluster = &mut fixture.test.cluster;
    let id = cluster.add().unwrap();
    let flags = [&["--catch-up-ms", "1"], flags].concat();
    cluster.node_mut(id).unwrap().set_flags(&flags);
    cluster.start_node(id).unwrap();
    id
}

/// A node that hasn't joined yet receives a join request, and must not keep the sender waiting.
#[test]
fn a_node_without_a_cluster_does_not_block_a_join() {
    let mut test = TestCluster::prepare(3, &[]);
    let founder = test.cluster.nodes[0].raft.clone();
    // All nodes join through the first in the list. Node 3 thus has only its own address, and waits forever.
    test.cluster.nodes.rotate_right(1);
    test.start_node(1);
    test.start_node(3);
    test.node_mut(2).set_flags(&["--join", &founder]);
    test.start_node(2);
    // The join must finish well before a request to the isolated node would time out.
    let votes = |c: &LocalCluster| c.node(2).unwrap().voters().is_some_and(|voters| voters == [1, 2]);
    test.cluster.wait("the node to join", scaled_timeout() / 2, votes).unwrap();
}

#[test]
fn a_follower_is_removed_and_replaced() {
    if !have_app() {
        return;
    }
    // With this catch-up timeout, the first join attempts usually time out.
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS, MAX_COMMIT_TIMEOUT, "--catch-up-ms", "1"]);
    remove_follower(&mut fixture);
    add_voter(&mut fixture);
}

/// `quire leader --step-down` asks for the new leader's name as soon as the wait ends.
#[test]
fn a_node_reports_the_new_leader_after_waiting_for_a_transfer() {
    let test = TestCluster::start(3, &[]);
    let via = &test.node(1).http;
    for _ in 0..12 {
        let before = test.leader();
        test.wait("the leader's name", || {
            get(via, "/leader").status == 200 && test.node(1).leader() == Some(before)
        });
        ok(via, "/leader?wait&timeout=60s", "{}");
        let response = get(via, "/leader");
        assert_eq!(response.status, 200, "{response:?}");
        assert_ne!(response.json()["id"], before.to_string());
    }
}

#[test]
fn a_two_node_cluster_stays_writable_when_either_node_stops() {
    let mut test = TestCluster::prepare(2, &[QUICK_ELECTIONS]);
    for id in [1, 2] {
        // A stopping node that lingers must not request its vote again before it exits.
        test.node_mut(id).env = vec![("QUIRE_LINGERS".into(), "1".into())];
        test.start_node(id);
    }
    test.wait_voters(&[1, 2]);
    let write = |test: &TestCluster, node: u64, row: &str| {
        let body = format!(r#"["INSERT INTO t VALUES ({row})"]"#);
        post(&test.node(node).http, "/db/execute?timeout=30s", &body).status == 200
    };
    let leader = test.leader();
    ok(&test.node(leader).http, "/db/execute", r#"["CREATE TABLE t(a)"]"#);
    for (stopped, row) in [(leader, "1"), (3 - leader, "2")] {
        let other = 3 - stopped;
        test.stop(stopped);
        test.wait("the other node to write", || write(&test, other, row));
        test.wait_voters(&[other]);
        test.start_node(stopped);
        test.wait_voters(&[1, 2]);
    }
    // Both at once, as when their machines are shut down.
    test.stop(1);
    test.stop(2);
    test.start_node(1);
    test.start_node(2);
    test.wait_voters(&[1, 2]);
    test.wait("a write", || write(&test, 1, "3"));
    test.assert_identical("main", &["SELECT count(*), max(a) FROM t"]);
}

#[test]
fn members_can_change_their_addresses() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::on(TestCluster::start(1, &[QUICK_ELECTIONS]));
    step("of a cluster of one", || change_addresses(&mut fixture, &[1]));
    // The only node that could commit the change doesn't know the other's new address.
    add(&mut fixture, &[QUICK_ELECTIONS]);
    fixture.test.wait_voters(&[1, 2]);
    step("of one of two", || change_addresses(&mut fixture, &[2]));
    step("of the other one", || change_addresses(&mut fixture, &[1]));
    step("of both", || change_addresses(&mut fixture, &[1, 2]));
    add(&mut fixture, &[QUICK_ELECTIONS]);
    fixture.test.wait_voters(&[1, 2, 3]);
    let follower = fixture.followers()[0];
    step("of a follower", || change_addresses(&mut fixture, &[follower]));
    let leader = fixture.leader();
    step("of the leader", || change_addresses(&mut fixture, &[leader]));
    let followers = fixture.followers();
    step("of two followers", || change_addresses(&mut fixture, &followers));
    println!("{} transactions", fixture.check());
}

/// The node can't update its address in the membership until it has elected itself, and that wait is normal.
#[test]
fn a_lone_node_moves_without_a_warning() {
    let mut test = TestCluster::start(1, &[]);
    test.stop(1);
    test.cluster.readdress(1).unwrap();
    test.start_node(1);
    let address = test.node(1).raft.clone();
    test.wait("the membership to have the new address", || {
        get(&test.node(1).http, "/nodes").body.contains(&address)
    });
    let log = test.node(1).log();
    assert!(!log.contains(" WARN "), "{log}");
}

#[test]
fn invalid_membership_requests_change_nothing() {
    if !have_app() {
        return;
    }
    let fixture = &Fixture::on(TestCluster::start(2, &[]));
    let address = &node(fixture, fixture.followers()[0]).http;
    let before = node(fixture, fixture.leader()).raft();
    for (method, path, body, reason) in [
        ("DELETE", "/remove", "", "must name a node"),
        ("DELETE", "/remove", "{}", "must name a node"),
        ("DELETE", "/remove", "{\"id\":", "not valid JSON"),
        ("DELETE", "/remove", "[\"2\"]", "must name a node"),
        ("DELETE", "/remove", "{\"id\":\"two\"}", "neither a node id"),
        ("DELETE", "/remove", "{\"id\":\"0\"}", "neither a node id"),
        ("DELETE", "/remove", "{\"id\":\"2\",\"force\":true}", "unknown key"),
        ("DELETE", "/remove", "{\"id\":\"99\"}", "node 99 is not a member"),
        ("DELETE", "/remove?timeout=soon", "{\"id\":\"2\"}", "give a duration"),
        ("POST", "/leader", "{\"id\":\"x\"}", "neither a node id"),
        ("POST", "/leader", "{\"id\":\"99\"}", "node 99 is not a member"),
        ("GET", "/leader?timeout=soon", "", "give a duration"),
    ] {
        let response = request(address, method, path, &[], body.as_bytes()).unwrap();
        assert!(
            response.status == 400 && response.body.contains(reason),
            "{method} {path} {body}: {response:?}"
        );
    }
    assert_eq!(post(address, "/remove", "{\"id\":\"2\"}").status, 405);
    assert!(quire_fails(&["remove", "0", "--http-addr", address]).contains("0"));
    assert!(quire_fails(&["remove", "99", "--http-addr", address]).contains("node 99 is not a member"));
    assert!(
        quire_fails(&["leader", "--to", "99", "--http-addr", address]).contains("node 99 is not a member")
    );
    assert!(quire_fails(&["leader", "--to", "1", "--step-down"]).contains("cannot be used"));
    for command in ["remove", "leader", "recover"] {
        let help = quire(&[command, "--help"]);
        assert!(help.status.success() && help.stdout.len() > 200);
    }
    let leader = get(address, "/leader?pretty").json();
    assert_eq!(leader["id"], fixture.leader().to_string());
    assert_eq!(
        (&leader["leader"], &leader["reachable"], &leader["voter"]),
        (&true.into(), &true.into(), &true.into())
    );
    let after = node(fixture, fixture.leader()).raft();
    assert_eq!((&after["term"], &after["state"]), (&before["term"], &before["state"]), "nothing has changed");
}

/// Asserts that a removed node reports its removal in its status, its log, its responses and its apps' errors.
fn assert_removed(fixture: &Fixture, id: u64) {
    let node = node(fixture, id);
    let notices = || node.store()["removed"].is_string();
    fixture.test.wait("the node to notice that it was removed", notices);
    let output = node.store()["removed"].as_str().unwrap().to_owned();
    assert!(output.contains(&format!("node {id} was removed")), "{output}");
    assert!(node.log().contains(&output), "in its log as well");
    let response = get(&node.http, "/readyz");
    assert!(response.status == 503 && response.body.contains("[-]member"), "{response:?}");
    let response = request(&node.http, "DELETE", "/remove", &[], br#"{"id":"3"}"#).unwrap();
    assert!(response.status == 400 && response.body.contains("was removed"), "{response:?}");
    assert_eq!(get(&node.http, "/leader").status, 503);
    let mut app = fixture.app_with(id, &[], 1);
    assert!(app.number("SELECT count(*) FROM log") > 0, "its replica is still readable");
    // A write that waited for the commit timeout would outlast the test's deadline.
    let verdict = fixture.write(&mut app);
    assert!(verdict.starts_with("busy ") && verdict.contains("was removed"), "{verdict}");
    app.quit();
}

fn remove_follower(fixture: &mut Fixture) {
    let (leader, followers) = (fixture.leader(), fixture.followers());
    let (removed_id, other) = (followers[0], followers[1]);
    let mut app = fixture.app(leader);
    fixture.load(&mut app);
    fixture.wait_acks(5);
    // The request goes to a follower.
    let output = quire_json(&["remove", &removed_id.to_string(), "--http-addr", &node(fixture, other).http]);
    assert_eq!(output["removed"], removed_id.to_string());
    let mut left = vec![leader, other];
    left.sort();
    let voters = || [leader, other].iter().all(|&id| node(fixture, id).voters().as_ref() == Some(&left));
    fixture.test.wait("two voters", voters);
    fixture.wait_acks(5);
    assert_removed(fixture, removed_id);
    let (term, noticed) =
        (node(fixture, leader).raft()["term"].clone(), node(fixture, removed_id).raft()["term"].clone());
    fixture.wait_acks(5);
    app.request("stop", &["loaded"]);
    app.quit();
    assert_eq!(node(fixture, removed_id).raft()["term"], noticed, "it doesn't stand for election");
    assert_eq!(node(fixture, leader).raft()["term"], term, "the leader's term is unchanged");
    // It reports the removal after a restart, too.
    fixture.test.kill(removed_id);
    fixture.test.start_node(removed_id);
    fixture.wait_ready(removed_id);
    assert_removed(fixture, removed_id);
    assert_empty_rejoin_refused(fixture, removed_id);
    fixture.test.cluster.forget(removed_id).unwrap();
    write_some(fixture);
    fixture.check();
}

/// A removed member that returns with an empty directory is refused, also after a leader change.
fn assert_empty_rejoin_refused(fixture: &mut Fixture, removed_id: u64) {
    fixture.test.kill(removed_id);
    let dir = node(fixture, removed_id).dir.clone();
    if removed_id == 1 {
        let join = ["--join".to_owned(), node(fixture, fixture.leader()).raft.clone()];
        fixture.test.node_mut(removed_id).flags.extend(join);
    }
    for round in 0..2 {
        if round == 1 {
            let leader = fixture.leader();
            fixture.test.stop(leader);
            fixture.restart(leader);
        }
        std::fs::remove_dir_all(&dir).unwrap();
        let output =
            |log: &str| log.matches("was removed from this cluster, and ids are not used again").count();
        let before = output(&node(fixture, removed_id).log());
        fixture.test.start_node(removed_id);
        let status = fixture.test.wait_exit(removed_id);
        assert!(!status.success() && !was_killed(status), "{round}: {status}");
        let log = node(fixture, removed_id).log();
        assert!(output(&log) > before, "{round}\n{log}");
    }
}

fn add_voter(fixture: &mut Fixture) {
    let id = add(fixture, &[QUICK_ELECTIONS]);
    let mut voters: Vec<u64> = fixture.test.cluster.nodes.iter().map(|node| node.id).collect();
    voters.sort();
    assert_eq!(voters.last(), Some(&id));
    fixture.test.wait_voters(&voters);
    write_some(fixture);
    fixture.check();
}

#[test]
fn a_read_replica_joins_and_is_promoted() {
    if !have_app() {
        return;
    }
    let fixture = &mut Fixture::on(TestCluster::start(2, &["--catch-up-ms", "1"]));
    let before = node(fixture, fixture.leader()).voters().unwrap();
    let id = add(fixture, &["--non-voter"]);
    let member = || {
        let nodes = node(fixture, id).store()["nodes"].clone();
        nodes.as_array().is_some_and(|all| all.iter().any(|n| n["id"] == id.to_string().as_str()))
    };
    fixture.test.wait("the replica to be a member", member);
    for round in 0..2 {
        write_some(fixture);
        fixture.check();
        let mut reader = fixture.app(id);
        assert!(reader.number("SELECT count(*) FROM log") > 0);
        reader.quit();
        assert_eq!(node(fixture, id).voters().unwrap(), before, "round {round}");
        let address = node(fixture, id).http.clone();
        let why = quire_fails(&["leader", "--to", &id.to_string(), "--http-addr", &address]);
        assert!(why.contains("does not vote"), "{why}");
        if round == 0 {
            fixture.test.kill(id);
            fixture.restart(id);
        }
    }
    // A restart without the flag promotes it to a voter.
    fixture.test.stop(id);
    fixture.test.node_mut(id).flags.retain(|flag| flag != "--non-voter");
    fixture.restart(id);
    fixture.test.wait_voters(&[before, vec![id]].concat());
    // A dead voter can be removed while the others are a majority.
    fixture.test.kill(id);
    fixture.leader();
    let leader = fixture.leader();
    quire_json(&["remove", &id.to_string(), "--http-addr", &node(fixture, leader).http]);
    fixture.test.cluster.forget(id).unwrap();
    write_some(fixture);
    fixture.check();
}

#[test]
fn a_read_replica_is_removed() {
    if !have_app() {
        return;
    }
    let fixture = &mut Fixture::on(TestCluster::start(1, &["--catch-up-ms", "1"]));
    write_some(fixture);
    let voters = node(fixture, fixture.leader()).voters().unwrap();
    // It notices its removal once it misses the leader.
    let id = add(fixture, &[QUICK_ELECTIONS, MAX_COMMIT_TIMEOUT, "--non-voter"]);
    let nodes = |node: &LocalNode| node.store()["nodes"].clone();
    let is_member = |node: &LocalNode| {
        nodes(node).as_array().is_some_and(|all| all.iter().any(|n| n["id"] == id.to_string().as_str()))
    };
    let member = || fixture.test.cluster.nodes.iter().all(is_member);
    fixture.test.wait("the replica to be a member", member);
    fixture.wait_ready(id);
    // A node that is removed while it still joins exits instead.
    fixture.test.wait("the end of its join", || node(fixture, id).log().contains("phase=\"member\""));
    fixture.test.wait_applied("main");
    quire_json(&["remove", &id.to_string(), "--http-addr", &node(fixture, id).http]);
    assert_removed(fixture, id);
    fixture.test.cluster.forget(id).unwrap();
    assert!(!is_member(node(fixture, fixture.leader())));
    assert_eq!(node(fixture, fixture.leader()).voters().unwrap(), voters);
    write_some(fixture);
    fixture.check();
}

#[test]
fn leadership_is_transferred_under_load() {
    if !have_app() {
        return;
    }
    let fixture = &Fixture::start(&[]);
    for round in 0..3 {
        let leader = fixture.leader();
        let term = node(fixture, leader).raft()["term"].as_u64().unwrap();
        let (to, via) = (fixture.followers()[0], fixture.followers()[1]);
        let via = node(fixture, if round == 0 { leader } else { via }).http.clone();
        let mut app = fixture.app_with(leader, &[], 1);
        fixture.load(&mut app);
        fixture.wait_acks(3);
        let new = match round {
            0 => quire_json(&["leader", "--to", &to.to_string(), "--http-addr", &via])["id"].clone(),
            1 => {
                ok(&via, "/leader?wait", &format!("{{\"id\":\"{to}\"}}"));
                to.to_string().into()
            }
            _ => quire_json(&["leader", "--step-down", "--http-addr", &via])["id"].clone(),
        };
        if round < 2 {
            assert_eq!(new, to.to_string());
        }
        assert_ne!(new, leader.to_string());
        assert_eq!(fixture.leader().to_string(), new.as_str().unwrap());
        let now = node(fixture, fixture.leader()).raft()["term"].as_u64().unwrap();
        assert!(now > term, "{term} {now}");
        app.request("stop", &["loaded"]);
        app.quit();
        write_some(fixture);
    }
    fixture.check();
}

#[test]
fn the_leader_and_all_voters_but_one_are_removed() {
    if !have_app() {
        return;
    }
    let fixture = &mut Fixture::start(&[QUICK_ELECTIONS, MAX_COMMIT_TIMEOUT]);
    write_some(fixture);
    let leader = fixture.leader();
    let mut left = node(fixture, leader).voters().unwrap();
    left.retain(|id| *id != leader);
    // The leader gets the request for its own removal, and completes it after it has stepped down.
    quire_json(&["remove", &leader.to_string(), "--http-addr", &node(fixture, leader).http]);
    let seen = || left.iter().all(|&id| node(fixture, id).voters().as_ref() == Some(&left));
    fixture.test.wait("the others to vote alone", seen);
    assert_removed(fixture, leader);
    fixture.test.cluster.forget(leader).unwrap();
    write_some(fixture);
    fixture.check();
    // Down to two, and to one, which can't be removed.
    while left.len() > 1 {
        let leader = fixture.leader();
        let removed_id = *left.iter().find(|id| **id != leader).unwrap();
        quire_json(&["remove", &removed_id.to_string(), "--http-addr", &node(fixture, leader).http]);
        fixture.test.cluster.forget(removed_id).unwrap();
        left.retain(|id| *id != removed_id);
        write_some(fixture);
    }
    let last = left[0].to_string();
    let why = quire_fails(&["remove", &last, "--http-addr", &node(fixture, left[0]).http]);
    assert!(why.contains("only voter"), "{why}");
    let why = quire_fails(&["leader", "--step-down", "--http-addr", &node(fixture, left[0]).http]);
    assert!(why.contains("no other voter"), "{why}");
    write_some(fixture);
    fixture.check();
}

/// Waits until the membership has the addresses that a node listens on, as all running nodes see it.
pub(crate) fn wait_addresses(fixture: &Fixture, id: u64) {
    let (http, raft) = (node(fixture, id).http.clone(), node(fixture, id).raft.clone());
    let right = || {
        fixture.test.cluster.nodes.iter().filter(|node| node.is_running()).all(|node| {
            let nodes = node.client().get("/nodes?nonvoters&ver=2").unwrap_or_default();
            nodes["nodes"].as_array().is_some_and(|all| {
                all.iter().any(|n| {
                    n["id"] == id.to_string().as_str()
                        && n["addr"] == raft.as_str()
                        && n["api_addr"] == format!("http://{http}")
                })
            })
        })
    };
    fixture.test.wait(&format!("node {id} to be known at {raft}, {http}"), right);
}

/// Restarts nodes at new addresses, and checks that the membership is updated.
fn change_addresses(fixture: &mut Fixture, ids: &[u64]) {
    let voters = node(fixture, fixture.leader()).voters().unwrap();
    for &id in ids {
        fixture.test.stop(id);
    }
    for &id in ids {
        fixture.test.cluster.readdress(id).unwrap();
        fixture.test.start_node(id);
    }
    for &id in ids {
        fixture.wait_ready(id);
        wait_addresses(fixture, id);
    }
    // Of two nodes, one that was stopped gets its vote back.
    fixture.test.wait_voters(&voters);
    write_some(fixture);
    fixture.check();
}

#[test]
fn a_restart_at_the_same_address_appends_nothing() {
    if !have_app() {
        return;
    }
    let fixture = &mut Fixture::start(&[]);
    let before = node(fixture, fixture.leader()).raft();
    let same = fixture.followers()[0];
    fixture.test.kill(same);
    fixture.restart(same);
    let after = node(fixture, fixture.leader()).raft();
    assert_eq!((&after["term"], &after["last_log_index"]), (&before["term"], &before["last_log_index"]));
}

/// The election timeout exceeds the test's deadline, so a new leader can only result from a transfer.
#[test]
fn a_leader_that_is_stopped_hands_over() {
    if !have_app() {
        return;
    }
    let ms = (2 * MAX_SCALED_TIMEOUT).as_millis().to_string();
    let mut fixture = Fixture::start(&["--heartbeat-ms", "200", "--election-timeout-ms", &ms]);
    for _ in 0..2 {
        let leader = fixture.leader();
        let term = node(&fixture, leader).raft()["term"].as_u64().unwrap();
        write_some(&fixture);
        fixture.test.stop(leader);
        // Without a wait: later, the others would notice the closed port and hold an election.
        let mut terms = fixture.test.cluster.nodes.iter().map(|node| node.raft()["term"].as_u64());
        assert!(terms.any(|now| now > Some(term)), "no handover\n{}", fixture.test.cluster.logs(15));
        let new = fixture.leader();
        assert_ne!(new, leader);
        assert_eq!(node(&fixture, new).raft()["term"], term + 1, "one transfer");
        write_some(&fixture);
        fixture.restart(leader);
        fixture.check();
    }
}

/// Three nodes that are started at once form one cluster, also if one of them dies meanwhile.
#[test]
fn three_nodes_start_a_cluster_together() {
    if !have_app() {
        return;
    }
    for (round, order) in [[1, 2, 3], [3, 2, 1], [2, 3, 1]].into_iter().enumerate() {
        let mut test = TestCluster::prepare(3, &[]);
        let all: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
        let flags =
            [QUICK_ELECTIONS, "--bootstrap-expect", "3", "--join", &all.join(","), "--log-segment-mib", "1"];
        test.cluster.nodes.iter_mut().for_each(|node| node.set_flags(&flags));
        for id in order {
            test.start_node(id);
        }
        // Kills the bootstrapping node at two stages, and then one of the others.
        let victim = [1, 1, 3][round];
        let is_due = || match round {
            0 => test.node(1).is_responding(),
            _ => !test.node(1).raft()["last_log_index"].is_null(),
        };
        test.wait("the time to kill the node", is_due);
        test.kill(victim);
        test.start_node(victim);
        test.wait_voters(&[1, 2, 3]);
        let fixture = Fixture::on(test);
        let ids: Vec<_> = (1..=3).map(|id| node(&fixture, id).store()["cluster_id"].clone()).collect();
        assert!(ids.iter().all(|id| *id == ids[0]));
        write_some(&fixture);
        fixture.check();
    }
}

/// Nodes on two machines may both advertise 127.0.0.1:4001, and a node must not mistake itself for its peer.
#[test]
fn a_node_that_advertises_a_peers_address_is_reported_unreachable() {
    let mut test = TestCluster::prepare(2, &[]);
    let first = test.cluster.nodes[0].http.clone();
    test.cluster.nodes[1].flags.extend(["--http-adv-addr".into(), first.clone()]);
    test.cluster.start().unwrap();
    let nodes = quire_tests::http::get(&first, "/nodes").json();
    assert_eq!(
        (&nodes["1"]["reachable"], &nodes["2"]["reachable"]),
        (&true.into(), &false.into()),
        "{nodes}"
    );
    assert!(
        nodes["2"]["error"].as_str().unwrap().contains("is this node's own address; start node 2"),
        "{nodes}"
    );
}

/// One DNS name resolves to all nodes, like a headless service in Kubernetes. They bootstrap a cluster through it, and
/// another node joins through it.
#[test]
fn nodes_bootstrap_and_join_through_one_dns_name() {
    let mut test = TestCluster::prepare(4, &[]);
    let hosts = test.dir.path().join("hosts");
    let program = test.dir.path().join("quire-with-hosts");
    let bind = format!("mount --bind {} /etc/hosts", hosts.display());
    if let Err(why) = require_with_args("unshare", &["--mount", "true"]) {
        return skip(&format!("no hosts file of its own: {why}"));
    }
    let text = format!("#!/bin/sh\nexec unshare --mount sh -c '{bind} && exec \"$@\"' sh {} \"$@\"\n", {
        test.cluster.nodes[0].program.display()
    });
    std::fs::write(&program, text).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let port = test.cluster.nodes[0].raft.rsplit(':').next().unwrap().to_owned();
    let name = format!("nodes.quire.test:{port}");
    let mut names = String::new();
    for (node, ip) in test.cluster.nodes.iter_mut().zip((0..4).map(|_| unique_loopback_address())) {
        node.raft = format!("{ip}:{port}");
        node.program.clone_from(&program);
        node.set_flags(&[QUICK_ELECTIONS, "--join", &name]);
        if node.id < 4 {
            node.flags.extend(["--bootstrap-expect", "3"].map(String::from));
            names += &format!("{ip} nodes.quire.test\n");
        }
    }
    std::fs::write(hosts, names).unwrap();
    // The join address that the harness adds, that of the first node, is one of the name's addresses.
    for id in [3, 1, 2] {
        test.start_node(id);
    }
    test.wait_voters(&[1, 2, 3]);
    test.kill(1);
    test.start_node(4);
    test.wait_voters(&[1, 2, 3, 4]);
}
