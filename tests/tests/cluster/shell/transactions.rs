//! A script's transaction is committed whole or not at all, also through a proxy that fails.

use super::{prints, shell};
use quire_tests::admin::quire_fails;
use quire_tests::cluster::TestCluster;
use quire_tests::http::request;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

const COUNT: &str = "SELECT count(*) FROM t";

/// A node whose table `t` has one row.
fn start() -> (TestCluster, String) {
    let test = TestCluster::start(1, &[]);
    let address = test.node(1).http.clone();
    prints(&address, &[], "CREATE TABLE t(a); CREATE TABLE u(a); INSERT INTO t VALUES(1);");
    (test, address)
}

/// Starts a proxy that responds with `status` to requests that contain `trigger`, and returns its address.
fn start_proxy(node: &str, trigger: &'static str, status: u16) -> String {
    let (listener, node) = (TcpListener::bind("127.0.0.1:0").unwrap(), node.to_owned());
    let address = listener.local_addr().unwrap().to_string();
    let serve = move |mut stream: &TcpStream| {
        let mut reader = BufReader::new(stream);
        let head: Vec<_> =
            (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = String::new();
        reader.take(length.unwrap_or(0)).read_to_string(&mut body).unwrap();
        let (method, path) = head[0].trim_end_matches(" HTTP/1.1").split_once(' ').unwrap();
        // The shell must not learn the node's own address.
        let is_refused = path.starts_with("/nodes") || path.contains(trigger) || body.contains(trigger);
        let (status, version, body) = if is_refused {
            (status, "", String::new())
        } else {
            let response = request(&node, method, path, &[], body.as_bytes()).unwrap();
            (response.status, "x-rqlite-version: quire\r\n", response.body)
        };
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} -\r\n{version}connection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        )
    };
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(serve(&stream))));
    address
}

#[test]
fn a_statement_that_the_shell_misreads_or_refuses_commits_nothing() {
    let (test, address) = start();
    let file = test.dir.path().join("rows.csv");
    std::fs::write(&file, "2\n3\n").unwrap();
    for (script, status) in [
        ("# rehearsal\nBEGIN;\nDELETE FROM t;\nROLLBACK;", 0),
        ("BEGIN; DELETE FROM t;\n# undo\nROLLBACK; BEGIN; COMMIT;", 0),
        ("/* a file's start */\u{feff}BEGIN; DELETE FROM t; ROLLBACK;", 0),
        ("BEGIN; DELETE FROM t; COMMIT IMMEDIATE;", 1),
        (&format!("BEGIN; DELETE FROM t;\n.import {} t\nCOMMIT;", file.display()), 1),
    ] {
        let ran = shell(&address, &[], script);
        assert_eq!((ran.status, &*prints(&address, &[], COUNT)), (status, "1\n"), "{script}: {ran:?}");
    }
}

#[test]
fn quit_reports_an_earlier_error_and_an_open_transaction() {
    let (_test, address) = start();
    for (script, status) in [("SELECT 1;", 0), ("SELECT nope;", 1), ("BEGIN; DELETE FROM t;", 1)] {
        assert_eq!(shell(&address, &[], &format!("{script}\n.quit\n")).status, status, "{script}");
    }
}

/// If the proxy fails the INSERT, the DELETE must not be committed without it.
#[test]
fn a_proxys_error_loses_the_transaction() {
    let (_test, address) = start();
    let script = "BEGIN;\nINSERT INTO u SELECT * FROM t;\nDELETE FROM t;\nCOMMIT;";
    for status in [429, 503] {
        let ran = shell(&start_proxy(&address, "INSERT", status), &[], script);
        assert!(ran.status == 1 && ran.error.contains("the transaction is lost"), "{ran:?}");
        assert_eq!(prints(&address, &[], COUNT), "1\n");
    }
    let ran = shell(&start_proxy(&address, "/commit", 502), &[], script);
    assert!(ran.status == 1 && ran.error.contains("outcome unknown"), "{ran:?}");
}

/// If the node's list of databases is unavailable, neither the shell nor a backup may assume that `main` is the default.
#[test]
fn a_proxys_response_never_chooses_the_database() {
    let (test, address) = start();
    let file = test.dir.path().join("night.db");
    for status in [200, 401, 403, 404, 429] {
        let proxy = start_proxy(&address, "/db/list", status);
        let ran = shell(&proxy, &[], "DELETE FROM t;");
        assert_eq!((ran.status, &*prints(&address, &[], COUNT)), (1, "1\n"), "{status}: {ran:?}");
        let why = quire_fails(&["backup", "--format", "sql", file.to_str().unwrap(), "--http-addr", &proxy]);
        assert!(!file.exists() && (why.contains("--db NAME") || status == 200), "{status}: {why}");
    }
}

/// This holds even if the database's name is also a statement.
#[test]
fn a_script_needs_no_list_to_use_a_named_database() {
    let (_test, address) = start();
    quire_tests::admin::quire_json(&["db", "create", "analyze", "--http-addr", &address]);
    let proxy = start_proxy(&address, "/db/list", 403);
    assert_eq!(prints("analyze", &["--http-addr", &proxy], "SELECT 1;"), "1\n");
}

/// A dump begins with `PRAGMA foreign_keys=OFF`.
#[test]
fn a_script_can_turn_off_the_foreign_keys_of_the_nodes() {
    let test = TestCluster::start(1, &["--foreign-keys"]);
    let address = &test.node(1).http;
    let dump = "PRAGMA foreign_keys=OFF;\nDROP TABLE IF EXISTS missing;\nBEGIN TRANSACTION;
        CREATE TABLE t(p REFERENCES p ON DELETE CASCADE);\nINSERT INTO t VALUES(1), (2), (3);
        CREATE TABLE p(id INTEGER PRIMARY KEY);\nINSERT INTO p VALUES(1), (2), (3);\nCOMMIT;\n";
    let deletes = "DELETE FROM p WHERE id = 1 RETURNING id;\nBEGIN; DELETE FROM p WHERE id = 2; COMMIT;
        PRAGMA foreign_keys=ON;\nDELETE FROM p;\nSELECT p FROM t;";
    let ran = shell(address, &[], &format!("{dump}{deletes}"));
    assert_eq!((ran.status, &*ran.out), (0, "1\n1\n2\n"), "{ran:?}");
    let switch = "BEGIN; PRAGMA foreign_keys=OFF; PRAGMA foreign_keys=ON; INSERT INTO t VALUES(9); COMMIT;";
    assert!(shell(address, &[], switch).error.contains("FOREIGN KEY constraint failed"));
}
