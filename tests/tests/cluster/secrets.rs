//! What users of the HTTP API must not learn, and what the log records of them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::admin::quire;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::feed::Lines;
use quire_tests::http::{Answer, get, request};
use serde_json::{Value, json};

const ANN: &str = "Authorization: Basic YW5uOmE=";
const BOB: &str = "Authorization: Basic Ym9iOmI=";

fn set_users(test: &TestCluster, names: &[&str]) {
    let user = |name: &&str| json!({ "username": name, "password": name[..1], "perms": ["all"] });
    let everyone = json!({ "username": "*", "perms": ["status", "ready"] });
    let users: Value = names.iter().map(user).chain([everyone]).collect();
    std::fs::write(test.dir.path().join("auth.json"), users.to_string()).unwrap();
}

/// A node with a change feed and the users ann and bob.
fn start_with_users() -> TestCluster {
    let mut test = TestCluster::prepare(1, &[]);
    set_users(&test, &["ann", "bob"]);
    let file = test.dir.path().join("auth.json");
    test.node_mut(1).set_flags(&["--auth", file.to_str().unwrap(), "--changes", "main"]);
    test.cluster.start().unwrap();
    assert!(post_as(&test, ANN, "/db/execute", r#"["CREATE TABLE t(n)"]"#).is_done());
    test
}

fn post_as(test: &TestCluster, user: &str, path: &str, body: &str) -> Answer {
    request(&test.node(1).http, "POST", path, &[user], body.as_bytes()).unwrap()
}

/// A user with only `status` read the cluster key in `/debug/vars`.
#[test]
fn invitations_and_passwords_in_flags_are_not_shown() {
    let mut test = TestCluster::start(1, &[]);
    let key = test.dir.path().join("cluster.key");
    let invited = quire(&[
        "invite",
        "--token",
        "--cluster-key",
        key.to_str().unwrap(),
        "--http-addr",
        &test.node(1).http,
    ]);
    let invitation = String::from_utf8(invited.stdout).unwrap().trim().to_owned();
    assert!(invitation.starts_with("quire-"), "{}", String::from_utf8_lossy(&invited.stderr));
    let archive = format!("file://{}/archive?sig=hunter2", test.dir.path().display());
    let id = test.cluster.add().unwrap();
    test.node_mut(id).set_flags(&[
        "--join",
        &invitation,
        &format!("--join={invitation}"),
        "--archive",
        &archive,
    ]);
    test.start_node(id);
    test.wait_voters(&[1, id]);
    test.wait("the archive to be set", || test.node(1).store()["settings"]["archive"].is_string());

    for node in &test.cluster.nodes {
        let paths = ["/debug/vars", "/status", "/config", "/metrics", "/nodes?details", "/readyz"];
        for text in paths.map(|path| get(&node.http, path).body).into_iter().chain([node.log()]) {
            assert!(!text.contains(&invitation[6..40]) && !text.contains("hunter2"), "{text}");
        }
    }
    let cmdline = get(&test.node(id).http, "/debug/vars").json()["cmdline"].to_string();
    assert!(cmdline.contains(r#""--join","REDACTED","--join=REDACTED","--archive","file://"#), "{cmdline}");
}

#[test]
fn the_feed_of_a_removed_user_ends() {
    let test = start_with_users();
    let follow = |user| Lines::open(&test.node(1).http, "db=main", &[user]).unwrap().unwrap();
    let (mut anns, mut bobs) = (follow(ANN), follow(BOB));
    set_users(&test, &["ann"]);
    test.node(1).signal(Signal::SIGHUP).unwrap();
    test.wait("the users to be reloaded", || {
        post_as(&test, BOB, "/db/query", r#"["SELECT 1"]"#).status == 401
    });
    assert!(post_as(&test, ANN, "/db/execute", r#"["INSERT INTO t VALUES (7)"]"#).is_done());
    assert_eq!(anns.next_change().unwrap()["events"][0]["after"], json!({ "n": 7 }));
    bobs.next_change().unwrap_err();
}

#[test]
fn a_drop_is_logged_with_its_user_and_address() {
    let test = start_with_users();
    for path in ["/db/create?db=shop", "/db/drop?db=shop"] {
        assert_eq!(post_as(&test, BOB, path, "").status, 200);
    }
    let is_logged = |line: &str| {
        line.contains(r#"audit user="bob" from=127."#)
            && line.ends_with(r#"path="/db/drop" database="shop" status=200"#)
    };
    test.wait("the audit line", || test.node(1).log().lines().any(is_logged));
    assert_eq!(test.node(1).log().matches("audit user").count(), 1);
}
