//! Queued writes, and transactions over several requests.

use super::{ENDLESS, Fixture, WriteLock};
use quire_tests::http::{ok, post};
use serde_json::{Value, json};
use std::thread;

single_node_tests!(queued_writes_keep_their_order, queued_writes_fail_independently, interactive);

pub(super) fn queued_writes_keep_their_order(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE w(x)"]"#);
    let mut last = 0;
    for n in 0..20 {
        let value: Value = serde_json::from_str(&ok(
            at,
            "/db/execute?queue",
            &json!([["INSERT INTO w VALUES(?)", n]]).to_string(),
        ))
        .unwrap();
        assert_eq!(value["results"], json!([]));
        let number = value["sequence_number"].as_u64().unwrap();
        assert!(number > last, "{number} after {last}");
        last = number;
    }
    ok(at, "/db/execute?queue&wait", r#"["INSERT INTO w VALUES(20)"]"#);
    let rows: Vec<Value> = (0..=20).map(|n| json!([n])).collect();
    assert_eq!(fixture.rows("SELECT x FROM w ORDER BY rowid"), Value::from(rows));
    let lock = WriteLock::take(&fixture.leader);
    let late = post(at, "/db/execute?queue&wait&timeout=0ms", r#"["INSERT INTO w VALUES(21)"]"#);
    assert!(late.status == 408 || late.status == 503, "{late:?}");
    drop(lock);
    ok(at, "/db/execute?queue&wait", "[]");
}

/// Writes that queue up behind another writer are batched, but fail independently.
pub(super) fn queued_writes_fail_independently(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE apart(x INTEGER PRIMARY KEY)"]"#);
    let lock = WriteLock::take(at);
    let queue = |query: &str, body: &str| ok(at, &format!("/db/execute?queue{query}"), body);
    for n in 0..10 {
        queue("", &json!([["INSERT INTO apart VALUES(?)", n]]).to_string());
    }
    queue("", r#"["INSERT INTO apart VALUES(1)","INSERT INTO apart VALUES(20)"]"#);
    queue("&transaction", r#"["INSERT INTO apart VALUES(30)","INSERT INTO apart VALUES(1)"]"#);
    queue("", r#"["PRAGMA user_version=1","INSERT INTO apart VALUES(1)","INSERT INTO apart VALUES(40)"]"#);
    queue("", r#"["INSERT INTO apart VALUES(50)","INSERT INTO nowhere VALUES(1)"]"#);
    let endless =
        json!([format!("INSERT INTO apart {ENDLESS} SELECT max(n) FROM c"), "INSERT INTO apart VALUES(60)"]);
    queue("&db_timeout=100ms", &endless.to_string());
    queue("", r#"["INSERT INTO apart VALUES(70)"]"#);
    drop(lock);
    queue("&wait", r#"["INSERT INTO apart VALUES(80)"]"#);
    let rows: Vec<Value> = (0..10).chain([20, 40, 50, 70, 80]).map(|n| json!([n])).collect();
    let found = fixture.rows("SELECT x FROM apart WHERE x<>60 ORDER BY x");
    assert_eq!(found, Value::from(rows));
}

pub(super) fn interactive(fixture: &Fixture) {
    let at = &fixture.leader;
    ok(at, "/db/execute", r#"["CREATE TABLE i(x INTEGER PRIMARY KEY)"]"#);
    let begin = |query: &str| {
        let response = post(at, &format!("/tx{query}"), "");
        response.json()["id"].as_str().unwrap_or_else(|| panic!("{response:?}")).to_owned()
    };
    let id = begin("?timeout=1h&idle=1h");
    let done =
        ok(at, &format!("/tx/{id}/execute"), r#"["INSERT INTO i VALUES(1)","INSERT INTO i VALUES(1)"]"#);
    let expected =
        r#"{"results":[{"last_insert_id":1,"rows_affected":1},{"error":"UNIQUE constraint failed: i.x"}]}"#;
    assert_eq!(done, expected);
    assert!(ok(at, &format!("/tx/{id}/query"), r#"["SELECT x FROM i"]"#).contains("[[1]]"));
    assert_eq!(fixture.count("SELECT count(*) FROM i"), 0, "other connections don't see it");
    // A concurrent write waits.
    thread::scope(|scope| {
        let waits = scope.spawn(|| ok(fixture.entry(), "/db/execute", r#"["INSERT INTO i VALUES(2)"]"#));
        fixture.wait_for_blocked_writer();
        let committed = post(at, &format!("/tx/{id}/commit"), "").json();
        assert!(committed["raft_index"].as_u64().unwrap() > 0);
        assert!(waits.join().unwrap().contains(r#""rows_affected":1"#));
    });
    assert_eq!(post(at, &format!("/tx/{id}/commit"), "").status, 404);
    let id = begin("?timeout=20s");
    ok(at, &format!("/tx/{id}/execute"), r#"["INSERT INTO i VALUES(3)"]"#);
    assert_eq!(post(at, &format!("/tx/{id}/rollback"), "").body, "{}");
    let id = begin("?idle=1ms");
    let query = format!("/tx/{id}/query");
    let ended = || post(at, &query, r#"["SELECT 1"]"#).status == 404;
    fixture.wait("an idle one to end", ended);
    let id = begin("");
    let body = r#"["INSERT INTO i VALUES(4)","INSERT OR ROLLBACK INTO i VALUES(1)"]"#;
    let lost = post(at, &format!("/tx/{id}/execute"), body);
    assert_eq!((lost.status, lost.body.contains("rolled back")), (409, true), "{lost:?}");
    let id = begin("");
    let refused = ok(at, &format!("/tx/{id}/execute"), r#"["COMMIT"]"#);
    assert!(refused.contains("transactions can't be begun or ended"), "{refused}");
    assert_eq!(post(at, &format!("/tx/{id}/nonsense"), "").status, 404);
    assert_eq!(post(at, &format!("/tx/{id}/execute"), "x").status, 400);
    assert_eq!(post(at, &format!("/tx/{id}/rollback"), "").status, 200);
    assert_eq!(fixture.rows("SELECT x FROM i"), json!([[1], [2]]));
}

/// Transactions on a follower. The next read on any node sees their commits.
pub(super) fn interactive_anywhere(fixture: &Fixture) {
    let at = &fixture.followers[0];
    fixture.execute(&["CREATE TABLE anywhere(x INTEGER PRIMARY KEY)", "CREATE TABLE blobs(x)"]);
    for n in 1..=15 {
        let id = post(at, "/tx?db=main", "").json()["id"].as_str().unwrap().to_owned();
        let insert = json!([["INSERT INTO anywhere VALUES(?)", n]]).to_string();
        assert!(ok(at, &format!("/tx/{id}/execute"), &insert).contains(r#""rows_affected":1"#));
        if n % 3 == 0 {
            // A large transaction: this node only publishes it, while the leader has to apply it.
            let insert = r#"["INSERT INTO blobs VALUES(randomblob(3000000))"]"#;
            ok(at, &format!("/tx/{id}/execute"), insert);
        }
        assert_eq!(
            post(&fixture.leader, &format!("/tx/{id}/commit"), "").status,
            404,
            "the transaction is on another node"
        );
        let committed = post(at, &format!("/tx/{id}/commit"), "");
        assert!(committed.json()["raft_index"].as_u64().unwrap() > 0, "{committed:?}");
        let reader = fixture.all().nth(n % 3).unwrap();
        let count = ok(reader, "/db/query", r#"["SELECT count(*) FROM anywhere"]"#);
        assert!(count.contains(&format!("[[{n}]]")), "{count} instead of {n} at {reader}");
    }
}
