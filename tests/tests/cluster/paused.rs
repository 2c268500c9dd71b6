//! An app that stands still in a transaction on one node while others write more than that node keeps for it: its memory
//! and its log stay bounded, its other databases go on, it says what is wrong, and gets the state when the app goes on.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::cluster::NodeState as _;
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use serde_json::Value;

const FLAGS: &[&str] = &[
    "--queue-mib 1 --lease-timeout-ms 1000 --checkpoint-mib 1 --log-retain-mib 0",
    "--heartbeat-ms 150 --election-timeout-ms 3000",
];

/// What `/status` says of the database on a node.
fn status(fixture: &Fixture, node: u64) -> Value {
    fixture.test.node(node).database_status(DATABASE)
}

fn says(value: &Value, what: &str) -> bool {
    value.as_str().is_some_and(|text| text.contains(what))
}

fn is_healed(status: &Value) -> bool {
    status["name"] == DATABASE && status["fenced"].is_null() && status["lagging"].is_null()
}

fn write_mib(app: &mut App, mib: usize) {
    for _ in 0..4 * mib {
        app.rows("INSERT INTO big VALUES (randomblob(262144))").unwrap();
        app.rows("DELETE FROM big WHERE rowid % 8 <> 0").unwrap();
    }
}

#[test]
fn a_paused_app_causes_a_bounded_backlog() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(FLAGS);
    let leader = fixture.leader();
    let node = fixture.followers()[0];
    let mut writer = fixture.app(leader);
    writer.rows("CREATE TABLE big(body BLOB)").unwrap();
    let mut asleep = fixture.app(node);
    let held = fixture.number();
    asleep.ask(&format!("hold {held}"), &["held"]);
    asleep.signal(Signal::SIGSTOP);

    // Its copy lags, and says why; what is written is kept for it.
    fixture.must_write(&mut writer);
    let lags = || says(&status(&fixture, node)["lagging"], "stopped in the middle");
    fixture.test.wait("the node to say that it lags", lags);
    assert_eq!(status(&fixture, node)["fenced"], Value::Null);

    // More than it keeps.
    write_mib(&mut writer, 3);
    let fenced = || says(&status(&fixture, node)["fenced"], "has stopped in the middle");
    fixture.test.wait("the node to give up", fenced);
    let log_bytes = || fixture.test.node(node).store()["log_bytes"].as_u64().unwrap();
    // Neither its other databases nor its log wait for the app.
    let other = fixture.test.node(node).database("other");
    let mut beside = fixture.idle_app();
    fixture.open_file(&mut beside, &other, 15);
    beside.rows("CREATE TABLE t(a)").unwrap();
    write_mib(&mut writer, 24);
    beside.rows("INSERT INTO t VALUES (1)").unwrap();
    fixture.test.wait("the log to be purged", || log_bytes() < 16 << 20);
    assert!(status(&fixture, node)["queued"].as_u64().unwrap() < 100, "{}", status(&fixture, node));
    beside.quit();

    // A node that is started again knows what it lacks.
    fixture.test.kill(node);
    fixture.restart(node);
    let fenced = || says(&status(&fixture, node)["fenced"], "an app was stopped");
    fixture.test.wait("the restarted node to know", fenced);

    asleep.signal(Signal::SIGCONT);
    // Its connection is gone, and with it the lease. That may show only when it has sent the transaction: then the node,
    // which lacks the state, can't say what came of it.
    let verdict = asleep.ask("commit", &["ack", "refused", "unknown"]);
    let is_none = ["refused", "unknown"].iter().any(|what| verdict.starts_with(&format!("{what} {held} ")));
    assert!(is_none, "{verdict}");
    fixture.test.wait("the state from another node", || is_healed(&status(&fixture, node)));
    fixture.must_write(&mut asleep);
    fixture.must_write(&mut writer);
    fixture.check();
    let gone = || !fixture.test.node(node).dir.join("db/main.db-behind").exists();
    fixture.test.wait("nothing to be missing any more", gone);
    [asleep, writer].into_iter().for_each(App::quit);
}

/// The worker waits for the app with a large transaction in hand, whose pages only the log has.
#[test]
fn a_large_transaction_whose_parts_were_purged_is_fetched_from_a_peer() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(FLAGS);
    let node = fixture.followers()[0];
    let mut writer = fixture.app(fixture.leader());
    writer.rows("CREATE TABLE big(body BLOB)").unwrap();
    let mut asleep = fixture.app(node);
    asleep.ask(&format!("hold {}", fixture.number()), &["held"]);
    asleep.signal(Signal::SIGSTOP);
    writer.rows("CREATE TABLE large AS SELECT randomblob(3000000)").unwrap();
    let large = status(&fixture, fixture.leader())["index"].as_u64();
    fixture.test.wait("the node to lag", || status(&fixture, node)["lagging"].is_string());
    fixture.test.wait("the parts to be purged", || {
        write_mib(&mut writer, 1);
        fixture.test.node(node).raft()["purged_index"].as_u64() > large
    });

    asleep.kill();
    fixture.test.wait("the state from another node", || is_healed(&status(&fixture, node)));
    fixture.must_write(&mut writer);
    fixture.check();
    writer.quit();
}
