//! Node names, and the replacement of a dead member by a node with an empty disk.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::cluster::{Members as _, NodeState as _, TestCluster};
use quire_tests::http::get;

/// Starts nodes with these names. Node 1 leads.
fn start(names: &[&str]) -> TestCluster {
    let mut test = TestCluster::prepare(names.len() as u64, &[]);
    for (node, name) in test.cluster.nodes.iter_mut().zip(names) {
        node.set_flags(&["--node-name", name]);
    }
    test.start_all();
    test
}

#[test]
fn the_setting_leader_takes_names_and_only_members() {
    let test = start(&["a", "b"]);
    let set = |value| ["config", "set", "leader", value, "--http-addr", &test.node(1).http];
    assert_eq!(quire_json(&set("a, 2"))["settings"]["leader"], "1,2");
    assert_eq!(quire_json(&set("not:b"))["settings"]["leader"], "not:2");
    assert!(quire_fails(&set("99")).contains("node 99 is not a member"));
    assert!(quire_fails(&set("a,z")).contains("nor the name of a member"));
}

/// A name that has just passed to another node selects that node at once.
#[test]
fn names_are_resolved_as_they_are_now() {
    let mut test = start(&["a", "b", "c"]);
    for (id, name) in [(2, "z"), (3, "b")] {
        test.stop(id);
        test.node_mut(id).set_flags(&["--node-name", name]);
        test.start_node(id);
        test.wait("the restart", || {
            test.node(id).is_responding() && get(&test.node(id).http, "/readyz").status == 200
        });
    }
    let set = ["config", "set", "leader", "not:b", "--http-addr", &test.node(1).http];
    assert_eq!(quire_json(&set)["settings"]["leader"], "not:3");
}

#[test]
fn commands_accept_names_of_members_that_are_down() {
    let mut test = start(&["a", "b", "twin", "twin"]);
    test.cluster.forget(2).unwrap();
    test.stop(1);
    test.start_node(1);
    test.make_leader(1);
    let http = &test.node(1).http;
    assert_eq!(get(http, "/nodes?timeout=100ms").json()["2"]["name"], "b");
    for (node, why) in [("twin", "[3, 4] are all named"), ("c", "nor the name"), ("0", "neither a node id")] {
        let output = quire_fails(&["remove", node, "--http-addr", http]);
        assert!(output.contains(why), "{output}");
    }
    quire_json(&["remove", "b", "--http-addr", http]);
    test.wait_voters(&[1, 3, 4]);
    assert_eq!(quire_json(&["leader", "--to", "a", "--http-addr", http])["name"], "a");
}

fn add(test: &mut TestCluster, name: &str) -> u64 {
    let id = test.cluster.add().unwrap();
    test.node_mut(id).set_flags(&["--node-name", name]);
    id
}

/// The member is dead before the new node joins, so the two have never met.
#[test]
fn a_new_node_can_remove_a_dead_member_by_its_name() {
    let mut test = start(&["a", "b", "c"]);
    test.cluster.forget(3).unwrap();
    let new = add(&mut test, "d");
    test.start_node(new);
    test.wait_voters(&[1, 2, 3, new]);
    quire_json(&["remove", "c", "--http-addr", &test.node(new).http]);
    test.wait_voters(&[1, 2, new]);
}

#[test]
fn a_new_node_replaces_the_dead_member_of_its_name_or_address() {
    let mut test = start(&["a", "b", "c"]);
    write(&test, "main", 1);
    test.cluster.forget(3).unwrap();
    let same_name = add(&mut test, "c");
    test.start_node(same_name);
    test.wait_voters(&[1, 2, same_name]);

    let address = test.node(2).raft.clone();
    test.cluster.forget(2).unwrap();
    let same_address = add(&mut test, "d");
    test.node_mut(same_address).raft = address;
    test.start_node(same_address);
    test.wait_voters(&[1, same_name, same_address]);
    assert_eq!(test.node(1).store()["nodes"].as_array().unwrap().len(), 3);
    test.assert_identical("main", &["SELECT * FROM t"]);
}

#[test]
fn a_live_or_ambiguously_named_member_is_not_replaced() {
    let mut test = start(&["a", "b", "c"]);
    let twin = add(&mut test, "c");
    test.start_node(twin);
    test.wait_voters(&[1, 2, 3, twin]);
    // The leader knows the name from the join.
    test.cluster.forget(3).unwrap();
    let third = add(&mut test, "c");
    test.start_node(third);
    test.wait_voters(&[1, 2, 3, twin, third]);
}

/// The first two nodes begin to join the third, and must stop waiting for it once it has lost its disk, too.
#[test]
fn nodes_that_lose_their_disks_one_after_the_other_start_a_cluster() {
    let mut test = start(&["a", "b", "c"]);
    let addresses: Vec<_> = test.cluster.nodes.iter().map(|node| node.raft.clone()).collect();
    for id in [2, 3] {
        test.cluster.forget(id).unwrap();
    }
    let restart_empty = |test: &mut TestCluster, address: &String| {
        let id = test.cluster.add().unwrap();
        let node = test.node_mut(id);
        node.set_flags(&["--bootstrap-expect 3 --join", &addresses.join(",")]);
        node.raft.clone_from(address);
        test.start_node(id);
    };
    for address in &addresses[1..] {
        restart_empty(&mut test, address);
    }
    test.wait("both nodes to try to join the survivor", || {
        [4, 5].iter().all(|id| test.node(*id).log().contains("can't join yet"))
    });
    test.cluster.forget(1).unwrap();
    restart_empty(&mut test, &addresses[0]);
    test.wait_voters(&[4, 5, 6]);
}
