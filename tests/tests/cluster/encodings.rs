//! A database is replaced by one with a different text encoding.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::quire_json;
use quire_tests::cluster::TestCluster;
use quire_tests::http::post;
use rusqlite::Connection;
use serde_json::json;

/// The node's pooled HTTP connections must not keep the previous encoding.
#[test]
fn a_database_may_be_replaced_by_one_of_another_encoding() {
    let test = TestCluster::start(3, &[]);
    test.leader();
    let nodes: Vec<String> = test.cluster.nodes.iter().map(|node| node.http.clone()).collect();
    let dir = tempfile::tempdir().unwrap();
    let run = |address: &str, path: &str, sql: &str| {
        let response = post(address, path, &json!([sql]).to_string());
        assert!(response.is_done(), "{address} {path} {sql}: {response:?}");
        response.body
    };
    run(&nodes[0], "/db/execute", "CREATE TABLE t(a)");
    for encoding in ["UTF-16le", "UTF-8", "UTF-16be"] {
        // Each of these requests leaves a pooled connection.
        for address in &nodes {
            run(address, "/db/execute", "INSERT INTO t VALUES('old')");
            run(address, "/db/query", "SELECT a FROM t");
            run(address, "/db/request", "SELECT a FROM t");
        }
        let path = dir.path().join(encoding);
        let script =
            format!("PRAGMA encoding='{encoding}'; CREATE TABLE t(a); INSERT INTO t VALUES('{encoding}')");
        Connection::open(&path).unwrap().execute_batch(&script).unwrap();
        quire_json(&["db", "import", path.to_str().unwrap(), "--force", "--http-addr", &nodes[0]]);
        for address in &nodes {
            assert!(run(address, "/db/query", "SELECT a FROM t").contains(encoding));
            assert!(run(address, "/db/request", "SELECT a FROM t").contains(encoding));
            run(address, "/db/execute", "INSERT INTO t VALUES('new')");
            run(address, "/db/execute?transaction", "UPDATE t SET a = a || 'er' WHERE a = 'new'");
        }
    }
}
