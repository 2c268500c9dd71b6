//! Changes to a database file while no node runs: reads, migrations, and restored backups. None of them may be lost
//! silently.

use crate::external_changes::quire;
use crate::offline_validation::adopt;
use crate::write_with_retry;
use quire_node::cli::verify::verify;
use quire_raft::rng::{self, Rng};
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, TestCluster};
use quire_tests::hosts::{Host, Program, stock};
use quire_tests::scaled_timeout;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub(crate) const COUNT: &str = "SELECT count(*) FROM orders";
pub(crate) const INSERT: &str = "INSERT INTO orders(what) VALUES ('by hand')";

/// How a node is shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shutdown {
    Stopped,
    Killed,
}

/// Starts nodes for [`write_and_shut_down`]. Those that will be killed must leave all their commits in the WAL.
fn start(nodes: u64, shutdown: Shutdown) -> TestCluster {
    TestCluster::start(nodes, if shutdown == Shutdown::Killed { &[NO_IDLE_CHECKPOINTS] } else { &[] })
}

/// Writes fifty orders through an app, and shuts down all nodes. Returns the former leader.
pub(crate) fn write_and_shut_down(test: &mut TestCluster, shutdown: Shutdown) -> u64 {
    let node = test.leader();
    let mut app = Host::open(Program::Cli, &test.node(node).database("app"));
    write_with_retry(&mut app, "CREATE TABLE orders(id INTEGER PRIMARY KEY, what TEXT)");
    for n in 1..=50 {
        write_with_retry(&mut app, &format!("INSERT INTO orders VALUES ({n}, hex(randomblob(300)))"));
    }
    assert_eq!(app.sql(COUNT).unwrap(), ["50"]);
    if shutdown == Shutdown::Killed {
        test.wait_applied("app");
        // The app's release arrives after its COMMIT has returned. Until then, nothing proves that the WAL has the commit.
        test.wait("the last publication to be recorded", || {
            let mut inspect = Command::new(&quire_tests::programs().quire);
            let output =
                inspect.args(["inspect", "db"]).arg(test.node(node).database("app")).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            text.lines()
                .rfind(|line| line.contains("  transaction "))
                .is_some_and(|line| !line.contains("not seen"))
        });
    } else {
        app.close();
    }
    for node in 1..=test.cluster.nodes.len() as u64 {
        match shutdown {
            Shutdown::Stopped => test.stop(node),
            Shutdown::Killed => test.kill(node),
        }
    }
    node
}

/// Starts all nodes, and checks that an app reads the expected value and can write.
fn restart_and_check(test: &mut TestCluster, first: u64, (sql, expected): (&str, &str)) {
    let nodes = test.cluster.nodes.len() as u64;
    test.start_node(first);
    (1..=nodes).filter(|node| *node != first).for_each(|node| test.start_node(node));
    test.leader();
    let mut app = Host::open(Program::Cli, &test.node(first).database("app"));
    assert_eq!(app.sql(sql), Ok(vec![expected.to_owned()]), "{}", test.cluster.logs(30));
    write_with_retry(&mut app, "CREATE TABLE IF NOT EXISTS after(a); INSERT INTO after VALUES (1)");
    assert_eq!(app.sql("PRAGMA integrity_check").unwrap(), ["ok"]);
    assert_eq!(app.sql("PRAGMA journal_mode").unwrap(), ["wal"]);
    app.close();
    let report = verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap();
    assert!(report.identical, "{:#?}\n{}", report.faults, test.cluster.logs(30));
    test.assert_identical("app", &[sql]);
    assert!(kept(test, first).is_empty());
}

/// Runs statements by a stock program that is killed before it closes the database.
pub(crate) fn write_and_die(path: &Path, sql: &str) {
    let mut killed = Command::new(Program::Cli.path());
    killed.arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut killed = killed.spawn().unwrap();
    let script = format!("{sql};\nSELECT 'done';\n.shell kill -9 $PPID\n");
    killed.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    let output = killed.wait_with_output().unwrap();
    assert!(!output.status.success() && output.stdout.starts_with(b"done"), "{output:?}");
}

/// The files that the node has finished keeping aside.
pub(crate) fn kept(test: &TestCluster, node: u64) -> Vec<PathBuf> {
    let directory = test.node(node).database("app").parent().unwrap().to_owned();
    let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let is_kept = |file: &str| file.contains(".found-") && !file.contains("-part");
    files.filter(|file| is_kept(file.to_str().unwrap())).collect()
}

/// The replica stays usable without a repair, even if it is the only one.
#[test]
fn a_stock_select_after_a_crash_changes_nothing() {
    if !Program::Cli.is_available() {
        return;
    }
    for nodes in [1, 3] {
        let mut test = start(nodes, Shutdown::Killed);
        let node = write_and_shut_down(&mut test, Shutdown::Killed);
        assert_eq!(stock(&test.node(node).database("app"), COUNT).as_deref(), Ok("50"));
        restart_and_check(&mut test, node, (COUNT, "50"));
        assert_eq!(
            test.node(node).database_status("app")["repairs"]["fences"],
            0,
            "{}",
            test.cluster.logs(30)
        );
    }
}

/// A stock program may commit between two starts of the node.
#[test]
fn offline_commits_are_adopted() {
    if !Program::Cli.is_available() {
        return;
    }
    let migration = "ALTER TABLE orders ADD COLUMN paid INTEGER DEFAULT 0; CREATE INDEX by_what ON orders(what); \
                     UPDATE orders SET paid = id % 2";
    let update = "UPDATE orders SET what = 'changed in place' WHERE id = 7";
    let cases = [
        (1, Shutdown::Stopped, migration, "SELECT sum(paid) FROM orders", "25"),
        (1, Shutdown::Stopped, update, "SELECT count(*) FROM orders WHERE what LIKE 'changed%'", "1"),
        (1, Shutdown::Killed, INSERT, COUNT, "51"),
        (1, Shutdown::Killed, "DELETE FROM orders WHERE id > 3; VACUUM", COUNT, "3"),
        (
            1,
            Shutdown::Stopped,
            "PRAGMA journal_mode = DELETE; INSERT INTO orders(what) VALUES ('x')",
            COUNT,
            "51",
        ),
        (3, Shutdown::Stopped, migration, "SELECT sum(paid) FROM orders", "25"),
        (3, Shutdown::Killed, INSERT, COUNT, "51"),
    ];
    for (nodes, shutdown, sql, query, expected) in cases {
        let mut test = start(nodes, shutdown);
        let node = write_and_shut_down(&mut test, shutdown);
        stock(&test.node(node).database("app"), sql).unwrap();
        restart_and_check(&mut test, node, (query, expected));
    }
}

/// A program that exits without closing the database leaves its commits in the WAL.
#[test]
fn commits_that_a_killed_program_leaves_in_the_wal_are_kept() {
    if !Program::Cli.is_available() {
        return;
    }
    for shutdown in [Shutdown::Stopped, Shutdown::Killed] {
        let mut test = start(1, shutdown);
        let node = write_and_shut_down(&mut test, shutdown);
        let path = test.node(node).database("app");
        write_and_die(&path, &format!("{INSERT};\n{INSERT}"));
        restart_and_check(&mut test, node, (COUNT, "52"));
    }
}

/// A backup that was copied over the database file while no node ran.
#[test]
fn a_backup_that_is_copied_over_the_file_is_adopted() {
    if !Program::Cli.is_available() {
        return;
    }
    for (nodes, shutdown) in [(1, Shutdown::Stopped), (1, Shutdown::Killed), (3, Shutdown::Stopped)] {
        let mut test = start(nodes, shutdown);
        let node = write_and_shut_down(&mut test, shutdown);
        let path = test.node(node).database("app");
        let backup = path.with_file_name("backup");
        stock(&path, &format!("VACUUM INTO '{}'", backup.display())).unwrap();
        stock(&backup, "DELETE FROM orders WHERE id > 20").unwrap();
        std::fs::copy(&backup, &path).unwrap();
        restart_and_check(&mut test, node, (COUNT, "20"));
    }
}

/// Its page size differs, so it can't be adopted. It may be the only copy, so it must not be lost either.
#[test]
fn a_different_database_that_replaces_the_file_is_kept_aside() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(1, &[]);
    let node = write_and_shut_down(&mut test, Shutdown::Stopped);
    let path = test.node(node).database("app");
    std::fs::remove_file(&path).unwrap();
    stock(
        &path,
        "PRAGMA page_size = 1024; CREATE TABLE orders(id, what); INSERT INTO orders VALUES (1, zeroblob(9000))",
    )
    .unwrap();
    test.start_node(node);
    test.wait("the file to be kept", || !kept(&test, node).is_empty());
    let kept = kept(&test, node).remove(0);
    assert_eq!(stock(&kept, COUNT).as_deref(), Ok("1"));
    let fenced = || test.node(node).database_status("app")["fenced"].as_str().map(str::to_owned);
    test.wait("the status to name the kept file", || {
        fenced().is_some_and(|why| why.contains(kept.to_str().unwrap()))
    });
    quire(&test, &["restore", kept.to_str().unwrap(), "--db", "app", "--force"]);
    let mut app = Host::open(Program::Cli, &path);
    assert_eq!(app.sql(COUNT).unwrap(), ["1"]);
    app.close();
}

/// Starts, stops, crashes and offline operations in random order: no commit is lost or resurrected.
#[test]
fn random_offline_operations_lose_no_commit() {
    if !Program::Cli.is_available() {
        return;
    }
    const STEPS: u32 = 60;
    let mut rng = Rng::new(rng::seed());
    let mut test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    let [backup, aside] = ["backup", "aside"].map(|name| path.with_file_name(name));
    let mut app = Host::open(Program::Cli, &path);
    write_with_retry(&mut app, "CREATE TABLE t(id INTEGER PRIMARY KEY, filling)");
    app.close();
    let (mut rows, mut saved) = (BTreeSet::new(), None);
    let mut done = Vec::new();
    for step in 0..STEPS {
        let insert = format!("INSERT INTO t VALUES ({step}, randomblob({}))", rng.below(9000));
        if test.node(1).is_running() {
            match rng.below(4) {
                0 => {
                    test.stop(1);
                    done.push("stop");
                }
                1 => {
                    test.kill(1);
                    done.push("kill");
                }
                _ => {
                    // After a crash, the node may be unable to prove which commits a change was made on.
                    let status = || test.node(1).database_status("app");
                    test.wait("a decision about the file", || {
                        let status = status();
                        status["fenced"].is_string() || status["unreadable"].is_null()
                    });
                    if let Some(why) = status()["fenced"].as_str() {
                        assert!(done.contains(&"kill"), "{why} after {done:?}");
                        let named =
                            kept(&test, 1).into_iter().find(|file| why.contains(file.to_str().unwrap()));
                        adopt(&test, 1, &named.unwrap_or_else(|| panic!("{why} after {done:?}")));
                    }
                    done.push("write");
                    let mut app = Host::open(Program::Cli, &path);
                    write_with_retry(&mut app, &insert);
                    rows.insert(step);
                    let found: Vec<u32> =
                        app.sql("SELECT id FROM t").unwrap().iter().map(|id| id.parse().unwrap()).collect();
                    assert!(
                        found.iter().eq(&rows),
                        "{found:?} instead of {rows:?} after {done:?}\n{}",
                        test.cluster.logs(40)
                    );
                    assert_eq!(app.sql("PRAGMA integrity_check").unwrap(), ["ok"], "{done:?}");
                    if rng.chance(500) {
                        app.close();
                    }
                }
            }
            continue;
        }
        done.push(match rng.below(9) {
            0 => {
                stock(&path, "SELECT count(*) FROM t").unwrap();
                "read"
            }
            1 => {
                stock(&path, &insert).unwrap();
                rows.insert(step);
                "change"
            }
            2 => {
                write_and_die(&path, &insert);
                rows.insert(step);
                "change and die"
            }
            3 => {
                let id = rng.below(u64::from(step) + 1) as u32;
                stock(&path, &format!("DELETE FROM t WHERE id = {id}; VACUUM")).unwrap();
                rows.remove(&id);
                "vacuum"
            }
            4 => {
                let _ = std::fs::remove_file(&backup);
                stock(&path, &format!("VACUUM INTO '{}'", backup.display())).unwrap();
                saved = Some(rows.clone());
                "back up"
            }
            5 if saved.is_some() => {
                // As SQLite's documentation requires, the old file's WAL must not remain.
                stock(&path, "PRAGMA wal_checkpoint").unwrap();
                std::fs::copy(&backup, &path).unwrap();
                // A file that equals an earlier state looks as if it had only lost its WAL, and would be rolled
                // forward.
                stock(&path, &format!("PRAGMA user_version = {}", step + 1)).unwrap();
                rows = saved.clone().unwrap();
                "copy the backup back"
            }
            6 => {
                std::fs::rename(&path, &aside).unwrap();
                std::fs::rename(&aside, &path).unwrap();
                "rename it twice"
            }
            _ => {
                test.start_node(1);
                test.leader();
                "start"
            }
        });
    }
}

/// The two histories conflict: the cluster's state wins, and the changed file is kept aside and reported.
#[test]
fn an_offline_change_that_conflicts_with_the_cluster_is_kept_aside() {
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(3, &[]);
    let node = test.leader();
    let mut app = Host::open(Program::Cli, &test.node(node).database("app"));
    write_with_retry(&mut app, "CREATE TABLE orders(id INTEGER PRIMARY KEY, what TEXT)");
    write_with_retry(&mut app, INSERT);
    app.close();
    test.wait_applied("app");
    test.stop(node);
    stock(&test.node(node).database("app"), &format!("{INSERT}; {INSERT}")).unwrap();
    let other = test.leader();
    let mut app = Host::open(Program::Cli, &test.node(other).database("app"));
    write_with_retry(&mut app, "DELETE FROM orders");
    app.close();
    test.start_node(node);
    test.wait("the file to be kept", || !kept(&test, node).is_empty());
    test.wait("the cluster's state", || test.node(node).database_status("app")["unreadable"].is_null());
    test.assert_identical("app", &[COUNT]);
    let kept = kept(&test, node).remove(0);
    assert_eq!(stock(&kept, COUNT).as_deref(), Ok("3"));
    assert!(test.node(node).log().contains(kept.to_str().unwrap()));
}
