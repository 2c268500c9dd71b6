//! A file that the node can't create, open or remove affects only its own database. Directories stand in for such
//! files, as they stop root, too.

use quire_tests::cluster::TestCluster;
use quire_tests::http;
use std::path::PathBuf;

/// Puts a directory at the path of one of a database's files.
fn obstruct(test: &TestCluster, node: u64, file: &str) -> PathBuf {
    let path = test.node(node).dir.join("db").join(file);
    std::fs::create_dir_all(path.join("entry")).unwrap();
    path
}

fn create(test: &TestCluster, node: u64, name: &str) {
    let created = || http::post(&test.node(node).http, &format!("/db/create?db={name}"), "").status == 200;
    test.wait("a database to be created", created);
}

fn write(test: &TestCluster, node: u64, name: &str) {
    let path = format!("/db/execute?db={name}&timeout=60s");
    let sql = r#"["CREATE TABLE IF NOT EXISTS t(a)", "INSERT INTO t VALUES (1)"]"#;
    test.wait("a write", || {
        let response = http::post(&test.node(node).http, &path, sql);
        response.status == 200 && !response.body.contains("error")
    });
}

fn wait_fenced(test: &TestCluster, node: u64, name: &str, is_fenced: bool) {
    test.wait(&format!("{name} to be fenced: {is_fenced}"), || {
        let status = test.node(node).database_status(name);
        status["name"] == name && status["fenced"].is_string() == is_fenced
    });
}

/// The node keeps running, and can restart, although it can't apply the entry.
#[test]
fn a_database_that_can_not_be_created_is_fenced_and_catches_up() {
    const FILES: [(&str, &str); 4] =
        [("a", "-quire"), ("b", "-quire-new"), ("c", "-renewing"), ("d", "-shm")];
    let mut test = TestCluster::start(3, &[]);
    let (leader, followers) = test.roles();
    let node = followers[0];
    let obstacles = FILES.map(|(name, suffix)| obstruct(&test, node, &format!("{name}.db{suffix}")));
    // These are moved aside or ignored.
    obstruct(&test, node, "good.db");
    obstruct(&test, node, &format!("good.db-parts-{}", "0".repeat(32)));
    let names = ["a", "b", "c", "d", "good"];
    names.iter().for_each(|name| create(&test, leader, name));
    for restarts in [true, false] {
        names.iter().for_each(|name| write(&test, leader, name));
        FILES.iter().for_each(|(name, _)| wait_fenced(&test, node, name, true));
        test.wait_applied("good");
        if restarts {
            test.stop(node);
            test.start_node(node);
        }
    }
    obstacles.iter().for_each(|path| std::fs::remove_dir_all(path).unwrap());
    for name in names {
        wait_fenced(&test, node, name, false);
        test.wait_applied(name);
    }
    test.assert_identical("b", &["SELECT count(*) FROM t"]);
}

/// `quire run` can guard the path of a database just as the node creates it, and the database must still open.
#[test]
fn a_guard_that_comes_too_late_is_removed() {
    let mut test = TestCluster::start(1, &[]);
    create(&test, 1, "app");
    write(&test, 1, "app");
    test.stop(1);
    let guard = test.node(1).dir.join("db/app.db-wal");
    let _ = std::fs::remove_file(&guard);
    std::fs::create_dir(&guard).unwrap();
    std::os::unix::fs::symlink(".", guard.join("not-created-yet")).unwrap();
    test.start_node(1);
    test.leader();
    write(&test, 1, "app");
    let rows = http::post(&test.node(1).http, "/db/query?db=app", r#"["SELECT count(*) FROM t"]"#);
    assert_eq!(rows.json()["results"][0]["values"][0][0], 2);
}

/// No other node could repair the database, so the log must keep the entry that creates it.
#[test]
fn a_lone_node_creates_and_drops_a_database_once_it_can() {
    let mut test = TestCluster::start(1, &[]);
    let obstacle = obstruct(&test, 1, "app.db-quire-new");
    for name in ["app", "good"] {
        create(&test, 1, name);
    }
    wait_fenced(&test, 1, "app", true);
    write(&test, 1, "good");
    test.stop(1);
    std::fs::remove_dir_all(obstacle).unwrap();
    test.start_node(1);
    test.leader();
    write(&test, 1, "app");

    let id = test.node(1).database_status("app")["id"].clone();
    obstruct(&test, 1, &format!("app.db-dropped-{id}"));
    let dropped = http::post(&test.node(1).http, "/db/drop?db=app", "");
    assert_eq!(dropped.status, 200, "{dropped:?}");
    create(&test, 1, "app");
    write(&test, 1, "app");
    assert_ne!(test.node(1).database_status("app")["id"], id);
}
