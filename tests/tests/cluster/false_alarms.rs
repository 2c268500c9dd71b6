//! States that work cause no misleading warning, no failing status and no restart of the app.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::{Signal, kill};
use quire_tests::admin::quire;
use quire_tests::cluster::{TestCluster, unique_loopback_address};
use quire_tests::crash::have_app;
use quire_tests::hosts::Program;
use quire_tests::programs;
use quire_tests::standby::Standby;
use serde_json::Value;
use std::time::Duration;

const IDLE: &[&str] = &["sleep", "600"];

/// Whether `quire status` succeeds, and what it prints.
fn status(test: &TestCluster) -> (bool, Value) {
    let output = quire(&["status", "--json", "--http-addr", &test.node(1).http]);
    (output.status.success(), serde_json::from_slice(&output.stdout).unwrap_or_default())
}

fn start(test: &TestCluster, id: u64, flags: &[&str], app: &[&str]) -> Standby {
    Standby::with_flags(&programs().quire, test.node(id), flags, app)
}

#[test]
fn only_an_app_that_gets_no_client_address_is_warned_of_loopback() {
    for (mode, is_warned) in [("none", true), ("headers", false)] {
        let (test, ip) = (TestCluster::start(1, &[]), unique_loopback_address());
        let flags = format!(
            "--single={mode} --app {mode} --listen {ip}:9000 --app-addr {ip}:8000 --client-address {mode}"
        );
        let mut command = start(&test, 1, &Vec::from_iter(flags.split(' ')), &["true"]);
        assert!(command.child.wait().unwrap().success(), "{}", command.stderr_text());
        assert_eq!(command.stderr_text().contains("sees every client as loopback"), is_warned, "{mode}");
    }
}

#[test]
fn a_sole_voters_stall_ends_neither_its_app_nor_its_worker() {
    let test = TestCluster::start(1, &[]);
    let start_and_wait = |flags| {
        let command =
            start(&test, 1, &[flags, "--restart"], &["sh", "-c", "echo began $0 >&2; exec sleep 600", flags]);
        test.wait("the process", || command.stderr_text().contains(&format!("began {flags}")));
        command
    };
    let commands = ["--single=shop", "--with=shop"].map(start_and_wait);
    let processes = || commands.each_ref().map(Standby::app);
    let (before, node) = (processes(), test.node(1).pid().unwrap());
    for stalled in [vec![node], vec![node, commands[0].pid(), commands[1].pid()]] {
        stalled.iter().for_each(|pid| kill(*pid, Signal::SIGSTOP).unwrap());
        std::thread::sleep(Duration::from_secs(7));
        stalled.iter().for_each(|pid| kill(*pid, Signal::SIGCONT).unwrap());
        // A renewal falls into this time.
        std::thread::sleep(Duration::from_millis(1500));
        test.wait("a healthy status", || status(&test).0);
        assert_eq!(processes(), before, "{:?}", commands.each_ref().map(Standby::stderr_text));
    }
}

#[test]
fn a_child_sqlite3_that_reads_is_no_failure() {
    const APP: &str = "
import sqlite3, subprocess, time
sqlite3.connect('app.db').execute('CREATE TABLE t(n)')
child = subprocess.Popen(['sqlite3', '-cmd', 'SELECT * FROM t', 'app.db'], stdin=subprocess.PIPE)
time.sleep(600)
";
    if !have_app() || !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let _command = start(&test, 1, &["--app", "shop", "--db", "app.db"], &["/usr/bin/python3", "-c", APP]);
    test.wait("the finding", || status(&test).1.to_string().contains("without the extension"));
    let (succeeds, printed) = status(&test);
    assert!(succeeds, "{}", printed["verdict"]);
}

#[test]
fn a_job_is_not_blamed_for_an_older_stray_file() {
    let test = TestCluster::start(2, &[]);
    let flags = ["--single=shop", "--files", "data"];
    let _active = start(&test, 1, &flags, IDLE);
    test.wait("the app", || status(&test).1["apps"][0]["state"] == "running");
    let _standby = start(&test, 2, &flags, IDLE);
    test.wait("the standby", || status(&test).1["apps"][0]["ready"][0] == "2");
    std::fs::write(test.node(2).dir.with_extension("app").join("data/.DS_Store"), "x").unwrap();
    // The clock of files advances in ticks.
    std::thread::sleep(Duration::from_millis(20));
    let mut job = start(&test, 2, &["--quiet"], &["true"]);
    assert!(job.child.wait().unwrap().success() && !job.stderr_text().contains(".DS_Store"));
    assert!(quire(&["app", "move", "shop", "--http-addr", &test.node(1).http]).status.success());
    test.wait("a healthy status", || status(&test).0);
}
