//! Streaming a database's changes: to a pipe, to webhooks, and in the examples of the documentation.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::ensure;
use quire_tests::admin::{quire_fails, quire_json};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::feed::Lines;
use quire_tests::http::{get, ok, post, snapshot};
use quire_tests::receiver::Receiver;
use quire_tests::{KillOnDrop, programs, retry, wait};
use quire_vfs::gate::lock::GateLock;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

mod exact;
mod examples;

const DATABASE: &str = "shop";

/// A cluster with a change feed and one table.
pub(crate) struct Shop {
    pub(crate) test: TestCluster,
}

impl Shop {
    pub(crate) fn start(nodes: u64, flags: &[&str]) -> Shop {
        let shop = Shop { test: TestCluster::start(nodes, &[&["--changes", DATABASE], flags].concat()) };
        ok(shop.address(1), &format!("/db/create?db={DATABASE}"), "");
        shop.write("CREATE TABLE item(id INTEGER PRIMARY KEY, name TEXT)");
        shop
    }

    pub(crate) fn address(&self, node: u64) -> &str {
        &self.test.node(node).http
    }

    /// Executes a statement on the leader, with retries, and returns its log index.
    pub(crate) fn write(&self, sql: &str) -> u64 {
        let path = format!("/db/execute?db={DATABASE}&raft_index&timeout=5s");
        let written = retry(|| {
            let response = post(self.address(self.test.leader()), &path, &json!([sql]).to_string());
            ensure!(response.is_done(), "{sql}: {response:?}");
            Ok(response.json()["raft_index"].as_u64().unwrap())
        });
        written.unwrap()
    }

    fn errors(&self) -> PathBuf {
        self.test.dir.path().join("errors")
    }

    /// `quire changes shop` with these arguments, connecting to this node first.
    fn command(&self, node: u64, arguments: &[&str]) -> Command {
        let mut command = Command::new(&programs().quire);
        command.args(["changes", "--db", DATABASE, "--http-addr", self.address(node)]).args(arguments);
        let errors = File::options().create(true).append(true).open(self.errors()).unwrap();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
        command
    }

    fn follow(&self, node: u64, arguments: &[&str]) -> Follower {
        let mut child = self.command(node, arguments).spawn().unwrap();
        let lines: Arc<Mutex<Vec<Value>>> = Arc::default();
        let (out, all) = (BufReader::new(child.stdout.take().unwrap()), lines.clone());
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                all.lock().unwrap().push(serde_json::from_str(&line).unwrap());
            }
        });
        Follower { child: KillOnDrop(child), lines }
    }

    /// The stored position of the only webhook, once it has started.
    fn position(&self) -> Option<u64> {
        let response = get(self.address(1), "/db/query?db=changes&q=SELECT+position+FROM+webhook");
        // There may be no such database yet.
        let response = Some(response).filter(|response| response.status == 200)?.json();
        response["results"][0]["values"][0][0].as_u64()
    }

    fn stderr_text(&self) -> String {
        std::fs::read_to_string(self.errors()).unwrap_or_default()
    }
}

/// A command that prints changes.
struct Follower {
    child: KillOnDrop,
    lines: Arc<Mutex<Vec<Value>>>,
}

impl Follower {
    /// Waits until a transaction has been delivered, and returns all lines that have events.
    fn until(&self, index: u64) -> Vec<Value> {
        let is_last = |line: &Value| line["index"].as_u64() >= Some(index) && line["more"] != true;
        let is_there = || self.lines.lock().unwrap().iter().any(is_last);
        wait(&format!("the changes of entry {index}"), is_there).unwrap();
        let lines = self.lines.lock().unwrap();
        lines.iter().filter(|line| !line["events"].is_null()).cloned().collect()
    }

    /// Waits for the first line. All later commits are then delivered.
    fn begin(&self) {
        wait("a first line", || !self.lines.lock().unwrap().is_empty()).unwrap();
    }
}

/// The ids of the rows that were inserted or read.
fn ids(transactions: &[Value]) -> Vec<u64> {
    let events = transactions.iter().flat_map(|line| line["events"].as_array().unwrap());
    events.filter_map(|event| event["after"]["id"].as_u64()).collect()
}

#[test]
fn each_change_is_delivered_once_across_node_crashes() {
    let mut shop = Shop::start(3, &[QUICK_ELECTIONS]);
    let node = shop.test.followers()[0];
    let follower = shop.follow(node, &["--follow"]);
    follower.begin();
    shop.write("INSERT INTO item VALUES (1, 'tea')");
    // A transaction that spans several lines.
    let rows = "WITH RECURSIVE n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n WHERE i < 399)";
    let large = shop.write(&format!("INSERT INTO item {rows} SELECT i, hex(zeroblob(5000)) FROM n"));
    follower.until(large);
    shop.test.kill(node);
    shop.write("INSERT INTO item VALUES (2, 'coffee')");
    shop.test.start_node(node);
    let leader = shop.test.leader();
    shop.test.kill(leader);
    let last = shop.write("INSERT INTO item VALUES (3, 'cocoa')");
    let lines = follower.until(last);
    let expected: Vec<u64> = [1].into_iter().chain(100..400).chain([2, 3]).collect();
    assert_eq!(ids(&lines), expected);
    let of_large: Vec<bool> =
        lines.iter().filter(|line| line["index"] == large).map(|line| line["more"] == true).collect();
    assert!(of_large.len() > 2 && of_large.iter().rev().skip(1).all(|more| *more), "{of_large:?}");
    assert!(!of_large.last().unwrap());
}

#[test]
fn a_reader_waits_for_a_node_and_warns_once() {
    let mut shop = Shop::start(1, &[]);
    let mut follower = shop.follow(1, &["-f"]);
    follower.begin();
    shop.test.kill(1);
    wait("a warning", || shop.stderr_text().contains("waiting for an available node")).unwrap();
    shop.test.start_node(1);
    follower.until(shop.write("INSERT INTO item VALUES (1, 'tea')"));
    assert_eq!(shop.stderr_text().lines().count(), 1, "{}", shop.stderr_text());
    assert!(follower.child.0.try_wait().unwrap().is_none());
}

#[test]
fn readers_continue_after_the_feed_files_are_deleted() {
    let shop = Shop::start(1, &[]);
    let remove = || std::fs::remove_dir_all(shop.test.node(1).dir.join("changes")).unwrap();
    let await_beginning = |gaps: u64| {
        let begun = retry(|| {
            let feed = shop.test.node(1).feed();
            ensure!(
                feed["gaps"] == gaps && feed["trouble"].is_null(),
                "no beginning after gap {gaps}: {feed}"
            );
            Ok(())
        });
        begun.unwrap();
    };
    let follower = shop.follow(1, &["--follow"]);
    follower.begin();
    // Only then does the feed have a file to lose.
    follower.until(shop.write("INSERT INTO item VALUES (1, 'tea')"));
    // An entry without a transaction, after which the reader still has all changes.
    quire_json(&["verify", "--http-addr", shop.address(1)]);

    // Without writes, a new reader detects the loss, and a reader that is up to date continues.
    remove();
    let newcomer = shop.follow(1, &["--follow", "--from", "0"]);
    await_beginning(1);
    drop(newcomer);
    assert_eq!(ids(&follower.until(shop.write("INSERT INTO item VALUES (2, 'coffee')"))), [1, 2]);
    drop(follower);

    // Without readers, the node notices when it syncs. The changes up to there are gone.
    remove();
    let lost = shop.write("INSERT INTO item VALUES (3, 'cocoa')");
    await_beginning(2);
    let follower = shop.follow(1, &["--follow", "--from", &lost.to_string()]);
    assert_eq!(ids(&follower.until(shop.write("INSERT INTO item VALUES (4, 'milk')"))), [4]);
}

/// The command exits even if it has nothing to print.
#[test]
fn a_reader_exits_when_its_pipe_is_closed() {
    let shop = Shop::start(1, &[]);
    let mut child = shop.command(1, &["--follow"]).spawn().unwrap();
    drop(child.stdout.take());
    wait("the command to exit", || child.try_wait().unwrap().is_some()).unwrap();
    assert_eq!(shop.stderr_text(), "");
}

#[test]
fn an_initial_snapshot_delivers_each_row_exactly_once() {
    let shop = Shop::start(3, &[]);
    shop.write("CREATE TABLE pair(a TEXT, b INT, v REAL, PRIMARY KEY (b, a)) WITHOUT ROWID");
    shop.write("INSERT INTO pair VALUES ('x', 1, 2)");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1000 UNION ALL SELECT i + 1 FROM n WHERE i < 2999)";
    shop.write(&format!("INSERT INTO item {rows} SELECT i, hex(zeroblob(1000)) FROM n"));
    let (shop, last) = (&shop, Mutex::new(0));
    let follower = std::thread::scope(|scope| {
        scope.spawn(|| {
            for id in 1..=100 {
                *last.lock().unwrap() = shop.write(&format!("INSERT INTO item VALUES ({id}, 'new')"));
            }
        });
        wait("the first of many rows", || *last.lock().unwrap() > 0).unwrap();
        shop.follow(shop.test.followers()[0], &["--snapshot"])
    });
    let lines = follower.until(*last.lock().unwrap());
    let mut found = ids(&lines);
    found.sort_unstable();
    assert_eq!(found, (1..=100).chain(1000..3000).collect::<Vec<_>>());
    let events = lines.iter().flat_map(|line| line["events"].as_array().unwrap());
    let of_pair: Vec<_> = events.filter(|event| event["table"] == "pair").collect();
    assert_eq!(of_pair[0]["op"], "SCHEMA");
    let row = json!({ "op": "READ", "table": "pair", "after": { "a": "x", "b": 1, "v": 2.0 } });
    assert_eq!(of_pair[1..], [&row]);
    // A reader may store an index as its position only after the last line of that transaction.
    let first = lines[0]["index"].as_u64();
    let parts: Vec<_> = lines.iter().filter(|line| line["index"].as_u64() == first).collect();
    assert!(parts.len() > 2 && parts.iter().rev().skip(1).all(|line| line["more"] == true));
    assert!(parts.last().unwrap()["more"].is_null());
}

#[test]
fn a_webhook_gets_each_change_despite_errors_and_restarts() {
    let shop = Shop::start(3, &[]);
    // Neither a failure nor a redirect counts as a delivery.
    let receiver = Receiver::start(|request| match request {
        0 => Some(302),
        1 => None,
        2 => Some(202),
        _ => Some(201),
    });
    let secret = shop.test.dir.path().join("secret");
    std::fs::write(&secret, "a secret\n").unwrap();
    let arguments = ["--to", &receiver.url, "--secret-file", secret.to_str().unwrap()];
    let received = || ids(&receiver.transactions()).into_iter().collect::<BTreeSet<u64>>();
    let mut follower = shop.follow(1, &arguments);
    wait("a position", || shop.position().is_some()).unwrap();
    for id in 1..=3 {
        shop.write(&format!("INSERT INTO item VALUES ({id}, 'one')"));
    }
    wait("three rows", || received().len() == 3).unwrap();
    for id in 4..=30 {
        if id % 9 == 0 {
            drop(follower);
            follower = shop.follow(id % 3 + 1, &arguments);
        }
        shop.write(&format!("INSERT INTO item VALUES ({id}, 'one')"));
    }
    let last = shop.write("DELETE FROM item WHERE id = 30");
    wait("the last one to be stored", || shop.position() >= Some(last)).unwrap();
    assert_eq!(received(), (1..=30).collect());
    let requests = receiver.requests();
    assert_eq!(requests[0].body, requests[1].body);
    let body = &requests[2].body;
    assert_eq!((&body["service_id"], &body["node_id"]), (&json!(DATABASE), &json!("1")));
    assert!(requests.iter().all(|request| request.head.contains("\r\nx-quire-signature: sha256=")));
    assert!(
        shop.stderr_text().contains("responded with 302") && !shop.stderr_text().contains("/hook"),
        "{}",
        shop.stderr_text()
    );
}

#[test]
fn a_webhook_is_served_by_one_node_at_a_time() {
    let mut shop = Shop::start(3, &[QUICK_ELECTIONS]);
    let receiver = Receiver::start(|_| Some(200));
    let mut commands: BTreeMap<u64, KillOnDrop> = BTreeMap::new();
    for node in 1..=3 {
        let mut command = Command::new(&programs().quire);
        command
            .args(["run", "--single=hook", "--restart", "--data-dir"])
            .arg(&shop.test.node(node).dir)
            .arg("--");
        command.arg(&programs().quire).args(["changes", "--db", DATABASE, "--to", &receiver.url]);
        command.env("QUIRE_HTTP_ADDR", shop.address(node)).stdin(Stdio::null());
        command.env("XDG_CACHE_HOME", shop.test.dir.path().join("cache"));
        let errors = File::create(shop.test.dir.path().join(format!("hook{node}"))).unwrap();
        commands.insert(node, KillOnDrop(command.stdout(Stdio::null()).stderr(errors).spawn().unwrap()));
    }
    let printed =
        |node: u64| std::fs::read_to_string(shop.test.dir.path().join(format!("hook{node}"))).unwrap();
    let runs = || (1..=3).find(|node| printed(*node).contains("hook runs here now"));
    wait("one to run", || runs().is_some()).unwrap();
    let first = runs().unwrap();
    let received = |id: u64| wait("a row", || ids(&receiver.transactions()).contains(&id)).unwrap();
    wait("a position", || shop.position().is_some()).unwrap();
    shop.write("INSERT INTO item VALUES (1, 'tea')");
    received(1);
    commands.remove(&first);
    shop.test.kill(first);
    shop.write("INSERT INTO item VALUES (2, 'coffee')");
    received(2);
}

/// A recovery reuses indexes, so a reader that kept its position would skip new commits once the log has grown past it.
#[test]
fn readers_are_refused_after_a_recovery_that_reuses_their_positions() {
    let mut shop = Shop::start(3, &[]);
    let receiver = Receiver::start(|_| Some(200));
    let hook = shop.follow(1, &["--to", &receiver.url]);
    shop.test.wait("a position", || shop.position().is_some());
    let epoch = |shop: &Shop| {
        let stored = get(shop.address(1), "/db/query?db=changes&q=SELECT+epoch+FROM+webhook_epoch").json();
        stored["results"][0]["values"][0][0].as_str().unwrap().to_owned()
    };
    let (old, kept) = (epoch(&shop), shop.write("INSERT INTO item VALUES (1, 'tea')"));
    shop.test.make_leader(2);
    shop.test.wait_applied(DATABASE);
    drop(hook);
    shop.test.kill(1);
    let lost = (0..10).map(|_| shop.write("INSERT INTO item DEFAULT VALUES")).max().unwrap();
    (2..=3).for_each(|node| shop.test.kill(node));
    let dir = shop.test.node(1).dir.display().to_string();
    quire_json(&["recover", "--data-dir", &dir, "--yes"]);
    shop.test.start_node(1);
    while shop.write("INSERT INTO item DEFAULT VALUES") <= lost {}

    let status = |from: u64| {
        let response = retry(|| {
            let response =
                Lines::open(shop.address(1), &format!("db={DATABASE}&from={from}&epoch={old}"), &[])?;
            let status = response.err().map_or(200, |(status, _)| status);
            ensure!(status != 503, "the recovery is not complete");
            Ok(status)
        });
        response.unwrap()
    };
    assert_eq!((status(kept), status(lost)), (410, 410));
    assert_eq!(
        get(shop.address(1), &format!("/db/changes?db={DATABASE}&from={lost}&epoch={old}&to=now")).status,
        410
    );
    assert!(!shop.command(1, &["--to", &receiver.url]).output().unwrap().status.success());
    assert!(shop.stderr_text().contains("was recovered or restored"), "{}", shop.stderr_text());

    ok(shop.address(1), "/db/execute?db=changes", r#"["DELETE FROM webhook"]"#);
    assert!(!shop.command(1, &["--to", &receiver.url]).output().unwrap().status.success());
    let _hook = shop.follow(1, &["--to", &receiver.url, "--snapshot"]);
    shop.test.wait("a new position", || shop.position() > Some(lost));
    assert!(
        Lines::open(shop.address(1), &format!("db={DATABASE}&from={lost}&epoch={}", epoch(&shop)), &[])
            .unwrap()
            .is_ok()
    );
}

/// Even after a restart, the feed must not report that nothing has changed in the commits that its replica lacks.
#[test]
fn a_replica_that_a_snapshot_left_behind_serves_no_feed() {
    let mut shop = Shop::start(3, &[]);
    let (leader, followers) = shop.test.roles();
    let (node, from) = (followers[0], shop.write("INSERT INTO item VALUES (1, 'tea')"));
    shop.test.wait_applied(DATABASE);
    // Simulates a stalled app. While the database is open, a restarted node can't write to the file directly.
    let app = shop.test.open(node, DATABASE);
    app.execute_batch("SELECT * FROM item").unwrap();
    shop.test.stop(node);
    let lock = GateLock::open(&shop.test.node(node).database(DATABASE), false).unwrap();
    let missed = shop.write("INSERT INTO item VALUES (2, 'coffee')");
    shop.test.wait("a purge", || {
        snapshot(shop.address(leader), "");
        shop.test.node(leader).raft()["purged_index"].as_u64() >= Some(missed)
    });
    assert!(lock.try_lock().unwrap());
    shop.test.start_node(node);
    shop.test.wait("the snapshot", || shop.test.node(node).raft()["purged_index"].as_u64() >= Some(missed));
    shop.test.kill(node);
    shop.test.start_node(node);
    shop.test.wait("the fence", || shop.test.node(node).database_status(DATABASE)["fenced"].is_string());

    let open = || Lines::open(shop.address(node), &format!("db={DATABASE}&from={from}"), &[]).unwrap();
    assert_eq!(open().err().map(|(status, _)| status), Some(503));
    lock.unlock().unwrap();
    let mut lines = retry(|| open().map_err(|refused| anyhow::anyhow!("{refused:?}"))).unwrap();
    assert_eq!(lines.next_line().unwrap()["index"], missed);
}

#[test]
fn invalid_follow_arguments_are_refused() {
    let test = TestCluster::start(1, &[]);
    let address = &test.node(1).http;
    ok(address, "/db/create?db=shop", "");
    let receiver = Receiver::start(|_| Some(200));
    let other = receiver.url.replace("http", "ftp");
    for (arguments, why) in [
        (&["shop"][..], "--follow"),
        (&["shop", "--follow"], "--changes"),
        (&["shop", "--snapshot"], "--changes"),
        (&["shop", "--follow", "--to", "-1h"], "leave out --to"),
        (&["shop", "--to", &other], "http"),
        (&["changes", "--to", &receiver.url], "stores the webhooks' positions"),
        (&["shop", "--follow", "--secret-file", "x"], "--to"),
    ] {
        let printed = quire_fails(&[&["changes", "--http-addr", address], arguments].concat());
        assert!(printed.contains(why), "{arguments:?}: {printed}");
    }
    assert!(receiver.requests().is_empty());
}
