//! A full disk on the leader, which then steps down, on a follower, and on a node that receives a snapshot. Writes
//! there fail with a clear error and continue elsewhere, reads continue, and the node recovers once space is free.

use quire_node::cli::local::LocalNode;
use quire_tests::admin::quire;
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::{Host, Program, skip, stock};
use quire_tests::http::{get, snapshot};
use quire_tests::standby::Standby;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A small file system in memory.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(path: &Path, mib: u32) -> anyhow::Result<Tmpfs> {
        std::fs::create_dir_all(path).unwrap();
        mount(path, &format!("mode=0755,size={mib}m"))?;
        Ok(Tmpfs(path.to_owned()))
    }

    fn grow(&self, mib: u32) {
        mount(&self.0, &format!("remount,size={mib}m")).unwrap();
    }
}

fn mount(path: &Path, options: &str) -> anyhow::Result<()> {
    let output = Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(path).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_leader_with_a_full_disk_hands_over_and_serves_reads() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test =
        TestCluster::prepare(3, &["--log-segment-mib 1 --checkpoint-mib 1 --commit-timeout-ms 10000"]);
    // Only root may mount, so the test is skipped for other users.
    let dir = test.node(1).dir.clone();
    let tmpfs = match Tmpfs::mount(&dir, 24) {
        Ok(tmpfs) => tmpfs,
        Err(why) => return skip(&format!("a small tmpfs, which only root may mount: {why}")),
    };
    test.cluster.start().unwrap();
    assert_eq!(test.leader(), 1);

    let path = test.node(1).database("app");
    let mut host = Host::open(Program::Cli, &path);
    host.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, b)").unwrap();
    host.sql("PRAGMA busy_timeout = 500").unwrap();
    let mut reader = Host::open(Program::Cli, &path);
    // The database grows, so that neither a checkpoint nor a purge of the log frees space for long.
    let write = |host: &mut Host, n: u32| {
        host.sql(&format!("INSERT OR REPLACE INTO t VALUES ({n}, randomblob(60000))")).map(drop)
    };
    let mut acknowledged = 0;
    let refused = loop {
        match write(&mut host, acknowledged + 1) {
            Ok(()) => acknowledged += 1,
            Err(why) => break why,
        }
        assert!(acknowledged < 2000, "the disk never fills");
    };
    println!("after {acknowledged} commits: {refused}\n{}", host.log());
    // The first writer to hit the full disk may be inside COMMIT, where SQLite can only report an I/O error.
    let clear = ["database is locked", "database or disk is full"].iter().any(|text| refused.contains(text));
    let explained = refused.contains("disk I/O error") && host.log().contains("quire: ");
    assert!(clear || explained, "{refused}\n{}", host.log());
    assert!(acknowledged > 50, "{acknowledged}");

    // Another node becomes leader and accepts writes. This one reports why it refuses them.
    let moved = || matches!(test.node(2).leader(), Some(2 | 3));
    test.wait("another node to lead", moved);
    let has_stepped_down = || !test.node(1).is_leader() && test.node(1).store()["disk_full"].is_string();
    test.wait("the old leader to report its full disk", has_stepped_down);
    let mut elsewhere = Host::open(Program::Cli, &test.node(2).database("app"));
    elsewhere.sql("PRAGMA busy_timeout = 20000").unwrap();
    for n in 1..=40 {
        let sql = format!("INSERT INTO t VALUES ({}, randomblob(60000))", 10_000 + n);
        crate::write_with_retry(&mut elsewhere, &sql);
    }
    let is_full = || {
        let response = get(&test.node(1).http, "/readyz");
        response.status == 503 && response.body.contains("[-]disk ")
    };
    test.wait("the node to report its full disk", is_full);
    // The status must not suggest a restore, which would replace the other nodes' intact replicas.
    let ready = get(&test.node(1).http, "/readyz").body;
    assert!(!ready.contains("quire restore"), "{ready}");
    for node in 1..=3 {
        let status = quire(&["status", "--http-addr", &test.node(node).http]);
        let printed = String::from_utf8_lossy(&status.stdout);
        assert!(
            status.status.code() == Some(1) && printed.contains("the disk is full"),
            "node {node}: {printed}"
        );
    }
    let why = host.sql("INSERT INTO t VALUES (20000, 1)").unwrap_err();
    assert!(why.contains("full"), "{why}\n{}", host.log());

    // The node stays up, and acknowledged commits are still readable.
    let rows = format!("SELECT count(*), sum(length(b)) FROM t WHERE id <= {acknowledged}");
    let expected = format!("{acknowledged}|{}", acknowledged * 60000);
    assert_eq!(reader.sql(&rows).unwrap(), [expected.as_str()]);
    for node in 1..=3 {
        assert!(test.node(node).is_responding(), "node {node}");
    }
    for node in 2..=3 {
        assert_eq!(stock(&test.node(node).database("app"), &rows).unwrap(), expected, "node {node}");
        let integrity = stock(&test.node(node).database("app"), "PRAGMA integrity_check");
        assert_eq!(integrity.unwrap(), "ok", "node {node}");
    }
    drop(elsewhere);

    tmpfs.grow(200);
    test.wait("the node to detect free space", || {
        test.node(1).store().get("disk_full") == Some(&Value::Null)
    });
    host.sql("PRAGMA busy_timeout = 20000").unwrap();
    crate::write_with_retry(&mut host, "INSERT INTO t VALUES (100000, 'again')");
    drop((host, reader));
    test.assert_identical("app", &["SELECT id, hex(b) FROM t"]);
}

/// Followers with full disks lose their leader. The log accepts no writes, and the Raft core waits for it to save a
/// vote. That must not block shutdown, and requests to the core must still complete.
#[test]
fn nodes_stop_while_a_vote_waits_for_disk_space() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::prepare(3, &[QUICK_ELECTIONS, "--log-segment-mib 1 --checkpoint-mib 1"]);
    let mut disks = Vec::new();
    for node in &mut test.cluster.nodes {
        match Tmpfs::mount(&node.dir, if node.id == 1 { 64 } else { 12 }) {
            Ok(disk) => disks.push(disk),
            Err(why) => return skip(&format!("a small tmpfs, which only root may mount: {why}")),
        }
    }
    test.cluster.start().unwrap();
    let mut host = Host::open(Program::Cli, &test.node(1).database("app"));
    host.sql("CREATE TABLE t(b)").unwrap();
    host.sql("PRAGMA busy_timeout = 500").unwrap();
    let has_logged = |node: &LocalNode, what: &str| node.log().contains(what);
    let waiting = || {
        // The write may succeed or fail.
        let _ = host.sql("INSERT INTO t VALUES (randomblob(60000))");
        test.cluster.nodes[1..].iter().all(|node| has_logged(node, "the log accepts no entries"))
    };
    test.wait("the followers' logs to wait for free space", waiting);
    test.stop(1);
    let is_candidate =
        || test.cluster.nodes[1..].iter().any(|node| has_logged(node, "standing for election"));
    test.wait("a follower to stand for election", is_candidate);
    for id in 2..=3 {
        test.stop(id);
    }
    for node in &test.cluster.nodes {
        assert!(
            !has_logged(node, "a bug") && !has_logged(node, "didn't stop in time"),
            "{}",
            test.cluster.logs(60)
        );
    }
}

/// The refusal must come before the commit, because a commit that the node can't publish fences the database.
#[test]
fn a_pipelined_transaction_that_does_not_fit_is_refused() {
    let mut test = TestCluster::prepare(1, &[]);
    let directory = test.node(1).dir.join("db");
    let _tmpfs = match Tmpfs::mount(&directory, 16) {
        Ok(tmpfs) => tmpfs,
        Err(why) => return skip(&format!("a small tmpfs, which only root may mount: {why}")),
    };
    test.cluster.start().unwrap();
    let db = test.open(1, "app");
    db.execute_batch("PRAGMA quire_pipeline = on; CREATE TABLE t(a)").unwrap();
    let disk = nix::sys::statvfs::statvfs(&directory).unwrap();
    let free = (disk.blocks_available() * disk.fragment_size()) as usize;
    std::fs::write(directory.join("ballast"), vec![1; free - (2 << 20)]).unwrap();

    let error = db.execute("INSERT INTO t VALUES (zeroblob(3000000))", []).unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::DiskFull));
    let why: String = db.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap();
    assert!(why.contains("no room for the transaction"), "{why}");
    db.execute("INSERT INTO t VALUES (1)", []).unwrap();
    assert_eq!(db.query_row("SELECT count(*) FROM t", [], |row| row.get(0)), Ok(1));
}

/// The databases are on a disk of their own, and only that is full.
#[test]
fn a_full_database_disk_is_reported() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::prepare(1, &[]);
    let db = test.node(1).dir.join("db");
    let _tmpfs = match Tmpfs::mount(&db, 16) {
        Ok(tmpfs) => tmpfs,
        Err(why) => return skip(&format!("a small tmpfs, which only root may mount: {why}")),
    };
    test.cluster.start().unwrap();
    let mut host = Host::open(Program::Cli, &test.node(1).database("app"));
    host.sql("CREATE TABLE t(a)").unwrap();
    host.sql("INSERT INTO t VALUES (1)").unwrap();
    let ballast = db.join("ballast");
    // Leaves 512 KiB free, so that small writes would still succeed.
    let fill = || {
        let left = nix::sys::statvfs::statvfs(&db).unwrap();
        let left = left.blocks_available() * left.fragment_size();
        std::fs::write(&ballast, vec![1; left as usize - (512 << 10)]).unwrap();
    };
    fill();
    let metrics = |line: &str| get(&test.node(1).http, "/metrics").body.contains(line);
    let is_full = || {
        let ready = get(&test.node(1).http, "/readyz");
        let store = test.node(1).store();
        let why = store["disk_full"].as_str().unwrap_or_default();
        ready.status == 503
            && ready.body.contains("[-]disk ")
            && why.contains("left for the databases in")
            && metrics("\nquire_disk_full 1\n")
    };
    test.wait("the node to report its full disk", is_full);
    let why = host.sql("INSERT INTO t VALUES (2)").unwrap_err();
    assert!(
        why.contains("full") && host.log().contains("left for the databases in"),
        "{why}\n{}",
        host.log()
    );
    assert_eq!(host.sql("SELECT a FROM t").unwrap(), ["1"]);
    std::fs::remove_file(&ballast).unwrap();
    let has_space = || test.node(1).store()["disk_full"].is_null() && metrics("\nquire_disk_full 0\n");
    test.wait("the node to detect free space", has_space);
    host.sql("INSERT INTO t VALUES (3)").unwrap();
    assert_eq!(host.sql("SELECT a FROM t").unwrap(), ["1", "3"]);

    // `POST /snapshot` must blame the full disk, not a reader. This reader only keeps the pages in the WAL until the disk is
    // full.
    let reader = test.open(1, "app");
    reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    host.sql("INSERT INTO t VALUES (randomblob(900000))").unwrap();
    fill();
    reader.execute_batch("COMMIT").unwrap();
    let refused = snapshot(&test.node(1).http, "");
    assert!(refused.status == 503 && refused.body.contains("disk is full"), "{refused:?}");
}

/// Pages that were received before the disk filled up are kept, and the transfer resumes once there is space. The
/// source keeps committing meanwhile.
#[test]
fn a_transfer_waits_for_disk_space() {
    if !Program::Cli.is_available() {
        return;
    }
    let flags = "--log-segment-mib 1 --log-retain-mib 0 --checkpoint-mib 1 --part-kib 256";
    let mut test = TestCluster::start(1, &[flags]);
    let mut host = Host::open(Program::Cli, &test.node(1).database("app"));
    host.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, b)").unwrap();
    for n in 1..=30 {
        host.sql(&format!("INSERT INTO t VALUES ({n}, randomblob(1000000))")).unwrap();
    }
    test.wait("the log to be purged", || test.node(1).raft()["purged_index"].as_u64() > Some(10));

    let id = test.cluster.add().unwrap();
    let node = test.node_mut(id);
    node.set_flags(&["--non-voter", flags]);
    let tmpfs = match Tmpfs::mount(&node.dir, 20) {
        Ok(tmpfs) => tmpfs,
        Err(why) => return skip(&format!("a small tmpfs, which only root may mount: {why}")),
    };
    test.start_node(id);
    let mut progress = false;
    let stuck = || {
        let node = test.node(id);
        let arriving = node.store()["arriving"].as_array().cloned().unwrap_or_default();
        progress |=
            arriving.iter().any(|db| db["name"] == "app" && db["transfer"]["total"].as_u64() > Some(1000));
        node.log()
            .lines()
            .any(|line| line.contains("snapshot not received") && line.contains("No space left"))
    };
    test.wait("the disk to be full", stuck);
    let log = || test.node(id).log();
    for n in 31..=35 {
        host.sql(&format!("INSERT INTO t VALUES ({n}, randomblob(1000))")).unwrap();
    }
    assert!(progress, "it was not seen in the status");
    tmpfs.grow(200);
    test.wait_applied("app");
    let resumed = log().lines().any(|line| line.contains("resumed=") && !line.contains("resumed=0"));
    assert!(resumed, "{}", log());
    drop(host);
    test.assert_identical("app", &["SELECT id, hex(b) FROM t"]);
}

#[test]
fn a_node_with_a_full_disk_hands_its_app_over() {
    let mut test = TestCluster::prepare(3, &["--log-segment-mib 1 --checkpoint-mib 1"]);
    let dir = test.node(2).dir.clone();
    let _tmpfs = match Tmpfs::mount(&dir, 24) {
        Ok(tmpfs) => tmpfs,
        Err(why) => return skip(&format!("a small tmpfs, which only root may mount: {why}")),
    };
    test.cluster.start().unwrap();
    let app = || get(&test.node(1).http, "/nodes?ver=2&details").json()["apps"][0].clone();
    let _commands = [2, 3].map(|node| {
        let command = Standby::start(test.node(node), &[], &["sleep", "600"]);
        test.wait("the app", || app()["node"] == "2");
        command
    });
    assert!(std::fs::write(dir.join("filler"), vec![1; 24 << 20]).is_err());
    let tables = serde_json::json!(["CREATE TABLE t AS SELECT randomblob(4000000)"]);
    let written = quire_tests::http::post(&test.node(1).http, "/db/execute", &tables.to_string());
    assert_eq!(written.status, 200);
    test.wait("the handover", || app()["node"] == "3");
}

/// A standby with a full disk can't start the app, which can at least read where it is.
#[test]
fn an_app_stays_on_a_full_disk_until_its_standby_has_room() {
    let mut test = TestCluster::prepare(3, &["--log-segment-mib 1 --checkpoint-mib 1"]);
    let disks = match [2, 3].map(|id| Tmpfs::mount(&test.node(id).dir, 12)) {
        [Ok(active), Ok(standby)] => [active, standby],
        [Err(why), _] | [_, Err(why)] => {
            return skip(&format!("a small tmpfs, which only root may mount: {why}"));
        }
    };
    test.cluster.start().unwrap();
    let status = || get(&test.node(1).http, "/nodes?ver=2&details").json();
    let _commands = [2, 3].map(|node| {
        let command = Standby::start(test.node(node), &[], &["sleep", "600"]);
        test.wait("the app", || status()["apps"][0]["state"] == "running");
        command
    });
    test.wait("the standby", || status()["apps"][0]["ready"][0] == "3");
    let since = status()["apps"][0]["since"].take();
    assert!(std::fs::write(disks[0].0.join("filler"), vec![1; 12 << 20]).is_err());
    test.wait("the full disk", || status()["nodes"][1]["details"]["disk_full"].is_string());
    // A handover would begin within this time.
    std::thread::sleep(std::time::Duration::from_secs(6));
    test.wait("the same run of the app", || status()["apps"][0]["since"] == since);
    disks[1].grow(200);
    test.wait("the handover", || status()["apps"][0]["node"] == "3");
}
