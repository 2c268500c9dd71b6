//! Nodes that were killed and started again while nobody writes: their databases become readable, whoever leads, and
//! whatever was purged meanwhile.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http;
use rusqlite::Connection;

const NAME: &str = "store";
const QUERIES: &[&str] = &["SELECT count(*), sum(length(b)) FROM t"];
/// A few MiB make the log go, each MiB is checkpointed, and a dead member's connections, for which a leader keeps the log, end
/// after four times the election timeout.
const FLAGS: &str =
    "--log-segment-mib 1 --log-retain-mib 0 --checkpoint-mib 1 --heartbeat-ms 200 --election-timeout-ms 2500";

fn open(test: &TestCluster, node: u64) -> Connection {
    test.open(node, NAME)
}

/// A transaction of so many KiB.
fn write(writer: &Connection, kib: u32) {
    writer.execute("INSERT INTO t VALUES (randomblob(1024 * ?))", [kib]).unwrap();
}

/// Writes until the nodes that run have purged what one that doesn't has yet to get.
fn outrun(test: &TestCluster, writer: &Connection, last: Option<u64>) {
    for _ in 0..6 {
        write(writer, 1100);
    }
    let running = || test.cluster.nodes.iter().filter(|node| node.is_running());
    let purged = || running().all(|node| node.raft()["purged_index"].as_u64() > last);
    test.wait("the log to be purged", purged);
}

/// A read that asks nobody, as an app would do it, and what the node says of itself.
fn wait_readable(test: &TestCluster, node: u64) {
    let node = test.node(node);
    test.wait("a restarted node to be readable", || {
        let path = format!("/db/query?db={NAME}&level=none&timeout=1s&q=SELECT+count(*)+FROM+t");
        // Asked first, as the database may become readable in between.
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

/// Its checkpoint up to the last entry had begun, of which its log didn't say yet that it is committed. The leader had purged
/// that entry and offered its state, for which the database had to be readable: it waited for itself, and with one more node
/// down nobody could lead.
#[test]
fn a_node_killed_in_a_checkpoint_catches_up_by_snapshot() {
    let (mut test, writer) = prepare();
    let (leader, others) = test.roles();
    let away = others[0];
    test.kill(away);
    test.start_with(away, Some("checkpoint.begun"));
    write(&writer, 1100);
    test.dies(away);
    let last = test.node(leader).raft()["last_log_index"].as_u64();
    outrun(&test, &writer, last);
    drop(writer);
    test.start_with(away, None);
    wait_readable(&test, away);

    // It counts as one of a majority.
    test.kill(leader);
    let next = open(&test, others[1]);
    write(&next, 1);
    drop(next);
    test.start_with(leader, None);
    test.assert_identical(NAME, QUERIES);
}

/// It had got a state, and was killed before it had any other trace of it than that state's own file. When it was started, its
/// log brought an older entry once more, after which the database passed for one that lacks what the state has: until the
/// next write nobody could open it.
#[test]
fn a_node_killed_in_a_snapshot_install_is_readable_without_a_write() {
    let (mut test, writer) = prepare();
    let (leader, others) = test.roles();
    let away = others[0];
    // Its old snapshot keeps the next write out of the file, so that the log is read again from there.
    let app = open(&test, away);
    app.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    write(&writer, 1);
    test.wait_applied(NAME);
    let last = test.node(leader).raft()["last_log_index"].as_u64();
    test.kill(away);
    outrun(&test, &writer, last);
    drop(writer);
    test.start_with(away, Some("install.published"));
    test.dies(away);
    drop(app);
    test.start_with(away, None);
    wait_readable(&test, away);
    test.assert_identical(NAME, QUERIES);
}
