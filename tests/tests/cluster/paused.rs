//! An app is paused in a transaction while other nodes write more than its node can queue. The node's memory and log
//! stay bounded, its other databases continue, it reports the cause, and it repairs the replica once the app resumes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::cluster::NodeState as _;
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use serde_json::Value;

const FLAGS: &[&str] = &[
    "--queue-mib 1 --lease-timeout-ms 1000 --checkpoint-mib 1 --log-retain-mib 0",
    // The log is purged by whole segments.
    "--log-segment-mib 4",
    "--heartbeat-ms 150 --election-timeout-ms 3000",
];

/// The database's section of a node's `/status`.
fn status(fixture: &Fixture, node: u64) -> Value {
    fixture.test.node(node).database_status(DATABASE)
}

fn contains(value: &Value, what: &str) -> bool {
    value.as_str().is_some_and(|text| text.contains(what))
}

fn is_repaired(status: &Value) -> bool {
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
    let mut stopped_app = fixture.app(node);
    let held = fixture.number();
    stopped_app.request(&format!("hold {held}"), &["held"]);
    stopped_app.signal(Signal::SIGSTOP);

    // The replica lags and reports why. New entries are queued for it.
    fixture.must_write(&mut writer);
    let lags = || contains(&status(&fixture, node)["lagging"], "stopped in the middle");
    fixture.test.wait("the node to report the lag", lags);
    assert_eq!(status(&fixture, node)["fenced"], Value::Null);

    // Exceeds the queue limit.
    write_mib(&mut writer, 3);
    let fenced = || contains(&status(&fixture, node)["fenced"], "has stopped in the middle");
    fixture.test.wait("the replica to be fenced", fenced);
    let log_bytes = || fixture.test.node(node).store()["log_bytes"].as_u64().unwrap();
    // Neither its other databases nor its log wait for the app.
    let other = fixture.test.node(node).database("other");
    let mut other_app = fixture.idle_app();
    fixture.open_file(&mut other_app, &other, 15);
    other_app.rows("CREATE TABLE t(a)").unwrap();
    write_mib(&mut writer, 24);
    other_app.rows("INSERT INTO t VALUES (1)").unwrap();
    fixture.test.wait("the log to be purged", || log_bytes() < 16 << 20);
    assert!(status(&fixture, node)["queued"].as_u64().unwrap() < 100, "{}", status(&fixture, node));
    other_app.quit();

    // The replica is still fenced after a restart.
    fixture.test.kill(node);
    fixture.restart(node);
    let fenced = || contains(&status(&fixture, node)["fenced"], "an app was stopped");
    fixture.test.wait("the restarted node to report the fence", fenced);

    stopped_app.signal(Signal::SIGCONT);
    // The app has lost its connection, and with it the lease. It may notice only after it has sent the transaction. The
    // fenced node then can't determine the outcome.
    let verdict = stopped_app.request("commit", &["ack", "refused", "unknown"]);
    let is_uncommitted =
        ["refused", "unknown"].iter().any(|what| verdict.starts_with(&format!("{what} {held} ")));
    assert!(is_uncommitted, "{verdict}");
    fixture.test.wait("the state from another node", || is_repaired(&status(&fixture, node)));
    fixture.must_write(&mut stopped_app);
    fixture.must_write(&mut writer);
    fixture.check();
    let gone = || !fixture.test.node(node).dir.join("db/main.db-behind").exists();
    fixture.test.wait("the lag marker to be removed", gone);
    [stopped_app, writer].into_iter().for_each(App::quit);
}

/// The worker is blocked by the app while it holds a large transaction whose pages are only in the log.
#[test]
fn a_large_transaction_whose_parts_were_purged_is_fetched_from_a_peer() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(FLAGS);
    let node = fixture.followers()[0];
    let mut writer = fixture.app(fixture.leader());
    writer.rows("CREATE TABLE big(body BLOB)").unwrap();
    let mut stopped_app = fixture.app(node);
    stopped_app.request(&format!("hold {}", fixture.number()), &["held"]);
    stopped_app.signal(Signal::SIGSTOP);
    writer.rows("CREATE TABLE large AS SELECT randomblob(3000000)").unwrap();
    let large = status(&fixture, fixture.leader())["index"].as_u64();
    fixture.test.wait("the node to lag", || status(&fixture, node)["lagging"].is_string());
    fixture.test.wait("the parts to be purged", || {
        write_mib(&mut writer, 1);
        fixture.test.node(node).raft()["purged_index"].as_u64() > large
    });

    stopped_app.kill();
    fixture.test.wait("the state from another node", || is_repaired(&status(&fixture, node)));
    fixture.must_write(&mut writer);
    fixture.check();
    writer.quit();
}
