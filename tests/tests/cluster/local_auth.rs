//! The setting `local-auth`: who gets in, and who gets the token.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::Site;
use crate::auth::{base64, routes};
use nix::sys::signal::Signal;
use quire_node::cli::local::LocalNode;
use quire_tests::admin::{quire, quire_json};
use quire_tests::chaos::single::power::with_boot_id;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::{self, request};
use quire_tests::{programs, scaled_timeout};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

fn token(node: &LocalNode) -> String {
    std::fs::read_to_string(node.dir.join("http-token")).unwrap().trim().to_owned()
}

fn bearer(node: &LocalNode) -> String {
    format!("Authorization: Bearer {}", token(node))
}

/// The status of a GET; `None` without a response.
fn status(node: &LocalNode, path: &str, headers: &[&str]) -> Option<u16> {
    request(&node.http, "GET", path, headers, b"").ok().map(|response| response.status)
}

/// Runs a command, which must succeed, with only the node's address.
fn run(node: &LocalNode, args: &[&str]) -> String {
    let output = quire(&[args, &["--http-addr", &node.http]].concat());
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Opens the change feed of `main`, and reads up to its body.
fn follow(node: &LocalNode, headers: &[&str]) -> BufReader<TcpStream> {
    let mut stream = http::connect(&node.http, scaled_timeout()).unwrap();
    http::send(&mut stream, "GET", "/db/changes", headers, b"").unwrap();
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    stream.read_line(&mut line).unwrap();
    assert!(line.contains(" 200 "), "{line}");
    stream
}

fn wait_closed(mut stream: BufReader<TcpStream>) {
    let deadline = std::time::Instant::now() + scaled_timeout();
    while stream.read(&mut [0; 4096]).unwrap() > 0 {
        assert!(std::time::Instant::now() < deadline, "the stream stays open");
    }
}

#[test]
fn every_route_but_the_probe_needs_the_token() {
    let mut test = TestCluster::start(1, &["--local-auth"]);
    let node = test.node(1);
    let (wrong, right) = (format!("Authorization: Bearer {}", "0".repeat(64)), bearer(node));
    let routes = routes();
    assert!(routes.len() > 40, "{routes:?}");
    for (method, path) in routes.iter().filter(|(_, path)| path != "/readyz") {
        let path = path.replace(['{', '}'], "");
        let status = |headers: &[&str]| request(&node.http, method, &path, headers, b"").unwrap().status;
        for headers in [&[][..], &[&*wrong], &["Authorization: Bearer "], &["Authorization: Basic Og=="]] {
            assert_eq!(status(headers), 401, "{method} {path} {headers:?}");
        }
        if path != "/rotate-key" {
            assert_ne!(status(&[&right]), 401, "{method} {path}");
        }
    }
    assert_eq!(http::get(&node.http, "/readyz?sync").status, 200);
    let reasons = |headers| request(&node.http, "GET", "/readyz?app", headers, b"").unwrap().body;
    assert!(reasons(&[]).contains("[-]app failed") && reasons(&[&*right]).contains("has not started"));
    assert_eq!(node.dir.join("http-token").metadata().unwrap().mode() & 0o777, 0o600);

    // Each kind of request that commands make.
    let backup = test.dir.path().join("backup.db");
    run(node, &["shell", "CREATE TABLE t(n)", "BEGIN", "INSERT INTO t VALUES(7)", "COMMIT"]);
    run(node, &["backup", backup.to_str().unwrap()]);
    run(node, &["restore", backup.to_str().unwrap(), "--db", "copy"]);
    assert_eq!(run(node, &["shell", "--db", "copy", "SELECT n FROM t"]), "7");
    run(node, &["verify"]);
    assert_eq!(run(node, &["console"]), format!("http://token:{}@{}/", token(node), node.http));

    // Users work beside the token, but anonymous clients get only the probes.
    let users = test.dir.path().join("users.json");
    let list = r#"[{"username":"ann","password":"x","perms":["backup"]},{"username":"*","perms":["status","query"]}]"#;
    std::fs::write(&users, list).unwrap();
    test.stop(1);
    test.node_mut(1).set_flags(&["--auth", users.to_str().unwrap()]);
    test.start_node(1);
    let (node, ann) = (test.node(1), format!("Authorization: Basic {}", base64("ann", "x")));
    test.wait("the restart", || node.is_ready());
    for (path, expected) in [
        ("/metrics", [200, 200, 200]),
        ("/status", [401, 200, 200]),
        ("/db/query?level=none&q=SELECT+1", [401, 200, 200]),
        ("/console/", [401, 401, 200]),
    ] {
        let found = [&[][..], &[&*ann], &[&*right]].map(|headers| status(node, path, headers).unwrap());
        assert_eq!(found, expected, "{path}");
    }
}

#[test]
fn the_setting_and_a_key_rotation_apply_to_all_members_and_their_streams() {
    let test = TestCluster::start(2, &["--changes main"]);
    let (first, second) = (test.node(1), test.node(2));
    run(first, &["shell", "CREATE TABLE t(n)"]);
    test.wait("the feed", || !second.feed().is_null());
    let anonymous = follow(second, &[]);
    run(first, &["config", "set", "local-auth", "on"]);
    assert_eq!(status(first, "/status", &[]), Some(401));
    wait_closed(anonymous);
    assert_eq!(status(second, "/status", &[]), Some(401));

    let old = bearer(first);
    let stream = follow(second, &[&old]);
    run(first, &["rotate-key"]);
    wait_closed(stream);
    for node in [first, second] {
        assert_eq!(status(node, "/status", &[&old]), Some(401));
        assert_eq!(status(node, "/status", &[&bearer(first)]), Some(200));
    }

    run(second, &["config", "set", "local-auth", "off"]);
    test.wait("an open API", || status(first, "/status", &[]) == Some(200));
    assert!(!first.dir.join("http-token").exists());
}

#[test]
fn a_new_node_is_closed_before_it_has_the_setting() {
    let mut test = TestCluster::start(1, &["--local-auth"]);
    let first = test.node(1);
    run(first, &["shell", "CREATE TABLE t(n)"]);
    let key = test.dir.path().join("cluster.key");
    let invitation = run(first, &["invite", "--token", "--cluster-key", key.to_str().unwrap()]);

    // With an invitation, from its start.
    first.signal(Signal::SIGSTOP).unwrap();
    let invited = test.cluster.add().unwrap();
    test.node_mut(invited).set_flags(&["--non-voter --join", &invitation]);
    test.start_node(invited);
    assert_eq!(status(test.node(invited), "/status", &[]), Some(401));
    test.wait("its phase", || test.node(invited).store()["phase"] == "empty");
    assert_eq!(status(test.node(invited), "/status", &[]), Some(401));
    test.node(1).signal(Signal::SIGCONT).unwrap();

    // With only the key, from before it gets any entry.
    let joiner = test.cluster.add().unwrap();
    test.node_mut(joiner).set_flags(&["--non-voter"]);
    test.start_with_fault(joiner, Some("admission.stored"));
    test.wait_killed(joiner);
    test.node(1).signal(Signal::SIGSTOP).unwrap();
    test.start_with_fault(joiner, None);
    assert_eq!(status(test.node(joiner), "/status", &[]), Some(401));
    test.node(1).signal(Signal::SIGCONT).unwrap();
    for id in [invited, joiner] {
        test.wait("the node to catch up", || status(test.node(id), "/readyz?sync", &[]) == Some(200));
        assert_eq!(status(test.node(id), "/status", &[]), Some(401));
    }
}

/// Requests without credentials that are under way. Each would read or change the table `t` of `main`, or the cluster.
struct Anonymous(Vec<(String, TcpStream, &'static str)>);

impl Anonymous {
    /// Sends the heads of the requests. With `whole`, it also sends their bodies, and the requests that have none.
    fn send(node: &LocalNode, whole: bool) -> Anonymous {
        let requests = [
            ("GET", "/db/query?q=SELECT+*+FROM+t", ""),
            ("GET", "/db/backup?fmt=sql", ""),
            ("POST", "/db/create?db=anonymous", ""),
            ("POST", "/db/query", r#"["SELECT * FROM t"]"#),
            ("POST", "/db/execute", r#"["INSERT INTO t VALUES ('anonymous')"]"#),
            ("POST", "/db/request", r#"["INSERT INTO t VALUES ('anonymous') RETURNING *"]"#),
            ("POST", "/db/load", "INSERT INTO t VALUES ('anonymous');"),
            ("POST", "/config", r#"{"key":"local-auth","value":"off"}"#),
        ];
        let mut sent = Vec::new();
        for (method, path, body) in requests.into_iter().filter(|(.., body)| whole || !body.is_empty()) {
            let mut stream = http::connect(&node.http, scaled_timeout()).unwrap();
            let (now, later) = if whole { (body, "") } else { ("", body) };
            write!(stream, "{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{now}", body.len())
                .unwrap();
            sent.push((format!("{method} {path}"), stream, later));
        }
        assert_eq!(status(node, "/status", &[]), Some(200), "the API is still open");
        Anonymous(sent)
    }

    /// Completes the requests. A node without a leader may have given up on some before it closed its API.
    fn assert_refused(self) {
        for (request, mut stream, rest) in self.0 {
            // The node may have responded and closed the connection.
            let _ = stream.write_all(rest.as_bytes());
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line).unwrap();
            assert!(line.contains(" 401 ") || line.contains(" 503 "), "{request}: {line}");
        }
    }
}

const CREATE_PRIVATE: &str = "CREATE TABLE t(x); INSERT INTO t VALUES ('private')";

fn assert_untouched(node: &LocalNode) {
    // It queues behind any write that is still under way.
    assert_eq!(run(node, &["shell", "UPDATE t SET x = upper(x)", "SELECT x FROM t"]), "PRIVATE");
    assert!(!run(node, &["db", "list"]).contains("anonymous"));
    assert_eq!(status(node, "/status", &[]), Some(401));
}

/// A request that arrives before the node knows the cluster's settings is authorized again before it runs.
#[test]
fn requests_that_wait_for_a_node_to_join_are_refused() {
    let mut test = TestCluster::start(1, &["--local-auth"]);
    run(test.node(1), &["shell", CREATE_PRIVATE]);
    test.node(1).signal(Signal::SIGSTOP).unwrap();
    let id = test.cluster.add().unwrap();
    test.node_mut(id).set_flags(&["--non-voter"]);
    test.start_node(id);
    let joiner = test.node(id);
    let waiting = [true, false].map(|whole| Anonymous::send(joiner, whole));
    test.node(1).signal(Signal::SIGCONT).unwrap();
    test.wait("the node to catch up", || status(joiner, "/readyz?sync", &[]) == Some(200));
    waiting.into_iter().for_each(Anonymous::assert_refused);
    assert_untouched(joiner);
}

#[test]
fn requests_that_wait_for_a_restore_are_refused() {
    let site = Site::new();
    let archive = format!("--archive {}", site.path());
    let mut old = TestCluster::start(1, &[&archive, "--local-auth"]);
    run(old.node(1), &["shell", CREATE_PRIVATE]);
    old.wait("the archive", || {
        let manifest = std::fs::read_to_string(format!("{}/quire.json", site.path()));
        manifest.is_ok_and(|text| text.contains("local-auth"))
    });
    old.stop(1);

    // The restore waits for the second founder.
    let mut test = TestCluster::prepare(2, &[]);
    let founders = format!("--bootstrap-expect 2 --join {},{}", test.node(1).raft, test.node(2).raft);
    (1..=2).for_each(|id| test.node_mut(id).set_flags(&[&archive, "--archive-takeover", &founders]));
    test.start_node(1);
    let waiting = [true, false].map(|whole| Anonymous::send(test.node(1), whole));
    test.start_node(2);
    test.wait("the restore", || status(test.node(1), "/readyz?sync", &[]) == Some(200));
    waiting.into_iter().for_each(Anonymous::assert_refused);
    assert_untouched(test.node(1));
}

#[test]
fn requests_that_wait_for_a_body_or_a_lock_are_refused() {
    // The app keeps its lock, however slow the machine is.
    let test = TestCluster::start(2, &["--lease-timeout-ms 600000"]);
    let (first, second) = (test.node(1), test.node(2));
    run(first, &["shell", CREATE_PRIVATE]);
    let app = test.open(1, "main");
    app.execute_batch("BEGIN IMMEDIATE").unwrap();
    let mut waiting = [first, second].map(|node| Anonymous::send(node, false));
    for (node, waiting) in [first, second].into_iter().zip(&mut waiting) {
        let mut stream = http::connect(&node.http, scaled_timeout()).unwrap();
        http::send(&mut stream, "POST", "/db/execute?timeout=10m", &[], br#"["DELETE FROM t"]"#).unwrap();
        waiting.0.push(("a write behind the lock".into(), stream, ""));
    }
    run(first, &["config", "set", "local-auth", "on"]);
    test.wait("the setting", || status(second, "/status", &[]) == Some(401));
    waiting.into_iter().for_each(Anonymous::assert_refused);
    app.execute_batch("ROLLBACK").unwrap();
    assert_untouched(second);
}

/// Commands send a request again after status 401, so it must have had no effect.
#[test]
fn a_write_during_a_key_rotation_either_succeeds_or_is_refused_without_effect() {
    let test = TestCluster::start(2, &["--local-auth"]);
    run(test.node(1), &["shell", "CREATE TABLE t(n)"]);
    let written = AtomicU64::new(0);
    let write_until_refused = |node: &LocalNode, token: &str| {
        loop {
            let insert = br#"["INSERT INTO t VALUES (1)"]"#;
            let response = request(&node.http, "POST", "/db/execute", &[token], insert).unwrap();
            if response.status == 401 {
                return;
            }
            assert!(response.is_done(), "{response:?}");
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    let token = bearer(test.node(1));
    std::thread::scope(|scope| {
        for node in [1, 1, 2, 2].map(|id| test.node(id)) {
            scope.spawn(|| write_until_refused(node, &token));
        }
        test.wait("some writes", || written.load(Ordering::Relaxed) > 10);
        run(test.node(1), &["rotate-key"]);
    });
    assert_eq!(run(test.node(1), &["shell", "SELECT count(*) FROM t"]), written.into_inner().to_string());
}

/// In a system container, the node's unit sees another boot id than the commands do, which must not lock root out.
#[test]
fn a_command_with_another_boot_id_needs_the_nodes_own_file() {
    let test = TestCluster::start(1, &["--local-auth"]);
    let (node, boot_id, copy) = (test.node(1), test.dir.path().join("boot_id"), test.dir.path().join("copy"));
    std::fs::write(&boot_id, "another\n").unwrap();
    if with_boot_id(&boot_id, || run(node, &["db", "list"])).is_err() {
        return quire_tests::hosts::skip("another boot id needs a mount namespace");
    }
    // Another machine has the same token in a file of its own.
    let file = node.dir.join("http-token");
    std::fs::copy(&file, &copy).unwrap();
    let elsewhere = with_boot_id(&boot_id, || {
        assert!(Command::new("mount").arg("--bind").args([&copy, &file]).status().unwrap().success());
        quire(&["db", "list", "--http-addr", &node.http])
    });
    assert!(String::from_utf8_lossy(&elsewhere.unwrap().stderr).contains("has local-auth"));
}

/// Passes requests on to a node, and records their heads. Returns its own address.
fn relay(node: String, heads: Arc<Mutex<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head = String::from_iter(lines.take_while(|line| !line.is_empty()).map(|line| line + "\r\n"));
            heads.lock().unwrap().push_str(&head.to_lowercase());
            let mut upstream = TcpStream::connect(&node).unwrap();
            write!(upstream, "{head}Connection: close\r\n\r\n").unwrap();
            let _ = std::io::copy(&mut upstream, &mut client);
        }
    });
    address
}

#[test]
fn only_a_node_gets_the_token_and_only_its_group_can_read_it() {
    const GROUP: u32 = 65_534;
    let is_root = nix::unistd::geteuid().is_root();
    let group = nix::unistd::Group::from_gid(GROUP.into()).unwrap().filter(|_| is_root);
    let flags = group.as_ref().map_or(String::new(), |group| format!(" --socket-group {}", group.name));
    let test = TestCluster::start(1, &[&format!("--local-auth{flags}")]);
    let node = test.node(1);

    let heads = Arc::new(Mutex::new(String::new()));
    let output = quire(&["status", "--http-addr", &relay(node.http.clone(), heads.clone())]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("has local-auth"), "{output:?}");
    let heads = heads.lock().unwrap().clone();
    assert!(heads.contains("x-quire-challenge") && !heads.contains("authorization"), "{heads}");
    assert_eq!(quire_json(&["status", "--http-addr", &node.http])["healthy"], true);

    if group.is_none() {
        return quire_tests::hosts::skip("commands of other users need root");
    }
    // Other users may be unable to enter the build directory.
    let program = test.dir.path().join("quire");
    assert!(Command::new("install").arg(&programs().quire).arg(&program).status().unwrap().success());
    assert!(Command::new("chmod").arg("711").arg(test.dir.path()).status().unwrap().success());
    for (gid, is_allowed) in [(GROUP, true), (61_001, false)] {
        let mut command = Command::new(&program);
        let output =
            command.args(["status", "--http-addr", &node.http]).uid(61_001).gid(gid).output().unwrap();
        assert_eq!(output.status.success(), is_allowed, "{output:?}");
    }
}
