//! `quire events` and `--notify`, on real nodes. The server's unit tests cover what depends on time.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::cli::local::LocalNode;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::http;
use quire_tests::programs;
use quire_tests::receiver::Receiver;
use quire_tests::standby::Standby;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What `quire events` prints.
fn story(node: &LocalNode, since: &str) -> String {
    let output = quire(&["events", "--since", since, "--http-addr", &node.http]);
    String::from_utf8(output.stdout).unwrap()
}

/// The texts that a receiver has accepted.
fn texts(receiver: &Receiver) -> Vec<String> {
    let requests = receiver.requests();
    let accepted = requests.iter().filter(|request| request.status == Some(200));
    accepted.map(|request| request.body["text"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_failover_is_told_and_the_last_node_reports_without_a_quorum() {
    let receiver = Receiver::start(|_| Some(200));
    let mut test = TestCluster::prepare(3, &[]);
    for node in &mut test.cluster.nodes {
        node.set_flags(&[QUICK_ELECTIONS, &format!("--node-name m{} --notify {}", node.id, receiver.url)]);
    }
    test.start_all();
    let start =
        |id| Standby::with_flags(&programs().quire, test.node(id), &["--single=shop"], &["sleep", "1000"]);
    let told =
        |test: &TestCluster, id, text: &str| test.wait(text, || story(test.node(id), "-1h").contains(text));
    let active = start(1);
    told(&test, 3, "app shop has started on node m1");
    let standby = start(2);
    test.wait("the standby", || {
        let status = quire(&["status", "--json", "--http-addr", &test.node(2).http]);
        serde_json::from_slice(&status.stdout)
            .is_ok_and(|it: serde_json::Value| it["apps"][0]["ready"][0] == "2")
    });
    let before = story(test.node(3), "-1h").lines().count();

    test.kill(1);
    drop(active);
    let failover = "app shop has failed over from node m1 to node m2: node m1 doesn't respond";
    test.wait("the message", || texts(&receiver).iter().any(|text| text.contains(failover)));
    told(&test, 3, failover);
    let all = story(test.node(3), "-1h");
    assert!(all.contains("node m1 is down") && all.lines().count() - before < 10, "{all}");

    test.kill(2);
    drop(standby);
    told(&test, 3, "on node m3, no quorum");
    test.wait("the message", || texts(&receiver).iter().any(|text| text.contains("the cluster is down")));
    test.stop(3);
    test.start_node(3);
    told(&test, 3, "node m3 is stopping");
    assert!(story(test.node(3), "-1h").contains(failover));
    assert_eq!(story(test.node(3), "2100-01-01"), "");
}

/// A node whose `--notify` has a secret in its URL, and a receiver that responds with 500 until the flag is set.
fn with_failing_receiver() -> (TestCluster, Receiver, Arc<AtomicBool>) {
    let accepts = Arc::new(AtomicBool::new(false));
    let receiver = Receiver::start({
        let accepts = accepts.clone();
        move |_| Some(if accepts.load(Ordering::Relaxed) { 200 } else { 500 })
    });
    let test = TestCluster::start(1, &["--pipeline on --notify", &format!("{}/s3cret", receiver.url)]);
    (test, receiver, accepts)
}

#[test]
fn the_notify_command_reports_whether_its_message_has_arrived() {
    let (test, receiver, accepts) = with_failing_receiver();
    let notify = ["notify", "--http-addr", &test.node(1).http];
    let error = quire_fails(&notify);
    assert!(error.contains("responded with 500") && !error.contains("s3cret"), "{error}");
    accepts.store(true, Ordering::Relaxed);
    quire_json(&notify);
    assert!(texts(&receiver).iter().any(|text| text.contains("a test")), "{:?}", texts(&receiver));
}

#[test]
fn a_failed_delivery_shows_in_the_status_and_is_retried() {
    let (test, receiver, accepts) = with_failing_receiver();
    let node = test.node(1);
    let status = || quire_json(&["status", "--http-addr", &node.http]).to_string();
    // This causes an event: the flag is now ignored, which is a warning.
    quire_json(&["config", "set", "pipeline", "off", "--http-addr", &node.http]);
    test.wait("the finding", || status().contains("notify-failing"));
    for shown in [status(), node.log(), story(node, "-1h"), http::get(&node.http, "/debug/vars").body] {
        assert!(!shown.contains("s3cret"), "{shown}");
    }

    accepts.store(true, Ordering::Relaxed);
    test.wait("the finding to end", || !status().contains("notify-failing"));
    assert!(texts(&receiver)[0].contains("--pipeline on is ignored"), "{:?}", texts(&receiver));
}

/// A webhook that responds with 404 may have been deleted, so the message isn't retried until `quire notify` succeeds.
#[test]
fn a_rejected_message_waits_for_a_successful_test() {
    let receiver = Receiver::start(|number| Some(if number < 4 { 404 } else { 200 }));
    let test = TestCluster::start(1, &["--pipeline on --notify", &receiver.url]);
    let run =
        |words: &[&str]| quire_json(&[words, &["--http-addr", &test.node(1).http]].concat()).to_string();
    // The flag is now ignored, which is a warning.
    run(&["config", "set", "pipeline", "off"]);
    test.wait("the first attempt", || !receiver.requests().is_empty());
    test.wait("the finding", || run(&["status"]).contains("repair the webhook"));
    run(&["notify"]);
    test.wait("the message", || {
        texts(&receiver).iter().any(|text| text.contains("--pipeline on is ignored"))
    });
    assert!(!run(&["status"]).contains("notify-failing"));
}

#[test]
fn a_revert_is_an_event_but_a_fork_is_not() {
    let archive = tempfile::tempdir().unwrap();
    let test = TestCluster::start(1, &[&format!("--archive {}", archive.path().display())]);
    let node = test.node(1);
    assert!(http::post(&node.http, "/db/execute", r#"["CREATE TABLE t(n)"]"#).is_done());
    let at = node.database_status("main")["index"].to_string();
    assert!(http::post(&node.http, "/db/execute", r#"["INSERT INTO t VALUES (1)"]"#).is_done());
    quire_json(&["db", "fork", "copy", "--db", "main", "--at", &at, "--http-addr", &node.http]);
    assert!(!story(node, "-1h").contains("revert"));
    quire_json(&["db", "revert", "--db", "main", "--at", &at, "--yes", "--http-addr", &node.http]);
    assert!(story(node, "-1h").contains("database main: a revert was requested"));
}
