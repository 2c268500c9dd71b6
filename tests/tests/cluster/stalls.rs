//! Nodes whose disk or standard error hangs, or whose file descriptors run out.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use nix::sys::signal::{Signal, kill};
use quire_tests::admin::quire;
use quire_tests::chaos::disk::{self, Disk};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Program};
use quire_tests::http::{get, post};
use quire_tests::programs;
use quire_tests::standby::Standby;
use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

const INSERT: &str = r#"["INSERT INTO t VALUES (2)"]"#;

/// Starts nodes with a table and node 1 as leader. Also returns the fault controls of the disks of `nodes`.
fn start<const N: usize>(count: u64, nodes: [u64; N]) -> (TestCluster, [Disk; N]) {
    start_with(count, nodes, &[])
}

fn start_with<const N: usize>(count: u64, nodes: [u64; N], flags: &[&str]) -> (TestCluster, [Disk; N]) {
    let mut test = TestCluster::prepare(count, &[&["--commit-timeout-ms 10000"], flags].concat());
    let library = disk::build(test.dir.path()).unwrap();
    let disks = nodes.map(|node| {
        let disk = Disk::create(test.dir.path().join(format!("control-{node}"))).unwrap();
        test.node_mut(node).env = disk.environment(&library, &test.node(node).dir);
        disk
    });
    test.cluster.start().unwrap();
    test.make_leader(1);
    write(&test, "main", 1);
    test.wait_applied("main");
    (test, disks)
}

fn run_app(test: &TestCluster, node: u64) -> Standby {
    let app = ["sh", "-c", "echo began >&2; exec sleep 600"];
    Standby::with_flags(&programs().quire, test.node(node), &["--single=shop", "--restart"], &app)
}

fn starts(command: &Standby) -> usize {
    command.stderr_text().matches("began").count()
}

/// Waits until the node reports a stall of at least this many seconds.
fn wait_stalled(test: &TestCluster, node: u64, seconds: u64) {
    let stalled_seconds = || {
        let ready = get(&test.node(node).http, "/readyz?noleader").body;
        ready.split_once("has not finished in ")?.1.split(' ').next()?.parse::<u64>().ok()
    };
    test.wait("the stall", || stalled_seconds() >= Some(seconds));
}

fn wait_reported(test: &TestCluster, node: u64) {
    let http = &test.node(node).http;
    test.wait("the node to report its disk", || {
        get(http, "/readyz?noleader").body.contains("[-]disk is stalled")
    });
    assert!(get(http, "/metrics").body.contains("\nquire_disk_stalled 1\n"));
    let status = quire(&["status", "--http-addr", &test.node(3).http]);
    let output = String::from_utf8_lossy(&status.stdout);
    assert!(
        !status.status.success() && output.contains(&format!("node {node}: the disk is stalled")),
        "{output}"
    );
}

fn wait_recovered(test: &TestCluster, node: u64, disk: &Disk) {
    disk.heal().unwrap();
    test.wait("the node to be ready", || get(&test.node(node).http, "/readyz?sync").status == 200);
    test.assert_identical("main", &["SELECT * FROM t"]);
}

#[test]
fn a_leader_with_a_frozen_file_system_hands_over() {
    let (test, [disk]) = start(3, [1]);
    disk.hang(true).unwrap();
    let write = || post(&test.node(2).http, "/db/execute?timeout=2s", INSERT).is_done();
    test.wait("a write through a healthy node", write);
    wait_reported(&test, 1);
    wait_recovered(&test, 1, &disk);
}

/// Its apps would take the lease and hold it until their commits time out.
#[test]
fn a_follower_with_hanging_syncs_admits_no_writers() {
    if !Program::Cli.is_available() {
        return;
    }
    let (test, [disk]) = start(3, [2]);
    let mut app = Host::open(Program::Cli, &test.node(2).database("main"));
    app.sql("PRAGMA busy_timeout = 0").unwrap();
    disk.hang(false).unwrap();
    write(&test, "main", 2);
    wait_reported(&test, 2);
    assert!(app.sql("BEGIN IMMEDIATE").unwrap_err().contains("locked"));
    assert!(app.log().contains("the disk of node 2 is stalled"), "{}", app.log());
    app.close();
    wait_recovered(&test, 2, &disk);
}

/// The app can't write there, so the follower must give up its claim.
#[test]
fn an_app_leaves_a_stalled_follower_once_it_has_a_standby() {
    let (test, [disk]) = start(3, [2]);
    let first = run_app(&test, 2);
    test.wait("the app", || starts(&first) == 1);
    let app = first.app();
    disk.hang(true).unwrap();
    write(&test, "main", 2);
    // Without a standby, the app can at least read.
    wait_stalled(&test, 2, 12);
    assert_eq!(first.app(), app, "{}", first.stderr_text());

    let (began, second) = (Instant::now(), run_app(&test, 3));
    test.wait("the failover", || starts(&second) == 1);
    // The handover is delayed, so that the app survives if all disks recover and its node is among the last to notice.
    assert!(began.elapsed() >= Duration::from_secs(3));
    test.wait("the cause", || first.stderr_text().contains("its node's disk is stalled"));
    wait_recovered(&test, 2, &disk);
    drop(second);
    test.wait("the app to return", || starts(&first) == 2);
}

/// The stall must not end each time that a slow sync completes.
#[test]
fn an_app_leaves_a_follower_whose_every_sync_stalls() {
    let (test, [disk]) = start(3, [2]);
    let active = run_app(&test, 2);
    test.wait("the app", || starts(&active) == 1);
    let standby = run_app(&test, 3);
    test.wait("the standby", || standby.stderr_text().contains("standing by"));
    disk.set_latency(Duration::from_secs(7), Duration::ZERO).unwrap();
    test.wait("the failover", || {
        write(&test, "main", 2);
        starts(&standby) == 1
    });
    assert!(!test.node(2).log().contains("the disk works again"));
    wait_recovered(&test, 2, &disk);
}

/// A frozen standby can't take the claim, so giving it up would only restart the app on the same node.
#[test]
fn an_app_stays_on_a_stalled_node_if_its_standby_is_frozen() {
    let (test, [disk]) = start(3, [2]);
    let active = run_app(&test, 2);
    test.wait("the app", || starts(&active) == 1);
    let (app, standby) = (active.app(), run_app(&test, 3));
    test.wait("the standby", || standby.stderr_text().contains("standing by"));
    kill(standby.pid(), Signal::SIGSTOP).unwrap();
    let status = || String::from_utf8(quire(&["status", "--http-addr", &test.node(1).http]).stdout).unwrap();
    test.wait("the frozen standby", || status().contains("its `quire run` doesn't respond"));
    disk.hang(false).unwrap();
    write(&test, "main", 2);
    wait_stalled(&test, 2, 12);
    kill(standby.pid(), Signal::SIGCONT).unwrap();
    assert_eq!(active.app(), app, "{}", active.stderr_text());
    test.wait("the failover", || starts(&standby) == 1);
    wait_recovered(&test, 2, &disk);
}

/// The leader must not resign: no other voter can save a vote, and without a leader the app loses its claim.
#[test]
fn an_app_stays_while_all_disks_are_stalled() {
    // With this timeout, a leader resigns after 9 s.
    let (test, disks) = start_with(3, [1, 2, 3], &["--election-timeout-ms 2000"]);
    let active = run_app(&test, 1);
    test.wait("the app", || starts(&active) == 1);
    let (app, standby) = (active.app(), run_app(&test, 3));
    // One node comes first, so that the outcome doesn't depend on who notices first.
    disks[1].hang(false).unwrap();
    write(&test, "main", 2);
    wait_stalled(&test, 2, 0);
    disks.iter().for_each(|disk| disk.hang(false).unwrap());
    assert!(!post(&test.node(1).http, "/db/execute?timeout=1s", INSERT).is_done());
    wait_stalled(&test, 1, 20);
    assert!(!test.node(1).log().contains("has given up its leadership"));
    assert_eq!(active.app(), app, "{}", active.stderr_text());

    disks.iter().for_each(|disk| disk.heal().unwrap());
    wait_recovered(&test, 1, &disks[0]);
    assert_eq!((starts(&active), starts(&standby)), (1, 0), "{}", active.stderr_text());
}

/// One node is healthy, but no other voter can save a vote for it. The app keeps its claim only while there is a leader.
#[test]
fn a_stalled_leader_stays_if_no_successor_could_be_elected() {
    let (test, disks) = start(3, [1, 2]);
    let active = run_app(&test, 3);
    test.wait("the app", || starts(&active) == 1);
    let app = active.app();
    disks[1].hang(false).unwrap();
    write(&test, "main", 2);
    wait_stalled(&test, 2, 0);
    disks[0].hang(false).unwrap();
    assert!(!post(&test.node(1).http, "/db/execute?timeout=1s", INSERT).is_done());
    wait_stalled(&test, 1, 12);
    assert_eq!(active.app(), app, "{}", active.stderr_text());
    assert!(test.node(1).log().contains("too few other voters could vote for a successor"));

    disks[1].heal().unwrap();
    test.wait("a write", || post(&test.node(3).http, "/db/execute?timeout=2s", INSERT).is_done());
    wait_recovered(&test, 1, &disks[0]);
}

#[test]
fn a_lone_node_reports_its_stalled_disk() {
    let (test, [disk]) = start(1, [1]);
    disk.hang(true).unwrap();
    let write = || post(&test.node(1).http, "/db/execute?timeout=1s", INSERT).body;
    let name = test.node(1).store()["node_name"].take();
    let cause = format!("the disk of node {} is stalled: a write to", name.as_str().unwrap());
    test.wait("an error with the cause", || write().contains(&cause));
    wait_recovered(&test, 1, &disk);
}

/// The node needs a descriptor to open the next segment of its log.
#[test]
fn an_app_that_leaks_connections_leaves_descriptors_for_the_node() {
    let test = TestCluster::start(1, &["--log-segment-mib 1"]);
    let node = test.node(1);
    write(&test, "main", 1);
    let pid = format!("--pid={}", node.pid().unwrap());
    assert!(Command::new("prlimit").args([&pid, "--nofile=256"]).status().unwrap().success());
    let mut leaked: Vec<_> =
        (0..300).map(|_| UnixStream::connect(node.dir.join("db/quire.sock")).unwrap()).collect();
    assert_eq!(leaked[299].read(&mut [0]).unwrap(), 0, "the last one is closed");
    for _ in 0..5 {
        let response = post(&node.http, "/db/execute", r#"["INSERT INTO t VALUES (randomblob(900000))"]"#);
        assert!(response.is_done(), "{response:?}");
    }
    assert_eq!(get(&node.http, "/readyz").status, 200);
}

/// An app on a slow disk pauses at each checkpoint. The status advises moving the app first, and then the leadership.
#[test]
fn a_slow_leader_is_named_and_the_advice_takes_its_writers_away() {
    let (test, [disk]) = start(3, [1]);
    let active = run_app(&test, 1);
    test.wait("the app", || starts(&active) == 1);
    let standby = run_app(&test, 2);
    disk.set_latency(Duration::from_millis(600), Duration::ZERO).unwrap();
    let http = &test.node(3).http;
    let status = || {
        post(http, "/db/execute", INSERT);
        String::from_utf8(quire(&["status", "--http-addr", http]).stdout).unwrap()
    };
    for start in ["app move shop", "config set leader"] {
        let mut advice = None;
        test.wait(start, || {
            let text = status();
            let hint = text.lines().find(|line| line.starts_with("- node 1: it leads, and its disk takes"));
            advice = hint.and_then(|hint| hint.split('`').nth(1)?.strip_prefix("quire ")).map(str::to_owned);
            text.starts_with("all 3 nodes are healthy")
                && advice.as_ref().is_some_and(|it| it.starts_with(start))
        });
        let advice = advice.unwrap();
        let output = quire(&Vec::from_iter(advice.split(' ').chain(["--http-addr", http])));
        assert!(output.status.success(), "{advice}: {output:?}");
    }
    test.wait("another leader", || status().contains("- node 1: its disk takes"));
    assert_eq!((starts(&active), starts(&standby)), (1, 1));
    disk.heal().unwrap();
    test.wait("the end of the hint", || !status().contains("its disk takes"));
}
