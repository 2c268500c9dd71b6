//! Apps and nodes that are stopped or killed in the middle of pipelined transactions.

use super::{APPEND, KEYS, NAME, Rig, keys, last_error, run};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::breakpoint::is_stopped;
use quire_tests::hosts::{Host, Program};
use quire_tests::retry;

/// A pipelined app in a process of its own.
pub(super) fn start_app(rig: &Rig) -> Host {
    let mut app = Host::open(Program::Python, &rig.test.node(rig.node).database(NAME));
    app.sql("BEGIN IMMEDIATE; ROLLBACK").unwrap();
    assert_eq!(app.sql("PRAGMA quire_pipeline").unwrap(), ["on"]);
    app
}

pub(super) fn signal(rig: &Rig, app: &Host, signal: Signal) {
    let pid = Pid::from_raw(app.pid() as i32);
    kill(pid, signal).unwrap();
    if signal == Signal::SIGSTOP {
        rig.test.wait("the app to stop", || is_stopped(pid));
    }
}

#[test]
fn an_app_that_is_stopped_or_killed_in_commit_blocks_no_writer() {
    if !Program::Python.is_available() {
        return;
    }
    let rig = Rig::start(&[]);
    let (mut stopped, mut killed, db) = (start_app(&rig), start_app(&rig), rig.open());
    rig.pause_quorum();
    for (app, fault) in [(&mut stopped, Signal::SIGSTOP), (&mut killed, Signal::SIGKILL)] {
        let before = rig.last_log_index();
        app.send(&format!("BEGIN IMMEDIATE; {APPEND}; COMMIT"));
        rig.test.wait("the proposal", || rig.last_log_index() > before);
        signal(&rig, app, fault);
    }
    let undecided = rig.propose(db, APPEND);
    rig.resume_quorum();
    run(&undecided.assert_committed(), APPEND).unwrap();
    run(&rig.test.open(rig.others[0], NAME), APPEND).unwrap();
    rig.assert_keys(&[1, 2, 3, 4, 5]);

    // The rest of its commit must not overwrite the later ones.
    signal(&rig, &stopped, Signal::SIGCONT);
    stopped.receive().unwrap();
    stopped.sql(APPEND).unwrap();
    rig.assert_keys(&[1, 2, 3, 4, 5, 6]);
}

#[test]
fn an_app_that_is_stopped_or_killed_loses_its_turn() {
    if !Program::Python.is_available() {
        return;
    }
    // It spills pages before its commit.
    const BEGIN: &str =
        "PRAGMA cache_size = 5; BEGIN IMMEDIATE; INSERT INTO t VALUES (99, randomblob(200000))";
    let rig = Rig::start(&["--lease-timeout-ms 1000"]);
    // With so short a timeout, a busy machine can cost any writer its turn.
    let append = |node| retry(|| Ok(run(&rig.test.open(node, NAME), APPEND)?)).unwrap();
    let mut killed = start_app(&rig);
    killed.sql(BEGIN).unwrap();
    signal(&rig, &killed, Signal::SIGKILL);
    append(rig.node);

    for next_writer in [rig.node, rig.others[0]] {
        let mut stopped = start_app(&rig);
        stopped.sql(BEGIN).unwrap();
        signal(&rig, &stopped, Signal::SIGSTOP);
        append(next_writer);
        // It holds no lock that keeps its node from applying the commit.
        rig.test.wait_applied(NAME);
        signal(&rig, &stopped, Signal::SIGCONT);
        stopped.sql("COMMIT").unwrap_err();
        assert!(!stopped.sql(KEYS).unwrap().contains(&"99".to_owned()));
    }
    rig.assert_keys(&[1, 2, 3]);
}

#[test]
fn commits_learn_their_outcome_after_their_node_restarts() {
    let mut rig = Rig::start_on_follower();
    let writers = [(); 3].map(|()| rig.open());
    rig.pause_quorum();
    let undecided = writers.map(|db| rig.propose(db, APPEND));
    // The leader has the entries, and commits them.
    rig.test.kill(rig.node);
    rig.resume_quorum();
    rig.test.start_node(rig.node);
    for db in undecided.map(super::Pending::assert_committed) {
        run(&db, APPEND).unwrap();
    }
    rig.assert_keys(&[1, 2, 3, 4, 5, 6]);
}

/// Only the old leader has the entries, so the election decides whether they commit.
#[test]
fn commits_learn_their_outcome_after_all_nodes_restart() {
    let mut rig = Rig::start(&[]);
    let writers = [(); 3].map(|()| rig.open());
    rig.pause_quorum();
    let undecided = writers.map(|db| rig.propose(db, APPEND));
    rig.restart(&[&[rig.leader], &rig.others[..]].concat());
    let ended = undecided.map(|pending| {
        let (db, result) = pending.finish();
        (last_error(&db), db, result)
    });
    rig.test.assert_identical(NAME, &[KEYS]);
    let found = keys(&ended[0].1);
    assert!([1, 2, 3].starts_with(&found), "{found:?}");
    for ((why, _, result), key) in ended.iter().zip(1..) {
        assert!(
            result.is_ok() == found.contains(&key) || why.contains("unknown"),
            "{key}: {result:?}: {why}"
        );
    }
}
