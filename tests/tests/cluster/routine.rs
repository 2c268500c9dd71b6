//! Routine operations log none of the messages that the manual says to alert on.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::rows;
use quire_tests::{package_file, programs};
use std::process::Command;

/// The messages in the first column of the manual's table, and in the paragraph after it.
fn alerts() -> Vec<String> {
    let manual = std::fs::read_to_string(package_file("../docs/reference/cluster.md")).unwrap();
    let section = manual.split_once("| message contains |").unwrap().1.split_once("\n## ").unwrap().0;
    let cells = section
        .lines()
        .skip(1)
        .map(|line| line.strip_prefix('|').map_or(line, |row| row.split('|').next().unwrap()));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

fn quire(test: &TestCluster, line: &str) {
    let mut command = Command::new(&programs().quire);
    command.args(line.split(' ')).env("QUIRE_HTTP_ADDR", &test.node(1).http).current_dir(test.dir.path());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}\n{}", test.cluster.logs(20));
}

#[test]
fn routine_operations_raise_no_alert() {
    let archive = tempfile::tempdir().unwrap();
    let mut test = TestCluster::start(3, &[&format!("--archive {} --changes *", archive.path().display())]);
    write(&test, "main", 1);
    let app = test.open(2, "main");
    app.execute_batch("CREATE TABLE r(n); INSERT INTO r VALUES (1), (2); DELETE FROM r; VACUUM").unwrap();
    std::fs::write(test.dir.path().join("rows.csv"), "a,b\n1,2\n").unwrap();
    for line in [
        "backup night.db",
        "backup --all all --format sql --compress",
        "undo --kind delete",
        "db import rows.csv",
        "restore night.db --force",
        "db fork staging",
        "db revert --at now",
        "db drop staging --force",
        "config set pipeline on",
        "verify --files --scrub",
        "status",
    ] {
        quire(&test, line);
    }

    // A rolling restart. An app stays attached to node 2, and stock SQLite reads the files of the stopped nodes.
    for node in [3, 2, 1] {
        write(&test, "main", 10 + node);
        test.wait_applied("main");
        test.stop(node);
        let stock = rusqlite::Connection::open(test.node(node).database("main")).unwrap();
        assert_eq!(stock.query_row("SELECT count(*) FROM r", [], |row| row.get(0)), Ok(0));
        drop(stock);
        test.start_node(node);
        test.wait("the node to be ready", || {
            quire_tests::http::request(&test.node(node).http, "GET", "/readyz?sync", &[], b"")
                .is_ok_and(|it| it.status == 200)
        });
    }
    app.execute_batch("INSERT INTO r VALUES (3)").unwrap();
    test.make_leader(1);

    // One node replaces another.
    let new = test.cluster.add().unwrap();
    test.start_node(new);
    test.wait_voters(&[1, 2, 3, new]);
    test.wait_applied("main");
    assert_eq!(rows(&test.node(new).database("main"), "SELECT n FROM r"), ["3"]);
    test.stop(3);
    quire(&test, "remove 3");
    quire(&test, "rotate-key");
    write(&test, "main", 20);
    drop(app);
    for node in [new, 2, 1] {
        test.stop(node);
    }

    let alerts = alerts();
    assert!(["fenced:", "raft has stopped"].iter().all(|known| alerts.iter().any(|alert| alert == known)));
    for node in &test.cluster.nodes {
        let log = node.log();
        let is_alert =
            |line: &&str| alerts.iter().any(|alert| alert.split('…').all(|part| line.contains(part)));
        let raised: Vec<_> = log.lines().filter(is_alert).collect();
        assert!(log.contains("stopping") && raised.is_empty(), "node {}: {raised:#?}", node.id);
    }
}

/// openraft warns ten times a second for each member that is down.
#[test]
fn a_higher_log_level_enables_no_warnings_of_openraft() {
    let mut test = TestCluster::start(2, &["--log warn"]);
    test.kill(2);
    quire_tests::http::post(&test.node(1).http, "/db/execute?timeout=1s", r#"["CREATE TABLE t(n)"]"#);
    assert!(!test.node(1).log().contains("WARN openraft"), "{}", test.node(1).log());
}
