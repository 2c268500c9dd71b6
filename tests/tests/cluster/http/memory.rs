//! Requests share a memory budget, and parsing respects their timeout.

use quire_tests::cluster::TestCluster;
use quire_tests::feed::Lines;
use quire_tests::http::{get, ok, post};
use quire_tests::memory::Peak;
use quire_tests::{http, scaled_timeout};
use serde_json::json;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Command;

/// Bytes of a long value.
const VALUE_BYTES: u64 = 100_000_000;
/// The node's memory limit, in KiB.
const MAX_MEMORY_KIB: u64 = 320 << 10;
const REFUSAL: &str = "out of memory: the request needs more than is left of this node's 240 MiB";

/// Starts a node that is told to keep to [`MAX_MEMORY_KIB`], with a table `t`. Linux doesn't enforce that limit.
fn start_limited(env: &[(&str, &str)]) -> (TestCluster, String) {
    let mut test = TestCluster::prepare(1, &[]);
    let node = test.node_mut(1);
    let wrapper = node.dir.with_extension("sh");
    let script = format!("#!/bin/sh\nulimit -m {MAX_MEMORY_KIB}\nexec '{}' \"$@\"", node.program.display());
    // Another process writes the script: one that this process had open while it forked couldn't be executed.
    let write = r#"printf '%s\n' "$1" > "$0" && chmod +x "$0""#;
    assert!(Command::new("sh").args(["-c", write]).arg(&wrapper).arg(script).status().unwrap().success());
    node.program = wrapper;
    node.env.extend(env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
    let at = node.http.clone();
    test.cluster.start().unwrap();
    ok(&at, "/db/execute", r#"["CREATE TABLE t(x)"]"#);
    (test, at)
}

fn peak(test: &TestCluster) -> Peak {
    Peak::begin(test.node(1).pid().unwrap().as_raw())
}

/// A statement for which SQLite allocates about 200 bytes per item.
fn in_list(start: &str, items: usize) -> String {
    format!("{start} SELECT 7 WHERE 1 IN (1{})", ",1".repeat(items))
}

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

#[test]
fn readers_of_long_values_use_bounded_memory() {
    // On a busy machine every client is slow, and would be cut off.
    let (test, at) = start_limited(&[("QUIRE_NO_CLIENT_TIMEOUTS", "1")]);
    ok(&at, "/db/execute", &json!([format!("INSERT INTO t VALUES(zeroblob({VALUE_BYTES}))")]).to_string());
    ok(&at, "/db/query", r#"["SELECT length(x) FROM t"]"#);

    let size = VALUE_BYTES.div_ceil(3) * 4;
    let peak = peak(&test);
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
    assert!(peak.growth() < MAX_MEMORY_KIB / 8 * 7, "the node took {} KiB more", peak.growth());

    // A single statement can't exceed the budget either.
    // `zeroblob` takes its memory only when the result is read.
    for column in ["x || ''", "zeroblob(100000000)"] {
        let greedy =
            ok(&at, "/db/query", &json!([format!("SELECT {} FROM t", [column; 8].join(", "))]).to_string());
        assert!(greedy.contains(REFUSAL) && !greedy.contains("[["), "{greedy}");
    }
    assert!(ok(&at, "/db/query", r#"["VALUES(1), (2)"]"#).contains("[[1],[2]]"));
}

/// Each request is within all limits, but together they need more memory than the node has.
#[test]
fn a_mix_of_requests_gets_results_or_refusals() {
    let (test, at) = &start_limited(&[]);
    let peak = peak(test);
    let read = json!([in_list("", 500_000)]).to_string();
    let write = json!([in_list("INSERT INTO t", 500_000)]).to_string();
    let script = in_list("CREATE TABLE loaded AS", 2_000_000);
    let parameters =
        format!("[{}]", vec![format!(r#"["SELECT ?20000"{}]"#, ",1".repeat(20_000)); 5].join(","));
    let mix = [("query", &read), ("execute", &write), ("request", &read), ("query", &parameters)];
    let written = std::thread::scope(|scope| {
        let send = |(path, body): (&'static str, &String)| {
            let response = post(at, &format!("/db/{path}?timeout=10m"), body);
            assert!(response.is_done() || response.body.contains(REFUSAL), "{response:?}");
            u64::from(response.is_done() && path == "execute")
        };
        let clients: Vec<_> =
            mix.repeat(2).into_iter().map(|request| scope.spawn(move || send(request))).collect();
        let load = post(at, "/db/load", &script);
        assert!(load.body.contains(REFUSAL), "{load:?}");
        clients.into_iter().map(|client| client.join().unwrap()).sum::<u64>()
    });
    let count = post(at, "/db/query", r#"["SELECT count(*) FROM t"]"#).json();
    assert_eq!(count["results"][0]["values"][0][0], written);
    // All memory has been returned.
    let alone = post(at, "/db/execute?timeout=10m", &write);
    assert!(alone.is_done(), "{alone:?}");
    assert!(peak.growth() < MAX_MEMORY_KIB / 8 * 7, "the node took {} KiB more", peak.growth());
}

/// Starts a limited node with a change feed.
fn start_with_feed(env: &[(&str, &str)]) -> (TestCluster, String) {
    start_limited(&[env, &[("QUIRE_CHANGES", "main")]].concat())
}

/// Commits, and returns a query for the changes from that commit on, once the feed has them.
fn commit_to_feed(at: &str, sql: &[&str]) -> String {
    let response = post(at, "/db/execute?transaction&raft_index", &json!(sql).to_string()).json();
    let from = format!("from={}", response["raft_index"].as_u64().unwrap() - 1);
    let mut lines = subscribe(at, &format!("{from}&tables=t"));
    while lines.next_line().unwrap()["index"] != response["raft_index"] {}
    from
}

fn subscribe(at: &str, query: &str) -> Lines {
    Lines::open(at, query, &[]).unwrap().unwrap().with_timeout(scaled_timeout())
}

/// The lengths of the values that the next transaction inserts.
fn inserted_lengths(lines: &mut Lines) -> Vec<usize> {
    let mut lengths = Vec::new();
    loop {
        let line = lines.next_line().unwrap();
        assert!(line["error"].is_null(), "{line}");
        let Some(events) = line["events"].as_array() else { continue };
        lengths.extend(events.iter().map(|event| event["after"]["x"].as_str().unwrap().len()));
        if line["more"] != true {
            return lengths;
        }
    }
}

/// The node's memory stays bounded while many subscribers read the same large rows.
#[test]
fn subscribers_of_the_change_feed_take_turns() {
    let (test, at) = &start_with_feed(&[("QUIRE_NO_CLIENT_TIMEOUTS", "1")]);
    ok(at, "/db/execute", r#"["CREATE TABLE u(x)"]"#);
    let large = "INSERT INTO u VALUES (zeroblob(9000000))";
    let from = commit_to_feed(at, &["INSERT INTO t VALUES ('small')", large, large]);
    let peak = peak(test);
    let subscribers: Vec<_> = (0..24).map(|_| subscribe(at, &from)).collect();
    std::thread::scope(|scope| {
        for mut lines in subscribers {
            scope.spawn(move || assert_eq!(inserted_lengths(&mut lines), [5, 12_000_000, 12_000_000]));
        }
    });
    assert!(peak.growth() < MAX_MEMORY_KIB / 8 * 7, "the node took {} KiB more", peak.growth());
    // A transaction ends even if a subscriber skips the records that it has waited for.
    assert_eq!(inserted_lengths(&mut subscribe(at, &format!("{from}&tables=t"))), [5]);
}

/// The subscriber that waits for memory gives up its turn, so other large rows proceed. Subscribers that begin after that
/// row, or read only other tables, skip it without needing room.
#[test]
fn a_row_that_finds_no_room_delays_no_other_subscriber() {
    let (_test, at) = &start_with_feed(&[("QUIRE_NO_CLIENT_TIMEOUTS", "1")]);
    ok(at, "/db/execute", r#"["CREATE TABLE u(x)"]"#);
    // Formatting it takes all but 1 MiB of what a request may have, and the node's own memory is in the way.
    let huge = commit_to_feed(at, &["INSERT INTO t VALUES ('before')"]);
    ok(at, "/db/execute?timeout=10m", r#"["INSERT INTO u VALUES (zeroblob(58700000))"]"#);
    let mut waiting = subscribe(at, &huge);
    assert_eq!(inserted_lengths(&mut waiting), [6]);
    let large = commit_to_feed(at, &["INSERT INTO u VALUES (zeroblob(9000000))"]);
    assert_eq!(inserted_lengths(&mut subscribe(at, &large)), [12_000_000]);
    commit_to_feed(at, &["INSERT INTO t VALUES ('after')"]);
    let mut filtered = subscribe(at, &format!("{huge}&tables=t"));
    assert_eq!([inserted_lengths(&mut filtered), inserted_lengths(&mut filtered)], [[6], [5]]);
}

#[test]
fn stalled_subscribers_give_their_memory_up() {
    let (test, at) = &start_with_feed(&[]);
    ok(at, "/db/execute", r#"["CREATE TABLE u(x)"]"#);
    let from = commit_to_feed(at, &["INSERT INTO u VALUES (zeroblob(9000000))"]);
    let peak = peak(test);
    let _stalled: Vec<_> = (0..24).map(|_| subscribe(at, &from)).collect();
    // On a busy machine, this one may count as slow, too.
    test.wait("a subscriber that reads to get the row", || {
        let line = subscribe(at, &from).next_line().unwrap_or_default();
        line["events"][0]["after"]["x"].as_str().is_some_and(|value| value.len() == 12_000_000)
    });
    assert!(peak.growth() < MAX_MEMORY_KIB / 8 * 7, "the node took {} KiB more", peak.growth());
}

#[test]
fn slow_clients_give_their_memory_up() {
    let (test, at) = &start_limited(&[]);
    let stall = |_| {
        let mut stream = http::connect(at, scaled_timeout()).unwrap();
        write!(stream, "POST /db/query HTTP/1.0\r\nContent-Length: {}\r\n\r\n", (16 << 20) + 1).unwrap();
        stream.write_all(&vec![b' '; 16 << 20]).unwrap();
        stream
    };
    let mut stalled: Vec<_> = (0..8).map(stall).collect();
    assert!(post(at, "/db/execute", r#"["INSERT INTO t VALUES(1)"]"#).is_done());
    assert_eq!((get(at, "/readyz").status, get(at, "/status").status), (200, 200));
    let large = json!([["SELECT length(?)", "x".repeat(16 << 20)]]).to_string();
    test.wait("room for a large request", || {
        let response = post(at, "/db/query", &large);
        assert!(
            response.is_done() || response.status == 503 && response.body.contains(REFUSAL),
            "{response:?}"
        );
        response.is_done()
    });
    stalled[0].write_all(b" ").unwrap();
    let slow = http::read(&mut stalled[0]).unwrap();
    assert!(slow.status == 503 && slow.body.contains(REFUSAL), "{slow:?}");
}

/// SQLite's parser can take minutes for such a statement, and keeps the database's writer busy meanwhile.
#[test]
fn parsing_ends_with_the_timeout_or_the_client() {
    let (test, at) = &start_limited(&[]);
    let tables: Vec<_> = (0..300_000).map(|n| format!("c{n} AS (SELECT 1)")).collect();
    let body = |end: &str| json!([format!("WITH {} {end}", tables.join(","))]).to_string();
    let insert = body("INSERT INTO t VALUES(1)");
    assert!(ok(at, "/db/query?db_timeout=100ms", &body("SELECT 1")).contains("query timeout"));
    assert!(ok(at, "/db/execute?db_timeout=100ms", &insert).contains("execute timeout"));

    let mut leaving = http::connect(at, scaled_timeout()).unwrap();
    http::send(&mut leaving, "POST", "/db/execute?timeout=1h", &[], insert.as_bytes()).unwrap();
    let delete = |timeout| post(at, &format!("/db/execute?timeout={timeout}"), r#"["DELETE FROM t"]"#);
    test.wait("the writer to be busy", || delete("200ms").status == 408);
    drop(leaving);
    assert!(delete("30s").is_done());
}

#[test]
fn an_in_list_may_have_more_than_a_million_items() {
    let test = TestCluster::start(1, &[]);
    let results =
        ok(&test.node(1).http, "/db/query?timeout=10m", &json!([in_list("", 1_000_001)]).to_string());
    assert!(results.contains("[[7]]"), "{results}");
}

/// The error names the limit on interactive transactions, and not that on waiting requests.
#[test]
fn one_transaction_too_many_is_told_so() {
    let (_test, at) = &start_limited(&[]);
    let (sender, responses) = std::sync::mpsc::channel();
    ok(at, "/tx?timeout=1h&idle=60s", "");
    for _ in 0..64 {
        let (at, sender) = (at.clone(), sender.clone());
        std::thread::spawn(move || drop(sender.send(http::request(&at, "POST", "/tx?timeout=1h", &[], b""))));
    }
    let first = responses.recv().unwrap().unwrap();
    assert!(first.status == 503 && first.body.contains("64 interactive transactions are open"), "{first:?}");
}
