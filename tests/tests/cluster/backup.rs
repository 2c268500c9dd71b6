//! Import and export of databases as files and SQL scripts, on any node and under load. Invalid or truncated input
//! changes nothing.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod point_in_time;

use quire_node::cli::local::LocalNode;
use quire_node::dump;
use quire_tests::admin::{quire, quire_fails, quire_json};
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::crash::{Fixture, have_app};
use quire_tests::hosts::rows;
use quire_tests::http::{get, ok, post, request};
use quire_tests::memory::Peak;
use quire_tests::{programs, step};
use rusqlite::Connection;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The maximum memory growth of a node, in KiB, while it receives or sends a file of [`LARGE`] rows.
const MAX_GROWTH_KIB: u64 = 200 << 10;
/// Rows of 1 MB.
const LARGE: u32 = 60;

/// The contents of a database as a SQL script.
fn contents(connection: &Connection) -> String {
    connection.execute_batch("BEGIN").unwrap();
    let mut script = Vec::new();
    dump(connection, &[], &mut script).unwrap();
    connection.execute_batch("COMMIT").unwrap();
    String::from_utf8(script).unwrap()
}

fn of_file(path: &Path) -> String {
    let connection = Connection::open(path).unwrap();
    let integrity = connection.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
    assert_eq!(integrity.as_deref(), Ok("ok"), "{}", path.display());
    contents(&connection)
}

/// A hash of a valid file's schema and rows, for files whose script would be large.
fn hash_of(path: &Path) -> Vec<String> {
    assert_eq!(rows(path, "PRAGMA integrity_check"), ["ok"], "{}", path.display());
    [rows(path, ".sha3sum --schema"), rows(path, "PRAGMA user_version")].concat()
}

fn sorted(script: &str) -> Vec<&str> {
    let mut lines: Vec<_> = script.lines().collect();
    lines.sort_unstable();
    lines
}

/// Creates a database with a table, an index, a view, a trigger and a full-text index.
fn make(path: &Path, page_size: u32, journal: &str) -> Connection {
    let connection = Connection::open(path).unwrap();
    let setup =
        format!("PRAGMA page_size={page_size}; PRAGMA journal_mode={journal}; PRAGMA wal_autocheckpoint=0;");
    connection.execute_batch(&setup).unwrap();
    connection
        .execute_batch(
            "PRAGMA user_version = 3;
             CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT, b TEXT, c BLOB, d REAL);
             CREATE INDEX by_b ON t(b);
             CREATE VIEW v AS SELECT b FROM t;
             CREATE VIRTUAL TABLE words USING fts5(word);
             CREATE TRIGGER added AFTER INSERT ON t BEGIN INSERT INTO words VALUES (new.b); END;
             INSERT INTO t(b, c, d) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)
                SELECT 'row ''' || i, randomblob(i * 7), i / 3.0 FROM n;
             DELETE FROM t WHERE a % 5 = 0;",
        )
        .unwrap();
    connection
}

/// A database of `LARGE` rows of 1 MB.
fn make_large(path: &Path) -> PathBuf {
    let sql = format!(
        "PRAGMA synchronous=OFF; CREATE TABLE big(n INTEGER PRIMARY KEY, body BLOB); \
         INSERT INTO big WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {LARGE}) \
         SELECT i, randomblob(1000000) FROM n"
    );
    Connection::open(path).unwrap().execute_batch(&sql).unwrap();
    path.to_owned()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// The HTTP addresses of the leader and a follower.
fn addresses(fixture: &Fixture) -> (String, String) {
    let (leader, followers) = fixture.test.roles();
    (fixture.test.node(leader).http.clone(), fixture.test.node(followers[0]).http.clone())
}

/// Makes a file with [`make`], and imports it as the database `name`.
fn import_sample(address: &str, dir: &Path, name: &str, page_size: u32) -> PathBuf {
    let path = dir.join(format!("{name}.src"));
    drop(make(&path, page_size, "delete"));
    quire_json(&["db", "import", text(&path), "--db", name, "--http-addr", address]);
    path
}

/// Backs up all databases and restores them in another cluster.
fn copy_to_another_cluster(leader: &str, follower: &str, dir: &Path) {
    let all = dir.join("all");
    quire_json(&["backup", "--all", text(&all), "--http-addr", follower]);
    let other = TestCluster::start(1, &[]);
    let there = other.cluster.nodes[0].http.clone();
    quire_json(&["restore", "--all", text(&all), "--http-addr", &there]);
    let again = dir.join("again");
    quire_json(&["backup", "--all", text(&again), "--http-addr", &there]);
    let list = |address: &str| {
        let list = quire_json(&["db", "list", "--http-addr", address]);
        let list = list["databases"].as_array().unwrap().clone();
        list.iter().map(|db| db["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(list(leader), list(&there));
    for name in list(leader) {
        let [before, after] = [&all, &again].map(|folder| folder.join(format!("{name}.db")));
        if name == "large" {
            assert_eq!(hash_of(&before), hash_of(&after));
        } else {
            assert!(of_file(&before) == of_file(&after), "{name}");
        }
    }
    let why = quire_fails(&["restore", "--all", text(&all), "--http-addr", &there]);
    assert!(why.contains("not empty") && why.contains("--force"), "{why}");
    quire_json(&["restore", "--all", text(&all), "--force", "--http-addr", &there]);
}

#[test]
fn every_page_size_and_format_is_imported_and_exported() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::on(TestCluster::start(2, &[]));
    let (leader, follower) = addresses(&fixture);
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);

    step("every page size and journal mode round-trips", || {
        for (page_size, journal) in [(512, "delete"), (4096, "wal"), (65536, "wal")] {
            let name = format!("pages-{page_size}");
            let path = file(&format!("{name}.src"));
            // Stays open, so that in WAL mode all content is only in the WAL.
            let source = make(&path, page_size, journal);
            let expected = contents(&source);
            quire_json(&["db", "import", text(&path), "--db", &name, "--http-addr", &follower]);
            assert_eq!(contents(&source), expected);
            fixture.test.wait_applied(&name);
            for (node, form) in [(&leader, "sqlite"), (&follower, "sqlite-wal")] {
                let out = file(&format!("{name}.{form}"));
                quire_json(&["backup", text(&out), "--db", &name, "--format", form, "--http-addr", node]);
                assert_eq!(std::fs::read(&out).unwrap()[18], if form == "sqlite-wal" { 2 } else { 1 });
                assert!(of_file(&out) == expected, "{name} {form}");
            }
            fixture.test.assert_identical(&name, &[".dump"]);
        }
    });

    step("scripts, compressed and vacuumed files", || {
        let expected = of_file(&file("pages-512.delete"));
        for (n, flags) in [
            vec!["--format", "sql"],
            vec!["--format", "sql", "--compress"],
            vec!["--compress"],
            vec!["--vacuum", "--no-leader"],
        ]
        .iter()
        .enumerate()
        {
            let out = file(&format!("form-{n}"));
            let get = ["backup", text(&out), "--db", "pages-512", "--http-addr", &follower];
            quire_json(&[&get, flags.as_slice()].concat());
            let name = format!("form{n}");
            quire_json(&["restore", text(&out), "--db", &name, "--http-addr", &leader]);
            let again = file(&format!("again-{n}"));
            quire_json(&["backup", text(&again), "--db", &name, "--http-addr", &leader]);
            // VACUUM puts the schema in another order.
            assert!(sorted(&of_file(&again)) == sorted(&expected), "{flags:?}");
        }
        let some = file("some.sql");
        let args = ["--db", "pages-512", "--format", "sql", "--table", "words,t", "--http-addr", &leader];
        quire_json(&[["backup", text(&some)].as_slice(), &args].concat());
        let some = std::fs::read_to_string(some).unwrap();
        // A full-text table stores its rows in shadow tables.
        assert!(some.contains("INTO \"t\"") && some.contains("words_data"), "{some}");
    });

    step("all databases are restored in another cluster", || {
        copy_to_another_cluster(&leader, &follower, dir.path())
    });
}

#[test]
fn an_import_replaces_a_database_only_on_request() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::on(TestCluster::start(2, &[]));
    let (leader, _) = addresses(&fixture);
    let dir = tempfile::tempdir().unwrap();
    let source = import_sample(&leader, dir.path(), "pages-512", 512);
    import_sample(&leader, dir.path(), "pages-65536", 65536);
    fixture.test.wait_applied("pages-65536");
    let into = ["db", "import", text(&source), "--db", "pages-65536", "--http-addr", &leader];
    let mut reader = fixture.idle_app();
    let path = fixture.test.node(fixture.followers()[0]).database("pages-65536");
    fixture.open_file(&mut reader, &path, 15);
    assert_eq!(reader.number("SELECT count(*) FROM t"), 240);
    let why = quire_fails(&into);
    assert!(why.contains("not empty") && why.contains("--force"), "{why}");
    quire_json(&[into.as_slice(), &["--force"]].concat());
    fixture.test.wait_applied("pages-65536");
    // The new schema has the same size but isn't the same one: prepared statements must notice.
    assert_eq!(
        reader.number("SELECT count(*) + (SELECT page_size FROM pragma_page_size) FROM t"),
        240 + 65536
    );
    ok(&leader, "/db/load?db=pages-65536", "DELETE FROM t; CREATE TABLE u(a)");
    fixture.test.wait_applied("pages-65536");
    assert_eq!(reader.number("SELECT (SELECT count(*) FROM t) + (SELECT count(*) FROM u)"), 0);
    ok(&leader, "/db/load?db=pages-65536&replace", "CREATE TABLE only(a)");
    fixture.test.wait_applied("pages-65536");
    assert_eq!(reader.number("SELECT count(*) FROM sqlite_schema"), 1);
    let why = quire_fails(&["backup", text(&source), "--db", "pages-512", "--http-addr", &leader]);
    assert!(why.contains("exists") && why.contains("--force"), "{why}");
    reader.quit();
}

#[test]
fn backups_under_load_are_consistent_and_have_all_acknowledged_commits() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&[]);
    let (leader, follower) = addresses(&fixture);
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);
    let mut app = fixture.app(fixture.leader());
    app.rows("CREATE TABLE account(id INTEGER PRIMARY KEY, amount, filler)").unwrap();
    app.rows("INSERT INTO account VALUES (1, 1000, ''), (2, 0, '')").unwrap();
    let (ended, acknowledged) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let (ended, acknowledged) = (&ended, &acknowledged);
        let writer = scope.spawn(move || {
            let mut n = 0;
            while !ended.load(Ordering::Relaxed) {
                n += 1;
                app.rows(
                    "UPDATE account SET amount = amount + CASE id WHEN 1 THEN -1 ELSE 1 END, \
                     filler = randomblob(9000)",
                )
                .unwrap();
                acknowledged.store(n, Ordering::SeqCst);
            }
            app.quit();
        });
        for n in 0..6 {
            let before = acknowledged.load(Ordering::SeqCst);
            let out = file(&format!("load-{n}"));
            let from = if n % 2 == 0 { &follower } else { &leader };
            let form = if n < 4 { "sqlite" } else { "sql" };
            quire_json(&["backup", text(&out), "--format", form, "--http-addr", from]);
            let backup = match form {
                "sql" => {
                    let backup = Connection::open_in_memory().unwrap();
                    backup.execute_batch(&std::fs::read_to_string(&out).unwrap()).unwrap();
                    backup
                }
                _ => Connection::open(&out).unwrap(),
            };
            let number = |sql: &str| backup.query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap() as u64;
            assert_eq!(number("SELECT sum(amount) FROM account"), 1000);
            let moved = number("SELECT amount FROM account WHERE id = 2");
            assert!(moved >= before, "backup {n} has {moved} of {before} acknowledged transactions");
            let integrity = backup.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
            assert_eq!(integrity.as_deref(), Ok("ok"));
        }
        ended.store(true, Ordering::Relaxed);
        writer.join().unwrap();
    });
}

#[test]
fn a_large_file_is_imported_and_backed_up() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&[]);
    let (leader, follower) = addresses(&fixture);
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);

    step("memory stays bounded for a large file", || {
        let large = make_large(&file("large.db"));
        let begin = |node: &LocalNode| Peak::begin(node.pid().unwrap().as_raw());
        let peaks: Vec<_> = fixture.test.cluster.nodes.iter().map(begin).collect();
        quire_json(&["db", "import", text(&large), "--db", "large", "--http-addr", &leader]);
        fixture.test.wait_applied("large");
        let out = file("large.out");
        quire_json(&["backup", text(&out), "--db", "large", "--http-addr", &follower]);
        assert_eq!(hash_of(&out), hash_of(&large));
        for growth in peaks.iter().map(Peak::growth) {
            println!("a node took {} MiB more", growth >> 10);
            assert!(growth < MAX_GROWTH_KIB, "a node grew by {growth} KiB");
        }
    });

    step("hashing a large file doesn't block writes", || {
        let is_concurrent = || {
            let index = post(&leader, "/verify?files", "").json()["index"].clone();
            post(&leader, "/db/execute?db=large", r#"["INSERT INTO big(body) VALUES(NULL)"]"#);
            let complete =
                |address: &str| get(address, &format!("/verify?index={index}")).json()["complete"].take();
            let is_concurrent = complete(&leader) == false;
            // A later verification of the files waits only ten seconds for this one.
            let nodes = &fixture.test.cluster.nodes;
            fixture
                .test
                .wait("all files to be hashed", || nodes.iter().all(|node| complete(&node.http) == true));
            is_concurrent
        };
        fixture.test.wait("a write that ends before the hashing does", is_concurrent);
    });

    step("stalled and disconnected clients are dropped", || {
        let mut stalled = TcpStream::connect(&follower).unwrap();
        write!(stalled, "GET /db/backup?db=large&timeout=1s HTTP/1.1\r\nHost: q\r\n\r\n").unwrap();
        let mut gone = TcpStream::connect(&follower).unwrap();
        write!(gone, "GET /db/backup?db=large HTTP/1.1\r\nHost: q\r\n\r\n").unwrap();
        std::io::Read::read_exact(&mut gone, &mut [0; 1000]).unwrap();
        drop(gone);
        let node = fixture.test.node(fixture.followers()[0]);
        let printed = || node.log().contains("reads too slowly") && node.log().contains("the client is gone");
        fixture.test.wait("the backups to be aborted", printed);
        drop(stalled);
    });

    step("all databases are restored in another cluster", || {
        copy_to_another_cluster(&leader, &follower, dir.path())
    });
}

/// A database is dropped while two apps have it open. A new database of the same name is unrelated to it.
#[test]
fn a_database_is_dropped_while_apps_have_it_open() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::on(TestCluster::start(2, &[]));
    let follower = &fixture.test.node(fixture.followers()[0]).http;
    let leader = fixture.leader();
    let path = fixture.test.node(leader).database("short-lived");
    let open = || {
        let mut app = fixture.idle_app();
        fixture.open_file(&mut app, &path, 5);
        app
    };
    let mut app = open();
    app.rows("CREATE TABLE first(a)").unwrap();
    app.rows("INSERT INTO first VALUES (1)").unwrap();
    // An app that has opened the database but not written yet.
    let mut idle = open();
    fixture.test.wait_applied("short-lived");
    let why = quire_fails(&["db", "drop", "short-lived", "--http-addr", follower]);
    assert!(why.contains("not empty") && why.contains("--force"), "{why}");
    quire_json(&["db", "drop", "short-lived", "--force", "--http-addr", follower]);
    let why = app.rows("INSERT INTO first VALUES (2)").unwrap_err();
    assert!(why.contains("I/O"), "{why}");
    assert!(
        quire_fails(&["db", "drop", "short-lived", "--http-addr", follower]).contains("there is no database")
    );

    let mut second = open();
    second.rows("CREATE TABLE second(a, b)").unwrap();
    second.rows("INSERT INTO second VALUES (1, 2)").unwrap();
    // The dropped database stays readable, and neither app can write to the new one.
    assert_eq!(app.number("SELECT count(*) FROM first"), 1);
    assert!(app.rows("INSERT INTO first VALUES (2)").is_err());
    assert!(idle.rows("SELECT count(*) FROM second").is_err());
    assert!(idle.rows("CREATE TABLE third(a)").is_err());
    fixture.test.assert_identical("short-lived", &[".dump"]);
    for app in [app, idle, second] {
        app.quit();
    }
}

/// A drop survives crashes, and reaches a node that catches up by snapshot.
#[test]
fn a_dropped_database_stays_dropped() {
    if !have_app() {
        return;
    }
    let flags = "--heartbeat-ms 200 --election-timeout-ms 1500 --log-retain-mib 1 --checkpoint-mib 1";
    // The log is purged by whole segments.
    let mut fixture = Fixture::start(&[flags, "--log-segment-mib 4"]);
    let dir = tempfile::tempdir().unwrap();
    let script = |name: &str, sql: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, sql).unwrap();
        path
    };
    let old = script("old.sql", "CREATE TABLE old(a); INSERT INTO old VALUES (1);");
    let new = script("new.sql", "CREATE TABLE new(a); INSERT INTO new VALUES (2);");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10)";
    let large = script(
        "large.sql",
        &format!("CREATE TABLE t(a); INSERT INTO t {rows} SELECT randomblob(1000000) FROM n;"),
    );
    let (leader, followers) = (fixture.leader(), fixture.followers());
    let address = fixture.test.node(leader).http.clone();
    let import = |path: &Path, name: &str| {
        quire_json(&["db", "import", text(path), "--db", name, "--force", "--http-addr", &address]);
    };
    for name in ["again", "gone"] {
        import(&old, name);
        fixture.test.wait_applied(name);
    }
    fixture.test.stop(followers[1]);
    for name in ["again", "gone"] {
        quire_json(&["db", "drop", name, "--force", "--http-addr", &address]);
    }
    import(&new, "again");
    // The log up to here is purged.
    let missed = fixture.test.node(leader).raft()["last_log_index"].as_u64();
    import(&large, "large");
    fixture.test.wait("the log to be purged", || {
        quire_tests::http::snapshot(&address, "");
        fixture.test.node(leader).raft()["purged_index"].as_u64() >= missed
    });
    fixture.test.kill(followers[0]);
    fixture.restart(followers[0]);
    fixture.restart(followers[1]);
    fixture.test.wait_applied("again");
    fixture.test.wait_applied("large");
    for node in &fixture.test.cluster.nodes {
        let list = quire_json(&["db", "list", "--http-addr", &node.http]);
        let list = list["databases"].as_array().unwrap().clone();
        let names: Vec<_> = list.iter().map(|db| db["name"].as_str().unwrap().to_owned()).collect();
        assert_eq!(names, ["again", "large", "main"], "node {}", node.id);
    }
    fixture.test.assert_identical("again", &["SELECT a FROM new"]);
    let left = || {
        let nodes = fixture.test.cluster.nodes.iter();
        let mut files = nodes.flat_map(|node| node.dir.join("db").read_dir().unwrap());
        !files.any(|file| {
            let name = file.unwrap().file_name().into_string().unwrap();
            name.contains("gone") || name.contains("-dropped-") || name.contains(".aside-")
        })
    };
    fixture.test.wait("nothing to be left of the dropped databases", left);

    // A reader of an old snapshot makes the WAL grow, and its node reports that.
    let mut reader = fixture.idle_app();
    fixture.open_file(&mut reader, &fixture.test.node(leader).database("large"), 15);
    reader.rows("BEGIN").unwrap();
    assert_eq!(reader.number("SELECT count(*) FROM t"), 10);
    let kept = || fixture.test.node(leader).database_status("large")["wal_kept_by_reader"].as_bool();
    import(&large, "large");
    fixture.test.wait("the WAL to be kept", || kept() == Some(true));
    let printed = || fixture.test.node(leader).log().contains("its WAL grows: a reader");
    fixture.test.wait("the node to log the WAL's growth", printed);
    reader.rows("COMMIT").unwrap();
    fixture.test.wait("the WAL to be free", || kept() == Some(false));
}

/// A script that times out, or whose client disconnects, releases both the database and its load slot.
#[test]
fn endless_scripts_are_interrupted() {
    const FOREVER: &str = "INSERT INTO t(b) WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) \
                           SELECT max(n) FROM c;";
    let test = TestCluster::start(1, &[]);
    let node = test.node(1);
    let leader = &node.http;
    import_sample(leader, test.dir.path(), "app", 512);
    let alone = format!("CREATE TABLE t(b); {FOREVER}");
    for (flags, script) in [("", FOREVER), ("&replace", &alone)] {
        let path = format!("/db/load?db=app&timeout=300ms{flags}");
        let response = post(leader, &path, script);
        assert!(response.status == 408 && response.body.contains("timeout"), "{response:?}");
    }
    // More scripts than there are load slots.
    for _ in 0..6 {
        let is_written = || !node.database_status("app")["writer"].is_null();
        test.wait("the previous writer to end", || !is_written());
        let mut stream = TcpStream::connect(leader).unwrap();
        let length = FOREVER.len();
        let head = format!("POST /db/load?db=app HTTP/1.1\r\nHost: q\r\nContent-Length: {length}\r\n\r\n");
        write!(stream, "{head}{FOREVER}").unwrap();
        test.wait("the script to run", is_written);
        drop(stream);
        let free = || post(leader, "/db/load?db=app", "DELETE FROM t").status == 200;
        test.wait("the database to be free", free);
    }
}

#[test]
fn invalid_input_is_refused_and_changes_nothing() {
    let test = TestCluster::start(1, &[]);
    let (leader, dir) = (test.node(1).http.as_str(), test.dir.path());
    let source = import_sample(leader, dir, "app", 512);
    let intact = std::fs::read(&source).unwrap();
    let mut corrupted = intact.clone();
    corrupted[512..700].fill(0x55);
    let file = |name: &str, bytes: &[u8]| {
        let path = dir.join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    };
    for (bytes, printed) in [
        (&intact[..intact.len() - 512], "truncated"),
        (&intact[..700], "truncated"),
        (&intact[..10], "truncated"),
        (&corrupted[..], "corrupt"),
        (&intact[100..5000], "neither"),
        (b"", "empty"),
        // Incomplete or rolled-back dumps must not empty the database.
        (
            b"BEGIN;\nCREATE TABLE t(a);\nROLLBACK; -- due to errors\n",
            "line 3: the transaction ends in ROLLBACK",
        ),
        (
            b"BEGIN; CREATE TABLE t(a); ROLLBACK; PRAGMA user_version=3; CREATE TABLE u(a);",
            "ends in ROLLBACK",
        ),
        (b"PRAGMA foreign_keys=OFF;\n", "neither a table nor a COMMIT"),
        (b"PRAGMA foreign_keys=OFF;\nBEGIN;\nCREATE TABLE t(a);\n", "lacks a COMMIT"),
        (b"CREATE TABLE t(a); INSERT INTO none VALUES (1);", "no such table: none"),
        (b"CREATE TABLE t(a);\nATTACH 'x' AS y;", "line 2: a script may not use other databases"),
        (b"CREATE TABLE t(a);\nATTACH '/tmp/x'||'.db' AS y;", "line 2: a script may not use other databases"),
        (b"\x1f\x8b\x08\x00\x00\x00", "gzip"),
    ] {
        let path = file("bad", bytes);
        let why =
            quire_fails(&["db", "import", text(&path), "--db", "app", "--force", "--http-addr", leader]);
        assert!(why.contains(printed), "{printed}: {why}");
    }
    let missing = dir.join("none");
    let why = quire_fails(&["db", "import", text(&missing), "--http-addr", leader]);
    assert!(why.contains("none") && why.contains("No such file"), "{why}");
    let why = quire_fails(&["db", "import", text(dir), "--http-addr", leader]);
    assert!(why.contains("directory"), "{why}");
    let path = file("good.sql", b"CREATE TABLE t(a);");
    for name in ["../x", "a/b", ""] {
        let why = quire_fails(&["restore", text(&path), "--db", name, "--http-addr", leader]);
        assert!(why.contains("can't name a database"), "{why}");
    }
    for (method, path, code, printed) in [
        ("POST", "/db/load?db=app", 400, "empty"),
        ("POST", "/db/load?db=..", 400, "can't name"),
        ("GET", "/db/backup?db=none", 404, "there is no database none"),
        ("GET", "/db/backup?db=app&fmt=xml", 400, "binary, delete or sql"),
        ("GET", "/db/backup?db=app&fmt=sql&tables=t,nix", 400, "no table nix"),
        ("GET", "/db/backup?db=app&tables=t", 400, "fmt=sql"),
        ("POST", "/db/create?db=app", 409, "already"),
        ("POST", "/db/create", 400, "db=NAME"),
        ("POST", "/db/create?db=x&page_size=1000", 400, "power of two"),
        ("GET", "/db/load", 405, "method"),
    ] {
        let response = request(leader, method, path, &[], b"").unwrap();
        assert!(response.status == code && response.body.contains(printed), "{method} {path}: {response:?}");
    }
    // A failed import creates no database.
    for (name, bytes) in [
        ("new-script", b"CREATE TABLE t(a); INSERT INTO none VALUES (1);".as_slice()),
        ("new-file", &intact[..700]),
    ] {
        let path = file("bad", bytes);
        quire_fails(&["db", "import", text(&path), "--db", name, "--http-addr", leader]);
        let response = get(leader, &format!("/db/backup?db={name}"));
        assert!(
            response.status == 404 && response.body.contains("there is no database"),
            "{name}: {response:?}"
        );
    }
    // Clients that stop sending release their load slots. There are more clients here than slots.
    let stalled: Vec<_> = (0..6)
        .map(|n| {
            let mut stream = TcpStream::connect(leader).unwrap();
            let path =
                if n % 2 == 0 { "/db/load?db=app&idle=300ms" } else { "/db/load?db=new-idle&idle=300ms" };
            write!(
                stream,
                "POST {path} HTTP/1.1\r\nHost: q\r\nConnection: close\r\nContent-Length: 1000\r\n\r\nCREATE"
            )
            .unwrap();
            stream
        })
        .collect();
    let mut timed_out = 0;
    for mut stream in stalled {
        let mut response = String::new();
        std::io::Read::read_to_string(&mut stream, &mut response).unwrap();
        let late = response.contains(" 408 ") && response.contains("the upload was not completed");
        assert!(late || response.contains("too many loads"), "{response}");
        timed_out += u32::from(late);
    }
    assert!(timed_out >= 4, "{timed_out}");
    assert_eq!(post(leader, "/db/load?db=app", "SELECT 1").status, 200, "all load slots are free");
    // An upload that is larger than any disk.
    let mut stream = TcpStream::connect(leader).unwrap();
    let head = "POST /db/load?db=app HTTP/1.1\r\nHost: q\r\nConnection: close\r\nContent-Length: 1000000000000000\r\n";
    write!(stream, "{head}\r\n").unwrap();
    let mut response = String::new();
    std::io::Read::read_to_string(&mut stream, &mut response).unwrap();
    assert!(response.contains("507") && response.contains("not enough disk space"), "{response}");
    // An explicitly created database.
    let created = quire_json(&["db", "create", "by-hand", "--page-size", "1024", "--http-addr", leader]);
    assert_eq!(created["page_size"], 1024);
    // None of the failed requests has changed the database.
    let out = dir.join("app.after");
    quire_json(&["backup", text(&out), "--db", "app", "--http-addr", leader]);
    assert!(of_file(&out) == of_file(&source));
    let output = quire(&["backup", text(&dir.join("x")), "--http-addr", "127.0.0.1:1"]);
    assert!(!output.status.success() && !dir.join("x").exists() && !dir.join("x.quire-partial").exists());
}

#[test]
fn an_import_resumes_under_a_new_leader_and_changes_nothing_if_its_node_dies() {
    if !have_app() {
        return;
    }
    let mut fixture =
        Fixture::start(&["--heartbeat-ms", "200", "--election-timeout-ms", "1500", "--part-kib", "256"]);
    let dir = tempfile::tempdir().unwrap();
    let large = make_large(&dir.path().join("large.db"));
    let small = dir.path().join("small.sql");
    std::fs::write(&small, "CREATE TABLE old(a); INSERT INTO old VALUES (1), (2);").unwrap();
    let leader = fixture.leader();
    quire_json(&[
        "db",
        "import",
        text(&small),
        "--db",
        "goods",
        "--http-addr",
        &fixture.test.node(leader).http,
    ]);
    fixture.test.wait_applied("goods");

    // Imports through one node, and kills another, or the same, after some parts.
    let import_and_kill = |fixture: &mut Fixture, node: u64, victim: u64| {
        let http = &fixture.test.node(node).http;
        let mut import = Command::new(&programs().quire)
            .args(["db", "import", text(&large), "--db", "goods", "--force", "--http-addr", http])
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let parts =
            || fixture.test.node(node).database_status("goods")["unfinished_parts"].as_u64() >= Some(3);
        fixture.test.wait("some parts of the import", parts);
        fixture.test.kill(victim);
        import.wait().unwrap().success()
    };
    assert!(!import_and_kill(&mut fixture, leader, leader));

    let rest = fixture.test.leader();
    let out = dir.path().join("out.db");
    let http = fixture.test.node(rest).http.clone();
    quire_json(&["backup", text(&out), "--db", "goods", "--http-addr", &http]);
    assert!(of_file(&out).contains("INSERT INTO \"old\" VALUES(2);") && !of_file(&out).contains("big"));
    fixture.test.start_node(leader);
    fixture.wait_ready(leader);
    fixture.test.assert_identical("goods", &[".dump"]);
    let left: Vec<_> = fixture
        .test
        .cluster
        .nodes
        .iter()
        .flat_map(|node| node.dir.join("staging").read_dir().unwrap())
        .collect();
    assert!(left.is_empty(), "{left:?}");

    let (leader, followers) = fixture.test.roles();
    assert!(import_and_kill(&mut fixture, followers[0], leader));
    fixture.restart(leader);
    fixture.test.assert_identical("goods", &["SELECT count(*), sum(length(body)) FROM big"]);
}
