//! More databases than a node keeps open: resource use stays bounded, closing and reopening loses nothing, and external
//! writes to a closed database are adopted or undone.
//!
//! The short form has 200 databases and 20 of them open, the long one (`QUIRE_MANY=long`, `QUIRE_LONG=1`) 5,000 and 256.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::cli::verify::verify;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::{Host, Load, Program, stock, uri};
use quire_tests::http::{ok, post};
use quire_tests::{is_long, programs, scaled_timeout, step};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// The maximum number of descriptors per open database, including its HTTP connections.
const DESCRIPTORS_PER_DATABASE: usize = 24;
/// Threads that create or write.
const CLIENTS: usize = 8;

struct Size {
    databases: usize,
    max_open: usize,
}

/// A node's resource use.
#[derive(Clone, Copy, Debug)]
struct Usage {
    descriptors: usize,
    maps: usize,
    threads: usize,
    resident_kib: usize,
}

fn usage(test: &TestCluster, node: u64) -> Usage {
    let pid = test.node(node).pid().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let number = |key: &str| {
        let line = status.lines().find(|line| line.starts_with(key)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    Usage {
        descriptors: std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count(),
        maps: std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().lines().count(),
        threads: number("Threads:"),
        resident_kib: number("VmRSS:"),
    }
}

fn address(test: &TestCluster, node: u64) -> String {
    test.node(node).http.clone()
}

/// The databases that a node has open.
fn open_databases(test: &TestCluster, node: u64) -> Vec<String> {
    let store = test.node(node).store();
    let open = store["databases"].as_array().unwrap().iter().filter(|db| db["open"] == true);
    open.map(|db| db["name"].as_str().unwrap().to_owned()).collect()
}

fn name(n: usize) -> String {
    format!("db{n}")
}

/// Runs `each` for every number, on [`CLIENTS`] threads.
fn in_parallel(numbers: usize, each: impl Fn(usize) + Sync) {
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let each = &each;
            scope.spawn(move || (client..numbers).step_by(CLIENTS).for_each(each));
        }
    });
}

#[test]
fn resource_use_is_bounded_with_many_databases() {
    if !Program::Cli.is_available() {
        return;
    }
    let size = match is_long("QUIRE_MANY") {
        true => Size { databases: 5000, max_open: 256 },
        false => Size { databases: 200, max_open: 20 },
    };
    let most = size.max_open.to_string();
    let flags = ["--max-open-databases", &most, "--idle-timeout-ms", "1000", "--http-threads", "2"];
    let mut test = TestCluster::start(3, &flags);
    let before: Vec<_> = (1..=3).map(|node| usage(&test, node)).collect();
    step("create", || {
        in_parallel(size.databases, |n| {
            ok(&address(&test, 1 + n as u64 % 3), &format!("/db/create?db={}", name(n)), "");
        });
    });
    report(&test, "created", &before, &size);
    for round in 0..2 {
        step("write", || {
            in_parallel(size.databases, |n| write(&test, 1 + (n + round) as u64 % 3, n, round));
        });
        report(&test, "written", &before, &size);
    }
    step("idle", || {
        for node in 1..=3 {
            let most = size.max_open.div_ceil(4);
            test.wait("idle databases to be closed", || open_databases(&test, node).len() <= most);
        }
    });
    report(&test, "idle", &before, &size);
    step("apps", || apps(&test, &size));
    step("verify", || {
        let time_limit = scaled_timeout() * if is_long("QUIRE_MANY") { 10 } else { 1 };
        let found = verify(&address(&test, 1), true, false, time_limit).unwrap();
        assert!(found.identical, "{:?}\n{}", found.faults, test.cluster.logs(20));
        assert!(found.databases.len() >= size.databases, "{}", found.databases.len());
    });
    report(&test, "verified", &before, &size);
    step("killed and started again", || {
        let leader = test.leader();
        let node = (1..=3).find(|node| *node != leader).unwrap();
        test.kill(node);
        test.start_node(node);
        test.wait("the node to be ready", || test.node(node).is_ready());
        test.wait("the open databases to be within the limit", || {
            open_databases(&test, node).len() <= size.max_open
        });
    });
    report(&test, "end", &before, &size);
}

/// A new member receives more databases than it can have open at once.
#[test]
fn a_member_with_few_descriptors_joins_many_databases() {
    const DESCRIPTORS: usize = 300;
    let databases = if is_long("QUIRE_MANY") { 2000 } else { 200 };
    let keep = ["--max-open-databases", "8", "--idle-timeout-ms", "1000", "--http-threads", "2"];
    let purge = ["--log-segment-mib", "1", "--log-retain-mib", "0", "--checkpoint-mib", "1"];
    let mut test = TestCluster::start(1, &[&keep[..], &purge[..]].concat());
    step("create", || {
        in_parallel(databases, |n| {
            ok(&address(&test, 1), &format!("/db/create?db={}", name(n)), "");
        });
        in_parallel(databases, |n| write(&test, 1, n, 0));
    });
    // Triggers a checkpoint of this database, and a write of the manifest.
    let response =
        ok(&address(&test, 1), "/db/execute?db=db0", r#"["INSERT INTO t VALUES (randomblob(3000000))"]"#);
    assert!(!response.contains("error"), "{response}");
    // Once the creations are purged from the log, the new member needs a snapshot.
    let created = Some(databases as u64);
    test.wait("the log to be purged", || test.node(1).raft()["purged_index"].as_u64() > created);

    let id = test.cluster.add().unwrap();
    test.node_mut(id).flags = test.node(1).flags.clone();
    let time_limit = scaled_timeout() * if is_long("QUIRE_MANY") { 10 } else { 2 };
    let mut most = 0;
    // The node is killed partway, and resumes.
    for (what, least) in [("some", databases / 4), ("all", databases)] {
        test.start_node(id);
        let pid = test.node(id).pid().unwrap();
        let limit = format!("--nofile={DESCRIPTORS}:{DESCRIPTORS}");
        let limited = Command::new("prlimit").args(["--pid", &pid.to_string(), &limit]).status();
        assert!(limited.unwrap().success());
        step(what, || {
            let known = |_: &_| {
                most = most.max(usage(&test, id).descriptors);
                test.node(id).store()["databases"].as_array().is_some_and(|all| all.len() >= least)
            };
            test.cluster.wait(&format!("{what} databases to arrive"), time_limit, known).unwrap();
        });
        if least < databases {
            test.kill(id);
        }
    }
    println!("{most} descriptors at most");
    let found = verify(&address(&test, 1), true, false, time_limit).unwrap();
    assert!(found.identical, "{:?}\n{}", found.faults, test.cluster.logs(20));
    assert!(found.databases.len() >= databases, "{}", found.databases.len());
    assert!(test.node(id).raft()["last_snapshot_index"].as_u64() > created, "{}", test.node(id).raft());
    let log = test.node(id).log();
    assert!(!log.contains("Too many open files"), "{log}");
    // The new member accepts writes.
    write(&test, id, databases / 2, 1);
}

/// Inserts a row into a database. The first round also creates the table.
fn write(test: &TestCluster, node: u64, n: usize, round: usize) {
    let sql = match round {
        0 => format!(r#"["CREATE TABLE t(a)", "INSERT INTO t VALUES ({n})"]"#),
        _ => format!(r#"["INSERT INTO t VALUES ({n})"]"#),
    };
    let path = format!("/db/execute?db={}&timeout=60s", name(n));
    let response = ok(&address(test, node), &path, &sql);
    assert!(!response.contains("error"), "{n}: {response}");
}

/// Prints the resource use of the nodes, and asserts that it is within bounds.
fn report(test: &TestCluster, what: &str, before: &[Usage], size: &Size) {
    for node in 1..=3 {
        let (now, before) = (usage(test, node), before[node as usize - 1]);
        println!("{what}, node {node}: {now:?}, {} open", open_databases(test, node).len());
        // The limit may be exceeded while the databases to evict are still in use.
        let open = size.max_open + 2 * CLIENTS;
        let bound = before.descriptors + DESCRIPTORS_PER_DATABASE * open;
        assert!(now.descriptors <= bound, "{what}, node {node}: {now:?}, before {before:?}");
        let bound = before.maps + DESCRIPTORS_PER_DATABASE * open;
        assert!(now.maps <= bound, "{what}, node {node}: {now:?}, before {before:?}");
        // The pools' threads, and one for each database that is written over HTTP.
        assert!(now.threads <= 128 + open, "{what}, node {node}: {now:?}, before {before:?}");
        let bound = before.resident_kib + 128 * 1024 + 16 * size.databases + 256 * open;
        assert!(now.resident_kib <= bound, "{what}, node {node}: {now:?}, before {before:?}");
    }
}

/// Apps open databases that are closed, on any node, read what is there, and write.
fn apps(test: &TestCluster, size: &Size) {
    for node in 1..=3 {
        let open = open_databases(test, node);
        let closed = (0..size.databases).map(name).filter(|name| !open.contains(name));
        for name in closed.step_by(size.databases / 5) {
            let mut host = Host::open(Program::Cli, &test.node(node).database(&name));
            let rows: usize = host.sql("SELECT count(*) FROM t").unwrap()[0].parse().unwrap();
            host.sql("INSERT INTO t VALUES (-1)").unwrap();
            assert_eq!(host.sql("SELECT count(*) FROM t").unwrap(), [(rows + 1).to_string()]);
            assert!(open_databases(test, node).contains(&name), "it is in use");
            host.close();
        }
    }
}

/// A cluster that keeps few databases open, with a row in each of the first `databases`.
fn start_with_few_open(nodes: u64, databases: usize) -> TestCluster {
    let test = TestCluster::start(nodes, &["--max-open-databases 8 --idle-timeout-ms 1000 --http-threads 2"]);
    for n in 0..databases {
        ok(&address(&test, 1), &format!("/db/create?db={}", name(n)), "");
        write(&test, 1, n, 0);
        test.wait_applied(&name(n));
    }
    test
}

#[test]
fn a_closed_database_is_dropped_and_its_name_reused() {
    let test = start_with_few_open(2, 1);
    let name = name(0);
    (1..=2).for_each(|node| wait_closed(&test, node, &name));
    let leader = address(&test, test.leader());
    ok(&leader, &format!("/db/drop?db={name}"), "");
    ok(&leader, &format!("/db/create?db={name}"), "");
    let response = ok(&leader, &format!("/db/execute?db={name}"), r#"["CREATE TABLE other(b)"]"#);
    assert!(!response.contains("error"), "{response}");
}

/// A connection that hasn't read yet holds no lock, so a node that restarts may leave its database closed, or open and close
/// it. The node must still build the wal-index for the connection's first statement.
#[test]
fn an_unused_connection_survives_a_restart_that_closes_its_database() {
    if !Program::Python.is_available() {
        return;
    }
    // A scrub would open the databases.
    let mut test = TestCluster::start(1, &["--max-open-databases 8 --scrub-rate-mib 0"]);
    for n in 0..8 {
        ok(&address(&test, 1), &format!("/db/create?db={}", name(n)), "");
        write(&test, 1, n, 0);
    }
    let restart = |test: &mut TestCluster| {
        test.stop(1);
        test.start_node(1);
        test.wait("the node to be ready", || test.node(1).is_ready());
    };
    // This leaves the WALs empty.
    restart(&mut test);
    let connect = |n: usize| {
        let Some(pipeline) = ["off", "on"].get(n % 3) else {
            let (mut run, file) = (Command::new(&programs().quire), format!("{}.db", name(n)));
            run.args(["run", "--supervise", "--db", &file, "--data-dir"]).arg(&test.node(1).dir);
            run.args(["--", "env", "/usr/bin/python3", "-I"]).current_dir(test.dir.path());
            run.env("XDG_CACHE_HOME", test.dir.path());
            let mut app = Host::start_with_command(Program::Python, run, Load::Nothing);
            app.connect(&file).unwrap();
            return app;
        };
        let mut app = Host::start(Program::Python, Load::Vfs);
        app.connect(&format!("{}&pipeline={pipeline}", uri(&test.node(1).database(&name(n))))).unwrap();
        app
    };
    let apps: Vec<_> = (2..8).map(connect).collect();

    restart(&mut test);
    for (n, mut app) in (2..).zip(apps) {
        if n >= 5 {
            write(&test, 1, n, 1);
            wait_closed(&test, 1, &name(n));
        }
        assert!(!open_databases(&test, 1).contains(&name(n)), "database {n}");
        assert_eq!(app.sql("SELECT count(*) > 0 FROM sqlite_master").unwrap(), ["1"], "database {n}");
        app.sql("PRAGMA busy_timeout = 20000; CREATE TABLE later(a)").unwrap();
        app.close();
    }
}

/// Waits until a node has closed a database.
fn wait_closed(test: &TestCluster, node: u64, name: &str) {
    let mut others = 1..;
    // The most recently used databases stay open, so this uses others.
    test.wait(&format!("{name} to be closed"), || {
        let path = format!("/db/create?db={name}-other{node}-{}", others.next().unwrap());
        // 503: the request timed out, and the database may exist by now.
        let created = post(&address(test, node), &path, "");
        assert!([200, 503].contains(&created.status), "{created:?}");
        if created.status == 200 {
            let path = path.replace("create", "query") + "&level=none";
            ok(&address(test, node), &path, r#"["SELECT 1"]"#);
        }
        !open_databases(test, node).contains(&name.to_owned())
    });
}

/// Stock SQLite writes to a database that a node has closed. A change in the file is adopted. A change in a WAL that
/// the writer still has open is undone.
#[test]
fn external_writes_to_a_closed_database_are_adopted_or_undone() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = &start_with_few_open(3, 3);
    let leader = test.leader();
    let node = if leader == 1 { 2 } else { 1 };
    for (n, stays_open) in [(1, false), (2, true)] {
        let (name, path) = (name(n), test.node(node).database(&name(n)));
        wait_closed(test, node, &name);
        let expected = stock(&path, "SELECT * FROM t").unwrap();
        let mut external = Host::start(Program::Cli, Load::Nothing);
        external.connect(path.to_str().unwrap()).unwrap();
        external.sql("PRAGMA wal_autocheckpoint = 0").unwrap();
        external.sql("INSERT INTO t VALUES ('forged'), ('forged')").unwrap();
        if !stays_open {
            external.close();
            let changed = stock(&path, "SELECT * FROM t").unwrap();
            assert!(changed.contains("forged"));
            // The next use of the database commits the change on all nodes.
            let others = (1..=3).filter(|other| *other != node);
            for node in std::iter::once(node).chain(others) {
                let (address, path) = (address(test, node), format!("/db/query?db={name}&level=none"));
                let rows = || post(&address, &path, r#"["SELECT a FROM t"]"#).body;
                test.wait("the change to be there", || rows().matches("forged").count() == 2);
            }
            assert_eq!(stock(&path, "SELECT * FROM t").unwrap(), changed);
        } else {
            assert_repaired(test, node, &name, &path, &expected);
            // The external writer sees the repaired state, too, and is locked out from now on.
            let refused = external.sql("INSERT INTO t VALUES ('forged')").unwrap_err();
            assert!(refused.contains("database is locked"), "{refused}");
            assert_eq!(external.sql("SELECT * FROM t").unwrap().join("\n"), expected);
            external.close();
        }
    }
}

/// Asserts that the next read detects the change, and that the replica is repaired from another node.
fn assert_repaired(test: &TestCluster, node: u64, name: &str, path: &Path, expected: &str) {
    let address = address(test, node);
    let read = || {
        let response = post(&address, &format!("/db/query?db={name}&level=none"), r#"["SELECT a FROM t"]"#);
        (response.status == 200).then(|| response.json())
    };
    let is_correct = |found: &Value| {
        let rows = found["results"][0]["values"].as_array().unwrap();
        !rows.iter().any(|row| row[0] == "forged")
    };
    let mut last = None;
    test.wait("the database to be repaired", || {
        last = read();
        // A read is either refused or correct.
        assert!(last.as_ref().is_none_or(is_correct), "{last:?}");
        last.is_some()
    });
    assert_eq!(stock(path, "SELECT * FROM t").unwrap(), expected);
    let status = test.node(node).database_status(name);
    assert!(status["repairs"]["installs"].as_u64() > Some(0), "{status}");
}
