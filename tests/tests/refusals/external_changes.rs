//! Frameworks, scripts and users empty, remove, rename and replace a database's files, on a leader and on a follower,
//! while the node is running or stopped. The node and its apps survive, other databases are served, and the database is
//! repaired automatically.

use crate::write_with_retry;
use quire_node::cli::verify::verify;
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, NodeState as _, TestCluster};
use quire_tests::hosts::{Host, Load, Program, skip, stock, uri};
use quire_tests::{http, scaled_timeout};
use rusqlite::Connection;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

/// An external change to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileChange {
    Emptied,
    Halved,
    /// Truncated by less than a page.
    Clipped,
    Removed,
    Renamed,
    /// Replaced by a copy of itself.
    Copied,
    /// Replaced by something else.
    Replaced,
    /// Overwritten in place, with its mtime restored.
    Overwritten,
    /// Left behind by a stock writer that was killed.
    LeftBehind,
}

use FileChange::*;

/// The changes to apply to each file suffix. Each case's database is named after it.
const CASES: &[(&str, &[FileChange])] = &[
    ("", &[Emptied, Halved, Removed, Renamed, Copied, Replaced, Overwritten]),
    ("-wal", &[Emptied, Halved, Removed, Renamed, Copied, Replaced]),
    ("-shm", &[Emptied, Halved, Removed, Renamed, Copied, Replaced]),
    ("-journal", &[LeftBehind]),
];
const ROWS: &str = "SELECT count(*), sum(length(b)), min(a) FROM t";

fn sibling(database: &Path, suffix: &str) -> PathBuf {
    PathBuf::from(format!("{}{suffix}", database.display()))
}

/// The journal that a killed writer leaves: SQLite would roll it back before it reads anything.
fn hot_journal(scratch: &Path) -> Vec<u8> {
    let path = scratch.join("killed.db");
    let _ = std::fs::remove_file(&path);
    let writer = Connection::open(&path).unwrap();
    let fill = "CREATE TABLE t(a, b); INSERT INTO t VALUES (1, zeroblob(90000)), (2, zeroblob(90000));";
    writer.execute_batch(fill).unwrap();
    writer.execute_batch("PRAGMA cache_size = 1; BEGIN; UPDATE t SET b = randomblob(90000)").unwrap();
    let journal = std::fs::read(sibling(&path, "-journal")).unwrap();
    assert!(journal.len() > 4096 && journal[0] != 0, "the journal is not hot");
    journal
}

fn change_file(database: &Path, suffix: &str, how: FileChange, scratch: &Path) {
    let path = sibling(database, suffix);
    let open = || File::options().write(true).open(&path).unwrap();
    match how {
        Emptied => open().set_len(0).unwrap(),
        Halved => {
            let len = std::fs::metadata(&path).unwrap().len();
            open().set_len(len / 2 / 4096 * 4096).unwrap();
        }
        Clipped => open().set_len(std::fs::metadata(&path).unwrap().len() - 200).unwrap(),
        Removed => std::fs::remove_file(&path).unwrap(),
        Renamed => std::fs::rename(&path, sibling(&path, ".old")).unwrap(),
        Copied => {
            let copy = scratch.join("copy");
            std::fs::copy(&path, &copy).unwrap();
            std::fs::rename(&copy, &path).unwrap();
        }
        Replaced => {
            let other = scratch.join("other.db");
            let _ = std::fs::remove_file(&other);
            let foreign = Connection::open(&other).unwrap();
            foreign.execute_batch("CREATE TABLE t(a, b); INSERT INTO t VALUES (99, zeroblob(9000))").unwrap();
            drop(foreign);
            std::fs::rename(&other, &path).unwrap();
        }
        Overwritten => {
            let file = open();
            let before = file.metadata().unwrap().modified().unwrap();
            file.write_all_at(&[0xa5; 600], 2 * 4096 + 1000).unwrap();
            file.set_modified(before).unwrap();
        }
        LeftBehind => std::fs::write(&path, hot_journal(scratch)).unwrap(),
    }
}

/// All cases, each with a database of its own.
fn cases(prefix: &str) -> Vec<(String, &'static str, FileChange)> {
    let all = CASES.iter().flat_map(|(suffix, changes)| changes.iter().map(move |change| (*suffix, *change)));
    all.map(|(suffix, how)| {
        let file = suffix.trim_start_matches('-');
        (
            format!("{prefix}-{}-{how:?}", if file.is_empty() { "db" } else { file }).to_lowercase(),
            suffix,
            how,
        )
    })
    .collect()
}

fn execute(address: &str, database: &str, sql: &str) -> String {
    let response =
        http::post(address, &format!("/db/execute?db={database}&timeout=60s"), &format!("[{sql:?}]"));
    assert_eq!(response.status, 200, "{database}: {sql}: {response:?}");
    assert!(!response.body.contains("error"), "{database}: {sql}: {response:?}");
    response.body
}

/// The response to a query on a node's local replica.
fn read(test: &TestCluster, node: u64, database: &str, sql: &str) -> String {
    let sql = sql.replace(' ', "+");
    let path = format!("/db/query?db={database}&level=none&q={sql}");
    let response = http::request(&test.node(node).http, "GET", &path, &[], b"");
    response.map_or_else(|error| error.to_string(), |response| response.body)
}

/// Waits until a database is served by a node, with these rows.
fn wait_intact(test: &TestCluster, node: u64, name: &str, rows: &str) {
    let what = format!("{name} to be intact on node {node}");
    let is_intact = || {
        test.node(node).database_status(name)["fenced"].is_null()
            && read(test, node, name, ROWS).contains(rows)
    };
    test.wait(&what, is_intact);
}

/// The leader, and a follower.
fn roles(test: &TestCluster) -> [u64; 2] {
    let leader = test.leader();
    [leader, (1..=3).find(|id| *id != leader).unwrap()]
}

fn create(test: &TestCluster, names: impl Iterator<Item = String>) {
    let address = test.cluster.nodes[0].http.clone();
    for name in names {
        // Not while a leader is being elected.
        let created = || http::post(&address, &format!("/db/create?db={name}"), "").status == 200;
        test.wait("a database to be created", created);
        execute(&address, &name, "CREATE TABLE t(a, b)");
        execute(&address, &name, "INSERT INTO t VALUES (1, randomblob(100000)), (2, randomblob(100000))");
        test.wait_applied(&name);
    }
}

/// Databases whose main file will be changed are checkpointed. The others keep their content in the WAL.
fn create_all(test: &TestCluster, cases: &[(String, &'static str, FileChange)]) {
    let of = |is_file| {
        let some = cases.iter().filter(move |(_, suffix, _)| suffix.is_empty() == is_file);
        some.map(|(name, ..)| name.clone())
    };
    create(test, of(true));
    let report = verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap();
    assert!(report.identical, "{:#?}", report.faults);
    create(test, of(false));
}

/// Every change to every file, on a leader and on a follower, both running and stopped.
#[test]
fn external_changes_to_files_are_detected_and_repaired() {
    if !Program::Cli.is_available() {
        return;
    }
    // The changed WALs must have commits that the database files lack.
    let mut test = TestCluster::start(3, &[NO_IDLE_CHECKPOINTS]);
    let scratch = test.dir.path().join("db-scratch");
    std::fs::create_dir(&scratch).unwrap();
    create(&test, ["witness".to_owned()].into_iter());
    for (n, role) in ["leader", "follower"].into_iter().enumerate() {
        let cases = cases(role);
        let node = roles(&test)[n];
        create_all(&test, &cases);
        let mut apps: Vec<_> = cases
            .iter()
            .map(|(name, ..)| {
                let mut app = Host::open(Program::Cli, &test.node(node).database(name));
                assert_eq!(app.sql(ROWS).unwrap(), ["2|200000|1"]);
                app
            })
            .collect();
        let pid = test.node(node).pid();
        for (name, suffix, how) in &cases {
            change_file(&test.node(node).database(name), suffix, *how, &scratch);
        }
        // Other databases are served meanwhile, and accept writes through every node.
        for other in 1..=3 {
            let address = test.node(other).http.clone();
            execute(&address, "witness", "UPDATE t SET a = a");
        }
        for (n, ((name, suffix, how), app)) in cases.iter().zip(&mut apps).enumerate() {
            let path = sibling(&test.node(node).database(name), suffix);
            let is_found = || {
                let log = test.node(node).log();
                let matches_case = |line: &str| match how {
                    Overwritten => line.contains(&format!("{name:?}")) && line.contains("changed or corrupt"),
                    _ => line.contains(path.to_str().unwrap()),
                };
                log.lines().any(matches_case)
            };
            test.wait(&format!("{how:?} {} to be detected", path.display()), is_found);
            // An app that had the database open gets correct rows or an error, and can continue after reopening it.
            if let Ok(rows) = app.sql(ROWS) {
                assert_eq!(rows, ["2|200000|1"], "{name}");
            }
            let writer = test.node(1 + n as u64 % 3).http.clone();
            execute(&writer, name, "INSERT INTO t VALUES (3, zeroblob(5))");
            wait_intact(&test, node, name, "[3,200005,1]");
            let mut again = Host::open(Program::Cli, &test.node(node).database(name));
            write_with_retry(&mut again, "INSERT INTO t VALUES (4, zeroblob(5))");
            assert_eq!(again.sql(ROWS).unwrap(), ["4|200010|1"], "{name}");
            again.close();
        }
        assert_eq!(test.node(node).pid(), pid);
        assert!(test.node(node).is_responding(), "node {node} is gone");
        apps.into_iter().for_each(Host::close);
    }
    println!("running: done");

    for (n, role) in ["leader", "follower"].into_iter().enumerate() {
        let cases = cases(&format!("stopped-{role}"));
        let node = roles(&test)[n];
        create_all(&test, &cases);
        // Every second database has an app that outlives the node, and keeps the old files open.
        let mut apps: Vec<_> = cases
            .iter()
            .step_by(2)
            .map(|(name, ..)| {
                let mut app = Host::open(Program::Cli, &test.node(node).database(name));
                assert_eq!(app.sql(ROWS).unwrap(), ["2|200000|1"]);
                (name, app)
            })
            .collect();
        // Killed, so that it leaves WALs.
        test.kill(node);
        for (name, suffix, how) in &cases {
            let path = test.node(node).database(name);
            if sibling(&path, suffix).exists() || *how == LeftBehind {
                change_file(&path, suffix, *how, &scratch);
            }
        }
        test.start_node(node);
        let address = test.node(node).http.clone();
        test.leader();
        let is_up = || test.node(node).is_responding();
        test.wait("the node to be up", is_up);
        execute(&address, "witness", "UPDATE t SET a = a");
        for (name, ..) in &cases {
            execute(&address, name, "INSERT INTO t VALUES (3, zeroblob(5))");
            wait_intact(&test, node, name, "[3,200005,1]");
        }
        for (name, app) in &mut apps {
            // A consistent state or an error, never a mix of states.
            if let Ok(rows) =
                app.sql("SELECT count(*), sum(length(b)), min(a), count(DISTINCT hex(b)) FROM t")
            {
                assert!(["2|200000|1|2", "3|200005|1|3"].contains(&rows[0].as_str()), "{name}: {rows:?}");
            }
            app.connect(&uri(&test.node(node).database(name))).unwrap();
            assert_eq!(app.sql(ROWS).unwrap(), ["3|200005|1"], "{name}");
        }
        apps.into_iter().for_each(|(_, app)| app.close());
    }
    println!("stopped: done");
    let report = verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap();
    assert!(report.identical, "{:#?}\n{}", report.faults, test.cluster.logs(30));
    for (name, ..) in ["leader", "follower"].iter().flat_map(|role| cases(role)) {
        for node in 1..=3 {
            assert_eq!(
                stock(&test.node(node).database(&name), ROWS).as_deref(),
                Ok("4|200010|1"),
                "{name} on {node}"
            );
        }
    }
}

/// Whether another file than `old` is at `path`. While `old` is open, its inode number is not reused.
fn is_replaced(path: &Path, old: &File) -> bool {
    path.metadata().is_ok_and(|new| new.ino() != old.metadata().unwrap().ino())
}

/// After the file is replaced, no second connection of the node may truncate the wal-index under the node's own mapping.
#[test]
fn a_replaced_database_file_does_not_crash_the_node() {
    let test = TestCluster::start(1, &[]);
    let address = test.cluster.nodes[0].http.clone();
    execute(&address, "main", "CREATE TABLE t(a, b)");
    execute(&address, "main", "INSERT INTO t VALUES (1, zeroblob(500000))");
    let path = test.node(1).database("main");
    let copy = test.dir.path().join("copy");
    std::fs::copy(&path, &copy).unwrap();
    let old = File::open(&copy).unwrap();
    std::fs::rename(&copy, &path).unwrap();
    // The node rebuilds the files without a peer, and loses nothing.
    let read = || read(&test, 1, "main", ROWS);
    let has_new_files = || {
        let _ = read();
        is_replaced(&path, &old)
    };
    test.wait("new files", has_new_files);
    wait_intact(&test, 1, "main", "[1,500000,1]");
    execute(&address, "main", "INSERT INTO t VALUES (2, zeroblob(5))");
    // Nothing is lost either when all of the database's files are removed.
    let old = File::open(&path).unwrap();
    for suffix in ["", "-wal", "-shm", "-quire", "-gate"] {
        std::fs::remove_file(sibling(&path, suffix)).unwrap();
    }
    test.wait("new files again", || is_replaced(&path, &old));
    wait_intact(&test, 1, "main", "[2,500005,1]");
    execute(&address, "main", "INSERT INTO t VALUES (3, zeroblob(5))");
    assert_eq!(stock(&path, "PRAGMA integrity_check").as_deref(), Ok("ok"));
    assert!(test.cluster.nodes[0].is_responding());
}

/// The leader must detect `: > t.db`, `rm t.db` and `rm t.db-wal`, because HTTP writes on all nodes depend on its files.
#[test]
fn writes_resume_after_the_leaders_files_are_emptied_or_removed() {
    let test = TestCluster::start(3, &[]);
    // Before its first checkpoint, an emptied file would lack nothing that the WAL doesn't have.
    create_all(&test, &[("app".to_owned(), "", Emptied)]);
    let [leader, _] = roles(&test);
    for (n, (suffix, how)) in [("", Emptied), ("", Removed), ("-wal", Removed)].into_iter().enumerate() {
        let path = test.node(leader).database("app");
        let old = File::open(&path).unwrap();
        change_file(&path, suffix, how, test.dir.path());
        for node in 1..=3 {
            let address = test.node(node).http.clone();
            execute(&address, "app", &format!("INSERT INTO t VALUES ({n}, zeroblob(1))"));
        }
        test.wait("new files", || is_replaced(&path, &old));
        wait_intact(&test, leader, "app", &format!("[{},{},0]", 5 + 3 * n, 200_003 + 3 * n));
    }
    if Program::Cli.is_available() {
        test.assert_identical("app", &[ROWS]);
    }
}

/// A commit right after the truncation restores the WAL's length, and the lost frames then read as zeros. Those zeros must
/// not be replicated.
#[test]
fn a_truncated_wal_is_detected_although_commits_extend_it_again() {
    // The lost frames must be the only copy of their pages.
    let flags = [NO_IDLE_CHECKPOINTS];
    for test in [TestCluster::start(3, &flags), TestCluster::start_pipelined(3, &flags)] {
        let [leader, follower] = roles(&test);
        let cases = [
            (leader, Emptied),
            (leader, Clipped),
            (follower, Emptied),
            (follower, Halved),
            (follower, Clipped),
        ];
        for (n, (node, how)) in cases.into_iter().enumerate() {
            let name = format!("app{n}");
            create(&test, [name.clone()].into_iter());
            let address = test.node(leader).http.clone();
            execute(&address, &name, "CREATE TABLE other(n)");
            test.wait_applied(&name);
            let path = test.node(node).database(&name);
            let old = File::open(&path).unwrap();
            change_file(&path, "-wal", how, test.dir.path());
            // On the leader, this write may be refused.
            let write = || {
                http::post(&address, &format!("/db/execute?db={name}"), r#"["INSERT INTO other VALUES (1)"]"#)
            };
            test.wait("a commit", || write().body.contains("rows_affected"));
            test.wait("new files", || is_replaced(&path, &old));
            for node in 1..=3 {
                wait_intact(&test, node, &name, "[2,200000,1]");
            }
        }
        let report = verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap();
        assert!(report.identical, "{:#?}", report.faults);
    }
}

/// The next commit of another node can extend the truncated WAL again, which leaves a hole.
#[test]
fn a_reader_gets_no_zeros_from_a_truncated_wal() {
    let test = TestCluster::start(3, &[NO_IDLE_CHECKPOINTS]);
    let [leader, follower] = roles(&test);
    let write = |sql: &str| _ = execute(&test.node(leader).http, "main", sql);
    let value = |end: char| format!("printf('%.5000c%.1000c', 'a', '{end}')");
    write(&format!("CREATE TABLE other(b); CREATE TABLE t AS SELECT {} b", value('a')));
    test.wait_applied("main");
    http::snapshot(&test.node(follower).http, "");
    // Only the row's overflow page changes.
    write(&format!("UPDATE t SET b = {}", value('b')));
    test.wait_applied("main");
    let reader = test.open(follower, "main");
    reader.execute_batch("BEGIN; SELECT b FROM other").unwrap();
    change_file(&test.node(follower).database("main"), "-wal", Emptied, test.dir.path());
    write("INSERT INTO other VALUES (randomblob(60000))");
    test.wait_applied("main");
    let read =
        reader.query_row(&format!("SELECT b = {} FROM t", value('b')), [], |row| row.get::<_, bool>(0));
    assert_ne!(read.ok(), Some(false));
}

/// The WAL is truncated after the transaction has spilled pages into it. They read back as zeros, which must not be
/// replicated.
#[test]
fn a_transaction_whose_spilled_pages_were_truncated_is_refused() {
    let test = TestCluster::start(3, &[]);
    let [_, follower] = roles(&test);
    let programs = [Program::Cli, Program::Apsw].into_iter().filter(|program| program.is_available());
    for (n, (program, how)) in
        programs.flat_map(|it| [Emptied, Halved, Clipped].map(|how| (it, how))).enumerate()
    {
        let name = format!("app{n}");
        create(&test, [name.clone()].into_iter());
        // This checkpoints the database, so that the transaction restarts the WAL.
        assert!(verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap().identical);
        let path = test.node(follower).database(&name);
        let mut app = Host::open(program, &path);
        app.sql("PRAGMA cache_size = 10; BEGIN IMMEDIATE; INSERT INTO t VALUES (3, randomblob(900000))")
            .unwrap();
        change_file(&path, "-wal", how, test.dir.path());
        let committed =
            app.sql("INSERT INTO t VALUES (4, randomblob(900000))").and_then(|_| app.sql("COMMIT"));
        assert!(committed.unwrap_err().contains("disk I/O error"), "{program:?}, {how:?}");
        app.close();
        execute(&test.node(follower).http, &name, "UPDATE t SET b = randomblob(100000)");
        for node in 1..=3 {
            wait_intact(&test, node, &name, "[2,200000,1]");
        }
    }
}

/// A transaction that inserts one row. If `ROLLBACK TO` discards a frame that was overwritten, as here, SQLite 3.31 and
/// 3.40 commit later frames without checksums.
fn insert_without_checksums(key: u32) -> String {
    format!(
        "PRAGMA cache_size = 10; PRAGMA cache_spill = 5; BEGIN IMMEDIATE; INSERT INTO t VALUES ({key}, 'x'); \
         SAVEPOINT s; INSERT INTO t SELECT value, printf('%.1000c', 'a') FROM generate_series(1, 200); \
         UPDATE t SET b = printf('%.1000c', 'b') WHERE rowid > 100; ROLLBACK TO s; COMMIT"
    )
}

/// After a crash, stock SQLite recovers only the frames before those without checksums, and must not copy them over the
/// checkpointed file. The node must not take such frames for a truncation either.
#[test]
fn commits_without_frame_checksums_survive_a_crash_and_a_stock_reader() {
    const COUNT: &str = "SELECT count(*) FROM t";
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(3, &[]);
    let [_, follower] = roles(&test);
    create(&test, ["app".to_owned()].into_iter());
    let path = test.node(follower).database("app");
    let mut app = Host::open(Program::Cli, &path);
    for key in 3..=5 {
        app.sql(&insert_without_checksums(key)).unwrap();
    }
    app.close();
    // This checkpoints the database.
    assert!(verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap().identical);
    test.kill(follower);
    assert_eq!(stock(&path, COUNT).unwrap(), "5");
    test.start_node(follower);
    test.assert_identical("app", &["SELECT * FROM t"]);
    assert_eq!(stock(&path, COUNT).unwrap(), "5");
}

/// The app stays connected, so the restarted node keeps the half-repaired WAL.
#[test]
fn an_interrupted_repair_of_frame_checksums_is_completed() {
    const COUNT: &str = "SELECT count(*) FROM t";
    if !Program::Cli.is_available() {
        return;
    }
    let mut test = TestCluster::start(3, &[]);
    let [_, follower] = roles(&test);
    create(&test, ["app".to_owned()].into_iter());
    test.stop(follower);
    test.start_with_fault(follower, Some("checksums.published"));
    test.wait_applied("app");
    let path = test.node(follower).database("app");
    let mut app = Host::open(Program::Cli, &path);
    app.sql(&insert_without_checksums(3)).unwrap();
    if !["3.31.", "3.40."].iter().any(|old| app.sql("SELECT sqlite_version()").unwrap()[0].starts_with(old)) {
        return skip("this sqlite3 isn't known to omit checksums, as 3.31 and 3.40 do");
    }
    test.wait_killed(follower);
    test.start_with_fault(follower, None);
    write_with_retry(&mut app, "INSERT INTO t VALUES (4, 'x')");
    app.close();
    // This checkpoints the database.
    assert!(verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap().identical);
    test.kill(follower);
    assert_eq!(stock(&path, COUNT).unwrap(), "4");
    test.start_node(follower);
    test.assert_identical("app", &["SELECT * FROM t"]);
}

/// The node starts even if a database's file is missing or a directory, or its side file is invalid.
#[test]
fn a_corrupt_database_does_not_prevent_startup() {
    let mut test = TestCluster::start(3, &[]);
    create(&test, ["bad", "worse", "worst", "good"].map(str::to_owned).into_iter());
    let [_, node] = roles(&test);
    test.stop(node);
    std::fs::remove_file(test.node(node).database("bad")).unwrap();
    std::fs::write(sibling(&test.node(node).database("worse"), "-quire"), "what is this").unwrap();
    // SQLite can't open a directory, so the database isn't served until it is removed.
    let worst = test.node(node).database("worst");
    std::fs::remove_file(&worst).unwrap();
    std::fs::create_dir(&worst).unwrap();
    test.start_node(node);
    let is_reported = || {
        let ready = http::request(&test.node(node).http, "GET", "/readyz", &[], b"");
        ready.is_ok_and(|response| {
            let line = response.body.lines().find(|line| line.contains("database worst")).map(str::to_owned);
            response.status == 503 && line.is_some_and(|line| line.contains(worst.to_str().unwrap()))
        })
    };
    test.wait("the node to report the database", is_reported);
    for name in ["good", "bad", "worse"] {
        wait_intact(&test, node, name, "[2,200000,1]");
    }
    let report = verify(&test.cluster.nodes[0].http, false, false, scaled_timeout()).unwrap();
    let matches_case = |fault: &String| fault.contains("worst") && fault.contains(&format!("node {node}"));
    assert!(report.faults.iter().any(matches_case), "{report:#?}");
    std::fs::remove_dir(&worst).unwrap();
    wait_intact(&test, node, "worst", "[2,200000,1]");
}

/// A stock writer that is killed while the node is stopped leaves the journal behind.
#[test]
fn a_hot_journal_does_not_keep_a_database_closed() {
    if !Program::Python.is_available() {
        return;
    }
    let mut test = TestCluster::start(3, &[]);
    create(&test, ["app".to_owned()].into_iter());
    let [_, node] = roles(&test);
    test.stop(node);
    let path = test.node(node).database("app");
    let killed = "import sqlite3, sys, os, signal\n\
        db = sqlite3.connect(sys.argv[1], isolation_level=None)\n\
        print(db.execute('PRAGMA journal_mode = DELETE').fetchone())\n\
        db.execute('PRAGMA cache_size = 1')\n\
        db.execute('BEGIN')\n\
        db.execute('UPDATE t SET b = randomblob(100000)')\n\
        os.kill(os.getpid(), signal.SIGKILL)";
    let output = Command::new(Program::Python.path()).args(["-c", killed]).arg(&path).output().unwrap();
    assert!(!output.status.success() && sibling(&path, "-journal").exists(), "{output:?}");
    test.start_node(node);
    wait_intact(&test, node, "app", "[2,200000,1]");
    let mut app = Host::start(Program::Python, Load::Vfs);
    app.connect(&uri(&path)).unwrap();
    assert_eq!(app.sql(ROWS).unwrap(), ["2|200000|1"]);
    app.close();
    assert!(!sibling(&path, "-journal").exists());
    test.assert_identical("app", &[ROWS]);
}

#[test]
fn a_change_with_a_preserved_mtime_is_detected_at_startup() {
    let mut test = TestCluster::start(3, &[]);
    create(&test, ["app".to_owned()].into_iter());
    let [_, node] = roles(&test);
    let address = test.cluster.nodes[0].http.clone();
    execute(&address, "app", "CREATE TABLE small(x)");
    execute(&address, "app", "INSERT INTO small VALUES ('written')");
    // All of it is in the file.
    assert!(verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap().identical);
    test.stop(node);
    let path = test.node(node).database("app");
    let before = std::fs::metadata(&path).unwrap().modified().unwrap();
    let size = std::fs::metadata(&path).unwrap().len();
    let writer = Connection::open(&path).unwrap();
    writer.execute_batch("UPDATE small SET x = 'changed'; PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    drop(writer);
    File::options().write(true).open(&path).unwrap().set_modified(before).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().len(), size);
    test.start_node(node);
    // Nothing shows that the file was written, so the difference is corruption.
    wait_intact(&test, node, "app", "[2,200000,1]");
    assert!(verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap().identical);
    for node in 1..=3 {
        assert!(read(&test, node, "app", "SELECT x FROM small").contains("written"), "node {node}");
    }
    // After a changed mtime, the file is read in full only once.
    let reads = |test: &TestCluster| test.node(node).log().matches("comparing it with the log").count();
    test.stop(node);
    let file = File::options().write(true).open(&path).unwrap();
    file.set_modified(SystemTime::now()).unwrap();
    let count = reads(&test);
    for _ in 0..2 {
        test.start_node(node);
        wait_intact(&test, node, "app", "[2,200000,1]");
        test.kill(node);
    }
    assert_eq!(reads(&test), count + 1, "{}", test.node(node).log());
}

/// Without a peer, the operator restores the file, or restarts the node so that it replays the log.
#[test]
fn a_lone_node_reports_missing_files_and_recovers_them() {
    // The emptied WAL must have commits that the database file lacks.
    let mut test = TestCluster::start(1, &[NO_IDLE_CHECKPOINTS]);
    create(&test, ["moved", "emptied"].map(str::to_owned).into_iter());
    let wait_fenced = |test: &TestCluster, name: &str, text: &str| {
        let fenced = || test.node(1).database_status(name)["fenced"].take();
        test.wait(&format!("{text:?}"), || fenced().as_str().is_some_and(|why| why.contains(text)));
    };
    // The WAL had what the database file lacked, and the log has it.
    let emptied = sibling(&test.node(1).database("emptied"), "-wal");
    File::options().write(true).open(&emptied).unwrap().set_len(0).unwrap();
    wait_fenced(&test, "emptied", emptied.to_str().unwrap());
    wait_fenced(&test, "emptied", "a restart of the node reads it from the log");
    wait_fenced(&test, "emptied", "there is no other node to get its pages from");
    wait_intact(&test, 1, "moved", "[2,200000,1]");
    test.stop(1);
    let moved = test.node(1).database("moved");
    std::fs::rename(&moved, sibling(&moved, ".old")).unwrap();
    test.start_node(1);
    test.leader();
    wait_intact(&test, 1, "emptied", "[2,200000,1]");
    wait_fenced(&test, "moved", &format!("{} was removed or renamed", moved.display()));
    std::fs::rename(sibling(&moved, ".old"), &moved).unwrap();
    wait_intact(&test, 1, "moved", "[2,200000,1]");
    execute(&test.cluster.nodes[0].http, "moved", "INSERT INTO t VALUES (3, zeroblob(5))");
}

/// Once the node that held the removed files open has died, the rebuilt files are the only copy.
#[test]
fn an_interrupted_file_rebuild_completes_at_the_next_start() {
    for point in ["rebuild.written", "rebuild.begun"] {
        let mut test = TestCluster::prepare(1, &[]);
        test.start_with_fault(1, Some(point));
        test.leader();
        create(&test, ["app".to_owned()].into_iter());
        std::fs::remove_file(test.node(1).database("app")).unwrap();
        test.wait_killed(1);
        assert!(!test.node(1).database("app").exists(), "{point}");
        test.start_with_fault(1, None);
        wait_intact(&test, 1, "app", "[2,200000,1]");
        execute(&test.cluster.nodes[0].http, "app", "INSERT INTO t VALUES (3, zeroblob(5))");
    }
}

/// Overwrites a page of a database's file on each node.
fn corrupt_all(test: &TestCluster, name: &str) {
    for node in 1..=test.cluster.nodes.len() as u64 {
        let mut file = File::options().write(true).open(test.node(node).database(name)).unwrap();
        file.write_all_at(&[0xa5; 4096], 3 * 4096).unwrap();
        file.flush().unwrap();
    }
}

pub(crate) fn quire(test: &TestCluster, args: &[&str]) -> (bool, String) {
    let mut command = Command::new(&quire_tests::programs().quire);
    command.args(args).args(["--http-addr", &test.cluster.nodes[0].http]);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// If all replicas are corrupt, a backup is the remedy, so the corruption must not block the restore.
#[test]
fn a_backup_restores_a_database_that_is_corrupt_on_all_nodes() {
    for nodes in [1, 3] {
        let test = TestCluster::start(nodes, &[]);
        create(&test, ["app".to_owned()].into_iter());
        let backup = test.dir.path().join("backup.db");
        let backup = backup.to_str().unwrap();
        let (done, printed) = quire(&test, &["backup", backup, "--db", "app"]);
        assert!(done, "{printed}");
        // So that the files have it, and not just the WALs.
        assert!(verify(&test.cluster.nodes[0].http, true, false, scaled_timeout()).unwrap().identical);
        corrupt_all(&test, "app");
        let is_reported = || {
            let (healthy, printed) = quire(&test, &["status"]);
            !healthy && printed.contains("page 4 ") && printed.contains("quire restore FILE --db app --force")
        };
        test.wait("the status to suggest a restore", is_reported);
        let alone = quire(&test, &["status"]).1.contains("there is no other node to get its pages from");
        assert_eq!(alone, nodes == 1);
        let (done, printed) = quire(&test, &["restore", backup, "--db", "app", "--force"]);
        assert!(done, "{printed}\n{}", test.cluster.logs(20));
        for node in 1..=nodes {
            wait_intact(&test, node, "app", "[2,200000,1]");
        }
        execute(&test.cluster.nodes[0].http, "app", "INSERT INTO t VALUES (3, zeroblob(5))");
        assert!(verify(&test.cluster.nodes[0].http, true, true, scaled_timeout()).unwrap().identical);
    }
}
