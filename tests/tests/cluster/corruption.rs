//! Corruption in one of many databases, corruption on several nodes at once, bit rot, and a node that was down for
//! long. Only the corrupt database stops, only differing pages are sent, and no operator is needed.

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

/// A dead member's connections time out after four minimum election timeouts, and the log is purged after a few MiB.
const FLAGS: &str = "--heartbeat-ms 200 --election-timeout-ms 2500 --log-segment-mib 1 --log-retain-mib 0 \
                     --checkpoint-mib 1 --scrub-rate-mib 4 --scrub-pause-s 1";
const QUERIES: &[&str] = &["SELECT count(*), sum(id), sum(length(b)) FROM t"];

#[test]
fn only_the_corrupt_database_stops() {
    let mut test = TestCluster::start(3, &[FLAGS]);
    step("one of many databases", || one_of_many(&test));
    step("several nodes", || several_nodes(&test));
    step("a scrub resumes after a restart", || scrub_resumes(&mut test));
    step("a node catches up while its source crashes", || source_crashes(&mut test));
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

/// Simulates bit rot: corrupts a page and preserves the file's mtime.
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
    let is_repaired = || {
        let status = test.node(node).database_status(name);
        let repairs = &status["repairs"];
        repairs["fences"].as_u64() > Some(0)
            && repairs["installs"].as_u64() > Some(0)
            && status["fenced"].is_null()
    };
    test.wait(&format!("the repair of {name} on node {node}"), is_repaired);
}

/// One page of one database is corrupt on one node. The other databases keep committing on all nodes.
fn one_of_many(test: &TestCluster) {
    let count = if is_long("QUIRE_STORAGE") { 100 } else { 12 };
    let (_, [node, _]) = others(test);
    let victim = create(test, "corrupt", 1000);
    drop(victim);
    let others: Vec<_> = (1..count).map(|n| create(test, &format!("intact-{n}"), 3)).collect();
    test.assert_identical("corrupt", QUERIES);
    let pages = test.node(node).database_status("corrupt")["pages"].as_u64().unwrap();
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
            let has_progressed = || rounds.load(Ordering::Relaxed) >= goal || writer.is_finished();
            test.wait(what, has_progressed);
            assert!(!writer.is_finished(), "a commit failed");
        };
        more("commits before");
        corrupt_page(&test.node(node).database("corrupt"), 150);
        // The background scrub may be faster.
        let report = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
        println!("identical: {}", report.identical);
        wait_repaired(test, node, "corrupt");
        more("commits after");
        ended.store(true, Ordering::Relaxed);
        writer.join().unwrap();
    });
    for id in 1..=3 {
        let store = test.node(id).store();
        for database in store["databases"].as_array().unwrap() {
            let is_corrupt = id == node && database["name"] == "corrupt";
            assert_eq!(database["repairs"]["fences"], u64::from(is_corrupt), "node {id}: {database}");
        }
    }
    assert_fenced_for(test, node, "corrupt", 150);
    assert!(get(&test.node(node).http, "/metrics").body.contains("\nquire_fences_total 1\n"));
    let sent = repairs(test, node, "corrupt")["installed_pages"].as_u64().unwrap();
    println!("{} bytes of {} were sent", sent * 4096, pages * 4096);
    assert!((1..=8).contains(&sent), "{sent} pages were sent for one that differs");
    for n in 1..count {
        assert_identical_quickly(test, &format!("intact-{n}"));
    }
    test.assert_identical("corrupt", QUERIES);
}

/// The same index and the same checksum everywhere; the files of all are compared by the caller.
fn assert_identical_quickly(test: &TestCluster, name: &str) {
    test.wait_applied(name);
    let all: Vec<_> = (1..=3).map(|node| test.node(node).database_status(name)["checksum"].clone()).collect();
    assert!(all[0].is_string() && all.iter().all(|checksum| *checksum == all[0]), "{name}: {all:?}");
}

/// Two followers have corrupt pages: in different databases, and in one database that only the leader has intact.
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
    let report = verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap();
    assert!(report.identical, "{report:#?}");
}

/// A node that crashes during a scrub resumes it, and then detects bit rot on its own.
fn scrub_resumes(test: &mut TestCluster) {
    let (_, [node, _]) = others(test);
    let cold = create(test, "cold", 1);
    for _ in 0..12 {
        fill(&cold, 10, 100_000);
    }
    drop(cold);
    test.assert_identical("cold", QUERIES);
    let pages = test.node(node).database_status("cold")["pages"].as_u64().unwrap();
    let mut found = Value::Null;
    let is_scrubbing = || {
        found = test.node(node).database_status("cold");
        found["scrub_page"].as_u64() > Some(1)
    };
    test.wait("the middle of a scrub", is_scrubbing);
    // From the same status: a scrub that finishes just afterwards counts as resumed.
    let ended = found["scrubbed_at"].as_u64();
    test.kill(node);
    test.start_node(node);
    let is_back = || {
        found = test.node(node).database_status("cold");
        found["index"].as_u64() > Some(0)
    };
    test.wait("the node to be back", is_back);
    let has_resumed = found["scrub_page"].as_u64() > Some(1) || found["scrubbed_at"].as_u64() > ended;
    assert!(has_resumed, "{found}");
    corrupt_page(&test.node(node).database("cold"), pages - 1);
    wait_repaired(test, node, "cold");
    assert_fenced_for(test, node, "cold", pages - 1);
    test.assert_identical("cold", QUERIES);
}

/// A node that missed more transactions than the log retains gets only the differing pages, even if its source crashes
/// halfway.
fn source_crashes(test: &mut TestCluster) {
    let transactions = if is_long("QUIRE_STORAGE") { 100_000 } else { 1500 };
    // The source crashes after this many messages, of about 80.
    let messages = 35;
    test.stop(1);
    test.start_with_fault(1, Some(&format!("transfer.sent:{messages}")));
    test.make_leader(1);
    let lagging = 3;
    let writer = create(test, "history", 20);
    for _ in 0..4 {
        fill(&writer, 10_000, 900);
    }
    test.assert_identical("history", QUERIES);
    let last = test.node(lagging).raft()["last_log_index"].clone();
    test.stop(lagging);
    let mut update = writer.prepare("UPDATE t SET b = randomblob(900) WHERE id = ?").unwrap();
    for n in 0..transactions {
        update.execute([1 + n % 20]).unwrap();
    }
    drop(update);
    // Changes half of the rows, so that many pages differ and many don't.
    writer.execute("UPDATE t SET b = randomblob(900) WHERE id < 20000", []).unwrap();
    let purged = || [1, 2].iter().all(|id| test.node(*id).raft()["purged_index"].as_u64() > last.as_u64());
    test.wait("the log to be purged", purged);
    drop(writer);
    assert_eq!(test.leader(), 1, "the leader changed\n{}", test.cluster.logs(20));
    test.start_node(lagging);
    let status = test.wait_exit(1);
    assert!(was_killed(status), "{status}");
    // The state comes from the remaining node, which is now the leader.
    let arrived = || repairs(test, lagging, "history")["installs"].as_u64() > Some(0);
    test.wait("the state from the other node", arrived);
    let sent = repairs(test, lagging, "history")["installed_pages"].as_u64().unwrap();
    test.start_with_fault(1, None);
    let new = test.open(test.leader(), "history");
    new.execute("UPDATE t SET b = randomblob(900) WHERE id = 1", []).unwrap();
    test.assert_identical("history", QUERIES);
    let pages = new.query_row("PRAGMA page_count", [], |row| row.get::<_, u32>(0)).unwrap();
    let pages = u64::from(pages);
    assert!(sent < pages * 3 / 4, "{sent} of {pages} pages, of which half differ");
}
