//! Transactions that read before they write, as object-relational mappers make them: they fail when somebody else commits in
//! between. On Quire, where a commit takes longer, they mustn't fail more often than on a plain file.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Load, Program, uri};

const WORKERS: usize = 3;
const ORDERS: u32 = 60;

/// Has each host take orders, all at the same time. Returns how many were given up because the database was locked.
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

#[test]
fn transactions_that_read_first_fail_no_more_often_than_on_a_plain_file() {
    if !Program::Python.is_here() {
        return;
    }
    const SCHEMA: &str = "CREATE TABLE stock(n); INSERT INTO stock VALUES (0)";
    let test = TestCluster::start(3, &[]);
    let plain = test.dir.path().join("plain.db").display().to_string();
    let open = |load, database: &str| {
        let mut host = Host::start(Program::Python, load);
        host.connect(database).unwrap();
        host.sql("PRAGMA busy_timeout = 20000").unwrap();
        host
    };
    let mut first = open(Load::Nothing, &plain);
    first.sql(&format!("PRAGMA journal_mode = WAL; {SCHEMA}")).unwrap();
    let on_plain = failures((0..WORKERS).map(|_| open(Load::Nothing, &plain)).collect());

    let leader = test.leader();
    let of = |node| test.node(node).database("app");
    open(Load::Vfs, &uri(&of(leader))).sql(SCHEMA).unwrap();
    test.wait_applied("app");
    let other = (1..=3).find(|node| *node != leader).unwrap();
    let mut taken = 0;
    for nodes in [[leader; WORKERS], [leader, other, other]] {
        let failed = failures(nodes.map(|node| open(Load::Vfs, &uri(&of(node)))).into());
        println!(
            "workers on {nodes:?}: {failed} failed, {on_plain} on a plain file, of {} each",
            WORKERS as u32 * ORDERS
        );
        // Without a turn before they read, it is half of them and more.
        assert!(failed <= on_plain / 2, "{failed} transactions failed, {on_plain} on a plain file");
        taken += WORKERS as u32 * ORDERS - failed;
    }
    test.assert_identical("app", &["SELECT n FROM stock"]);
    assert_eq!(quire_tests::hosts::rows(&of(leader), "SELECT -n FROM stock"), [taken.to_string()]);
}
