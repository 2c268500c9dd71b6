//! Quire's main guarantees, on real processes: a quorum has each commit, neither a killed leader nor a power cut
//! loses one, HTTP reports the true outcome, and the archive restores every state.
//!
//! These tests need no other program than `sqlite3`. The programs beside this one go further, and take longer.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod shell;
mod user_files;

use quire_tests::admin::quire_json;
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::{Host, Program, stock};
use quire_tests::http::{get, ok, post};
use quire_tests::powercut::run::{Config, run};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

const SCHEMA: &str = "CREATE TABLE orders(n INTEGER PRIMARY KEY, item TEXT)";

/// Numbers of the orders in a node's file, read by stock SQLite.
fn orders(file: &Path) -> BTreeSet<u64> {
    let rows = stock(file, "SELECT n FROM orders").unwrap();
    rows.lines().map(|n| n.parse().unwrap()).collect()
}

#[test]
fn commits_outlive_a_killed_leader() {
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS]);
    let leader = test.leader();
    let follower = leader % 3 + 1;
    Host::open(Program::Cli, &test.node(leader).database("app")).sql(SCHEMA).unwrap();
    test.wait_applied("app");

    let mut app = Host::open(Program::Cli, &test.node(follower).database("app"));
    let mut acknowledged = BTreeSet::new();
    let mut n = 0;
    for commit in 1..=60 {
        if commit == 20 {
            test.kill(leader);
        }
        // Without a leader a commit may fail; the app continues with the next order.
        test.wait("a commit", || {
            n += 1;
            app.sql(&format!("INSERT INTO orders VALUES({n}, 'tea')")).is_ok()
        });
        acknowledged.insert(n);
    }
    app.close();

    test.start_node(leader);
    test.leader();
    test.assert_identical("app", &["SELECT * FROM orders"]);
    let found = orders(&test.node(leader).database("app"));
    let lost: Vec<_> = acknowledged.difference(&found).collect();
    assert!(lost.is_empty(), "acknowledged commits are lost: {lost:?}");
}

#[test]
fn a_commit_needs_a_quorum() {
    let mut test = TestCluster::start(3, &[QUICK_ELECTIONS, "--commit-timeout-ms 2000"]);
    let leader = test.leader();
    let file = test.node(leader).database("app");
    let mut app = Host::open(Program::Cli, &file);
    app.sql(SCHEMA).unwrap();
    app.sql("INSERT INTO orders VALUES(1, 'tea')").unwrap();
    app.sql("PRAGMA busy_timeout = 1000").unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    others.iter().for_each(|id| test.kill(*id));

    app.sql("INSERT INTO orders VALUES(2, 'milk')").unwrap_err();
    assert_eq!(orders(&file), [1].into(), "no reader sees what no quorum has");

    others.iter().for_each(|id| test.start_node(*id));
    test.leader();
    app.sql("PRAGMA busy_timeout = 60000").unwrap();
    app.sql("INSERT INTO orders VALUES(3, 'bread')").unwrap();
    test.assert_identical("app", &["SELECT * FROM orders"]);
    assert!(orders(&file).is_superset(&[1, 3].into()));
}

#[test]
fn commits_survive_a_power_cut() {
    let seed = quire_raft::rng::seed();
    let (report, failed) = run(Config { seed, rounds: 1, cuts: 2 });
    println!("{report}");
    failed.unwrap();
}

#[test]
fn http_reports_the_true_outcome() {
    let test = TestCluster::start(3, &[]);
    let leader = test.leader();
    let [first, second] = [leader, leader % 3 + 1].map(|id| test.node(id).http.clone());
    let results = |address: &str, path: &str, statements: Value| -> Value {
        let body = ok(address, path, &statements.to_string());
        serde_json::from_str::<Value>(&body).unwrap()["results"].take()
    };
    results(&first, "/db/execute", json!([SCHEMA]));
    let insert = "INSERT INTO orders VALUES(?, ?)";
    let both = json!([[insert, 1, "tea"], [insert, 2, "milk"]]);
    let inserted = results(&second, "/db/execute?transaction", both);
    assert_eq!(inserted[1]["last_insert_id"], 2, "{inserted}");

    // The second statement fails, and takes the first one with it.
    let refused = json!([[insert, 3, "bread"], [insert, 1, "twice"]]);
    let refused = results(&second, "/db/execute?transaction", refused);
    assert!(refused.to_string().contains("UNIQUE"), "{refused}");
    for address in [&first, &second] {
        let path = "/db/query?level=linearizable";
        let found = results(address, path, json!(["SELECT n, item FROM orders ORDER BY n"]));
        assert_eq!(found[0]["values"], json!([[1, "tea"], [2, "milk"]]));
    }
    assert_eq!(post(&first, "/db/execute", "no JSON").status, 400);
    assert_eq!(get(&second, "/readyz").status, 200);
}

#[test]
fn the_archive_restores_every_state() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}/archive", dir.path().display());
    let test = TestCluster::start(1, &["--archive", &url]);
    let address = test.node(1).http.clone();
    let write = |sql: &str| -> u64 {
        let path = "/db/execute?db=app&transaction&raft_index";
        let response: Value = serde_json::from_str(&ok(&address, path, &json!([sql]).to_string())).unwrap();
        assert!(response["results"][0]["error"].is_null(), "{sql}: {response}");
        response["raft_index"].as_u64().unwrap()
    };
    ok(&address, "/db/create?db=app", "");
    write(SCHEMA);
    let states: Vec<u64> =
        (1..=5).map(|n| write(&format!("INSERT INTO orders VALUES({n}, 'tea')"))).collect();
    let dropped = write("DROP TABLE orders");
    test.wait("the archive to have all", || {
        test.node(1).store()["archive"]["index"].as_u64() >= Some(dropped)
    });

    let out = dir.path().join("restored.db");
    for (state, count) in states.iter().zip(1..) {
        let file = out.to_str().unwrap();
        quire_json(&[
            "restore",
            "--archive",
            &url,
            "--force",
            file,
            "--db",
            "app",
            "--at",
            &state.to_string(),
        ]);
        assert_eq!(orders(&out), (1..=count).collect());
    }
}
