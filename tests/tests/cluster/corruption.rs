//! Many databases of which one is corrupt, several nodes that are corrupt at once, pages that rot, a node that was away
//! for long: only the corrupt database stops, only what differs is sent, and no operator is needed.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use quire_node::cli::verify::verify;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::get;
use quire_tests::{is_long, scaled_timeout, step, was_killed};
use rusqlite::Connection;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A dead member's connections end after four times the shortest election timeout, and a few MiB make the log go.
const FLAGS: &str = "--heartbeat-ms 200 --election-timeout-ms 2500 --log-segment-mib 1 --log-retain-mib 0 \
                     --checkpoint-mib 1 --scrub-rate-mib 4 --scrub-pause-s 1";
const QUERIES: &[&str] = &["SELECT count(*), sum(id), sum(length(b)) FROM t"];

#[test]
fn only_the_corrupt_database_stops() {
    let mut test = TestCluster::start(3, &[FLAGS]);
    step("one of many databases", || one_of_many(&test));
    step("several nodes", || several_nodes(&test));
    step("a scrub goes on after a restart", || scrub_goes_on(&mut test));
    step("a node that was away, and its source dies", || away(&mut test));
}

/// Opens a new database on the leader, with some rows of about 1 KiB.
fn create(test: &TestCluster, name: &str, rows: u32) -> Connection {
    let connection = test.open(test.leader(), name);
    connection.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, b BLOB)").unwrap();
    fill(&connection, rows, 900);
    connection
}

fn fill(connection: &Connection, rows: u32, bytes: u32) {
    let sql = "INSERT INTO t(b) WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < ?1)
               SELECT randomblob(?2) FROM c";
    connection.execute(sql, [rows, bytes]).unwrap();
}

fn others(test: &TestCluster) -> (u64, [u64; 2]) {
    let (leader, others) = test.roles();
    (leader, [others[0], others[1]])
}

/// Changes some bytes of a page as a disk that rots does: nothing but the page tells.
fn corrupt_page(path: &Path, page: u64) {
    let file = File::options().write(true).open(path).unwrap();
    let before = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&[0xa5; 64], (page - 1) * 4096 + 40).unwrap();
    file.set_modified(before).unwrap();
}

/// A replica's counters since its node's start.
fn repairs(test: &TestCluster, node: u64, name: &str) -> Value {
    test.node(node).database_status(name)["repairs"].take()
}

/// Checks that a replica was fenced once, for this page.
fn assert_fenced_for(test: &TestCluster, node: u64, name: &str, page: u64) {
    let repairs = repairs(test, node, name);
    let names_page =
        repairs["last_fence"].as_str().is_some_and(|why| why.starts_with(&format!("page {page} ")));
    assert!(repairs["fences"] == 1 && names_page, "{repairs}");
}

fn wait_repaired(test: &TestCluster, node: u64, name: &str) {
    let healed = || {
        let status = test.node(node).database_status(name);
        let repairs = &status["repairs"];
        repairs["fences"].as_u64() > Some(0)
            && repairs["installs"].as_u64() > Some(0)
            && status["fenced"].is_null()
    };
    test.wait(&format!("the repair of {name} on node {node}"), healed);
}

/// One page of one database is corrupt on one node: the others go on committing there and everywhere.
fn one_of_many(test: &TestCluster) {
    let count = if is_long("QUIRE_STORAGE") { 100 } else { 12 };
    let (_, [node, _]) = others(test);
    let victim = create(test, "wounded", 1000);
    drop(victim);
    let others: Vec<_> = (1..count).map(|n| create(test, &format!("sound-{n}"), 3)).collect();
    test.assert_identical("wounded", QUERIES);
    let pages = test.node(node).database_status("wounded")["pages"].as_u64().unwrap();
    assert!(pages > 200, "{pages}");

    let (ended, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let (stop_flag, counter) = (&ended, &rounds);
        let writer = scope.spawn(move || {
            while !stop_flag.load(Ordering::Relaxed) {
                for connection in &others {
                    connection.execute("INSERT INTO t(b) VALUES (randomblob(100))", []).unwrap();
                }
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        let more = |what: &str| {
            let goal = rounds.load(Ordering::Relaxed) + 2;
            let gone_on = || rounds.load(Ordering::Relaxed) >= goal || writer.is_finished();
            test.wait(what, gone_on);
            assert!(!writer.is_finished(), "a commit failed");
        };
        more("commits before");
        corrupt_page(&test.node(node).database("wounded"), 150);
        // The background scrub may be faster.
        let report = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
        println!("identical: {}", report.identical);
        wait_repaired(test, node, "wounded");
        more("commits after");
        ended.store(true, Ordering::Relaxed);
        writer.join().unwrap();
    });
    for id in 1..=3 {
        let store = test.node(id).store();
        for database in store["databases"].as_array().unwrap() {
            let is_corrupt = id == node && database["name"] == "wounded";
            assert_eq!(database["repairs"]["fences"], u64::from(is_corrupt), "node {id}: {database}");
        }
    }
    assert_fenced_for(test, node, "wounded", 150);
    assert!(get(&test.node(node).http, "/metrics").body.contains("\nquire_fences_total 1\n"));
    let sent = repairs(test, node, "wounded")["installed_pages"].as_u64().unwrap();
    println!("{} bytes of {} were sent", sent * 4096, pages * 4096);
    assert!((1..=8).contains(&sent), "{sent} pages were sent for one that differs");
    for n in 1..count {
        assert_identical_quickly(test, &format!("sound-{n}"));
    }
    test.assert_identical("wounded", QUERIES);
}

/// The same index and the same checksum everywhere; the files of all are compared by the caller.
fn assert_identical_quickly(test: &TestCluster, name: &str) {
    test.wait_applied(name);
    let all: Vec<_> = (1..=3).map(|node| test.node(node).database_status(name)["checksum"].clone()).collect();
    assert!(all[0].is_string() && all.iter().all(|checksum| *checksum == all[0]), "{name}: {all:?}");
}

/// Different pages and databases on two nodes: of some each has what the other lacks, of one only the leader has all.
fn several_nodes(test: &TestCluster) {
    let (leader, [one, other]) = others(test);
    for name in ["left", "right", "both"] {
        drop(create(test, name, 200));
        test.assert_identical(name, QUERIES);
    }
    let corruptions = [(one, "left", 20), (other, "right", 30), (one, "both", 10), (other, "both", 25)];
    for (node, name, page) in corruptions {
        corrupt_page(&test.node(node).database(name), page);
    }
    let _ = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
    for (node, name, _) in corruptions {
        wait_repaired(test, node, name);
    }
    for name in ["left", "right", "both"] {
        fill(&test.open(leader, name), 10, 900);
        test.assert_identical(name, QUERIES);
    }
    let sound = verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap();
    assert!(sound.identical, "{sound:#?}");
}

/// A node that dies in the middle of a scrub doesn't start over, and finds what has rotted by itself.
fn scrub_goes_on(test: &mut TestCluster) {
    let (_, [node, _]) = others(test);
    let cold = create(test, "cold", 1);
    for _ in 0..12 {
        fill(&cold, 10, 100_000);
    }
    drop(cold);
    test.assert_identical("cold", QUERIES);
    let pages = test.node(node).database_status("cold")["pages"].as_u64().unwrap();
    let mut found = Value::Null;
    let is_at_it = || {
        found = test.node(node).database_status("cold");
        found["scrub_page"].as_u64() > Some(1)
    };
    test.wait("the middle of a scrub", is_at_it);
    // Of that same moment: a scrub that ended a moment later counts as one that went on.
    let ended = found["scrubbed_at"].as_u64();
    test.kill(node);
    test.start_node(node);
    let there = || {
        found = test.node(node).database_status("cold");
        found["index"].as_u64() > Some(0)
    };
    test.wait("the node to be back", there);
    let goes_on = found["scrub_page"].as_u64() > Some(1) || found["scrubbed_at"].as_u64() > ended;
    assert!(goes_on, "{found}");
    corrupt_page(&test.node(node).database("cold"), pages - 1);
    wait_repaired(test, node, "cold");
    assert_fenced_for(test, node, "cold", pages - 1);
    test.assert_identical("cold", QUERIES);
}

/// A node that missed more transactions than the log keeps gets what differs, though its source dies halfway.
fn away(test: &mut TestCluster) {
    let transactions = if is_long("QUIRE_STORAGE") { 100_000 } else { 1500 };
    // Of about 80.
    let messages = 35;
    test.stop(1);
    test.start_with(1, Some(&format!("transfer.sent:{messages}")));
    test.make_leader(1);
    let away = 3;
    let writer = create(test, "history", 20);
    for _ in 0..4 {
        fill(&writer, 10_000, 900);
    }
    test.assert_identical("history", QUERIES);
    let last = test.node(away).raft()["last_log_index"].clone();
    test.stop(away);
    let mut update = writer.prepare("UPDATE t SET b = randomblob(900) WHERE id = ?").unwrap();
    for n in 0..transactions {
        update.execute([1 + n % 20]).unwrap();
    }
    drop(update);
    // Half of it, so that there is much to send, and much that isn't.
    writer.execute("UPDATE t SET b = randomblob(900) WHERE id < 20000", []).unwrap();
    let purged = || [1, 2].iter().all(|id| test.node(*id).raft()["purged_index"].as_u64() > last.as_u64());
    test.wait("the log to be purged", purged);
    drop(writer);
    assert_eq!(test.leader(), 1, "the leader changed\n{}", test.cluster.logs(20));
    test.start_node(away);
    let status = test.wait_exit(1);
    assert!(was_killed(status), "{status}");
    // It comes from the other one, which leads now.
    let arrived = || repairs(test, away, "history")["installs"].as_u64() > Some(0);
    test.wait("the state from the other node", arrived);
    let sent = repairs(test, away, "history")["installed_pages"].as_u64().unwrap();
    test.start_with(1, None);
    let new = test.open(test.leader(), "history");
    new.execute("UPDATE t SET b = randomblob(900) WHERE id = 1", []).unwrap();
    test.assert_identical("history", QUERIES);
    let pages = new.query_row("PRAGMA page_count", [], |row| row.get::<_, u32>(0)).unwrap();
    let pages = u64::from(pages);
    assert!(sent < pages * 3 / 4, "{sent} of {pages} pages, of which half differ");
}
