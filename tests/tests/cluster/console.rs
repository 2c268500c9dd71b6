//! The console in a real browser: `tests/console/main.js` uses it as a person does, while its node is killed.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::skip;
use quire_tests::http::request;
use quire_tests::matrix::{MatrixHost, read_until};
use quire_tests::standby::Standby;
use quire_tests::toolchains::{ProgramGroup, require};
use quire_tests::{programs, scaled_timeout};
use serde_json::json;
use std::process::Command;
use std::sync::mpsc::channel;

const CHROMIUM: &str = "/usr/bin/chromium";

/// The command that drives the browser.
fn driver() -> anyhow::Result<Command> {
    require(CHROMIUM, "--version")?;
    let mut command = ProgramGroup("").node("console", |_| Ok(()))?;
    command.env("QUIRE", &programs().quire).env("CHROMIUM", CHROMIUM);
    command.env("TIMEOUT_MS", scaled_timeout().as_millis().to_string());
    Ok(command)
}

/// A node whose user `reader` may only open the console and read. It has a change feed, but no archive.
fn guarded() -> TestCluster {
    let mut test = TestCluster::prepare(1, &[]);
    let file = test.dir.path().join("auth.json");
    let users = json!([
        { "username": "reader", "password": "secret", "perms": ["ui", "query"] },
        { "username": "writer", "password": "secret", "perms": ["all"] },
    ]);
    std::fs::write(&file, users.to_string()).unwrap();
    test.node_mut(1).set_flags(&["--auth", file.to_str().unwrap(), "--changes main --local-auth"]);
    test.start_node(1);
    let address = test.cluster.nodes[0].http.clone();
    // writer:secret
    let headers = ["Authorization: Basic d3JpdGVyOnNlY3JldA=="];
    let fill = br#"["CREATE TABLE IF NOT EXISTS things(name)", "INSERT INTO things VALUES('kettle')"]"#;
    let is_filled = || {
        let response = request(&address, "POST", "/db/execute?transaction", &headers, fill);
        response.is_ok_and(|response| response.status == 200 && !response.body.contains("error"))
    };
    test.wait("the guarded node to write", is_filled);
    test
}

#[test]
fn the_console_works_in_a_browser() {
    let driver = match driver() {
        Ok(command) => command,
        Err(why) => return skip(&format!("the console: {why}")),
    };
    let guarded = guarded();
    let archive = tempfile::tempdir().unwrap();
    let mut test = TestCluster::prepare(3, &[]);
    for node in &mut test.cluster.nodes {
        node.set_flags(&[&format!(
            "--archive file://{} --node-name web-{}",
            archive.path().display(),
            node.id
        )]);
    }
    test.start_all();
    let leader = test.leader();
    let mut command = driver;
    // The leader comes first: its console is used, and it is killed.
    let mut nodes: Vec<_> = test.cluster.nodes.iter().map(|node| (node.id != leader, &node.http)).collect();
    nodes.sort();
    command.args(nodes.iter().map(|(_, address)| address)).arg(&guarded.cluster.nodes[0].http);
    let site_archive = tempfile::tempdir().unwrap();
    let site = TestCluster::start(1, &[&format!("--archive {}", site_archive.path().display())]);
    let flags = ["--single=shop", "--dir", "data", "--files", "uploads"];
    let app = Standby::with_flags(
        &programs().quire,
        site.node(1),
        &flags,
        &["sh", "-c", "echo listening; touch up; exec sleep 9999"],
    );
    site.wait("the app", || app.dir.join("up").exists());
    let beside = |flags: &[&str], script| {
        Standby::with_flags(&programs().quire, site.node(1), flags, &["sh", "-c", script])
    };
    let _worker = beside(&["--with=shop", "--app=shop.mail", "--restart"], "exec sleep 9999");
    let failing = r"printf '<img src=x onerror=alert(1)>\033[2J\n'; exit 7";
    let mut job = beside(&["--with=shop", "--app=shop.invoices"], failing);
    assert_eq!(job.child.wait().unwrap().code(), Some(7));
    command.env("APP_NODE", &site.node(1).http).env("APP_FILES", app.dir.join("uploads"));
    let (tx, lines) = channel();
    let errors = test.dir.path().join("console.errors");
    let browser = [MatrixHost::start("console", command, &errors, tx)];
    // Each case gets its own timeout.
    let next =
        || read_until(&browser, &lines, "continue", |found| !found["console"].is_empty())["console"].concat();
    loop {
        let line = next();
        println!("{line}");
        if let Some(survivor) = line.strip_prefix("kill all but ") {
            let other = test.cluster.nodes.iter().find(|node| node.id != leader && node.http != survivor);
            test.kill(other.unwrap().id);
        }
        match line.as_str() {
            "kill" => test.kill(leader),
            "checked quorumLoss" => break,
            _ => {}
        }
    }
}
