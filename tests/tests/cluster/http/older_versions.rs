//! Nodes of an older version: a node that doesn't support the newest request format rejects it, and is sent the older
//! format.

use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::http::{Response, ok, post, request};
use serde_json::{Value, json};
use std::thread;

/// Rows of a query at a node.
fn rows(address: &str, sql: &str) -> Value {
    let value = post(address, "/db/query?level=strong", &json!([sql]).to_string()).json();
    assert!(value["results"][0]["error"].is_null(), "{value}");
    value["results"][0]["values"].clone()
}

/// Starts the prepared nodes so that they behave like an older version.
fn start_as_older(mut test: TestCluster) -> TestCluster {
    for node in &mut test.cluster.nodes {
        node.env = vec![("QUIRE_AS_EARLIER".into(), "1".into())];
    }
    test.cluster.start().unwrap();
    test
}

#[test]
fn an_older_leader_runs_forwarded_requests_once() {
    let test = start_as_older(TestCluster::prepare(3, &[]));
    // The warning is the subject here: nothing else tells the operator that the join was not checked.
    for node in &test.cluster.nodes[1..] {
        assert!(node.log().contains("a version of Quire that doesn't check who joins"), "{}", node.log());
    }
    let leader = test.leader();
    let at = test.node(leader).http.clone();
    let others: Vec<_> = test.cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let (follower, third) = (others[0].http.clone(), others[1].http.clone());
    let create = r#"["CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT UNIQUE)"]"#;
    let response = post(&follower, "/db/execute", create);
    assert_eq!(response.json(), json!({ "results": [{}] }));
    assert_eq!(response.header("x-rqlite-served-by"), Some(at.as_str()));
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
    let response = request(&follower, "POST", "/db/execute?raft_index", &text, sql).unwrap().json();
    assert!(response["raft_index"].as_u64().is_some_and(|index| index > 0), "{response}");
    assert_eq!(rows(&third, "SELECT id, name FROM t"), json!([[1, "a"], [2, "b"], [3, "d"]]));
}

/// The request's outcome is unknown, and it isn't retried.
#[test]
fn a_forwarded_request_is_not_retried_after_an_older_leader_crashes() {
    let mut test = start_as_older(TestCluster::prepare(3, &[QUICK_ELECTIONS]));
    ok(&test.node(1).http, "/db/execute", r#"["CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT UNIQUE)"]"#);
    let leader = test.leader();
    let at = test.node(leader).http.clone();
    let others: Vec<_> = test.cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let (follower, third) = (others[0].http.clone(), others[1].http.clone());
    // This transaction holds the write lock, so the forwarded request has to wait.
    let begun: Value = serde_json::from_str(&ok(&at, "/tx?timeout=60s&idle=60s", "")).unwrap();
    let id = begun["id"].as_str().unwrap();
    ok(&at, &format!("/tx/{id}/execute"), r#"["INSERT INTO t(name) VALUES('never')"]"#);
    let response: Response = thread::scope(|scope| {
        let sent =
            scope.spawn(|| post(&follower, "/db/execute", r#"["INSERT INTO t(name) VALUES('perhaps')"]"#));
        let waits = || {
            let vars = quire_tests::http::get(&at, "/metrics").body;
            vars.contains("quire_db_waiting_writers{db=\"main\"} 1\n")
        };
        test.wait("the request to queue on the leader", waits);
        test.kill(leader);
        sent.join().unwrap()
    });
    let value = response.json();
    let error = value["error"].as_str().unwrap_or_default();
    assert!(response.status == 200 && error.starts_with("outcome unknown"), "{response:?}");
    assert_eq!(value["results"], json!([{ "error": error }]));

    // The next leader runs the older version, too.
    test.leader();
    for address in [&follower, &third] {
        ok(address, "/db/execute", r#"["INSERT INTO t(name) VALUES(hex(randomblob(8)))"]"#);
    }
    let names = "SELECT count(*), count(*) FILTER (WHERE name IN ('never', 'perhaps')) FROM t";
    assert_eq!(rows(&follower, names), json!([[2, 0]]));
}
