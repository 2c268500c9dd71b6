//! The archive is complete when the nodes stop, and every node reports when it isn't.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use quire_tests::admin::{quire, quire_json};
use quire_tests::archive::location;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::stock;
use quire_tests::http::{get, ok, post};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// Nodes that share an archive in a directory.
struct Archived {
    test: TestCluster,
    dir: tempfile::TempDir,
}

impl Archived {
    fn start(nodes: u64, flags: &[&str]) -> Archived {
        let dir = tempfile::Builder::new().prefix("quire-archive-").tempdir().unwrap();
        let url = location(format!("file://{}/archive", dir.path().display()));
        let test = TestCluster::start(nodes, &[&["--archive", &url], flags].concat());
        Archived { test, dir }
    }

    fn folder(&self) -> PathBuf {
        self.dir.path().join("archive")
    }

    /// Writes rows, and returns the last entry.
    fn write(&self, rows: u64) -> u64 {
        let address = &self.test.node(self.test.leader()).http;
        ok(address, "/db/execute", &json!(["CREATE TABLE IF NOT EXISTS t(n)"]).to_string());
        let insert = json!(["INSERT INTO t VALUES (1)"]).to_string();
        let all: Vec<_> = (0..rows).map(|_| post(address, "/db/execute?raft_index", &insert)).collect();
        let last = all.last().unwrap();
        assert!(last.is_done(), "{last:?}");
        last.json()["raft_index"].as_u64().unwrap()
    }

    /// The row count of the latest archived state.
    fn restored(&self) -> u64 {
        let (url, out) =
            (location(format!("file://{}", self.folder().display())), self.dir.path().join("out.db"));
        quire_json(&["restore", "--archive", &url, "--force", out.to_str().unwrap()]);
        stock(&out, "SELECT count(*) FROM t").unwrap().parse().unwrap()
    }

    fn status(&self, node: u64) -> Value {
        self.test.node(node).store()["archive"].take()
    }

    /// Makes the archive unavailable by replacing its directory with a file. Returns the directory's new path.
    fn block(&self) -> PathBuf {
        let away = self.folder().with_extension("away");
        std::fs::rename(self.folder(), &away).unwrap();
        std::fs::write(self.folder(), "").unwrap();
        away
    }

    fn unblock(&self, away: &Path) {
        std::fs::remove_file(self.folder()).unwrap();
        std::fs::rename(away, self.folder()).unwrap();
    }
}

/// This holds even after a short run.
#[test]
fn the_last_node_to_stop_leaves_nothing_unarchived() {
    let mut alone = Archived::start(1, &[]);
    alone.write(100);
    alone.test.stop(1);
    assert_eq!(alone.restored(), 100);

    let mut archived = Archived::start(3, &[]);
    let mut rows = 100;
    archived.write(rows);
    // One at a time, starting with the leader. The last node has no quorum.
    let (leader, followers) = archived.test.roles();
    for node in [leader, followers[0], followers[1]] {
        archived.test.stop(node);
    }
    assert_eq!(archived.restored(), rows);

    // All at once, as at a machine's shutdown.
    (1..=3).for_each(|node| archived.test.start_node(node));
    rows += 100;
    archived.write(100);
    (1..=3).for_each(|node| archived.test.node(node).signal(Signal::SIGTERM).unwrap());
    (1..=3).for_each(|node| assert!(archived.test.wait_exit(node).success()));
    assert_eq!(archived.restored(), rows);

    // A follower that never led is the last one, after the leader was killed.
    (1..=3).for_each(|node| archived.test.start_node(node));
    let (leader, followers) = archived.test.roles();
    archived.test.stop(followers[0]);
    let away = archived.block();
    let last = archived.write_alone(leader, followers[1]);
    archived.test.kill(leader);
    archived.unblock(&away);
    archived.test.stop(followers[1]);
    assert_eq!(archived.restored(), rows + last);
}

impl Archived {
    /// Writes some rows, and waits until a follower knows that they are committed.
    fn write_alone(&self, leader: u64, follower: u64) -> u64 {
        let entry = self.write(50);
        assert_eq!(self.test.leader(), leader);
        let knows = || self.test.node(follower).store()["fsm_index"].as_u64() >= Some(entry);
        self.test.wait("a follower to apply the last row", knows);
        50
    }
}

/// An unavailable archive must not block shutdown. The missing transactions are uploaded after the next start.
#[test]
fn shutdown_with_an_unavailable_archive_times_out_and_logs_it() {
    let mut archived = Archived::start(1, &["--archive-stop-s", "5"]);
    archived.write(10);
    let away = archived.block();
    archived.write(10);
    archived.test.node(1).signal(Signal::SIGTERM).unwrap();
    let signaled = std::time::Instant::now();
    assert!(archived.test.wait_exit(1).success());
    assert!(signaled.elapsed().as_secs() < 60, "the limit is 5 s");
    let log = archived.test.node(1).log();
    assert!(log.contains("the archive lacks the last transactions"), "{log}");
    archived.unblock(&away);
    archived.test.start_node(1);
    let node = archived.test.node(1);
    // A node that is stopped before it is ready would postpone the upload again.
    archived
        .test
        .wait("the node to be ready", || node.is_responding() && get(&node.http, "/readyz").status == 200);
    archived.test.stop(1);
    assert_eq!(archived.restored(), 20, "{}", archived.test.node(1).log());
}

/// The metric and the exit code of `quire status` show the failure without interruption, on followers too.
#[test]
fn every_node_reports_an_archive_failure_until_it_catches_up() {
    let archived = Archived::start(3, &[]);
    let test = &archived.test;
    let address = |node: u64| test.node(node).http.clone();
    let fails = |node: u64| get(&address(node), "/metrics").body.contains("\nquire_archive_failing 1\n");
    let code = |node: u64| quire(&["status", "--http-addr", &address(node)]).status.code();
    archived.write(5);
    test.wait("the archive to be up to date", || (1..=3).all(|node| code(node) == Some(0)));
    let away = archived.block();
    archived.write(5);
    test.wait("all nodes to report the failure", || (1..=3).all(fails));
    test.wait("all to report a delay of four seconds", || {
        for node in 1..=3 {
            assert!(fails(node), "node {node} reports a healthy archive: {}", archived.status(node));
        }
        (1..=3).all(|node| archived.status(node)["delay_ms"].as_u64() > Some(4000))
    });
    for node in 1..=3 {
        let ready = get(&address(node), "/readyz");
        assert!(ready.status == 200 && ready.body.contains("[!]archive "), "{ready:?}");
        assert_eq!(code(node), Some(3), "{}", archived.status(node));
    }
    let status = quire(&["status", "--http-addr", &address(1)]);
    let output = String::from_utf8(status.stdout).unwrap();
    assert!(output.contains("the archive fails on node "), "{output}");
    // The next leader continues to report the failure.
    let (_, followers) = test.roles();
    test.make_leader(followers[0]);
    let last = archived.write(1);
    assert!((1..=3).all(fails));
    archived.unblock(&away);
    test.wait("all nodes to report a healthy archive", || !(1..=3).any(fails));
    assert!(archived.status(followers[0])["index"].as_u64() >= Some(last));
    assert!((1..=3).all(|node| code(node) == Some(0)));
    assert_eq!(archived.restored(), 11);
}

/// The alarm must not depend on a read of the record, which may never return.
#[test]
fn an_archive_that_hangs_is_reported() {
    let archived = Archived::start(1, &[]);
    let (test, last) = (&archived.test, archived.write(1));
    let ready = || get(&test.node(1).http, "/readyz").body;
    test.wait("the archive to be verified", || {
        archived.status(1)["recorded"].as_u64() >= Some(last) && ready().contains("[+]archive ok")
    });
    // Opening a pipe blocks, as on a file system that hangs.
    let (pipe, record) = (archived.dir.path().join("pipe"), archived.folder().join("quire.json"));
    test.wait("the alarm", || {
        // A write of the record that was under way replaces the pipe.
        if record.is_file() {
            mkfifo(&pipe, Mode::S_IRWXU).unwrap();
            std::fs::rename(&pipe, &record).unwrap();
            archived.write(1);
        }
        ready().contains("[!]archive it has lacked entry")
    });
}

/// The node must not create a new archive in the empty mount point.
#[test]
fn a_node_waits_for_an_archive_that_is_unmounted_at_startup() {
    let mut archived = Archived::start(1, &[]);
    archived.write(10);
    archived.test.stop(1);
    let (folder, away) = (archived.folder(), archived.folder().with_extension("away"));
    std::fs::rename(&folder, &away).unwrap();
    std::fs::create_dir(&folder).unwrap();
    archived.test.start_node(1);
    let has_error = || {
        let why = archived.status(1)["error"].take();
        why.as_str().is_some_and(|why| why.contains("disk is unmounted, mount it"))
    };
    archived.test.wait("an archive error", has_error);
    archived.write(5);
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 0, "a new archive has begun");
    std::fs::remove_dir(&folder).unwrap();
    std::fs::rename(&away, &folder).unwrap();
    archived.test.stop(1);
    assert_eq!(archived.restored(), 15);

    // If the archive's directory doesn't come back, a new archive is created.
    std::fs::remove_dir_all(&folder).unwrap();
    archived.test.start_node(1);
    assert!(!folder.exists());
    let is_new = || folder.join("quire.json").exists() && archived.status(1)["error"].is_null();
    archived.test.wait("a new archive", is_new);
    archived.write(1);
    archived.test.stop(1);
    assert_eq!(archived.restored(), 16);
}
