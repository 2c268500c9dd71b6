//! Members that lack purged entries, files that are corrupted or changed externally, and nodes that crash during a
//! state transfer. All replicas converge without an operator.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use anyhow::ensure;
use nix::sys::signal::Signal;
use quire_node::cli::verify::verify;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::{post, snapshot};
use quire_tests::{retry, scaled_timeout};
use rusqlite::{Connection, OpenFlags};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// The log is purged after a few MiB.
const SHORT_LOG: &[&str] = &["--log-segment-mib 1 --log-retain-mib 0 --checkpoint-mib 1"];
const NAME: &str = "store";
const QUERIES: &[&str] = &["SELECT count(*), sum(id), sum(length(b)) FROM t", "SELECT n FROM total"];

fn open(test: &TestCluster, node: u64) -> Connection {
    test.open(node, NAME)
}

fn create(writer: &Connection) {
    let script =
        "CREATE TABLE t(id INTEGER PRIMARY KEY, b BLOB); CREATE TABLE total(n); INSERT INTO total VALUES (0);
         CREATE TRIGGER counted AFTER INSERT ON t BEGIN UPDATE total SET n = n + 1; END;";
    writer.execute_batch(script).unwrap();
}

/// Writes rows of about 1 KiB, in transactions of a hundred.
fn fill(writer: &Connection, hundreds: usize) {
    for _ in 0..hundreds {
        let rows =
            "INSERT INTO t(b) WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 100)
             SELECT randomblob(900 + i) FROM c";
        writer.execute(rows, []).unwrap();
    }
}

/// The replica's counters since its node's start.
fn repairs(test: &TestCluster, node: u64) -> serde_json::Value {
    test.node(node).database_status(NAME)["repairs"].take()
}

fn log(test: &TestCluster, node: u64) -> String {
    test.node(node).log()
}

/// Writes, with a node down, until the others have purged what it lacks.
fn purge_past(test: &TestCluster, writer: &Connection, last: Option<u64>) {
    fill(writer, 30);
    // While the leader considers the connection alive, it retains the entries that it has yet to send.
    test.wait("the log to be purged", || {
        let running = test.cluster.nodes.iter().filter(|node| node.is_running());
        running.map(|node| node.raft()["purged_index"].as_u64()).all(|purged| purged > last)
    });
}

/// Reads in a loop with stock SQLite, and checks that the trigger's counter matches the row count.
struct Reader {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
}

impl Reader {
    fn start(path: &Path) -> Reader {
        let stop = Arc::new(AtomicBool::new(false));
        let (stop_flag, path) = (stop.clone(), path.to_owned());
        let thread = thread::spawn(move || {
            let mut reads = 0;
            while !stop_flag.load(Ordering::Relaxed) {
                let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
                // The open may fail while the file is being rebuilt or recovered.
                let Ok(connection) = Connection::open_with_flags(&path, flags) else { continue };
                let sql = "SELECT (SELECT n FROM total), (SELECT count(*) FROM t)";
                let row =
                    connection.query_row(sql, [], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?)));
                match row {
                    Ok((counted, there)) => assert_eq!(counted, there, "a mix of two states"),
                    Err(rusqlite::Error::SqliteFailure(error, _))
                        if error.code == rusqlite::ErrorCode::DatabaseBusy => {}
                    Err(error) => panic!("{error}"),
                }
                reads += 1;
            }
            reads
        });
        Reader { stop, thread }
    }

    fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        assert!(self.thread.join().unwrap() > 0);
    }
}

/// A scrub, another checkpoint or a short read can block the checkpoint briefly, so `POST /snapshot` retries.
#[test]
fn a_checkpoint_on_request_waits_for_a_read_to_end() {
    let test = TestCluster::start(1, &["--log info,quire_node::db::database::checkpoint=debug"]);
    let (writer, reader) = (open(&test, 1), open(&test, 1));
    create(&writer);
    let begin_reading = || {
        reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
        fill(&writer, 1);
    };
    let address = &test.node(1).http;
    let request_checkpoint = || post(address, "/snapshot", "");

    begin_reading();
    let refused = request_checkpoint();
    assert!(refused.status == 503 && refused.body.contains("store can't be checkpointed now"), "{refused:?}");
    reader.execute_batch("COMMIT").unwrap();

    // On a busy machine, the node may give up before the read ends.
    let waited = retry(|| {
        begin_reading();
        let attempts = || log(&test, 1).matches("done=false").count();
        let before = attempts();
        let response = thread::scope(|scope| {
            let request = scope.spawn(request_checkpoint);
            test.wait("a first attempt", || attempts() > before || request.is_finished());
            reader.execute_batch("COMMIT").unwrap();
            request.join().unwrap()
        });
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    });
    waited.unwrap();
}

/// The member needs those entries after its transfer, or it has to fetch another snapshot.
#[test]
fn a_purge_on_request_keeps_the_entries_after_a_snapshot_in_transit() {
    // On a busy machine, the transfer may end before the pause, or time out during it.
    let spared = retry(|| {
        let mut test = TestCluster::start(1, &[]);
        let writer = open(&test, 1);
        create(&writer);
        fill(&writer, 100);
        let address = test.node(1).http.clone();
        test.wait("a purge", || snapshot(&address, "").status == 204);

        let new = test.cluster.add().unwrap();
        test.node_mut(new).flags = test.node(1).flags.clone();
        test.start_node(new);
        let transfers = || log(&test, new).matches("receiving a snapshot").count();
        test.wait("a transfer", || transfers() > 0);
        test.node(new).signal(Signal::SIGSTOP).unwrap();
        ensure!(!log(&test, new).contains("installed a state from another node"), "the transfer has ended");
        fill(&writer, 1);
        snapshot(&address, "");
        test.node(new).signal(Signal::SIGCONT).unwrap();

        test.wait_voters(&[1, new]);
        test.assert_identical(NAME, QUERIES);
        ensure!(transfers() == 1, "{}", log(&test, new));
        Ok(())
    });
    spared.unwrap();
}

/// The snapshot has no address for that leader, and the new member must not wait for a newer one.
#[test]
fn a_snapshot_is_fetched_from_a_leader_that_joined_after_it() {
    let mut test = TestCluster::start(1, &[]);
    create(&open(&test, 1));
    let address = test.node(1).http.clone();
    test.wait("a purge", || snapshot(&address, "").status == 204);
    for voters in [&[1, 2][..], &[1, 2, 3]] {
        let new = test.cluster.add().unwrap();
        test.node_mut(new).set_flags(&[]);
        test.start_node(new);
        test.wait_voters(voters);
        test.make_leader(new);
    }
    assert!(!log(&test, 3).contains("is not a member"), "{}", log(&test, 3));
    test.assert_identical(NAME, QUERIES);
}

/// After the restart, the file waits for a verification. That must start even if it is requested before the database is
/// registered.
#[test]
fn a_new_member_that_dies_in_its_first_checkpoint_serves_the_database() {
    let mut test = TestCluster::start(1, &["--election-timeout-ms 2500"]);
    create(&open(&test, 1));
    test.wait("a purge", || snapshot(&test.node(1).http, "").status == 204);
    let new = test.cluster.add().unwrap();
    test.node_mut(new).flags = test.node(1).flags.clone();
    test.start_with_fault(new, Some("checkpoint.begun"));
    test.wait_killed(new);
    test.start_with_fault(new, None);
    test.wait_voters(&[1, new]);
    test.assert_identical(NAME, QUERIES);
    fill(&open(&test, new), 1);
}

#[test]
fn a_member_that_lacks_purged_entries_gets_a_snapshot() {
    // A dead member's connections time out after four minimum election timeouts. Several steps wait for that.
    let mut test =
        TestCluster::start(3, &[&["--heartbeat-ms 200 --election-timeout-ms 2500"], SHORT_LOG].concat());
    let (leader, others) = test.roles();
    let writer = open(&test, leader);
    create(&writer);
    fill(&writer, 10);
    test.wait_applied(NAME);

    let began = std::time::Instant::now();
    let step = |what: &str| println!("{:.1} s: {what}", began.elapsed().as_secs_f64());
    // A member that was down, and crashes at each step of catching up.
    let lagging = others[0];
    let last = test.node(lagging).raft()["last_log_index"].as_u64();
    test.kill(lagging);
    purge_past(&test, &writer, last);
    step("purged the missing entries");
    writer.execute("DELETE FROM t WHERE id % 5 = 0", []).unwrap();
    writer.execute("UPDATE total SET n = (SELECT count(*) FROM t)", []).unwrap();
    for fault in ["transfer.staged:2", "install.prepared", "install.published", "install.stored"] {
        test.start_with_fault(lagging, Some(fault));
        test.wait_killed(lagging);
        step(fault);
        fill(&writer, 2);
    }
    test.node_mut(lagging).env.clear();
    test.start_node(lagging);
    // Starts the reader only now: a stock reader that has the files to itself checkpoints the WAL.
    test.wait("the node to be up", || test.node(lagging).is_responding());
    let reader = Reader::start(&test.node(lagging).database(NAME));
    fill(&writer, 3);
    test.assert_identical(NAME, QUERIES);
    reader.end();
    let output = log(&test, lagging);
    assert!(
        output.contains("resumed=")
            && output.contains("resuming the installation of a state from another node"),
        "{output}"
    );

    step("identical");
    // A new member, which never saw those entries.
    let new = test.cluster.add().unwrap();
    test.node_mut(new).flags = test.node(lagging).flags.clone();
    test.start_node(new);
    fill(&writer, 3);
    test.wait("the new node to have the database", || {
        test.node(new).database_status(NAME)["index"].as_u64() > Some(0)
    });
    test.assert_identical(NAME, QUERIES);

    step("a new member");
    // The member gets another snapshot and crashes much later. An attached app's old read keeps that state out of the
    // database file, and so many transactions follow that the record of the state is overwritten.
    let app = open(&test, new);
    app.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    let last = test.node(new).raft()["last_log_index"].as_u64();
    test.kill(new);
    purge_past(&test, &writer, last);
    // The read would block a second snapshot, so no later purge may pass the node.
    for node in test.cluster.nodes.iter().filter(|node| node.is_running()) {
        test.wait("a complete purge", || {
            snapshot(&node.http, "");
            let raft = node.raft();
            raft["purged_index"].as_u64() >= test.node(leader).database_status(NAME)["index"].as_u64()
        });
    }
    test.start_node(new);
    test.wait_applied(NAME);
    assert!(repairs(&test, new)["installs"].as_u64() > Some(0), "{}", log(&test, new));
    for _ in 0..80 {
        writer.execute("INSERT INTO t(b) VALUES (randomblob(10))", []).unwrap();
        test.wait_applied(NAME);
    }
    assert_eq!(repairs(&test, new)["fences"], 0, "{}", log(&test, new));
    test.kill(new);
    test.start_node(new);
    test.wait_applied(NAME);
    assert_eq!(repairs(&test, new)["fences"], 0, "{}", log(&test, new));
    app.execute_batch("COMMIT").unwrap();
    drop(app);
    test.assert_identical(NAME, QUERIES);

    step("resumed after the crash");
    // Everything survives a restart of all nodes.
    drop(writer);
    for node in 1..=4 {
        test.kill(node);
    }
    for node in 1..=4 {
        test.start_node(node);
    }
    let (leader, _) = test.roles();
    let writer = open(&test, leader);
    fill(&writer, 1);
    test.assert_identical(NAME, QUERIES);
}

fn corrupt_page(path: &Path, page: u64) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    // Overwrites the page header: a changed row could be mistaken for a legitimate write.
    file.write_all_at(&[0xa5; 64], (page - 1) * 4096).unwrap();
}

/// Simulates bit rot: corrupts a page and preserves the file's mtime.
fn corrupt_page_silently(path: &Path, page: u64) {
    let before = path.metadata().unwrap().modified().unwrap();
    corrupt_page(path, page);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_modified(before).unwrap();
}

/// Waits for this many repairs since the node's start.
fn wait_repaired(test: &TestCluster, node: u64, count: u64) {
    let repaired = || {
        let status = test.node(node).database_status(NAME);
        status["repairs"]["installs"].as_u64() >= Some(count) && status["fenced"].is_null()
    };
    test.wait("the repair", repaired);
}

#[test]
fn corrupt_pages_are_detected_and_repaired() {
    let mut test = TestCluster::start(3, SHORT_LOG);
    let (leader, others) = test.roles();
    let writer = open(&test, leader);
    create(&writer);
    fill(&writer, 10);
    test.assert_identical(NAME, QUERIES);
    let clean = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
    assert!(clean.identical, "{clean:#?}");

    // Corrupts the files of running nodes, including the leader: leaf pages, a root page and the header.
    let installs = |test: &TestCluster, node| repairs(test, node)["installs"].as_u64().unwrap();
    let last_fence = |test: &TestCluster, node| repairs(test, node)["last_fence"].to_string();
    for (node, page) in [(others[0], 50), (others[1], 1), (leader, 77), (others[0], 2)] {
        let before = installs(&test, node);
        corrupt_page_silently(&test.node(node).database(NAME), page);
        let report = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
        // A running node checks its files every two seconds: it may have repaired it by now.
        let is_named = report.faults.iter().any(|f| f.contains(&format!("node {node}: page {page} ")));
        let was_found = || last_fence(&test, node).contains(&format!("page {page} does not match its hash"));
        assert!(is_named || was_found(), "{report:#?}");
        wait_repaired(&test, node, before + 1);
        fill(&writer, 1);
        test.assert_identical(NAME, QUERIES);
        let clean = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
        assert!(clean.identical, "{clean:#?}");
    }

    // A repair at the entry that the file already had: nothing is written after it, and the node is killed.
    let before = installs(&test, others[1]);
    corrupt_page_silently(&test.node(others[1]).database(NAME), 33);
    verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
    wait_repaired(&test, others[1], before + 1);
    test.kill(others[1]);
    test.start_node(others[1]);
    // If the repaired page wasn't in the file yet, the restarted node detects a change and repairs it again.
    let is_served = || {
        let status = test.node(others[1]).database_status(NAME);
        status["queued"] == 0 && status["fenced"].is_null()
    };
    test.wait("the node to serve the database", is_served);
    let clean = verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap();
    assert!(clean.identical, "{clean:#?}\n{}", test.cluster.logs(20));

    // While a node is down: flipped bytes, and a legitimate write by stock SQLite.
    for corrupts in [true, false] {
        let node = others[0];
        test.stop(node);
        let path = test.node(node).database(NAME);
        if corrupts {
            corrupt_page(&path, 60);
        } else {
            let stock = Connection::open(&path).unwrap();
            stock.execute("UPDATE total SET n = n + 1", []).unwrap();
            stock.close().unwrap();
        }
        fill(&writer, 1);
        test.start_node(node);
        wait_repaired(&test, node, 1);
        assert!(log(&test, node).contains("its file was changed while the node was down"));
        test.assert_identical(NAME, QUERIES);
    }

    // The same with an app attached. Transactions that the fenced database skips are in its WAL, so that their pages
    // don't come from another node; the next start must find their hashes nevertheless.
    let node = others[0];
    let app = open(&test, node);
    app.query_row("SELECT n FROM total", [], |_| Ok(())).unwrap();
    for _ in 0..3 {
        writer.execute("INSERT INTO t(b) VALUES (randomblob(10))", []).unwrap();
    }
    test.wait_applied(NAME);
    test.kill(node);
    corrupt_page(&test.node(node).database(NAME), 60);
    test.start_node(node);
    wait_repaired(&test, node, 1);
    test.assert_identical(NAME, QUERIES);
    test.kill(node);
    test.start_node(node);
    drop(app);
    test.assert_identical(NAME, QUERIES);
}

/// A repair completes while writes continue, and loses none of them.
#[test]
fn a_repair_completes_under_load() {
    let test = TestCluster::start(3, SHORT_LOG);
    let (leader, others) = test.roles();
    let writer = open(&test, leader);
    create(&writer);
    fill(&writer, 30);
    test.assert_identical(NAME, QUERIES);
    let stop = Arc::new(AtomicBool::new(false));
    let stop_flag = stop.clone();
    let load = thread::spawn(move || {
        while !stop_flag.load(Ordering::Relaxed) {
            writer.execute("INSERT INTO t(b) VALUES (randomblob(500))", []).unwrap();
        }
    });
    corrupt_page(&test.node(others[0]).database(NAME), 90);
    // The node may have detected and repaired the corruption by itself already.
    verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
    wait_repaired(&test, others[0], 1);
    let index = || test.node(leader).raft()["last_log_index"].as_u64().unwrap();
    let repaired = index();
    let more = || index() > repaired + 20;
    test.wait("some more transactions", more);
    stop.store(true, Ordering::Relaxed);
    load.join().unwrap();
    test.assert_identical(NAME, QUERIES);
}

/// Each of these transactions is larger than what a checkpoint may have left to copy while a writer waits, and the next one
/// starts immediately.
#[test]
fn back_to_back_large_transactions_keep_the_wal_bounded() {
    const TXNS: usize = 30;
    // With --checkpoint-mib 1, writers wait for a checkpoint from 16 MiB of WAL on. Some transactions of 3 MB may be in
    // flight, and on a busy disk a writer continues after 10 s. Unbounded, the WAL would reach 90 MB.
    const BOUND: u64 = 64 << 20;
    let test = TestCluster::start(1, SHORT_LOG);
    create(&open(&test, 1));
    let mut wal = test.node(1).database(NAME).into_os_string();
    wal.push("-wal");
    let write = |writer: &Connection| {
        writer.execute("INSERT INTO t(b) VALUES (randomblob(3000000))", []).unwrap();
        std::fs::metadata(&wal).unwrap().len()
    };
    let one = open(&test, 1);
    let longest = (0..TXNS).map(|_| write(&one)).max().unwrap();
    println!("one app: {} MiB", longest >> 20);
    assert!(longest <= BOUND, "one app: {} MiB of WAL", longest >> 20);

    let longest = (0..TXNS).map(|_| write(&open(&test, 1))).max().unwrap();
    println!("one app after the other: {} MiB", longest >> 20);
    assert!(longest <= BOUND, "one app after the other: {} MiB of WAL", longest >> 20);

    let apps: Vec<_> = (0..3).map(|_| open(&test, 1)).collect();
    let longest = thread::scope(|scope| {
        let writers =
            apps.into_iter().map(|app| scope.spawn(move || (0..TXNS / 3).map(|_| write(&app)).max()));
        let writers: Vec<_> = writers.collect();
        writers.into_iter().filter_map(|writer| writer.join().unwrap()).max().unwrap()
    });
    println!("three apps: {} MiB", longest >> 20);
    assert!(longest <= BOUND, "three apps: {} MiB of WAL", longest >> 20);

    // A reader of an old snapshot pins the WAL, and delays the writer by a few seconds at most.
    let reader = open(&test, 1);
    reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    let began = std::time::Instant::now();
    let longest = (0..TXNS).map(|_| write(&one)).max().unwrap();
    println!("with a reader: {} MiB, {:.1} s", longest >> 20, began.elapsed().as_secs_f64());
    assert!(longest > BOUND);
    reader.execute_batch("COMMIT").unwrap();
}
