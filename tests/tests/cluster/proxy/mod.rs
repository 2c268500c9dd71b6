//! `--listen` and `--forward` of real commands. The test itself is both the client and the app.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod differential;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{setsockopt, sockopt::ReceiveTimeout};
use nix::sys::time::TimeVal;
use quire_tests::cluster::{TestCluster, unique_loopback_address};
use quire_tests::released::previous;
use quire_tests::standby::Standby;
use quire_tests::{http, programs, scaled_timeout, wait};
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const STREAM: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
const EMPTY: &[u8] = b"HTTP/1.1 204 None\r\n\r\n";

/// Node 1 is active, and node 2 stands by. Node N listens on port 9000 + N, and forwards port 7000 + N.
struct Proxies {
    commands: Vec<Standby>,
    test: TestCluster,
    ip: IpAddr,
    app: TcpListener,
    /// The target of `--forward`.
    second_app: TcpListener,
}

impl Proxies {
    fn start(programs: [&Path; 2], flags: &[&str], forwards: bool) -> Proxies {
        let (test, ip) = (TestCluster::start(2, &[]), unique_loopback_address());
        let [app, second_app] = [8000, 6000].map(|port| TcpListener::bind((ip, port)).unwrap());
        let start = |node: u64| {
            fs::create_dir_all(test.node(node).dir.with_extension("app").join("data")).unwrap();
            let mut own = format!("--single=web --listen {ip}:900{node} --app-addr {ip}:8000");
            if forwards {
                own += &format!(" --forward {ip}:700{node}={ip}:6000");
            }
            let flags = Vec::from_iter(own.split(' ').chain(flags.iter().copied()));
            let app = ["perl", "-e", "system 'echo limit $(ulimit -Sn).'; sleep 3600"];
            let command = Standby::with_flags(programs[node as usize - 1], test.node(node), &flags, &app);
            let text = if node == 1 { "limit " } else { "standing by" };
            wait(text, || command.stderr_text().contains(text))
                .unwrap_or_else(|_| panic!("{}", command.stderr_text()));
            command
        };
        Proxies { commands: vec![start(1), start(2)], test, ip, app, second_app }
    }

    fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    fn send(&self, port: u16, headers: &str) -> TcpStream {
        let mut client = connect(&self.address(port));
        client.write_all(format!("GET / HTTP/1.1\r\n{headers}\r\n").as_bytes()).unwrap();
        client
    }

    /// Accepts a connection, and returns it with its first head. A probe of `--health` gets its response instead.
    fn next_request(&self) -> Option<(TcpStream, String)> {
        let mut app = accept(&self.app);
        let head = read_until(&app, "\r\n\r\n").unwrap();
        if head.starts_with("GET /up ") {
            let _ = app.write_all(EMPTY);
            return None;
        }
        Some((app, head))
    }

    /// Returns both ends of a connection after its first response, and the head that the app has got.
    fn exchange(&self, port: u16, headers: &str, response: &[u8]) -> (TcpStream, TcpStream, String) {
        let client = self.send(port, headers);
        let (mut app, head) = (0..60).find_map(|_| self.next_request()).expect("only probes arrive");
        app.write_all(response).unwrap();
        assert!(read_until(&client, "\r\n\r\n").unwrap().starts_with("HTTP/1.1 20"));
        (client, app, head)
    }
}

fn connect(address: &str) -> TcpStream {
    let stream = http::connect(address, scaled_timeout()).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

fn accept(listener: &TcpListener) -> TcpStream {
    setsockopt(listener, ReceiveTimeout, &TimeVal::new(scaled_timeout().as_secs() as _, 0)).unwrap();
    let (stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(scaled_timeout())).unwrap();
    stream.set_write_timeout(Some(scaled_timeout())).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

fn read_until(mut stream: &TcpStream, end: &str) -> io::Result<String> {
    let (mut text, mut byte) = (Vec::new(), [0]);
    while !text.ends_with(end.as_bytes()) {
        stream.read_exact(&mut byte)?;
        text.push(byte[0]);
    }
    Ok(String::from_utf8_lossy(&text).into())
}

#[test]
fn a_forwarded_port_passes_any_protocol_and_waits_for_files() {
    let site =
        Proxies::start([&programs().quire; 2], &["--files", "data", "--client-address", "headers"], true);
    for (port, stored) in [(7001, 1), (7002, 2)] {
        let (mut client, mut app) = (connect(&site.address(port)), accept(&site.second_app));
        fs::write(site.commands[0].dir.join(format!("data/{port}")), "x").unwrap();
        app.write_all(b"220 hello\n").unwrap();
        assert_eq!(read_until(&client, "\n").unwrap(), "220 hello\n");
        let size = http::post(
            &site.test.node(1).http,
            "/db/query?db=web.files",
            r#"["SELECT sum(size) FROM extents"]"#,
        );
        assert_eq!(size.json()["results"][0]["values"][0][0], stored);
        client.write_all(b"\0quire run 2\n").unwrap();
        assert_eq!(read_until(&app, "\n").unwrap(), "\0quire run 2\n");
    }
    for (bytes, hint) in
        [([0; 20], "If it uses another protocol"), ([0x16; 20], "For TLS or another protocol")]
    {
        let mut client = connect(&site.address(9001));
        client.write_all(&bytes).unwrap();
        wait(hint, || site.commands[0].stderr_text().contains(&format!("{hint}, use --forward"))).unwrap();
    }
}

#[test]
fn a_trusted_proxy_names_the_client_and_the_scheme() {
    let flags = ["--client-address", "headers", "--trusted-proxy", "::1", "--trusted-proxy", "127.0.0.0/8"];
    let site = Proxies::start([&programs().quire; 2], &flags, false);
    for port in [9001, 9002] {
        let (.., head) = site.exchange(
            port,
            "X-Forwarded-For: 10.1.1.1, 192.0.2.7\r\nX-Forwarded-Proto: https\r\n",
            EMPTY,
        );
        assert!(
            head.contains(
                "Proto: https\r\nForwarded: for=192.0.2.7;proto=https\r\nX-Forwarded-For: 192.0.2.7\r\n"
            ),
            "{head}"
        );
    }
}

/// Streams can use up the soft limit on descriptors. At the hard limit, further clients get 503 without waiting, and the
/// health check still connects.
#[test]
fn a_proxy_raises_only_its_own_descriptor_limit_and_refuses_clients_beyond_it() {
    let dir = tempfile::tempdir().unwrap();
    let limited = dir.path().join("quire");
    fs::write(&limited, format!("#!/bin/sh\nexec prlimit --nofile=100:400 {:?} \"$@\"", programs().quire))
        .unwrap();
    fs::set_permissions(&limited, fs::Permissions::from_mode(0o755)).unwrap();
    let site = Proxies::start([&limited, &programs().quire], &["--health", "/up"], false);
    assert!(site.commands[0].stderr_text().contains("limit 100."));
    let streams = Vec::from_iter((0..175).map(|_| site.exchange(9001, "", STREAM)));
    let refused = Vec::from_iter((0..60).map(|n| site.send(9001 + n % 2, "")));
    for client in &refused {
        assert!(read_until(client, "too many connections").unwrap().starts_with("HTTP/1.1 503 "));
    }
    assert!(fs::read_dir(format!("/proc/{}/fd", site.commands[0].pid())).unwrap().count() < 395);
    let has_fault =
        || http::get(&site.test.node(1).http, "/nodes?ver=2&details").body.contains("proxy-at-limit");
    wait("the fault", has_fault).unwrap();
    // Only one probe at a time is under way, so the second one has connected while the proxy was full.
    assert!(site.next_request().is_none() && site.next_request().is_none() && has_fault());
    drop(streams);
    wait("the repair", || !has_fault()).unwrap();
    site.exchange(9002, "", EMPTY);
}

#[test]
fn responses_are_in_the_metrics_of_the_clients_machine_and_in_the_history_of_all() {
    let mut site = Proxies::start([&programs().quire; 2], &["--health", "/up"], false);
    let wait_metric = |site: &Proxies, node, sample: &str| {
        let scrape = || http::get(&site.test.node(node).http, "/metrics").body;
        let line = format!("\nquire_proxy_{sample}\n");
        wait(sample, || scrape().contains(&line)).unwrap_or_else(|_| panic!("{sample}: {}", scrape()));
    };
    wait_metric(&site, 2, r#"responses_total{app="web",class="5xx"} 0"#);
    for port in [9001, 9002, 9002] {
        site.exchange(port, "", EMPTY);
    }
    let client = site.send(9002, "");
    let (mut app, _) = (0..60).find_map(|_| site.next_request()).unwrap();
    app.write_all(b"HTTP/1.1 500 Error\r\nContent-Length: 0\r\n\r\n").unwrap();
    read_until(&client, "\r\n\r\n").unwrap();
    wait_metric(&site, 2, r#"responses_total{app="web",class="5xx"} 1"#);
    wait_metric(&site, 2, r#"responses_total{app="web",class="2xx"} 2"#);
    wait_metric(&site, 2, r#"response_seconds_bucket{app="web",le="+Inf"} 3"#);
    wait_metric(&site, 1, r#"response_seconds_count{app="web"} 1"#);

    let mut sent = 3;
    site.test.wait("the other machine's responses in the history", || {
        site.exchange(9002, "", EMPTY);
        sent += 1;
        let history = http::get(&site.test.node(1).http, "/metrics/history?range=1m").json();
        [&history["responses_per_second"]["2xx"], &history["response_p99_ms"]]
            .iter()
            .all(|series| series.as_array().into_iter().flatten().any(|value| value.as_f64() > Some(0.0)))
    });
    // The last report has the rest, and the counters outlast the runner.
    kill(site.commands[1].pid(), Signal::SIGTERM).unwrap();
    site.commands[1].child.wait().unwrap();
    wait_metric(&site, 2, &format!(r#"response_seconds_count{{app="web"}} {sent}"#));
}

#[test]
fn proxies_of_two_versions_forward_to_each_other() {
    let Some(old) = previous() else { return };
    for versions in [[&*old.quire, &programs().quire], [&programs().quire, &old.quire]] {
        let mut site = Proxies::start(versions, &["--client-address", "headers"], false);
        let (client, mut app, head) = site.exchange(9002, "X-Forwarded-For: 192.0.2.7\r\n", STREAM);
        assert!(
            head.contains(&format!("X-Forwarded-For: {}\r\n", client.local_addr().unwrap().ip())),
            "{head}"
        );
        app.write_all(b"data: 1\n\n").unwrap();
        read_until(&client, "data: 1\n\n").unwrap();
        kill(site.commands[0].pid(), Signal::SIGTERM).unwrap();
        site.commands[0].child.wait().unwrap();
        site.exchange(9002, "", EMPTY);
    }
}
