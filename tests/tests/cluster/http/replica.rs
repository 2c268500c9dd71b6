//! The HTTP API of a read replica.

use quire_tests::cluster::TestCluster;
use quire_tests::http::{get, post};
use serde_json::Value;

/// Checks how a read replica is listed, and how it responds when there is no leader.
#[test]
fn a_read_replica_forwards_writes_and_serves_local_reads_without_a_leader() {
    let mut test = TestCluster::start(1, &[]);
    let id = test.cluster.add().unwrap();
    test.node_mut(id).flags.push("--non-voter".into());
    test.start_node(id);
    let voter = test.cluster.nodes[0].http.clone();
    let replica = test.node(id).http.clone();
    let members = |at: &str, query: &str| -> Vec<(String, bool)> {
        let nodes = get(at, &format!("/nodes?{query}")).json();
        let nodes = nodes.as_object().cloned().unwrap_or_default();
        let voter = |node: &Value| node["voter"] == true;
        nodes
            .iter()
            .filter(|(_, node)| node["reachable"] == true)
            .map(|(id, n)| (id.clone(), voter(n)))
            .collect()
    };
    let (one, two) = (("1".to_owned(), true), (id.to_string(), false));
    let both = || members(&voter, "nonvoters") == [one.clone(), two.clone()];
    test.wait("the replica to be a member", both);
    assert_eq!(members(&voter, ""), std::slice::from_ref(&one));
    let ready = || get(&replica, "/readyz?sync").status == 200;
    test.wait("the replica to be ready", ready);
    assert_eq!(members(&replica, "nonvoters"), [one, two]);
    let written = post(&replica, "/db/execute", r#"["CREATE TABLE t(x)","INSERT INTO t VALUES(7)"]"#);
    assert_eq!(written.header("x-rqlite-served-by"), Some(voter.as_str()), "{written:?}");
    let select = |query: &str| get(&replica, &format!("/db/query?q=SELECT%20x%20FROM%20t&{query}"));
    assert!(select("").body.contains("[[7]]"));

    test.kill(1);
    for query in ["level=auto", "level=none"] {
        assert!(select(query).body.contains("[[7]]"), "{query}: {:?}", select(query));
    }
    for query in ["level=weak", "level=linearizable&linearizable_timeout=300ms", "level=strong"] {
        let response = select(&format!("{query}&timeout=1s"));
        assert_eq!(
            (response.status, response.header("retry-after")),
            (503, Some("1")),
            "{query}: {response:?}"
        );
    }
    // With `retries=0`, a write fails immediately.
    let insert = r#"["INSERT INTO t VALUES(8)"]"#;
    let none = post(&replica, "/db/execute?retries=0&timeout=60s", insert);
    assert_eq!((none.status, none.header("retry-after")), (503, Some("1")), "{none:?}");
    let ready = get(&replica, "/readyz?timeout=300ms");
    assert!(ready.status == 503 && ready.body.contains("[-]leader "), "{ready:?}");
    assert_eq!(get(&replica, "/readyz?noleader").status, 200);
}
