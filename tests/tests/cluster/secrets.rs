//! Secrets that the HTTP API must not expose, the audit log, and key rotation.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::archive_history::write;
use nix::sys::signal::Signal;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{Members as _, NodeState as _, TestCluster};
use quire_tests::feed::Lines;
use quire_tests::http::{Response, get, request};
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

fn post_as(test: &TestCluster, user: &str, path: &str, body: &str) -> Response {
    request(&test.node(1).http, "POST", path, &[user], body.as_bytes()).unwrap()
}

fn invite(test: &TestCluster) -> String {
    let (node, key) = (test.node(1), test.dir.path().join("cluster.key"));
    let files = ["--cluster-key", key.to_str().unwrap(), "--data-dir", node.dir.to_str().unwrap()];
    let invited = quire(&[&["invite", "--token", "--http-addr", &node.http][..], &files].concat());
    assert!(invited.status.success(), "{invited:?}");
    String::from_utf8(invited.stdout).unwrap().trim().to_owned()
}

/// A node that joins without `--auth` serves all databases to anyone.
#[test]
fn an_invitation_has_the_flag_for_the_users() {
    let test = start_with_users();
    let mut command = std::process::Command::new(&quire_tests::programs().quire);
    command.args(["invite", "--http-addr", &test.node(1).http, "--data-dir"]).arg(&test.node(1).dir);
    let invited = command.arg("--cluster-key").arg(test.dir.path().join("cluster.key")).output().unwrap();
    let end = format!(" --auth {}/auth.json --join {}\n", test.dir.path().display(), invite(&test));
    assert!(invited.stdout.ends_with(end.as_bytes()), "{invited:?}");

    let mut list = std::process::Command::new(&quire_tests::programs().quire);
    list.args(["db", "list", "--http-addr", &test.node(1).http]).env("QUIRE_USER", "ann");
    assert!(!list.output().unwrap().status.success());
    assert!(list.env("QUIRE_PASSWORD", "a").output().unwrap().status.success());
}

/// An invitation contains the cluster key, and the permission `status` is enough to read the flags in `/debug/vars`.
#[test]
fn invitations_and_passwords_in_flags_are_not_shown() {
    let mut test = TestCluster::start(1, &[]);
    let invitation = invite(&test);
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

#[test]
fn a_rotation_revokes_the_old_key_while_clients_write() {
    let mut test = TestCluster::start(3, &[]);
    let (old, id) = (invite(&test), test.node(1).store()["cluster_id"].take());
    write(&test, "main", 0);
    let http = test.node(2).http.clone();
    let acknowledged = std::thread::scope(|scope| {
        let rotations = scope.spawn(|| [(); 2].map(|()| quire_json(&["rotate-key", "--http-addr", &http])));
        let mut acknowledged = 0;
        while !rotations.is_finished() {
            let insert = r#"["INSERT INTO t VALUES (1)"]"#;
            acknowledged +=
                u64::from(quire_tests::http::post(&test.node(3).http, "/db/execute", insert).is_done());
        }
        assert_eq!(rotations.join().unwrap()[1]["key_generation"], 2);
        acknowledged
    });
    // The node's --cluster-key flag still names the old key.
    test.stop(3);
    test.start_node(3);

    let late = test.cluster.add().unwrap();
    test.node_mut(late).set_flags(&["--join", &old]);
    test.start_node(late);
    test.wait("the old key to be refused", || test.node(late).log().contains("was the key rotated"));
    test.kill(late);
    let new = invite(&test);
    test.node_mut(late).set_flags(&["--join", &new]);
    test.start_node(late);
    test.wait_voters(&[1, 2, 3, late]);
    assert_eq!(test.node(late).store()["cluster_id"], id);
    test.assert_identical("main", &["SELECT * FROM t"]);
    let rows = get(&http, "/db/query?q=SELECT+sum(n)+FROM+t").json()["results"][0]["values"][0][0].as_u64();
    assert!(rows >= Some(acknowledged), "{rows:?} of {acknowledged}");
}

/// If the rotated key is deleted, or cut to the size of an unrotated one, the node must not fall back to `--cluster-key`.
#[test]
fn a_node_that_lost_its_rotated_key_refuses_the_revoked_one() {
    let mut test = TestCluster::start(1, &[]);
    quire_json(&["rotate-key", "--http-addr", &test.node(1).http]);
    test.kill(1);
    let (file, record) = (test.node(1).dir.join("cluster.key"), test.node(1).dir.join("key-generation"));
    let (given, saved) = (test.dir.path().join("cluster.key"), test.dir.path().join("saved.key"));
    std::fs::copy(&file, &saved).unwrap();
    let (key, revoked) = (std::fs::read(&file).unwrap(), std::fs::read(&given).unwrap());
    let assert_refused = |test: &mut TestCluster, content: Option<&[u8]>| {
        content.map_or_else(|| std::fs::remove_file(&file), |bytes| std::fs::write(&file, bytes)).unwrap();
        let logged = test.node(1).log().len();
        test.start_node(1);
        assert!(!test.wait_exit(1).success());
        let log = test.node(1).log().split_off(logged);
        assert!(log.contains("replace it with cluster.key from another member"), "{log}");
    };
    for content in [Some(&key[..40]), Some(&key[..32]), Some(&revoked[..]), None] {
        assert_refused(&mut test, content);
    }

    // Earlier versions kept no record. The first start makes one.
    std::fs::remove_file(record).unwrap();
    assert_refused(&mut test, Some(&key[..32]));
    std::fs::copy(&saved, &file).unwrap();
    test.start_node(1);
    assert_eq!(test.node(test.leader()).store()["key_generation"], 1);
    test.kill(1);
    assert_refused(&mut test, None);

    std::fs::copy(&saved, &given).unwrap();
    test.start_node(1);
    assert_eq!(test.node(test.leader()).store()["key_generation"], 1);
}

#[test]
fn a_rotation_needs_all_members_and_locks_removed_ones_out() {
    let mut test = TestCluster::start(3, &[]);
    let http = test.node(1).http.clone();
    test.kill(3);
    let output = quire_fails(&["rotate-key", "--http-addr", &http]);
    assert!(output.contains("node 3 didn't take part"), "{output}");
    assert_eq!(test.node(1).store()["key_generation"], 0);
    test.start_node(3);
    let reaches_leader =
        |test: &TestCluster| get(&test.node(3).http, "/nodes").json()["1"]["reachable"] == true;
    test.wait("node 3 to be back", || test.node(3).is_responding() && reaches_leader(&test));
    quire_json(&["remove", "3", "--http-addr", &http]);
    test.wait("node 3 to be connected still", || reaches_leader(&test));
    quire_json(&["rotate-key", "--http-addr", &http]);
    assert!(!reaches_leader(&test));
    test.cluster.forget(3).unwrap();
    write(&test, "main", 1);
}

/// After an upgrade, a node can have a rotated key but no record of its generation yet.
#[test]
fn a_node_starts_without_space_to_record_its_key_generation() {
    let mut test = TestCluster::start(1, &[]);
    quire_json(&["rotate-key", "--http-addr", &test.node(1).http]);
    test.kill(1);
    let record = test.node(1).dir.join("key-generation");
    std::fs::remove_file(&record).unwrap();
    std::os::unix::fs::symlink("/dev/full", record.with_extension("new")).unwrap();
    test.start_node(1);
    assert_eq!(test.node(test.leader()).store()["key_generation"], 1);
    assert!(!record.exists());
}
