//! Transactions larger than one message are atomic despite crashes, and no process holds an entire one in memory.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::hosts::{Host, Program};
use quire_tests::memory::Peak;
use quire_tests::{programs, step, was_killed};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The maximum memory growth of any process, in KiB: less than the two transactions below. It also holds for larger
/// ones (`LARGE_MB=1000`), as it covers Raft's cache of 64 MiB, its send windows, and allocator overhead.
const MAX_GROWTH_KIB: u64 = 200 << 10;

const TABLE: &str = "CREATE TABLE big(batch INTEGER, n INTEGER, body BLOB)";

/// A transaction of `rows` rows with `bytes` bytes each.
fn insert(batch: u64, rows: u64, bytes: u64) -> String {
    format!(
        "INSERT INTO big WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {rows}) \
         SELECT {batch}, i, randomblob({bytes}) FROM c"
    )
}

fn count(app: &mut App, batch: u64) -> u64 {
    app.number(&format!("SELECT count(*) FROM big WHERE batch = {batch}"))
}

/// The number of parts of an unfinished transaction on a node; `None` if the node doesn't respond.
fn unfinished(fixture: &Fixture, node: u64) -> Option<u64> {
    fixture.test.node(node).database_status(DATABASE)["unfinished_parts"].as_u64()
}

/// Waits until no running node holds parts of an unfinished transaction.
fn wait_no_unfinished_parts(fixture: &Fixture) {
    let running: Vec<_> =
        fixture.test.cluster.nodes.iter().filter(|n| n.is_running()).map(|n| n.id).collect();
    let done = || running.iter().all(|&node| unfinished(fixture, node) == Some(0));
    fixture.test.wait("unfinished transactions to be gone", done);
}

/// Begins a large transaction, and waits until a node has some parts of it.
fn begin_large(fixture: &Fixture, app: &mut App, batch: u64, on: u64) {
    app.send(&format!("sql {}", insert(batch, 300, 40_000)));
    let has_some = || unfinished(fixture, on).is_some_and(|parts| parts >= 3);
    fixture.test.wait("some parts", has_some);
}

/// How a statement ended.
fn verdict(app: &mut App) -> Result<(), String> {
    match app.wait_for(&["done", "failed"]) {
        line if line == "done" => Ok(()),
        line => Err(line),
    }
}

/// Reads, and writes to other databases, continue during a large transaction, and no process holds it in memory.
#[test]
fn a_large_transaction_is_atomic_and_uses_bounded_memory() {
    if !have_app() {
        return;
    }
    // Retains the log for inspection at the end.
    let fixture = Fixture::start(&["--log-retain-mib 4096"]);
    let leader = fixture.leader();
    let mut app = fixture.app(leader);
    app.rows(TABLE).unwrap();
    app.rows(&insert(0, 2, 1000)).unwrap();
    let mut reader = fixture.app(fixture.followers()[0]);
    let other = fixture.test.node(leader).database("other");
    let mut neighbour = fixture.idle_app();
    fixture.open_file(&mut neighbour, &other, 15);
    neighbour.rows("CREATE TABLE t(a)").unwrap();
    fixture.test.wait_applied(DATABASE);

    // Two transactions, so that a node receives parts of the second while it still publishes the first.
    let usual = if quire_tests::is_long("QUIRE_LARGE") { 1024 } else { 120 };
    let rows_each = std::env::var("LARGE_MB").ok().and_then(|mb| mb.parse().ok()).unwrap_or(usual);
    let mut peaks: Vec<_> =
        fixture.test.cluster.nodes.iter().map(|node| Peak::begin(node.pid().unwrap().as_raw())).collect();
    peaks.push(Peak::begin(app.pid().as_raw()));
    let ended = AtomicBool::new(false);
    let began = Instant::now();
    std::thread::scope(|scope| {
        let neighbour = scope.spawn(|| {
            let mut commits = 0;
            while !ended.load(Ordering::Relaxed) {
                neighbour.rows("INSERT INTO t VALUES (1)").unwrap();
                commits += 1;
            }
            commits
        });
        let reader = scope.spawn(|| {
            let mut seen = Vec::new();
            while !ended.load(Ordering::Relaxed) {
                let rows = reader.number("SELECT count(*) FROM big WHERE batch > 0");
                if seen.last() != Some(&rows) {
                    seen.push(rows);
                }
            }
            seen
        });
        for batch in [1, 2] {
            app.send(&format!("sql {}", insert(batch, rows_each, 1_000_000)));
            verdict(&mut app).unwrap();
            println!("committed after {:.1} s", began.elapsed().as_secs_f64());
        }
        fixture.test.wait_applied(DATABASE);
        ended.store(true, Ordering::Relaxed);
        let commits = neighbour.join().unwrap();
        println!("{commits} commits of another database meanwhile");
        assert!(commits > 20, "{commits}");
        let seen = reader.join().unwrap();
        let is_atomic = seen.is_sorted() && seen.iter().all(|rows| rows % rows_each == 0);
        assert!(is_atomic && seen.first() == Some(&0), "a part of it was visible: {seen:?}");
    });
    for (n, peak) in peaks.iter().enumerate() {
        let who = if n < 3 { format!("node {}", n + 1) } else { "app".into() };
        let growth = peak.growth();
        println!("{who}{}: {} MiB more", if n as u64 + 1 == leader { ", leader" } else { "" }, growth >> 10);
        assert!(growth < MAX_GROWTH_KIB, "{who} grew by {growth} KiB");
    }
    wait_no_unfinished_parts(&fixture);
    fixture
        .test
        .assert_identical(DATABASE, &["SELECT batch, count(*), sum(length(body)) FROM big GROUP BY batch"]);
    fixture.test.assert_identical("other", &["SELECT count(*) FROM t"]);

    let log = fixture.test.node(leader).dir.join("raft");
    let output = Command::new(&programs().quire).args(["inspect", "log"]).arg(log).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    for printed in ["part 0 of transaction", "part 12 of transaction", "last part of transaction"] {
        assert!(text.contains(printed), "{printed}: not in\n{}", &text[text.len().saturating_sub(3000)..]);
    }
}

/// With tiny parts, almost every transaction is split. Covers growth by unwritten pages, shrinking, and page sizes.
#[test]
fn workloads_replicate_with_tiny_parts() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(3, &["--part-kib", "8", "--checkpoint-mib", "1", "--log-segment-mib", "4"]);
    let leader = test.leader();
    for page_size in [512, 4096, 65536] {
        let name = format!("pages-{page_size}");
        let path = test.node(leader).database(&name);
        let mut host = Host::start(Program::Cli, quire_tests::hosts::Load::Vfs);
        host.connect(&format!("file:{}?vfs=quire&page_size={page_size}", path.display())).unwrap();
        host.sql("PRAGMA busy_timeout = 20000").unwrap();
        for sql in [
            TABLE,
            &insert(1, 100, 3000),
            // Pages that are freed before they were ever written, so that the file grows by zeros.
            "BEGIN; INSERT INTO big SELECT 2, n, randomblob(4000) FROM big; DELETE FROM big WHERE batch = 2; COMMIT",
            "PRAGMA cache_size = 5",
            "UPDATE big SET body = randomblob(2500)",
            "DELETE FROM big WHERE n % 3",
            "VACUUM",
            "BEGIN; UPDATE big SET body = randomblob(2000); SAVEPOINT s; DELETE FROM big; ROLLBACK TO s; COMMIT",
        ] {
            host.sql(sql).unwrap_or_else(|why| panic!("{page_size}: {sql}: {why}\n{}", host.log()));
        }
        host.close();
        test.assert_identical(&name, &[".dump"]);
    }
}

#[test]
fn the_transaction_size_limit_is_enforced_and_reported() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &["--part-kib", "64", "--max-transaction-mib", "1"]);
    let mut host = Host::open(Program::Cli, &test.node(1).database("app"));
    host.sql(TABLE).unwrap();
    let why = host.sql(&insert(1, 20, 100_000)).unwrap_err();
    assert!(why.contains("full"), "{why}");
    assert!(
        host.log().contains("split the transaction, or raise the nodes' --max-transaction-mib"),
        "{}",
        host.log()
    );
    host.sql(&insert(1, 8, 100_000)).unwrap();
    assert_eq!(host.sql("SELECT count(*) FROM big").unwrap(), ["8"]);
    host.close();
}

#[test]
fn a_crash_mid_transaction_leaves_no_partial_commit() {
    if !have_app() {
        return;
    }
    let flags = [QUICK_ELECTIONS, "--part-kib", "64", "--checkpoint-mib", "4", "--commit-timeout-ms", "5000"];
    let mut fixture = Fixture::start(&flags);
    let mut app = fixture.app(fixture.leader());
    app.rows(TABLE).unwrap();
    app.quit();
    let mut batch = 0;
    step("fault points of the app", || app_points(&fixture, &mut batch));
    step("the app is killed halfway", || app_killed(&fixture, &mut batch));
    step("the leader is killed halfway", || leader_killed(&mut fixture, &mut batch));
    step("a follower is killed halfway", || follower_killed(&mut fixture, &mut batch));
    step("fault points of a follower", || follower_points(&mut fixture, &mut batch));
    step("fault points of a leader", || leader_points(&mut fixture, &mut batch));
    fixture.check();
}

/// Checks that a new app can commit a large transaction, and that all nodes get all of it.
fn assert_next_commits(fixture: &Fixture, batch: &mut u64) {
    *batch += 1;
    let mut app = fixture.app(fixture.leader());
    app.rows(&insert(*batch, 30, 40_000))
        .unwrap_or_else(|why| panic!("{why}\n{}", fixture.test.cluster.logs(15)));
    fixture.must_write(&mut app);
    app.quit();
    wait_no_unfinished_parts(fixture);
    fixture.check();
    for node in 1..=3 {
        assert_eq!(count_on_node(fixture, node, *batch), 30, "node {node}");
    }
}

/// Rows of a batch in a node's files.
fn count_on_node(fixture: &Fixture, node: u64, batch: u64) -> u64 {
    let file = fixture.test.node(node).database(DATABASE);
    let rows = quire_tests::hosts::rows(&file, &format!("SELECT count(*) FROM big WHERE batch = {batch}"));
    rows[0].parse().unwrap()
}

/// The app's fault points, and whether the transaction has committed by then.
fn app_points(fixture: &Fixture, batch: &mut u64) {
    let mut watcher = fixture.app(fixture.leader());
    for (point, committed) in [
        ("part.sent:1", Some(false)),
        ("part.taken:1", Some(false)),
        ("part.sent:9", Some(false)),
        ("part.taken:9", Some(false)),
        ("commit.sent", None),
        ("commit.decided", Some(true)),
        ("commit.framed", Some(true)),
        ("release.published", Some(true)),
    ] {
        *batch += 1;
        let mut app = fixture.app_with(fixture.leader(), &[("QUIRE_FAULT", point)], 15);
        app.send(&format!("sql {}", insert(*batch, 30, 40_000)));
        assert!(was_killed(app.wait_exit()), "{point}");
        // In one statement: the node may complete the dead app's commit at any time.
        let rows = count(&mut watcher, *batch);
        assert!(rows == 0 || rows == 30, "{point}: {rows} rows are visible");
        fixture.must_write(&mut watcher);
        let rows = count(&mut watcher, *batch);
        match committed {
            Some(committed) => assert_eq!(rows, if committed { 30 } else { 0 }, "{point}"),
            None => assert!(rows == 0 || rows == 30, "{point}: {rows}"),
        }
        wait_no_unfinished_parts(fixture);
        fixture.test.wait_applied(DATABASE);
        for node in 1..=3 {
            assert_eq!(count_on_node(fixture, node, *batch), rows, "{point}: node {node}");
        }
    }
    watcher.quit();
    assert_next_commits(fixture, batch);
}

fn app_killed(fixture: &Fixture, batch: &mut u64) {
    *batch += 1;
    let leader = fixture.leader();
    let mut app = fixture.app(leader);
    begin_large(fixture, &mut app, *batch, leader);
    app.kill();
    // The parts are discarded even if no other writer follows.
    wait_no_unfinished_parts(fixture);
    assert_eq!(count_on_node(fixture, leader, *batch), 0);
    assert_next_commits(fixture, batch);
}

fn leader_killed(fixture: &mut Fixture, batch: &mut u64) {
    for attached in [true, false] {
        *batch += 1;
        let leader = fixture.leader();
        let mut app = fixture.app(leader);
        begin_large(fixture, &mut app, *batch, leader);
        fixture.test.kill(leader);
        let why = verdict(&mut app).unwrap_err();
        assert!(why.contains("refused: part"), "{why}");
        // The app doesn't see any of it either.
        assert_eq!(count(&mut app, *batch), 0);
        if !attached {
            app.kill();
            fixture.leader();
            assert_next_commits_without(fixture, leader, batch);
            fixture.restart(leader);
        } else {
            fixture.restart(leader);
            assert_eq!(count(&mut app, *batch), 0);
            app.quit();
        }
        assert_next_commits(fixture, batch);
    }
}

/// Checks that a large transaction commits while a node is down.
fn assert_next_commits_without(fixture: &Fixture, down: u64, batch: &mut u64) {
    *batch += 1;
    let leader = fixture.leader();
    assert_ne!(leader, down);
    let mut app = fixture.app(leader);
    app.rows(&insert(*batch, 30, 40_000)).unwrap();
    assert_eq!(count(&mut app, *batch), 30);
    app.quit();
}

fn follower_killed(fixture: &mut Fixture, batch: &mut u64) {
    *batch += 1;
    let (leader, follower) = (fixture.leader(), fixture.followers()[0]);
    let mut app = fixture.app(leader);
    begin_large(fixture, &mut app, *batch, follower);
    fixture.test.kill(follower);
    // The others are a majority.
    verdict(&mut app).unwrap();
    assert_eq!(count(&mut app, *batch), 300);
    fixture.restart(follower);
    fixture.test.wait_applied(DATABASE);
    assert_eq!(count_on_node(fixture, follower, *batch), 300);
    app.quit();
    assert_next_commits(fixture, batch);
}

fn follower_points(fixture: &mut Fixture, batch: &mut u64) {
    let points = [
        "part.hashed:1",
        "part.validated:5",
        "run.admitted",
        "apply.framed",
        "apply.indexed",
        "apply.published",
    ];
    for (n, fault) in points.into_iter().enumerate() {
        let node = fixture.followers()[0];
        fixture.restart_with(node, fault);
        // Some cases have a reader attached to the node that crashes.
        let mut reader = (n % 2 == 1).then(|| fixture.app(node));
        if let Some(reader) = &mut reader {
            reader.rows("BEGIN").unwrap();
            assert_eq!(count(reader, *batch + 1), 0);
        }
        *batch += 1;
        let mut app = fixture.app(fixture.leader());
        app.rows(&insert(*batch, 30, 40_000)).unwrap();
        fixture.test.wait_killed(node);
        fixture.must_write(&mut app);
        app.quit();
        fixture.restart(node);
        if let Some(reader) = &mut reader {
            assert_eq!(count(reader, *batch), 0, "{fault}: its snapshot");
            reader.rows("COMMIT").unwrap();
        }
        fixture.check();
        assert_eq!(count_on_node(fixture, node, *batch), 30, "{fault}");
        wait_no_unfinished_parts(fixture);
    }
}

fn leader_points(fixture: &mut Fixture, batch: &mut u64) {
    // Whether the transaction has committed when the leader dies, and whether its app dies, too, so that the
    // leader itself has to publish it.
    for (fault, committed, app_fault) in [
        ("part.hashed:5", false, None),
        ("part.validated:5", false, None),
        ("run.admitted", true, None),
        ("gate.decided", true, None),
        ("apply.framed", true, Some("commit.decided")),
        ("apply.published", true, Some("commit.decided")),
    ] {
        let node = fixture.followers()[0];
        fixture.restart_with(node, fault);
        fixture.test.make_leader(node);
        *batch += 1;
        let env: Vec<_> = app_fault.map(|fault| ("QUIRE_FAULT", fault)).into_iter().collect();
        let mut app = fixture.app_with(node, &env, 15);
        app.send(&format!("sql {}", insert(*batch, 30, 40_000)));
        fixture.test.wait_killed(node);
        fixture.test.start_node(node);
        if app_fault.is_some() {
            assert!(was_killed(app.wait_exit()), "{fault}");
        } else {
            let printed = verdict(&mut app);
            println!("{fault}: {printed:?}");
            match printed {
                Ok(()) => assert!(committed, "{fault}"),
                Err(why) => assert_eq!(why.contains("unknown"), committed, "{fault}: {why}"),
            }
            app.quit();
        }
        fixture.wait_ready(node);
        wait_no_unfinished_parts(fixture);
        fixture.check();
        for node in 1..=3 {
            assert_eq!(
                count_on_node(fixture, node, *batch),
                if committed { 30 } else { 0 },
                "{fault}: node {node}"
            );
        }
    }
    assert_next_commits(fixture, batch);
}
