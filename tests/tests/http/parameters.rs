//! Parameters of statements and requests, as rqlite's clients use them.

use super::Fixture;
use quire_tests::http::{get, ok, post};
use serde_json::{Value, json};

single_node_tests!(blobs_as_literals, columns_with_their_tables, flushed_queues);

fn json_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|why| panic!("{why}: {text}"))
}

/// Some clients send BLOBs as SQL literals, which must survive forwarding and queueing.
pub(super) fn blobs_as_literals(fixture: &Fixture) {
    ok(&fixture.leader, "/db/execute", r#"["CREATE TABLE literals(n INTEGER PRIMARY KEY, x)"]"#);
    for address in fixture.all() {
        for path in ["/db/execute", "/db/request", "/db/execute?queue&wait"] {
            let body = r#"[["INSERT INTO literals(x) VALUES(?)","x'6869'"],["INSERT INTO literals(x) VALUES(:x)",{"x":"X'6869'"}]]"#;
            ok(address, path, body);
        }
    }
    let rows = 6 * fixture.all().count();
    assert_eq!(fixture.rows("SELECT count(*), x = x'6869' FROM literals GROUP BY 2"), json!([[rows, 1]]));
    for path in ["/db/execute?exact", "/db/execute?exact&queue&wait"] {
        ok(fixture.entry(), path, r#"[["INSERT INTO literals(x) VALUES(?)","x'6869'"]]"#);
    }
    let texts = "SELECT count(*) FROM literals WHERE x = 'x''6869'''";
    assert_eq!(fixture.rows(texts), json!([[2]]), "exact keeps texts");
}

pub(super) fn columns_with_their_tables(fixture: &Fixture) {
    let make = [
        "CREATE TABLE makers(id INTEGER PRIMARY KEY, name TEXT)",
        "CREATE TABLE parts(id INTEGER PRIMARY KEY, maker INTEGER)",
        "INSERT INTO makers VALUES(1,'a')",
        "INSERT INTO parts VALUES(7,1)",
    ];
    ok(&fixture.leader, "/db/execute", &json!(make).to_string());
    let join =
        r#"["SELECT makers.*, p.id, count(*) AS n FROM makers JOIN parts AS p ON p.maker = makers.id"]"#;
    for path in ["/db/query?qualify_columns", "/db/request?qualify_columns"] {
        let found = json_of(&ok(fixture.entry(), path, join));
        assert_eq!(found["results"][0]["columns"], json!(["makers.id", "makers.name", "parts.id", "n"]));
        let found = json_of(&ok(&fixture.leader, &format!("{path}&associative"), join));
        let row = json!({ "makers.id": 1, "makers.name": "a", "parts.id": 7, "n": 1 });
        assert_eq!(found["results"][0]["rows"], json!([row]));
    }
}

/// An empty write with `wait` flushes the queue, and returns the last sequence number.
pub(super) fn flushed_queues(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE flushed(x)"]"#);
    for (nothing, rows) in [("[]", 20), ("null", 40), ("", 60)] {
        for _ in 0..20 {
            ok(at, "/db/execute?queue", r#"["INSERT INTO flushed VALUES(1)"]"#);
        }
        let number = json_of(&ok(at, "/db/execute?queue&wait", nothing))["sequence_number"].as_u64();
        assert_eq!(fixture.count("SELECT count(*) FROM flushed"), rows, "{nothing:?}");
        let written = get(at, "/status?key=http.queue._default.sequence_number").json();
        assert_eq!(written.as_u64(), number);
    }
    assert_eq!(post(at, "/db/execute?queue", "[]").status, 400, "an empty queued write needs wait");
}
