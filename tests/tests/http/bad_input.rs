//! Invalid, hostile and oversized requests.

use super::{ENDLESS, Fixture, Server, WriteLock};
use quire_tests::http::{get, ok, post, read, request};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::{self, ScopedJoinHandle};

single_node_tests!(forbidden_statements, bad_bodies, slow_clients, large_requests);

/// A browser's request is refused if it comes from another site and could change something.
#[test]
fn cross_site_writes_are_refused() {
    let fixture = &Fixture::single();
    let address = &fixture.leader;
    let fetch = |method: &str, path: &str, headers: &[&str], body: &str| {
        let mut lines = vec!["Content-Type: text/plain"];
        lines.extend(headers);
        request(address, method, path, &lines, body.as_bytes()).unwrap()
    };
    let own = format!("Origin: http://{address}");
    let create = "CREATE TABLE IF NOT EXISTS pages(x)";
    for foreign in [
        &["Sec-Fetch-Site: cross-site"][..],
        &["Sec-Fetch-Site: same-site", &own],
        &["Origin: http://evil.example"],
        &["Origin: http://127.0.0.1:1"],
        &["Origin: null"],
    ] {
        for (method, path) in [("POST", "/db/execute"), ("POST", "/db/load"), ("DELETE", "/remove")] {
            let response = fetch(method, path, foreign, create);
            assert_eq!(response.status, 403, "{path} {foreign:?}: {response:?}");
            assert!(response.body.contains("another site"), "{response:?}");
        }
        assert_eq!(fetch("GET", "/db/query?q=SELECT%201", foreign, "").status, 200, "{foreign:?}");
    }
    assert_eq!(fixture.count("SELECT count(*) FROM sqlite_schema WHERE name='pages'"), 0);
    for own in [&["Sec-Fetch-Site: same-origin", &own][..], &["Sec-Fetch-Site: none"], &[&own], &[]] {
        let response = fetch("POST", "/db/execute", own, create);
        assert!(response.status == 200 && !response.body.contains("error"), "{own:?}: {response:?}");
    }
    assert_eq!(fixture.count("SELECT count(*) FROM sqlite_schema WHERE name='pages'"), 1);
}

/// Browser apps need them to use a node from another origin than the console's.
#[test]
fn allowed_origins_get_cors_headers() {
    let server = Server::start(&["--http-allow-origin", "https://app.example,http://localhost:5173"]);
    let at = &server.address;
    let fetch = |method: &str, site: &str| {
        let mut stream = TcpStream::connect(at).unwrap();
        let lines = format!("Host: db.example:4001\r\nOrigin: {site}\r\nSec-Fetch-Site: cross-site\r\n");
        write!(stream, "{method} /db/request HTTP/1.0\r\n{lines}Content-Length: 12\r\n\r\n[\"SELECT 1\"]")
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response.to_ascii_lowercase()
    };
    for site in ["https://app.example", "http://localhost:5173"] {
        for method in ["OPTIONS", "POST"] {
            let response = fetch(method, site);
            assert!(response.starts_with("http/1.0 200"), "{method} {site}: {response}");
            assert!(response.contains(&format!("access-control-allow-origin: {site}\r\n")), "{response}");
            assert!(
                response.contains("access-control-allow-headers: authorization, content-type"),
                "{response}"
            );
        }
    }
    let response = fetch("POST", "https://evil.example");
    assert!(response.starts_with("http/1.0 403") && !response.contains("access-control"), "{response}");
}

/// After DNS rebinding, a browser treats a foreign page as this node's own. A node without users must refuse it.
#[test]
fn dns_rebinding_is_refused() {
    let fixture = &Fixture::single();
    assert_eq!(post(&fixture.leader, "/db/execute", r#"["CREATE TABLE rebound(a)"]"#).status, 200);
    let fetch = |method: &str, path: &str, lines: &[&str]| {
        let mut stream = TcpStream::connect(&fixture.leader).unwrap();
        let lines: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
        write!(stream, "{method} {path} HTTP/1.0\r\n{lines}Content-Length: 12\r\n\r\n[\"SELECT 1\"]")
            .unwrap();
        read(&mut stream).unwrap()
    };
    let evil = "Host: evil.example:4001";
    let german = "Accept-Language: de";
    let paths = [
        ("GET", "/db/query?q=SELECT%201"),
        ("POST", "/db/request"),
        ("GET", "/db/backup"),
        ("GET", "/status"),
    ];
    for (method, path) in paths {
        let browsers = [
            &[evil, german][..],
            &[evil, "Sec-Fetch-Site: same-origin"],
            &[evil, "Origin: http://evil.example:4001"],
            &[german],
        ];
        for browser in browsers {
            let response = fetch(method, path, browser);
            assert_eq!(response.status, 403, "{path} {browser:?}: {response:?}");
            assert!(response.body.contains("--http-adv-addr"), "{response:?}");
        }
        let own = format!("Host: {}", fixture.leader);
        let node_js = [evil, "Sec-Fetch-Mode: cors", "Accept-Language: *"];
        for good in [
            &[&own, german][..],
            &["Host: localhost:4001", german],
            &["Host: quire-1", german],
            &[evil],
            &node_js,
        ] {
            let response = fetch(method, path, good);
            assert_eq!(response.status, 200, "{path} {good:?}: {response:?}");
        }
    }
}

pub(super) fn forbidden_statements(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE after_refusals(x)"]);
    let escaped = fixture.dir().join("escaped.db");
    for address in fixture.all() {
        for (sql, why) in [
            ("BEGIN", "transactions can't be begun or ended"),
            ("COMMIT", "transactions can't be begun or ended"),
            ("ROLLBACK", "transactions can't be begun or ended"),
            ("SAVEPOINT x", "transactions can't be begun or ended"),
            ("RELEASE request", "no such savepoint: request"),
            ("SELECT 1; COMMIT", "transactions can't be begun or ended"),
            (&format!("ATTACH '{}' AS x", escaped.display()), "can't be attached"),
            (&format!("VACUUM INTO '{}'", escaped.display()), "can't be attached"),
            ("SELECT load_extension('x')", "extensions can't be loaded"),
            ("PRAGMA journal_mode=DELETE", "PRAGMA journal_mode can't be set"),
            ("PRAGMA locking_mode=EXCLUSIVE", "PRAGMA locking_mode can't be set"),
            ("PRAGMA query_only=ON", "PRAGMA query_only can't be set"),
            ("PRAGMA wal_checkpoint(TRUNCATE)", "only the node checkpoints"),
            ("PRAGMA writable_schema=ON", "PRAGMA writable_schema can't be set"),
            ("UPDATE sqlite_schema SET sql='x'", "sqlite_master may not be modified"),
        ] {
            let body = json!([sql, "SELECT 1"]).to_string();
            for path in ["/db/execute", "/db/request", "/db/execute?transaction"] {
                let response = ok(address, path, &body);
                let also = "cannot VACUUM from within a transaction";
                assert!(response.contains(why) || response.contains(also), "{path} {sql}: {response}");
            }
        }
    }
    assert!(!escaped.exists());
    fixture.execute(&["INSERT INTO after_refusals VALUES(10)"]);
}

pub(super) fn bad_bodies(fixture: &Fixture) {
    let at = fixture.entry();
    let post_bytes = |path: &str, body: &[u8]| request(at, "POST", path, &[], body).unwrap();
    for path in ["/db/execute", "/db/query", "/db/request", "/db/execute?queue"] {
        for body in [
            &b"["[..],
            b"nonsense",
            b"",
            b"[]",
            b"{}",
            b"[1]",
            b"[[]]",
            b"[[\"SELECT ?\", {\"a\": {}}]]",
            b"[[\"SELECT ?\", [300]]]",
            b"[\"SELECT '\xff'\"]",
            b"[\"SELECT 1\\u0000\"]",
        ] {
            let response = post_bytes(path, body);
            assert_eq!(response.status, 400, "{path} {}: {response:?}", String::from_utf8_lossy(body));
        }
        let deep = [b"[".repeat(300_000), b"]".repeat(300_000)].concat();
        assert_eq!(post_bytes(path, &deep).status, 400);
        let headers = ["Content-Type: text/plain"];
        assert_eq!(request(at, "POST", path, &headers, b"SELECT '\xff'").unwrap().status, 400);
    }
    for query in ["timeout=x", "db_timeout=5", "freshness=x", "retries=x", "freshness_strict", "db=../x"] {
        let response = post(at, &format!("/db/query?{query}"), r#"["SELECT 1"]"#);
        assert_eq!(response.status, 400, "{query}: {response:?}");
    }
    assert_eq!(get(at, "/db/query").status, 400);
    assert_eq!(get(at, "/db/execute").status, 405);
    assert_eq!(get(at, "/db/nonsense").status, 404);
    assert_eq!(request(at, "OPTIONS", "/db/execute", &[], b"").unwrap().status, 200);
    let response = post(at, "/db/execute?db=missing", r#"["SELECT 1"]"#);
    assert_eq!((response.status, response.body.contains("there is no database missing")), (404, true));
    // A length that is never sent.
    let mut stream = TcpStream::connect(at).unwrap();
    write!(stream, "POST /db/execute HTTP/1.0\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n[").unwrap();
    assert_eq!(read(&mut stream).unwrap().status, 413);
}

pub(super) fn slow_clients(fixture: &Fixture) {
    fixture.execute(&["CREATE TABLE beside_slow(x)"]);
    // Partial or empty requests must not block other clients.
    let held: Vec<TcpStream> = (0..2000)
        .map(|n| {
            let mut stream = TcpStream::connect(&fixture.leader).unwrap();
            let part = match n % 3 {
                0 => "",
                1 => "POST /db/exec",
                _ => "POST /db/execute HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n[",
            };
            stream.write_all(part.as_bytes()).unwrap();
            stream
        })
        .collect();
    // A large result that the client never reads.
    let mut greedy = TcpStream::connect(&fixture.leader).unwrap();
    let body = json!([format!("{ENDLESS} SELECT n, hex(zeroblob(500)) FROM c")]).to_string();
    write!(greedy, "POST /db/query HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    // Endless reads whose clients have disconnected.
    for _ in 0..20 {
        let mut gone = TcpStream::connect(fixture.entry()).unwrap();
        let body = json!([format!("{ENDLESS} SELECT max(n) FROM c")]).to_string();
        write!(gone, "POST /db/query HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();
    }
    for address in fixture.all() {
        let done = ok(address, "/db/execute", r#"["INSERT INTO beside_slow VALUES(1)"]"#);
        assert!(done.contains(r#""rows_affected":1"#), "{done}");
        ok(address, "/db/query", r#"["SELECT 1"]"#);
    }
    drop((held, greedy));
}

pub(super) fn large_requests(fixture: &Fixture) {
    let at = fixture.entry();
    let values = vec!["(?)"; 10_000].join(",");
    let params: Vec<Value> = (1..=10_000).map(Value::from).collect();
    let mut statement = vec![json!(format!("INSERT INTO m VALUES{values}"))];
    statement.extend(params);
    let body = json!(["CREATE TABLE m(x)", statement]).to_string();
    let value: Value = serde_json::from_str(&ok(at, "/db/execute", &body)).unwrap();
    assert_eq!(value["results"][1]["rows_affected"], 10_000);
    // 6 MB in one value, and 2,000 statements.
    let blob = "x".repeat(6 << 20);
    ok(at, "/db/execute", &json!([["INSERT INTO m VALUES(?)", blob]]).to_string());
    assert_eq!(fixture.count("SELECT max(length(x)) FROM m"), 6 << 20);
    let many: Vec<_> = (0..2000).map(|n| format!("INSERT INTO m VALUES(-{n})")).collect();
    let value: Value =
        serde_json::from_str(&ok(at, "/db/execute?transaction", &json!(many).to_string())).unwrap();
    assert_eq!(value["results"].as_array().unwrap().len(), 2000);
}

#[test]
fn large_results_are_streamed() {
    let server = Server::start(&[]);
    let at = &server.address;
    let body = json!([format!("{ENDLESS} SELECT n, hex(zeroblob(50)) AS z FROM c LIMIT 100000")]).to_string();
    let value: Value = serde_json::from_str(&ok(at, "/db/query?level=none", &body)).unwrap();
    assert_eq!(value["results"][0]["values"].as_array().unwrap().len(), 100_000);
    assert_eq!(value["results"][0]["values"][99_999][0], 100_000);
}

/// While another writer holds the lock, the write queue is bounded. A request that is refused or times out changes
/// nothing.
#[test]
fn overload_is_refused_without_changes() {
    let fixture = &Fixture::single();
    let at = &fixture.leader;
    ok(at, "/db/execute", r#"["CREATE TABLE overload(x)"]"#);
    // 160 MiB, of which 128 may wait.
    let body = json!([["INSERT INTO overload VALUES(length(?))", "x".repeat(4 << 20)]]).to_string();
    let responses: Vec<_> = thread::scope(|scope| {
        let lock = WriteLock::take(at);
        let send = || post(at, "/db/execute?timeout=1h", &body);
        let threads: Vec<_> = (0..40).map(|_| scope.spawn(send)).collect();
        // Until the lock is released, only refused requests get a response.
        fixture.wait("a request to be refused", || threads.iter().any(ScopedJoinHandle::is_finished));
        // A small request still fits into the queue.
        let late = post(at, "/db/execute?timeout=300ms", r#"["INSERT INTO overload VALUES(0)"]"#);
        assert!(late.status == 408 && late.body.ends_with("nothing was changed\n"), "{late:?}");
        drop(lock);
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let (done, refused): (Vec<_>, Vec<_>) = responses.iter().partition(|response| response.is_done());
    assert!(!refused.is_empty(), "all of it was queued");
    for response in refused {
        assert_eq!((response.status, response.header("retry-after")), (503, Some("1")), "{response:?}");
        assert_eq!(response.body, "too many requests wait for this database\n");
    }
    assert_eq!(fixture.count("SELECT count(*) FROM overload"), done.len() as u64);
    fixture.execute(&["INSERT INTO overload VALUES(1)"]);
}
