//! Read consistency levels on every node, including one that lags, was deposed, or has no quorum. Also covers the
//! status pragmas.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use anyhow::{Context as _, anyhow};
use nix::sys::signal::Signal;
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::{Host, Load, Program, uri};
use quire_tests::retry;
use quire_vfs::gate::lock::GateLock;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

const NEWEST: &str = "SELECT max(n) FROM t";
/// For tests that wait until a read is refused.
const SHORT_READ_TIMEOUT: &str = "--commit-timeout-ms 5000";

/// The path of a follower's replica, once it has all commits.
fn follower_replica(test: &TestCluster) -> PathBuf {
    test.wait_applied("app");
    let leader = test.leader();
    test.node((1..=3).find(|id| *id != leader).unwrap()).database("app")
}

/// A host that reads at a level.
fn reader(program: Program, database: &Path, parameters: &str) -> Host {
    let mut host = Host::start(program, Load::Vfs);
    host.connect(&format!("{}{parameters}", uri(database))).unwrap();
    host
}

/// Writes a number through whichever node leads, and returns a host there.
fn write(test: &TestCluster, n: u32) -> Host {
    write_without(test, n, 0)
}

/// As [`write`], while one node is stopped: requests to it would time out.
fn write_without(test: &TestCluster, n: u32, stopped: u64) -> Host {
    let others = || test.cluster.nodes.iter().filter(|node| node.id != stopped);
    let written = retry(|| {
        let leader = others().find_map(|node| node.leader().filter(|id| *id != stopped));
        let leader = leader.context("there is no leader")?;
        let mut host = Host::start(Program::Cli, Load::Vfs);
        let written = host.connect(&uri(&test.node(leader).database("app"))).and_then(|()| {
            host.sql("PRAGMA busy_timeout = 2000")?;
            host.sql("CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY)")?;
            host.sql(&format!("INSERT OR IGNORE INTO t VALUES ({n})"))
        });
        written.map_err(|why| anyhow!("{why}\n{}", host.log()))?;
        Ok(host)
    });
    written.unwrap()
}

fn one(host: &mut Host, sql: &str) -> String {
    let rows = host.sql(sql).unwrap_or_else(|why| panic!("{sql}: {why}\n{}", host.log()));
    assert_eq!(rows.len(), 1, "{sql}: {rows:?}");
    rows.into_iter().next().unwrap()
}

/// Asserts that the statement fails, and that SQLite's error log has the cause.
fn fails(host: &mut Host, sql: &str, why: &str) {
    let error = host.sql(sql).unwrap_err();
    assert!(error.contains("disk I/O error"), "{sql}: {error}");
    assert!(host.log().contains(why), "{why:?} is not in: {}", host.log());
}

/// Retries the read, which is refused until a leader confirms it in time.
fn newest(host: &mut Host) -> Vec<String> {
    retry(|| host.sql(NEWEST).map_err(|why| anyhow!("{why}\n{}", host.log()))).unwrap()
}

#[test]
fn reads_honor_their_consistency_level() {
    if !Program::Cli.is_available() || !Program::Python.is_available() {
        return;
    }
    let test = TestCluster::start(3, &[]);
    let mut writer = write(&test, 1);
    let here = follower_replica(&test);

    // Linearizable and session reads see each commit immediately.
    let mut everywhere: Vec<_> = (1..=3)
        .map(|node| reader(Program::Python, &test.node(node).database("app"), "&reads=linearizable"))
        .collect();
    let mut session = reader(Program::Cli, &here, "");
    for n in 2..20 {
        writer.sql(&format!("INSERT INTO t VALUES ({n})")).unwrap();
        for host in &mut everywhere {
            assert_eq!(one(host, NEWEST), n.to_string());
        }
        let token = one(&mut writer, "PRAGMA quire_index");
        session.sql(&format!("PRAGMA quire_session = {token}")).unwrap();
        assert_eq!(one(&mut session, NEWEST), n.to_string());
    }
    pragmas(&test, &mut everywhere);
    drop(everywhere);
    test.assert_identical("app", &["SELECT * FROM t"]);
}

/// The replica lags because the test holds its gate lock, as a paused app would.
#[test]
fn a_lagging_replica_refuses_reads_that_would_be_too_stale() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = &TestCluster::start(3, &[SHORT_READ_TIMEOUT]);
    let writer = &mut write(test, 19);
    let here = &follower_replica(test);
    let mut local = reader(Program::Cli, here, "");
    let mut linearizable = reader(Program::Cli, here, "&reads=linearizable");
    let mut bounded = reader(Program::Cli, here, "&reads=bounded:100s");
    assert_eq!(one(&mut bounded, NEWEST), "19");
    let lock = GateLock::open(here, false).unwrap();
    assert!(lock.try_lock().unwrap());
    drop(write(test, 20));
    let token = one(writer, "PRAGMA quire_index");
    let mut session = reader(Program::Cli, here, "");
    session.sql(&format!("PRAGMA quire_session = {token}")).unwrap();
    for host in [&mut local, &mut bounded] {
        assert_eq!(one(host, NEWEST), "19", "these levels allow a stale read");
    }
    bounded.sql("PRAGMA quire_reads = 'bounded:1ms'").unwrap();
    for host in [&mut bounded, &mut session] {
        host.send(NEWEST);
    }
    fails(&mut linearizable, NEWEST, "app has not been brought up to entry");
    for host in [&mut bounded, &mut session] {
        let why = host.receive().unwrap_err();
        assert!(why.contains("disk I/O error"), "{why}");
    }
    // The reads complete as soon as the replica catches up.
    for host in [&mut linearizable, &mut session, &mut bounded] {
        host.send(NEWEST);
    }
    std::thread::sleep(Duration::from_millis(200));
    lock.unlock().unwrap();
    for host in [&mut linearizable, &mut session, &mut bounded] {
        assert_eq!(host.receive().unwrap(), ["20"], "{}", host.log());
    }
    // An open transaction keeps its snapshot.
    linearizable.sql("BEGIN").unwrap();
    assert_eq!(one(&mut linearizable, NEWEST), "20");
    drop(write(test, 21));
    assert_eq!(one(&mut linearizable, NEWEST), "20");
    linearizable.sql("COMMIT").unwrap();
    assert_eq!(one(&mut linearizable, NEWEST), "21");
    session.sql("PRAGMA quire_session = 99999999").unwrap();
    fails(&mut session, NEWEST, "this node lacks the log up to entry 99999999");
    for (parameter, why) in [
        ("reads=strong", "\"strong\" is not a valid read level: use local, session, linearizable"),
        ("session=abc", "\"abc\" is not a valid session token"),
    ] {
        let mut host = Host::start(Program::Cli, Load::Vfs);
        assert!(host.connect(&format!("{}&{parameter}", uri(here))).unwrap_err().contains("unable to open"));
        assert!(host.log().contains(why), "{}", host.log());
    }
}

/// A leader that was paused during an election doesn't know yet that it is deposed. It must not serve a stale
/// linearizable read.
#[test]
fn a_deposed_leader_serves_no_stale_read() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = &TestCluster::start(3, &[QUICK_ELECTIONS, "--commit-timeout-ms 60000"]);
    drop(write(test, 21));
    test.wait_applied("app");
    let old = test.leader();
    let mut linearizable = reader(Program::Cli, &test.node(old).database("app"), "&reads=linearizable");
    assert_eq!(newest(&mut linearizable), ["21"]);
    test.node(old).signal(Signal::SIGSTOP).unwrap();
    drop(write_without(test, 22, old));
    linearizable.send(NEWEST);
    test.node(old).signal(Signal::SIGCONT).unwrap();
    assert_eq!(linearizable.receive().unwrap(), ["22"], "{}", linearizable.log());
    test.assert_identical("app", &["SELECT * FROM t"]);
}

/// Without a quorum the latest commit can't be confirmed, but local reads still work.
#[test]
fn only_local_reads_are_served_without_a_quorum() {
    if !Program::Cli.is_available() || !Program::Python.is_available() {
        return;
    }
    let test = &TestCluster::start(3, &[SHORT_READ_TIMEOUT]);
    drop(write(test, 22));
    let leader = test.leader();
    let path = test.node(leader).database("app");
    let mut host = reader(Program::Cli, &path, "&reads=linearizable");
    let mut python = reader(Program::Python, &path, "&reads=bounded:1ms");
    assert_eq!(newest(&mut host), ["22"]);
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    for &id in &others {
        test.node(id).signal(Signal::SIGSTOP).unwrap();
    }
    fails(&mut host, NEWEST, "no leader has confirmed what is committed");
    assert!(host.log().contains("can't read app with reads=linearizable"), "{}", host.log());
    // By now the last confirmation is older than the bound.
    assert!(python.sql(NEWEST).unwrap_err().contains("disk I/O error"));
    let barrier = host.sql("PRAGMA quire_barrier").unwrap_err();
    assert!(barrier.contains("no leader has confirmed"), "{barrier}");
    host.sql("PRAGMA quire_reads = local").unwrap();
    assert_eq!(one(&mut host, NEWEST), "22");
    for &id in &others {
        test.node(id).signal(Signal::SIGCONT).unwrap();
    }
    drop(write(test, 23));
    host.sql("PRAGMA quire_reads = linearizable").unwrap();
    assert_eq!(newest(&mut host), ["23"]);
}

fn pragmas(test: &TestCluster, hosts: &mut [Host]) {
    let index: u64 = one(&mut hosts[0], "PRAGMA quire_barrier").parse().unwrap();
    let mut found = Vec::new();
    for (host, id) in hosts.iter_mut().zip(1..) {
        let reached: u64 = one(host, "PRAGMA quire_barrier").parse().unwrap();
        assert!(reached >= index);
        let status: Value = serde_json::from_str(&one(host, "PRAGMA quire_status")).unwrap();
        assert_eq!(status["node_id"], id, "{status:#}");
        assert_eq!((&status["database"], &status["fenced"]), (&"app".into(), &Value::Null), "{status:#}");
        assert_eq!(status["checksum"], one(host, "PRAGMA quire_checksum"));
        let position = one(host, "PRAGMA quire_index");
        assert_eq!(status["index"], position.parse::<u64>().unwrap());
        found.push((one(host, "PRAGMA quire_leader"), position, status["checksum"].clone()));
        let output = host.sql("PRAGMA quire_positon").unwrap_err();
        assert!(output.contains("quire_positon is not a Quire pragma; use one of quire_status"), "{output}");
    }
    let leader = test.leader();
    let expected = format!("{leader} {}", test.node(leader).http);
    for here in &found {
        assert_eq!(here.0, expected);
        assert_eq!((&here.1, &here.2), (&found[0].1, &found[0].2), "one state has one checksum");
    }
    // Hosts cache prepared statements, and each execution must still get a fresh result.
    let before = one(&mut hosts[0], "PRAGMA quire_index");
    drop(write(test, 0));
    one(&mut hosts[0], "PRAGMA quire_barrier");
    assert_ne!(one(&mut hosts[0], "PRAGMA quire_index"), before);
}
