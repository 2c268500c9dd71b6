//! Address changes, interrupted membership changes, and the recovery of a cluster without a quorum.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quire_raft::recover::{RecoverError, Recovery};
use quire_raft::*;

use crate::auth;
use crate::common::*;

/// Stops a node and starts it on another port.
async fn move_away(node: &Node) -> Node {
    node.raft.shutdown().await;
    let moved = start_with(node.config(any_port()), Arc::default()).await.unwrap();
    assert_ne!(moved.addr, node.addr);
    moved
}

/// A member whose address changes has to be reached all the same, and has to stay a voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_moved_is_followed() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = steady_cluster(tmp.path()).await;
    propose(&rafts(&nodes), Bytes::from_static(b"before")).await;
    let l = leader(&nodes).await;
    let f = (l + 1) % 3;
    for _ in 0..2 {
        nodes[f] = move_away(&nodes[f]).await;
        nodes[l].raft.add_learner(nodes[f].id, nodes[f].peer(), TEST_TIMEOUT).await.unwrap();
        let now = nodes[l].raft.status();
        assert_eq!(now.peers[&nodes[f].id], nodes[f].peer());
        assert_eq!(now.voters.len(), 3, "still a voter: {now:?}");
        let last = propose(&rafts(&nodes), Bytes::from_static(b"after")).await.index;
        converge(&nodes, last).await;
        assert_eq!(leader(&nodes).await, l, "nobody else had to lead for it");
    }
    for n in nodes {
        n.raft.shutdown().await;
    }
}

/// With two voters nothing can be committed, not even the new address, before the leader reaches the one that moved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_quorum_depends_on_a_voter_that_moved() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for id in 1..=2 {
        nodes.push(Node::start(id, tmp.path()).await);
    }
    nodes[0].raft.initialize(nodes.iter().map(|n| (n.id, n.peer())).collect()).await.unwrap();
    let l = leader(&nodes).await;
    let f = 1 - l;
    // Keep the moved node from being elected, which would also restore the quorum.
    nodes[f].raft.shutdown().await;
    let moved = start_with(config(nodes[f].id, &nodes[f].dir, any_port()), Arc::default()).await.unwrap();
    moved.raft.set_participation(member(false));
    nodes[f] = moved;
    let (id, peer) = (nodes[f].id, nodes[f].peer());
    nodes[l].raft.record_peer_address(id, &peer.raft_addr);
    // Retry while there is no quorum, as a moved member does. A new leader that can't change the membership yet must
    // not report a refusal either.
    let deadline = std::time::Instant::now() + TEST_TIMEOUT;
    while let Err(e) = nodes[l].raft.add_learner(id, peer.clone(), TEST_TIMEOUT).await {
        assert!(
            matches!(e, RaftError::NoQuorum(_) | RaftError::MembershipChanging(_) | RaftError::TimedOut(_)),
            "{e}"
        );
        assert!(std::time::Instant::now() < deadline, "{e}");
    }
    let last = propose(&rafts(&nodes), Bytes::from_static(b"after")).await.index;
    converge(&nodes, last).await;
    assert_eq!(nodes[f].raft.status().peers[&id], peer);
    assert_eq!(nodes[l].raft.status().voters.len(), 2);
    for n in nodes {
        n.raft.shutdown().await;
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(|e| e.unwrap()) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

async fn open(node: NodeId, dir: &Path) -> Result<Recovery, RecoverError> {
    let cluster = ClusterKey::from_bytes(KEY).cluster_id();
    Recovery::open(dir, cluster, node, &AppliedState::default()).await
}

fn refused(result: Result<Recovery, RecoverError>) -> String {
    match result {
        Err(RecoverError::Refused(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_recovered_from_one_survivor() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = steady_cluster(tmp.path()).await;
    let mut last = 0;
    for i in 0..20u8 {
        last = propose(&rafts(&nodes), vec![i; 1000].into()).await.index;
    }
    converge(&nodes, last).await;
    let running = open(1, &nodes[0].dir).await;
    assert!(
        matches!(running, Err(RecoverError::Start(StartError::Log(LogError::Locked { .. })))),
        "{running:?}"
    );
    for n in &nodes {
        n.raft.shutdown().await;
    }
    let nothing = tmp.path().join("nothing");
    refused(open(1, &nothing).await);
    assert!(!nothing.exists(), "a read creates nothing");
    assert!(matches!(open(2, &nodes[0].dir).await, Err(RecoverError::Start(_))), "another node's log");

    let recovery = open(1, &nodes[0].dir).await.unwrap();
    let plan = recovery.plan().clone();
    assert_eq!(plan.abandoned().map(|(id, _)| id).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(plan.voters.len(), 3);
    assert!(
        plan.last.index >= last && plan.committed >= Some(last) && plan.term > plan.last.term,
        "{plan:?}"
    );
    recovery.cancel().await;
    let before = tmp.path().join("before");
    copy(&nodes[0].dir, &before);
    let at = open(1, &nodes[0].dir).await.unwrap().run().await.unwrap();
    assert_eq!(at, LogPosition { term: plan.term, leader: 1, index: plan.last.index + 1 });
    let why = refused(open(1, &nodes[0].dir).await);
    assert!(why.contains("only voter"), "{why}");

    // It leads by itself, with all that it had.
    let one = nodes[0].restart().await;
    until("it leads", || one.raft.status().state == ServerState::Leader).await;
    assert_eq!(one.raft.status().voters.iter().copied().collect::<Vec<_>>(), [1]);
    propose(std::slice::from_ref(&one.raft), Bytes::from_static(b"alone")).await;
    assert_eq!(one.machine.commands().len(), 21);
    assert!(one.raft.is_abandoned(2) && one.raft.is_abandoned(3) && !one.raft.is_abandoned(1));

    // The other nodes come back. They have a majority of the old cluster, which includes this node, so their leader
    // contacts it with ever higher terms.
    let term = one.raft.status().term;
    let l = loop {
        nodes[1] = nodes[1].restart().await;
        nodes[2] = nodes[2].restart().await;
        let l = 1 + leader(&nodes[1..]).await;
        propose(&rafts(&nodes[1..]), Bytes::from_static(b"elsewhere")).await;
        if nodes[l].raft.status().term > term {
            break l;
        }
        for n in &nodes[1..] {
            n.raft.shutdown().await;
        }
    };
    // Once a later request has its response, the old leader has also tried to replicate to this node.
    for _ in 0..20 {
        propose(&rafts(&nodes[1..]), Bytes::from_static(b"elsewhere")).await;
        nodes[l].raft.request(1, Bytes::from_static(b"x"), TEST_TIMEOUT).await.unwrap();
    }
    let now = one.raft.status();
    assert_eq!((now.term, now.state), (term, ServerState::Leader), "undisturbed");
    propose(std::slice::from_ref(&one.raft), Bytes::from_static(b"alone")).await;
    assert_eq!(one.machine.commands().len(), 22);

    // Others join under new ids.
    let mut new = vec![one];
    for id in [4, 5] {
        let n = Node::start(id, tmp.path()).await;
        new[0].raft.add_learner(id, n.peer(), TEST_TIMEOUT).await.unwrap();
        new[0].raft.promote(id).await.unwrap();
        new.push(n);
    }
    let last = propose(&rafts(&new), Bytes::from_static(b"three again")).await.index;
    converge(&new, last).await;
    new[0].raft.shutdown().await;
    new[0] = new[0].restart().await;
    assert!(new[0].raft.is_abandoned(2), "permanently");
    leader(&new).await;
    for n in nodes[1..].iter().chain(&new) {
        n.raft.shutdown().await;
    }

    // A crash after the file was written and before the entry was: as if nothing had been done.
    std::fs::copy(nodes[0].dir.join("recovered"), before.join("recovered")).unwrap();
    let as_before = start_with(config(1, &before, any_port()), Arc::default()).await.unwrap();
    assert!(!as_before.raft.is_abandoned(2));
    assert_eq!(as_before.raft.status().voters.len(), 3);
    as_before.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_removal_completes_once_the_new_voters_have_a_quorum() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = steady_cluster(tmp.path()).await;
    propose(&rafts(&nodes), Bytes::from_static(b"before")).await;
    let l = leader(&nodes).await;
    let (raft, removed, away) = (nodes[l].raft.clone(), nodes[(l + 1) % 3].id, (l + 2) % 3);
    nodes[away].raft.shutdown().await;
    tokio::select! {
        ended = raft.remove(removed) => panic!("without a majority of the new voters: {ended:?}"),
        () = until("the change is appended", || raft.status().voters.len() == 2) => {}
    }
    nodes[away] = nodes[away].restart().await;
    propose(&rafts(&nodes), Bytes::from_static(b"after")).await;
    assert_eq!(raft.leave_joint().await.unwrap(), None);
    assert!(!raft.confirm_member(removed).await.unwrap());
    for n in nodes {
        n.raft.shutdown().await;
    }
}

/// An append of the leader 9, whose only entry is a joint configuration.
fn joint_configuration(nodes: &[Node], groups: [&[NodeId]; 2]) -> Vec<u8> {
    let count = |n: usize| (n as u32).to_le_bytes().to_vec();
    let text = |text: String| [&(text.len() as u16).to_le_bytes(), text.as_bytes()].concat();
    let mut membership = [vec![1, 0], count(groups.len())].concat();
    membership.extend(groups.iter().flat_map(|group| [count(group.len()), numbers(group)].concat()));
    membership.extend(count(nodes.len()));
    for node in nodes {
        membership
            .extend([numbers(&[node.id]), text(node.peer().raft_addr), text(node.peer().http_addr)].concat());
    }
    let entry = [numbers(&[1, 9, 0]), vec![3], count(membership.len()), membership].concat();
    [vec![1], numbers(&[1, 9]), vec![1, 0, 0], count(1), entry].concat()
}

/// While this joint configuration lasts, three voters can't tolerate the loss of either of the two that are in both halves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_joint_configuration_of_an_earlier_version_is_ended() {
    // The removal is undone if it concerns the leader.
    for (leader, voters) in [(1, BTreeSet::from([1, 2])), (3, BTreeSet::from([1, 2, 3]))] {
        let tmp = tempfile::tempdir().unwrap();
        let mut nodes = Vec::new();
        for id in 1..=3 {
            nodes.push(Node::start_steady(id, tmp.path()).await);
        }
        let append = joint_configuration(&nodes, [&[1, 2, 3], &[1, 2]]);
        for node in &nodes {
            node.raft.set_participation(member(node.id == leader));
            auth::call(9, node.addr, &append).await;
        }
        propose(&rafts(&nodes), Bytes::from_static(b"joint")).await;
        let raft = nodes[leader as usize - 1].raft.clone();

        // Changes of learners and addresses leave it as it is, and changes of voters have to wait.
        nodes.push(Node::start_steady(4, tmp.path()).await);
        raft.add_learner(4, nodes[3].peer(), TEST_TIMEOUT).await.unwrap();
        let moved = Peer { http_addr: "elsewhere".into(), ..nodes[1].peer() };
        raft.add_learner(2, moved.clone(), TEST_TIMEOUT).await.unwrap();
        for refused in [raft.promote(4).await, raft.demote(2).await, raft.remove(2).await] {
            assert!(matches!(refused, Err(RaftError::MembershipChanging(_))), "{refused:?}");
        }
        raft.remove(4).await.unwrap();
        until("the learner has left", || !raft.status().peers.contains_key(&4)).await;
        assert_eq!(raft.status().peers[&2], moved);
        assert_eq!(raft.joint_voters(), Some([[1, 2, 3].into(), [1, 2].into()]));

        assert_eq!(raft.leave_joint().await.unwrap(), Some(voters.clone()));
        until("the final voters", || raft.joint_voters().is_none() && raft.status().voters == voters).await;
        assert!(raft.status().peers.contains_key(&3), "it stays a member");
        for n in nodes {
            n.raft.shutdown().await;
        }
    }
}
