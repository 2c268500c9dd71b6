//! Nodes whose directories are replaced by older copies.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quire_raft::recover::Recovery;
use quire_raft::*;

use crate::common::*;

/// Time for several elections.
const SEVERAL_ELECTIONS_TIMEOUT: Duration = Duration::from_secs(4);

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else if path.extension().is_none_or(|extension| extension == "seg") {
            // Not the spare segments, which come and go.
            std::fs::copy(&path, &target).unwrap();
        }
    }
}

/// Copies the directory of an idle node.
fn back_up(node: &Node) {
    copy(&node.dir, &node.dir.with_extension("backup"));
}

/// Stops a node, and replaces its directory with the backup.
async fn restore(node: &Node) {
    node.raft.shutdown().await;
    std::fs::remove_dir_all(&node.dir).unwrap();
    std::fs::rename(node.dir.with_extension("backup"), &node.dir).unwrap();
}

/// Commits some entries, and waits until all these nodes have applied them. Returns the last index.
async fn write(nodes: &[Node], text: &'static str, count: usize) -> u64 {
    let mut last = 0;
    for _ in 0..count {
        last = propose(&rafts(nodes), Bytes::from_static(text.as_bytes())).await.index;
    }
    converge(nodes, last).await;
    last
}

async fn purge(node: &Node) {
    let upto = node.machine.checkpoint().index;
    node.raft.purge(upto).await.unwrap();
    until("the purge", || node.raft.status().purged_index == Some(upto)).await;
}

/// Three nodes with some entries, the leader first.
async fn three(root: &Path) -> Vec<Node> {
    let mut nodes = steady_cluster(root).await;
    write(&nodes, "common", 3).await;
    let at = leader(&nodes).await;
    nodes.swap(0, at);
    nodes
}

/// Transfers leadership between the first two nodes, to raise the term beyond what a restart's elections reach.
async fn raise_term(nodes: &[Node]) {
    for to in [1, 0, 1, 0, 1, 0] {
        let from = leader(nodes).await;
        write(nodes, "lost", 1).await;
        nodes[from].raft.transfer_leader(nodes[to].id).await.unwrap();
    }
    leader(nodes).await;
}

/// Restores all but the last node, which is stopped and returned. The others run again.
async fn restore_all_but_the_last(nodes: &mut Vec<Node>) -> Node {
    let newest = nodes.pop().unwrap();
    newest.raft.shutdown().await;
    for node in nodes.iter().rev() {
        restore(node).await;
    }
    for node in nodes {
        *node = node.restart().await;
    }
    newest
}

/// Starts a node that has committed "lost" up to `last`. It must stop permanently, and keep those entries.
async fn assert_diverges(node: &Node, last: u64) -> Node {
    let node = node.restart().await;
    let why = tokio::time::timeout(TEST_TIMEOUT, node.raft.stopped()).await.unwrap();
    assert_eq!(node.raft.divergence_reason().as_ref(), Some(&why));
    assert!(
        why.contains(&format!(" to {last},")) && why.contains(&format!("quire remove {}", node.id)),
        "{why}"
    );
    assert_eq!(node.raft.status().last_log_index, Some(last));
    assert!(node.machine.commands().iter().all(|command| command != "new"));
    assert_eq!(node.machine.fetches.load(Ordering::Relaxed), 0);
    node.raft.shutdown().await;
    match start_with(node.config(node.addr), Arc::default()).await {
        Err(StartError::Diverged(again)) => assert_eq!(again, why),
        other => panic!("{:?}", other.map(|node| node.raft.status())),
    }
    node
}

async fn shut_down(nodes: &[Node]) {
    for node in nodes.iter().rev() {
        node.raft.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_follower_catches_up_with_an_idle_leader() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = three(tmp.path()).await;
    back_up(&nodes[2]);
    let last = write(&nodes, "later", 20).await;
    until("it has acknowledged", || nodes[0].raft.status().replication[&nodes[2].id] == last).await;
    let term = nodes[0].raft.status().term;
    restore(&nodes[2]).await;
    nodes[2] = nodes[2].restart().await;
    converge(&nodes, last).await;
    assert_eq!(nodes[2].raft.rollback_reason(), None);
    assert_eq!(nodes[0].raft.status().term, term);
    // It is a full voter again.
    nodes[0].raft.hand_over(nodes[2].id).await.unwrap();
    assert_eq!(leader(&nodes).await, 2);
    shut_down(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_follower_elects_nobody_who_lacks_what_it_lost() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = three(tmp.path()).await;
    let stale = nodes.pop().unwrap();
    stale.raft.shutdown().await;
    back_up(&nodes[1]);
    let last = write(&nodes, "acknowledged", 5).await;
    purge(&nodes[0]).await;

    // It needs a snapshot, which doesn't arrive.
    restore(&nodes[1]).await;
    let machine = Arc::<Machine>::default();
    let _held = machine.fetching.lock().await;
    nodes[1] = start_with(nodes[1].config(nodes[1].addr), machine.clone()).await.unwrap();
    until("the snapshot is offered", || machine.fetches.load(Ordering::Relaxed) > 0).await;
    assert!(nodes[1].raft.rollback_reason().is_some());
    until("the leader shows the lag", || nodes[0].raft.status().replication[&nodes[1].id] < last).await;
    shut_down(&nodes).await;

    // The two that lack the entries are a majority.
    let mut others = Vec::new();
    for node in [&nodes[1], &stale] {
        others.push(start_with(config(node.id, &node.dir, node.addr), Arc::default()).await.unwrap());
    }
    assert!(others[0].raft.rollback_reason().is_some(), "a restart doesn't forget it");
    let elected =
        until("a leader", || others.iter().any(|node| node.raft.status().state == ServerState::Leader));
    assert!(tokio::time::timeout(SEVERAL_ELECTIONS_TIMEOUT, elected).await.is_err());

    // It does vote for a node that has them, as no other voter is left.
    others.pop().unwrap().raft.shutdown().await;
    others.push(start_with(nodes[0].config(nodes[0].addr), nodes[0].machine.clone()).await.unwrap());
    write(&others, "later", 1).await;
    assert_eq!(others[0].machine.commands().iter().filter(|command| *command == "acknowledged").count(), 5);
    assert_eq!(others[0].raft.rollback_reason(), None);
    shut_down(&others).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_ahead_of_an_idle_cluster_stops_and_can_be_recovered() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = three(tmp.path()).await;
    nodes[..2].iter().for_each(back_up);
    let last = write(&nodes, "lost", 20).await;
    let newest = restore_all_but_the_last(&mut nodes).await;
    leader(&nodes).await;
    let newest = assert_diverges(&newest, last).await;

    let cluster_id = ClusterKey::from_bytes(KEY).cluster_id();
    let recovery =
        Recovery::open(&newest.dir, cluster_id, newest.id, &AppliedState::default()).await.unwrap();
    assert!(recovery.plan().has_diverged);
    recovery.run().await.unwrap();
    let alone = [newest.restart().await];
    write(&alone, "alone", 1).await;
    assert_eq!(alone[0].machine.commands().len(), 3 + 20 + 1);
    write(&nodes, "new", 1).await;
    assert_eq!(nodes[0].machine.commands().len(), 3 + 1);
    shut_down(&alone).await;
    shut_down(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_node_with_a_higher_term_does_not_take_the_lead() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = three(tmp.path()).await;
    nodes[..2].iter().for_each(back_up);
    raise_term(&nodes).await;
    let last = write(&nodes, "lost", 1).await;
    let newest = restore_all_but_the_last(&mut nodes).await;
    write(&nodes, "new", 30).await;
    assert!(nodes[0].raft.status().term < newest.raft.status().term);
    assert_diverges(&newest, last).await;
    // Its term may cause an election, if the first message that it gets shows no contradiction.
    write(&nodes, "new", 1).await;
    for node in &nodes {
        assert_eq!(node.raft.divergence_reason(), None);
        assert!(node.machine.commands().iter().all(|command| command != "lost"));
    }
    shut_down(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_whose_log_ends_before_a_committed_entry_gets_no_vote() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = three(tmp.path()).await;
    nodes[..2].iter().for_each(back_up);
    raise_term(&nodes).await;
    let last = write(&nodes, "lost", 1).await;
    let newest = restore_all_but_the_last(&mut nodes).await;
    assert!(write(&nodes, "new", 40).await > last);
    shut_down(&nodes).await;

    // Its term is higher, and the only other voter has no leader.
    let mut both = Vec::new();
    for node in [&newest, &nodes[1]] {
        both.push(start_with(config(node.id, &node.dir, node.addr), Arc::default()).await.unwrap());
    }
    let elected =
        until("a leader", || both.iter().any(|node| node.raft.status().state == ServerState::Leader));
    assert!(tokio::time::timeout(SEVERAL_ELECTIONS_TIMEOUT, elected).await.is_err());
    assert_eq!(both[1].raft.divergence_reason(), None);
    shut_down(&both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_snapshot_of_another_history_is_not_fetched() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = three(tmp.path()).await;
    nodes[..2].iter().for_each(back_up);
    let last = write(&nodes, "lost", 5).await;
    let newest = restore_all_but_the_last(&mut nodes).await;
    // No log has the entries that differ any more, and no process has seen them.
    write(&nodes, "new", 20).await;
    for node in &nodes {
        purge(node).await;
    }
    shut_down(&nodes).await;
    for node in &mut nodes {
        *node = node.restart().await;
    }
    write(&nodes, "new", 1).await;
    assert_diverges(&newest, last).await;
    shut_down(&nodes).await;
}

/// A restored node is elected in the same term again, and gives the same positions to other entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_entries_at_the_same_positions_are_a_divergence() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = vec![Node::start_steady(1, tmp.path()).await];
    nodes[0].raft.initialize(BTreeMap::from([(1, nodes[0].peer())])).await.unwrap();
    write(&nodes, "common", 1).await;
    nodes.push(Node::start_steady(2, tmp.path()).await);
    nodes[0].raft.add_learner(2, nodes[1].peer(), TEST_TIMEOUT).await.unwrap();
    nodes[0].raft.shutdown().await;
    back_up(&nodes[0]);
    nodes[0] = nodes[0].restart().await;
    let last = write(&nodes, "lost", 5).await;
    let replica = restore_all_but_the_last(&mut nodes).await;
    write(&nodes, "new", 10).await;
    assert_diverges(&replica, last).await;
    shut_down(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_machine_of_another_history_than_the_log_is_refused() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = [Node::start(1, tmp.path()).await];
    nodes[0].raft.initialize(BTreeMap::from([(1, nodes[0].peer())])).await.unwrap();
    write(&nodes, "common", 1).await;
    let at = nodes[0].machine.checkpoint();
    shut_down(&nodes).await;
    nodes[0].machine.durable.lock().unwrap().position = Some(LogPosition { term: at.term + 1, ..at });
    let started = start_with(nodes[0].config(nodes[0].addr), nodes[0].machine.clone()).await;
    assert!(
        matches!(started, Err(StartError::StateMachine(why)) if why.contains("the state was not built from this log"))
    );
}
