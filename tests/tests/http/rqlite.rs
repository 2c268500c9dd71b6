//! Undocumented behaviour that rqlite's tools rely on.

use super::Fixture;
use quire_tests::http::{get, ok, post, request};
use serde_json::json;

single_node_tests!(miscellaneous, exact_responses, numbers, loads);

pub(super) fn miscellaneous(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE small(x)"]"#);
    let plan = ok(at, "/db/query", r#"["EXPLAIN QUERY PLAN INSERT INTO small SELECT * FROM small"]"#);
    assert!(plan.contains("SCAN small"), "{plan}");
    let written = ok(at, "/db/execute/?associative", r#"["INSERT INTO small VALUES(1)"]"#);
    assert_eq!(written, r#"{"results":[{"last_insert_id":1,"rows_affected":1,"rows":null}]}"#);
    for path in ["/status/?key=store.node_id", "/nodes/", "/readyz/", "/db/query/?q=SELECT%201", "/console/"]
    {
        assert_eq!(get(at, path).status, 200, "{path}");
    }
    let text =
        |sql: &str| request(at, "POST", "/db/query", &["Content-Type: text/plain"], sql.as_bytes()).unwrap();
    assert_eq!(text(" ").body, r#"{"results":[]}"#);
    assert!(text("PRAGMA journal_mode").body.contains(r#"[["wal"]]"#));
    assert!(text("PRAGMA journal_mode=DELETE").body.contains("can't be set"));
    let reaped = json!({ "snapshots_reaped": 0, "wals_checkpointed": 0 });
    assert_eq!(post(at, "/reap", "").json(), reaped);
}

/// Needs a process, whose command line is a node's.
pub(super) fn debug_vars(fixture: &Fixture) {
    let at = &fixture.followers[0];
    let executions = || get(at, "/debug/vars").json()["http"]["executions"].as_u64().unwrap();
    let before = executions();
    ok(at, "/db/execute", r#"["CREATE TABLE counted(x)"]"#);
    assert_eq!(executions(), before + 1);
    assert_eq!(get(at, "/debug/vars").json()["cmdline"][1], "node");
}

/// Requests like those of rqlite's own tests, and the exact responses that they expect.
pub(super) fn exact_responses(fixture: &Fixture) {
    let at = fixture.entry();
    let (execute, query, unified) = ("/db/execute", "/db/query", "/db/request");
    for (path, body, expected) in [
        (execute, r#"["CREATE TABLE tool(id INTEGER NOT NULL PRIMARY KEY, desc TEXT, made BLOB)"]"#, "[{}]"),
        // A double-quoted name that matches no column is a string.
        (
            execute,
            r#"["INSERT INTO tool(desc) VALUES(\"saw\")"]"#,
            r#"[{"last_insert_id":1,"rows_affected":1}]"#,
        ),
        (
            unified,
            r#"[["INSERT INTO tool(desc, made) VALUES(:what, :how)", {"how": null, "what": "axe"}], "SELECT id, desc FROM tool WHERE id > 1"]"#,
            r#"[{"last_insert_id":2,"rows_affected":1},{"columns":["id","desc"],"types":["integer","text"],"values":[[2,"axe"]]}]"#,
        ),
        (
            execute,
            r#"["INSERT INTO tool(desc) VALUES('file') RETURNING desc", "INSERT INTO tool(desc) VALUES('vice')"]"#,
            r#"[{"columns":["desc"],"types":["text"],"values":[["file"]]},{"last_insert_id":4,"rows_affected":1}]"#,
        ),
        (
            "/db/execute?associative",
            r#"["UPDATE tool SET desc = 'x' WHERE id = 99 RETURNING desc"]"#,
            r#"[{"types":{"desc":"text"},"rows":[]}]"#,
        ),
        (
            execute,
            r#"["INSERT INTO none(x) VALUES(1) RETURNING *", "INSERT what ever"]"#,
            r#"[{"error":"no such table: none"},{"error":"near \"what\": syntax error"}]"#,
        ),
        (query, r#"["SELECT id FROM tool WHERE id > 99"]"#, r#"[{"columns":["id"],"types":["integer"]}]"#),
        (
            query,
            r#"[["SELECT desc FROM tool WHERE desc = ?", "saw; DROP TABLE tool"]]"#,
            r#"[{"columns":["desc"],"types":["text"]}]"#,
        ),
        // A column of BLOBs with a text; a BLOB as a literal in a string, and as bytes.
        (
            execute,
            r#"["UPDATE tool SET made='hand' WHERE id=1", ["UPDATE tool SET made=? WHERE id=2", "x'cafe'"], ["UPDATE tool SET made=? WHERE id=3", [202, 254]]]"#,
            r#"[{"last_insert_id":0,"rows_affected":1},{"last_insert_id":0,"rows_affected":1},{"last_insert_id":0,"rows_affected":1}]"#,
        ),
        (
            query,
            r#"["SELECT made FROM tool WHERE id < 4"]"#,
            r#"[{"columns":["made"],"types":["blob"],"values":[["hand"],["yv4="],["yv4="]]}]"#,
        ),
        (
            "/db/query?blob_array",
            r#"["SELECT made FROM tool WHERE id = 3"]"#,
            r#"[{"columns":["made"],"types":["blob"],"values":[[[202,254]]]}]"#,
        ),
        // The result of several statements in one text is that of the last.
        (
            execute,
            r#"["INSERT INTO tool(id) VALUES(50); DELETE FROM tool WHERE id < 50; INSERT INTO tool(id) VALUES(51)"]"#,
            r#"[{"last_insert_id":51,"rows_affected":1}]"#,
        ),
        (
            query,
            r#"["SELECT count(*) FROM tool"]"#,
            r#"[{"columns":["count(*)"],"types":["integer"],"values":[[2]]}]"#,
        ),
    ] {
        assert_eq!(ok(at, path, body), format!(r#"{{"results":{expected}}}"#), "{path} {body}");
    }
    ok(at, "/db/execute?queue", r#"["INSERT INTO tool(id) VALUES(52)"]"#);
    // An empty write with `wait` flushes the queue.
    assert!(ok(at, "/db/execute?queue&wait", "null").starts_with(r#"{"results":[],"sequence_number":"#));
    assert_eq!(fixture.count("SELECT count(*) FROM tool"), 3);
    ok(at, execute, r#"["CREATE TABLE bare (name text)"]"#);
    let script = get(at, "/db/backup?fmt=sql&tables=bare").body;
    let expected = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE bare (name text);\nCOMMIT;\n";
    assert_eq!(script, expected);
}

/// Numbers that JSON has and SQLite hasn't, and the other way round.
pub(super) fn numbers(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE number(sent TEXT, stored)"]"#);
    for (sent, kind, stored) in [
        ("9e999", "real", r#""9e999""#),
        ("-1E400", "real", r#""-9e999""#),
        ("1e-400", "real", "0.0"),
        ("-0", "integer", "0"),
        ("1e2", "real", "100.0"),
        ("9223372036854775807", "integer", "9223372036854775807"),
        ("9223372036854775808", "real", "9.223372036854776e+18"),
    ] {
        let body = format!(
            r#"[["INSERT INTO number VALUES('{sent}', ?) RETURNING typeof(stored), stored", {sent}]]"#
        );
        let response = ok(at, "/db/execute", &body);
        assert!(response.contains(&format!(r#"[["{kind}",{stored}]]"#)), "{sent}: {response}");
    }
    // `exact` returns SQLite's literal.
    let exact = ok(at, "/db/query?exact", r#"["SELECT stored FROM number WHERE sent = '9e999'"]"#);
    assert!(exact.contains("[[9e999]]"), "{exact}");
    let refused = post(at, "/db/execute", r#"[["SELECT ?", NaN]]"#);
    assert_eq!(refused.status, 400, "{refused:?}");
}

/// rqlite's shell treats a load as failed if the response has no results.
pub(super) fn loads(fixture: &Fixture) {
    let at = fixture.entry();
    let script = "CREATE TABLE a(x);\nINSERT INTO a VALUES(1),(2);\n";
    for (path, ids) in [("/db/load?db=loaded", 2), ("/db/load?db=loaded", 4)] {
        let script = if ids == 2 { script.to_owned() } else { script.replace("CREATE TABLE a(x);", "") };
        let loaded = post(at, path, &script).json();
        assert_eq!(loaded["results"], json!([{ "last_insert_id": ids, "rows_affected": 2 }]));
        assert_eq!((&loaded["kind"], &loaded["bytes"]), (&json!("script"), &json!(script.len())));
    }
    let failed = post(at, "/db/load?db=loaded", "INSERT INTO b VALUES(1);");
    let response = failed.json();
    assert_eq!((failed.status, &response["results"][0]["error"]), (400, &response["error"]));
    assert!(response["error"].as_str().unwrap().contains("no such table: b"), "{response}");
}
