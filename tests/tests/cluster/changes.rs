//! The change feed: a client that resumes from its last position gets every change despite node failures, and never
//! blocks writers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_raft::rng::{Rng, seed};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{App, Fixture, have_app};
use quire_tests::feed::{Lines, Replica};
use quire_tests::http::{ok, post};
use quire_tests::{is_long, retry, wait};
use serde_json::{Value, json};
use std::sync::OnceLock;
use std::thread::{scope, sleep};

fn write(address: &str, sql: &str) -> u64 {
    let body = json!([sql]).to_string();
    let response = post(address, "/db/execute?transaction&raft_index&timeout=10s", &body);
    assert!(response.is_done(), "{sql:.100}: {response:?}");
    response.json()["raft_index"].as_u64().unwrap()
}

fn feed(address: &str, query: &str) -> Lines {
    let opened = retry(|| {
        Lines::open(address, query, &[])?.map_err(|(status, why)| anyhow::anyhow!("{status}: {why}"))
    });
    opened.unwrap()
}

/// Stops the client on drop, even if the test panics.
struct StopClient<'a>(&'a OnceLock<u64>);

impl Drop for StopClient<'_> {
    fn drop(&mut self) {
        let _ = self.0.set(0);
    }
}

/// Apps write on three nodes, which are killed one after the other, and so are some apps.
#[test]
fn a_feed_client_gets_every_row_across_node_crashes() {
    if !have_app() {
        return;
    }
    let mut fixture =
        Fixture::start(&[QUICK_ELECTIONS, "--commit-timeout-ms 3000 --checkpoint-mib 1 --changes main"]);
    let addresses: Vec<String> = (1..=3).map(|id| fixture.test.node(id).http.clone()).collect();
    let dir = tempfile::tempdir().unwrap();
    let (end, mut replica) = (OnceLock::new(), Replica::new(&dir.path().join("copy.db"), 0));
    scope(|scope| {
        let following = scope.spawn(|| {
            let (mut next, mut failures) = (0, Vec::new());
            let until = || end.get().copied();
            while until().is_none_or(|index| replica.index < index) {
                if let Err(why) = replica.follow(&addresses[next % 3], &until) {
                    let why = format!("{why:#}");
                    assert!(!why.contains("entry ") && !why.contains("410"), "node {}: {why}", next % 3 + 1);
                    failures.push(why);
                    sleep(std::time::Duration::from_millis(20));
                }
                next += 1;
            }
            failures
        });
        let _stop_client = StopClient(&end);
        let mut rng = Rng::new(seed());
        let start = |fixture: &Fixture, id| {
            let mut app = fixture.app_with(id, &[], 1);
            fixture.load(&mut app);
            Some(app)
        };
        let mut apps: Vec<Option<App>> = (1..=3).map(|id| start(&fixture, id)).collect();
        for round in 0..if is_long("QUIRE_STORAGE") { 200 } else { 12 } {
            let id = rng.below(3) + 1;
            fixture.test.kill(id);
            let app = &mut apps[id as usize - 1];
            if rng.below(3) == 0 {
                // No app is attached when the node restarts.
                app.take().into_iter().for_each(App::kill);
            }
            fixture.test.start_node(id);
            if app.is_none() {
                *app = start(&fixture, id);
            }
            if round % 3 == 2 {
                fixture.wait_acks(5);
            }
        }
        apps.into_iter().flatten().for_each(App::kill);
        let transactions = fixture.check();
        let leader = fixture.test.node(fixture.leader());
        end.set(leader.database_status("main")["index"].as_u64().unwrap()).unwrap();
        let failures = following.join().unwrap();
        println!("{transactions} transactions; the client reconnected {} times", failures.len());
    });
    let address = &addresses[fixture.leader() as usize - 1];
    assert!(replica.verify_table(address, "log", "n, part").unwrap() > 0);
    assert_eq!(replica.verify_table(address, "total", "n").unwrap(), 1);
    for node in &fixture.test.cluster.nodes {
        assert_eq!(node.feed()["gaps"], 0, "{}", node.feed());
    }
}

#[test]
fn the_feed_is_identical_on_all_nodes_and_survives_restarts() {
    let mut test = TestCluster::start(3, &["--changes main --checkpoint-mib 1"]);
    let addresses: Vec<String> = (1..=3).map(|id| test.node(id).http.clone()).collect();
    let address = &addresses[0];
    ok(address, "/db/create?db=main", "");
    let mut live = feed(address, "tables=t&allow_missing");
    write(address, "CREATE TABLE t(id INTEGER PRIMARY KEY, a)");
    write(address, "CREATE TABLE other(a)");
    let first = write(address, "INSERT INTO t VALUES (1, 'tea')");
    let created = live.next_change().unwrap();
    assert_eq!(created["events"][0]["op"], "SCHEMA", "{created}");
    let tea = live.next_change().unwrap();
    let insert = json!([{ "op": "INSERT", "table": "t", "new_row_id": 1, "after": { "id": 1, "a": "tea" } }]);
    assert_eq!((&tea["events"], tea["index"].as_u64()), (&insert, Some(first)));
    // A transaction on a filtered-out table is reported by its index alone.
    let other = write(address, "INSERT INTO other VALUES (1)");
    wait("the entry", || live.next_line().unwrap()["index"].as_u64() >= Some(other)).unwrap();
    // Enough data to trigger checkpoints, and one multi-part transaction.
    for n in 0..30 {
        write(address, &format!("INSERT INTO t(a) VALUES (hex(randomblob(20000 + {n})))"));
    }
    let series = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)";
    write(address, &format!("INSERT INTO t(a) {series} SELECT hex(randomblob(700)) FROM n"));
    let last = write(address, "DELETE FROM t WHERE id % 2 = 0");
    let all = |address: &str| {
        let mut lines = feed(address, "from=0");
        let mut all = Vec::new();
        while all
            .last()
            .is_none_or(|line: &Value| line["index"].as_u64() < Some(last) || line["more"] == true)
        {
            all.push(lines.next_change().unwrap());
        }
        all
    };
    let received = all(address);
    assert!(received.iter().filter(|line| line["more"] == true).count() > 2);
    for (node, address) in (1..).zip(&addresses) {
        assert!(all(address) == received, "the feed of node {node} differs");
    }
    for (id, is_killed) in [(1, true), (2, false)] {
        if is_killed {
            test.kill(id)
        } else {
            test.stop(id)
        }
        test.start_node(id);
        assert!(
            all(&addresses[id as usize - 1]) == received,
            "the feed of node {id} differs after a restart"
        );
    }
    let mut live = feed(address, &format!("from={last}"));
    let next = write(address, "INSERT INTO t VALUES (2, NULL)");
    assert_eq!(live.next_change().unwrap()["index"].as_u64(), Some(next));
    ok(address, "/db/drop?db=main", "");
    let gone = live.next_change().unwrap();
    assert_eq!((&gone["dropped"], live.next_text().unwrap()), (&json!(true), None), "{gone}");
}

#[test]
fn a_stalled_reader_does_not_block_writes_and_is_notified_of_the_gap() {
    let test = TestCluster::start(1, &["--changes main --changes-mib 1 --checkpoint-mib 1"]);
    let address = &test.node(1).http;
    let first = write(address, "CREATE TABLE t(a)");
    let mut stalled = feed(address, "from=0");
    let mut last = 0;
    for _ in 0..40 {
        last = write(address, "INSERT INTO t VALUES (hex(randomblob(150000)))");
    }
    test.wait("a checkpoint", || {
        test.node(1).database_status("main")["durable_index"].as_u64() >= Some(last - 5)
    });
    let kept = || test.node(1).feed();
    test.wait("the oldest changes to expire", || kept()["bytes"].as_u64() < Some(2 << 20));
    let oldest = kept()["oldest"].as_u64().unwrap();
    assert!(oldest > first, "{}", kept());
    let (code, why) = Lines::open(address, &format!("from={first}"), &[]).unwrap().unwrap_err();
    let why: Value = serde_json::from_str(&why).unwrap();
    assert!(code == 410 && why["oldest"].as_u64() >= Some(oldest), "{code} {why}");
    // The stalled reader gets the same error after the buffered lines.
    let end = std::iter::from_fn(|| stalled.next_text().unwrap()).last().unwrap();
    assert!(end.contains("\"oldest\":"), "{end:.200}");
    let mut events =
        Lines::open(address, "db=main", &["Accept: text/event-stream", &format!("Last-Event-ID: {last}")]);
    let events = events.as_mut().unwrap().as_mut().unwrap();
    let next = write(address, "INSERT INTO t VALUES (7)");
    wait("the event", || events.next_text().unwrap() == Some(format!("id: {next}"))).unwrap();
    let data = events.next_text().unwrap().unwrap();
    assert!(data.starts_with("data: {\"index\":") && data.contains("\"after\":{\"a\":7}"), "{data}");
}

#[test]
fn expired_changes_are_read_from_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!("--archive file://{}/archive", dir.path().display());
    let test = TestCluster::start(1, &["--changes main --changes-mib 1", &archive]);
    let address = &test.node(1).http;
    let mut written = vec![write(address, "CREATE TABLE t(a)")];
    for _ in 0..30 {
        written.push(write(address, "INSERT INTO t VALUES (hex(randomblob(50000)))"));
    }
    let oldest = || test.node(1).feed()["oldest"].as_u64();
    test.wait("the oldest changes to expire", || oldest() > Some(written[0]));
    let mut lines = feed(address, "from=0");
    let reported: Vec<u64> =
        written.iter().map(|_| lines.next_change().unwrap()["index"].as_u64().unwrap()).collect();
    assert_eq!(reported, written);
}

#[test]
fn a_node_without_a_feed_explains_how_to_enable_it() {
    let test = TestCluster::start(1, &["--changes other"]);
    let address = &test.node(1).http;
    write(address, "CREATE TABLE t(a)");
    let (code, why) = Lines::open(address, "from=1", &[]).unwrap().unwrap_err();
    assert!(code == 409 && why.contains("--changes main") && why.contains("to=now"), "{code} {why}");
}

/// Flags that make nodes purge their logs early.
const SHORT_LOG: &str = "--changes main --checkpoint-mib 1 --log-segment-mib 1 --log-retain-mib 0";

/// Makes a node purge its log up to an entry.
fn purge(test: &TestCluster, id: u64, last: u64) {
    let node = test.node(id);
    test.wait("the log to be purged", || {
        post(&node.http, "/snapshot", "");
        node.raft()["purged_index"].as_u64() >= Some(last)
    });
}

/// A node that catches up by snapshot gets the pages of a database, but not the changes.
#[test]
fn changes_missed_during_downtime_are_fetched_from_a_peer() {
    let mut test = TestCluster::start(3, &[SHORT_LOG]);
    let offline = test.followers()[0];
    let (leader_addr, follower_addr) =
        (test.node(test.leader()).http.clone(), test.node(offline).http.clone());
    let mut written =
        vec![write(&leader_addr, "CREATE TABLE t(a)"), write(&leader_addr, "CREATE TABLE other(a)")];
    test.wait("the table", || {
        test.node(offline).database_status("main")["index"].as_u64() >= written.last().copied()
    });
    test.kill(offline);
    let before = written[0];
    // Small transactions, and one that spans several lines.
    for _ in 0..20 {
        written.push(write(&leader_addr, "INSERT INTO t VALUES (hex(randomblob(100000)))"));
    }
    let series = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000)";
    written.push(write(&leader_addr, &format!("INSERT INTO t {series} SELECT hex(randomblob(700)) FROM n")));
    purge(&test, test.leader(), written[written.len() - 1]);
    test.start_node(offline);
    written.push(write(&leader_addr, "INSERT INTO other VALUES (1)"));
    let all = |address: &str, query: &str| {
        let mut lines = feed(address, query);
        let mut all: Vec<Value> = Vec::new();
        while all.last().is_none_or(|line| line["index"].as_u64() < written.last().copied()) {
            all.push(lines.next_change().unwrap());
        }
        all
    };
    let from = format!("from={before}");
    let received = all(&follower_addr, &from);
    assert!(received.iter().filter(|line| line["more"] == true).count() > 2);
    assert!(received == all(&leader_addr, &from), "the feeds of the two nodes differ");
    // Filtered-out transactions aren't delivered as changes.
    let other = all(&follower_addr, &format!("{from}&tables=other"));
    assert_eq!(
        other.iter().map(|line| line["index"].as_u64()).collect::<Vec<_>>(),
        [Some(written[1]), written.last().copied()]
    );
}

#[test]
fn a_reader_of_a_paused_node_misses_no_change() {
    let test = TestCluster::start(3, &[SHORT_LOG]);
    let (leader, paused) = (test.leader(), test.followers()[0]);
    let (leader_addr, follower_addr) = (test.node(leader).http.clone(), test.node(paused).http.clone());
    let first = write(&leader_addr, "CREATE TABLE t(a)");
    let mut live = feed(&follower_addr, "from=0");
    assert_eq!(live.next_change().unwrap()["index"].as_u64(), Some(first));
    test.node(paused).signal(Signal::SIGSTOP).unwrap();
    // The first round may reach it from socket and stream buffers. The leader purges only once it has given up that
    // stream, so the node certainly lacks the second one.
    let mut written = Vec::new();
    for _ in 0..2 {
        written
            .extend((0..10).map(|_| write(&leader_addr, "INSERT INTO t VALUES (hex(randomblob(100000)))")));
        purge(&test, leader, written[written.len() - 1]);
    }
    test.node(paused).signal(Signal::SIGCONT).unwrap();
    let mut expected = written.iter().copied().peekable();
    loop {
        let line = live.next_line().unwrap();
        if line["error"].is_string() {
            break;
        }
        let (index, next) = (line["index"].as_u64().unwrap(), *expected.peek().expect("a gap"));
        if line["events"].is_null() {
            assert!(index < next, "the feed reported no changes up to {next}: {line}");
        } else {
            assert_eq!(index, next, "a transaction was skipped");
            expected.next_if(|_| line["more"] != true);
        }
    }
    let mut again = feed(&follower_addr, &format!("from={first}"));
    let reported: Vec<_> = written.iter().map(|_| again.next_change().unwrap()["index"].as_u64()).collect();
    assert_eq!(reported, written.into_iter().map(Some).collect::<Vec<_>>());
}

/// sqlite-vec keeps 1,024 embeddings in one BLOB, and each insert changes a little of it.
#[test]
fn small_updates_of_a_large_blob_cost_no_reader_of_another_table_its_place() {
    let mut test = TestCluster::start(3, &[SHORT_LOG, "--changes-mib 2"]);
    let offline = test.followers()[0];
    test.kill(offline);
    let leader = test.node(test.leader()).http.clone();
    write(&leader, "CREATE TABLE docs(n); CREATE TABLE chunks(n, vectors)");
    let from = write(&leader, "INSERT INTO chunks VALUES (0, randomblob(150000))");
    let add = |n: u64| write(&leader, &format!("INSERT INTO docs VALUES ({n}); UPDATE chunks SET n = {n}"));
    let written: Vec<u64> = (1..=20).map(add).collect();
    let [.., before_last, last] = written[..] else { panic!() };
    // This node gets the database by a snapshot, so it fetches the changes from a member.
    purge(&test, test.leader(), last);
    test.start_node(offline);
    for address in [&leader, &test.node(offline).http] {
        let mut docs = feed(address, &format!("from={from}&tables=docs"));
        for index in &written {
            assert_eq!(docs.next_change().unwrap()["index"], *index);
        }
        let change = feed(address, &format!("from={before_last}&tables=chunks")).next_change().unwrap();
        let (before, after) = (&change["events"][0]["before"], &change["events"][0]["after"]);
        assert_eq!((&before["n"], &after["n"]), (&json!(19), &json!(20)));
        assert!(before["vectors"] == after["vectors"] && after["vectors"].as_str().unwrap().len() == 200_000);
    }
    let (code, why) = Lines::open(&leader, &format!("from={from}"), &[]).unwrap().unwrap_err();
    let kept = test.node(test.leader()).feed();
    assert!(code == 410 && why.contains(&format!("\"oldest\":{}", kept["oldest"])), "{code} {why}");
    assert!(kept["bytes"].as_u64() <= Some(2 << 20), "{kept}");
}
