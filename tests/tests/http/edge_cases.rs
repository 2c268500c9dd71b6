//! Edge cases of the API: common headers, invalid input in each position, and clients that are slow or disconnect.

use super::{ENDLESS, Fixture, WriteLock};
use quire_tests::http::{get, ok, post, read, request};
use quire_tests::{http, scaled_timeout};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

single_node_tests!(
    headers,
    urls,
    unbalanced_transaction_statements,
    complete_transactions,
    no_access_to_other_files,
    times_out_behind_others,
    abandoned_writes
);

const TEXT: &[&str] = &["Content-Type: text/plain"];

/// Every response has the version header. Results are JSON; errors are text or JSON.
pub(super) fn headers(fixture: &Fixture) {
    let at = fixture.entry();
    let json = "application/json; charset=utf-8";
    let text = "text/plain; charset=utf-8";
    for (method, path, headers, body, status, kind) in [
        ("POST", "/db/execute", &[][..], r#"["SELECT 1"]"#, 200, Some(json)),
        ("POST", "/db/query", &[], r#"["SELECT 1"]"#, 200, Some(json)),
        ("GET", "/db/query?q=SELECT%201", &[], "", 200, Some(json)),
        ("POST", "/db/request", &[], r#"["SELECT 1"]"#, 200, Some(json)),
        ("POST", "/db/execute", &[], "[", 400, Some(text)),
        ("POST", "/db/execute", &["Origin: http://evil.example"], "[]", 403, Some("application/json")),
        ("GET", "/nothing", &[], "", 404, Some("application/json")),
        ("GET", "/db/execute", &[], "", 405, Some("application/json")),
        ("GET", "/status", &[], "", 200, Some(json)),
        ("GET", "/nodes", &[], "", 200, Some(json)),
        ("GET", "/readyz", &[], "", 200, Some(text)),
        ("OPTIONS", "/db/execute", &[], "", 200, None),
    ] {
        let response = request(at, method, path, headers, body.as_bytes()).unwrap();
        let version = response.header("x-rqlite-version").is_some_and(|version| version.starts_with("v10."));
        assert_eq!((response.status, version), (status, true), "{method} {path}: {response:?}");
        assert!(
            kind.is_none_or(|kind| response.header("content-type") == Some(kind)),
            "{path}: {response:?}"
        );
    }
    // curl sends this content type by default.
    let form = ["Content-Type: application/x-www-form-urlencoded"];
    let response = request(at, "POST", "/db/query", &form, br#"["SELECT 1"]"#).unwrap();
    assert!(response.status == 200 && response.body.contains("[[1]]"), "{response:?}");
    for path in ["/nodes?pretty", "/leader?pretty", "/status?pretty&key=store", "/db/execute?pretty"] {
        let response = if path.contains("db") { post(at, path, r#"["SELECT 1"]"#) } else { get(at, path) };
        assert!(response.status == 200 && response.body.lines().count() > 3, "{path}: {response:?}");
    }
}

/// SQL in a URL.
pub(super) fn urls(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE urls(x)"]);
    let at = fixture.entry();
    for (sql, why) in [
        ("SELECT%20'%FF'", "the SQL is not UTF-8"),
        ("SELECT%201%00", "a NUL character"),
        ("", "the parameter q is missing"),
        ("%20%0A", "the parameter q is missing"),
    ] {
        let response = get(at, &format!("/db/query?q={sql}"));
        assert_eq!((response.status, response.body.contains(why)), (400, true), "{sql}: {response:?}");
    }
    for (sql, value) in [("'%EF%BF%BD'", json!("\u{fffd}")), ("'%C3%A9+%2B'", json!("\u{e9} +"))] {
        let response = get(at, &format!("/db/query?q=SELECT%20{sql}")).json();
        assert_eq!(response["results"][0]["values"][0][0], value, "{sql}: {response}");
    }
    let write = get(at, "/db/query?q=DELETE%20FROM%20urls").json();
    assert_eq!(write["results"][0]["error"], "attempt to change database via query operation");
}

/// A body of more than 64 MiB without a declared length.
#[test]
fn oversized_chunked_bodies_are_refused() {
    let fixture = &Fixture::single();
    let mut stream = TcpStream::connect(&fixture.leader).unwrap();
    write!(stream, "POST /db/execute HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n").unwrap();
    write!(stream, "Connection: close\r\n\r\n").unwrap();
    let chunk = [b"100000\r\n".as_slice(), &[b' '; 1 << 20], b"\r\n"].concat();
    // It is refused before all of it is there.
    let sent = (0..80).take_while(|_| stream.write_all(&chunk).is_ok()).count();
    assert!(sent >= 64, "{sent} MiB were taken");
    match read(&mut stream) {
        Ok(response) => assert_eq!(response.status, 413, "{response:?}"),
        // The node left the rest unread, so the connection is reset and the response may be lost.
        Err(why) => assert_eq!(why.kind(), std::io::ErrorKind::ConnectionReset, "{why}"),
    }
    ok(&fixture.leader, "/db/query", r#"["SELECT 1"]"#);
}

/// A request with an unmatched BEGIN, SAVEPOINT or ROLLBACK doesn't run at all. An unmatched COMMIT, END or RELEASE
/// fails as a single statement.
pub(super) fn unbalanced_transaction_statements(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE edge(id INTEGER PRIMARY KEY)"]"#);
    let refused = "transactions can't be begun or ended by a statement unless the same request does both: use the \
                   parameter transaction, or POST /tx";
    for (n, word) in ["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT s", "RELEASE s"].iter().enumerate() {
        let (first, last) = (2 * n + 1, 2 * n + 2);
        let insert = |id: usize| format!("INSERT INTO edge VALUES({id})");
        let done = |id: usize| json!({ "last_insert_id": id, "rows_affected": 1 });
        let body = json!([insert(first), word, insert(last)]).to_string();
        let is_run = ["COMMIT", "END", "RELEASE s"].contains(word);
        let error = json!({ "error": if *word == "RELEASE s" { "no such savepoint: s" } else { refused } });
        for path in ["/db/execute?transaction", "/db/request?transaction"] {
            let response = post(at, path, &body).json();
            let expected = if is_run { json!([done(first), error]) } else { json!([error]) };
            assert_eq!(response["results"], expected, "{path} {word}");
        }
        let path = ["/db/execute", "/db/request"][n % 2];
        let response = post(at, path, &body).json();
        let expected = if is_run { json!([done(first), error, done(last)]) } else { json!([error]) };
        assert_eq!(response["results"], expected, "{path} {word}");
        // In one text.
        let one = format!("{word}; {}", insert(100));
        let response = request(at, "POST", path, TEXT, one.as_bytes()).unwrap().json();
        assert_eq!(response["results"], json!([error]), "{path} {one}");
    }
    assert_eq!(fixture.rows("SELECT count(*), max(id) FROM edge"), json!([[6, 12]]));
}

/// A request can contain a whole transaction, from BEGIN to its end. Nothing that it rolls back is committed.
pub(super) fn complete_transactions(fixture: &Fixture) {
    let at = fixture.entry();
    ok(at, "/db/execute", r#"["CREATE TABLE acct(id INTEGER PRIMARY KEY, v INT CHECK (v >= 0))"]"#);
    ok(at, "/db/execute", r#"["INSERT INTO acct VALUES(1, 100), (2, 200)"]"#);
    let both = ["UPDATE acct SET v=v+150 WHERE id=2", "UPDATE acct SET v=v-150 WHERE id=1"];
    let text = format!("BEGIN; {}; COMMIT", both.join("; "));
    let settings = ["PRAGMA foreign_keys=ON", "BEGIN", both[0], both[1], "ROLLBACK"];
    for (path, body, errors) in [
        ("/db/execute", json!(["BEGIN", both[0], both[1], "ROLLBACK"]), 1),
        ("/db/request", json!(["SAVEPOINT a", both[0], both[1], "ROLLBACK TO a", "RELEASE a"]), 1),
        ("/db/execute?transaction", json!(["BEGIN", both[0], both[1], "ROLLBACK"]), 1),
        ("/db/execute", json!(settings), 1),
        // A multi-statement text stops at its first error.
        ("/db/execute", json!([text]), 1),
        ("/db/execute?queue&wait", json!(["BEGIN", both[0], "ROLLBACK"]), 0),
        // When SQLite rolls back, the rest of the transaction fails too.
        (
            "/db/execute",
            json!(["BEGIN", both[0], "INSERT OR ROLLBACK INTO acct VALUES(1, 1)", both[0], "COMMIT"]),
            3,
        ),
    ] {
        let response = ok(at, path, &body.to_string());
        assert_eq!(response.matches("\"error\"").count(), errors, "{path} {body}: {response}");
        assert_eq!(fixture.rows("SELECT v FROM acct"), json!([[100], [200]]), "{path} {body}");
    }
    let lost =
        json!(["SAVEPOINT a", "INSERT OR ROLLBACK INTO acct VALUES(1, 1)", both[0], "RELEASE a", "SELECT 1"]);
    assert_eq!(
        ok(at, "/db/request", &lost.to_string()).matches("\"error\"").count(),
        3,
        "later statements still run"
    );
    let keys = [
        "PRAGMA foreign_keys=ON; BEGIN; CREATE TABLE parent(x PRIMARY KEY); CREATE TABLE child(x REFERENCES parent); COMMIT",
        "BEGIN",
        "INSERT INTO child VALUES(1)",
        "INSERT INTO parent VALUES(1)",
        "INSERT INTO child VALUES(1)",
        "COMMIT",
    ];
    let response = ok(at, "/db/execute", &json!(keys).to_string());
    assert_eq!(response.matches("FOREIGN KEY constraint failed").count(), 1, "{response}");
    assert_eq!(fixture.rows("SELECT count(*) FROM child"), json!([[1]]));
}

/// Only DDL statements can change the schema.
#[test]
fn the_schema_table_is_read_only() {
    let fixture = &Fixture::single();
    fixture.execute(&["CREATE TABLE edge(id INTEGER PRIMARY KEY)"]);
    let at = &fixture.leader;
    let before = fixture.rows("SELECT group_concat(sql) FROM sqlite_schema");
    let text = "UPDATE sqlite_schema SET sql = 'x' WHERE name = 'edge'";
    for sql in [
        "PRAGMA writable_schema",
        "PRAGMA writable_schema=1",
        "PRAGMA main.writable_schema(ON)",
        "PRAGMA \"writable_schema\" = RESET",
        "/* */ PRAGMA/**/writable_schema/**/=/**/1",
        "SELECT * FROM pragma_writable_schema(1)",
        "PRAGMA schema_version=99",
        "PRAGMA writable_schema=1; PRAGMA schema_version=99",
        "DELETE FROM sqlite_master",
        "INSERT INTO sqlite_schema VALUES('table','y','y',0,'CREATE TABLE y(x)')",
        "CREATE TABLE sqlite_mine(x)",
        "DROP TABLE sqlite_schema",
        "ALTER TABLE sqlite_schema RENAME TO mine",
        "CREATE TRIGGER tr AFTER INSERT ON sqlite_schema BEGIN SELECT 1; END",
        "UPDATE sqlite_temp_schema SET sql = 'x'",
    ] {
        for path in ["/db/execute", "/db/request", "/db/execute?transaction"] {
            let response = post(at, path, &json!([sql, text]).to_string());
            let results = response.json()["results"].clone();
            let last = results.as_array().unwrap().last().unwrap()["error"].clone();
            assert!(response.status == 200 && last.is_string(), "{path} {sql}: {response:?}");
            let only_reads = sql == "PRAGMA writable_schema";
            assert_eq!(results[0]["error"].is_null(), only_reads, "{path} {sql}: {response:?}");
        }
    }
    assert_eq!(fixture.rows("SELECT group_concat(sql) FROM sqlite_schema"), before);
    assert_eq!(fixture.rows("PRAGMA integrity_check"), json!([["ok"]]));
}

/// No file but the database's is read or written, and no code is loaded.
pub(super) fn no_access_to_other_files(fixture: &Fixture) {
    let escaped = fixture.dir().join("outside.db");
    let path = escaped.display();
    let existing = fixture.dir().join("existing.csv");
    std::fs::write(&existing, "a,b\n").unwrap();
    let existing = existing.display();
    for sql in [
        format!("ATTACH '{path}' AS x"),
        format!("ATTACH 'file:{path}?mode=rwc' AS x"),
        format!("ATTACH 'file:{path}?vfs=unix' AS x"),
        format!("ATTACH '{path}' || '' AS x"),
        "ATTACH '' AS x".to_owned(),
        "ATTACH ':memory:' AS x".to_owned(),
        format!("ATTACH '{}/node1/../main.db' AS x", fixture.dir().display()),
        format!("VACUUM INTO '{path}'"),
        format!("VACUUM main INTO '{path}'"),
        format!("PRAGMA temp_store_directory='{}'", fixture.dir().display()),
        format!("PRAGMA data_store_directory='{}'", fixture.dir().display()),
        format!("SELECT load_extension('{existing}')"),
        format!("SELECT load_extension('{existing}', 'main')"),
        "CREATE VIEW v AS SELECT load_extension('x')".to_owned(),
        format!("SELECT readfile('{existing}')"),
        format!("SELECT writefile('{path}', 'x')"),
        "SELECT fts3_tokenizer('simple')".to_owned(),
        format!("CREATE VIRTUAL TABLE csv_file USING csv(filename='{existing}')"),
    ] {
        for address in fixture.all() {
            for kind in ["/db/execute", "/db/query", "/db/request"] {
                let response = post(address, kind, &json!([sql]).to_string());
                let error = response.json()["results"][0]["error"].is_string();
                // A view is compiled when it is used.
                let view = sql.starts_with("CREATE VIEW") && !kind.contains("query");
                assert!(response.status == 200 && (error || view), "{kind} {sql}: {response:?}");
            }
            if sql.starts_with("CREATE VIEW") {
                let used = post(address, "/db/query", r#"["SELECT * FROM v"]"#).json();
                assert!(used["results"][0]["error"].is_string(), "{used}");
                ok(address, "/db/execute", r#"["DROP VIEW IF EXISTS v"]"#);
            }
        }
    }
    assert!(!escaped.exists());
    // SQLite accepts pointers in bound parameters; these are invalid.
    for sql in ["SELECT fts3_tokenizer(?)", "SELECT fts3_tokenizer('mine', ?)"] {
        let body = json!([[sql, [1, 2, 3, 4, 5, 6, 7, 8]]]).to_string();
        for kind in ["/db/execute", "/db/query", "/db/request"] {
            let response = post(&fixture.leader, kind, &body).json();
            let error = "the function fts3_tokenizer can't be used over HTTP";
            assert_eq!(response["results"], json!([{ "error": error }]), "{kind} {sql}");
        }
    }
}

/// A write whose result exceeds the limit returns an error and commits nothing, so a retry doesn't duplicate its rows.
pub(super) fn oversized_responses(fixture: &Fixture) {
    ok(&fixture.leader, "/db/execute", r#"["CREATE TABLE large(x)"]"#);
    let insert = "INSERT INTO large VALUES(1),(2) RETURNING hex(zeroblob(10000000))";
    let text = format!("INSERT INTO large VALUES(3); {insert}");
    let bodies = [json!([insert]), json!([text]), json!(["PRAGMA busy_timeout=5", insert])];
    for (n, at) in fixture.all().enumerate() {
        for (m, path) in ["/db/execute", "/db/request", "/db/execute?transaction"].iter().enumerate() {
            // Each response has 40 MB, so cover each pair of node, path and body only once.
            let body = &bodies[(n + m) % bodies.len()];
            let response = post(at, path, &body.to_string());
            let results = response.json()["results"].clone();
            let error = results.as_array().unwrap().last().unwrap()["error"].clone();
            let error = error.as_str().unwrap_or_default();
            assert!(error.contains("exceed 32 MiB"), "{path} {body}: {}", &response.body[..200]);
            assert_eq!(fixture.count("SELECT count(*) FROM large"), 0, "{path} {body}");
        }
    }
    let small = ok(&fixture.leader, "/db/execute", r#"["INSERT INTO large VALUES(1) RETURNING x"]"#);
    assert_eq!(small, r#"{"results":[{"columns":["x"],"types":["integer"],"values":[[1]]}]}"#);
    assert_eq!(fixture.count("SELECT count(*) FROM large"), 1);
}

/// Slow readers get their complete results even after their timeout, and don't block other readers.
#[test]
fn slow_readers() {
    let fixture = &Fixture::single();
    let at = &fixture.leader;
    let body = json!([format!("{ENDLESS} SELECT hex(zeroblob(4000)) FROM c LIMIT 1000")]).to_string();
    // Long enough for a busy machine to make all 128 MB of them.
    let start_query = |_| {
        let mut stream = http::connect(at, scaled_timeout()).unwrap();
        let path = "/db/query?timeout=15s&level=none";
        http::send(&mut stream, "POST", path, &[], body.as_bytes()).unwrap();
        stream
    };
    let began = Instant::now();
    let slow: Vec<_> = (0..16).map(start_query).collect();
    let number = ok(at, "/db/query?timeout=10s&level=none", r#"["SELECT 1"]"#);
    assert!(number.contains("[[1]]"), "{number}");
    let endless = json!([format!("{ENDLESS} SELECT max(n) FROM c")]).to_string();
    let late = ok(at, "/db/query?db_timeout=100ms&level=none", &endless);
    assert_eq!(late, r#"{"results":[{"error":"query timeout"}]}"#);
    // Wait until their timeout has expired.
    thread::sleep(Duration::from_millis(15_100).saturating_sub(began.elapsed()));
    // Read concurrently: the node disconnects a client that stalls for too long.
    thread::scope(|scope| {
        for mut stream in slow {
            scope.spawn(move || {
                let response = read(&mut stream).unwrap().json();
                assert_eq!(response["results"][0]["values"].as_array().map(Vec::len), Some(1000));
                assert_eq!(response["results"][0]["error"], Value::Null);
            });
        }
    });
}

/// A write's own timeout applies while it waits for a long one, whether that is ahead of it or in the same batch.
pub(super) fn times_out_behind_others(fixture: &Fixture) {
    ok(&fixture.leader, "/db/execute", r#"["CREATE TABLE queue(x)"]"#);
    let endless = json!([format!("INSERT INTO queue {ENDLESS} SELECT max(n) FROM c")]);
    // The endless write is first in line, and runs until its client leaves.
    let lock = WriteLock::take(&fixture.leader);
    let long = send(&fixture.leader, "/db/execute?timeout=1h", &endless);
    fixture.wait_for_blocked_writer();
    drop(lock);
    for at in fixture.all() {
        let late = post(at, "/db/execute?timeout=1s", r#"["INSERT INTO queue VALUES(1)"]"#);
        assert_eq!(late.status, 408, "{late:?}");
        assert!(late.body.contains("nothing was changed"), "{late:?}");
    }
    drop(long);
    fixture.execute(&["INSERT INTO queue VALUES(2)"]);
    assert_eq!(fixture.rows("SELECT x FROM queue"), json!([[2]]), "one of those that were late has run");
}

/// Sends a request without reading the response.
fn send(address: &str, path: &str, body: &Value) -> TcpStream {
    let body = body.to_string();
    let mut stream = TcpStream::connect(address).unwrap();
    // With HTTP/1.1 the node keeps reading, and so detects the disconnect.
    write!(stream, "POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    stream
}

/// A write is cancelled when its client disconnects, on any node, and the writes behind it proceed.
pub(super) fn abandoned_writes(fixture: &Fixture) {
    let at = &fixture.leader;
    fixture.execute(&["CREATE TABLE abandoned(id INTEGER PRIMARY KEY)", "INSERT INTO abandoned VALUES(1)"]);
    let numbers = |line: &str| get(at, "/metrics").body.contains(&format!("{line}\n"));
    let holds_up = |n: u8| numbers(&format!("quire_db_waiting_writers{{db=\"main\"}} {n}"));
    let count = || fixture.count("SELECT count(*) FROM abandoned");
    let endless = format!("INSERT INTO abandoned {ENDLESS} SELECT max(n) FROM c");
    for (n, address) in fixture.all().enumerate() {
        for (m, sql) in [endless.clone(), format!("PRAGMA foreign_keys=ON; {endless}")].iter().enumerate() {
            let before = count();
            assert!(before > 0);
            // Hold the lock until this write, and then one behind it, are visibly waiting.
            let lock = WriteLock::take(at);
            let left = send(address, "/db/execute?timeout=1h", &json!(["DELETE FROM abandoned", sql]));
            fixture.wait("it to wait", || holds_up(1));
            let row = 1000 + 10 * n + m;
            let insert = json!([format!("INSERT INTO abandoned VALUES({row})")]).to_string();
            thread::scope(|scope| {
                let behind = scope.spawn(|| ok(at, "/db/execute?timeout=80s", &insert));
                let waits = || numbers("quire_http_waiting_requests{db=\"main\"} 1");
                fixture.wait("a write to wait for it", waits);
                drop(lock);
                // On a dedicated connection, the earlier statement commits separately.
                let runs = || if m == 0 { holds_up(0) } else { count() == 0 };
                fixture.wait("it to run", runs);
                drop(left);
                let done = json!({ "results": [{ "last_insert_id": row, "rows_affected": 1 }] });
                assert_eq!(behind.join().unwrap(), done.to_string(), "{address} {sql}");
            });
            assert_eq!(count(), [before + 1, 1][m], "{address} {sql}");
        }
    }
}

/// The same in an interactive transaction: a cancelled read leaves it open, and a cancelled write ends it.
pub(super) fn abandoned_statements_in_transactions(fixture: &Fixture) {
    let at = &fixture.followers[0];
    fixture.execute(&["CREATE TABLE abandoned_tx(id INTEGER PRIMARY KEY)"]);
    let read = json!([format!("{ENDLESS} SELECT max(n) FROM c")]);
    let write = json!([format!("INSERT INTO abandoned_tx {ENDLESS} SELECT max(n) FROM c")]);
    for (body, status) in [(read, 200), (write, 404)] {
        let id = post(at, "/tx?timeout=1h&idle=1h", "").json()["id"].as_str().unwrap().to_owned();
        let path = format!("/tx/{id}/query");
        // While the statement runs, the next request gets no response.
        let is_running = || {
            let mut next = send(at, &path, &json!(["SELECT 1"]));
            next.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
            next.read(&mut [0; 64]).is_err()
        };
        let left = loop {
            let left = send(at, &format!("/tx/{id}/execute"), &body);
            left.set_nonblocking(true).unwrap();
            // It is refused if it arrives while a probe is being served.
            let is_refused = || left.peek(&mut [0]).is_ok();
            fixture.wait("the statement to run", || is_refused() || is_running());
            if !is_refused() {
                break left;
            }
        };
        drop(left);
        let is_over = || post(at, &path, r#"["SELECT 1"]"#).status == status;
        fixture.wait("it to end", is_over);
        assert_eq!(post(at, &format!("/tx/{id}/rollback"), "").status, status, "{body}");
    }
    ok(&fixture.leader, "/db/execute", r#"["DELETE FROM abandoned_tx"]"#);
}
