//! Concurrent creation of databases with the same name.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::quire;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Load, Program, uri};
use quire_tests::http::{Response, ok, post};

const SIZES: [u32; 3] = [512, 4096, 65536];
/// The page size that the HTTP client requests.
const OVER_HTTP: u32 = 1024;

fn page_size(host: &mut Host) -> u32 {
    host.sql("PRAGMA page_size").unwrap()[0].parse().unwrap()
}

/// An app on each node and an HTTP client create the same database with different page sizes. The first one in the log
/// wins on all nodes. The others get an error with its page size, unless they specified none.
#[test]
fn concurrent_creates_agree_on_one_page_size() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(3, &[]);
    let mut winners = Vec::new();
    for round in 0..8 {
        winners.push(create(&test, &format!("same{round}")));
    }
    println!("pages of {winners:?} bytes");
}

fn create(test: &TestCluster, name: &str) -> u32 {
    let mut hosts: Vec<_> = SIZES.iter().map(|_| Host::start(Program::Cli, Load::Vfs)).collect();
    let path = |node: usize| test.node(1 + node as u64).database(name);
    let url = format!("/db/create?db={name}&page_size={OVER_HTTP}");
    let (opened, created): (Vec<_>, Response) = std::thread::scope(|scope| {
        let opening: Vec<_> = hosts
            .iter_mut()
            .zip(SIZES)
            .enumerate()
            .map(|(node, (host, size))| {
                let database = format!("{}&page_size={size}", uri(&path(node)));
                scope.spawn(move || host.connect(&database))
            })
            .collect();
        let created = post(&test.cluster.nodes[0].http, &url, "");
        (opening.into_iter().map(|thread| thread.join().unwrap()).collect(), created)
    });
    // An app that specifies no page size gets the existing one.
    let mut any = Host::open(Program::Cli, &path(0));
    let winner = page_size(&mut any);
    any.sql("CREATE TABLE t(a); INSERT INTO t VALUES (zeroblob(100000))").unwrap();
    // SQLite looks up the table in the local replica, which may lag.
    test.wait_applied(name);
    assert!(SIZES.contains(&winner) || winner == OVER_HTTP, "{winner}");
    let why = format!("pages of {winner} bytes");
    for (node, ((host, size), opened)) in hosts.iter_mut().zip(SIZES).zip(opened).enumerate() {
        assert_eq!(opened.is_ok(), size == winner, "{name}, {size}: {opened:?}, {}", host.log());
        if opened.is_err() {
            assert!(host.log().contains(&why), "{name}, {size}: {}", host.log());
            host.connect(&uri(&path(node))).unwrap();
        }
        host.sql("PRAGMA busy_timeout = 20000; INSERT INTO t VALUES (zeroblob(100000))").unwrap();
        assert_eq!(page_size(host), winner);
    }
    match created.status {
        200 => {
            assert_eq!((created.json()["page_size"].as_u64(), winner), (Some(OVER_HTTP.into()), OVER_HTTP))
        }
        // The database already existed, or another creator won the race.
        409 => {}
        status => panic!("{status}: {created:?}"),
    }
    any.close();
    hosts.into_iter().for_each(Host::close);
    test.assert_identical(name, &["SELECT count(*), sum(length(a)) FROM t"]);
    winner
}

/// A request finds the database even if the receiving node hasn't applied its creation yet.
#[test]
fn a_new_database_is_known_to_every_node_at_once() {
    let test = TestCluster::start(3, &[]);
    let http = |node: usize| &test.cluster.nodes[node % 3].http;
    let one = |response: &Response| response.json()["results"][0]["values"][0][0].clone();
    let levels = ["none", "weak", "auto", "strong", "linearizable"];
    for n in 0..50 {
        let (name, level) = (format!("new{n}"), levels[n % levels.len()]);
        ok(http(n), &format!("/db/create?db={name}"), "");
        let written = post(http(n + 1), &format!("/db/execute?db={name}"), r#"["CREATE TABLE old(n)"]"#);
        assert!(written.is_done(), "{name}: {written:?}");
        ok(http(n), &format!("/db/create?db={name}-read"), "");
        for path in ["query", "request"] {
            let path = format!("/db/{path}?db={name}-read&level={level}");
            let read = post(http(n + 2), &path, r#"["SELECT count(*) FROM sqlite_master"]"#);
            assert!(read.is_done() && one(&read) == 0, "{path}: {read:?}");
        }
        // A new database with the same name.
        ok(http(n + 2), &format!("/db/drop?db={name}"), "");
        ok(http(n), &format!("/db/create?db={name}"), "");
        let level = if level == "none" { "weak" } else { level };
        let path = format!("/db/query?db={name}&level={level}");
        let read = post(http(n + 1), &path, r#"["SELECT count(*) FROM sqlite_master"]"#);
        assert!(read.is_done() && one(&read) == 0, "{path}: {read:?}");
        let written = post(http(n + 2), &format!("/db/execute?db={name}"), r#"["CREATE TABLE new(n)"]"#);
        assert!(written.is_done(), "{name}: {written:?}");
    }
    let unknown = post(http(1), "/db/query?db=nowhere", r#"["SELECT 1"]"#);
    assert_eq!(unknown.status, 404, "{unknown:?}");
    for n in 0..5 {
        let name = format!("shell{n}");
        ok(http(n), &format!("/db/create?db={name}"), "");
        let shell = quire(&["shell", "--db", &name, http(n + 1), "CREATE TABLE t(n)"]);
        assert!(shell.status.success(), "{shell:?}");
        if Program::Cli.is_available() {
            let path = test.cluster.nodes[(n + 2) % 3].database(&format!("app{n}"));
            ok(http(n), &format!("/db/create?db=app{n}"), "");
            Host::open(Program::Cli, &path).sql("CREATE TABLE t(n)").unwrap();
        }
    }
}
