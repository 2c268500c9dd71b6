//! A clean shutdown lets transactions and requests end, and its apps wait for the node's return.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_node::cli::host;
use quire_tests::cluster::{TestCluster, create};
use quire_tests::hosts::{Host, Program, uri};
use quire_tests::http::{connect, get, post};
use quire_tests::programs;
use rusqlite::Connection;
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const NAME: &str = "main";
const INSERT: &str = "INSERT INTO t VALUES (1)";

fn start() -> TestCluster {
    let test = TestCluster::start(3, &["--leader manual"]);
    create(&test.cluster, NAME, &json!(["CREATE TABLE t(n)"])).unwrap();
    test
}

fn count(db: &Connection) -> u32 {
    db.query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap()
}

fn begin_stop(test: &TestCluster, node: u64) {
    test.node(node).signal(Signal::SIGTERM).unwrap();
    test.wait("the node to drain", || {
        get(&test.node(node).http, "/readyz?noleader").body.contains("is stopping")
    });
}

#[test]
fn open_transactions_end_and_new_ones_are_refused() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = start();
    let cases = [
        (true, "off", INSERT),
        (false, "off", INSERT),
        (true, "on", INSERT),
        (false, "off", "DELETE FROM t WHERE n = 2"),
    ];
    for (leads, pipeline, sql) in cases {
        let node = if leads { test.leader() } else { test.followers()[0] };
        let file = format!("{}&pipeline={pipeline}", uri(&test.node(node).database(NAME)));
        let open = host::open(Some(&programs().extension), &file).unwrap();
        open.busy_timeout(quire_node::cli::local::scaled_timeout()).unwrap();
        // Another process.
        let mut late = Host::open(Program::Cli, &test.node(node).database(NAME));
        late.sql("PRAGMA busy_timeout = 0").unwrap();
        open.execute_batch(&format!("BEGIN IMMEDIATE; {sql}")).unwrap();

        begin_stop(&test, node);
        assert!(late.sql(INSERT).unwrap_err().contains("locked"));
        assert!(late.log().contains("the node is stopping"), "{}", late.log());
        late.close();
        open.execute_batch("COMMIT").unwrap();
        assert!(test.wait_exit(node).success());
        test.start_node(node);
        test.wait_applied(NAME);
    }
    assert_eq!(count(&test.open(1, NAME)), 3);
}

#[test]
fn a_transaction_that_stays_open_does_not_prevent_the_shutdown() {
    let mut test = start();
    let (leader, followers) = test.roles();
    let db = test.open(leader, NAME);
    db.execute_batch(&format!("BEGIN IMMEDIATE; {INSERT}")).unwrap();
    test.stop(leader);
    assert!(test.node(leader).log().contains("has transferred its leadership: it is stopping"));
    let other = test.open(followers[0], NAME);
    other.execute(INSERT, []).unwrap();
    assert_eq!(count(&other), 1);
}

#[test]
fn an_http_request_in_flight_gets_its_response() {
    let mut test = start();
    let (leader, followers) = test.roles();
    let (holder, address) = (test.open(leader, NAME), test.node(followers[0]).http.clone());
    holder.execute_batch("BEGIN IMMEDIATE").unwrap();
    let to = address.clone();
    let request =
        std::thread::spawn(move || post(&to, "/db/execute?timeout=60s", &json!([INSERT]).to_string()));
    test.wait("the request to wait", || {
        test.node(leader).database_status(NAME)["waiting"].as_u64() > Some(0)
    });
    test.node(followers[0]).signal(Signal::SIGTERM).unwrap();
    test.wait("the port to close", || std::net::TcpStream::connect(&address).is_err());
    holder.execute_batch("ROLLBACK").unwrap();
    let response = request.join().unwrap();
    assert!(response.is_done(), "{response:?}");
    assert!(test.wait_exit(followers[0]).success());
}

/// SQLite calls no busy handler for a transaction that has read.
#[test]
fn a_transaction_that_has_read_waits_for_its_node_to_restart() {
    let mut test = start();
    let node = test.followers()[0];
    let db = test.open(node, NAME);
    db.execute_batch("BEGIN").unwrap();
    assert_eq!(count(&db), 0);
    test.stop(node);
    let writer = std::thread::spawn(move || db.execute_batch(&format!("{INSERT}; COMMIT")));
    test.start_node(node);
    writer.join().unwrap().unwrap();
}

/// The shutdown waits for the first transaction, which waits for the second one, so the second must be admitted.
#[test]
fn an_open_transaction_may_write_another_database_first() {
    let mut test = start();
    create(&test.cluster, "other", &json!(["CREATE TABLE t(n)"])).unwrap();
    let node = test.followers()[0];
    let (db, other) = (test.open(node, NAME), test.open(node, "other"));
    db.execute_batch(&format!("BEGIN IMMEDIATE; {INSERT}")).unwrap();
    begin_stop(&test, node);
    other.execute(INSERT, []).unwrap();
    db.execute_batch("COMMIT").unwrap();
    assert!(test.wait_exit(node).success());
}

/// This holds even in a transaction that is predicted to write.
#[test]
fn a_read_does_not_wait_for_a_node_that_is_down() {
    let mut test = start();
    let (mut db, rival) = (test.open(1, NAME), test.open(1, NAME));
    let begin = "BEGIN; SELECT max(n) AS predicted FROM t";
    db.execute_batch(begin).unwrap();
    rival.execute(INSERT, []).unwrap();
    db.execute(INSERT, []).unwrap_err();
    db.execute_batch("ROLLBACK").unwrap();
    test.stop(1);
    static HAS_WAITED: AtomicBool = AtomicBool::new(false);
    db.busy_handler(Some(|_| {
        HAS_WAITED.store(true, Relaxed);
        false
    }))
    .unwrap();
    db.execute_batch(begin).unwrap();
    assert!(!HAS_WAITED.load(Relaxed));
}

#[test]
fn a_streamed_response_is_completed() {
    const BYTES: usize = 24 << 20;
    let mut test = TestCluster::start(1, &[]);
    test.open(1, NAME).execute_batch(&format!("CREATE TABLE t AS SELECT zeroblob({BYTES})")).unwrap();
    let address = test.node(1).http.clone();
    let mut stream = connect(&address, quire_node::cli::local::scaled_timeout()).unwrap();
    write!(stream, "GET /db/backup HTTP/1.1\r\nHost: {address}\r\n\r\n").unwrap();
    stream.read_exact(&mut [0; 1000]).unwrap();
    test.node(1).signal(Signal::SIGTERM).unwrap();
    test.wait("the port to close", || std::net::TcpStream::connect(&address).is_err());
    assert!(test.node(1).dir.join("db").join(quire_vfs::shim::vfs::SOCKET).exists(), "the drain has ended");
    assert!(stream.read_to_end(&mut Vec::new()).unwrap() > BYTES);
    assert!(test.wait_exit(1).success());
}
