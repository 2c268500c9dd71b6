//! `quire recover`: a cluster that has permanently lost its majority continues from one survivor.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_tests::admin::{quire, quire_fails};
use quire_tests::cluster::{Members as _, NodeState as _, QUICK_ELECTIONS};
use quire_tests::crash::{Fixture, have_app};
use serde_json::Value;

const YES: &str = "--yes";

fn write_some(fixture: &Fixture, count: usize) {
    let mut app = fixture.app(fixture.leader());
    for _ in 0..count {
        fixture.must_write(&mut app);
    }
    app.quit();
}

#[test]
fn a_cluster_is_recovered_from_one_survivor() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS, "--commit-timeout-ms", "2000"]);
    write_some(&fixture, 10);
    fixture.check();
    let survivor = 3;
    let dir = fixture.test.node(survivor).dir.display().to_string();

    let why = quire_fails(&["recover", "--data-dir", &dir, YES]);
    assert!(why.contains("a node is running"), "{why}");
    for id in [1, 2] {
        fixture.test.kill(id);
    }
    fixture.test.kill(survivor);

    // Invalid invocations.
    let empty = fixture.test.dir.path().join("empty");
    std::fs::create_dir(&empty).unwrap();
    let why = quire_fails(&["recover", "--data-dir", &empty.display().to_string(), YES]);
    assert!(why.contains("nothing to recover"), "{why}");
    assert_eq!(std::fs::read_dir(&empty).unwrap().count(), 0, "the check creates no files");
    let why = quire_fails(&["recover", "--data-dir", &dir, "--node-id", "1", YES]);
    assert!(why.contains("belongs to node 3, not to node 1"), "{why}");

    // Root can do a dry run and a recovery in another user's directory, and all files still belong to that user afterwards.
    if nix::unistd::geteuid().is_root() {
        let script = r#"cp -a "$1" "$1.copy"; chown -R 65534 "$1.copy"
            "$0" recover --data-dir "$1.copy" --dry-run
            "$0" recover --data-dir "$1.copy" --yes
            test -z "$(find "$1.copy" ! -user 65534)""#;
        let mut shell = std::process::Command::new("sh");
        let output =
            shell.args(["-ec", script]).arg(&quire_tests::programs().quire).arg(&dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    // Dry runs.
    let dry = quire(&["recover", "--data-dir", &dir, "--node-id", "3"]);
    let text = String::from_utf8(dry.stdout).unwrap();
    assert!(!dry.status.success());
    for part in [
        "Node 3 will be the only voter",
        "node 1 at ",
        "node 2 at ",
        "may be lost",
        "Nothing was changed",
        "again with --yes.",
    ] {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
    let plan = quire(&["recover", "--data-dir", &dir, "--json"]);
    let plan: Value = serde_json::from_slice(&plan.stdout).unwrap();
    assert_eq!((&plan["done"], plan["given_up"].as_array().unwrap().len()), (&false.into(), 2));

    // Node 1 loses its directory; node 2 is only down.
    let lost = fixture.test.node(1).dir.clone();
    std::fs::remove_dir_all(lost).unwrap();
    let done = quire(&["recover", "--data-dir", &dir, YES]);
    let text = String::from_utf8(done.stdout).unwrap();
    assert!(done.status.success() && text.contains("Done, as entry"), "{text}");
    let why = quire_fails(&["recover", "--data-dir", &dir, YES]);
    assert!(why.contains("only voter already"), "{why}");
    fixture.test.start_node(survivor);
    fixture.wait_ready(survivor);
    let alone = || {
        let node = fixture.test.node(survivor);
        node.voters() == Some(vec![survivor]) && node.is_leader()
    };
    fixture.test.wait("the survivor to lead alone", alone);
    fixture.test.cluster.forget(1).unwrap();
    write_some(&fixture, 5);
    let term = fixture.test.node(survivor).raft()["term"].take();

    // Node 2 comes back. It can't be elected, and checks whether it is still a member.
    fixture.test.start_node(2);
    let is_notified = || fixture.test.node(2).store()["removed"].is_string();
    fixture.test.wait("the old member to learn of its removal", is_notified);
    let log = fixture.test.node(survivor).log();
    assert!(log.contains("recovered without that node"), "{log}");
    assert_eq!(fixture.test.node(survivor).raft()["term"], term, "undisturbed");
    fixture.test.cluster.forget(2).unwrap();

    // Others join, under new ids.
    for _ in 0..2 {
        let id = fixture.test.cluster.add().unwrap();
        fixture.test.node_mut(id).set_flags(&[QUICK_ELECTIONS]);
        fixture.test.start_node(id);
    }
    let three = || fixture.test.cluster.nodes.iter().all(|node| node.voters() == Some(vec![3, 4, 5]));
    fixture.test.wait("three voters", three);
    write_some(&fixture, 5);
    fixture.check();
    // The recovered cluster tolerates a failure again.
    fixture.test.kill(survivor);
    write_some(&fixture, 5);
    fixture.restart(survivor);
    println!("{} transactions", fixture.check());
}
