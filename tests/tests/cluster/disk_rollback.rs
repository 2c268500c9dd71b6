//! Disks that are rolled back to an older state: the node either catches up, or stops and keeps its files.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_raft::inspect;
use quire_tests::admin::{quire, quire_json};
use quire_tests::cluster::{Members as _, NO_IDLE_CHECKPOINTS, NodeState as _, TestCluster};
use quire_tests::hosts::rows;
use quire_tests::http::{ok, request};
use quire_tests::step;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const COUNTS: &str = "SELECT kind || ' ' || count(*) FROM t GROUP BY kind";

fn start(count: u64) -> TestCluster {
    // A node refuses to start if its log ends before its last checkpoint.
    let test = TestCluster::start(count, &[NO_IDLE_CHECKPOINTS]);
    ok(&test.node(test.leader()).http, "/db/execute", r#"["CREATE TABLE t(kind)"]"#);
    insert(&test, "common", 3);
    test
}

/// Commits rows one by one, and waits until the running nodes have them.
fn insert(test: &TestCluster, kind: &str, count: usize) {
    let leader = test.node(test.leader());
    for _ in 0..count {
        let response = ok(&leader.http, "/db/execute", &format!(r#"["INSERT INTO t VALUES ('{kind}')"]"#));
        assert!(!response.contains("error"), "{response}");
    }
    test.wait_applied("main");
}

/// Copies a node's directory, as a snapshot of its disk would.
fn back_up(test: &TestCluster, id: u64) {
    let node = test.node(id);
    node.signal(Signal::SIGSTOP).unwrap();
    let tasks = format!("/proc/{}/task", node.pid().unwrap());
    test.wait("all threads to stop", || {
        let mut stats =
            std::fs::read_dir(&tasks).unwrap().map(|task| std::fs::read_to_string(task?.path().join("stat")));
        stats.all(|stat| stat.is_ok_and(|stat| stat.contains(") T ")))
    });
    let copied = Command::new("cp").arg("-a").arg(&node.dir).arg(node.dir.with_extension("backup")).status();
    assert!(copied.unwrap().success());
    node.signal(Signal::SIGCONT).unwrap();
}

/// Kills a node, and replaces its directory with the backup.
fn restore(test: &mut TestCluster, id: u64) {
    test.kill(id);
    let dir = &test.node(id).dir;
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(dir.with_extension("backup"), dir).unwrap();
}

/// Overwrites a log with zeros, from the record of an entry on.
fn zero_log_tail(dir: &Path, from: u64) {
    let segment = inspect::segments(dir.join("raft")).unwrap().pop().unwrap();
    let offset = segment
        .records()
        .unwrap()
        .map(Result::unwrap)
        .find(|record| record.position.index == from)
        .unwrap()
        .offset;
    let file = std::fs::OpenOptions::new().write(true).open(&segment.path).unwrap();
    file.write_all_at(&vec![0; (segment.bytes - offset) as usize], offset).unwrap();
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(files(&path));
        } else if path.is_file() {
            all.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
    all
}

/// Whether a request to a node succeeds.
fn serves(test: &TestCluster, id: u64, path: &str) -> bool {
    request(&test.node(id).http, "GET", path, &[], b"").is_ok_and(|response| response.is_done())
}

fn assert_caught_up(test: &TestCluster, id: u64) {
    test.wait("the node to be ready", || serves(test, id, "/readyz?sync"));
    assert!(test.node(id).store()["rolled_back"].is_null());
    test.wait("its database to be served", || test.node(id).database_status("main")["fenced"].is_null());
    test.assert_identical("main", &[COUNTS]);
}

/// Waits until a node exits because it has diverged.
fn assert_stops(test: &mut TestCluster, id: u64) {
    let status = test.wait_exit(id);
    assert_eq!(status.code(), Some(1), "{}", test.cluster.logs(20));
    let why = std::fs::read_to_string(test.node(id).dir.join("raft/diverged")).unwrap();
    assert!(test.node(id).log().contains(why.trim_end()));
}

#[test]
fn a_follower_whose_log_was_rolled_back_catches_up() {
    let mut test = start(3);
    let follower = test.followers()[0];
    step("an older snapshot", || {
        back_up(&test, follower);
        insert(&test, "second", 20);
        restore(&mut test, follower);
        test.start_node(follower);
        assert_caught_up(&test, follower);
    });
    step("a zeroed log tail", || {
        insert(&test, "third", 20);
        let last = test.node(follower).raft()["last_log_index"].as_u64().unwrap();
        test.kill(follower);
        zero_log_tail(&test.node(follower).dir, last - 5);
        test.start_node(follower);
        assert_caught_up(&test, follower);
    });
    step("it completes a majority", || {
        test.kill(test.followers().into_iter().find(|id| *id != follower).unwrap());
        insert(&test, "fourth", 1);
    });
}

#[test]
fn a_node_with_commits_that_a_restored_cluster_lacks_stops_and_keeps_them() {
    let mut test = start(3);
    let (leader, followers) = test.roles();
    let (restored, newest) = ([leader, followers[0]], followers[1]);
    restored.into_iter().for_each(|id| back_up(&test, id));
    insert(&test, "lost", 20);
    test.kill(newest);
    restored.into_iter().for_each(|id| restore(&mut test, id));
    restored.into_iter().for_each(|id| test.start_node(id));
    insert(&test, "new", 5);

    let (dir, database) = (test.node(newest).dir.clone(), test.node(newest).database("main"));
    step("it stops", || {
        test.start_node(newest);
        assert_stops(&mut test, newest);
    });
    step("another start changes nothing", || {
        let before = files(&dir);
        test.start_node(newest);
        assert_stops(&mut test, newest);
        assert!(files(&dir) == before);
    });
    step("its commits are still readable", || {
        let plan = quire(&["recover", "--data-dir", &dir.display().to_string()]);
        assert!(String::from_utf8(plan.stdout).unwrap().contains("it has diverged"));
        assert_eq!(rows(&database, COUNTS), ["common 3", "lost 20"]);
    });
    step("the cluster continues without it", || {
        quire_json(&["remove", &newest.to_string(), "--http-addr", &test.node(test.leader()).http]);
        test.cluster.forget(newest).unwrap();
        insert(&test, "new", 1);
        test.assert_identical("main", &[COUNTS]);
        assert_eq!(rows(&test.node(leader).database("main"), COUNTS), ["common 3", "new 6"]);
    });
}

/// The restored voter is elected in the same term again, so the replica's log only looks longer than the leader's.
#[test]
fn a_replica_ahead_of_its_idle_leader_serves_no_fresh_reads() {
    let mut test = start(1);
    let replica = test.cluster.add().unwrap();
    test.node_mut(replica).set_flags(&["--non-voter"]);
    test.start_node(replica);
    test.wait("the replica to be ready", || serves(&test, replica, "/readyz?sync"));
    back_up(&test, 1);
    test.kill(1);
    test.start_node(1);
    insert(&test, "lost", 20);
    restore(&mut test, 1);
    test.start_node(1);
    test.wait("the voter to be ready", || serves(&test, 1, "/readyz"));

    for level in ["weak", "linearizable"] {
        assert!(
            !serves(&test, replica, &format!("/db/query?level={level}&timeout=1s&q=SELECT+*+FROM+t")),
            "{level}"
        );
    }
    assert!(!serves(&test, replica, "/readyz?timeout=1s"));
    ok(&test.node(1).http, "/db/execute", r#"["INSERT INTO t VALUES ('new')"]"#);
    assert_stops(&mut test, replica);
}
