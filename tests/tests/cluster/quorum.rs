//! Membership changes that could cost a cluster its quorum.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::cluster::{Members as _, TestCluster};

/// The removal timed out in the joint configuration, and no write succeeded until the dead node was back.
#[test]
fn a_removal_that_leaves_no_quorum_is_refused() {
    let mut test = TestCluster::start(3, &[]);
    let (leader, followers) = test.roles();
    let (healthy, dead) = (followers[0], followers[1]);
    test.cluster.forget(dead).unwrap();
    let http = test.node(leader).http.clone();
    for id in [healthy, leader] {
        let said = quire_fails(&["remove", &id.to_string(), "--http-addr", &http]);
        assert!(
            said.contains("without a quorum") && said.contains(&format!("node {dead} is down")),
            "{said}"
        );
        write(&test, "main", id);
    }
    for id in [dead, healthy] {
        quire_json(&["remove", &id.to_string(), "--http-addr", &http]);
    }
    assert_eq!(test.node(leader).voters().unwrap(), [leader]);
}
