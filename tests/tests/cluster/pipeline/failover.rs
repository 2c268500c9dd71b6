//! The leader changes while transactions are open or undecided. Their apps see only a delay.

use super::{APPEND, KEYS, NAME, Pending, Rig, run};

#[test]
fn a_chain_and_the_open_turn_survive_a_leader_change() {
    let mut rig = Rig::start(&[]);
    let [first, second, reader, open, waiting] = [(); 5].map(|()| rig.open());
    rig.pause_quorum();
    let undecided = [first, second].map(|db| rig.propose(db, APPEND));
    let (reader, seen) = Pending::start(reader, &format!("BEGIN IMMEDIATE; {KEYS}")).finish();
    assert_eq!(seen.unwrap(), [1, 2]);
    let empty = Pending::start(reader, "COMMIT");
    assert_eq!(run(&open, &format!("BEGIN IMMEDIATE; {APPEND}; {KEYS}")).unwrap(), [1, 2, 3]);
    let waiting = Pending::start(waiting, &format!("BEGIN IMMEDIATE; {APPEND}; COMMIT"));
    rig.depose_leader();
    drop(undecided.map(Pending::assert_committed));
    empty.assert_committed();
    run(&open, "COMMIT").unwrap();
    waiting.assert_committed();
    rig.assert_keys(&[1, 2, 3, 4]);
}

/// The node learns that the proposals have failed before it learns of an election.
#[test]
fn a_chain_that_was_sent_to_a_dead_leader_commits_once() {
    let mut rig = Rig::start_on_follower();
    let [first, second] = [(); 2].map(|()| rig.open());
    rig.pause_quorum();
    let first = rig.propose(first, APPEND);
    run(&second, &format!("BEGIN IMMEDIATE; {APPEND}")).unwrap();
    rig.test.kill(rig.leader);
    let second = Pending::start(second, "COMMIT");
    rig.restart(&rig.others.clone());
    rig.test.start_node(rig.leader);
    drop([first, second].map(Pending::assert_committed));
    rig.assert_keys(&[1, 2]);
}

/// The new term voids the parts, so the app sends them again.
#[test]
fn a_large_transaction_survives_a_leader_change() {
    let mut rig = Rig::start(&[]);
    let db = rig.open();
    rig.pause_quorum();
    let large = rig.propose(db, "INSERT INTO t VALUES (1, randomblob(5000000))");
    rig.depose_leader();
    run(&large.assert_committed(), APPEND).unwrap();
    rig.test.wait_applied(NAME);
    assert_eq!(
        run(&rig.test.open(rig.others[0], NAME), "SELECT length(v) FROM t WHERE k = 1").unwrap(),
        [5_000_000]
    );
    rig.assert_keys(&[1, 2]);
}
