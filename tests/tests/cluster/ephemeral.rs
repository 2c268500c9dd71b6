//! `--ephemeral`: one container without a disk replaces another.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::encryption::new_key;
use anyhow::ensure;
use nix::sys::signal::Signal;
use quire_node::now;
use quire_node_apps::health::START_TIMEOUT;
use quire_node_archive::key::KEY_VARIABLE;
use quire_tests::archive::location;
use quire_tests::chaos::ephemeral::{Container, Platform};
use quire_tests::chaos::store::{Store, set_faults};
use quire_tests::cluster::{TestCluster, unique_loopback_address};
use quire_tests::released::previous;
use quire_tests::toolchains::run_step;
use quire_tests::{KillOnDrop, MAX_SCALED_TIMEOUT, admin, breakpoint, http, is_long, poll, seaweedfs, wait};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

fn mock(faults: &Value) -> Platform {
    let platform = Platform::new(Store::server(None).unwrap()).unwrap();
    inject(&platform, faults);
    platform
}

fn inject(platform: &Platform, faults: &Value) {
    let Store::Server(address, _) = &platform.store else { unreachable!() };
    set_faults(address, faults).unwrap();
}

/// Replaces a container that takes orders with uploads, and prints the outages.
fn replace_repeatedly(platform: Platform) {
    let count = if is_long("QUIRE_REPLACEMENTS") { 50 } else { 3 };
    let replaced = platform.run(|platform| {
        let (mut container, mut outages) = (platform.start_first()?, Vec::new());
        for _ in 0..count {
            outages.push(platform.replace(&mut container)?);
            println!("{:?}", outages[outages.len() - 1]);
            platform.check(&container)?;
        }
        let summary = |mut all: Vec<u64>| {
            all.sort_unstable();
            format!("{} ms in the median, and {} ms at most", all[count / 2], all[count - 1])
        };
        println!("{count} replacements have lost {} of {} orders", platform.lost(), platform.orders().len());
        println!("until the restore: {}", summary(outages.iter().map(|it| it.handover).collect()));
        println!("whole outage: {}", summary(outages.iter().map(|it| it.total).collect()));
        Ok(())
    });
    replaced.unwrap();
}

#[test]
fn overlapping_replacements_lose_nothing() {
    replace_repeatedly(mock(&json!({ "latency": 50 })));
}

#[test]
fn real_store_seaweedfs_hands_an_archive_over() {
    let address = SocketAddr::new(unique_loopback_address(), 9001);
    let dir = tempfile::tempdir().unwrap();
    let Some(server) = seaweedfs::start(address, dir.path()) else { return };
    let store = Store::Server(address.to_string(), server);
    replace_repeatedly(Platform::new(store).unwrap());
}

#[test]
fn an_encrypted_archive_is_handed_over_only_to_a_node_with_its_key() {
    let mut platform = mock(&json!({}));
    platform.variables.push(("QUIRE_ARCHIVE".into(), "age+s3://bucket/archive".into()));
    platform.variables.push((KEY_VARIABLE.into(), new_key()));
    let replaced = platform.run(|platform| {
        let mut container = platform.start_first()?;
        ensure!(!platform.start_with(&[(KEY_VARIABLE, &new_key())])?.wait_exit()?.success());
        platform.wait_serving(&mut container)?;
        ensure!(!container.log().contains("handed"), "a node without the key has disturbed the writer");
        platform.replace(&mut container)?;
        platform.check(&container)
    });
    replaced.unwrap();
}

#[test]
fn a_frozen_container_that_wakes_up_acknowledges_nothing() {
    for pipeline in ["off", "on"] {
        let mut platform = mock(&json!({}));
        platform.variables.push(("QUIRE_PIPELINE".into(), pipeline.into()));
        let woken = platform.run(|platform| {
            let mut old = platform.start_first()?;
            platform.freeze(&mut old);
            let frozen_at = now();
            let mut new = platform.start()?;
            platform.wait_serving(&mut new)?;
            // The old node can't even learn of its successor.
            inject(platform, &json!({ "refuse": 1 }));
            platform.thaw(&mut old);
            let response =
                http::post(&old.api(), "/db/execute?db=app", r#"["INSERT INTO orders VALUES (0)"]"#);
            let refusal = "can't confirm that the archive is its own";
            if response.body.contains("waiting for another writer") {
                // The app has had the write lock, while its own commit was waiting for that refusal.
                wait("the app's refusal", || old.log().contains(refusal))?;
            } else {
                ensure!(response.body.contains(refusal), "{response:?}");
            }
            inject(platform, &json!({}));
            wait("the old container to stand by", || old.log().contains("stands by"))?;
            let late =
                platform.orders().into_iter().find(|it| it.container == old.number && it.sent > frozen_at);
            ensure!(late.is_none(), "the old container has acknowledged {late:?}");
            let entries = old.data_dir().read_dir()?.flatten();
            ensure!(
                entries.filter(|it| it.path().join("app.db").exists()).count() == 1,
                "nothing is set aside"
            );
            platform.wait_serving(&mut new)?;
            // Order 0 has no upload, so this would find it.
            platform.check(&new)?;
            // The old container's uploads have diverged, and it must still be able to return.
            platform.stop(&mut new)?;
            platform.wait_serving(&mut old)?;
            platform.check(&old)
        });
        woken.unwrap();
    }
}

#[test]
fn a_successor_that_can_not_start_leaves_the_old_container_serving() {
    old_container_returns("1");
}

/// The successor exits and gives the archive back, without waiting for its platform to stop it.
#[test]
fn a_successor_that_responds_with_errors_leaves_the_old_container_serving() {
    old_container_returns("500");
}

fn old_container_returns(defect: &str) {
    let returned = mock(&json!({})).run(|platform| {
        let mut old = platform.start_first()?;
        ensure!(!platform.start_with(&[("BROKEN", defect)])?.wait_exit()?.success());
        wait("the handover", || old.log().contains("has handed its archive over"))?;
        platform.wait_serving(&mut old)?;
        platform.check(&old)?;
        wait("a healthy status", || admin::quire(&["status", "--http-addr", &old.api()]).status.success())?;
        platform.replace(&mut old)?;
        platform.check(&old)
    });
    returned.unwrap();
}

fn wait_status(container: &Container, code: i32, text: &str) -> anyhow::Result<()> {
    wait(text, || {
        let output = admin::quire(&["status", "--http-addr", &container.api()]);
        output.status.code() == Some(code) && String::from_utf8_lossy(&output.stdout).contains(text)
    })
}

/// In a long run, the successor gives up by itself. Otherwise its platform stops it.
#[test]
fn a_successor_that_hangs_is_reported_and_leaves_the_old_container_serving() {
    let returned = mock(&json!({})).run(|platform| {
        let mut old = platform.start_first()?;
        wait_status(&old, 0, "the only node is healthy")?;
        let mut new = platform.start_with(&[("BROKEN", "hang")])?;
        wait_status(&new, 1, "it isn't ready after 15s")?;
        if is_long("QUIRE_HUNG_START") {
            let status = poll(START_TIMEOUT, || Ok(new.exit_status()))?;
            ensure!(status.is_some_and(|it| !it.success()), "it keeps the archive");
            ensure!(new.log().contains("giving the archive back"));
        }
        platform.stop(&mut new)?;
        platform.wait_serving(&mut old)?;
        platform.check(&old)
    });
    returned.unwrap();
}

#[test]
fn a_stop_that_leaves_commits_out_of_the_archive_fails() {
    let stopped = mock(&json!({})).run(|platform| {
        let mut container = platform.start_first()?;
        container.terminate();
        ensure!(
            container.wait_exit()?.code() == Some(128 + Signal::SIGTERM as i32),
            "that isn't the app's status"
        );
        let mut container =
            platform.start_with(&[("QUIRE_ARCHIVE_INTERVAL", "60"), ("QUIRE_ARCHIVE_STOP_S", "1")])?;
        platform.wait_serving(&mut container)?;
        inject(platform, &json!({ "refuse": 1 }));
        container.terminate();
        ensure!(container.wait_exit()?.code() == Some(1), "the stop hasn't failed");
        ensure!(container.log().contains("the archive may lack this node's last commits"));
        Ok(())
    });
    stopped.unwrap();
}

/// The snapshot that follows a takeover must not overtake the transactions before it, as a kill would leave that gap.
#[test]
fn the_archive_has_no_gap_at_any_time_after_a_takeover() {
    let listed = mock(&json!({})).run(|platform| {
        let mut old = platform.start_first()?;
        platform.stop(&mut old)?;
        inject(platform, &json!({ "latency": 150 }));
        let _new = platform.start_with(&[("QUIRE_ARCHIVE_INTERVAL", "15")])?;
        let mut list = Command::new(&quire_tests::programs().quire);
        list.args(["restore", "--list"]).envs(platform.variables.clone());
        let mut listing = String::new();
        wait("an upload after the takeover", || {
            listing = String::from_utf8(list.output().unwrap().stdout).unwrap();
            // The takeover's own entry is 1000000000000.
            listing.matches("to entry 1000000000").count() > listing.matches("to entry 1000000000000").count()
        })?;
        ensure!(!listing.contains("states are missing"), "{listing}");
        Ok(())
    });
    listed.unwrap();
}

#[test]
fn the_status_says_what_a_kill_would_lose_and_that_commits_need_the_store() {
    let reported = mock(&json!({})).run(|platform| {
        let mut container = platform.start_first()?;
        wait_status(&container, 0, "one copy and the archive; a kill now would lose the commits of up to")?;
        inject(platform, &json!({ "refuse": 1 }));
        wait_status(&container, 1, "can't confirm that the archive is its own")?;
        wait_status(&container, 1, "keep this node running")?;
        // A platform would replace an unready container, and so lose its last commits.
        ensure!(http::get(&container.api(), "/readyz").status == 200);
        inject(platform, &json!({}));
        platform.wait_serving(&mut container)?;
        container.crash_node();
        platform.wait_serving(&mut container)?;
        platform.check(&container)
    });
    reported.unwrap();
}

fn lone_node(archive: &Path, flags: &str) -> TestCluster {
    TestCluster::prepare(1, &["--archive", &location(archive.display()), flags])
}

fn write(test: &TestCluster, sql: &str) {
    let body = json!([sql]).to_string();
    let post = || http::request(&test.node(1).http, "POST", "/db/execute", &[], body.as_bytes());
    test.wait(sql, || post().is_ok_and(|response| response.is_done()));
}

fn wait_unready(test: &TestCluster, why: &str) {
    let get = || http::request(&test.node(1).http, "GET", "/readyz", &[], b"");
    test.wait(why, || get().is_ok_and(|response| response.status == 503 && response.body.contains(why)));
}

fn count(test: &TestCluster) -> String {
    quire_tests::hosts::rows(&test.node(1).database("main"), "SELECT count(*) FROM t").concat()
}

#[test]
fn a_node_without_an_app_hands_over_and_returns() {
    let archive = tempfile::tempdir().unwrap();
    let (mut old, mut new) =
        (lone_node(archive.path(), "--ephemeral"), lone_node(archive.path(), "--ephemeral"));
    old.cluster.start().unwrap();
    write(&old, "CREATE TABLE t AS SELECT 1 AS n");
    new.cluster.start().unwrap();
    write(&new, "INSERT INTO t VALUES (2)");
    wait_unready(&old, "stands by");
    new.stop(1);
    write(&old, "INSERT INTO t VALUES (3)");
    assert_eq!(count(&old), "3");
    // A start on a directory that has stopped asks for the archive, as one on an empty directory does.
    new.start_node(1);
    write(&new, "INSERT INTO t VALUES (4)");
    assert_eq!(count(&new), "4");
    let status = || admin::quire(&["status", "--http-addr", &new.node(1).http]).stdout;
    new.wait("the upload", || String::from_utf8_lossy(&status()).contains("a kill now would lose no commit"));
}

/// Runs a node on this directory, which must refuse to start. Returns its error.
fn refusal(data_dir: &Path, flags: &[&str]) -> String {
    let (ip, mut log) = (unique_loopback_address(), tempfile::NamedTempFile::new().unwrap());
    let mut node = Command::new(&quire_tests::programs().quire);
    node.arg("node").arg("--data-dir").arg(data_dir).args(flags);
    node.args(["--http-addr", &format!("{ip}:4001"), "--raft-addr", &format!("{ip}:4002")]);
    let mut node = KillOnDrop(node.stderr(log.reopen().unwrap()).spawn().unwrap());
    wait("the refusal", || node.0.try_wait().unwrap().is_some()).unwrap();
    assert!(!node.0.wait().unwrap().success());
    std::io::read_to_string(&mut log).unwrap()
}

#[test]
fn a_stopped_directory_keeps_its_databases_until_an_archive_has_their_history() {
    let dir = tempfile::tempdir().unwrap();
    let [archive, other, moved] = ["archive", "other", "moved"].map(|name| dir.path().join(name));
    let mut lone = lone_node(&archive, "--ephemeral");
    lone.cluster.start().unwrap();
    write(&lone, "CREATE TABLE t AS SELECT 1 AS n");
    lone.stop(1);
    let (data_dir, key) = (lone.node(1).dir.clone(), lone.dir.path().join("cluster.key"));
    let refusal = |archive: &Path| {
        let url = location(archive.display());
        refusal(&data_dir, &["--ephemeral", "--archive", &url, "--cluster-key", key.to_str().unwrap()])
    };
    let copies = || {
        let entries = data_dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
        entries.filter(|path| path.join("main.db").exists()).count()
    };
    let why = refusal(&other);
    assert!(why.contains("--restore-from") && copies() == 1, "{why}");
    // The same URL may lead to another store.
    std::fs::rename(&archive, &moved).unwrap();
    std::fs::create_dir(&archive).unwrap();
    let why = refusal(&archive);
    assert!(why.contains("is empty") && copies() == 1, "{why}");
    std::fs::remove_dir_all(&archive).unwrap();
    std::fs::rename(&moved, &archive).unwrap();
    lone.start_node(1);
    write(&lone, "INSERT INTO t VALUES (2)");
    assert_eq!((count(&lone).as_str(), copies()), ("2", 1));
}

#[test]
fn an_ephemeral_copy_waits_for_the_original() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let from = format!("--restore-from {}", location(dirs[0].path().display()));
    let mut old = lone_node(dirs[0].path(), "--ephemeral");
    old.cluster.start().unwrap();
    write(&old, "CREATE TABLE t AS SELECT 1 AS n");
    let status = || admin::quire(&["status", "--http-addr", &old.node(1).http]).stdout;
    old.wait("the upload", || String::from_utf8_lossy(&status()).contains("would lose no commit"));
    // A node with a disk gets its copy at once.
    let mut copy = lone_node(dirs[1].path(), &from);
    copy.cluster.start().unwrap();
    write(&copy, "INSERT INTO t VALUES (0)");
    let mut new = lone_node(dirs[2].path(), &format!("--ephemeral {from}"));
    new.start_node(1);
    wait_unready(&new, "may still be writing it");
    write(&old, "INSERT INTO t VALUES (2)");
    old.stop(1);
    write(&new, "INSERT INTO t VALUES (3)");
    assert_eq!(count(&new), "3");
}

/// The steps of the manual. The takeovers only shorten their waits.
#[test]
fn after_a_switch_of_archives_the_old_one_is_refused() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [old_url, new_url] = [0, 1].map(|n| location(dirs[n].path().display()));
    let mut old = lone_node(dirs[0].path(), "--ephemeral");
    old.cluster.start().unwrap();
    write(&old, "CREATE TABLE t AS SELECT 1 AS n");
    old.stop(1);
    let mut switch = lone_node(dirs[0].path(), "--archive-takeover");
    switch.cluster.start().unwrap();
    let quire = |args: &[&str]| admin::quire(&[args, &["--http-addr", &switch.node(1).http]].concat());
    switch.wait("the switch", || quire(&["config", "set", "archive", &new_url]).status.success());
    switch.wait("the new archive", || {
        let status = String::from_utf8(quire(&["status"]).stdout).unwrap();
        status.lines().any(|line| line.contains(&new_url) && line.contains("up to date"))
    });
    switch.stop(1);
    let mut new = lone_node(dirs[1].path(), "--ephemeral --archive-takeover");
    new.cluster.start().unwrap();
    write(&new, "INSERT INTO t VALUES (2)");
    assert_eq!(count(&new), "2");
    let why = refusal(&new.dir.path().join("rollback"), &["--ephemeral", "--archive", &old_url]);
    assert!(why.contains("is out of date"), "{why}");
}

/// Until then the archive can't be restored, so a kill would lose everything.
#[test]
fn the_status_counts_all_commits_until_a_copy_is_uploaded() {
    let source = tempfile::tempdir().unwrap();
    let mut original = lone_node(source.path(), "--archive-interval 1");
    original.cluster.start().unwrap();
    write(&original, "CREATE TABLE t AS SELECT randomblob(8000000)");
    original.stop(1);
    let reported = mock(&json!({ "slow": 1 })).run(|platform| {
        let copy = platform.start_with(&[("QUIRE_RESTORE_FROM", &location(source.path().display()))])?;
        wait("the status", || {
            let status = admin::quire(&["status", "--http-addr", &copy.api()]).stdout;
            String::from_utf8_lossy(&status).contains("a kill now would lose all commits")
        })?;
        inject(platform, &json!({}));
        wait_status(&copy, 0, "a kill now would lose the commits of up to")
    });
    reported.unwrap();
}

#[test]
fn a_commit_during_which_its_node_was_replaced_is_not_acknowledged() {
    let archive = tempfile::tempdir().unwrap();
    let (mut old, mut new) =
        (lone_node(archive.path(), "--ephemeral"), lone_node(archive.path(), "--ephemeral"));
    old.node_mut(1).env = breakpoint::environment("gate.decided:2").unwrap();
    old.cluster.start().unwrap();
    write(&old, "CREATE TABLE t AS SELECT 1 AS n");
    let mut request = http::connect(&old.node(1).http, MAX_SCALED_TIMEOUT).unwrap();
    http::send(&mut request, "POST", "/db/execute", &[], br#"["INSERT INTO t VALUES (2)"]"#).unwrap();
    old.wait("the commit", || breakpoint::is_stopped(old.node(1).pid().unwrap()));
    new.cluster.start().unwrap();
    old.node(1).signal(Signal::SIGCONT).unwrap();
    // The node may stop before it gives up on the request.
    let response = http::read(&mut request);
    assert!(!response.as_ref().is_ok_and(http::Response::is_done), "{response:?}");
    wait_unready(&old, "stands by");
}

#[test]
fn a_node_with_a_disk_is_never_asked_for_its_archive() {
    let archive = tempfile::tempdir().unwrap();
    let (mut owner, mut stray) =
        (lone_node(archive.path(), "--changes *"), lone_node(archive.path(), "--ephemeral"));
    owner.cluster.start().unwrap();
    write(&owner, "CREATE TABLE t AS SELECT 1 AS n");
    let manifest = || std::fs::read_to_string(archive.path().join("quire.json")).unwrap_or_default();
    owner.wait("the manifest", || manifest().contains("writer"));
    stray.start_node(1);
    wait_unready(&stray, "may still be writing it");
    assert!(!archive.path().join(".takeovers").exists() && !manifest().contains("ephemeral"));
    // With the flag, the same node hands its archive over.
    owner.stop(1);
    owner.node_mut(1).flags.push("--ephemeral".into());
    owner.start_node(1);
    write(&stray, "INSERT INTO t VALUES (2)");
    assert_eq!(count(&stray), "2");
}

#[test]
fn the_flag_is_refused_without_an_archive_or_with_other_members() {
    let dir = tempfile::tempdir().unwrap();
    let archive = location(dir.path().join("archive").display());
    let empty = dir.path().join("empty");
    assert!(refusal(&empty, &["--ephemeral"]).contains("needs --archive"));
    let joins = ["--ephemeral", "--archive", &archive, "--join", "127.0.0.1:1"];
    assert!(refusal(&empty, &joins).contains("a cluster of one node"));

    let mut pair = TestCluster::start(2, &[]);
    pair.kill(1);
    let key = pair.dir.path().join("cluster.key");
    let flags = ["--ephemeral", "--archive", &archive, "--cluster-key", key.to_str().unwrap()];
    let why = refusal(&pair.node(1).dir, &flags);
    assert!(why.contains("has other members"), "{why}");

    let mut lone = lone_node(&dir.path().join("archive"), "--ephemeral");
    lone.cluster.start().unwrap();
    let key = lone.dir.path().join("cluster.key");
    let why = refusal(&empty, &["--join", &lone.node(1).raft, "--cluster-key", key.to_str().unwrap()]);
    assert!(why.contains("must stay alone"), "{why}");
    let unset = admin::quire(&["config", "unset", "archive", "--http-addr", &lone.node(1).http]);
    assert!(String::from_utf8_lossy(&unset.stderr).contains("keeps its archive"), "{unset:?}");
}

#[test]
fn a_release_restores_an_archive_that_was_handed_over() {
    let Some(released) = previous() else { return };
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let (mut old, mut new) = (lone_node(&archive, "--ephemeral"), lone_node(&archive, "--ephemeral"));
    old.cluster.start().unwrap();
    write(&old, "CREATE TABLE t AS SELECT 1 AS n");
    new.cluster.start().unwrap();
    write(&new, "INSERT INTO t VALUES (2)");
    old.stop(1);
    new.stop(1);
    let file = dir.path().join("restored.db");
    let mut restore = Command::new(&released.quire);
    run_step(restore.args(["restore", "--archive", &location(archive.display()), "--db", "main"]).arg(&file))
        .unwrap();
    assert_eq!(quire_tests::hosts::rows(&file, "SELECT count(*) FROM t"), ["2"]);
}
