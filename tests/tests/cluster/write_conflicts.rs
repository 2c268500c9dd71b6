//! Transactions that read before they write, as ORMs issue them, fail if another connection commits in between. After
//! such a conflict, the next transaction waits for its turn before it reads.
//!
//! How many fail depends on scheduling; `tests/measure/clashes.py` compares that with a plain file.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Program, rows};

const WORKERS: usize = 3;
const ORDERS: u32 = 60;

/// Runs orders on all hosts concurrently. Returns how many failed because the database was locked.
fn failures(hosts: Vec<Host>) -> u32 {
    std::thread::scope(|scope| {
        let workers: Vec<_> = hosts.into_iter().map(|host| scope.spawn(|| take_orders(host))).collect();
        workers.into_iter().map(|worker| worker.join().unwrap()).sum()
    })
}

fn take_orders(mut host: Host) -> u32 {
    let mut failed = 0;
    for _ in 0..ORDERS {
        let steps = ["BEGIN", "SELECT n FROM stock", "UPDATE stock SET n = n - 1", "COMMIT"];
        if let Some(why) = steps.iter().find_map(|sql| host.sql(sql).err()) {
            assert!(why.contains("database is locked"), "{why}");
            host.sql("ROLLBACK").unwrap();
            failed += 1;
        }
    }
    host.close();
    failed
}

/// Three nodes with the table, their leader, and a follower.
fn start() -> (TestCluster, u64, u64) {
    let test = TestCluster::start(3, &[]);
    let (leader, followers) = test.roles();
    open(&test, leader).sql("CREATE TABLE stock(n); INSERT INTO stock VALUES (0)").unwrap();
    test.wait_applied("app");
    (test, leader, followers[0])
}

fn open(test: &TestCluster, node: u64) -> Host {
    Host::open(Program::Python, &test.node(node).database("app"))
}

#[test]
fn after_a_conflict_a_transaction_waits_for_its_turn_before_it_reads() {
    if !Program::Python.is_available() {
        return;
    }
    let (test, leader, follower) = start();
    let mut writer = open(&test, leader);
    for node in [leader, follower] {
        // The wait for a turn and the turn itself have time limits, which a busy machine may exceed.
        test.wait("a read to wait for the open write transaction", || {
            let mut app = open(&test, node);
            app.sql("BEGIN").unwrap();
            app.sql("SELECT n FROM stock").unwrap();
            writer.sql("UPDATE stock SET n = n + 1").unwrap();
            test.wait_applied("app");
            let why = app.sql("UPDATE stock SET n = n - 1").unwrap_err();
            assert!(why.contains("database is locked"), "{why}");
            app.sql("ROLLBACK").unwrap();

            let waiting = || test.node(leader).database_status("app")["waiting"].as_u64().unwrap();
            writer.sql("BEGIN IMMEDIATE").unwrap();
            let written = writer.sql("UPDATE stock SET n = n + 1 RETURNING n").unwrap();
            test.wait("no writer to be waiting", || waiting() == 0);
            app.sql("BEGIN").unwrap();
            let read = std::thread::scope(|scope| {
                let read = scope.spawn(|| app.sql("SELECT n FROM stock").unwrap());
                test.wait("the read to queue or to end", || waiting() > 0 || read.is_finished());
                writer.sql("COMMIT").unwrap();
                read.join().unwrap()
            });
            // Without the turn, it has read the state before that commit.
            let had_turn = read == written && app.sql("UPDATE stock SET n = n - 1").is_ok();
            app.sql("COMMIT").unwrap();
            app.close();
            had_turn
        });
    }
}

#[test]
fn concurrent_transactions_that_read_first_lose_no_update() {
    if !Program::Python.is_available() {
        return;
    }
    let (test, leader, follower) = start();
    let mut taken = 0;
    for nodes in [[leader; WORKERS], [leader, follower, follower]] {
        let failed = failures(nodes.map(|node| open(&test, node)).into());
        println!("workers on {nodes:?}: {failed} of {} failed", WORKERS as u32 * ORDERS);
        taken += WORKERS as u32 * ORDERS - failed;
    }
    test.assert_identical("app", &["SELECT n FROM stock"]);
    assert_eq!(rows(&test.node(leader).database("app"), "SELECT -n FROM stock"), [taken.to_string()]);
}
