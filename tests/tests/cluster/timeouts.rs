//! How long apps wait: for their busy timeout, and for a node that is restarting.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::StopOnDrop;
use quire_tests::admin::quire;
use quire_tests::cluster::TestCluster;
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::hosts::{Host, Load, Program, uri};
use quire_tests::http::get;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// If both the VFS and SQLite's busy handler waited, an app would wait longer than its busy timeout.
#[test]
fn a_busy_timeout_is_as_long_as_in_plain_sqlite() {
    if !Program::Cli.is_available() || !Program::Python.is_available() {
        return;
    }
    const TIMEOUT: &str = "PRAGMA busy_timeout = 2000";
    let test = TestCluster::start(2, &["--lease-timeout-ms", "60000"]);
    let leader = test.leader();
    let mut holder = Host::open(Program::Cli, &test.node(leader).database("app"));
    holder.sql("CREATE TABLE t(a)").unwrap();
    test.wait_applied("app");
    holder.sql("BEGIN IMMEDIATE; INSERT INTO t VALUES (1)").unwrap();

    let plain = test.dir.path().join("plain.db");
    let mut plain_holder = Host::start(Program::Cli, Load::Nothing);
    plain_holder.connect(plain.to_str().unwrap()).unwrap();
    plain_holder.sql("PRAGMA journal_mode = WAL; CREATE TABLE t(a); BEGIN IMMEDIATE").unwrap();

    for (node, program) in [(leader, Program::Cli), (3 - leader, Program::Python)] {
        let mut waiting = Host::open(program, &test.node(node).database("app"));
        waiting.sql(TIMEOUT).unwrap();
        let mut stock = Host::start(Program::Cli, Load::Nothing);
        stock.connect(plain.to_str().unwrap()).unwrap();
        stock.sql(TIMEOUT).unwrap();
        let waits = AtomicU32::new(0);
        let before = std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..2 {
                    assert!(stock.sql("BEGIN IMMEDIATE").unwrap_err().contains("locked"));
                    waits.fetch_add(1, Ordering::SeqCst);
                }
            });
            assert!(waiting.sql("BEGIN IMMEDIATE").unwrap_err().contains("locked"));
            waits.load(Ordering::SeqCst)
        });
        assert!(before < 2, "{program:?} on node {node}: plain SQLite gives up twice in this time");
        waiting.close();
    }
    holder.sql("COMMIT").unwrap();
}

/// A running app keeps its lease while other writers wait, as a long migration requires.
#[test]
fn a_long_transaction_commits_however_long_others_wait() {
    if !Program::Cli.is_available() {
        return;
    }
    // The writers below time out after twice as long as a stopped app may keep its lease.
    let test = TestCluster::start(2, &["--stopped-timeout-ms", "3000"]);
    let leader = test.leader();
    let open = |node: u64| Host::open(Program::Cli, &test.node(node).database("app"));
    open(leader).sql("CREATE TABLE t(a)").unwrap();
    test.wait_applied("app");
    for node in [leader, 3 - leader] {
        let mut long = open(node);
        long.sql("BEGIN IMMEDIATE; INSERT INTO t VALUES ('long')").unwrap();
        std::thread::scope(|scope| {
            for other in [1, 2] {
                let (open, pid) = (&open, long.pid());
                scope.spawn(move || {
                    let mut contender = open(other);
                    contender.sql("PRAGMA busy_timeout = 6000").unwrap();
                    assert!(contender.sql("BEGIN IMMEDIATE").unwrap_err().contains("locked"));
                    let who = format!("process {pid} on node {node}, since 20");
                    assert!(contender.log().contains(&who), "{who}: {}", contender.log());
                });
            }
        });
        let mut next = [1, 2].map(open);
        next.iter_mut().for_each(|next| next.send("INSERT INTO t VALUES ('next')"));
        let http = &test.node(3 - leader).http;
        let status = || String::from_utf8(quire(&["status", "--http-addr", http]).stdout).unwrap();
        let who = format!("is written by process {} on node {node}, since 20", long.pid());
        test.wait("the status to name the writer", || status().contains(&who));
        long.sql("COMMIT").unwrap();
        next.iter_mut().for_each(|next| assert_eq!(next.receive(), Ok(vec![])));
    }
    let all = open(leader).sql("SELECT a, count(*) FROM t GROUP BY a").unwrap();
    assert_eq!(all, ["long|2", "next|4"]);
}

/// A stopped app doesn't block the cluster, even if running apps have no lease limit.
#[test]
fn a_stopped_app_loses_its_lease() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&["--stopped-timeout-ms", "2000"]);
    for node in [fixture.followers()[0], fixture.leader()] {
        let mut stopped_app = fixture.app(node);
        let mut other = fixture.app(fixture.followers()[1]);
        let n = fixture.number();
        stopped_app.request(&format!("hold {n}"), &["held"]);
        stopped_app.signal(Signal::SIGSTOP);
        fixture.must_write(&mut other);
        stopped_app.signal(Signal::SIGCONT);
        let verdict = stopped_app.request("commit", &["ack", "refused", "unknown"]);
        assert!(verdict.starts_with(&format!("refused {n} ")), "{verdict}");
        fixture.must_write(&mut stopped_app);
        [stopped_app, other].into_iter().for_each(App::quit);
    }
    fixture.check();
}

/// Frameworks open a connection for each request, and those requests must not fail while a node is upgraded.
#[test]
fn apps_that_open_a_database_while_its_node_restarts_wait_for_it() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&["--commit-timeout-ms", "8000"]);
    let node = fixture.followers()[0];
    let mut reader = fixture.app(node);
    reader.rows("PRAGMA quire_reads = linearizable").unwrap();
    for gracefully in [true, false] {
        if gracefully {
            fixture.test.stop(node);
        } else {
            fixture.test.kill(node);
        }
        let file = fixture.test.node(node).database("main");
        let mut apps = [(); 3].map(|()| fixture.idle_app());
        for app in &mut apps {
            app.send(&format!("open {} 15", file.display()));
        }
        // A linearizable read needs the node, too.
        reader.send("sql SELECT count(*) FROM log");
        fixture.test.start_node(node);
        for mut app in apps {
            assert_eq!(app.wait_for(&["open", "closed"]), "open");
            fixture.must_write(&mut app);
            app.quit();
        }
        let read = reader.wait_for(&["row", "failed"]);
        assert!(read.starts_with("row "), "{read}");
        reader.wait_for(&["done"]);
    }
    reader.quit();
    fixture.check();

    // If the node stays down, the open fails and names it. Only the first open waits.
    let path = fixture.test.node(node).database("main");
    fixture.test.kill(node);
    let mut host = Host::start(Program::Cli, Load::Vfs);
    for _ in 0..20 {
        assert!(host.connect(&uri(&path)).unwrap_err().contains("unable to open"));
    }
    assert!(host.log().contains("no node is listening at"), "{}", host.log());
}

/// Opens succeed throughout a restart: a stopping node serves them as long as it can, and the rest wait.
#[test]
fn per_request_connections_work_through_node_restarts() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&["--commit-timeout-ms", "8000"]);
    for node in [fixture.followers()[0], fixture.leader()] {
        let open = format!("open {} 15", fixture.test.node(node).database("main").display());
        let mut apps = [(); 2].map(|()| fixture.idle_app());
        let (is_over, served) = (AtomicBool::new(false), AtomicU32::new(0));
        std::thread::scope(|scope| {
            let _ends = StopOnDrop(&is_over);
            for app in &mut apps {
                scope.spawn(|| {
                    while !is_over.load(Ordering::SeqCst) {
                        assert_eq!(app.request(&open, &["open", "closed"]), "open");
                        app.number("SELECT count(*) FROM log");
                        served.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
            let more = |fixture: &Fixture| {
                let goal = served.load(Ordering::SeqCst) + 10;
                let are_served = || served.load(Ordering::SeqCst) >= goal;
                fixture.test.wait("requests to be served", are_served);
            };
            for _ in 0..3 {
                more(&fixture);
                fixture.test.stop(node);
                fixture.test.start_node(node);
            }
            more(&fixture);
        });
        println!("{} requests", served.load(Ordering::SeqCst));
    }
}

#[test]
fn a_node_reports_its_transaction_that_is_overdue() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start_partitionable(&["--commit-timeout-ms 2000 --leader manual"]);
    if !fixture.can_cut() {
        return;
    }
    let (test, follower) = (&fixture.test, fixture.followers()[0]);
    let blocked = || test.node(follower).database_status(DATABASE)["blocked"].take();
    let mut app = fixture.app(follower);
    test.wait("the lease", || app.rows("BEGIN IMMEDIATE").is_ok());
    app.rows("CREATE TABLE unseen AS SELECT randomblob(100000)").unwrap();
    fixture.drop_large_packets_to(follower);
    assert!(app.rows("COMMIT").is_err());
    test.wait("the report", || blocked().as_str().is_some_and(|why| why.contains("has been unknown for")));

    fixture.heal();
    fixture.must_write_with_retries(&mut app);
    test.wait("the report to end", || blocked().is_null());
}

#[test]
fn the_verdict_names_a_node_that_cannot_write_a_database() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&["--commit-timeout-ms 8000 --leader manual"]);
    let (test, follower) = (&fixture.test, fixture.followers()[0]);
    let verdict = || get(&test.node(1).http, "/nodes?ver=2&details").json()["verdict"].take();
    let stopped = fixture.app_stopped_at(follower, "commit.decided", "CREATE TABLE unpublished(n)");
    test.wait("the verdict to name the node", || {
        let verdict = verdict();
        let is_named =
            verdict["summary"].as_str().is_some_and(|it| it.contains("writes to main fail on node"));
        is_named && verdict["level"] == "degraded" && verdict["writes"] == "limited"
    });
    stopped.kill();
    test.wait("writes to be available", || verdict()["writes"] == "available");
}

/// The transaction still blocks writes, although the restarted node has no record of it.
#[test]
fn the_verdict_names_a_transaction_that_has_outlasted_a_restart_of_its_node() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&["--commit-timeout-ms 4000 --leader manual"]);
    let (leader, follower) = (fixture.leader(), fixture.followers()[0]);
    let mut app = fixture.app(follower);
    fixture.test.wait("the lease", || app.rows("BEGIN IMMEDIATE").is_ok());
    fixture.test.kill(follower);
    fixture.test.start_node(follower);

    let test = &fixture.test;
    let verdict = || get(&test.node(leader).http, "/nodes?ver=2&details").json()["verdict"].take();
    test.wait("the verdict to name the node", || {
        verdict()["summary"].as_str().is_some_and(|it| it.contains("writes to main fail on node"))
    });
    app.rows("ROLLBACK").unwrap();
    test.wait("writes to be available", || verdict()["writes"] == "available");
    fixture.must_write_with_retries(&mut app);
}
