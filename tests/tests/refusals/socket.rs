//! Clients that violate the protocol of the gate's socket.

use crate::assert_locked;
use quire_tests::admin::quire_json;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::{Host, Program};
use quire_tests::http::{get, ok, snapshot};
use quire_tests::scaled_timeout;
use quire_vfs::format::transaction::{PartTotals, Piece, TxnId, encode_head, encode_piece};
use quire_vfs::format::wal::Salts;
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::gate::proto::{
    Hello, MAX_RESPONSE, Outcome, ReadGoal, RefusalCode, Request, Response, WalTarget, commit_buffer,
    finish_commit, finish_part, message_length,
};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

/// A connection that sends arbitrary bytes.
pub(crate) struct Raw(UnixStream);

impl Raw {
    pub(crate) fn connect(directory: &Path) -> Raw {
        let stream = UnixStream::connect(directory.join("quire.sock")).unwrap();
        stream.set_read_timeout(Some(scaled_timeout())).unwrap();
        stream.set_write_timeout(Some(scaled_timeout())).unwrap();
        Raw(stream)
    }

    /// Connects and completes the handshake.
    fn greeted(directory: &Path) -> Raw {
        let mut raw = Raw::connect(directory);
        raw.send(&greeting(hello(directory, "app")));
        assert!(matches!(raw.receive(), Some(Response::Welcome(_))));
        raw
    }

    /// Sends bytes, and ignores errors: the node may have closed the connection already.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        let _ = self.0.write_all(bytes);
    }

    /// The next message; `None` once the node has closed the connection.
    pub(crate) fn receive(&mut self) -> Option<Response> {
        let mut prefix = [0; 4];
        if let Err(error) = self.0.read_exact(&mut prefix) {
            let closed = [std::io::ErrorKind::UnexpectedEof, std::io::ErrorKind::ConnectionReset];
            assert!(closed.contains(&error.kind()), "the node neither responds nor closes: {error}");
            return None;
        }
        let mut body = vec![0; message_length(prefix, MAX_RESPONSE).unwrap()];
        self.0.read_exact(&mut body).unwrap();
        Some(Response::decode(&body).unwrap())
    }

    fn acquire(&mut self) -> u64 {
        self.send(&Request::Acquire { wait_ms: 10_000 }.encode());
        match self.receive() {
            Some(Response::Granted { token, .. }) => token,
            other => panic!("{other:?} in response to Acquire"),
        }
    }
}

pub(crate) fn hello(directory: &Path, name: &str) -> Hello {
    let metadata = std::fs::metadata(directory).unwrap();
    let directory = (metadata.dev(), metadata.ino());
    Hello {
        create: true,
        read_only: false,
        pid: std::process::id(),
        page_size: None,
        directory,
        name: name.into(),
        can_pipeline: false,
        can_confirm: false,
        defers_confirmation: false,
    }
}

fn greeting(hello: Hello) -> Vec<u8> {
    Request::Hello(hello).encode()
}

/// A Commit whose transaction is well-formed.
fn commit(token: u64) -> Vec<u8> {
    let mut message = commit_buffer(8192);
    encode_head(&mut message, TxnId([7; 16]), PageSize::DEFAULT, 1, &[PageNo(1)], 0);
    message.resize(message.len() + PageSize::DEFAULT.bytes(), 0);
    finish_commit(message, token, &WalTarget { salts: Salts([1; 8]), frame: FrameNo(1) })
}

#[test]
fn a_protocol_violation_affects_only_its_client() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    let directory = path.parent().unwrap();
    let mut host = Host::open(Program::Cli, &path);
    host.sql("CREATE TABLE t(a)").unwrap();
    let mut written = 0;
    let mut assert_writable = |host: &mut Host, after: &str| {
        written += 1;
        host.sql(&format!("INSERT INTO t VALUES ({written})"))
            .unwrap_or_else(|why| panic!("after {after}: {why}"));
        assert_eq!(host.sql("SELECT count(*) FROM t").unwrap(), [written.to_string()], "after {after}");
    };

    // Invalid database names.
    let long = "x".repeat(65);
    let names = [
        "..",
        "../app",
        "/etc/passwd",
        "a/b",
        "a\\b",
        "",
        "a b",
        "a\0b",
        ".app",
        "-app",
        "a..b",
        "ä",
        "a\nb",
        &long,
    ];
    for name in names {
        let mut raw = Raw::connect(directory);
        raw.send(&greeting(hello(directory, name)));
        match raw.receive() {
            Some(Response::Refused(refusal)) => {
                assert_eq!(refusal.code, RefusalCode::Invalid, "{name:?}: {refusal}");
                assert!(refusal.message.contains("can't name a database"), "{name:?}: {refusal}");
            }
            other => panic!("{name:?}: {other:?}"),
        }
        assert_eq!(raw.receive(), None, "{name:?}");
    }
    assert_writable(&mut host, "bad names");

    // Invalid Hello messages.
    let refused = |hello: Hello| {
        let mut raw = Raw::connect(directory);
        raw.send(&greeting(hello.clone()));
        match raw.receive() {
            Some(Response::Refused(refusal)) => (refusal.code, refusal.message),
            other => panic!("{hello:?}: {other:?}"),
        }
    };
    let good = hello(directory, "app");
    let (code, message) = refused(Hello { directory: (1, 2), ..good.clone() });
    assert_eq!(code, RefusalCode::Invalid);
    assert!(message.contains(directory.to_str().unwrap()), "{message}");
    let (code, message) = refused(Hello { name: "nothing".into(), create: false, ..good.clone() });
    assert_eq!(code, RefusalCode::NotFound);
    assert!(message.contains("nothing"), "{message}");
    let (code, _) = refused(Hello { page_size: PageSize::new(512), ..good.clone() });
    assert_eq!(code, RefusalCode::Invalid);
    let mut newer = greeting(good.clone());
    newer[6] = 99;
    let mut raw = Raw::connect(directory);
    raw.send(&newer);
    match raw.receive() {
        Some(Response::Refused(refusal)) => assert!(refusal.message.contains("protocol 99"), "{refusal}"),
        other => panic!("{other:?}"),
    }

    // Malformed messages, before and after the handshake.
    let acquire = Request::Acquire { wait_ms: 10 }.encode();
    let garbage: Vec<(&str, Vec<u8>)> = vec![
        ("zeros", vec![0; 64]),
        ("ones", vec![0xff; 64]),
        ("text", b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec()),
        ("an oversized length", (u32::MAX).to_le_bytes().to_vec()),
        ("a length beyond a transaction's", (100u32 << 20).to_le_bytes().to_vec()),
        ("an unknown kind", vec![1, 0, 0, 0, 77]),
        ("a message that is too long", [&9u32.to_le_bytes()[..], &acquire[4..], &[0]].concat()),
        ("a message that is too short", [&5u32.to_le_bytes()[..], &acquire[4..9]].concat()),
        ("a Read with no goal", [&16u32.to_le_bytes()[..], &[7, 9], &[0; 14]].concat()),
        (
            "a Read with an out-of-range age",
            [&16u32.to_le_bytes()[..], &[7, 2], &[0; 6], &[0xff; 8]].concat(),
        ),
        ("a Commit without a transaction", [&48u32.to_le_bytes()[..], &[3], &[0; 47]].concat()),
        (
            "a Commit with a broken transaction",
            [&148u32.to_le_bytes()[..], &[3], &[0; 47], &[9; 100]].concat(),
        ),
    ];
    for (what, bytes) in &garbage {
        for greeted in [false, true] {
            let mut raw = if greeted { Raw::greeted(directory) } else { Raw::connect(directory) };
            raw.send(bytes);
            let mut responses = 0;
            while let Some(response) = raw.receive() {
                responses += 1;
                assert!(matches!(response, Response::Refused(_)) && responses < 2, "{what}: {response:?}");
            }
        }
        assert_writable(&mut host, what);
    }
    // Half a message, followed by silence or by a disconnect.
    let mut half = Raw::connect(directory);
    half.send(&greeting(good.clone())[..10]);
    let mut cut = Raw::greeted(directory);
    cut.send(&acquire[..6]);
    drop(cut);
    assert_writable(&mut host, "half a message");
    assert_eq!(half.receive(), None, "a greeting has to be complete in time");

    // Messages at the wrong time.
    let mut raw = Raw::connect(directory);
    raw.send(&acquire);
    assert_eq!(raw.receive(), None, "Acquire before Hello");
    let mut raw = Raw::greeted(directory);
    raw.send(&greeting(good.clone()));
    assert_eq!(raw.receive(), None, "a second Hello");
    let mut holder = Raw::greeted(directory);
    let token = holder.acquire();
    let mut raw = Raw::greeted(directory);
    raw.send(&Request::Acquire { wait_ms: 10_000 }.encode());
    raw.send(&Request::Acquire { wait_ms: 10_000 }.encode());
    assert_eq!(raw.receive(), None, "a message while waiting");
    let future = Request::Read { goal: ReadGoal::Index(u64::MAX), wait_ms: 100 }.encode();
    let mut raw = Raw::greeted(directory);
    raw.send(&future);
    match raw.receive() {
        Some(Response::Refused(refusal)) => assert_eq!(refusal.code, RefusalCode::Unavailable, "{refusal}"),
        other => panic!("{other:?} in response to a Read of the future"),
    }
    raw.send(&Request::Read { goal: ReadGoal::Index(u64::MAX), wait_ms: u32::MAX }.encode());
    raw.send(&future);
    assert_eq!(raw.receive(), None, "a message while waiting for a read");

    // Another client's lease can be neither used nor released.
    for token in [token, token + 1, 0, u64::MAX] {
        let mut intruder = Raw::greeted(directory);
        intruder.send(&commit(token));
        match intruder.receive() {
            // The node may reject a message this long from a client without the lease.
            None => {}
            Some(Response::Outcome(Outcome::Refused(why))) => assert!(why.contains("lease"), "{why}"),
            other => panic!("a Commit without a grant: {other:?}"),
        }
        let mut intruder = Raw::greeted(directory);
        intruder.send(&Request::Release { token, linger: false }.encode());
        intruder.send(&Request::Acquire { wait_ms: 10 }.encode());
        match intruder.receive() {
            Some(Response::Refused(refusal)) => assert_eq!(refusal.code, RefusalCode::Busy, "{refusal}"),
            other => panic!("{other:?} in response to Acquire, after a forged Release"),
        }
    }
    host.sql("PRAGMA busy_timeout = 0").unwrap();
    assert_locked(&mut host, "BEGIN IMMEDIATE");
    host.sql("PRAGMA busy_timeout = 20000").unwrap();
    drop(holder);
    assert_writable(&mut host, "a forged token");

    // A Commit that arrives after its outcome was queried: the reported outcome holds.
    let mut late = Raw::greeted(directory);
    let token = late.acquire();
    let id = TxnId([7; 16]).to_string();
    let http = test.node(1).http.clone();
    let outcome = quire_json(&["tx", &id, "--db", "app", "--http-addr", &http]);
    assert_eq!(outcome["outcome"], "not in the log", "{outcome}");
    late.send(&commit(token));
    match late.receive() {
        Some(Response::Outcome(Outcome::Refused(why))) => {
            assert!(why.contains("had been reported as refused"), "{why}")
        }
        other => panic!("{other:?} in response to a Commit that was reported not to be in the log"),
    }
    drop(late);
    assert_writable(&mut host, "a late Commit");

    // A Resolve for a transaction that was never sent.
    let mut intruder = Raw::greeted(directory);
    let target = WalTarget { salts: Salts([1; 8]), frame: FrameNo(1) };
    let base = test.node(1).database_status("app")["id"].as_u64().unwrap();
    intruder.send(&Request::Resolve { base, target, id: TxnId([9; 16]) }.encode());
    match intruder.receive() {
        Some(Response::Outcome(Outcome::Refused(_))) => {}
        other => panic!("{other:?} in response to Resolve"),
    }
    assert_writable(&mut host, "a Resolve for an unknown transaction");
    let token = intruder.acquire();
    intruder.send(&Request::Release { token, linger: false }.encode());
    assert_writable(&mut host, "all of that");

    let names: Vec<_> = std::fs::read_dir(directory).unwrap().map(|e| e.unwrap().file_name()).collect();
    let mut others: Vec<_> =
        names.iter().map(|name| name.to_str().unwrap()).filter(|name| !name.starts_with("app.db")).collect();
    others.sort_unstable();
    assert_eq!(others, [".boot", ".quire", "quire.sock"]);
    assert!(test.node(1).is_responding());
    drop(host);
    test.assert_identical("app", &["SELECT count(*) FROM t"]);
}

/// A piece of a transaction with one page, to be finished as a Part or a Commit.
fn piece(piece: Piece, page: u32) -> Vec<u8> {
    let mut message = commit_buffer(8192);
    encode_piece(&mut message, piece, TxnId([8; 16]), PageSize::DEFAULT, 9, &[PageNo(page)], 0);
    message.resize(message.len() + PageSize::DEFAULT.bytes(), 0);
    message
}

#[test]
fn invalid_part_sequences_are_refused() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    let directory = path.parent().unwrap();
    let mut host = Host::open(Program::Cli, &path);
    host.sql("CREATE TABLE t(a)").unwrap();
    let target = WalTarget { salts: Salts([1; 8]), frame: FrameNo(1) };
    let part = |sequence, page, token| finish_part(piece(Piece::Part { sequence }, page), token);
    let last = |parts, page, token| {
        let before = PartTotals { parts, pages: parts, fills: 0 };
        finish_commit(piece(Piece::Last(before), page), token, &target)
    };
    let refused = |raw: &mut Raw, message: &[u8], why: &str| {
        raw.send(message);
        match raw.receive() {
            Some(Response::Outcome(Outcome::Refused(reason))) => {
                assert!(reason.contains(why), "{why}: {reason}")
            }
            other => panic!("{why}: {other:?}"),
        }
    };
    let accepted = |raw: &mut Raw, message: &[u8], n| {
        raw.send(message);
        assert_eq!(raw.receive(), Some(Response::PartAccepted { sequence: n }));
    };

    // Parts that are out of order, inconsistent, or never completed.
    let mut raw = Raw::greeted(directory);
    let token = raw.acquire();
    refused(&mut raw, &part(1, 3, token), "the parts before it are void");
    refused(&mut raw, &last(1, 3, token), "the parts before its last one are void");
    refused(&mut raw, &part(0, 3, token + 1), "the lease has expired");
    accepted(&mut raw, &part(0, 3, token), 0);
    refused(&mut raw, &last(2, 5, token), "the parts before its last one are void");
    refused(&mut raw, &last(1, 3, token), "the parts before its last one are void");
    refused(&mut raw, &part(1, 3, token), "doesn't continue");
    refused(&mut raw, &part(1, 4, token), "void");
    refused(&mut raw, &last(1, 4, token), "void");
    accepted(&mut raw, &part(0, 3, token), 0);
    accepted(&mut raw, &part(1, 4, token), 1);
    raw.send(&Request::Release { token, linger: false }.encode());
    host.sql("INSERT INTO t VALUES (1)").unwrap();
    let token = raw.acquire();
    refused(&mut raw, &last(2, 5, token), "void");
    accepted(&mut raw, &part(0, 3, token), 0);
    drop(raw);

    // Messages that aren't valid parts close the connection.
    for what in ["a whole transaction as a part", "a part as a commit", "too long a part", "a part too early"]
    {
        let mut raw = Raw::greeted(directory);
        let token = if what == "a part too early" { 1 } else { raw.acquire() };
        raw.send(&match what {
            "a whole transaction as a part" => finish_part(piece(Piece::Complete, 1), token),
            "a part as a commit" => finish_commit(piece(Piece::Part { sequence: 0 }, 1), token, &target),
            "too long a part" => [&(5u32 << 20).to_le_bytes()[..], &[6]].concat(),
            _ => part(0, 1, token),
        });
        assert_eq!(raw.receive(), None, "{what}");
        host.sql("INSERT INTO t VALUES (2)").unwrap_or_else(|why| panic!("after {what}: {why}"));
    }
    assert_eq!(host.sql("SELECT count(*) FROM t").unwrap(), ["5"]);
    test.wait("unfinished parts to be gone", || test.node(1).database_status("app")["unfinished_parts"] == 0);
    drop(host);
    test.assert_identical("app", &["SELECT count(*) FROM t"]);
}

/// The pages that the unfinished part has omitted must not shift the page numbers of the whole transaction.
#[test]
fn a_whole_transaction_with_the_id_of_an_unfinished_one_keeps_its_page_numbers() {
    let test = TestCluster::start(1, &[]);
    let (node, page_bytes) = (test.node(1), PageSize::DEFAULT.bytes());
    let tables = r#"["CREATE TABLE t(a)", "CREATE TABLE u(a)", "INSERT INTO t VALUES ('in page 2')"]"#;
    ok(&node.http, "/db/create?db=app", "");
    ok(&node.http, "/db/execute?db=app", tables);
    // Only checkpointed pages are omitted.
    snapshot(&node.http, "");
    let path = node.database("app");
    let second_page = std::fs::read(&path).unwrap()[page_bytes..2 * page_bytes].to_vec();
    let with_second_page = |piece, pages: &[PageNo]| {
        let mut message = commit_buffer(0);
        encode_piece(&mut message, piece, TxnId([8; 16]), PageSize::DEFAULT, 3, pages, 0);
        [message, second_page.repeat(pages.len())].concat()
    };

    let mut raw = Raw::greeted(path.parent().unwrap());
    let token = raw.acquire();
    raw.send(&finish_part(with_second_page(Piece::Part { sequence: 0 }, &[PageNo(2), PageNo(3)]), token));
    assert_eq!(raw.receive(), Some(Response::PartAccepted { sequence: 0 }));
    let target = WalTarget { salts: Salts([1; 8]), frame: FrameNo(1) };
    raw.send(&finish_commit(with_second_page(Piece::Complete, &[PageNo(3)]), token, &target));
    let outcome = raw.receive();
    assert!(matches!(outcome, Some(Response::Outcome(Outcome::Committed(_)))), "{outcome:?}");
    drop(raw);
    let found = get(&node.http, "/db/query?db=app&level=strong&q=SELECT+a+FROM+u").json();
    assert_eq!(found["results"][0]["values"][0][0], "in page 2", "{found}");
}

/// A cleanup job for old files may remove the socket.
#[test]
fn the_node_writes_for_http_clients_without_its_socket() {
    let test = TestCluster::start(1, &[]);
    let (node, rows) = (test.node(1), "/db/query?q=SELECT+sum(n)+FROM+t");
    std::fs::remove_file(node.dir.join("db/quire.sock")).unwrap();
    ok(&node.http, "/db/execute", r#"["CREATE TABLE t(n)", "INSERT INTO t VALUES (1)"]"#);
    ok(&node.http, "/db/load", "INSERT INTO t VALUES (2);");
    assert_eq!(get(&node.http, rows).json()["results"][0]["values"][0][0], 3);
}
