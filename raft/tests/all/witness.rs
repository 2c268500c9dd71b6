//! One of two voters continues alone, and the leader closes a membership before it changes two voters. The tests play the
//! witness, and choose the winner.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use quire_raft::*;
use tokio::task::JoinHandle;

use crate::common::*;

/// Two voters that have committed `before`. The first leads, and neither campaigns.
async fn pair(root: &Path) -> [Node; 2] {
    let nodes = [Node::start_steady(1, root).await, Node::start_steady(2, root).await];
    nodes[1].raft.set_participation(member(false));
    nodes[0].raft.initialize([(1, nodes[0].peer())].into()).await.unwrap();
    write(&nodes[0], "before").await;
    nodes[0].raft.add_learner(2, nodes[1].peer(), TEST_TIMEOUT).await.unwrap();
    nodes[0].raft.promote(2).await.unwrap();
    nodes[0].raft.set_participation(member(false));
    converge(&nodes, nodes[0].raft.log_end().await.unwrap().last.index).await;
    nodes
}

async fn write(node: &Node, command: &'static str) -> LogPosition {
    propose(std::slice::from_ref(&node.raft), command.into()).await
}

/// Returns once the command is in the leader's log.
async fn begin_write(node: &Node, command: &'static str) -> JoinHandle<Result<LogPosition, ProposeError>> {
    let (raft, (sender, appended)) = (node.raft.clone(), tokio::sync::oneshot::channel());
    let outcome = tokio::spawn(async move { raft.propose_observed(command.into(), Some(sender)).await });
    appended.await.unwrap();
    outcome
}

fn partition(nodes: &[Node]) {
    nodes.iter().for_each(|node| node.raft.set_participation(Participation::default()));
}

async fn take_over(node: &Node) {
    let term = node.raft.fence().await.unwrap();
    node.raft.append_sole_voter(term, node.raft.log_end().await.unwrap().last).await.unwrap();
    node.raft.elect().await.unwrap();
}

/// Fences both nodes, and lets only this one campaign.
async fn make_leader(nodes: &[Node; 2], at: usize) {
    nodes[1 - at].raft.fence().await.unwrap();
    let term = nodes[at].raft.fence().await.unwrap();
    nodes[at].raft.set_participation(member(true));
    until("the new leader has committed", || {
        nodes[at].raft.committed_position().is_some_and(|it| it.term > term)
    })
    .await;
    nodes[at].raft.set_participation(member(false));
}

/// Ends a partition. The loser must become a learner and then a voter, and both must apply exactly these commands.
async fn reunite(nodes: [Node; 2], winner: usize, commands: &[&'static str]) {
    nodes.iter().for_each(|node| node.raft.set_participation(Participation::OPEN));
    let (winner, loser) = (&nodes[winner], &nodes[1 - winner]);
    until("the loser is a learner that has caught up", || {
        let status = winner.raft.status();
        status.replication.get(&loser.id).copied() == status.last_log_index
            && loser.raft.status().state == ServerState::Learner
    })
    .await;
    winner.raft.promote(loser.id).await.unwrap();
    converge(&nodes, winner.raft.log_end().await.unwrap().last.index).await;
    for node in &nodes {
        assert_eq!(node.machine.commands(), Vec::from_iter(commands.iter().copied().map(Bytes::from)));
        assert_eq!(node.raft.status().voters, BTreeSet::from([1, 2]));
        assert_eq!((node.raft.divergence_reason(), node.raft.rollback_reason()), (None, None));
    }
    shut_down(&nodes).await;
}

async fn shut_down(nodes: &[Node]) {
    for node in nodes {
        node.raft.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_takes_over_and_keeps_all_members() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = pair(tmp.path()).await;
    let replica = Node::start_steady(3, tmp.path()).await;
    nodes[0].raft.add_learner(3, replica.peer(), TEST_TIMEOUT).await.unwrap();
    // The follower may not hear that this is committed.
    write(&nodes[0], "last").await;
    nodes[0].raft.shutdown().await;
    take_over(&nodes[1]).await;
    write(&nodes[1], "alone").await;
    until("the replica follows", || replica.machine.commands().len() == 3).await;
    nodes[0] = nodes[0].restart().await;
    reunite(nodes, 1, &["before", "last", "alone"]).await;
    replica.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_takes_over_and_commits_its_pending_proposals() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = pair(tmp.path()).await;
    nodes[1].raft.shutdown().await;
    let pending = [begin_write(&nodes[0], "first").await, begin_write(&nodes[0], "second").await];
    nodes[0].raft.sync_log().await.unwrap();
    assert!(!pending.iter().any(JoinHandle::is_finished));
    take_over(&nodes[0]).await;
    for outcome in pending {
        outcome.await.unwrap().unwrap();
    }
    nodes[1] = nodes[1].restart().await;
    reunite(nodes, 0, &["before", "first", "second"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_winner_restarts_after_each_step() {
    join_all((0..2).flat_map(|winner| (0..4).map(move |steps| restart_after(winner, steps)))).await;
}

async fn restart_after(winner: usize, steps: usize) {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = pair(tmp.path()).await;
    nodes[1 - winner].raft.shutdown().await;
    let raft = nodes[winner].raft.clone();
    let end = raft.log_end().await.unwrap();
    let term = if steps > 0 { raft.fence().await.unwrap() } else { end.last.term };
    if steps > 1 {
        raft.append_sole_voter(term, end.last).await.unwrap();
    }
    if steps > 2 {
        raft.elect().await.unwrap();
    }
    // This writes the vote again.
    raft.sync_log().await.unwrap();
    raft.shutdown().await;
    nodes[winner] = nodes[winner].restart().await;
    until("the vote is restored", || nodes[winner].raft.status().term >= term).await;
    if steps <= 1 {
        assert_eq!(nodes[winner].raft.log_end().await.unwrap().membership, end.membership);
        take_over(&nodes[winner]).await;
    }
    write(&nodes[winner], "alone").await;
    nodes[1 - winner] = nodes[1 - winner].restart().await;
    reunite(nodes, winner, &["before", "alone"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loser_returns_with_extra_entries() {
    join_all([false, true].map(|restarts| loser_returns(0, restarts))).await;
}

/// That deposes the winner until its election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_loser_returns_with_a_higher_term() {
    join_all([false, true].map(|restarts| loser_returns(5, restarts))).await;
}

async fn loser_returns(fences: usize, restarts: bool) {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = pair(tmp.path()).await;
    partition(&nodes);
    take_over(&nodes[1]).await;
    // Its log is longer than the winner's will be.
    let mut pending = Vec::new();
    for _ in 0..10 {
        pending.push(begin_write(&nodes[0], "lost").await);
    }
    write(&nodes[1], "alone").await;
    for _ in 0..fences {
        nodes[0].raft.fence().await.unwrap();
    }
    if restarts {
        // It then returns as a candidate.
        nodes[0].raft.elect().await.unwrap();
        nodes[0].raft.shutdown().await;
        nodes[0] = nodes[0].restart().await;
    }
    reunite(nodes, 1, &["before", "alone"]).await;
    for outcome in pending {
        outcome.await.unwrap().unwrap_err();
    }
}

/// A winner may grant its vote after it has chosen the term of its fence. Both logs then have different entries with the
/// same term and index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_takeover_replaces_the_entries_of_a_leader_in_the_same_term() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = pair(tmp.path()).await;
    partition(&nodes);
    let last = nodes[1].raft.log_end().await.unwrap().last;
    let pending = begin_write(&nodes[0], "lost").await;
    nodes[1].raft.append_sole_voter(last.term, last).await.unwrap();
    let lost = nodes[0].raft.log_end().await.unwrap().last;
    assert_eq!(nodes[1].raft.log_end().await.unwrap().last, LogPosition { leader: DUMMY_LEADER, ..lost });
    nodes[1].raft.elect().await.unwrap();
    write(&nodes[1], "alone").await;
    reunite(nodes, 1, &["before", "alone"]).await;
    pending.await.unwrap().unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_node_acknowledges_nothing_and_names_no_leader() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = pair(tmp.path()).await;
    let end = nodes[1].raft.log_end().await.unwrap();
    let term = nodes[1].raft.fence().await.unwrap();
    let raft = nodes[0].raft.clone();
    let pending = tokio::spawn(async move { raft.propose("lost".into()).await });
    nodes[0].raft.read_barrier(TEST_TIMEOUT).await.unwrap_err();
    for Node { raft, .. } in &nodes {
        until("the fence is published", || raft.watch().borrow().term == term).await;
        assert_eq!((raft.status().leader, raft.leader().ok()), (None, None));
        let refused = raft.propose("refused".into()).await;
        assert!(matches!(refused, Err(ProposeError::NotLeader { leader: None })), "{refused:?}");
    }
    assert_eq!(nodes[1].raft.log_end().await.unwrap(), end);
    take_over(&nodes[1]).await;
    reunite(nodes, 1, &["before"]).await;
    pending.await.unwrap().unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_after_the_fence_refuses_the_append() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = pair(tmp.path()).await;
    let term = nodes[1].raft.fence().await.unwrap();
    let end = nodes[1].raft.log_end().await.unwrap();
    nodes[0].raft.set_participation(member(true));
    until("the peer leads again", || nodes[0].raft.committed_position().is_some_and(|it| it.term > term))
        .await;
    let last = write(&nodes[0], "between").await;
    let refused = nodes[1].raft.append_sole_voter(term, end.last).await;
    assert!(matches!(refused, Err(RaftError::Refused(_))), "{refused:?}");
    assert_eq!(nodes[1].raft.log_end().await.unwrap(), LogEnd { last, ..end });
    partition(&nodes);
    take_over(&nodes[1]).await;
    reunite(nodes, 1, &["before", "between"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_winner_sees_that_its_membership_is_superseded() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = pair(tmp.path()).await;
    let won = nodes[1].raft.status().membership.unwrap();
    let next = nodes[0].raft.repeat_membership(won).await.unwrap();
    let stale = nodes[0].raft.repeat_membership(won).await;
    assert!(matches!(stale, Err(RaftError::MembershipChanging(_))), "{stale:?}");
    let term = nodes[1].raft.fence().await.unwrap();
    assert_eq!(nodes[1].raft.log_end().await.unwrap(), LogEnd { last: next, membership: next });
    // It gives up, and an ordinary election follows.
    nodes[1].raft.set_participation(member(true));
    let after = write(&nodes[1], "after").await;
    assert!(after.term > term);
    converge(&nodes, after.index).await;
    shut_down(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_change_from_two_voters_closes_first() {
    let tmp = tempfile::tempdir().unwrap();
    let mut nodes = Vec::from(pair(tmp.path()).await);
    nodes.push(Node::start_steady(3, tmp.path()).await);
    let raft = &nodes[0].raft;
    raft.add_learner(3, nodes[2].peer(), TEST_TIMEOUT).await.unwrap();
    for (change, voters, closes) in [
        (raft.promote(3).boxed(), 3, true),
        (raft.demote(3).boxed(), 2, false),
        (raft.demote(2).boxed(), 1, true),
        (raft.promote(2).boxed(), 2, false),
        (raft.remove(2).boxed(), 1, true),
    ] {
        let before = raft.log_end().await.unwrap().membership;
        if !closes {
            raft.repeat_membership(before).await.unwrap_err();
        }
        change.await.unwrap();
        let after = raft.log_end().await.unwrap().membership;
        until("the status has the change", || raft.status().membership == Some(after)).await;
        assert_eq!((raft.status().voters.len(), after.index - before.index), (voters, 1 + u64::from(closes)));
    }
    shut_down(&nodes).await;
}

/// Polls a change until it has appended one membership. On a runtime with one thread, it can't get further in that poll.
async fn poll_until_closed(raft: &Raft, mut change: impl Future + Unpin) -> LogPosition {
    let before = raft.log_end().await.unwrap().membership;
    loop {
        assert!((&mut change).now_or_never().is_none());
        let last = raft.log_end().await.unwrap().membership;
        if last != before {
            until("the status has the entry", || raft.status().membership == Some(last)).await;
            assert_eq!(raft.status().voters.len(), 2);
            return last;
        }
    }
}

/// Otherwise the leader would commit alone, while its peer wins the membership in between.
#[tokio::test]
async fn a_change_fails_if_another_membership_follows_its_close() {
    let tmp = tempfile::tempdir().unwrap();
    let nodes = pair(tmp.path()).await;
    let mut demotion = nodes[0].raft.demote(2).boxed();
    let closed = poll_until_closed(&nodes[0].raft, &mut demotion).await;
    converge(&nodes, closed.index).await;
    make_leader(&nodes, 1).await;
    let opened = nodes[1].raft.repeat_membership(closed).await.unwrap();
    make_leader(&nodes, 0).await;
    let refused = demotion.await;
    assert!(matches!(refused, Err(RaftError::MembershipChanging(_))), "{refused:?}");
    assert_eq!(nodes[0].raft.log_end().await.unwrap().membership, opened);
    nodes[0].raft.demote(2).await.unwrap();
    shut_down(&nodes).await;
}

/// Two versions that disagreed on them would contend for different objects.
#[test]
fn the_texts_that_name_the_objects_of_a_witness_are_stable() {
    assert_eq!(LogPosition { term: 3, leader: 1, index: 17 }.to_string(), "3.1.17");
    assert_eq!(Incarnation::decode(0xab).unwrap().to_string(), "00000000000000ab");
}
