//! Apps write on any node: with fair scheduling, across leader changes, and with correctly reported outcomes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::hosts::rows;
use quire_tests::step;
use serde_json::Value;
use std::collections::BTreeMap;

#[test]
fn apps_write_on_any_node() {
    if !have_app() {
        return;
    }
    // Long enough to keep the leader on a busy machine, short enough for a quick failover.
    let steady = ["--heartbeat-ms", "150", "--election-timeout-ms", "1500"];
    let mut fixture =
        Fixture::start(&[&steady[..], &["--lease-timeout-ms", "2000", "--part-kib", "256"]].concat());
    step("each node", || each_node(&fixture));
    step("twelve writers", || twelve_writers(&fixture));
    step("a large transaction", || large(&fixture));
    step("stopped in a transaction", || stopped(&fixture));
    step("killed leaders", || killed_leaders(&mut fixture));
    fixture.check();
}

/// An app on each node writes, and sees the writes of the others.
fn each_node(fixture: &Fixture) {
    let mut apps: Vec<App> = (1..=3).map(|node| fixture.app(node)).collect();
    for round in 0..4 {
        for app in &mut apps {
            fixture.must_write(app);
            assert!(app.number("SELECT n FROM total") > round, "an app reads its own write");
        }
    }
    assert_eq!(fixture.check(), 12);
    apps.into_iter().for_each(App::quit);
}

/// All writers make progress, and none starves.
fn twelve_writers(fixture: &Fixture) {
    let mut apps: Vec<App> = (0..12).map(|n| fixture.app(1 + n % 3)).collect();
    apps.iter_mut().for_each(|app| fixture.load(app));
    fixture.wait_acks(240);
    let counts: Vec<usize> = apps.iter().map(|app| app.verdicts("ack")).collect();
    println!("commits of each writer: {counts:?}");
    let all: usize = counts.iter().sum();
    assert!(counts.iter().all(|&count| count * 12 * 4 >= all), "a writer starves: {counts:?}");
    for app in &mut apps {
        app.request("sql SELECT 1", &["loaded"]);
        app.wait_for(&["done"]);
        // Refusals are tolerated: on a busy machine the leader may change, which is unrelated to fairness.
        let refused = |line: &&String| line.starts_with("refused ") || line.starts_with("busy ");
        app.lines().iter().filter(refused).for_each(|line| println!("{line}"));
    }
    apps.into_iter().for_each(App::quit);
}

/// An app on a follower commits one multi-part transaction and rolls back another.
fn large(fixture: &Fixture) {
    let follower = fixture.followers()[0];
    let mut app = fixture.app(follower);
    app.rows("CREATE TABLE big(body BLOB)").unwrap();
    app.rows("INSERT INTO big VALUES (randomblob(2000000))").unwrap();
    app.rows("BEGIN IMMEDIATE").unwrap();
    app.rows("INSERT INTO big VALUES (randomblob(2000000))").unwrap();
    app.rows("ROLLBACK").unwrap();
    fixture.must_write(&mut app);
    app.quit();
    fixture.check();
    for node in &fixture.test.cluster.nodes {
        let found = rows(&node.database(DATABASE), "SELECT count(*), sum(length(body)) FROM big");
        assert_eq!(found, ["1|2000000"], "node {}", node.id);
    }
}

/// An app that is stopped in a transaction loses its lease, on any node. Its COMMIT is then refused.
fn stopped(fixture: &Fixture) {
    let leader = fixture.leader();
    for node in [fixture.followers()[0], leader] {
        let elsewhere = (1..=3).find(|&other| other != node && other != leader).unwrap();
        let mut stopped_app = fixture.app(node);
        let mut same_node_app = fixture.app_with(node, &[], 0);
        let mut other = fixture.app(elsewhere);
        let n = fixture.number();
        stopped_app.request(&format!("hold {n}"), &["held"]);
        stopped_app.signal(Signal::SIGSTOP);
        fixture.must_write(&mut other);
        fixture.must_write(&mut other);
        // An app on the same node has to wait for the WAL, but doesn't block writers on other nodes.
        let verdict = fixture.write(&mut same_node_app);
        assert!(verdict.starts_with("busy "), "{verdict}");
        fixture.must_write(&mut other);
        stopped_app.signal(Signal::SIGCONT);
        let verdict = stopped_app.request("commit", &["ack", "refused", "unknown"]);
        assert!(verdict.starts_with(&format!("refused {n} ")), "{verdict}");
        assert!(verdict.contains("lease"), "the error names the cause: {verdict}");
        fixture.must_write(&mut stopped_app);
        // With a busy timeout of 0, even a short wait for a lock would fail.
        same_node_app.rows("PRAGMA busy_timeout = 5000").unwrap();
        fixture.must_write(&mut same_node_app);
        [stopped_app, same_node_app, other].into_iter().for_each(App::quit);
    }
    fixture.check();
}

/// Nodes are killed and paused while apps on all nodes commit. Every outcome matches the log, and each transaction id
/// in an error message can be looked up.
fn killed_leaders(fixture: &mut Fixture) {
    let before = fixture.verdicts().acked.len();
    let mut apps: Vec<(u64, App)> = (1..=3).map(|node| (node, fixture.app(node))).collect();
    for (_, app) in &mut apps {
        fixture.load(app);
    }
    let mut outcomes = BTreeMap::new();
    for round in 0..4 {
        fixture.wait_acks(20);
        let leader = fixture.leader();
        if round == 1 {
            // The others see a partition. When the leader resumes, it doesn't know that it was deposed.
            fixture.test.node(leader).signal(Signal::SIGSTOP).unwrap();
            fixture.wait_acks(10);
            fixture.test.node(leader).signal(Signal::SIGCONT).unwrap();
        } else {
            // The last round kills a follower: its apps reconnect and query their outcomes.
            let node = if round == 3 { fixture.followers()[0] } else { leader };
            fixture.test.kill(node);
            fixture.wait_acks(10);
            fixture.restart(node);
        }
        look_up(fixture, &apps, &mut outcomes);
    }
    fixture.wait_acks(20);
    for (_, app) in &mut apps {
        app.request("sql SELECT 1", &["loaded"]);
        app.wait_for(&["done"]);
        println!("slowest verdict: {:.1} s", app.slowest());
    }
    look_up(fixture, &apps, &mut outcomes);
    fixture.check();
    let found = fixture.check_file(&fixture.test.node(1).database(DATABASE));
    for (n, outcome) in &outcomes {
        assert_eq!(outcome["outcome"] == "committed", found.contains(n), "{n}: {outcome}");
    }
    let (acked, refused, unknown) = {
        let verdicts = fixture.verdicts();
        (verdicts.acked.len() - before, verdicts.refused.len(), verdicts.unknown.len())
    };
    println!("{acked} acknowledged, {refused} refused, {unknown} unknown, {} looked up", outcomes.len());

    let http = fixture.test.node(1).http.clone();
    let never = "00000000000000000000000000000007";
    let outcome = quire_json(&["tx", never, "--db", DATABASE, "--http-addr", &http]);
    assert_eq!(outcome["outcome"], "not in the log", "{outcome}");
    // The result is definite if the node remembers everything after the transaction's base.
    let since = outcome["databases"][0]["since"].as_u64().unwrap();
    let base = (since - 1).to_string();
    let outcome = quire_json(&["tx", never, "--db", DATABASE, "--base", &base, "--http-addr", &http]);
    assert_eq!(outcome["outcome"], "not in the log", "{outcome}");
    let why = quire_fails(&["tx", "xyz", "--http-addr", &http]);
    assert!(why.contains("32 hexadecimal digits"), "{why}");
    apps.into_iter().for_each(|(_, app)| app.quit());
}

/// Looks up the outcomes of transaction ids that the apps have reported since the last call.
fn look_up(fixture: &Fixture, apps: &[(u64, App)], outcomes: &mut BTreeMap<u64, Value>) {
    let http = fixture.test.node(fixture.leader()).http.clone();
    for line in apps.iter().flat_map(|(_, app)| app.lines()) {
        let id = line.split("transaction ").nth(1).and_then(|rest| rest.split(' ').next());
        let n = line.split(' ').nth(1).and_then(|n| n.parse().ok());
        if let (Some(id), Some(n)) = (id, n) {
            outcomes
                .entry(n)
                .or_insert_with(|| quire_json(&["tx", id, "--db", DATABASE, "--http-addr", &http]));
        }
    }
}
