//! Nodes have names, and a node with an empty disk replaces the member that it was.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::cluster::{Members as _, NodeState as _, TestCluster};
use quire_tests::http::get;

/// Nodes with these names, once node 1, which leads, knows them.
fn start(names: &[&str]) -> TestCluster {
    let mut test = TestCluster::prepare(names.len() as u64, &[]);
    for (node, name) in test.cluster.nodes.iter_mut().zip(names) {
        node.set_flags(&["--node-name", name]);
    }
    test.cluster.start().unwrap();
    test.wait("node 1 to store all names", || {
        let stored = std::fs::read_to_string(test.node(1).dir.join("names")).unwrap_or_default();
        (2..=names.len()).all(|id| stored.contains(&format!("\"{id}\"")))
    });
    test
}

#[test]
fn commands_take_names_also_of_members_that_are_down() {
    let mut test = start(&["a", "b", "twin", "twin"]);
    test.cluster.forget(2).unwrap();
    test.stop(1);
    test.start_node(1);
    test.wait("node 1 to answer", || test.node(1).answers());
    test.make_leader(1);
    let http = &test.node(1).http;
    assert_eq!(get(http, "/nodes?timeout=100ms").json()["2"]["name"], "b");
    for (node, why) in [("twin", "[3, 4] are all named"), ("c", "nor the name"), ("0", "neither a node id")] {
        let said = quire_fails(&["remove", node, "--http-addr", http]);
        assert!(said.contains(why), "{said}");
    }
    quire_json(&["remove", "b", "--http-addr", http]);
    test.wait_voters(&[1, 3, 4]);
    assert_eq!(quire_json(&["leader", "--to", "a", "--http-addr", http])["name"], "a");
}
