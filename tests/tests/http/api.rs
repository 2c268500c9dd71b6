//! The rqlite-compatible API, endpoint by endpoint and parameter by parameter.

use super::{ENDLESS, Fixture, Server, WriteLock};
use quire_tests::hosts::stock;
use quire_tests::http::{Response, get, ok, post, request, snapshot};
use serde_json::{Value, json};

single_node_tests!(
    example_requests,
    output_options,
    timeouts,
    queues,
    console_pages,
    statements_end_where_sqlite_ends_them,
    status_codes,
    plain_text_requests,
    databases
);

fn value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|why| panic!("{why}: {text}"))
}

/// Example requests and their exact results.
pub(super) fn example_requests(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE doc(id INTEGER PRIMARY KEY, name TEXT, age INTEGER)"]"#);
    let execute = "/db/execute";
    for (path, body, expected) in [
        (
            execute,
            r#"["INSERT INTO doc(name) VALUES(\"fiona\")"]"#,
            r#"{"results":[{"last_insert_id":1,"rows_affected":1}]}"#,
        ),
        (
            execute,
            r#"[["INSERT INTO doc(name, age) VALUES(?, ?)","fiona",20]]"#,
            r#"{"results":[{"last_insert_id":2,"rows_affected":1}]}"#,
        ),
        (
            execute,
            r#"[["INSERT INTO doc(name, age) VALUES(:name, :age)",{"name":"ann","age":25}]]"#,
            r#"{"results":[{"last_insert_id":3,"rows_affected":1}]}"#,
        ),
        (execute, r#"["DELETE FROM doc"]"#, r#"{"results":[{"last_insert_id":0,"rows_affected":3}]}"#),
        (
            execute,
            r#"["INSERT INTO doc(id) VALUES(1)","INSERT INTO doc(id) VALUES(2)","INSERT INTO doc(id) VALUES(1)","INSERT INTO doc(id) VALUES(4)"]"#,
            r#"{"results":[{"last_insert_id":1,"rows_affected":1},{"last_insert_id":2,"rows_affected":1},{"error":"UNIQUE constraint failed: doc.id"},{"last_insert_id":4,"rows_affected":1}]}"#,
        ),
        (execute, r#"["DELETE FROM doc"]"#, r#"{"results":[{"last_insert_id":0,"rows_affected":3}]}"#),
        (
            "/db/execute?transaction",
            r#"["INSERT INTO doc(id) VALUES(1)","INSERT INTO doc(id) VALUES(2)","INSERT INTO doc(id) VALUES(1)","INSERT INTO doc(id) VALUES(4)"]"#,
            r#"{"results":[{"last_insert_id":1,"rows_affected":1},{"last_insert_id":2,"rows_affected":1},{"error":"UNIQUE constraint failed: doc.id"}]}"#,
        ),
        (
            "/db/query",
            r#"["SELECT id, name FROM doc"]"#,
            r#"{"results":[{"columns":["id","name"],"types":["integer","text"]}]}"#,
        ),
        (
            execute,
            r#"["INSERT INTO doc(id, name) VALUES(1, 'fiona'), (2, 'declan')"]"#,
            r#"{"results":[{"last_insert_id":2,"rows_affected":2}]}"#,
        ),
        (
            "/db/query",
            r#"[["SELECT id, name FROM doc WHERE name = ?","fiona"]]"#,
            r#"{"results":[{"columns":["id","name"],"types":["integer","text"],"values":[[1,"fiona"]]}]}"#,
        ),
        (
            "/db/query?associative",
            r#"["SELECT id, name FROM doc"]"#,
            r#"{"results":[{"types":{"id":"integer","name":"text"},"rows":[{"id":1,"name":"fiona"},{"id":2,"name":"declan"}]}]}"#,
        ),
        (
            "/db/request?associative",
            r#"["UPDATE doc SET age = 30 WHERE id = 2"]"#,
            r#"{"results":[{"last_insert_id":0,"rows_affected":1,"rows":null}]}"#,
        ),
        (
            "/db/request",
            r#"["INSERT INTO doc(id) VALUES(7)","SELECT id FROM doc WHERE id > 2","SELECT * FROM bar"]"#,
            r#"{"results":[{"last_insert_id":7,"rows_affected":1},{"columns":["id"],"types":["integer"],"values":[[7]]},{"error":"no such table: bar"}]}"#,
        ),
        // Whether a statement returns rows is decided by SQLite, not from its text.
        (
            "/db/request",
            r#"["DELETE FROM doc WHERE id = 7 RETURNING id"]"#,
            r#"{"results":[{"columns":["id"],"types":["integer"],"values":[[7]]}]}"#,
        ),
        (
            "/db/query",
            r#"["DELETE FROM doc"]"#,
            r#"{"results":[{"error":"attempt to change database via query operation"}]}"#,
        ),
        // A statement that can't be prepared ends a transaction.
        (
            "/db/request?transaction",
            r#"["DELETE FROM doc","nonsense"]"#,
            r#"{"results":[{"last_insert_id":0,"rows_affected":2},{"error":"near \"nonsense\": syntax error"}]}"#,
        ),
    ] {
        let response = ok(at, path, body);
        assert_eq!(response, expected, "{path} {body}");
    }
    assert_eq!(fixture.count("SELECT count(*) FROM doc"), 2);
}

/// `pretty`, `timings`, `associative`, `blob_array`, `raft_index`, and values as they come out.
pub(super) fn output_options(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE doc_output(id INTEGER PRIMARY KEY, age INTEGER)"]);
    let at = fixture.entry();
    let pretty = get(at, "/db/query?pretty&q=SELECT%201%20AS%20one").body;
    assert!(pretty.lines().count() > 5 && pretty.contains("    \"results\": ["), "{pretty}");
    let timed =
        value(&ok(at, "/db/request?timings", r#"["SELECT 1","INSERT INTO doc_output(id) VALUES(50)"]"#));
    for time in [&timed["time"], &timed["results"][0]["time"], &timed["results"][1]["time"]] {
        assert!(time.as_f64().unwrap() > 0.0, "{timed}");
    }
    let index = value(&ok(at, "/db/execute?raft_index", r#"["DELETE FROM doc_output WHERE id = 50"]"#));
    assert!(index["raft_index"].as_u64().unwrap() > 0, "{index}");
    ok(
        at,
        "/db/execute",
        r#"["CREATE TABLE doc_types(i INTEGER, r REAL, t TEXT, b BLOB, o BOOLEAN, d DATE, m DATETIME, s TIMESTAMP)",
            ["INSERT INTO doc_types VALUES(?,?,?,?,?,?,?,?)",-9223372036854775808,1.5,"é\u0001",[0,255],true,"2026-11-25","2026-11-25 12:30:00",null]]"#,
    );
    let rows = |query: &str| value(&ok(at, &format!("/db/query?{query}"), r#"["SELECT * FROM doc_types"]"#));
    let types = json!(["integer", "real", "text", "blob", "boolean", "date", "datetime", "timestamp"]);
    let mut expected =
        json!([i64::MIN, 1.5, "é\u{1}", "AP8=", true, "2026-11-25T00:00:00Z", "2026-11-25T12:30:00Z", null]);
    let found = rows("");
    assert_eq!((&found["results"][0]["types"], &found["results"][0]["values"][0]), (&types, &expected));
    expected[3] = json!([0, 255]);
    assert_eq!(rows("blob_array")["results"][0]["values"][0], expected);
    assert_eq!(rows("associative&blob_array")["results"][0]["rows"][0]["b"], json!([0, 255]));
    // Parameters that rqlite needs for statement replication are accepted and have no effect.
    let same =
        ok(at, "/db/execute?noparse&norwrandom&norwtime", r#"["UPDATE doc_output SET age = 1 WHERE 0"]"#);
    assert!(!same.contains("error"), "{same}");
}

/// `timeout`, `db_timeout`, `retries`.
pub(super) fn timeouts(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE doc_timeouts(id INTEGER PRIMARY KEY, age INTEGER)"]);
    let at = fixture.entry();
    let endless =
        json!([format!("INSERT INTO doc_timeouts(age) {ENDLESS} SELECT max(n) FROM c")]).to_string();
    let limited = ok(at, "/db/execute?db_timeout=50ms", &endless);
    assert_eq!(limited, r#"{"results":[{"error":"execute timeout"}]}"#);
    // Another writer holds the lock beyond the request's timeout.
    let lock = WriteLock::take(&fixture.leader);
    let late =
        post(at, "/db/execute?timeout=300ms&retries=3", r#"["INSERT INTO doc_timeouts(id) VALUES(60)"]"#);
    assert_eq!((late.status, late.body.contains("nothing was changed")), (408, true), "{late:?}");
    drop(lock);
    assert_eq!(fixture.count("SELECT count(*) FROM doc_timeouts WHERE id = 60"), 0);
}

/// `redirect`.
pub(super) fn redirects(fixture: &Fixture) {
    let at = &fixture.followers[0];
    for path in ["/db/execute?redirect", "/db/query?redirect", "/db/request?redirect&transaction"] {
        let response = post(at, path, r#"["SELECT 1"]"#);
        let location = format!("http://{}{path}", fixture.leader);
        assert_eq!((response.status, response.header("location")), (301, Some(location.as_str())), "{path}");
        assert_eq!(post(&fixture.leader, path, r#"["SELECT 1"]"#).status, 200, "{path} at the leader");
    }
}

/// `level`, `freshness`, `freshness_strict`, `linearizable_timeout`.
pub(super) fn read_levels(fixture: &Fixture) {
    let one = r#"{"results":[{"columns":["1"],"types":["integer"],"values":[[1]]}]}"#;
    for address in fixture.all() {
        for query in [
            "",
            "level=none",
            "level=weak",
            "level=linearizable",
            "level=linearizable&linearizable_timeout=20s",
            "level=strong",
            "level=auto",
            "level=whatever",
            "level=none&freshness=10m",
            "level=none&freshness=10m&freshness_strict",
            "level=weak&freshness=1ns",
        ] {
            assert_eq!(get(address, &format!("/db/query?{query}&q=SELECT%201")).body, one, "{query}");
        }
    }
    let stale = get(&fixture.followers[0], "/db/query?level=none&freshness=1ns&q=SELECT%201");
    assert_eq!((stale.status, stale.body.as_str()), (200, r#"{"results":[],"error":"stale read"}"#));
    for bad in ["level=none&freshness_strict", "level=linearizable&linearizable_timeout=soon"] {
        assert_eq!(get(&fixture.leader, &format!("/db/query?{bad}&q=SELECT%201")).status, 400, "{bad}");
    }
}

/// `queue`, `wait`.
pub(super) fn queues(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE doc_queued(id INTEGER PRIMARY KEY, age INTEGER)"]);
    let at = fixture.entry();
    let number = |response: &str| {
        let response = value(response);
        assert_eq!(response["results"], json!([]), "{response}");
        response["sequence_number"].as_u64().unwrap()
    };
    let first = number(&ok(at, "/db/execute?queue", r#"["INSERT INTO doc_queued(id) VALUES(70)"]"#));
    let second =
        number(&ok(at, "/db/execute?queue&wait&timeout=60s", r#"["INSERT INTO doc_queued(id) VALUES(71)"]"#));
    assert!(second > first);
    assert_eq!(fixture.count("SELECT count(*) FROM doc_queued WHERE id IN (70, 71)"), 2);
    assert_eq!(post(at, "/db/execute?queue", "[").status, 400);
}

/// `/nodes`, `/leader`, `/status`, `/debug/vars`, `/metrics`, OPTIONS, the version.
pub(super) fn status_endpoints(fixture: &Fixture) {
    let at = &fixture.followers[0];
    let by_id = get(at, "/nodes?timeout=5s").json();
    let nodes = by_id.as_object().unwrap();
    assert_eq!(nodes.len(), 3);
    for (id, node) in nodes {
        assert_eq!(node["id"], json!(id));
        let keys: Vec<_> = node.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(
            keys,
            [
                "addr",
                "api_addr",
                "id",
                "label",
                "leader",
                "name",
                "profile",
                "reachable",
                "role",
                "time",
                "version",
                "voter"
            ]
        );
        assert_eq!(node["leader"], node["api_addr"] == format!("http://{}", fixture.leader));
    }
    for query in ["ver=2", "ver=2&nonvoters"] {
        assert_eq!(get(at, &format!("/nodes?{query}")).json()["nodes"].as_array().unwrap().len(), 3);
    }
    assert_eq!(get(at, "/nodes?timeout=x").status, 400);
    let leader = get(at, "/leader").json();
    assert_eq!(leader["api_addr"], format!("http://{}", fixture.leader));
    let status = get(at, "/status").json();
    for (path, expected) in [
        ("/store/raft/state", json!("Follower")),
        ("/store/raft/voter", json!(true)),
        ("/store/leader/node_id", leader["id"].clone()),
        ("/store/leader/addr", leader["addr"].clone()),
        ("/http/auth", json!("disabled")),
        ("/http/tls/enabled", json!("false")),
    ] {
        assert_eq!(status.pointer(path), Some(&expected), "{path}: {status}");
    }
    for path in [
        "/store/raft/commit_index",
        "/store/raft/applied_index",
        "/store/raft/last_log_index",
        "/store/raft/last_snapshot_index",
        "/store/raft/term",
        "/store/node_id",
        "/store/addr",
        "/store/db_applied_index",
        "/store/fsm_index",
        "/store/sqlite3/path",
        "/store/sqlite3/db_size",
        "/store/sqlite3/version",
        "/store/nodes/0/addr",
        "/http/bind_addr",
        "/build/version",
        "/node/start_time",
        "/node/uptime",
        "/os/pid",
    ] {
        assert!(status.pointer(path).is_some_and(|found| !found.is_null()), "{path}: {status}");
    }
    for (key, expected) in [
        ("store.raft.state", json!("Follower")),
        ("store.leader.node_id", leader["id"].clone()),
        // As in rqlite, a missing key gives an empty object, and a scalar ends the path.
        ("store.nothing", json!({})),
        ("nothing.at.all", json!({})),
        ("store.raft.state.more", json!("Follower")),
    ] {
        let response = get(at, &format!("/status?key={key}"));
        assert_eq!((response.status, response.json()), (200, expected), "{key}");
    }
    assert!(get(at, "/status?pretty").body.lines().count() > 30);
    let vars = get(at, "/debug/vars?key=quire_raft_leader").json();
    assert_eq!(vars, json!({ "quire_raft_leader": 0.0 }));
    assert!(get(at, "/metrics").body.contains("# TYPE quire_raft_leader gauge"));
    for path in ["/db/execute", "/db/query", "/status", "/nothing"] {
        let response = request(at, "OPTIONS", path, &[], b"").unwrap();
        assert_eq!((response.status, response.header("x-rqlite-version").is_some()), (200, true), "{path}");
    }
}

/// `/readyz`: `noleader`, `sync`, `timeout`.
pub(super) fn readiness(fixture: &Fixture) {
    for address in fixture.all() {
        let lines = |query: &str| {
            let response = get(address, &format!("/readyz?{query}"));
            assert_eq!(response.status, 200, "{query}: {response:?}");
            response.body
        };
        assert_eq!(lines(""), "[+]node ok\n[+]leader ok\n[+]member ok\n[+]store ok\n");
        assert_eq!(lines("noleader"), "[+]node ok\n[+]member ok\n[+]store ok\n");
        assert!(lines("sync&timeout=60s").contains("\n[+]sync ok\n"));
    }
    assert_eq!(get(&fixture.leader, "/readyz?timeout=x").status, 400);
}

/// `/db/backup`: `fmt`, `tables`, `compress`, `vacuum`, `noleader`, `redirect`; `/db/load` takes what it gives.
pub(super) fn backups(fixture: &Fixture) {
    fixture.execute(&[
        "CREATE TABLE saved(x)",
        "INSERT INTO saved VALUES(1), (2)",
        "CREATE TABLE omitted(x)",
    ]);
    let at = &fixture.followers[0];
    let backup = |query: &str| {
        let response = get(at, &format!("/db/backup?{query}"));
        assert_eq!(response.status, 200, "{query}: {response:?}");
        response
    };
    let kind = |response: &Response| response.header("content-type").unwrap().to_owned();
    for query in ["", "fmt=binary", "fmt=delete", "fmt=delete&vacuum", "noleader", "redirect&noleader"] {
        let response = backup(query);
        assert!(response.body.starts_with("SQLite format 3\0"), "{query}");
        assert_eq!(kind(&response), "application/vnd.sqlite3");
    }
    assert_eq!(kind(&backup("compress")), "application/gzip");
    let script = backup("fmt=sql&tables=saved");
    assert!(script.body.contains("CREATE TABLE saved(") && !script.body.contains("omitted"), "{script:?}");
    let moved = get(at, "/db/backup?fmt=sql&redirect");
    let location = format!("http://{}/db/backup?fmt=sql&redirect", fixture.leader);
    assert_eq!((moved.status, moved.header("location")), (301, Some(location.as_str())));
    assert_eq!(get(&fixture.leader, "/db/backup?fmt=sql&redirect").status, 200);
    assert_eq!(get(at, "/db/backup?fmt=other").status, 400);
    let loaded = value(&ok(at, "/db/load?db=doc_copy", &script.body));
    assert_eq!((&loaded["database"], &loaded["kind"]), (&json!("doc_copy"), &json!("script")));
    let copied = ok(at, "/db/query?db=doc_copy", r#"["SELECT count(*) FROM saved"]"#);
    assert_eq!(copied, ok(at, "/db/query", r#"["SELECT count(*) FROM saved"]"#));
    ok(at, "/db/drop?db=doc_copy", "");
    assert_eq!(post(at, "/boot", "SQLite format 3\0").status, 400, "more than one node");
}

/// `/snapshot`: `trailing_logs`; 204 where there is nothing new.
pub(super) fn snapshots(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE doc_snapshot(id INTEGER PRIMARY KEY, age INTEGER)"]);
    let at = &fixture.followers[1];
    ok(at, "/db/execute", r#"["INSERT INTO doc_snapshot(id) VALUES(80)"]"#);
    fixture.cluster().wait_applied("main");
    let take = |query: &str| snapshot(at, query);
    fixture.wait("a snapshot, and nothing new after it", || {
        let response = take("");
        assert!(matches!(response.status, 200 | 204) && response.body.is_empty(), "{response:?}");
        response.status == 204
    });
    let purged = get(at, "/status?key=store.raft.purged_index").json();
    assert!(purged.as_u64().is_some_and(|index| index > 0), "{purged}");
    assert_eq!(take("?trailing_logs=1000000").status, 204);
    assert_eq!(take("?trailing_logs=x").status, 400);
    assert_eq!(get(at, "/snapshot").status, 405);
    // The data is unchanged.
    assert_eq!(fixture.count("SELECT count(*) FROM doc_snapshot WHERE id = 80"), 1);
}

/// `/` and `/console/`.
pub(super) fn console_pages(fixture: &Fixture) {
    let root = get(&fixture.leader, "/");
    assert_eq!((root.status, root.header("location")), (303, Some("/console/")));
    let page = get(&fixture.leader, "/console/");
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.contains("script-src 'self'") && !policy.contains("unsafe"), "{policy}");
    let script = get(&fixture.leader, "/console/main.js");
    assert_eq!((script.status, script.header("content-type")), (200, Some("text/javascript; charset=utf-8")));
    assert_eq!(get(&fixture.leader, "/console/nothing.js").status, 404);
    let session = get(&fixture.leader, "/console/session").json();
    assert_eq!((&session["user"], &session["permissions"]), (&Value::Null, &json!(["all"])), "{session}");
    assert_eq!(session["nodes"].as_array().map(Vec::len), Some(fixture.all().count()), "{session}");
}

/// A line end doesn't end a statement: a `DELETE` keeps the `WHERE` on its next line, and the lines of a text value don't
/// run as SQL.
pub(super) fn statements_end_where_sqlite_ends_them(fixture: &Fixture) {
    let sql = "CREATE TABLE console(id INTEGER PRIMARY KEY, note TEXT);
        INSERT INTO console VALUES (9007199254740993, 'to do:
buy milk;
DELETE FROM console;
sleep'), (2, 'x');
        DELETE FROM console
        WHERE id = 2;
        CREATE TRIGGER console_trigger AFTER DELETE ON console BEGIN
          SELECT 1;
          SELECT 2;
        END;
        SELECT id, note FROM console; DROP TABLE console";
    let text = ["Content-Type: text/plain"];
    for at in fixture.all() {
        let response = request(at, "POST", "/db/request?split", &text, sql.as_bytes()).unwrap();
        let note = "to do:\nbuy milk;\nDELETE FROM console;\nsleep";
        let read = json!({ "columns": ["id", "note"], "types": ["integer", "text"], "values": [[9007199254740993_i64, note]] });
        let results = &response.json()["results"];
        assert_eq!((results.as_array().unwrap().len(), &results[4]), (6, &read), "{response:?}");
    }
}

/// Each kind of invalid request gets its status code.
pub(super) fn status_codes(fixture: &Fixture) {
    let at = &fixture.leader;
    for (method, path, body, status) in [
        ("POST", "/db/execute", "{", 400),
        ("POST", "/db/execute", "[]", 400),
        ("POST", "/db/execute?timeout=never", r#"["SELECT 1"]"#, 400),
        ("GET", "/db/query", "", 400),
        ("GET", "/nowhere", "", 404),
        ("GET", "/db/execute", "", 405),
        ("POST", "/status", "", 405),
        ("GET", "/remove", "", 405),
        ("DELETE", "/remove", "", 400),
        ("DELETE", "/remove", r#"{"id":"none"}"#, 400),
        ("DELETE", "/remove", r#"{"id":"77"}"#, 400),
        ("POST", "/leader", r#"{"id":"77"}"#, 400),
        ("POST", "/leader", "[", 400),
    ] {
        let response = request(at, method, path, &[], body.as_bytes()).unwrap();
        assert_eq!(response.status, status, "{method} {path} {body}: {response:?}");
    }
}

/// `text/plain` bodies, the order of keys, `x-rqlite-served-by`, and a queued write that times out.
pub(super) fn plain_text_requests(fixture: &Fixture) {
    let plain = |at: &str, path: &str, sql: &str| {
        let response = request(at, "POST", path, &["Content-Type: text/plain"], sql.as_bytes()).unwrap();
        assert_eq!(response.status, 200, "{path} {sql}: {response:?}");
        response
    };
    let at = fixture.entry();
    for (path, sql, expected) in [
        ("/db/execute", "CREATE TABLE doc_text(id INTEGER PRIMARY KEY, x)", r#"{"results":[{}]}"#),
        (
            "/db/execute",
            "INSERT INTO doc_text(x) VALUES('a, \"b\"')",
            r#"{"results":[{"last_insert_id":1,"rows_affected":1}]}"#,
        ),
        (
            "/db/request",
            "INSERT INTO doc_text(x) VALUES(2)",
            r#"{"results":[{"last_insert_id":2,"rows_affected":1}]}"#,
        ),
        (
            "/db/query",
            "SELECT x FROM doc_text WHERE id = 1",
            r#"{"results":[{"columns":["x"],"types":["text"],"values":[["a, \"b\""]]}]}"#,
        ),
    ] {
        assert_eq!(plain(at, path, sql).body, expected, "{path} {sql}");
    }
    let write = plain(at, "/db/execute", "UPDATE doc_text SET x = 3");
    assert_eq!(
        write.header("x-rqlite-served-by"),
        (*at != fixture.leader).then_some(fixture.leader.as_str())
    );
    assert!(write.header("x-rqlite-version").is_some_and(|version| version.starts_with("v10.")), "{write:?}");
    let there = plain(&fixture.leader, "/db/execute", "UPDATE doc_text SET x = 4");
    assert_eq!(there.header("x-rqlite-served-by"), None);
    let body =
        r#"["INSERT INTO doc_text(x) VALUES(5)","SELECT x FROM doc_text WHERE id = 3","SELECT * FROM bar"]"#;
    let response = ok(at, "/db/request?timings&raft_index", body);
    let mut rest = response.as_str();
    let of_write = ["results", "last_insert_id", "rows_affected", "time"];
    let of_read = ["columns", "types", "values", "time"];
    for key in of_write.iter().chain(&of_read).chain(&["error", "time", "raft_index"]) {
        let (_, after) =
            rest.split_once(&format!("\"{key}\":")).unwrap_or_else(|| panic!("{key}: {response}"));
        rest = after;
    }
    // Another writer holds the lock beyond the timeout.
    let lock = WriteLock::take(&fixture.leader);
    let late = post(at, "/db/execute?queue&wait&timeout=300ms", r#"["UPDATE doc_text SET x = 7"]"#);
    assert_eq!((late.status, late.body.as_str()), (408, "timeout\n"));
    drop(lock);
    ok(at, "/db/execute?queue&wait", "[]");
}

/// `/db/list`, `/db/create`, `/db/drop`.
pub(super) fn databases(fixture: &Fixture) {
    let at = fixture.entry();
    let created = value(&ok(at, "/db/create?db=doc_more&page_size=8192", ""));
    assert_eq!(created, json!({ "name": "doc_more", "id": created["id"], "page_size": 8192 }));
    for (path, status) in [
        ("/db/create?db=doc_more", 409),
        ("/db/create", 400),
        ("/db/create?db=x&page_size=1000", 400),
        ("/db/drop", 400),
        ("/db/drop?db=none", 404),
        ("/db/drop?db=doc_more&id=1", 409),
    ] {
        assert_eq!(post(at, path, "").status, status, "{path}");
    }
    let listed = || get(at, "/db/list").json();
    let all = listed();
    let found = all["databases"].as_array().unwrap().iter().find(|db| db["name"] == "doc_more").unwrap();
    assert_eq!((&found["id"], &found["fenced"]), (&created["id"], &json!(null)), "{all}");
    ok(at, "/db/execute?db=doc_more", r#"["CREATE TABLE t(x)"]"#);
    let dropped = value(&ok(at, &format!("/db/drop?db=doc_more&id={}", created["id"]), ""));
    assert_eq!(dropped, json!({ "name": "doc_more", "id": created["id"] }));
    let is_gone = || !listed().to_string().contains("doc_more");
    fixture.wait("it to be gone", is_gone);
    assert_eq!(post(at, "/db/query?db=doc_more", r#"["SELECT 1"]"#).status, 404);
}

/// `/leader`: POST with `id` and `wait`.
pub(super) fn leader_transfer(fixture: &Fixture) {
    let leader = || get(&fixture.leader, "/leader").json()["id"].clone();
    let first = leader();
    let nodes = get(&fixture.leader, "/nodes").json();
    let other = nodes.as_object().unwrap().keys().find(|id| first != id.as_str()).unwrap();
    for id in [json!(other), first] {
        let body = json!({ "id": id }).to_string();
        // The leader refuses this while that voter is unresponsive.
        let hand_over = || {
            let response = post(&fixture.leader, "/leader?wait&timeout=20s", &body);
            response.status == 200 || leader() == id
        };
        fixture.wait("the leadership transfer", hand_over);
        fixture.cluster().leader();
        assert_eq!(leader(), id);
    }
}

/// `/boot`: a file for a cluster of one.
#[test]
fn a_single_node_boots_from_a_file() {
    let server = Server::start(&[]);
    let at = &server.address;
    let file = server.dir().join("app.db");
    stock(&file, "CREATE TABLE t(x INTEGER); INSERT INTO t VALUES(7);").unwrap();
    let booted = request(at, "POST", "/boot", &[], &std::fs::read(&file).unwrap()).unwrap();
    assert_eq!((booted.status, &booted.json()["kind"]), (200, &json!("file")), "{booted:?}");
    assert_eq!(
        ok(at, "/db/query", r#"["SELECT x FROM t"]"#),
        r#"{"results":[{"columns":["x"],"types":["integer"],"values":[[7]]}]}"#
    );
    let script = post(at, "/boot", "CREATE TABLE u(x);");
    assert_eq!((script.status, script.body.contains("SQLite file")), (400, true), "{script:?}");
}
