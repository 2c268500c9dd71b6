//! Runs every host of `tests/hosts` concurrently. Each writes its own database on all three nodes in turn while the
//! leader is killed. Each host then reads its writes on every node, and so does stock SQLite.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::stock;
use quire_tests::matrix::{MatrixHost, all_end_with, build_hosts, read_until};
use quire_tests::programs;
use std::sync::mpsc::channel;
use std::time::Instant;

/// How many numbers are written before the leader is killed, and in total.
const FIRST: u64 = 8;
const LAST: u64 = 40;

#[test]
fn every_host_writes_and_reads_on_every_node_across_a_failover() {
    let began = Instant::now();
    let built = build_hosts();
    println!("{} hosts built in {:.0?}", built.len(), began.elapsed());
    if built.is_empty() {
        return;
    }
    // A commit that is in flight when its node dies returns "unknown" only after this timeout.
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS, "--commit-timeout-ms", "4000"]);
    let (tx, lines) = channel();
    let mut hosts: Vec<_> = built
        .into_iter()
        .map(|(name, mut command)| {
            command.arg(&programs().extension).args((1..=3).map(|node| test.node(node).database(name)));
            command.env_remove("QUIRE_SOCKET").env_remove("QUIRE_DEFAULT_VFS").env_remove("QUIRE_FAULT");
            let errors = test.dir.path().join(format!("{name}.errors"));
            MatrixHost::start(name, command, &errors, tx.clone())
        })
        .collect();

    hosts.iter_mut().for_each(|host| host.send(&format!("write 1 {FIRST}")));
    read_until(&hosts, &lines, "write", all_end_with(format!("wrote {FIRST}")));
    let leader = test.leader();
    hosts.iter_mut().for_each(|host| host.send(&format!("write {} {LAST}", FIRST + 1)));
    let before = read_until(&hosts, &lines, "write", |found| found.values().any(|lines| lines.len() >= 5));
    test.kill(leader);
    let left: usize = before.values().map(|lines| (LAST - FIRST) as usize - lines.len()).sum();
    read_until(&hosts, &lines, "write after the leader's death", |found| {
        found.values().map(Vec::len).sum::<usize>() == left
    });

    test.start_node(leader);
    test.leader();
    test.wait("all nodes to be ready", || test.cluster.nodes.iter().all(|node| node.is_ready()));
    hosts.iter_mut().for_each(|host| host.send("read"));
    let read = read_until(&hosts, &lines, "read", all_end_with("done".into()));
    let sum = LAST * (LAST + 1) / 2;
    let expected: Vec<_> = (0..3).map(|node| format!("node {node} {LAST} {sum}")).collect();
    for (name, lines) in &read {
        assert_eq!(lines[..lines.len() - 1], expected, "{name}");
    }
    let names: Vec<_> = hosts.iter().map(|host| host.name).collect();
    drop(hosts);
    for &name in &names {
        test.wait_applied(name);
        for node in 1..=3 {
            let query = "SELECT count(*), sum(n), min(who), max(who) FROM t";
            let found = stock(&test.node(node).database(name), query).unwrap();
            assert_eq!(found, format!("{LAST}|{sum}|{name}|{name}"), "node {node}");
        }
    }
    test.assert_identical(names[0], &["SELECT * FROM t ORDER BY n"]);
    println!("finished in {:.0?}", began.elapsed());
}
