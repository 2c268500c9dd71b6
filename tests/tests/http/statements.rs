//! Writes and reads, alone and batched.

use super::{ENDLESS, Fixture};
use quire_tests::http::{get, ok, post, request};
use serde_json::{Value, json};
use std::collections::BTreeSet;

single_node_tests!(
    reads_and_writes_in_one_request,
    batched_requests_keep_their_results,
    queued_requests_share_log_entries,
    settings_end_with_their_request
);

pub(super) fn writes_anywhere(fixture: &Fixture) {
    let create = r#"["CREATE TABLE foo (id INTEGER NOT NULL PRIMARY KEY, name TEXT, age INTEGER)"]"#;
    assert_eq!(ok(&fixture.leader, "/db/execute", create), r#"{"results":[{}]}"#);
    let insert = r#"["INSERT INTO foo(name) VALUES(\"fiona\")"]"#;
    for (n, address) in fixture.all().enumerate() {
        let response = post(address, "/db/execute", insert);
        let expected = format!(r#"{{"results":[{{"last_insert_id":{},"rows_affected":1}}]}}"#, n + 1);
        assert_eq!((response.status, response.body.as_str()), (200, expected.as_str()));
        assert!(response.header("x-rqlite-version").unwrap().starts_with('v'));
        let by = response.header("x-rqlite-served-by");
        assert_eq!(by, (n > 0).then_some(fixture.leader.as_str()), "{response:?}");
    }
    let response = post(&fixture.followers[0], "/db/execute?redirect&pretty", insert);
    let location = format!("http://{}/db/execute?redirect&pretty", fixture.leader);
    assert_eq!((response.status, response.header("location")), (301, Some(location.as_str())));
    let response = post(&fixture.followers[0], "/db/execute?raft_index", insert).json();
    assert!(response["raft_index"].as_u64().unwrap() > 0, "{response}");
    let text = ["Content-Type: text/plain"];
    let sql = b"INSERT INTO foo(name) VALUES('text')";
    let response = request(&fixture.followers[1], "POST", "/db/execute", &text, sql).unwrap();
    assert_eq!(response.body, r#"{"results":[{"last_insert_id":5,"rows_affected":1}]}"#);
}

pub(super) fn reads(fixture: &Fixture) {
    fixture.execute(&[
        "CREATE TABLE levels(id INTEGER PRIMARY KEY, name TEXT)",
        "INSERT INTO levels(name) VALUES('fiona'),('b'),('c'),('d'),('e')",
    ]);
    for address in fixture.all() {
        for level in ["weak", "linearizable", "strong", "auto", "nonsense"] {
            let response = get(
                address,
                &format!("/db/query?level={level}&q=SELECT%20count(*)%20AS%20n%20FROM%20levels"),
            );
            let expected = r#"{"results":[{"columns":["n"],"types":["integer"],"values":[[5]]}]}"#;
            assert_eq!(response.body, expected, "{level} at {address}");
        }
    }
    fixture.cluster().wait_applied("main");
    for address in fixture.all() {
        let body =
            ok(address, "/db/query?level=none&associative", r#"["SELECT id, name FROM levels WHERE id=1"]"#);
        assert_eq!(
            body,
            r#"{"results":[{"types":{"id":"integer","name":"text"},"rows":[{"id":1,"name":"fiona"}]}]}"#
        );
    }
    let follower = &fixture.followers[0];
    let stale = get(follower, "/db/query?level=none&freshness=1ns&q=SELECT%201");
    assert_eq!(stale.body, r#"{"results":[],"error":"stale read"}"#);
    let fresh = get(follower, "/db/query?level=none&freshness=1m&freshness_strict&q=SELECT%201");
    assert_eq!(fresh.body, r#"{"results":[{"columns":["1"],"types":["integer"],"values":[[1]]}]}"#);
    assert_eq!(get(follower, "/db/query?level=none&freshness_strict&q=SELECT%201").status, 400);
    assert_eq!(get(follower, "/db/query?redirect&q=SELECT%201").status, 301);
}

pub(super) fn reads_and_writes_in_one_request(fixture: &Fixture) {
    let at = fixture.entry();
    fixture.execute(&[
        "CREATE TABLE mixed(id INTEGER PRIMARY KEY, name TEXT)",
        "INSERT INTO mixed(id) VALUES(5)",
    ]);
    let write = ok(at, "/db/query", r#"["DELETE FROM mixed"]"#);
    assert_eq!(write, r#"{"results":[{"error":"attempt to change database via query operation"}]}"#);
    let body = r#"["INSERT INTO mixed(name) VALUES('both')","SELECT name FROM mixed WHERE id=6","SELECT * FROM bar"]"#;
    let both = r#"{"results":[{"last_insert_id":6,"rows_affected":1},{"columns":["name"],"types":["text"],"values":[["both"]]},{"error":"no such table: bar"}]}"#;
    assert_eq!(ok(at, "/db/request", body), both);
    let reads = r#"{"results":[{"columns":["1"],"types":["integer"],"values":[[1]]}]}"#;
    assert_eq!(ok(at, "/db/request", r#"["SELECT 1"]"#), reads);
    let late =
        ok(at, "/db/query?db_timeout=50ms", &json!([format!("{ENDLESS} SELECT max(n) FROM c")]).to_string());
    assert_eq!(late, r#"{"results":[{"error":"query timeout"}]}"#);
}

/// Each of many concurrent requests must get the result that it would get alone.
pub(super) fn batched_requests_keep_their_results(fixture: &Fixture) {
    ok(
        &fixture.leader,
        "/db/execute",
        r#"["CREATE TABLE c(id INTEGER PRIMARY KEY, who INTEGER)","INSERT INTO c VALUES(0,0)"]"#,
    );
    let interrupted = format!("INSERT INTO c(who) {ENDLESS} SELECT max(n) FROM c");
    let one = |address: &str, client: u64, round: u64| {
        let id = 1 + client * 1000 + round * 10;
        let insert = |id: u64| format!("INSERT INTO c VALUES({id},{client})");
        let done = |id: u64| json!({ "last_insert_id": id, "rows_affected": 1 });
        let taken = json!({ "error": "UNIQUE constraint failed: c.id" });
        let (path, body, expected) = match (client + round) % 5 {
            0 => ("/db/execute", json!([insert(id)]), json!([done(id)])),
            1 => (
                "/db/execute",
                json!([insert(id), insert(0), insert(id + 1)]),
                json!([done(id), taken, done(id + 1)]),
            ),
            2 => (
                "/db/execute?transaction",
                json!([insert(id), insert(0), insert(id + 1)]),
                json!([done(id), taken]),
            ),
            3 => (
                "/db/execute",
                json!([insert(id), format!("INSERT OR ROLLBACK INTO c VALUES(0,{client})"), insert(id + 1)]),
                json!([done(id), taken, done(id + 1)]),
            ),
            _ => (
                "/db/execute?db_timeout=100ms",
                json!([insert(id), interrupted]),
                json!([done(id), { "error": "execute timeout" }]),
            ),
        };
        let separator = if path.contains('?') { '&' } else { '?' };
        let response = post(address, &format!("{path}{separator}timeout=10m"), &body.to_string());
        assert_eq!(response.json()["results"], expected, "{path} {body}");
    };
    // The first round is one batch with all five kinds. The others mix as they come.
    fixture.batched(15, |client| {
        let address = fixture.all().cycle().nth(client as usize).unwrap();
        (0..5).for_each(|round| one(address, client, round));
    });
    // Kinds 0, 1, 3 and 4 leave 1, 2, 2 and 1 rows; each comes 15 times.
    assert_eq!(fixture.count("SELECT count(*) FROM c"), 1 + 15 * 6);
    assert_eq!(fixture.rows("PRAGMA integrity_check"), json!([["ok"]]));
}

/// Group commit. Which requests form a batch has unit tests in `sql/write_queue.rs`.
pub(super) fn queued_requests_share_log_entries(fixture: &Fixture) {
    const CLIENTS: u64 = 40;
    fixture.execute(&["CREATE TABLE grouped(x)"]);
    let counters =
        || ["sum", "count"].map(|kind| fixture.metric(&format!("quire_http_batch_requests_{kind}")).unwrap());
    let [requests, batches] = counters();
    let indexes = fixture.batched(CLIENTS, |client| {
        let address = fixture.all().cycle().nth(client as usize).unwrap();
        let response =
            post(address, "/db/execute?raft_index&timeout=10m", r#"["INSERT INTO grouped VALUES(1)"]"#);
        response.json()["raft_index"].as_u64().unwrap_or_else(|| panic!("{response:?}"))
    });
    assert_eq!(fixture.count("SELECT count(*) FROM grouped"), CLIENTS);
    // Normally one entry; the writer splits a batch each time that it has run for 100 ms.
    let entries = BTreeSet::from_iter(indexes).len() as u64;
    assert!(entries < CLIENTS / 2, "{entries} entries for {CLIENTS} requests");
    let [requests_after, batches_after] = counters();
    assert_eq!((requests_after - requests) - (batches_after - batches), (CLIENTS - entries) as f64);
}

/// Statements that could roll back a shared transaction, tested one at a time.
#[test]
fn rollbacks_affect_only_their_own_request() {
    let fixture = &Fixture::single();
    let at = &fixture.leader;
    ok(
        at,
        "/db/execute",
        r#"["CREATE TABLE e(id INTEGER PRIMARY KEY)","CREATE TABLE raises(x)","CREATE TRIGGER r BEFORE INSERT ON raises BEGIN SELECT RAISE(ROLLBACK,'no'); END"]"#,
    );
    let body = r#"["INSERT INTO e VALUES(1)","INSERT INTO raises VALUES(1)","INSERT INTO e VALUES(2)"]"#;
    assert_eq!(
        ok(at, "/db/execute", body),
        r#"{"results":[{"last_insert_id":1,"rows_affected":1},{"error":"no"},{"last_insert_id":2,"rows_affected":1}]}"#
    );
    let body = r#"["INSERT INTO e VALUES(3)","INSERT INTO raises VALUES(1)","INSERT INTO e VALUES(4)"]"#;
    let undone = r#"{"results":[{"last_insert_id":3,"rows_affected":1},{"error":"no"}]}"#;
    assert_eq!(ok(at, "/db/execute?transaction", body), undone);
    // A statement that can't be prepared ends a transaction, too.
    for path in ["/db/execute?transaction", "/db/request?transaction"] {
        let body = r#"["INSERT INTO e VALUES(5)","nonsense","INSERT INTO e VALUES(6)"]"#;
        let expected = r#"{"results":[{"last_insert_id":5,"rows_affected":1},{"error":"near \"nonsense\": syntax error"}]}"#;
        assert_eq!(ok(at, path, body), expected);
    }
    assert_eq!(fixture.rows("SELECT id FROM e"), json!([[1], [2]]));
    // A foreign key that is checked at the end.
    let keys = r#"["PRAGMA foreign_keys=ON","CREATE TABLE p(id INTEGER PRIMARY KEY)","CREATE TABLE q(p REFERENCES p DEFERRABLE INITIALLY DEFERRED)","INSERT INTO q VALUES(1)","INSERT INTO p VALUES(1)","INSERT INTO q VALUES(1)"]"#;
    let value: Value = serde_json::from_str(&ok(at, "/db/execute", keys)).unwrap();
    assert_eq!(value["results"][3], json!({ "error": "FOREIGN KEY constraint failed" }));
    assert_eq!(value["results"][5], json!({ "last_insert_id": 1, "rows_affected": 1 }));
    // If the commit of a statement with RETURNING fails, the result is the error and has no rows.
    let returning = r#"["PRAGMA foreign_keys=ON","INSERT INTO q VALUES(2) RETURNING p"]"#;
    let value: Value = serde_json::from_str(&ok(at, "/db/execute", returning)).unwrap();
    assert_eq!(value["results"][1], json!({ "error": "FOREIGN KEY constraint failed" }));
    assert_eq!(fixture.rows("SELECT p FROM q"), json!([[1]]));
}

pub(super) fn settings_end_with_their_request(fixture: &Fixture) {
    let at = fixture.entry();
    fixture.execute(&["CREATE TABLE settings(x)"]);
    // A setting lasts as long as its request.
    let value: Value =
        serde_json::from_str(&ok(at, "/db/request", r#"["PRAGMA foreign_keys=ON","PRAGMA foreign_keys"]"#))
            .unwrap();
    assert_eq!(value["results"][1]["values"], json!([[1]]));
    let value: Value = serde_json::from_str(&ok(
        at,
        "/db/request",
        r#"["PRAGMA foreign_keys","INSERT INTO settings VALUES(11)"]"#,
    ))
    .unwrap();
    assert_eq!(value["results"][0]["values"], json!([[0]]));
    assert_eq!(ok(at, "/db/execute", r#"["PRAGMA user_version=7","VACUUM"]"#), r#"{"results":[{},{}]}"#);
    assert_eq!(fixture.rows("PRAGMA user_version"), json!([[7]]));
    // The error of a multi-statement text reports what was committed. A name that contains "temp" is not special.
    ok(at, "/db/execute", r#"["CREATE TABLE temperatures(x INTEGER PRIMARY KEY)"]"#);
    let text = "INSERT INTO temperatures VALUES(1); INSERT INTO temperatures VALUES(1)";
    let failed = r#"{"results":[{"error":"UNIQUE constraint failed: temperatures.x"}]}"#;
    assert_eq!(ok(at, "/db/execute", &json!([text]).to_string()), failed);
    let text =
        "PRAGMA foreign_keys=ON; INSERT INTO temperatures VALUES(2); INSERT INTO temperatures VALUES(2)";
    let value: Value =
        serde_json::from_str(&ok(at, "/db/execute?raft_index", &json!([text]).to_string())).unwrap();
    let response = value["results"][0]["error"].as_str().unwrap();
    let committed = format!("is committed, up to index {}", value["raft_index"]);
    assert!(response.starts_with("UNIQUE constraint failed") && response.ends_with(&committed), "{value}");
    assert_eq!(fixture.rows("SELECT x FROM temperatures"), json!([[1], [2]]));
    let text = text.replace("PRAGMA foreign_keys=ON; ", "");
    let undone = ok(at, "/db/execute?transaction", &json!(["PRAGMA user_version=8", text]).to_string());
    assert!(undone.contains("UNIQUE constraint failed"), "{undone}");
    assert_eq!(fixture.rows("PRAGMA user_version"), json!([[7]]));
}

pub(super) fn metrics(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE measured(x)"]);
    let commits = fixture.metric("quire_http_commit_seconds_count").unwrap();
    (0..3).for_each(|_| fixture.execute(&["INSERT INTO measured VALUES(1)"]));
    let text = get(&fixture.leader, "/metrics").body;
    let value = |name: &str| -> f64 {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("{name} is missing: {text}")).parse().unwrap()
    };
    assert_eq!((value("quire_raft_leader"), value("quire_raft_voters")), (1.0, 3.0));
    assert_eq!(value("quire_http_commit_seconds_count"), commits + 3.0);
    assert!(
        value("quire_commit_seconds_count") >= commits + 3.0
            && value("quire_raft_log_sync_seconds_sum") > 0.0
    );
    assert!(value("quire_raft_log_bytes") > 0.0 && value("quire_db_fenced{db=\"main\"}") == 0.0);
    assert!(text.contains("quire_raft_replication_lag_entries{follower="), "{text}");
    let vars = get(&fixture.followers[0], "/debug/vars?pretty").json();
    assert_eq!(vars["quire_raft_leader"], 0.0);
}
