//! What Quire refuses, how it reports that, and that other clients are unaffected: unresponsive nodes, violations of
//! the gate protocol, pragmas that would break replication, directories of other nodes, corrupt files, and full disks.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod directories;
mod disk;
mod external_changes;
mod fake_node;
mod file_faults;
mod gate_bypass;
mod messages;
mod offline_changes;
mod offline_validation;
mod permissions_and_paths;
mod socket;
mod versions;

use nix::sys::signal::Signal;
use quire_tests::cluster::{TestCluster, write_other_key};
use quire_tests::hosts::{Host, Load, Program, stock, uri};
use quire_tests::{programs, retry};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Asserts that a statement fails with "database is locked".
fn assert_locked(host: &mut Host, sql: &str) {
    let refused = host.sql(sql).unwrap_err();
    assert!(refused.contains("database is locked"), "{sql}: {refused}\n{}", host.log());
}

/// Asserts that an open fails cleanly, and that SQLite's error log contains `named`.
fn assert_open_fails(path: &Path, named: &str) {
    let mut host = Host::start(Program::Cli, Load::Vfs);
    let refused = host.connect(&uri(path)).unwrap_err();
    assert!(refused.contains("unable to open database"), "{refused}");
    assert!(host.log().contains(named), "{named:?} is not in: {}", host.log());
    host.close();
}

/// Retries a write until it succeeds.
fn write_with_retry(host: &mut Host, sql: &str) {
    retry(|| Ok(host.sql(sql)?)).unwrap_or_else(|why| panic!("{sql}: {why}\n{}", host.log()));
}

#[test]
fn a_dead_or_stopped_node_does_not_hang_apps() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(1, &["--commit-timeout-ms", "3000"]);
    let path = test.node(1).database("app");
    let socket = path.with_file_name("quire.sock");
    let mut host = Host::open(Program::Cli, &path);
    host.sql("CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    host.sql("PRAGMA busy_timeout = 0").unwrap();

    // A stopped node accepts connections but doesn't respond.
    test.node(1).signal(Signal::SIGSTOP).unwrap();
    assert_locked(&mut host, "INSERT INTO t VALUES (2)");
    assert_eq!(host.sql("SELECT count(*) FROM t").unwrap(), ["1"], "reads continue");
    assert_locked(&mut host, "BEGIN IMMEDIATE");
    assert!(host.log().contains(socket.to_str().unwrap()), "{}", host.log());
    assert_open_fails(&path, socket.to_str().unwrap());
    // Reads that need the node time out, too.
    host.sql("PRAGMA quire_reads = linearizable").unwrap();
    let unanswered = host.sql("SELECT count(*) FROM t").unwrap_err();
    assert!(unanswered.contains("disk I/O error"), "{unanswered}");
    assert!(host.log().contains("can't read app with reads=linearizable"), "{}", host.log());
    host.sql("PRAGMA quire_reads = local").unwrap();
    for pragma in ["quire_status", "quire_barrier"] {
        let unanswered = host.sql(&format!("PRAGMA {pragma}")).unwrap_err();
        assert!(unanswered.contains("did not respond: deadline passed"), "{pragma}: {unanswered}");
    }
    test.node(1).signal(Signal::SIGCONT).unwrap();
    write_with_retry(&mut host, "INSERT INTO t VALUES (2)");

    // In the middle of a transaction: the outcome can't be known, but the wait ends.
    host.sql("BEGIN; INSERT INTO t VALUES (3)").unwrap();
    test.node(1).signal(Signal::SIGSTOP).unwrap();
    let unknown = host.sql("COMMIT").unwrap_err();
    assert!(unknown.contains("disk I/O error"), "{unknown}");
    assert!(host.log().contains("unknown"), "{}", host.log());
    let _ = host.sql("ROLLBACK");
    assert_eq!(host.sql("SELECT count(*) FROM t WHERE a < 3").unwrap(), ["2"], "reads continue");
    test.node(1).signal(Signal::SIGCONT).unwrap();
    write_with_retry(&mut host, "INSERT INTO t VALUES (4)");

    // Dead: its socket is still there.
    test.kill(1);
    assert!(socket.exists());
    assert_open_fails(&path, socket.to_str().unwrap());
    assert_eq!(host.sql("SELECT count(*) FROM t WHERE a <> 3").unwrap(), ["3"], "reads continue");
    assert_locked(&mut host, "INSERT INTO t VALUES (5)");
    // After a restart, the same connection writes again.
    test.start_node(1);
    test.leader();
    write_with_retry(&mut host, "INSERT INTO t VALUES (5)");
    drop(Host::open(Program::Cli, &path));

    // A graceful stop removes the socket.
    host.close();
    test.stop(1);
    assert!(!socket.exists());
    assert_open_fails(&path, socket.to_str().unwrap());
    assert_open_fails(Path::new("/nonexistent/directory/app.db"), "/nonexistent/directory");
}

#[test]
fn operations_that_would_break_replication_are_refused() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    let mut host = Host::open(Program::Cli, &path);
    host.sql("CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    // Apps that set these on every connection get the same result as from a SQLite that can't change the mode.
    for (pragma, response) in [
        ("journal_mode = DELETE", "wal"),
        ("main.journal_mode = truncate", "wal"),
        ("journal_mode = MEMORY", "wal"),
        ("journal_mode(off)", "wal"),
        ("journal_mode = 'persist'", "wal"),
        ("journal_mode = WAL", "wal"),
        ("journal_mode", "wal"),
        ("locking_mode = EXCLUSIVE", "normal"),
        ("main.locking_mode = exclusive", "normal"),
        ("locking_mode", "normal"),
    ] {
        assert_eq!(host.sql(&format!("PRAGMA {pragma}")).unwrap(), [response], "{pragma}");
    }
    host.sql("PRAGMA wal_autocheckpoint = 1; INSERT INTO t VALUES (3); INSERT INTO t VALUES (4)").unwrap();
    // As in plain SQLite in WAL mode, the page size can't be changed.
    host.sql("PRAGMA page_size = 8192; VACUUM").unwrap();
    assert_eq!(host.sql("PRAGMA page_size").unwrap(), ["4096"]);

    for (parameter, why) in [
        ("immutable=1", "immutable"),
        ("nolock=1", "nolock"),
        ("page_size=1000", "page_size=1000"),
        ("page_size=512", "pages of 4096 bytes"),
    ] {
        let mut other = Host::start(Program::Cli, Load::Vfs);
        let refused = other.connect(&format!("{}&{parameter}", uri(&path))).unwrap_err();
        assert!(refused.contains("unable to open"), "{parameter}: {refused}");
        assert!(other.log().contains(why), "{parameter}: {}", other.log());
    }
    if Program::Apsw.is_available() {
        let mut deleter = Host::open(Program::Apsw, &path);
        for file in ["app.db-wal", "app.db-shm"] {
            let file = path.with_file_name(file);
            let refused = deleter.request(json!({ "delete": file })).unwrap_err();
            assert!(refused.contains("IOError"), "{refused}");
            assert!(deleter.log().contains("refused to delete"), "{}", deleter.log());
            assert!(file.exists());
        }
    }
    assert_eq!(host.sql("SELECT count(*) FROM t").unwrap(), ["3"]);
    host.close();
    test.assert_identical("app", &["SELECT count(*) FROM t"]);
}

/// A node process that isn't part of a [`quire_tests::TestCluster`].
struct Stray(Child);

impl Drop for Stray {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A new node with a member's id exits, and names that member. The member itself may join again.
#[test]
fn a_duplicate_node_id_is_refused() {
    let mut test = TestCluster::start(2, &["--log-segment-mib", "1"]);
    let key = test.dir.path().join("cluster.key");
    let taken = test.node(2).raft.clone();
    let stray = test.dir.path().join("stray");
    let run = |dir: &Path| {
        let mut command = Command::new(&programs().quire);
        command.args(["node", "--node-id", "2", "--join", &test.cluster.nodes[0].raft]).arg("--data-dir");
        command.arg(dir).args([
            "--http-addr",
            "127.0.0.1:0",
            "--raft-addr",
            "127.0.0.1:0",
            "--log-segment-mib",
            "1",
        ]);
        command.arg("--cluster-key").arg(&key).env("NO_COLOR", "1").stdin(Stdio::null()).output().unwrap()
    };
    let output = run(&stray);
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(!output.status.success(), "{printed}");
    let expected = format!("node id 2 belongs to the member at {taken}; give the new node an id of its own");
    assert!(printed.contains(&expected), "{printed}");
    let members = |test: &TestCluster| test.node(1).voters();
    assert_eq!(members(&test), Some(vec![1, 2]));

    // A restart of the member with its own directory and --join is a no-op.
    test.kill(2);
    test.start_node(2);
    let back = || test.node(2).voters() == Some(vec![1, 2]);
    test.wait("the member to be back", back);
    assert_eq!(members(&test), Some(vec![1, 2]));
}

#[test]
fn a_node_with_another_key_never_joins() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(1, &[]);
    let key = test.dir.path().join("other.key");
    write_other_key(&key);
    let id = test.cluster.add().unwrap();
    let log = test.dir.path().join("stray.log");
    let node = test.node(id);
    let mut command = Command::new(&programs().quire);
    command
        .arg("node")
        .args(["--node-id", "2", "--join", &test.cluster.nodes[0].raft])
        .arg("--data-dir")
        .arg(&node.dir);
    command.args(["--http-addr", &node.http, "--raft-addr", &node.raft]).arg("--cluster-key").arg(&key);
    let out = File::create(&log).unwrap();
    command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(out);
    let mut stray = Stray(command.spawn().unwrap());
    let printed = || std::fs::read_to_string(&log).unwrap();
    test.wait("the stray node to complain", || printed().contains("can't join yet"));
    let line = printed().lines().find(|line| line.contains("can't join yet")).unwrap().to_owned();
    println!("{line}");
    let address = &test.cluster.nodes[0].raft;
    assert!(line.contains(address.as_str()) && line.contains("key"), "names the peer and the reason: {line}");
    assert!(stray.0.try_wait().unwrap().is_none(), "it keeps retrying");

    // The cluster is unchanged, and the stray node has none of its databases.
    let path = test.node(1).database("app");
    let mut host = Host::open(Program::Cli, &path);
    host.sql("CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    assert_eq!(test.node(1).voters(), Some(vec![1]));
    assert!(!test.node(id).database("app").exists());
    assert_eq!(stock(&path, "SELECT a FROM t").unwrap(), "1");
}
