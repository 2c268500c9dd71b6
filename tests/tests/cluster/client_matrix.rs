//! Runs every client of `tests/clients` concurrently, unmodified from its registry. Each checks its features on its own
//! tables. Then all write while the leader, which is first in their host lists, is killed. Each client reads its writes
//! back, and so does stock SQLite on every node.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::stock;
use quire_tests::matrix::{MatrixHost, all_end_with, build_clients, read_until};
use std::sync::mpsc::channel;
use std::time::Instant;

/// How many numbers are written before the leader is killed, and in total.
const FIRST: u64 = 8;
const LAST: u64 = 40;
/// The features that each client checks.
const CHECKS: [&str; 6] = ["connect", "ddl", "parameters", "types", "transactions", "errors"];

/// The table with a client's numbers.
fn table(client: &str) -> &'static str {
    match client {
        "pyrqlite" => "pyrqlite_t",
        "sqlalchemy-rqlite" => "sqlalchemy_t",
        "rqdb" => "rqdb_t",
        "rqlite-js" => "js_t",
        "gorqlite" => "go_t",
        _ => "rs_t",
    }
}

#[test]
fn every_client_works_and_survives_a_failover() {
    let began = Instant::now();
    let built = build_clients();
    println!("{} clients built in {:.0?}", built.len(), began.elapsed());
    if built.is_empty() {
        return;
    }
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    let leader = test.leader();
    let mut hosts: Vec<_> = test.cluster.nodes.iter().map(|node| (node.id != leader, &node.http)).collect();
    hosts.sort();
    let (tx, lines) = channel();
    let mut clients: Vec<_> = built
        .into_iter()
        .map(|(name, mut command)| {
            command.args(hosts.iter().map(|(_, address)| address));
            MatrixHost::start(name, command, &test.dir.path().join(format!("{name}.errors")), tx.clone())
        })
        .collect();
    clients.iter_mut().for_each(|client| client.send("check"));
    let checked = read_until(&clients, &lines, "check", all_end_with("checked errors".into()));
    for (name, lines) in &checked {
        assert_eq!(lines[..], CHECKS.map(|check| format!("checked {check}")), "{name}");
    }
    println!("checked after {:.0?}", began.elapsed());

    clients.iter_mut().for_each(|client| client.send(&format!("write 1 {FIRST}")));
    read_until(&clients, &lines, "write", all_end_with(format!("wrote {FIRST}")));
    clients.iter_mut().for_each(|client| client.send(&format!("write {} {LAST}", FIRST + 1)));
    let before = read_until(&clients, &lines, "write", |found| found.values().any(|lines| lines.len() >= 5));
    test.kill(leader);
    let left: usize = before.values().map(|lines| (LAST - FIRST) as usize - lines.len()).sum();
    read_until(&clients, &lines, "write after the leader's death", |found| {
        found.values().map(Vec::len).sum::<usize>() == left
    });
    clients.iter_mut().for_each(|client| client.send("read"));
    let sum = LAST * (LAST + 1) / 2;
    read_until(&clients, &lines, "read", all_end_with(format!("read {LAST} {sum}")));

    test.start_node(leader);
    test.wait_applied("main");
    let names: Vec<_> = clients.iter().map(|client| client.name).collect();
    drop(clients);
    for node in 1..=3 {
        for name in &names {
            let query = format!("SELECT count(*), sum(n) FROM {}", table(name));
            assert_eq!(stock(&test.node(node).database("main"), &query).unwrap(), format!("{LAST}|{sum}"));
        }
    }
    test.assert_identical("main", &["SELECT * FROM sqlite_schema ORDER BY name"]);
    println!("finished in {:.0?}", began.elapsed());
}
