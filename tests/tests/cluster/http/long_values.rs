//! Values of many megabytes are returned in full, and concurrent readers share a memory budget.

use quire_tests::cluster::TestCluster;
use quire_tests::http::ok;
use quire_tests::memory::Peak;
use quire_tests::{http, scaled_timeout};
use serde_json::json;
use std::io::{BufRead, BufReader, Read};

/// Bytes of the value.
const VALUE_BYTES: u64 = 100_000_000;
/// The node's maximum memory use, in KiB.
const MAX_MEMORY_KIB: u64 = 250 << 10;

/// Streams the response without storing it. Returns the length of its body, and its last bytes.
fn read(address: &str, sql: &str) -> (u64, String) {
    let mut stream = http::connect(address, scaled_timeout()).unwrap();
    let body = json!([sql]).to_string();
    http::send(&mut stream, "POST", "/db/query?level=none&timeout=10m", &[], body.as_bytes()).unwrap();
    let mut response = BufReader::with_capacity(1 << 20, stream);
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        assert!(response.read_line(&mut line).unwrap() > 0);
    }
    let mut start = Vec::new();
    response.by_ref().take(200).read_to_end(&mut start).unwrap();
    let (mut digits, mut last) = (start.len() as u64, start);
    let mut piece = vec![0; 1 << 20];
    loop {
        match response.read(&mut piece).unwrap() {
            0 => break,
            n => {
                digits += n as u64;
                last.extend_from_slice(&piece[..n]);
                last.drain(..last.len().saturating_sub(200));
            }
        }
    }
    (digits, String::from_utf8(last).unwrap())
}

/// Regression: each reader used four times the value's size in memory.
#[test]
fn readers_of_long_values_use_bounded_memory() {
    let mut test = TestCluster::start(1, &[]);
    let at = test.cluster.nodes[0].http.clone();
    ok(&at, "/db/execute", r#"["CREATE TABLE t(x)"]"#);
    ok(&at, "/db/execute", &json!([format!("INSERT INTO t VALUES(zeroblob({VALUE_BYTES}))")]).to_string());
    // Restarts the node, so that memory left over from the write isn't counted.
    test.kill(1);
    // On a busy machine every client is slow, and others normally wait only briefly for a slow client.
    test.node_mut(1).env = vec![("QUIRE_NO_CLIENT_TIMEOUTS".into(), "1".into())];
    test.start_node(1);
    test.leader();
    ok(&at, "/db/query", r#"["SELECT length(x) FROM t"]"#);

    let size = VALUE_BYTES.div_ceil(3) * 4;
    let peak = Peak::begin(test.cluster.nodes[0].pid().unwrap().as_raw());
    std::thread::scope(|scope| {
        for columns in ["x", "x", "x", "x, x, x"] {
            let at = &at;
            scope.spawn(move || {
                let (bytes, last) = read(at, &format!("SELECT {columns} FROM t"));
                let expected = columns.split(',').count() as u64 * size;
                assert!(bytes > expected && bytes < expected + 200, "{columns}: {bytes}");
                assert!(last.ends_with(r#"AAAA=="]]}]}"#), "{columns}: {last}");
            });
        }
    });
    println!("four readers: {} MiB, {} more", peak.max() >> 10, peak.growth() >> 10);
    assert!(peak.max() < MAX_MEMORY_KIB, "the node took {} KiB", peak.max());

    // A single statement can't exceed the budget either.
    let columns = ["x || ''"; 8].join(", ");
    let greedy = ok(&at, "/db/query", &json!([format!("SELECT {columns} FROM t")]).to_string());
    assert!(greedy.contains("out of memory: the long values of one statement"), "{greedy}");
    assert!(ok(&at, "/db/query", r#"["VALUES(1), (2)"]"#).contains("[[1],[2]]"));
}
