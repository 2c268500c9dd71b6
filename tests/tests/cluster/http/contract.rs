//! How request-level errors are reported, also without a quorum. Some clients (pyrqlite, rqlite-js) check only
//! `results`, and others (gorqlite, rqdb) only the top-level `error`. So a write that failed, or whose outcome is
//! unknown, reports that in both.

use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::http::{Response, get, ok, post};
use serde_json::{Value, json};

#[test]
fn a_failed_request_has_its_error_at_top_level_and_in_results() {
    let flags = "--max-transaction-mib 1 --foreign-keys";
    let test = TestCluster::start(3, &[flags]);
    let id = test.leader();
    let leader = test.node(id).http.clone();
    let others: Vec<_> = test.cluster.nodes.iter().filter(|node| node.id != id).collect();
    for statement in [
        "CREATE TABLE t(x)",
        "CREATE TABLE p(x PRIMARY KEY)",
        "CREATE TABLE c(x REFERENCES p(x) DEFERRABLE INITIALLY DEFERRED)",
    ] {
        let response = ok(&leader, "/db/execute", &json!([statement]).to_string());
        assert_eq!(response, r#"{"results":[{}]}"#);
    }
    failures(&leader, true);
    failures(&others[0].http, false);
    let count = ok(&leader, "/db/query", r#"["SELECT count(*) FROM t"]"#);
    assert!(count.contains("[[2]]"), "{count}");
}

#[test]
fn requests_without_a_quorum_report_it() {
    let test = TestCluster::start(3, &[QUICK_ELECTIONS, "--commit-timeout-ms 1000"]);
    let create = r#"["CREATE TABLE IF NOT EXISTS t(x)"]"#;
    // On a busy machine, a commit may exceed that timeout.
    test.wait("the table", || post(&test.node(1).http, "/db/execute", create).is_done());
    let id = test.leader();
    let leader = test.node(id).http.clone();
    let others: Vec<_> = test.cluster.nodes.iter().filter(|node| node.id != id).collect();
    others.iter().for_each(|node| node.signal(SIGSTOP).unwrap());
    let open = post(&leader, "/db/execute?timeout=3s", r#"["INSERT INTO t VALUES('open')"]"#);
    let why = request_error(&open, 1);
    assert!(why.starts_with("outcome unknown: ") && why.ends_with("check before you retry"), "{why}");
    without_quorum(&leader);
    others.iter().for_each(|node| node.signal(SIGCONT).unwrap());
    // After this long without a quorum, the node fails fast until it hears from its peers.
    test.wait("the node to find a leader", || get(&leader, "/readyz").status == 200);
    let rows = |x: &str| {
        let body = json!([format!("SELECT count(*) FROM t WHERE x = '{x}'")]).to_string();
        let value: Value = serde_json::from_str(&ok(&leader, "/db/query?level=strong", &body)).unwrap();
        value["results"][0]["values"][0][0].as_u64().unwrap()
    };
    assert!(rows("open") <= 1);
    assert_eq!(rows("never"), 0);
}

fn failures(at: &str, leads: bool) {
    // A statement's error appears only in its own result.
    let response = ok(at, "/db/execute", r#"["INSERT INTO t VALUES(1)","INSERT INTO missing VALUES(1)"]"#);
    let second = r#"{"error":"no such table: missing"}]}"#;
    assert!(response.ends_with(second) && response.matches("error").count() == 1, "{response}");
    for path in ["/db/execute?", "/db/request?", "/db/execute?pretty&", "/db/execute?associative&timings&"] {
        let large = post(at, path, r#"["INSERT INTO t VALUES(randomblob(3000000))"]"#);
        let why = request_error(&large, 1);
        assert!(!why.contains("unknown"), "{why}");
        let keys = post(at, &format!("{path}transaction"), r#"["INSERT INTO c VALUES(9)"]"#);
        assert_eq!(request_error(&keys, 2), "FOREIGN KEY constraint failed");
    }
    // A failed read has no results, only the top-level error.
    let stale = get(at, "/db/query?level=none&freshness=1ns&q=SELECT%201");
    let expected = r#"{"results":[],"error":"stale read"}"#;
    assert_eq!((stale.status, stale.body == expected), (200, !leads), "{stale:?}");
}

fn without_quorum(at: &str) {
    for path in
        ["/db/execute?", "/db/request?", "/db/execute?transaction&", "/db/query?", "/db/query?level=strong&"]
    {
        let response = post(at, &format!("{path}timeout=1s"), r#"["INSERT INTO t VALUES('never')"]"#);
        assert_eq!(response.status, 503, "{path}: {response:?}");
        let is_write = !path.contains("query");
        assert!(!is_write || response.body.contains("leader not found"), "{path}: {response:?}");
        assert_eq!(response.header("retry-after"), Some("1"), "{path}: {response:?}");
    }
    let queued = post(at, "/db/execute?queue", r#"["INSERT INTO t VALUES('never')"]"#);
    assert_eq!((queued.status, queued.body.as_str()), (503, "leader not found\n"), "{queued:?}");
    let here = ok(at, "/db/query?level=none", r#"["SELECT count(*) FROM t WHERE x = 'never'"]"#);
    assert!(here.contains("[[0]]"), "{here}");
    assert_eq!(get(at, "/readyz?noleader&timeout=1s").status, 200);
}

/// Returns the error of a failed write. Asserts that there are `results` results, and that the last one repeats the
/// top-level error.
fn request_error(response: &Response, results: usize) -> String {
    assert_eq!(response.status, 200, "{response:?}");
    let value = response.json();
    let all = value["results"].as_array().unwrap();
    assert_eq!(all.len(), results, "{response:?}");
    let last = all.last().unwrap()["error"].as_str();
    assert!(last.is_some() && last == value["error"].as_str(), "{response:?}");
    last.unwrap().to_owned()
}
