//! Nodes of an earlier version: one that doesn't know the newest form of a request says so, and has it in the older one.

use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::http::{Answer, ok, post, request};
use serde_json::{Value, json};
use std::thread;

/// Rows of a query at a node.
fn rows(address: &str, sql: &str) -> Value {
    let value = post(address, "/db/query?level=strong", &json!([sql]).to_string()).json();
    assert!(value["results"][0]["error"].is_null(), "{value}");
    value["results"][0]["values"].clone()
}

/// Starts prepared nodes, which act as an earlier version.
fn start_as_earlier(mut test: TestCluster) -> TestCluster {
    for node in &mut test.cluster.nodes {
        node.env = vec![("QUIRE_AS_EARLIER".into(), "1".into())];
    }
    test.cluster.start().unwrap();
    test
}

#[test]
fn an_older_leader_runs_forwarded_requests_once() {
    let test = start_as_earlier(TestCluster::prepare(3, &[]));
    // The warning is the subject here: nothing else tells the operator that the join was not checked.
    for node in &test.cluster.nodes[1..] {
        assert!(node.log().contains("a version of Quire that doesn't check who joins"), "{}", node.log());
    }
    let leader = test.leader();
    let at = test.node(leader).http.clone();
    let others: Vec<_> = test.cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let (follower, third) = (others[0].http.clone(), others[1].http.clone());
    let create = r#"["CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT UNIQUE)"]"#;
    let answer = post(&follower, "/db/execute", create);
    assert_eq!(answer.json(), json!({ "results": [{}] }));
    assert_eq!(answer.header("x-rqlite-served-by"), Some(at.as_str()));
    for (path, body, expected) in [
        (
            "/db/execute",
            r#"[["INSERT INTO t(name) VALUES(?)", "a"]]"#,
            json!([{ "last_insert_id": 1, "rows_affected": 1 }]),
        ),
        (
            "/db/request",
            r#"["INSERT INTO t(name) VALUES('b') RETURNING id", "SELECT count(*) AS n FROM t"]"#,
            json!([{ "columns": ["id"], "types": ["integer"], "values": [[2]] },
                    { "columns": ["n"], "types": ["integer"], "values": [[2]] }]),
        ),
        (
            "/db/execute?transaction",
            r#"["INSERT INTO t(name) VALUES('c')", "INSERT INTO t(name) VALUES('a')"]"#,
            json!([{ "last_insert_id": 3, "rows_affected": 1 },
                    { "error": "UNIQUE constraint failed: t.name" }]),
        ),
    ] {
        assert_eq!(post(&follower, path, body).json(), json!({ "results": expected }), "{path} {body}");
    }
    let text = ["Content-Type: text/plain"];
    let sql = b"INSERT INTO t(name) VALUES('d')";
    let answer = request(&follower, "POST", "/db/execute?raft_index", &text, sql).unwrap().json();
    assert!(answer["raft_index"].as_u64().is_some_and(|index| index > 0), "{answer}");
    assert_eq!(rows(&third, "SELECT id, name FROM t"), json!([[1, "a"], [2, "b"], [3, "d"]]));
}

/// Nobody can tell the request's outcome, and nobody repeats it.
#[test]
fn a_forwarded_request_is_not_retried_after_an_older_leader_crashes() {
    let mut test = start_as_earlier(TestCluster::prepare(3, &[QUICK_ELECTIONS]));
    ok(&test.node(1).http, "/db/execute", r#"["CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT UNIQUE)"]"#);
    let leader = test.leader();
    let at = test.node(leader).http.clone();
    let others: Vec<_> = test.cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let (follower, third) = (others[0].http.clone(), others[1].http.clone());
    // It has the database to itself, so that the request has to wait.
    let begun: Value = serde_json::from_str(&ok(&at, "/tx?timeout=60s&idle=60s", "")).unwrap();
    let id = begun["id"].as_str().unwrap();
    ok(&at, &format!("/tx/{id}/execute"), r#"["INSERT INTO t(name) VALUES('never')"]"#);
    let answer: Answer = thread::scope(|scope| {
        let sent =
            scope.spawn(|| post(&follower, "/db/execute", r#"["INSERT INTO t(name) VALUES('perhaps')"]"#));
        let waits = || {
            let vars = quire_tests::http::get(&at, "/metrics").body;
            vars.contains("quire_db_waiting_writers{db=\"main\"} 1\n")
        };
        test.wait("the leader to have it", waits);
        test.kill(leader);
        sent.join().unwrap()
    });
    let value = answer.json();
    let response = value["error"].as_str().unwrap_or_default();
    assert!(answer.status == 200 && response.starts_with("outcome unknown"), "{answer:?}");
    assert_eq!(value["results"], json!([{ "error": response }]));

    // The next leader is of the earlier version, too.
    test.leader();
    for address in [&follower, &third] {
        ok(address, "/db/execute", r#"["INSERT INTO t(name) VALUES(hex(randomblob(8)))"]"#);
    }
    let names = "SELECT count(*), count(*) FILTER (WHERE name IN ('never', 'perhaps')) FROM t";
    assert_eq!(rows(&follower, names), json!([[2, 0]]));
}
