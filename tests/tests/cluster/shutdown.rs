//! A clean shutdown lets transactions and requests end, and its apps wait for the node's return.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_node::cli::host;
use quire_tests::cluster::{TestCluster, create};
use quire_tests::hosts::uri;
use quire_tests::http::{get, post};
use quire_tests::programs;
use rusqlite::{Connection, ErrorCode};
use serde_json::json;
use std::time::Duration;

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
        let late = test.open(node, NAME);
        late.busy_timeout(Duration::ZERO).unwrap();
        open.execute_batch(&format!("BEGIN IMMEDIATE; {sql}")).unwrap();

        begin_stop(&test, node);
        assert_eq!(late.execute(INSERT, []).unwrap_err().sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
        let why: String = late.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap();
        assert!(why.contains("the node is stopping"), "{why}");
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
