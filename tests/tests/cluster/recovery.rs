//! Nodes that are killed and restarted in an idle cluster: their databases become readable, regardless of which node
//! leads and what was purged meanwhile.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::cli::verify::verify;
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, NodeState as _, TestCluster};
use quire_tests::{http, scaled_timeout};
use rusqlite::Connection;

const NAME: &str = "store";
const QUERIES: &[&str] = &["SELECT count(*), sum(length(b)) FROM t"];
/// The log is purged after a few MiB, and checkpoints run after each MiB. A dead member's connections, for which the
/// leader retains the log, time out after four election timeouts.
const FLAGS: &str =
    "--log-segment-mib 1 --log-retain-mib 0 --checkpoint-mib 1 --heartbeat-ms 200 --election-timeout-ms 2500";

fn open(test: &TestCluster, node: u64) -> Connection {
    test.open(node, NAME)
}

/// Commits a transaction of `kib` KiB.
fn write(writer: &Connection, kib: u32) {
    writer.execute("INSERT INTO t VALUES (randomblob(1024 * ?))", [kib]).unwrap();
}

/// Writes until the running nodes have purged their logs past `last`.
fn purge_past(test: &TestCluster, writer: &Connection, last: Option<u64>) {
    for _ in 0..6 {
        write(writer, 1100);
    }
    let running = || test.cluster.nodes.iter().filter(|node| node.is_running());
    let purged = || running().all(|node| node.raft()["purged_index"].as_u64() > last);
    test.wait("the log to be purged", purged);
}

/// Waits until a node is ready and serves a local read. It must not report ready before it is readable.
fn wait_readable(test: &TestCluster, node: u64) {
    let node = test.node(node);
    test.wait("a restarted node to be readable", || {
        let path = format!("/db/query?db={NAME}&level=none&timeout=1s&q=SELECT+count(*)+FROM+t");
        // Readiness is checked first, as the database may become readable in between.
        let ready = http::request(&node.http, "GET", "/readyz", &[], b"");
        let read = http::request(&node.http, "GET", &path, &[], b"");
        let (Ok(ready), Ok(read)) = (&ready, &read) else { return false };
        assert!(read.is_done() || ready.status != 200, "ready, but can't be read: {ready:?}\n{read:?}");
        read.is_done() && ready.status == 200
    });
}

fn prepare() -> (TestCluster, Connection) {
    let test = TestCluster::start(3, &[FLAGS]);
    let writer = open(&test, test.leader());
    writer.execute_batch("CREATE TABLE t(b)").unwrap();
    write(&writer, 100);
    test.wait_applied(NAME);
    (test, writer)
}

/// The node begins a checkpoint up to an entry that its log doesn't yet mark as committed, and the leader then purges that
/// entry. The node must install the snapshot although its database isn't readable.
#[test]
fn a_node_killed_in_a_checkpoint_catches_up_by_snapshot() {
    let (mut test, writer) = prepare();
    let (leader, others) = test.roles();
    let victim = others[0];
    test.kill(victim);
    // Its first checkpoint must be that of the next write.
    test.node_mut(victim).set_flags(&[FLAGS, NO_IDLE_CHECKPOINTS]);
    test.start_with_fault(victim, Some("checkpoint.begun"));
    write(&writer, 1100);
    test.wait_killed(victim);
    let last = test.node(leader).raft()["last_log_index"].as_u64();
    purge_past(&test, &writer, last);
    drop(writer);
    test.start_with_fault(victim, None);
    wait_readable(&test, victim);

    // The node counts towards the quorum.
    test.kill(leader);
    let next = open(&test, others[1]);
    write(&next, 1);
    drop(next);
    test.start_with_fault(leader, None);
    test.assert_identical(NAME, QUERIES);
}

#[test]
fn a_verification_is_repeated_if_a_snapshot_has_skipped_its_entry() {
    let (mut test, writer) = prepare();
    let (leader, others) = test.roles();
    test.kill(others[0]);
    let last_index = |test: &TestCluster| test.node(leader).raft()["last_log_index"].as_u64();
    let has_result = |test: &TestCluster, index: u64| {
        let result = http::get(&test.node(leader).http, &format!("/verify?index={index}")).json();
        result["complete"] == true
    };
    let (before, address) = (last_index(&test).unwrap(), test.node(leader).http.clone());
    let verification = std::thread::spawn(move || verify(&address, false, false, scaled_timeout() * 2));
    test.wait("its entry", || (before..=last_index(&test).unwrap()).any(|index| has_result(&test, index)));
    purge_past(&test, &writer, last_index(&test));
    test.start_node(others[0]);
    let report = verification.join().unwrap().unwrap();
    assert!(report.identical, "{report:?}");
}

/// The node is killed while the staged file is its only record of the received state. At the restart it replays an older
/// entry, which must not make the database count as incomplete.
#[test]
fn a_node_killed_in_a_snapshot_install_is_readable_without_a_write() {
    let (mut test, writer) = prepare();
    let (leader, others) = test.roles();
    let victim = others[0];
    // The app's read snapshot keeps the next write out of the file, so the log is replayed from there.
    let app = open(&test, victim);
    app.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    write(&writer, 1);
    test.wait_applied(NAME);
    let last = test.node(leader).raft()["last_log_index"].as_u64();
    test.kill(victim);
    purge_past(&test, &writer, last);
    drop(writer);
    test.start_with_fault(victim, Some("install.published"));
    test.wait_killed(victim);
    drop(app);
    test.start_with_fault(victim, None);
    wait_readable(&test, victim);
    test.assert_identical(NAME, QUERIES);
}
