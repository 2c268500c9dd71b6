//! Pages travel as differences from a base, and whole if the receiver has another base.

use std::collections::BTreeMap;

use bytes::Bytes;
use quire_raft::simulation::CORRUPTED_FILE;

use crate::common::*;

/// Commits three versions of a page on two nodes, so that each needs the follower. Returns which ones the leader has tried to send
/// as deltas.
async fn commit_versions(file: u64) -> [bool; 3] {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = [Node::start_steady(1, tmp.path()).await, Node::start_steady(2, tmp.path()).await];
    nodes[0]
        .raft
        .initialize(BTreeMap::from_iter(nodes.iter().map(|node| (node.id, node.peer()))))
        .await
        .unwrap();
    let leader = &nodes[leader(&nodes).await];
    *leader.machine.file_of_pages.lock().unwrap() = Some(file);
    let versions = [1, 2, 3].map(|version| Bytes::from([&[7; 4095][..], &[version]].concat()));
    for page in &versions {
        let position = leader.raft.propose(page.clone()).await.unwrap();
        converge(&nodes, position.index).await;
    }
    for node in &nodes {
        assert!(node.machine.commands() == versions, "node {} has other pages", node.id);
    }
    let deltas = leader.machine.sent_as_deltas.lock().unwrap();
    versions.map(|page| deltas.contains(&page))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_wrong_base_the_leader_sends_whole_pages() {
    assert_eq!(commit_versions(1).await, [true, true, true]);
    assert_eq!(commit_versions(CORRUPTED_FILE).await, [true, true, false]);
}
