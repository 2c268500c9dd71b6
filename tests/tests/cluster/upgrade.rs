//! Compatibility with released versions: data directories that they left after `kill -9`, apps that have their
//! extension loaded, and mixed clusters during a rolling upgrade.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::integrity;
use crate::membership::wait_addresses;
use quire_tests::admin::quire_json;
use quire_tests::cluster::{Members as _, NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{App, DATABASE, Fixture, Verdicts, have_app};
use quire_tests::hosts::rows;
use quire_tests::http::{get, ok, post, request};
use quire_tests::released::previous;
use quire_tests::{Programs, StopOnDrop, programs};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Unpacks an archive of `tests/golden`.
fn unpack(name: &str, to: &Path) {
    let kept = quire_tests::package_file("golden").join(name);
    std::fs::create_dir(to).unwrap();
    assert!(Command::new("tar").arg("-xJf").arg(&kept).arg("-C").arg(to).status().unwrap().success());
}

/// The directory has two databases and a dropped one. After a clean stop and a restart, one more row was written only
/// to the log.
#[test]
fn a_directory_of_an_earlier_build_opens() {
    let mut test = TestCluster::prepare(1, &[]);
    let (dir, key) = (test.cluster.nodes[0].dir.clone(), test.dir.path().join("cluster.key"));
    let unpacked = test.dir.path().join("unpacked");
    unpack("data-directory-1.tar.xz", &unpacked);
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::rename(unpacked.join("data"), &dir).unwrap();
    std::fs::rename(unpacked.join("key"), &key).unwrap();
    test.start_node(1);
    test.leader();
    let address = test.cluster.nodes[0].http.clone();
    let rows =
        |db: &str, sql: &str| post(&address, &format!("/db/query?db={db}"), &json!([sql]).to_string()).json();
    let found = rows("main", "SELECT id, name, length(data) FROM t ORDER BY id");
    let expected = json!([[1, "ada", 5000], [2, "x", 2], [3, "only in the log", null]]);
    assert_eq!(found["results"][0]["values"], expected, "{found}");
    assert_eq!(rows("other", "SELECT x FROM u")["results"][0]["values"], json!([[42]]));
    assert_eq!(rows("main", "PRAGMA integrity_check")["results"][0]["values"], json!([["ok"]]));
    let listed = get(&address, "/db/list").json();
    let names: Vec<_> =
        listed["databases"].as_array().unwrap().iter().map(|db| db["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["main", "other"]);
    // The node accepts writes and restarts normally.
    ok(&address, "/db/execute", r#"["INSERT INTO t(name) VALUES('new')"]"#);
    test.stop(1);
    test.start_node(1);
    test.leader();
    assert_eq!(rows("main", "SELECT count(*) FROM t")["results"][0]["values"], json!([[4]]));
    test.stop(1);
}

/// Three databases had the name `again`, one after the other. Each line of `recorded` is what a client saw after a transaction.
#[test]
fn every_state_of_an_archive_of_an_earlier_build_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let unpacked = dir.path().join("unpacked");
    unpack("archive-1.tar.xz", &unpacked);
    let (url, out) =
        (format!("file://{}", unpacked.join("archive").display()), dir.path().join("restored.db"));
    let recorded = std::fs::read_to_string(unpacked.join("said")).unwrap();
    let recorded: Vec<Value> = recorded.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(recorded.len(), 20);
    for (n, state) in recorded.iter().enumerate() {
        let (database, time) = (state["database"].as_str().unwrap(), state["time"].as_u64().unwrap());
        let mut points_in_time = vec![state["entry"].to_string()];
        // That build's times are up to 0.1 s early.
        if recorded.get(n + 1).is_none_or(|next| next["time"].as_u64().unwrap() > time + 200) {
            points_in_time.push(format!("@{}.{:03}", time / 1000, time % 1000));
        }
        for at in points_in_time {
            let restored = ["restore", "--archive", &url, "--db", database, "--at", &at, "--force"];
            let restored = quire_json(&[&restored[..], &[out.to_str().unwrap()]].concat());
            assert_eq!(restored["restored"][0]["index"], state["entry"], "{database} at {at}");
            assert_eq!(rows(&out, "SELECT count(*) FROM t"), [state["rows"].to_string()]);
        }
    }
}

const KILLED: &str = "cluster-427364e.tar.xz";
/// The name of the large transaction's database, and its row count without that transaction.
const WIDE: (&str, u64) = ("wide", 2000);

/// Three nodes that were killed at once, during commits of several apps and a large transaction. One had just crashed
/// between receiving and installing a state, and a fourth had been removed.
#[test]
fn a_cluster_of_the_released_build_that_was_killed_under_load_opens() {
    if !have_app() {
        return;
    }
    let mut test = TestCluster::prepare(3, &[QUICK_ELECTIONS, "--log-segment-mib 1"]);
    let unpacked = test.dir.path().join("unpacked");
    unpack(KILLED, &unpacked);
    std::fs::rename(unpacked.join("cluster.key"), test.dir.path().join("cluster.key")).unwrap();
    for node in &mut test.cluster.nodes {
        std::fs::rename(unpacked.join(node.dir.file_name().unwrap()), &node.dir).unwrap();
    }
    assert!(test.cluster.nodes[2].dir.join("db/wide.db-incoming").exists());
    for id in 1..=3 {
        test.start_node(id);
    }
    let recorded = Verdicts::from_lines(&std::fs::read_to_string(unpacked.join("said")).unwrap());
    assert!(recorded.acked.len() > 20);
    let mut fixture = Fixture::resume(test, recorded);
    // All nodes have new addresses, which the membership must reflect.
    (1..=3).for_each(|id| wait_addresses(&fixture, id));
    println!("{} transactions", fixture.check());
    let found = |fixture: &Fixture, id: u64| {
        let file = fixture.test.node(id).database(WIDE.0);
        rows(&file, "SELECT count(*) FROM t; PRAGMA integrity_check")
    };
    fixture.test.wait_applied(WIDE.0);
    for id in 1..=3 {
        assert_eq!(found(&fixture, id), [WIDE.1.to_string().as_str(), "ok"], "node {id}");
    }
    let listed = get(&fixture.test.cluster.nodes[0].http, "/db/list").json();
    let names: Vec<_> =
        listed["databases"].as_array().unwrap().iter().map(|db| db["name"].as_str().unwrap()).collect();
    assert_eq!(names, [DATABASE, WIDE.0]);

    // The removed node can't rejoin.
    let fourth = fixture.test.cluster.add().unwrap();
    fixture.test.start_node(fourth);
    assert!(!fixture.test.wait_exit(fourth).success());
    let log = fixture.test.node(fourth).log();
    assert!(log.contains("node id 4 was removed from this cluster"), "{log}");
    fixture.test.cluster.forget(fourth).unwrap();

    // The cluster accepts writes and restarts normally.
    for id in 1..=3 {
        let mut app = fixture.app(id);
        fixture.must_write(&mut app);
        app.quit();
        fixture.test.stop(id);
        fixture.restart(id);
    }
    fixture.check();
}

/// Writes transactions over HTTP, on one node after the other, as the apps of [`Fixture`] write theirs.
fn write_over_http(addresses: &[String], journal: &Mutex<Verdicts>, first: u64, is_over: &AtomicBool) {
    for (n, address) in (first..).zip(addresses.iter().cycle()) {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        journal.lock().unwrap().tried.insert(n);
        let parts = (0..4).map(|part| json!(["INSERT INTO log VALUES (?, ?, 'over HTTP')", n, part]));
        let total = json!("UPDATE total SET n = n + 1");
        let body = Value::Array(parts.chain([total]).collect()).to_string();
        let path = format!("/db/execute?db={DATABASE}&transaction&timeout=5s");
        // A node doesn't respond during its upgrade. An error may also hide a commit.
        let Ok(response) = request(address, "POST", &path, &[], body.as_bytes()) else { continue };
        let done = response.status == 200 && !response.body.contains("error");
        if done {
            journal.lock().unwrap().acked.insert(n);
        }
    }
}

/// The number of HTTP writes acknowledged so far.
fn acked_over_http(fixture: &Fixture, first: u64) -> usize {
    fixture.verdicts().acked.range(first..).count()
}

/// Three nodes of a released build, and the tables that the apps write.
fn start_released(released: &Programs, flags: &[&str]) -> Fixture {
    let mut test = TestCluster::prepare(3, flags);
    test.cluster.nodes.iter_mut().for_each(|node| node.program.clone_from(&released.quire));
    test.cluster.start().unwrap();
    Fixture::on(test)
}

/// Restarts a node with the current build.
fn upgrade(fixture: &mut Fixture, node: u64) {
    fixture.test.stop(node);
    fixture.test.node_mut(node).program.clone_from(&programs().quire);
    fixture.restart(node);
}

#[test]
fn a_released_cluster_is_upgraded_node_by_node_under_writes() {
    let Some(released) = previous() else { return };
    let mut fixture =
        start_released(released, &[QUICK_ELECTIONS, "--commit-timeout-ms 5000 --checkpoint-mib 1"]);
    // Apps are upgraded when they are restarted, before their node or after it.
    let mut apps: Vec<App> = (1..=3)
        .flat_map(|node| [(node, &released.extension), (node, &programs().extension)])
        .map(|(node, extension)| fixture.app_with_extension(extension, node))
        .collect();
    apps.iter_mut().for_each(|app| fixture.load(app));
    let addresses: Vec<String> = fixture.test.cluster.nodes.iter().map(|node| node.http.clone()).collect();
    let (journal, first, is_over) = (fixture.journal(), fixture.numbers(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _ends = StopOnDrop(&is_over);
        let writer = scope.spawn(|| write_over_http(&addresses, &journal, first, &is_over));
        let more = |fixture: &Fixture| {
            let goal = acked_over_http(fixture, first) + 3;
            fixture.wait_acks(20);
            let has_progressed = || acked_over_http(fixture, first) >= goal || writer.is_finished();
            fixture.test.wait("commits over HTTP", has_progressed);
        };
        more(&fixture);
        // The leader last, whichever it is by then.
        for left in (1..=3).rev() {
            let is_released = |id: &u64| fixture.test.node(*id).program == released.quire;
            let leader = fixture.leader();
            let old: Vec<u64> = (1..=3).filter(is_released).collect();
            assert_eq!(old.len(), left);
            upgrade(&mut fixture, old.iter().copied().find(|id| *id != leader).unwrap_or(leader));
            more(&fixture);
        }
    });
    for mut app in apps {
        app.request("stop", &["loaded"]);
        fixture.must_write(&mut app);
        app.quit();
    }
    println!("{} transactions, {} of them over HTTP", fixture.check(), acked_over_http(&fixture, first));
}

#[test]
fn an_app_with_the_released_extension_writes_on_a_current_node() {
    let Some(released) = previous() else { return };
    let fixture = Fixture::start(&["--part-kib", "64"]);
    for node in [fixture.leader(), fixture.followers()[0]] {
        let mut app = fixture.app_with_extension(&released.extension, node);
        fixture.must_write(&mut app);
        // A new database with URI parameters, and a multi-part transaction.
        let file = fixture.test.node(node).database(&format!("new-{node}"));
        let open = format!("open {}?vfs=quire&page_size=1024&reads=linearizable& 15", file.display());
        assert_eq!(app.request(&open, &["open", "closed"]), "open");
        app.rows("CREATE TABLE t(x)").unwrap();
        app.rows("INSERT INTO t SELECT randomblob(500000) FROM (VALUES (1), (2))").unwrap();
        assert_eq!(app.number("SELECT sum(length(x)) FROM t"), 1_000_000);
        assert_eq!(app.number("PRAGMA page_size"), 1024);
        assert_eq!(app.rows("PRAGMA quire_reads").unwrap(), ["linearizable"]);
        assert!(app.number("PRAGMA quire_barrier") > 0 && app.number("PRAGMA quire_index") > 0);
        let status: Value = serde_json::from_str(&app.rows("PRAGMA quire_status").unwrap()[0]).unwrap();
        assert_eq!(status["node_id"], node);
        app.quit();
    }
    // Two writers of both builds take turns.
    let node = fixture.followers()[0];
    let mut apps =
        [&released.extension, &programs().extension].map(|build| fixture.app_with_extension(build, node));
    apps.iter_mut().for_each(|app| fixture.load(app));
    fixture.wait_acks(40);
    for mut app in apps {
        app.request("stop", &["loaded"]);
        assert!(app.verdicts("ack") > 0);
        app.quit();
    }
    fixture.check();
}

/// Each transfer takes one term, so its target wins the first vote. The voters are first mostly released, then mostly
/// current.
#[test]
fn leadership_is_transferred_between_released_and_current_nodes() {
    let Some(released) = previous() else { return };
    let mut fixture = start_released(released, &["--election-timeout-ms 60000"]);
    for upgraded in [3, 2] {
        fixture.test.make_leader(1);
        upgrade(&mut fixture, upgraded);
        let address = &fixture.test.node(upgraded).http;
        fixture.test.wait("the upgraded node", || get(address, "/readyz?sync").status == 200);
        for to in [3, 1, 2, 3, 2, 1] {
            let term =
                |fixture: &Fixture| fixture.test.node(fixture.leader()).raft()["term"].as_u64().unwrap();
            fixture.test.wait_applied(DATABASE);
            let before = term(&fixture);
            fixture.test.make_leader(to);
            let logs = fixture.test.cluster.logs(25);
            assert_eq!(term(&fixture), before + 1, "to node {to}, after upgrading node {upgraded}\n{logs}");
            let mut app = fixture.app(to);
            fixture.must_write(&mut app);
            app.quit();
        }
    }
    fixture.check();
}

#[test]
fn a_stopping_leader_hands_over_to_a_released_node() {
    let Some(released) = previous() else { return };
    let mut fixture = start_released(released, &["--election-timeout-ms 60000"]);
    upgrade(&mut fixture, 3);
    fixture.test.wait("node 3 to be ready", || get(&fixture.test.node(3).http, "/readyz?sync").status == 200);
    fixture.test.make_leader(3);
    fixture.test.stop(3);
    let log = fixture.test.node(3).log();
    assert!(log.contains("has transferred its leadership: it is stopping"), "{log}");
    assert_ne!(fixture.leader(), 3);
}

#[test]
fn pipelined_writers_work_beside_released_apps_and_nodes() {
    let Some(released) = previous() else { return };
    const CURRENT: u64 = 3;
    let mut fixture = start_released(released, &[]);
    upgrade(&mut fixture, CURRENT);
    let pipelined = [CURRENT, CURRENT, 2].map(|node| {
        let mut app = fixture.idle_app();
        let file = fixture.test.node(node).database(DATABASE);
        let open = format!("open {}?vfs=quire&pipeline=on& 60", file.display());
        assert_eq!(app.request(&open, &["open", "closed"]), "open");
        assert_eq!(app.rows("PRAGMA quire_pipeline").unwrap(), ["on"]);
        app
    });
    let mut apps = Vec::from(pipelined);
    apps.push(fixture.app_with_extension(&released.extension, CURRENT));
    // First under a released leader, then with released followers.
    for leader in [1, CURRENT] {
        fixture.test.make_leader(leader);
        let goals: Vec<_> = apps.iter().map(|app| app.verdicts("ack") + 10).collect();
        apps.iter_mut().for_each(|app| fixture.load(app));
        let have_written = || apps.iter().zip(&goals).all(|(app, goal)| app.verdicts("ack") >= *goal);
        fixture.test.wait("commits of every app", have_written);
        for app in &mut apps {
            app.request("stop", &["loaded"]);
            assert_eq!(app.verdicts("refused") + app.verdicts("unknown"), 0, "{:?}", app.lines());
        }
        fixture.check();
    }
    apps.into_iter().for_each(App::quit);
}

#[test]
fn released_and_current_nodes_exchange_snapshots() {
    let Some(released) = previous() else { return };
    let flags = "--commit-timeout-ms 60000 --log-segment-mib 1 --log-retain-mib 0 --checkpoint-mib 1";
    let mut fixture = start_released(released, &[flags]);
    // First node 3 returns with the current build, under a released leader. Then node 3 leads, and node 2 returns with
    // the released build.
    for (leader, follower, program) in [(1, 3, &programs().quire), (3, 2, &released.quire)] {
        fixture.test.make_leader(leader);
        fixture.test.stop(follower);
        let mut app = fixture.app(leader);
        fixture.must_write(&mut app);
        // Purges that commit from the log, so that the follower needs a snapshot.
        let missed = fixture.test.node(leader).database_status(DATABASE)["index"].as_u64().unwrap();
        integrity::purge_log(&fixture, missed);
        fixture.test.node_mut(follower).program.clone_from(program);
        fixture.restart(follower);
        fixture.check();
        assert!(fixture.test.node(follower).raft()["purged_index"].as_u64() >= Some(missed));

        // The node continues from the snapshot, as a follower and as a writer.
        fixture.must_write(&mut app);
        app.quit();
        let mut app = fixture.app(follower);
        fixture.must_write(&mut app);
        app.quit();
        fixture.check();
    }
    for node in [1, 2] {
        upgrade(&mut fixture, node);
    }
    fixture.check();
}
