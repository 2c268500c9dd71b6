//! Cluster-wide settings: members inherit them, `quire config` changes them, and conflicting flags are reported.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::{Site, write};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::{self, post};
use quire_tests::scaled_timeout;
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader};

fn config(test: &TestCluster, words: &[&str]) {
    quire_json(&[&["config"], words, &["--http-addr", &test.node(1).http]].concat());
}

fn wait_setting(test: &TestCluster, key: &str, value: Option<&str>) {
    let running = || test.cluster.nodes.iter().filter(|node| node.is_running());
    let has = |node: &&quire_node::cli::local::LocalNode| {
        node.is_responding() && node.store()["settings"][key].as_str() == value
    };
    test.wait(&format!("{key} to be {value:?}"), || running().all(|node| has(&node)));
}

/// Uploads continue when a node without `--archive` leads.
#[test]
fn members_without_flags_continue_the_archive() {
    let site = Site::new();
    let mut test = TestCluster::prepare(3, &["--log-retain-mib", "0"]);
    test.node_mut(1).set_flags(&["--archive", &site.path()]);
    test.start_node(1);
    site.wait_recorded(&test, write(&test, "main", 1));
    // The second node gets the settings by the log, the third one by a snapshot.
    test.start_node(2);
    test.wait_voters(&[1, 2]);
    test.wait("the log to be purged", || http::snapshot(&test.node(1).http, "").status == 200);
    test.start_node(3);
    test.wait_voters(&[1, 2, 3]);
    test.stop(1);
    test.node_mut(1).set_flags(&[]);
    test.start_node(1);
    for (leader, rows) in [(2, "1,2"), (3, "1,2,3"), (1, "1,2,3,1")] {
        test.make_leader(leader);
        site.wait_recorded(&test, write(&test, "main", leader));
        assert_eq!(site.rows(&[]), rows);
    }
    let follower = test.node(2);
    test.wait("a follower to read the record", || follower.store()["archive"]["complete_until"].is_u64());
}

#[test]
fn a_flag_takes_effect_when_it_changes_and_is_reported_when_it_disagrees() {
    const KEY: &str = "max-transaction-mib";
    let mut test = TestCluster::start(3, &["--max-transaction-mib", "1"]);
    let is_accepted = |test: &TestCluster| {
        let sql = json!(["CREATE TABLE IF NOT EXISTS b(x)", "INSERT INTO b VALUES (randomblob(3000000))"]);
        post(&test.node(test.leader()).http, "/db/execute?transaction", &sql.to_string()).is_done()
    };
    assert!(!is_accepted(&test));
    config(&test, &["set", KEY, "8"]);
    wait_setting(&test, KEY, Some("8"));
    assert!(is_accepted(&test));
    test.stop(2);
    test.start_node(2);
    wait_setting(&test, KEY, Some("8"));
    let status = String::from_utf8(quire(&["status", "--http-addr", &test.node(1).http]).stdout).unwrap();
    assert!(status.contains("node 2: --max-transaction-mib 1 is ignored, as the cluster has 8"), "{status}");

    test.stop(3);
    test.node_mut(3).set_flags(&["--max-transaction-mib", "2"]);
    test.start_node(3);
    wait_setting(&test, KEY, Some("2"));
    assert!(!is_accepted(&test));
    config(&test, &["unset", KEY]);
    wait_setting(&test, KEY, None);
    assert!(is_accepted(&test));

    for (words, why) in [
        (&["set", KEY, "many"][..], "is not a number"),
        (&["set", "archive", "bucket"], "s3://BUCKET/PREFIX"),
        (&["unset", "archiv"], "is not a cluster setting"),
        (&["get", KEY], "is not set"),
    ] {
        let output = quire_fails(&[&["config"], words, &["--http-addr", &test.node(1).http]].concat());
        assert!(output.contains(why), "{words:?}: {output}");
    }
}

/// Without that file, the node can't tell that a flag has changed. The flag then has no effect, and the warning says why.
#[test]
fn an_unreadable_flags_file_is_reported_and_replaced() {
    const KEY: &str = "max-transaction-mib";
    let mut test = TestCluster::start(1, &["--max-transaction-mib 1"]);
    config(&test, &["set", KEY, "8"]);
    test.stop(1);
    let path = test.node(1).dir.join("flags");
    let warning = format!("can't read {}", path.display());
    assert!(!test.node(1).log().contains(&warning), "a new node has no such file");
    std::fs::write(&path, "{").unwrap();
    test.node_mut(1).set_flags(&["--max-transaction-mib 2"]);
    test.start_node(1);
    let stored = json!({ KEY: "2" }).to_string();
    test.wait("the file to be replaced", || std::fs::read_to_string(&path).unwrap() == stored);
    wait_setting(&test, KEY, Some("8"));
    assert!(test.node(1).log().contains(&warning), "{}", test.node(1).log());
}

#[test]
fn a_feed_is_turned_on_and_off_while_the_node_runs() {
    let test = TestCluster::start(1, &[]);
    let address = &test.node(1).http;
    write(&test, "main", 1);
    let follow = |from: &str| {
        let mut stream = http::connect(address, scaled_timeout()).unwrap();
        http::send(&mut stream, "GET", &format!("/db/changes{from}"), &[], b"").unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        (lines.next().unwrap(), lines)
    };
    let mut skipped = None;
    for row in [777, 888] {
        test.wait("there to be no feed", || follow("").0.contains("409"));
        config(&test, &["set", "changes", "main"]);
        test.wait("the feed to begin", || follow("").0.contains("200"));
        // A commit without a feed is delivered from the log, or reported as gone.
        if let Some(entry) = skipped {
            let (status, mut lines) = follow(&format!("?from={}", entry - 1));
            if !status.contains("410") {
                let first = lines.find_map(|line| {
                    serde_json::from_str::<Value>(&line)
                        .ok()
                        .filter(|line| line.is_object() && line["index"] != entry - 1)
                });
                let first = first.unwrap();
                assert!(first["index"] == entry && first["events"].is_array(), "{status}: {first}");
            }
        }
        let (_, mut lines) = follow("");
        write(&test, "main", row);
        assert!(lines.any(|line| line.contains(&format!(":{row}"))));
        config(&test, &["unset", "changes"]);
        // The stream ends.
        lines.for_each(drop);
        skipped = Some(write(&test, "main", 2));
    }
}
