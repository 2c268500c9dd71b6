//! Leadership transfers, and elections after restarts.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quire_raft::*;

use crate::auth;
use crate::common::*;

/// A cluster whose nodes speak up to these protocol versions. Its timeouts and openraft's lease outlast the test, so that no
/// election is due to them.
async fn without_timeouts(root: &Path, protocols: &[u8]) -> Vec<Node> {
    let mut nodes = Vec::new();
    for (id, protocol) in (1..).zip(protocols) {
        let mut config = config(id, &root.join(id.to_string()), any_port());
        (config.protocols, config.election_max) = (9..=*protocol, 10 * TEST_TIMEOUT);
        nodes.push(start_with(config, Arc::default()).await.unwrap());
    }
    nodes[0].raft.initialize(nodes.iter().map(|n| (n.id, n.peer())).collect()).await.unwrap();
    write(&nodes).await;
    nodes
}

/// Commits an entry, and waits until all these nodes have applied it.
async fn write(nodes: &[Node]) -> LogPosition {
    let at = propose(&rafts(nodes), Bytes::from_static(b"entry")).await;
    converge(nodes, at.index).await;
    at
}

async fn shut_down(nodes: &[Node]) {
    for node in nodes {
        node.raft.shutdown().await;
    }
}

/// With two voters, the transfer needs the vote of the leader, which refuses ordinary candidates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_between_protocol_versions() {
    for older in [9, 10] {
        let tmp = tempfile::tempdir().unwrap();
        let nodes = without_timeouts(tmp.path(), &[10, older]).await;
        for _ in 0..2 {
            let (from, before) = (leader(&nodes).await, write(&nodes).await);
            let to = nodes[1 - from].id;
            let transfer = tokio::time::timeout(TEST_TIMEOUT, nodes[from].raft.transfer_leader(to));
            transfer.await.unwrap().unwrap();
            let after = write(&nodes).await;
            assert_eq!((after.leader, after.term), (to, before.term + 1), "with protocol {older}");
        }
        shut_down(&nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_for_one_term_is_not_appended_in_a_later_one() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = without_timeouts(tmp.path(), &[10, 10]).await;
    let (first, before) = (leader(&nodes).await, write(&nodes).await);
    for (from, to) in [(first, 1 - first), (1 - first, first)] {
        nodes[from].raft.transfer_leader(nodes[to].id).await.unwrap();
        write(&nodes).await;
    }
    let now = write(&nodes).await;
    let propose = |term| nodes[first].raft.propose_in_term(Bytes::from_static(b"entry"), term);
    assert!(matches!(propose(before.term).await, Err(ProposeError::NotLeader { .. })));
    assert_eq!(propose(now.term).await.unwrap().index, now.index + 1);
    shut_down(&nodes).await;
}

/// A delayed vote request from an earlier leader's transfer must not depose a live leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_transfer_by_the_present_leader_gets_a_vote() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = without_timeouts(tmp.path(), &[10; 3]).await;
    let earlier = write(&nodes).await;
    nodes[0].raft.transfer_leader(2).await.unwrap();
    let last = write(&nodes).await;
    assert_eq!((earlier.leader, last.leader, last.term), (1, 2, earlier.term + 1));
    nodes.iter().for_each(|node| node.raft.set_participation(member(false)));

    // Node 3 asks with a complete log. In one term, a higher id beats the leader's.
    let is_granted = async |voter: &Node, from: LogPosition| {
        let transfer = [vec![2], numbers(&[from.term, from.leader]), vec![1]].concat();
        let log = numbers(&[last.term, last.leader, last.index]);
        let request = [vec![2], numbers(&[from.term + 1, 3]), vec![0, 1], log, transfer].concat();
        auth::call(3, voter.addr, &request).await[18] == 1
    };
    for voter in &nodes[..2] {
        assert!(!is_granted(voter, earlier).await, "node {}", voter.id);
    }
    assert!(is_granted(&nodes[1], last).await);
    shut_down(&nodes).await;
}

/// A leader that has begun a transfer accepts no more proposals. So it must not choose a voter that is down, and the
/// cluster must get a leader if the voter dies during the transfer, even if the old leader may not campaign.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leadership_transfer_to_a_dead_voter() {
    for may_campaign in [true, false] {
        let tmp = tempfile::tempdir().unwrap();
        let mut nodes = cluster(tmp.path()).await;
        let l = leader(&nodes).await;
        nodes.swap(0, l);
        let gone = nodes.pop().unwrap();
        assert!(matches!(nodes[0].raft.hand_over(9).await, Err(RaftError::Refused(_))));
        assert!(matches!(gone.raft.hand_over(nodes[0].id).await, Err(RaftError::NotLeader { .. })));
        gone.raft.shutdown().await;
        let before = write(&nodes).await;
        let from = &nodes[leader(&nodes).await];
        from.raft.set_participation(member(may_campaign));
        // Unlike `hand_over`, this begins a transfer whether or not the voter responds.
        let transferred = from.raft.transfer_leader(gone.id).await;
        assert!(matches!(transferred, Ok(()) | Err(RaftError::TimedOut(_))), "{transferred:?}");
        let after = write(&nodes).await;
        assert!(after.term > before.term && (may_campaign || after.leader != from.id), "{before}, {after}");
        from.raft.set_participation(member(true));

        // Once the voter is known to be unresponsive, the transfer is refused.
        let l = leader(&nodes).await;
        let (raft, other) = (&nodes[l].raft, nodes[1 - l].id);
        assert!(matches!(raft.hand_over(gone.id).await, Err(RaftError::Refused(_))));
        assert_eq!(write(&nodes).await.term, after.term);
        until("the other one responds", || raft.is_responsive(other)).await;
        raft.hand_over(other).await.unwrap();
        write(&nodes).await;
        shut_down(&nodes).await;
    }
}

/// A follower gets no acknowledgements, like a leader that has just been elected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connected_members_are_presumed_up() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = without_timeouts(tmp.path(), &[10; 3]).await;
    let follower = &nodes[1].raft;
    until("the follower is connected", || follower.is_presumed_up(1) && follower.is_presumed_up(3)).await;
    assert!(!follower.is_responsive(3));
    shut_down(&nodes).await;
}

/// A new leader waits for each member that it presumes up. So those of a lost zone, here nodes 1 and 2, must not be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn after_a_silent_leader_only_members_that_respond_are_presumed_up() {
    let tmp = tempfile::tempdir().unwrap();
    let zone = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut nodes = Vec::new();
    for id in 1..=5 {
        let mut config = config(id, &tmp.path().join(id.to_string()), any_port());
        config.adapts = false;
        let start = start_with(config, Arc::default());
        let node = if id <= 2 { zone.spawn(start).await.unwrap() } else { start.await }.unwrap();
        node.raft.set_participation(member(id == 1));
        nodes.push(node);
    }
    nodes[0].raft.initialize(nodes.iter().map(|n| (n.id, n.peer())).collect()).await.unwrap();
    assert_eq!(write(&nodes).await.leader, 1);
    let (successor, follower) = (&nodes[2].raft, &nodes[3].raft);
    until("the members are connected", || successor.round_trips().len() == 4).await;

    let (thaw, frozen) = std::sync::mpsc::channel::<()>();
    zone.spawn(async move { frozen.recv() });
    successor.set_participation(member(true));
    until("the successor leads", || successor.leader() == Ok(3) && follower.leader() == Ok(3)).await;
    assert!(!successor.is_presumed_up(1) && !successor.is_presumed_up(2));

    // Node 5 has sent this follower no acknowledgement, so only a response counts.
    until("a connection is no longer enough", || !follower.is_presumed_up(5)).await;
    let responds = async {
        while !follower.is_presumed_up(5) {
            follower.request(5, Bytes::new(), TEST_TIMEOUT).await.unwrap();
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, responds).await.unwrap();

    drop(thaw);
    until("the zone is back", || successor.is_presumed_up(1) && successor.is_presumed_up(2)).await;
    nodes[4].raft.shutdown().await;
    until("the stopped member is presumed down", || !successor.is_presumed_up(5)).await;
    shut_down(&nodes[..4]).await;
    zone.shutdown_background();
}

/// The messages that confirm reads must not keep the followers from electing a successor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_delay_the_election_after_a_failed_transfer() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = cluster(tmp.path()).await;
    let l = leader(&nodes).await;
    nodes.swap(0, l);
    let gone = nodes.pop().unwrap();
    gone.raft.shutdown().await;
    let before = write(&nodes).await;
    let from = &nodes[leader(&nodes).await].raft;
    from.set_participation(member(false));
    let read = async {
        loop {
            let _ = from.read_barrier(TEST_TIMEOUT).await;
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    let transfer_and_write = async {
        let _ = from.transfer_leader(gone.id).await;
        write(&nodes).await
    };
    tokio::select! {
        after = transfer_and_write => assert!(after.term > before.term),
        () = read => {}
    }
    shut_down(&nodes).await;
}

/// openraft renews the lease at startup, and grants no pre-vote during it, not even to the former leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_follower_ends_the_lease_of_its_restarted_leader() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = without_timeouts(tmp.path(), &[10; 2]).await;
    let before = write(&nodes).await;
    assert_eq!(before.leader, 1);
    // The follower stops first, so that the leader's transfer fails.
    nodes[1].raft.shutdown().await;
    nodes[0].raft.shutdown().await;
    for node in nodes.iter_mut().rev() {
        *node = node.restart().await;
    }
    assert!(write(&nodes).await.term > before.term);
    shut_down(&nodes).await;
}

/// A sole voter that has followed another leader gets that leader's lease at startup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_sole_voter_does_not_wait_for_a_lease() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = without_timeouts(tmp.path(), &[10; 2]).await;
    nodes[1].raft.set_participation(member(false));
    tokio::select! {
        // The sole voter refuses the leader's messages, so the change may not end.
        _ = async { (nodes[0].raft.demote(1).await, std::future::pending::<()>().await) } => {}
        () = until("a sole voter", || nodes[1].raft.status().voters.len() == 1) => {}
    }
    until("its log is synced", || {
        Some(*nodes[1].raft.flushed().borrow()) == nodes[1].raft.status().last_log_index
    })
    .await;
    assert_eq!(nodes[1].raft.status().leader, Some(1));
    nodes[1].raft.shutdown().await;
    nodes[0].raft.shutdown().await;
    let sole = [nodes[1].restart().await];
    assert_eq!(write(&sole).await.leader, 2);
    shut_down(&sole).await;
}

/// The timeouts outlast the test, so the voters must have learned of the resignation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_resigns_is_replaced_at_once() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = without_timeouts(tmp.path(), &[10; 3]).await;
    let before = write(&nodes).await;
    let old = &nodes[leader(&nodes).await].raft;
    assert!(matches!(old.resign(before.term + 1).await, Err(RaftError::NotLeader { .. })));
    old.resign(before.term).await.unwrap();
    let after = write(&nodes).await;
    assert!(after.term > before.term && after.leader != before.leader, "{before}, {after}");
    shut_down(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_leader_that_has_resigned_returns_if_no_other_voter_campaigns() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = cluster(tmp.path()).await;
    let before = write(&nodes).await;
    nodes.iter().for_each(|node| node.raft.set_participation(member(node.id == before.leader)));
    let (old, began) = (&nodes[before.leader as usize - 1].raft, std::time::Instant::now());
    old.resign(before.term).await.unwrap();
    let after = write(&nodes).await;
    assert!(after.term > before.term && began.elapsed() >= std::time::Duration::from_secs(5));
    shut_down(&nodes).await;
}
