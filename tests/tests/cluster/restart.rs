//! Node restarts. With no app attached, a node rebuilds the WAL and wal-index from the log; with an app attached, it
//! resumes from them. Reads never go back in time.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_raft::rng::{Rng, seed};
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::step;
use serde_json::Value;
use std::thread::sleep;
use std::time::Duration;

const FLAGS: &str = "--commit-timeout-ms 3000 --checkpoint-mib 1";

fn start() -> Fixture {
    Fixture::start(&[QUICK_ELECTIONS, FLAGS])
}

/// For tests that restart nodes both before and after their first checkpoint.
fn start_without_idle_checkpoints() -> Fixture {
    Fixture::start(&[QUICK_ELECTIONS, FLAGS, NO_IDLE_CHECKPOINTS])
}

#[test]
fn restarted_nodes_rebuild_the_wal_if_no_app_is_attached() {
    if !have_app() {
        return;
    }
    let mut fixture = start_without_idle_checkpoints();
    step("no checkpoint", || restart_without_app(&mut fixture, &[false, true]));
    checkpoints(&fixture);
    step("after checkpoints", || restart_without_app(&mut fixture, &[false]));
    step("WAL and shm gone", || remove_wal_and_shm(&mut fixture));
}

#[test]
fn restarted_nodes_resume_if_an_app_is_attached() {
    if !have_app() {
        return;
    }
    app_attached(&mut start());
}

#[test]
fn restarted_nodes_serve_no_older_state() {
    if !have_app() {
        return;
    }
    let mut fixture = start_without_idle_checkpoints();
    step("no checkpoint", || never_older(&mut fixture));
    checkpoints(&fixture);
    step("after checkpoints", || never_older(&mut fixture));
}

#[test]
fn restarted_nodes_lose_nothing_when_killed_under_load() {
    if !have_app() {
        return;
    }
    let mut fixture = start();
    checkpoints(&fixture);
    step("all at once", || all_at_once(&mut fixture));
    step("in checkpoints", || killed_in_checkpoints(&mut fixture));
}

#[test]
fn a_clean_restart_logs_no_warning() {
    let mut test = TestCluster::start(3, &[]);
    for node in [1, 2, 3] {
        test.stop(node);
        test.start_node(node);
        test.wait("the node", || test.node(node).is_ready());
        test.leader();
    }
    let logs: Vec<String> = [1, 2, 3].map(|node| test.node(node).log()).into();
    let warnings: Vec<&str> =
        logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains(" WARN ")).collect();
    assert!(warnings.is_empty(), "{warnings:#?}");
}

/// The killed leader restarts at once and can be re-elected. The other nodes must not wait for their connections to its old
/// process to time out.
#[test]
fn apps_of_other_nodes_write_once_a_killed_leader_is_back() {
    let mut test = TestCluster::start(3, &[]);
    let (leader, others) = test.roles();
    let app = test.open(others[0], "app");
    app.execute_batch("CREATE TABLE t(a)").unwrap();
    test.kill(leader);
    test.start_node(leader);
    app.busy_timeout(Duration::from_secs(10)).unwrap();
    app.execute_batch("INSERT INTO t VALUES (1)").unwrap();
}

/// The database's section of a node's `/status`.
fn database(fixture: &Fixture, node: u64) -> Value {
    fixture.test.node(node).database_status(DATABASE)
}

fn durable(fixture: &Fixture, node: u64) -> u64 {
    database(fixture, node)["durable_index"].as_u64().unwrap_or_default()
}

/// The last line of a node's log about opening the database.
fn opening(fixture: &Fixture, node: u64) -> String {
    let log = fixture.test.node(node).log();
    let ours = format!("database=\"{DATABASE}\"");
    let line = log.lines().rfind(|line| line.contains(&ours) && line.contains("plan="));
    line.unwrap_or_else(|| panic!("node {node} never opened {DATABASE}\n{log}")).to_owned()
}

/// Writes some transactions on the leader, and leaves no app attached.
fn write_some(fixture: &Fixture, count: usize) {
    let mut app = fixture.app(fixture.leader());
    for _ in 0..count {
        fixture.must_write(&mut app);
    }
    app.quit();
}

fn restart_without_app(fixture: &mut Fixture, roles: &[bool]) {
    for &leads in roles {
        for gracefully in [false, true] {
            write_some(fixture, 10);
            let node = if leads { fixture.leader() } else { fixture.followers()[0] };
            fixture.test.wait_applied(DATABASE);
            let before = durable(fixture, node);
            if gracefully {
                fixture.test.stop(node);
            } else {
                fixture.test.kill(node);
            }
            fixture.leader();
            write_some(fixture, 5);
            fixture.restart(node);
            assert!(opening(fixture, node).contains("plan=Rebuild"), "{}", opening(fixture, node));
            let after = durable(fixture, node);
            assert!(after >= before, "durable index {before} before, {after} after");
            fixture.check();
        }
    }
}

fn app_attached(fixture: &mut Fixture) {
    for leads in [false, true] {
        write_some(fixture, 3);
        let node = if leads { fixture.leader() } else { fixture.followers()[0] };
        fixture.test.wait_applied(DATABASE);
        let mut reader = fixture.app(node);
        reader.rows("BEGIN").unwrap();
        let before = reader.number("SELECT count(*) FROM log");
        fixture.test.kill(node);
        assert_eq!(reader.number("SELECT count(*) FROM log"), before);
        fixture.leader();
        write_some(fixture, 3);
        fixture.restart(node);
        assert!(opening(fixture, node).contains("plan=Resume"), "{}", opening(fixture, node));
        fixture.test.wait_applied(DATABASE);
        assert_eq!(reader.number("SELECT count(*) FROM log"), before, "its snapshot");
        reader.rows("COMMIT").unwrap();
        assert_eq!(reader.number("SELECT count(*) FROM log"), before + 12, "the later commits");
        // On the same connection, as soon as its node leads.
        fixture.test.make_leader(node);
        fixture.must_write(&mut reader);
        reader.quit();
        fixture.check();
    }
}

/// A restarted node serves no state that is older than what it has served before.
fn never_older(fixture: &mut Fixture) {
    for round in 0..6 {
        let mut app = fixture.app(fixture.leader());
        fixture.load(&mut app);
        let node = if round % 3 == 2 { fixture.leader() } else { fixture.followers()[0] };
        let mut reader = fixture.app(node);
        fixture.wait_acks(5);
        let mut seen = 0;
        for _ in 0..10 {
            seen = reader.number("SELECT n FROM total");
        }
        reader.kill();
        if round % 2 == 1 {
            app.request("stop", &["loaded"]);
            let mut reader = fixture.app(node);
            fixture.test.wait_applied(DATABASE);
            seen = reader.number("SELECT n FROM total");
            reader.kill();
        }
        if round % 3 == 2 {
            // Not attached to the node that is to be restarted.
            app.kill();
        }
        fixture.test.kill(node);
        fixture.test.start_node(node);
        let mut reader = fixture.idle_app();
        fixture.open(&mut reader, node, 15);
        let now = reader.number("SELECT n FROM total");
        assert!(now >= seen, "{seen} transactions before, {now} after\n{}", fixture.test.cluster.logs(20));
        fixture.wait_ready(node);
    }
    fixture.check();
}

/// Writes until every node has checkpointed.
fn checkpoints(fixture: &Fixture) {
    let before: Vec<u64> = (1..=3).map(|id| durable(fixture, id)).collect();
    let mut app = fixture.app(fixture.leader());
    fixture.load(&mut app);
    let moved = || (1..=3).zip(&before).all(|(id, before)| durable(fixture, id) > *before);
    fixture.test.wait("checkpoints on all nodes", moved);
    app.request("stop", &["loaded"]);
    app.quit();
    fixture.check();
}

fn remove_wal_and_shm(fixture: &mut Fixture) {
    for id in 1..=3 {
        write_some(fixture, 3);
        fixture.test.kill(id);
        let file = fixture.test.node(id).database(DATABASE);
        for suffix in ["-wal", "-shm"] {
            std::fs::remove_file(format!("{}{suffix}", file.display())).unwrap();
        }
        fixture.leader();
        fixture.restart(id);
        fixture.check();
    }
}

fn all_at_once(fixture: &mut Fixture) {
    for attached in [false, true] {
        let mut apps: Vec<App> = (1..=3).map(|id| fixture.app_with(id, &[], 2)).collect();
        for app in &mut apps {
            fixture.load(app);
        }
        fixture.wait_acks(20);
        for id in 1..=3 {
            fixture.test.kill(id);
        }
        if !attached {
            apps.clear();
        }
        for id in 1..=3 {
            fixture.test.start_node(id);
        }
        if attached {
            fixture.wait_acks(5);
        }
        for app in &mut apps {
            app.request("stop", &["loaded"]);
        }
        fixture.check();
    }
}

fn killed_in_checkpoints(fixture: &mut Fixture) {
    let mut rng = Rng::new(seed());
    let mut app = fixture.app_with(fixture.leader(), &[], 2);
    fixture.load(&mut app);
    for round in 0..10 {
        let leader = fixture.leader();
        // At 1 MiB of pages, a checkpoint comes every few dozen of these transactions.
        fixture.wait_acks(10);
        sleep(rng.millis(0, 300));
        let leads = round % 4 == 3;
        let node = if leads { leader } else { fixture.followers()[rng.index(2)] };
        fixture.test.kill(node);
        if leads {
            let detached = rng.below(2) == 0;
            if detached {
                app.kill();
                app = fixture.idle_app();
            } else {
                app.request("stop", &["loaded"]);
            }
            let new = fixture.leader();
            fixture.open(&mut app, new, 2);
            fixture.load(&mut app);
        }
        fixture.restart(node);
    }
    app.request("stop", &["loaded"]);
    fixture.check();
}
