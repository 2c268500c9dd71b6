//! `quire run --single`: an app runs on one node at a time, and never writes on two, whatever happens to nodes and links.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::{bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_node::cli::local::LocalNode;
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster, unique_loopback_address};
use quire_tests::crash::{Fixture, have_app};
use quire_tests::hosts::stock;
use quire_tests::standby::Standby;
use quire_tests::toolchains::ProgramGroup;
use quire_tests::{breakpoint, programs, retry};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

fn count(database: &Path, sql: &str) -> u64 {
    stock(database, sql).ok().and_then(|rows| rows.parse().ok()).unwrap_or_default()
}

/// Waits until the app runs and has written on a node other than `last`, and returns its index in `all`.
fn active(fixture: &Fixture, all: &[Standby], last: Option<u64>) -> usize {
    let found = retry(|| {
        for (at, standby) in all.iter().enumerate().filter(|(_, standby)| Some(standby.node) != last) {
            let Some(&app) = standby.app().first() else { continue };
            let writes =
                format!("SELECT count(*) FROM count WHERE run = (SELECT id FROM run WHERE pid = {app})");
            if count(&standby.database, &writes) > 0 {
                return Ok(at);
            }
        }
        let printed = all.iter().map(|standby| format!("{}: {}\n", standby.node, standby.stderr_text()));
        bail!("the app doesn't run\n{}{}", printed.collect::<String>(), fixture.test.cluster.logs(15))
    });
    found.unwrap()
}

#[test]
fn an_app_with_state_in_memory_never_writes_on_two_nodes() {
    never_writes_on_two_nodes(&["/usr/bin/python3"]);
}

/// Without the extension, the supervisor holds the claim.
#[test]
fn a_supervised_app_never_writes_on_two_nodes() {
    never_writes_on_two_nodes(&["env", "-u", "PYTHONPATH", "/usr/bin/python3"]);
}

fn never_writes_on_two_nodes(python: &[&str]) {
    if !have_app() {
        return;
    }
    let app = ProgramGroup("apps").source("python/counter.py");
    let app = [python, &[app.to_str().unwrap()]].concat();
    let start = |fixture: &Fixture, node| Standby::start(fixture.test.node(node), &["--restart"], &app);
    let mut fixture = Fixture::start_partitionable(&[QUICK_ELECTIONS]);
    let mut all: Vec<Standby> = Vec::new();
    for node in 1..=3 {
        all.push(start(&fixture, node));
        // One of them imports the database, or creates it.
        active(&fixture, &all, None);
    }
    let mut failovers = Vec::new();
    for fault in
        ["the node dies", "the machine is paused", "the node is partitioned", "the command is killed"]
    {
        if fault == "the node is partitioned" && !fixture.can_cut() {
            continue;
        }
        let at = active(&fixture, &all, None);
        let (node, command, apps) = (all[at].node, all[at].pid(), all[at].app());
        let began = Instant::now();
        let machine = |fixture: &Fixture, signal| {
            let processes = apps.iter().copied().chain([command, fixture.test.node(node).pid().unwrap()]);
            processes.for_each(|process| kill(process, signal).unwrap());
        };
        match fault {
            "the node dies" => fixture.test.kill(node),
            "the machine is paused" => machine(&fixture, Signal::SIGSTOP),
            "the node is partitioned" => fixture.cut(node),
            _ => kill(command, Signal::SIGKILL).unwrap(),
        }
        active(&fixture, &all, Some(node));
        failovers.push(format!("{fault}: {:.1} s", began.elapsed().as_secs_f64()));
        match fault {
            "the node dies" => fixture.restart(node),
            "the machine is paused" => machine(&fixture, Signal::SIGCONT),
            "the node is partitioned" => fixture.heal(),
            _ => {
                // The command line of a zombie is empty.
                let runs = |app: &Pid| {
                    std::fs::read(format!("/proc/{app}/cmdline")).is_ok_and(|line| !line.is_empty())
                };
                assert!(!apps.iter().any(runs), "the app runs on after its command was killed");
                all.remove(at);
                all.push(start(&fixture, node));
            }
        }
        // It stands by again, after its app was killed.
        let standby = all.iter().find(|standby| standby.node == node).unwrap();
        fixture.test.wait(&format!("{fault}: the old app to end"), || standby.app().is_empty());
    }
    println!("failovers: {}", failovers.join(", "));
    let at = active(&fixture, &all, None);
    let database = all[at].database.clone();
    drop(all);
    fixture.test.wait_applied("app");
    let runs = count(&database, "SELECT count(DISTINCT run) FROM count");
    assert!(runs as usize > failovers.len(), "{runs} runs");
    let overtaken = "SELECT count(*) FROM (SELECT run, lag(run) OVER (ORDER BY id) AS before, n, lag(n) OVER (ORDER BY id) \
                     AS last FROM count) WHERE before > run OR n <> last + 1";
    assert_eq!(stock(&database, overtaken).unwrap(), "0", "a node wrote after the next one had begun");
}

#[test]
fn a_standby_survives_a_restart_of_its_node() {
    if !have_app() {
        return;
    }
    let app = ProgramGroup("apps").source("python/counter.py");
    let app = ["/usr/bin/python3", app.to_str().unwrap()];
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS]);
    let mut all: Vec<Standby> = Vec::new();
    for node in 1..=2 {
        all.push(Standby::start(fixture.test.node(node), &["--restart"], &app));
        active(&fixture, &all, None);
    }
    fixture.test.wait("a standby", || all[1].stderr_text().contains("standing by"));
    fixture.test.stop(2);
    fixture.restart(2);
    assert!(all[1].child.try_wait().unwrap().is_none(), "{}", all[1].stderr_text());
    fixture.test.kill(1);
    active(&fixture, &all, Some(1));
}

/// The claim expires before the command learns of it, and the command must not take that loss for a refusal.
#[test]
fn a_standby_survives_a_stall_of_its_node_during_a_takeover() {
    if !have_app() {
        return;
    }
    let app = ProgramGroup("apps").source("python/counter.py");
    let app = ["/usr/bin/python3", app.to_str().unwrap()];
    let start = |fixture: &Fixture, node| Standby::start(fixture.test.node(node), &["--restart"], &app);
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS]);
    fixture.test.stop(2);
    fixture.test.node_mut(2).env = breakpoint::environment("claim.granted").unwrap();
    fixture.restart(2);
    let mut all = vec![start(&fixture, 1)];
    active(&fixture, &all, None);
    all.push(start(&fixture, 2));
    fixture.test.wait("a standby", || all[1].stderr_text().contains("standing by"));

    kill(all[0].pid(), Signal::SIGTERM).unwrap();
    let stalled = fixture.test.node(2).pid().unwrap();
    fixture.test.wait("the node to stall", || breakpoint::is_stopped(stalled));
    all.push(start(&fixture, 3));
    assert_eq!(active(&fixture, &all, Some(1)), 2);
    kill(stalled, Signal::SIGCONT).unwrap();
    kill(all[2].pid(), Signal::SIGTERM).unwrap();
    assert_eq!(active(&fixture, &all[..2], Some(1)), 1);
}

/// An app can be killed inside COMMIT. A new claim keeps its next start from reading the database before that transaction is
/// applied.
#[test]
fn each_start_of_an_app_has_a_claim_of_its_own() {
    let fixture = Fixture::start(&[]);
    let script = "echo $QUIRE_CLAIM >>claims; test $(wc -l <claims) -gt 2 && exec sleep 600";
    let node = fixture.test.node(fixture.leader());
    let standby = Standby::start(node, &["--restart"], &["/bin/sh", "-c", script]);
    let claims = || std::fs::read_to_string(standby.dir.join("claims")).unwrap_or_default();
    fixture.test.wait("three starts", || claims().lines().count() == 3);
    let claims: Vec<u64> = claims().lines().map(|line| line.parse().unwrap()).collect();
    assert!(claims.is_sorted_by(|one, next| one < next), "{claims:?}");
}

/// The app `counter` in a node's `quire status`, once the cluster is healthy and the app runs on `runs_on`.
fn healthy_app(node: &LocalNode, runs_on: u64) -> Value {
    let app = retry(|| {
        let output =
            Command::new(&programs().quire).args(["status", "--json", "--http-addr", &node.http]).output()?;
        let app = serde_json::from_slice::<Value>(&output.stdout)?["apps"][0].clone();
        ensure!(output.status.success() && app["node"] == json!(runs_on.to_string()), "{app}");
        Ok(app)
    });
    app.unwrap()
}

#[test]
fn a_crash_looping_app_fails_over_and_every_node_reports_it() {
    for arguments in [&["--restart"][..], &[]] {
        let test = TestCluster::start(3, &[]);
        let broken = Standby::start(test.node(1), arguments, &["/bin/sh", "-c", "exit 3"]);
        test.wait("a failure", || broken.stderr_text().contains("exit status: 3"));
        let _healthy = Standby::start(test.node(2), arguments, &["/bin/sh", "-c", "exec sleep 600"]);
        let listed = || quire_tests::http::get(&test.node(3).http, "/nodes?ver=2&details").json();
        test.wait("the failover", || listed()["apps"][0]["node"] == "2");
        test.wait("the lack of a standby", || listed()["verdict"]["level"] == "degraded");
        let _spare = Standby::start(test.node(3), arguments, &["/bin/sh", "-c", "exec sleep 600"]);
        test.wait("the exit", || healthy_app(test.node(3), 2)["exits"][0].is_object());
        let app = healthy_app(test.node(3), 2);
        assert_eq!((&app["name"], &app["standby"]), (&json!("counter"), &json!(["1", "3"])), "{app}");
        assert_eq!(
            (&app["exits"][0]["node"], &app["exits"][0]["reason"]),
            (&json!("1"), &json!("exit status: 3"))
        );
        assert!(app["since"].is_u64(), "{app}");

        test.make_leader(test.followers()[0]);
        for node in 1..=3 {
            let exits = healthy_app(test.node(node), 2)["exits"].take();
            assert!(exits.as_array().unwrap().iter().any(|exit| exit["node"] == "1"), "{exits}");
        }
    }
}

/// The standby forwards the address, authenticated by a key from its node.
#[test]
fn the_app_learns_the_address_of_a_standbys_client() {
    let test = TestCluster::start(3, &[]);
    let ip = unique_loopback_address();
    // The test plays the app.
    let app = TcpListener::bind((ip, 0)).unwrap();
    let app_addr = app.local_addr().unwrap().to_string();
    let listen = |node: u64| format!("{ip}:{}", 8000 + node);
    let start = |node| {
        let arguments =
            ["--listen", &listen(node), "--app-addr", &app_addr, "--client-address", "proxy-protocol"];
        Standby::start(test.node(node), &arguments, &["/bin/sh", "-c", "exec sleep 600"])
    };
    let _active = start(1);
    healthy_app(test.node(1), 1);
    let standby = start(2);
    test.wait("a standby", || {
        standby.stderr_text().contains("standing by") && standby.stderr_text().contains("console: ")
    });
    let mut client = TcpStream::connect(listen(2)).unwrap();
    client.write_all(b"hello\n").unwrap();
    let mut lines = BufReader::new(app.accept().unwrap().0).lines().map(Result::unwrap);
    let from = client.local_addr().unwrap();
    assert_eq!(lines.next().unwrap(), format!("PROXY TCP4 {} {ip} {} 8002", from.ip(), from.port()));
    assert_eq!(lines.next().unwrap(), "hello");
}
