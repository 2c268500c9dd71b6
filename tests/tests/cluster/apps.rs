//! The cluster knows its apps: their records, health checks, hooks and moves.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod deploys;
mod jobs;
mod logs;
mod paths;
mod processes;
mod starts;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{TestCluster, unique_loopback_address};
use quire_tests::crash::have_app;
use quire_tests::deadline::WaitInTime as _;
use quire_tests::hosts::stock;
use quire_tests::http::{self, get};
use quire_tests::standby::Standby;
use quire_tests::toolchains::ProgramGroup;
use quire_tests::{StopOnDrop, is_long, programs, retry, scaled_timeout};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

const IDLE: &[&str] = &["sleep", "600"];
/// A proxy that drains closes connections that have been idle for this long.
const DRAIN_IDLE_TIME: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(10);

/// Nodes, each with a `quire run`. `start`, `end` and `interrupt` return in a settled state. `launch` and `end_unsettled`
/// are for faults, and for the moments in between.
struct Site {
    commands: BTreeMap<u64, Standby>,
    test: TestCluster,
    ip: IpAddr,
}

impl Site {
    fn new(nodes: u64) -> Site {
        Site {
            commands: BTreeMap::new(),
            test: TestCluster::start(nodes, &[]),
            ip: unique_loopback_address(),
        }
    }

    /// A path in the app's directory on a node.
    fn file(&self, node: u64, name: &str) -> PathBuf {
        let dir = self.test.node(node).dir.with_extension("app");
        fs::create_dir_all(&dir).unwrap();
        dir.join(name)
    }

    fn listen(&self, node: u64) -> String {
        format!("{}:{}", self.ip, 9000 + node)
    }

    fn spawn(&self, node: u64, flags: &[&str], app: &[&str]) -> Standby {
        Standby::with_flags(&programs().quire, self.test.node(node), flags, app)
    }

    /// Starts a node's command, and returns at once.
    fn launch(&mut self, node: u64, flags: &[&str], app: &[&str]) {
        self.commands.insert(node, self.spawn(node, flags, app));
    }

    /// Starts a node's command. Returns once it runs the app or is a ready standby, and the status is healthy.
    fn start(&mut self, node: u64, flags: &[&str], app: &[&str]) {
        self.launch(node, flags, app);
        self.wait_settled(node);
    }

    fn wait_settled(&self, node: u64) {
        let id = json!(node.to_string());
        let settled = retry(|| {
            let status = self.status_json();
            let (verdict, app) = (&status["verdict"], &status["apps"][0]);
            let is_running = app["node"] == id && app["state"] == "running";
            let is_ready = app["ready"].as_array().is_some_and(|ready| ready.contains(&id));
            ensure!(verdict["level"] == "ok" && (is_running || is_ready), "{verdict}\n{app}");
            Ok(())
        });
        settled.unwrap_or_else(|error| panic!("node {node} hasn't settled: {error}\n{}", self.printed()));
    }

    /// Waits until the app's start has passed on a node. Without a health check, that is seconds after it is running.
    fn wait_passed(&self, node: u64, app: &str) {
        self.wait("the start to pass", || {
            self.test.node(node).dir.join(format!("db/.{app}.passed")).exists()
        });
    }

    /// Null if the first node doesn't respond.
    fn status_json(&self) -> Value {
        let output = quire(&["status", "--json", "--http-addr", &self.test.node(1).http]);
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    fn start_web(&mut self, node: u64, flags: &[&str]) {
        self.launch_web(node, flags);
        self.wait_settled(node);
    }

    /// Launches `tests/apps/python/web.py` as the app `web`.
    fn launch_web(&mut self, node: u64, flags: &[&str]) {
        let (listen, address) = (self.listen(node), format!("{}:{}", self.ip, 8000 + node));
        let own =
            ["--single", "--app", "web", "--db", "app.db", "--health", "/", "--client-address", "headers"];
        let flags = [&own, &["--listen", &listen, "--app-addr", &address][..], flags].concat();
        let script = ProgramGroup("apps").source("python/web.py");
        self.launch(
            node,
            &flags,
            &["/usr/bin/python3", script.to_str().unwrap(), &node.to_string(), &address],
        );
    }

    /// Ends a node's command. If it ran the app beside a ready standby, returns once another node has the claim.
    fn end(&mut self, node: u64, signal: Signal) {
        self.hand_over(node, |site| site.end_unsettled(node, signal));
    }

    /// Returns with the command's exit, when a quick restart could still get the claim back.
    fn end_unsettled(&mut self, node: u64, signal: Signal) {
        let mut command = self.commands.remove(&node).unwrap();
        kill(command.pid(), signal).unwrap();
        command.child.wait_in_time().unwrap();
    }

    /// Ends a command as Ctrl-C does. A SIGINT from this process, its parent, would be a service manager's.
    fn interrupt(&mut self, node: u64) {
        self.hand_over(node, |site| {
            let mut command = site.commands.remove(&node).unwrap();
            let script = format!("kill -INT {}", command.pid());
            assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
            command.child.wait_in_time().unwrap();
        });
    }

    fn hand_over(&mut self, node: u64, end: impl FnOnce(&mut Site)) {
        let (id, before) = (node.to_string(), self.status_json());
        let app = &before["apps"][0];
        let has_standby = app["ready"].as_array().is_some_and(|ready| ready.iter().any(|it| *it != id));
        end(self);
        if app["node"] == id && has_standby {
            self.wait("the takeover", || {
                self.status_json()["apps"][0]["node"].as_str().is_some_and(|it| it != id)
            });
        }
    }

    fn printed(&self) -> String {
        self.commands.values().map(Standby::stderr_text).collect::<Vec<_>>().join("\n")
    }

    fn wait(&self, what: &str, condition: impl FnMut() -> bool) {
        quire_tests::wait(what, condition).unwrap_or_else(|error| panic!("{error}\n{}", self.printed()));
    }

    /// Waits for a status of this level, whose summary has this text, and whose first app has these values.
    #[track_caller]
    fn expect(&self, level: &str, text: &str, app: Value) -> Value {
        let status = retry(|| {
            let output = quire(&["status", "--json", "--http-addr", &self.test.node(1).http]);
            let status: Value = serde_json::from_slice(&output.stdout)?;
            let (verdict, found) = (&status["verdict"], &status["apps"][0]);
            let has_values = app.as_object().unwrap().iter().all(|(key, value)| found[key] == *value);
            let has_text = verdict["summary"].as_str().context("no summary")?.contains(text);
            ensure!(
                verdict["level"] == level && has_text && has_values,
                "{verdict}\n{found}\n{}",
                self.printed()
            );
            assert_eq!(output.status.success(), level != "degraded");
            Ok(found.clone())
        });
        status.unwrap()
    }

    /// Waits for a healthy status that has, or lacks, this text below its first line.
    fn expect_hint(&self, text: &str, is_present: bool) {
        let status = retry(|| {
            let output = quire(&["status", "--http-addr", &self.test.node(1).http]);
            let all = String::from_utf8(output.stdout)?;
            let (first, rest) = all.split_once('\n').context("no status")?;
            ensure!(
                first.contains(" healthy;") && rest.contains(text) == is_present,
                "{all}\n{}",
                self.printed()
            );
            Ok(output.status)
        });
        assert!(status.unwrap().success());
    }

    fn wait_metric(&self, sample: &str) {
        let metrics = || get(&self.test.node(self.test.leader()).http, "/metrics").body;
        self.wait(sample, || metrics().lines().any(|line| line == sample));
    }

    fn app_command<'a>(&'a self, words: &[&'a str]) -> Vec<&'a str> {
        [&["app"], words, &["--http-addr", &self.test.node(1).http]].concat()
    }

    /// The node and the process that respond through the first node's proxy.
    fn responder(&self) -> String {
        get(&self.listen(1), "/").body
    }

    /// Three nodes with `web`, which runs on the first.
    fn with_web() -> Site {
        let mut site = Site::new(3);
        site.start_web(1, &[]);
        site.launch_web(2, &[]);
        site.start_web(3, &[]);
        site.wait_settled(2);
        site
    }
}

#[test]
fn an_app_that_does_not_listen_or_has_lost_its_link_is_a_fault_until_that_is_repaired() {
    let mut site = Site::new(1);
    let (listen, address) = (site.listen(1), format!("{}:8001", site.ip));
    site.launch(1, &["--single=web", "--db", "app.db", "--listen", &listen, "--app-addr", &address], IDLE);
    let app = site.expect("warning", "nothing listens at --app-addr", json!({ "state": "running" }));
    let listener = std::net::TcpListener::bind(&address).unwrap();
    site.expect("ok", "healthy", json!({ "since": app["since"], "exits": [] }));
    listener.set_nonblocking(true).unwrap();
    // One check may have been under way when the socket appeared.
    assert!(listener.incoming().map_while(Result::ok).count() <= 1);
    drop(listener);
    site.expect("degraded", "nothing listens at --app-addr", json!({}));
    let _listener = std::net::TcpListener::bind(&address).unwrap();

    let (link, aside) = (site.file(1, "app.db"), site.file(1, "link"));
    fs::rename(&link, &aside).unwrap();
    site.expect("degraded", "app.db was removed", json!({}));
    site.wait_metric("quire_findings{kind=\"app\",level=\"degraded\"} 1");
    fs::rename(&aside, &link).unwrap();
    site.expect("ok", "healthy", json!({}));
}

#[test]
fn an_app_whose_writes_are_refused_is_a_fault_until_it_writes() {
    const APP: &str = "
import os, sqlite3, time
while True:
    db = sqlite3.connect('app.db', timeout=0, isolation_level=None)
    try:
        db.execute('SELECT * FROM sqlite_schema')
        if not os.path.exists('repaired'): db.execute('PRAGMA locking_mode = EXCLUSIVE')
        db.execute('INSERT INTO t VALUES (1)')
    except sqlite3.Error:
        time.sleep(0.1)
        try: db.execute('INSERT INTO t VALUES (1)')
        except sqlite3.Error: pass
    db.close()
    time.sleep(0.1)
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    stock(&site.file(1, "app.db"), "CREATE TABLE t(n)").unwrap();
    site.launch(1, &["--app", "shop", "--supervise", "--db", "app.db"], &["/usr/bin/python3", "-c", APP]);
    let app = site.expect("degraded", "writes of app shop may fail", json!({}));
    assert!(app["faults"][0]["problem"].as_str().unwrap().contains("must stay in WAL mode"), "{app}");
    fs::write(site.file(1, "repaired"), "").unwrap();
    site.expect("ok", "writes work", json!({ "since": app["since"] }));
}

#[test]
fn a_process_without_the_extension_is_a_fault_until_it_ends() {
    // With -I, Python loads no hook.
    const APP: &str = "
import subprocess, sys, time
subprocess.run([sys.executable, '-I', '-c', '''
import os, sqlite3, time
db = sqlite3.connect('app.db')
db.execute('SELECT * FROM t')
while not os.path.exists('end'): time.sleep(0.1)'''])
time.sleep(600)
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    stock(&site.file(1, "app.db"), "CREATE TABLE t(n)").unwrap();
    site.launch(1, &["--app", "shop", "--db", "app.db"], &["/usr/bin/python3", "-c", APP]);
    let app = site.expect("degraded", "writes of app shop may fail", json!({}));
    fs::write(site.file(1, "end"), "").unwrap();
    site.expect("ok", "writes work", json!({ "since": app["since"] }));
}

/// A later write disproves the refusal, even if the refusal is recorded after that write.
#[test]
fn an_app_that_ignores_a_refused_journal_mode_has_no_fault() {
    const APP: &str = "
import sqlite3, time
db = sqlite3.connect('app.db', timeout=0, isolation_level=None)
db.execute('SELECT * FROM t')
try: db.execute('PRAGMA journal_mode = DELETE')
except sqlite3.Error: pass
db.execute('PRAGMA busy_timeout = 60000')
db.execute('INSERT INTO t VALUES (1)')
time.sleep(3600)
";
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    stock(&site.file(1, "app.db"), "CREATE TABLE t(n)").unwrap();
    site.launch(1, &["--app", "shop", "--supervise", "--db", "app.db"], &["/usr/bin/python3", "-c", APP]);
    site.wait("the refusal", || site.commands[&1].stderr_text().contains("must stay in WAL mode"));
    // This fault is in a later report than the refusal.
    let (link, aside) = (site.file(1, "app.db"), site.file(1, "link"));
    fs::rename(&link, &aside).unwrap();
    site.expect("degraded", "app.db was removed", json!({}));
    fs::rename(&aside, &link).unwrap();
    site.expect_hint("WAL mode", false);
}

#[test]
fn a_standby_that_cannot_forward_is_a_fault_until_it_can() {
    let mut site = Site::new(2);
    let start = |site: &mut Site, node| {
        let (listen, address) = (site.listen(node), format!("{}:8000", site.ip));
        site.start(node, &["--single=web", "--listen", &listen, "--app-addr", &address], IDLE);
    };
    let _app = std::net::TcpListener::bind((site.ip, 8000)).unwrap();
    start(&mut site, 1);
    start(&mut site, 2);
    // Without descriptors the active proxy accepts nothing, and its queue fills up.
    let pid = site.commands[&1].pid().to_string();
    let set_limit = |limit: &str| {
        assert!(
            Command::new("prlimit")
                .args(["--pid", &pid, &format!("--nofile={limit}:")])
                .status()
                .unwrap()
                .success()
        );
    };
    let has_fault = |node: &str, cause: &str| {
        let list = get(&site.test.node(1).http, "/nodes?ver=2&details").json();
        let findings = list["verdict"]["findings"].as_array().unwrap();
        findings.iter().any(|it| it["node"] == node && it["cause"] == cause && it["level"] == "degraded")
    };
    set_limit("0");
    let active = site.listen(1).parse().unwrap();
    while TcpStream::connect_timeout(&active, Duration::from_secs(1)).is_ok() {}
    let mut client = http::connect(&site.listen(2), scaled_timeout()).unwrap();
    http::send(&mut client, "GET", "/", &[], b"").unwrap();
    site.wait("the active proxy's fault", || has_fault("1", "proxy-at-limit"));
    site.wait("the standby's fault", || has_fault("2", "proxy-unreachable"));
    set_limit("1024");
    site.wait("the repair", || !has_fault("1", "proxy-at-limit") && !has_fault("2", "proxy-unreachable"));
}

/// The record of a service outlasts its last `quire run`.
#[test]
fn a_service_is_missed_until_it_retires_or_is_removed() {
    let mut site = Site::new(3);
    let flags = ["--app", "shop"];
    for node in [1, 2] {
        site.launch(node, &flags, IDLE);
    }
    site.wait_metric("quire_app_running{app=\"shop\"} 2");
    site.end(2, Signal::SIGTERM);
    site.expect("warning", "app shop is stopped on node 2", json!({ "state": "running" }));
    site.wait_metric("quire_app_stopped{app=\"shop\"} 1");
    site.end(1, Signal::SIGTERM);
    site.expect("degraded", "quire app remove shop", json!({ "state": "down", "stopped": ["1", "2"] }));
    site.wait_metric("quire_app_running{app=\"shop\"} 0");

    // A bad deployment on one machine, under a service manager. Its node remembers.
    site.launch(1, &flags, IDLE);
    for _ in 0..3 {
        assert_eq!(
            site.spawn(2, &flags, &["sh", "-c", "exit 7"]).child.wait_in_time().unwrap().code(),
            Some(7)
        );
    }
    site.test.stop(2);
    site.test.start_node(2);
    let failed = "on node 2: its `quire run` has failed (exit status: 7)";
    site.expect("degraded", failed, json!({ "node": "1", "recent_failures": 3 }));
    site.wait_metric("quire_app_degraded{app=\"shop\"} 1");
    assert_eq!(quire_json(&site.app_command(&["remove", "shop"]))["running"], json!(["1"]));
    site.expect("ok", "", json!({ "state": "running", "service": true }));

    site.end(1, Signal::SIGKILL);
    site.expect("degraded", "vanished", json!({ "state": "down" }));
    site.start(1, &flags, IDLE);
    // The app is still expected after its manager's SIGINT.
    site.end(1, Signal::SIGINT);
    site.expect("degraded", "", json!({ "state": "down", "stopped": ["1"] }));
    site.start(1, &flags, IDLE);
    site.interrupt(1);
    site.expect("ok", "", json!({ "name": null }));
    assert!(quire_fails(&site.app_command(&["remove", "shop"])).contains("no app is recorded as shop"));
}

/// A start script can wait for `quire status` to succeed before it starts the app again.
#[test]
fn a_stopped_app_only_warns_if_it_is_recorded_for_its_restarts() {
    let mut site = Site::new(1);
    site.launch(1, &["--restart"], IDLE);
    site.expect("ok", "", json!({ "state": "running", "service": true }));
    site.end(1, Signal::SIGTERM);
    site.expect("warning", "app sleep is down", json!({ "stopped": ["1"] }));
    // After a power cut, the node has no last report.
    site.test.stop(1);
    fs::remove_file(site.test.node(1).dir.join("apps")).unwrap();
    site.test.start_node(1);
    site.expect("warning", "app sleep is down", json!({ "stopped": ["1"] }));

    site.start(1, &["--restart"], IDLE);
    site.end(1, Signal::SIGKILL);
    site.expect("degraded", "vanished", json!({ "state": "down" }));
}

/// A daemon's first process exits with 0, but its record stays.
#[test]
fn a_daemon_is_missed() {
    let mut site = Site::new(1);
    site.launch(
        1,
        &["--db", "shop.db", "--restart"],
        &["sh", "-c", "until test -e crash; do sleep 0.1; done &"],
    );
    site.wait("the daemon", || site.printed().contains("in the background"));
    fs::write(site.file(1, "crash"), "").unwrap();
    site.expect("degraded", "app shop is down", json!({ "stopped": ["1"] }));
}

#[test]
fn a_one_off_command_only_warns_and_only_if_it_keeps_failing() {
    let site = Site::new(1);
    let run = || site.spawn(1, &[], &["test", "-e", "fixed"]).child.wait_in_time().unwrap().success();
    assert!(!run() && !run());
    site.expect("ok", "", json!({ "name": null }));
    assert!(!run());
    site.expect("warning", "app test has failed repeatedly", json!({ "state": "failing" }));
    fs::write(site.file(1, "fixed"), "").unwrap();
    assert!(run());
    site.expect("ok", "", json!({ "name": null }));
}

/// An added `--db` can change the default name, and an app with two names runs twice.
#[test]
fn a_name_neither_changes_by_accident_nor_is_shared() {
    let mut site = Site::new(2);
    let refusal = |site: &Site, node, flags: &[&str], app: &[&str]| {
        let mut command = site.spawn(node, flags, app);
        site.wait("the refusal", || command.child.try_wait().unwrap().is_some());
        assert_eq!(command.child.wait_in_time().unwrap().code(), Some(1));
        command.stderr_text().lines().last().unwrap().to_owned()
    };
    site.launch(1, &["--single", "--db", "shop.db"], IDLE);
    site.expect("ok", "", json!({ "name": "shop", "state": "running" }));
    let changed = ["--single", "--db", "sessions.db", "--db", "shop.db"];
    assert!(refusal(&site, 2, &changed, IDLE).contains("same app, name it with --single=shop"));
    assert!(!site.file(2, "sessions.db").is_symlink(), "nothing is imported");
    // An added `--app` must not rename the app either.
    let named = ["--single", "--app", "store", "--db", "shop.db"];
    assert!(refusal(&site, 2, &named, IDLE).contains("same app, name it with --single=shop"));
    site.launch(2, &[&["--single=shop"], &changed[1..]].concat(), IDLE);
    site.expect("warning", "database sessions", json!({ "name": "shop", "node": "1", "standby": ["2"] }));

    // Another program may share these databases.
    let worker = site.spawn(2, &changed, &["sh", "-c", "touch working; exec sleep 600"]);
    site.wait("the worker", || worker.dir.join("working").exists());

    let mut first =
        site.spawn(1, &["--single", "--files", "a/data"], &["sh", "-c", "touch up; exec sleep 600"]);
    site.wait("the first script", || first.dir.join("up").exists());
    assert!(refusal(&site, 1, &["--single"], &["sh", "-c", "true"]).contains("also named sh"));
    kill(first.pid(), Signal::SIGTERM).unwrap();
    first.child.wait_in_time().unwrap();
    let other_files = ["--single", "--files", "b/data"];
    assert!(refusal(&site, 1, &other_files, &["sh", "-c", "true"]).contains("already replicates"));

    // A new program on the same files must not rename the app either.
    assert!(refusal(&site, 1, &["--single", "--files", "a/data"], &["true"]).contains("the app sh,"));
    let _confirmed = site.spawn(1, &["--single=store", "--app", "store", "--files", "a/data"], IDLE);
    let twin = site.spawn(1, &["--single=twin", "--db", "shop.db"], IDLE);
    for note in ["store runs here now", "twin runs here now"] {
        site.wait(note, || twin.stderr_text().contains(note));
    }
}

/// The second app is accepted even in a new directory, which has no links yet.
#[test]
fn two_apps_keep_sharing_a_database() {
    let mut site = Site::new(1);
    for name in ["shop", "jobs"] {
        quire_tests::cluster::create(&site.test.cluster, name, &json!(["CREATE TABLE t(x)"])).unwrap();
    }
    site.launch(1, &["--single", "--db", "shop.db"], IDLE);
    site.expect("ok", "", json!({ "name": "shop", "state": "running" }));
    let _worker = site.spawn(1, &["--single", "--db", "jobs.db", "--db", "shop.db"], &["sleep", "601"]);
    site.expect("ok", "", json!({ "name": "jobs", "state": "running" }));
}

/// A new app with its own name isn't refused as a renamed one.
#[test]
fn new_apps_can_share_a_database() {
    let mut site = Site::new(1);
    let start = |site: &Site, name: &str, flags: &[&str]| {
        let script = format!("touch {name}.up; exec sleep 600");
        let mut command = site.spawn(1, &[flags, &["--db", "shared.db"]].concat(), &["sh", "-c", &script]);
        site.wait(name, || {
            assert_eq!(command.child.try_wait().unwrap(), None, "{}", command.stderr_text());
            site.file(1, &format!("{name}.up")).exists()
        });
        site.wait_metric(&format!("quire_app_running{{app=\"{name}\"}} 1"));
        command
    };
    let _shop = start(&site, "shop", &["--single=shop", "--files", "shop/uploads"]);
    let _admin = start(&site, "admin", &["--single=admin", "--files", "admin/uploads"]);
    site.commands.insert(1, start(&site, "queue", &["--single", "--db", "queue.db"]));
    site.end(1, Signal::SIGTERM);
    start(&site, "mail", &["--single", "--db", "mail.db"]);
}

/// Under the new name, the app would start without its uploads.
#[test]
fn a_release_in_a_new_directory_cannot_rename_its_app() {
    let mut site = Site::new(1);
    site.start(1, &["--single=shop", "--db", "app.db", "--files", "1/uploads"], &["/bin/sleep", "600"]);
    let start = |flag| site.spawn(1, &[flag, "--db", "app.db", "--files", "2/uploads"], IDLE);
    let mut new = start("--single");
    site.wait("the refusal", || {
        assert_eq!(new.stderr_text().matches("runs here now").count(), 1, "{}", new.stderr_text());
        new.child.try_wait().unwrap().is_some()
    });
    assert!(new.stderr_text().contains("--single=shop"), "{}", new.stderr_text());
    // Two given names are two apps.
    let other = start("--single=store");
    site.wait("the other app", || other.stderr_text().contains("store runs here now"));
}

/// Its program has the same name at another path, which doesn't make it a second app.
#[test]
fn a_new_release_can_stand_by_beside_the_old_one() {
    let mut site = Site::new(1);
    site.start(1, &["--single"], IDLE);
    let mut new = site.spawn(1, &["--single"], &["/bin/sleep", "600"]);
    site.wait("the new release", || {
        assert_eq!(new.child.try_wait().unwrap(), None, "{}", new.stderr_text());
        new.stderr_text().contains("standing by")
    });
    site.end(1, Signal::SIGTERM);
    site.expect("ok", "", json!({ "state": "running" }));
}

/// A killed command can't run `--on-standby`, so the next command on its machine does, and removes the floating address.
#[test]
fn hooks_are_paired_and_their_failures_are_reported() {
    let mut site = Site::new(3);
    let flags =
        ["--single=ip", "--on-active", "test ! -e broken && touch address", "--on-standby", "rm -f address"];
    site.start(1, &flags, IDLE);
    site.start(2, &flags, IDLE);
    site.end(1, Signal::SIGKILL);
    site.wait("the takeover", || site.file(2, "address").exists());
    assert!(site.file(1, "address").exists());
    site.launch(1, &flags, IDLE);
    site.expect("ok", "", json!({ "node": "2", "ready": ["1"] }));
    assert!(!site.file(1, "address").exists());

    // A second command on the active machine leaves the address alone.
    let before = site.commands[&2].stderr_text().matches("standing by").count();
    let mut second = site.spawn(2, &flags, IDLE);
    site.wait("the second command", || second.stderr_text().matches("standing by").count() > before);
    kill(second.pid(), Signal::SIGINT).unwrap();
    second.child.wait_in_time().unwrap();
    assert!(site.file(2, "address").exists());

    // No other node does better.
    fs::write(site.file(1, "broken"), "").unwrap();
    site.interrupt(2);
    site.expect(
        "degraded",
        "--on-active has failed (exit status: 1)",
        json!({ "state": "running", "node": "1" }),
    );
    assert_eq!(site.commands[&1].stderr_text().matches("unless another node takes it over").count(), 1);
}

/// After a reboot, `--on-standby` can fail because there is no address left to remove.
#[test]
fn a_late_hook_that_fails_is_not_a_lasting_fault() {
    let mut site = Site::new(2);
    let flags = ["--single=ip", "--on-standby", "false"];
    site.start(1, &["--single=ip"], IDLE);
    let marker = site.test.node(2).dir.join("db/.ip.active");
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for (boot, level) in [(Some("earlier"), "ok"), (Some(boot.trim()), "degraded"), (None, "ok")] {
        boot.iter().for_each(|boot| std::os::unix::fs::symlink(boot, &marker).unwrap());
        site.launch(2, &flags, IDLE);
        site.expect(level, "", json!({ "ready": ["2"] }));
        assert!(!marker.is_symlink());
        site.end(2, Signal::SIGTERM);
        site.expect("degraded", "is stopped on node 2, and has no standby left", json!({}));
    }
}

#[test]
fn a_frozen_command_loses_its_app() {
    let mut site = Site::new(3);
    site.start(1, &["--single"], IDLE);
    site.start(2, &["--single"], IDLE);
    kill(site.commands[&1].pid(), Signal::SIGSTOP).unwrap();
    site.expect(
        "degraded",
        "on node 1: its `quire run` doesn't respond",
        json!({ "node": "2", "ready": [] }),
    );
    site.wait_metric("quire_app_ready_standbys{app=\"sleep\"} 0");
    kill(site.commands[&1].pid(), Signal::SIGCONT).unwrap();
    site.expect("ok", "", json!({ "node": "2", "ready": ["1"] }));
    assert_eq!(site.commands[&1].app(), []);
}

#[test]
fn a_frozen_app_is_restarted_but_one_that_is_starting_is_not() {
    if !have_app() {
        return;
    }
    let (mut frozen, mut starting) = (Site::new(1), Site::new(1));
    fs::write(starting.file(1, "slow"), "").unwrap();
    let (address, script) = (format!("{}:7000", frozen.ip), ProgramGroup("apps").source("python/web.py"));
    let flags = ["--restart", "--db", "app.db", "--health", "/", "--app-addr", &address];
    starting.launch(1, &flags, &["/usr/bin/python3", script.to_str().unwrap(), "1", &address]);
    let since = starting.expect("warning", "health check", json!({ "state": "starting" }))["since"].clone();
    assert!(get(&starting.test.node(1).http, "/readyz?app").body.contains("[-]app app is starting"));

    frozen.start_web(1, &["--restart", "--stop-timeout", "1"]);
    let before = frozen.responder();
    kill(frozen.commands[&1].app()[0], Signal::SIGSTOP).unwrap();
    frozen.expect("degraded", "fails its health check: no response", json!({ "state": "unhealthy" }));
    frozen.wait_metric("quire_app_running{app=\"web\"} 0");
    let app = frozen.expect("ok", "", json!({ "state": "running", "recent_failures": 1 }));
    assert!(app["exits"][0]["reason"].as_str().unwrap().contains("health check"), "{app}");
    assert_ne!(frozen.responder(), before);

    // This app has failed its probes for longer.
    fs::remove_file(starting.file(1, "slow")).unwrap();
    starting.expect("ok", "", json!({ "state": "running", "since": since, "exits": [] }));
}

/// The proxy forwards no response while files can't be stored, as on a full disk. Here, a write lock blocks the storing.
#[test]
fn an_app_whose_files_can_not_be_stored_fails_its_health_check() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(1);
    site.start_web(1, &["--files", "data", "--restart"]);
    let lock = "import sqlite3, sys, time\n\
                db = sqlite3.connect(sys.argv[1], 600); db.execute('BEGIN IMMEDIATE'); open('locked', 'w')\n\
                while True: db.execute('UPDATE roots SET claim = claim'); time.sleep(0.1)";
    let files = site.test.node(1).database("web.files");
    let _holder = site.spawn(1, &[], &["/usr/bin/python3", "-c", lock, files.to_str().unwrap()]);
    site.wait("the lock", || site.file(1, "locked").exists());
    fs::write(site.file(1, "data/upload"), "x").unwrap();
    site.wait("the report", || site.printed().contains("health check: --listen forwards no response"));
}

#[test]
fn a_failed_move_returns_the_app() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    fs::write(site.file(2, "broken"), "").unwrap();
    fs::write(site.file(3, "slow"), "").unwrap();
    // A start on node 3 counts as failed only if it has begun before the timeout, which takes seconds on a busy machine.
    for (flags, why) in [(["2", "300"], "exit status: 3"), (["3", "15"], "wasn't healthy within 15s")] {
        let error = quire_fails(&site.app_command(&["move", "web", "--to", flags[0], "--timeout", flags[1]]));
        assert!(error.contains("sent back to node 1") && error.contains(why), "{error}");
        assert!(error.contains("journalctl -u quire-web"), "{error}");
        assert!(site.responder().starts_with("1 "));
    }
    // Standbys on which the app has failed to start don't count as ready.
    site.expect(
        "degraded",
        "has failed to start on node 2, 3, and has no standby left; writes work; the app can't fail over",
        json!({ "ready": [] }),
    );
    // The node that has failed takes the app only on request.
    site.interrupt(3);
    fs::remove_file(site.file(2, "broken")).unwrap();
    assert_eq!(
        quire_json(&site.app_command(&["move", "web"])),
        json!({ "app": "web", "from": "1", "to": "2" })
    );
    assert!(site.responder().starts_with("2 "));
    site.expect("ok", "", json!({ "node": "2", "ready": ["1"] }));

    let before = site.responder();
    assert!(
        quire_fails(&site.app_command(&["move", "web", "--to", "3"])).contains("no `quire run` stands by")
    );
    assert!(quire_fails(&site.app_command(&["move", "other"])).contains("no app with --single"));
    assert_eq!(site.responder(), before);
}

#[test]
fn a_standby_that_lacks_a_database_is_passed_over_while_another_is_ready() {
    let mut site = Site::new(3);
    let start = |site: &mut Site, node, databases: &[&str]| {
        let flags = [&["--single=web", "--db", "app.db"], databases].concat();
        site.launch(node, &flags, &["sh", "-c", "touch started; exec sleep 3600"]);
    };
    start(&mut site, 1, &["--db", "jobs.db"]);
    site.expect("ok", "", json!({ "state": "running", "node": "1" }));
    start(&mut site, 2, &[]);
    start(&mut site, 3, &["--db", "jobs.db"]);
    let lacks = "no --db or --dir for the database jobs";
    for (from, to) in [(1, 3), (3, 1), (1, 3), (3, 1)] {
        site.expect("degraded", lacks, json!({ "node": from.to_string(), "ready": [to.to_string()] }));
        site.end(from, Signal::SIGTERM);
        site.expect("degraded", lacks, json!({ "node": to.to_string() }));
        start(&mut site, from, &["--db", "jobs.db"]);
    }
    assert!(!site.file(2, "started").exists());
    [3, 1].into_iter().for_each(|node| site.end(node, Signal::SIGTERM));
    site.wait("the last standby", || site.file(2, "started").exists());
}

/// An app that is starting is never stopped, so such a standby must not compete with a ready one for the claim.
#[test]
fn a_standby_that_has_failed_its_rehearsal_is_passed_over() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    quire_json(&site.app_command(&["move", "web", "--to", "3"]));
    fs::write(site.file(2, "slow"), "").unwrap();
    quire_fails(&site.app_command(&["move", "web", "--to", "2", "--timeout", "4"]));
    site.test.make_leader(3);
    site.expect("warning", "has failed to start on node 2", json!({ "node": "3", "ready": ["1"] }));
    let command = site.commands[&3].pid();
    kill(command, Signal::SIGSTOP).unwrap();
    site.test.kill(3);
    site.end_unsettled(3, Signal::SIGKILL);
    site.expect("degraded", "", json!({ "state": "running", "node": "1" }));
}

#[test]
fn a_move_ends_without_its_caller_and_its_leader() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    site.test.make_leader(3);
    fs::write(site.file(2, "slow"), "").unwrap();
    let mut caller = http::connect(&site.test.node(3).http, scaled_timeout()).unwrap();
    http::send(&mut caller, "POST", "/apps/move?app=web&to=2", &[], b"").unwrap();
    site.expect("warning", "is moving to node 2", json!({ "state": "moving", "node": "2" }));
    site.test.stop(3);
    site.test.start_node(3);
    fs::remove_file(site.file(2, "slow")).unwrap();
    site.expect("ok", "", json!({ "state": "running", "node": "2", "moving_to": null }));
}

/// Sends requests over one connection until the proxy asks to close it. Like a load balancer, it retries only if the
/// connection is refused, or was closed while it was idle: a busy machine may stall this thread.
fn send_requests(address: &str, count: &AtomicU64, stop: &AtomicBool) -> anyhow::Result<()> {
    let Ok(stream) = http::connect(address, scaled_timeout()) else {
        std::thread::sleep(RECONNECT_DELAY);
        return Ok(());
    };
    let (mut stream, mut last_began) = (BufReader::new(stream), None::<Instant>);
    while !stop.load(SeqCst) {
        let began = Instant::now();
        let sent = stream.get_mut().write_all(b"POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 0\r\n\r\n");
        let may_be_idle = last_began.replace(began).is_some_and(|at| at.elapsed() >= DRAIN_IDLE_TIME);
        if may_be_idle && (sent.is_err() || !stream.fill_buf().is_ok_and(|bytes| !bytes.is_empty())) {
            break;
        }
        sent?;
        let mut response = String::new();
        // The body is one line.
        while !response.split_once("\r\n\r\n").is_some_and(|(_, body)| body.ends_with('\n')) {
            ensure!(stream.read_line(&mut response)? > 0, "closed after {response:?}");
        }
        ensure!(response.starts_with("HTTP/1.1 200 "), "{response}");
        count.fetch_add(1, SeqCst);
        if response.to_lowercase().contains("connection: close") {
            break;
        }
    }
    Ok(())
}

/// The app doesn't stop gracefully, so each request that it has at SIGTERM would fail.
#[test]
fn moves_and_rolling_restarts_fail_no_request() {
    if !have_app() {
        return;
    }
    let mut site = Site::with_web();
    let (count, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let (moves, restarts) = if is_long("QUIRE_MOVES") { (100, 60) } else { (4, 4) };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let (count, stop) = (&count, &stop);
        let clients = [1, 2, 3].map(|node| site.listen(node)).map(|address| {
            scope.spawn(move || {
                while !stop.load(SeqCst) {
                    send_requests(&address, count, stop).with_context(|| address.clone()).unwrap();
                }
            })
        });
        let wait_requests = |site: &Site| {
            let before = count.load(SeqCst);
            site.wait("requests", || count.load(SeqCst) > before + 5);
            assert!(!clients.iter().any(|client| client.is_finished()), "{}", site.printed());
        };
        for round in 1..=moves {
            wait_requests(&site);
            let to = (round % 3 + 1).to_string();
            assert_eq!(quire_json(&site.app_command(&["move", "web", "--to", &to]))["to"], to);
        }
        for node in (1..=3).cycle().take(restarts) {
            site.end_unsettled(node, Signal::SIGTERM);
            site.launch_web(node, &[]);
            site.expect("ok", "", json!({ "state": "running" }));
            wait_requests(&site);
        }
    });
    let rows =
        get(&site.test.node(1).http, "/db/query?db=app&level=strong&q=SELECT%20count(*)%20FROM%20requests");
    assert_eq!(rows.json()["results"][0]["values"][0][0], count.load(SeqCst));
}

/// An exit of the command can also end the node that has to repair the database.
#[test]
fn a_command_waits_for_a_fenced_database() {
    let mut site = Site::new(1);
    let (http, backup) = (site.test.node(1).http.clone(), site.file(1, "backup.db"));
    let database = [backup.to_str().unwrap(), "--db", "app", "--http-addr", &http];
    let tables = json!(["CREATE TABLE t AS SELECT randomblob(100000) AS x"]);
    quire_tests::cluster::create(&site.test.cluster, "app", &tables).unwrap();
    quire_json(&[&["backup"], &database[..]].concat());
    assert!(site.spawn(1, &["--db", "app.db"], &["true"]).child.wait_in_time().unwrap().success());
    http::snapshot(&http, "");
    site.test.stop(1);
    fs::File::options().write(true).open(site.test.node(1).database("app")).unwrap().set_len(4096).unwrap();
    site.test.start_node(1);

    // One path is linked already, and the other isn't.
    let mut commands =
        ["app.db", "app.sqlite"].map(|file| site.spawn(1, &["--db", file, "--name", "app"], &["true"]));
    for note in ["catch up: app is fenced", "the app waits for its database"] {
        site.wait(note, || commands[0].stderr_text().contains(note));
    }
    quire_json(&[&["restore", "--force"], &database[..]].concat());
    for command in &mut commands {
        assert!(command.child.wait_in_time().unwrap().success(), "{}", command.stderr_text());
    }
}

/// It gets a warning on a standby, but not on the active machine, where its files are replicated.
#[test]
fn a_one_off_command_is_told_whether_its_files_count() {
    let mut site = Site::new(2);
    for node in [1, 2] {
        site.start(node, &["--single=site", "--files", "data"], IDLE);
    }
    let [active, standby] = [1, 2].map(|node| {
        let mut command = site.spawn(node, &[], &["sh", "-c", &format!("echo x >data/from{node}")]);
        assert!(command.child.wait_in_time().unwrap().success());
        command.stderr_text()
    });
    assert!(!active.contains("this machine only") && !active.contains("is a standby"), "{active}");
    assert!(standby.contains("this machine is a standby of site"), "{standby}");
    site.wait("the active machine's file", || site.file(2, "data/from1").exists());
}
