//! An app that stands still in a transaction on one node while others write more than that node keeps for it: its memory
//! and its log stay bounded, its other databases go on, it says what is wrong, and gets the state when the app goes on.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::cluster::NodeState as _;
use quire_tests::crash::{App, DATABASE, Scene, have_app};
use serde_json::Value;

const FLAGS: &[&str] = &[
    "--queue-mib 1 --lease-timeout-ms 1000 --checkpoint-mib 1 --log-retain-mib 0",
    "--heartbeat-ms 150 --election-timeout-ms 3000",
];

/// What `/status` says of the database on a node.
fn status(scene: &Scene, node: u64) -> Value {
    scene.test.node(node).database_status(DATABASE)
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
fn an_app_that_stands_still_costs_its_node_a_bounded_lag() {
    if !have_app() {
        return;
    }
    let mut scene = Scene::start(FLAGS);
    let leader = scene.leader();
    let node = scene.followers()[0];
    let mut writer = scene.app(leader);
    writer.rows("CREATE TABLE big(body BLOB)").unwrap();
    let mut asleep = scene.app(node);
    let held = scene.number();
    asleep.ask(&format!("hold {held}"), &["held"]);
    asleep.signal(Signal::SIGSTOP);

    // Its copy lags, and says why; what is written is kept for it.
    scene.must_write(&mut writer);
    let lags = || says(&status(&scene, node)["lagging"], "stopped in the middle");
    scene.test.wait("the node to say that it lags", lags);
    assert_eq!(status(&scene, node)["fenced"], Value::Null);

    // More than it keeps.
    write_mib(&mut writer, 3);
    let fenced = || says(&status(&scene, node)["fenced"], "has stopped in the middle");
    scene.test.wait("the node to give up", fenced);
    let log_bytes = || scene.test.node(node).store()["log_bytes"].as_u64().unwrap();
    // Neither its other databases nor its log wait for the app.
    let other = scene.test.node(node).database("other");
    let mut beside = scene.idle_app();
    scene.open_file(&mut beside, &other, 15);
    beside.rows("CREATE TABLE t(a)").unwrap();
    write_mib(&mut writer, 24);
    beside.rows("INSERT INTO t VALUES (1)").unwrap();
    scene.test.wait("the log to be purged", || log_bytes() < 16 << 20);
    assert!(status(&scene, node)["queued"].as_u64().unwrap() < 100, "{}", status(&scene, node));
    beside.quit();

    // A node that is started again knows what it lacks.
    scene.test.kill(node);
    scene.restart(node);
    let fenced = || says(&status(&scene, node)["fenced"], "an app was stopped");
    scene.test.wait("the restarted node to know", fenced);

    asleep.signal(Signal::SIGCONT);
    // Its connection is gone, and with it the lease. That may show only when it has sent the transaction: then the node,
    // which lacks the state, can't say what came of it.
    let verdict = asleep.ask("commit", &["ack", "refused", "unknown"]);
    let is_none = ["refused", "unknown"].iter().any(|what| verdict.starts_with(&format!("{what} {held} ")));
    assert!(is_none, "{verdict}");
    scene.test.wait("the state from another node", || is_healed(&status(&scene, node)));
    scene.must_write(&mut asleep);
    scene.must_write(&mut writer);
    scene.check();
    let gone = || !scene.test.node(node).dir.join("db/main.db-behind").exists();
    scene.test.wait("nothing to be missing any more", gone);
    [asleep, writer].into_iter().for_each(App::quit);
}

/// The worker waits for the app with a large transaction in hand, whose pages only the log has.
#[test]
fn a_large_transaction_whose_parts_were_purged_comes_from_another_node() {
    if !have_app() {
        return;
    }
    let scene = Scene::start(FLAGS);
    let node = scene.followers()[0];
    let mut writer = scene.app(scene.leader());
    writer.rows("CREATE TABLE big(body BLOB)").unwrap();
    let mut asleep = scene.app(node);
    asleep.ask(&format!("hold {}", scene.number()), &["held"]);
    asleep.signal(Signal::SIGSTOP);
    writer.rows("CREATE TABLE large AS SELECT randomblob(3000000)").unwrap();
    let large = status(&scene, scene.leader())["index"].as_u64();
    scene.test.wait("the node to lag", || status(&scene, node)["lagging"].is_string());
    scene.test.wait("the parts to be purged", || {
        write_mib(&mut writer, 1);
        scene.test.node(node).raft()["purged_index"].as_u64() > large
    });

    asleep.kill();
    scene.test.wait("the state from another node", || is_healed(&status(&scene, node)));
    scene.must_write(&mut writer);
    scene.check();
    writer.quit();
}
