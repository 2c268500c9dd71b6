//! `quire run --dir`: every database below a directory is replicated, at the same path on all machines.

use super::{Machine, printed, refused};
use anyhow::ensure;
use quire_node::cli::host;
use quire_tests::admin::quire_json;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{stock, uri};
use quire_tests::http::{ok, post};
use quire_tests::{KillOnDrop, programs, retry};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Nodes, each on a machine with an app's directory.
struct Machines(TestCluster);

impl Machines {
    fn start(count: u64) -> Machines {
        Machines(TestCluster::start(count, &[]))
    }

    fn data(&self, node: u64) -> PathBuf {
        let data = self.0.node(node).dir.with_extension("app").join("data");
        std::fs::create_dir_all(&data).unwrap();
        data
    }

    fn command(&self, node: u64, script: &str) -> Command {
        let mut command = Command::new(&programs().quire);
        command.args(["run", "--dir", ".", "--ignore", "scratch", "--data-dir"]).arg(&self.0.node(node).dir);
        command.args([
            "--",
            "sh",
            "-ec",
            &format!("sql() {{ sqlite3 -cmd '.timeout 60000' \"$@\"; }}\n{script}"),
        ]);
        command.current_dir(self.data(node)).env("XDG_CACHE_HOME", self.0.dir.path().join("cache"));
        command
    }

    fn run(&self, node: u64, script: &str) {
        printed(&self.command(node, script).output().unwrap());
    }

    /// Waits until a read-only script prints `expected`. A node's databases may lag behind its catalog.
    fn expect(&self, node: u64, script: &str, expected: &str) {
        let read = || {
            let output = self.command(node, script).output()?;
            let found = String::from_utf8_lossy(&output.stdout).trim().replace('\n', " ");
            ensure!(found == expected, "node {node}: {found} {}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        };
        retry(read).unwrap();
    }

    /// The links in a machine's directory.
    fn links(&self, node: u64) -> String {
        let found = Command::new("sh")
            .args(["-c", "find . -type l | LC_ALL=C sort"])
            .current_dir(self.data(node))
            .output();
        String::from_utf8_lossy(&found.unwrap().stdout).trim().replace("./", "").replace('\n', " ")
    }
}

fn create(path: &Path, value: u32) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    stock(path, &format!("CREATE TABLE t AS SELECT {value} AS a")).unwrap();
}

#[test]
fn databases_that_the_app_creates_are_on_the_next_machine_after_a_failover() {
    let mut machines = Machines::start(3);
    create(&machines.data(1).join("old/first"), 1);
    std::fs::write(machines.data(1).join("notes.db"), "no database").unwrap();
    let script = "
        mkdir -p 'users/an n' scratch
        sql 'users/an n/é.sqlite' 'CREATE TABLE t AS SELECT 2 AS a'
        touch touched.db && sql touched.db 'PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 3 AS a' >/dev/null
        cp old/first.before-quire copied.db && sql copied.db 'UPDATE t SET a = 4'
        /usr/bin/python3 -c \"
import os, sqlite3
first = sqlite3.connect('python.db', timeout=60, isolation_level=None)
first.execute('CREATE TABLE t AS SELECT 0 AS a')
sqlite3.connect('python.db', timeout=60, isolation_level=None).execute('UPDATE t SET a = a + 2')
first.execute('UPDATE t SET a = a + 3')
os.write(os.open('lock.db', os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW), b'no database either')\"
        sql scratch/local.db 'CREATE TABLE t(a)'";
    machines.run(1, script);
    let all = "copied.db old/first python.db touched.db users/an n/é.sqlite";
    assert_eq!(machines.links(1), all);
    assert!(!machines.data(1).join("copied.db.before-quire").exists());

    machines.0.make_leader(2);
    machines.0.kill(1);
    let read = "for db in old/first users/*/*.sqlite touched.db copied.db python.db; do sql \"$db\" 'SELECT a FROM t'; done";
    machines.expect(2, read, "1 2 3 4 5");
    assert_eq!(machines.links(2), all);
}

#[test]
fn other_machines_follow_renames_and_deletions_and_no_content_is_lost() {
    let machines = Machines::start(3);
    machines.run(
        1,
        "mkdir sub; for db in a b c d sub/e; do sql $db.db \"CREATE TABLE t AS SELECT '$db' AS a\"; done",
    );
    // Meanwhile the app is stopped on machine 3 and running on machine 2.
    machines.run(3, "true");
    let _running = KillOnDrop(machines.command(2, "exec sleep 600").spawn().unwrap());
    machines.0.wait("the links", || machines.links(2) == "a.db b.db c.db d.db sub/e.db");
    create(&machines.data(1).join("scratch/restored.db"), 7);
    let script = "
        mv a.db renamed.db; mv sub moved; mv scratch/restored.db c.db
        mv d.db ../outside.db; mv ../outside.db back.db
        rm b.db; sql b.db 'CREATE TABLE t AS SELECT 6 AS a'";
    let output = machines.command(1, script).output().unwrap();
    printed(&output);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("quire db drop data.b --force\n") && !text.contains("drop data.a"), "{text}");

    let read = "for db in renamed b c back moved/e; do sql $db.db 'SELECT a FROM t'; done";
    let all = "b.db back.db c.db moved/e.db renamed.db";
    machines.0.wait("the changed links", || machines.links(2) == all);
    for node in [1, 3] {
        machines.expect(node, read, "a 6 7 d sub/e");
        assert_eq!(machines.links(node), all, "node {node}");
    }
    let deleted = ok(&machines.0.node(1).http, "/db/query?db=data.b", r#"["SELECT a FROM t"]"#);
    assert!(deleted.contains(r#"[["b"]]"#), "{deleted}");
    assert_eq!(quire_json(&["verify", "--http-addr", &machines.0.node(1).http])["identical"], true);
}

#[test]
fn machines_that_create_the_same_path_at_once_share_the_database() {
    let machines = Machines::start(3);
    let script = "for n in 1 2 3; do sql $n.db 'BEGIN IMMEDIATE; CREATE TABLE IF NOT EXISTS t(a); INSERT INTO t VALUES (1); COMMIT'; done";
    let machines = &machines;
    std::thread::scope(|scope| {
        (1..=3).for_each(|node| drop(scope.spawn(move || machines.run(node, script))))
    });
    machines.expect(1, "for n in 1 2 3; do sql $n.db 'SELECT count(*) FROM t'; done", "3 3 3");
}

/// The path is published only after the import, so every acknowledged commit is in one of the successive databases.
#[test]
fn a_file_that_replaces_a_database_overwrites_no_commit_of_another_machine() {
    let machines = Machines::start(3);
    machines.run(1, "sql a.db 'CREATE TABLE t(a)'");
    // A connection to a database that is replaced waits for its whole busy timeout.
    let writes =
        "until [ -e ../stop ]; do sql a.db '.timeout 1000' 'INSERT INTO t VALUES (1)' && echo ok; done";
    let writer = machines.command(2, writes).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut writer = KillOnDrop(writer);
    let mut lines = BufReader::new(writer.0.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    machines.run(1, "mkdir scratch; for n in 1 2 3 4 5; do sql scratch/new 'CREATE TABLE t(a)'; mv scratch/new a.db; done");
    std::fs::write(machines.data(2).with_file_name("stop"), "").unwrap();
    let acknowledged = 1 + lines.count() as u64;
    let rows = |name: &str| {
        let path = format!("/db/query?db=data.{name}&level=linearizable");
        post(&machines.0.node(1).http, &path, r#"["SELECT count(*) FROM t"]"#).json()["results"][0]["values"]
            [0][0]
            .as_u64()
    };
    let stored: Option<u64> = ["a", "a.2", "a.3", "a.4", "a.5", "a.6"].into_iter().map(rows).sum();
    assert_eq!(stored, Some(acknowledged));
}

#[test]
fn a_failed_import_publishes_no_path() {
    let machines = Machines::start(1);
    create(&machines.data(1).join("scratch/a.db"), 1);
    machines.run(1, "cp scratch/a.db a.db; ! sql a.db 'SELECT a FROM t' 3<a.db");
    let paths =
        ok(&machines.0.node(1).http, "/db/query?db=data.dir", r#"["SELECT count(path) FROM databases"]"#);
    assert!(paths.contains("[[0]]"), "{paths}");
    machines.expect(1, "sql a.db 'SELECT a FROM t'", "1");
}

/// The old connection has created its database, and must not open the WAL of the next one at that path.
#[test]
fn a_connection_to_a_deleted_database_does_not_write_to_its_successor() {
    let machines = Machines::start(1);
    let script = "/usr/bin/python3 -I -c \"
import os, sqlite3, subprocess
old = sqlite3.connect('a.db', isolation_level=None)
os.remove('a.db')
subprocess.run(['sqlite3', 'a.db', 'CREATE TABLE t AS SELECT 1 AS a'], check=True)
try:
    old.execute('CREATE TABLE other(a)')
except sqlite3.OperationalError:
    print('refused')\"; sql a.db .tables";
    assert_eq!(printed(&machines.command(1, script).output().unwrap()), "refused\nt");
}

/// No path leads to a deleted database, so a commit to it must not be acknowledged.
#[test]
fn no_app_commits_to_a_deleted_database() {
    let machines = Machines::start(3);
    let test = &machines.0;
    let (leader, followers) = test.roles();
    let (deleting, writing) = (followers[0], followers[1]);
    // This database keeps its name, without the directory's prefix.
    test.open(deleting, "adopted").execute_batch("CREATE TABLE t AS SELECT 0 AS a").unwrap();
    let adopted = test.node(deleting).database("adopted").canonicalize().unwrap();
    std::os::unix::fs::symlink(adopted, machines.data(deleting).join("adopted.db")).unwrap();
    machines.run(deleting, "for db in a b c; do sql $db.db 'CREATE TABLE t AS SELECT 0 AS a'; done");

    for (file, name, node, pipeline) in [
        ("a.db", "data.a", writing, "off"),
        ("b.db", "data.b", writing, "on"),
        ("c.db", "data.c", leader, "on"),
        ("adopted.db", "adopted", leader, "off"),
    ] {
        test.wait_applied(name);
        let app = test.open(node, name);
        app.execute_batch(&format!("PRAGMA quire_pipeline = {pipeline}; UPDATE t SET a = 1")).unwrap();
        // The transaction has its lease before the deletion.
        app.execute_batch("BEGIN IMMEDIATE; UPDATE t SET a = 2").unwrap();
        machines.run(deleting, &format!("mv {file} ../{file}"));
        let large = "INSERT INTO t VALUES (randomblob(5000000))";
        for sql in ["COMMIT", "UPDATE t SET a = 3", "UPDATE t SET a = 1", large] {
            app.execute_batch(sql).expect_err(sql);
            let why: String = app.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap();
            assert!(why.contains(&format!("{name} was deleted")), "{sql}: {why}");
        }
        // A request that names the database may write it.
        ok(&test.node(writing).http, &format!("/db/load?db={name}"), "UPDATE t SET a = a + 10");
        machines.run(deleting, &format!("mv ../{file} {file}"));
        app.execute_batch("UPDATE t SET a = a + 100").unwrap();
        assert_eq!(app.query_row("SELECT sum(a) FROM t", [], |row| row.get(0)), Ok(111), "{name}");
    }

    let supervised = "/usr/bin/python3 -I -c \"
import os, sqlite3
db = sqlite3.connect('a.db', timeout=60, isolation_level=None)
db.execute('BEGIN IMMEDIATE'); db.execute('UPDATE t SET a = 4')
os.remove('a.db')
db.execute('PRAGMA busy_timeout = 0')
for sql in 'COMMIT', 'UPDATE t SET a = 5', 'UPDATE t SET a = a':
    try: db.execute(sql)
    except sqlite3.OperationalError: print('refused')\"";
    assert_eq!(
        printed(&machines.command(writing, supervised).output().unwrap()),
        "refused\nrefused\nrefused"
    );
}

/// A leader that has never read the catalog must not assume that the database is outside the directory.
#[test]
fn no_app_commits_to_a_deleted_adopted_database_while_the_catalog_is_unreadable() {
    let mut machines = Machines::start(1);
    machines.0.open(1, "adopted").execute_batch("CREATE TABLE t AS SELECT 0 AS a").unwrap();
    let adopted = machines.0.node(1).database("adopted").canonicalize().unwrap();
    std::os::unix::fs::symlink(adopted, machines.data(1).join("adopted.db")).unwrap();
    machines.run(1, "mv adopted.db ..");
    let test = &mut machines.0;
    test.stop(1);
    let catalog = std::fs::File::options().write(true).open(test.node(1).database("data.dir")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&catalog, &[0x55; 8192], 4096).unwrap();
    test.start_node(1);
    let app = test.open(test.leader(), "adopted");
    app.execute_batch("UPDATE t SET a = 1").unwrap_err();
    let why: String = app.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap();
    assert!(why.contains("can't read the catalog data.dir"), "{why}");
}

#[test]
fn a_rename_that_the_catalog_refuses_keeps_its_source() {
    let machines = Machines::start(1);
    machines.run(1, "sql a.db 'CREATE TABLE t AS SELECT 1 AS a'");
    create(&machines.data(1).join("scratch/new.db"), 2);
    let refuse = "CREATE TRIGGER refuse BEFORE UPDATE ON databases BEGIN SELECT RAISE(ABORT, 'no'); END";
    machines.0.open(1, "data.dir").execute_batch(refuse).unwrap();
    let script = "if mv scratch/new.db a.db; then exit 1; fi
        sql scratch/new.db 'SELECT a FROM t'; sql a.db 'UPDATE t SET a = a + 10 RETURNING a'";
    assert_eq!(printed(&machines.command(1, script).output().unwrap()), "2\n11");
    assert_eq!(machines.links(1), "a.db");
}

/// Without the catalog, the app's links could be outdated.
#[test]
fn an_app_does_not_restart_while_the_catalog_is_unreadable() {
    let machine = Machine::new();
    let script = "echo up; test ! -e go || exit 0; while test ! -e go; do sleep 0.05; done; exit 1";
    let running = machine.start(&["--restart", "--dir", "data"], script);
    let catalog =
        host::open(Some(&programs().extension), &uri(&machine.data().join("db/data.dir.db"))).unwrap();
    catalog.busy_timeout(quire_tests::scaled_timeout()).unwrap();
    catalog.execute_batch("INSERT INTO databases VALUES ('data.a', '../outside.db')").unwrap();
    std::fs::write(machine.app_dir("app").join("go"), "").unwrap();
    let errors = || std::fs::read_to_string(&running.errors).unwrap();
    quire_tests::wait("the app to wait", || errors().contains("the app waits")).unwrap();
    // The node ends with the app, perhaps before it responds.
    let _ = catalog.execute_batch("UPDATE databases SET path = 'a.db'");
    drop(catalog);
    assert_eq!(running.end().0, Some(0));
    assert!(machine.app_dir("app").join("data/a.db").is_symlink());
}

#[test]
fn a_dropped_catalog_removes_no_link() {
    let machines = Machines::start(3);
    machines.run(1, "sql a.db 'CREATE TABLE t AS SELECT 1 AS a'");
    let _running = KillOnDrop(machines.command(2, "touch ../started; exec sleep 600").spawn().unwrap());
    machines.0.wait("the app", || {
        machines.data(2).with_file_name("started").exists() && machines.links(2) == "a.db"
    });
    let drop = format!(
        "{} db drop data.dir --force --http-addr {}",
        programs().quire.display(),
        machines.0.node(1).http
    );
    let output = machines.command(1, &format!("{drop}; ! sql b.db 'CREATE TABLE t(a)'")).output().unwrap();
    printed(&output);
    assert!(String::from_utf8_lossy(&output.stderr).contains("data.dir, was dropped"), "{output:?}");
    assert_eq!(machines.links(1), "a.db");

    // A machine without the link creates a new catalog, and the running one adds its link.
    machines.run(3, "sql c.db 'CREATE TABLE t(a)'");
    machines.0.wait("the new link", || machines.links(2) == "a.db c.db");
    machines.expect(3, "sql a.db 'SELECT a FROM t'", "1");
}

/// Connections that are already open can't commit to it either, and the log says under which name it is kept.
#[test]
fn a_database_that_a_restored_catalog_displaces_is_read_only() {
    let machines = Machines::start(1);
    let (test, backup) = (&machines.0, machines.0.dir.path().join("catalog.db"));
    let target = ["--db", "data.dir", "--http-addr", &test.node(1).http];
    machines.run(1, "sql a.db 'CREATE TABLE t(a)'");
    quire_json(&[&["backup", backup.to_str().unwrap()], &target[..]].concat());
    let log = test.dir.path().join("run.log");
    let mut running =
        machines.command(1, "rm a.db; sql a.db 'CREATE TABLE t(a)'; touch ../started; exec sleep 600");
    let _running = KillOnDrop(running.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    test.wait("the app", || machines.data(1).with_file_name("started").exists());
    let app = test.open(1, "data.a.2");
    quire_json(&[&["restore", backup.to_str().unwrap(), "--force"], &target[..]].concat());
    test.wait("the link", || machines.data(1).join("a.db").read_link().unwrap().ends_with("data.a.db"));
    app.execute_batch("INSERT INTO t VALUES (1)").unwrap_err();
    assert!(std::fs::read_to_string(&log).unwrap().contains("kept as the database data.a.2"));
}

#[test]
fn a_deletion_affects_neither_a_later_database_nor_one_in_another_directory() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run = |flag, path, script: &str| {
        printed(&machine.quire(&dir, &["run", flag, path, "--", "sh", "-ec", script]).output().unwrap())
    };
    create(&dir.join("data/app.db"), 1);
    create(&dir.join("data/a.db"), 1);
    run("--db", "data/app.db", "true");
    let drop = format!("{} db drop app --force", programs().quire.display());
    run("--dir", "data", &format!("rm data/app.db*; mkdir done; mv data/a.db done; {drop}"));
    run("--db", "data/app.db", "sqlite3 data/app.db 'CREATE TABLE t(a)'");
    run("--dir", "done", "sqlite3 done/a.db 'UPDATE t SET a = 2'; mv done/a.db a.db");
    run("--dir", "data", "mv a.db data; sqlite3 data/a.db 'UPDATE t SET a = 3'");
}

/// A dropped database has no id, so the deletion must not make later databases of that name read-only.
#[test]
fn deleting_the_link_of_a_dropped_database_leaves_its_name_usable() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run = |flag, path, script: &str| {
        printed(&machine.quire(&dir, &["run", flag, path, "--", "sh", "-ec", script]).output().unwrap())
    };
    create(&dir.join("data/app.db"), 1);
    run("--db", "data/app.db", "true");
    let drop = format!("{} db drop app --force", programs().quire.display());
    let wait = "while [ -e data/app.db ]; do sleep 0.05; done";
    run("--dir", "data", &format!("{drop}; timeout 60 sh -c '{wait}'; rm data/app.db*"));
    run("--db", "data/app.db", "sqlite3 data/app.db 'CREATE TABLE t(a)'");
}

/// One source has the name of the import's temporary file, and the other's name is close to the length limit.
#[test]
fn a_source_of_any_name_is_renamed_over_a_database() {
    let machines = Machines::start(1);
    machines.run(1, "sql a.db 'CREATE TABLE t(a)'");
    let long = format!("scratch/{}", "l".repeat(245));
    for (value, source) in [(1, "a.db.quire-import"), (2, &long)] {
        create(&machines.data(1).join("scratch/new.db"), value);
        machines.run(1, &format!("mv scratch/new.db {source}; mv {source} a.db"));
        machines.expect(1, "sql a.db 'SELECT a FROM t'", &value.to_string());
    }
}

/// The target stays a link while the catalog's commit is pending, because the next start would refuse an ordinary file.
#[test]
fn a_kill_during_a_rename_over_a_database_loses_neither_database() {
    let machines = Machines::start(1);
    machines.run(1, "sql a.db 'CREATE TABLE t AS SELECT 1 AS a'");
    let (source, target) = (machines.data(1).join("scratch/new.db"), machines.data(1).join("a.db"));
    create(&source, 2);
    let execute = |sql| machines.0.open(1, "data.dir").execute_batch(sql).unwrap();
    execute(
        "CREATE TRIGGER stall BEFORE UPDATE ON databases BEGIN \
         SELECT count(*) FROM (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT i FROM n); END",
    );
    let running = KillOnDrop(machines.command(1, "exec mv scratch/new.db a.db").spawn().unwrap());
    machines.0.wait("the rename", || source.symlink_metadata().is_err());
    drop(running);
    assert!(target.is_symlink());
    machines.expect(1, "sql a.db 'SELECT a FROM t'", "1");
    assert!(!source.is_symlink());
    assert_eq!(stock(&source, "SELECT a FROM t").unwrap(), "2");
}

/// If `cp -r` copied the links, two tenants would share one database.
#[test]
fn a_copy_of_a_link_is_refused_and_a_backup_is_replicated() {
    let machines = Machines::start(1);
    let script = "mkdir template; sql template/a.db 'CREATE TABLE t AS SELECT 1 AS a'
        if cp -r template ann || ln template/a.db hard.db; then exit 1; fi
        sql template/a.db '.backup ann/a.db'; sql ann/a.db 'UPDATE t SET a = 2'
        sql template/a.db 'SELECT a FROM t'";
    let output = machines.command(1, script).output().unwrap();
    assert_eq!(printed(&output), "1");
    assert!(String::from_utf8_lossy(&output.stderr).contains("a second link to a replicated database"));
    assert_eq!(machines.links(1), "ann/a.db template/a.db");
}

#[test]
fn unreplicable_databases_are_refused() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run = |arguments: &[&str]| machine.quire(&dir, &[&["run"], arguments].concat()).output().unwrap();
    // Simulates a SQLite that copies the file name before it opens the file.
    let unrecognized =
        "import os; [os.open('data/a.db' + end, os.O_RDWR | os.O_CREAT) for end in ('', '-journal')]";
    let text = refused(&run(&["--dir", "data", "--", "/usr/bin/python3", "-c", unrecognized]));
    assert!(text.contains("a.db is not replicated"), "{text}");
    std::fs::write(dir.join("data/secret.db"), [7; 4096]).unwrap();
    let text = refused(&run(&["--dir", "data", "--", "sqlite3", "data/secret.db", "CREATE TABLE t(a)"]));
    assert!(text.contains("encrypted") && text.contains("--ignore"), "{text}");

    // Another app's directory has the same name.
    let text = refused(&run(&["--dir", "other/data", "--", "true"]));
    assert!(text.contains("--name"), "{text}");
    // The check also applies if a --db has a --name.
    let text = refused(&run(&["--db", "own.db", "--name", "own", "--dir", "other/data", "--", "true"]));
    assert!(text.contains("the name data is already used by"), "{text}");
    printed(&run(&["--dir", "other/data", "--name", "other", "--", "true"]));

    // The app must not begin with empty databases.
    printed(&run(&["--dir", "data", "--", "sqlite3", "data/b.db", "CREATE TABLE t(a)"]));
    std::fs::remove_dir_all(machine.data()).unwrap();
    let text = refused(&run(&["--dir", "data", "--", "true"]));
    assert!(text.contains("the cluster has no database data.b"), "{text}");
}

#[test]
fn a_directory_takes_over_the_links_of_db_and_becomes_ordinary_files_again() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run =
        |arguments: &[&str]| printed(&machine.quire(&dir, &[&["run"], arguments].concat()).output().unwrap());
    create(&dir.join("data/a.db"), 1);
    run(&["--db", "data/a.db", "--", "true"]);
    run(&[
        "--dir",
        "data",
        "--",
        "sh",
        "-ec",
        "mv data/a.db data/b.db; sqlite3 data/c.db 'CREATE TABLE t AS SELECT 2 AS a'",
    ]);
    run(&["--eject", "--dir", "data"]);
    for (file, value) in [("data/b.db", "1"), ("data/c.db", "2")] {
        assert!(!dir.join(file).is_symlink());
        assert_eq!(stock(&dir.join(file), "SELECT a FROM t").unwrap(), value);
    }
    assert_eq!(run(&["--dir", "data", "--", "sqlite3", "data/c.db", "SELECT a FROM t"]), "2");
    assert!(dir.join("data/b.db").is_symlink());
}

#[test]
fn eject_writes_every_database_of_a_directory_or_fails() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run = |line: &str| machine.quire(&dir, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
    create(&dir.join("data/a.db"), 1);
    create(&dir.join("data/b.db"), 2);
    printed(&run("run --dir data --name shop -- true"));
    // As on a machine whose app hasn't run since these were created.
    std::fs::remove_file(dir.join("data/a.db")).unwrap();
    std::fs::remove_file(dir.join("data/b.db")).unwrap();
    create(&dir.join("data/b.db"), 3);

    let text = refused(&run("run --eject --dir data"));
    assert!(text.contains("add --name shop"), "{text}");
    // A wrong name or path is refused, and another app's database is never written.
    create(&dir.join("blog/a.db"), 4);
    printed(&run("run --dir blog -- true"));
    for flags in ["--dir data --name typo", "--dir new/blog", "--db data/a.db", "--dir blog --name shop"] {
        refused(&run(&format!("run --eject {flags}")));
    }
    assert!(dir.join("blog/a.db").is_symlink());

    let eject = || run("run --eject --dir data --name shop");
    let text = refused(&eject());
    assert!(text.contains("b.db was not ejected"), "{text}");
    std::fs::remove_file(dir.join("data/b.db")).unwrap();
    printed(&eject());
    printed(&eject());
    for (file, value) in [("data/a.db", "1"), ("data/b.db", "2")] {
        assert!(!dir.join(file).is_symlink());
        assert_eq!(stock(&dir.join(file), "SELECT a FROM t").unwrap(), value);
    }
}

/// A refused eject leaves every link in place, and a successful one replaces them all with files.
#[test]
fn eject_succeeds_only_if_no_link_is_left() {
    let (machine, other) = (Machine::new(), Machine::new());
    let dir = machine.app_dir("app");
    let run =
        |on: &Machine, line: &str| on.quire(&dir, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
    let files = ["data/a.db", "data/users/b.db"];
    for file in files {
        create(&dir.join(file), 1);
    }
    printed(&run(&machine, "run --dir data -- true"));
    // As if the app had created them.
    for file in files {
        std::fs::remove_file(dir.join(format!("{file}.before-quire"))).unwrap();
    }
    let is_refused = |on: &Machine, flags: &str, why: &str| {
        let text = refused(&run(on, &format!("run --eject {flags}")));
        assert!(text.contains(why) && files.iter().all(|file| dir.join(file).is_symlink()), "{text}");
    };

    // This creates a catalog.
    refused(&run(&other, "run --dir data -- true"));
    is_refused(&other, "--dir data", "use --data-dir");
    let unmounted = machine.data().with_extension("unmounted");
    std::fs::rename(machine.data(), &unmounted).unwrap();
    is_refused(&other, "--dir data", "use --data-dir");
    is_refused(&machine, "--dir data", "not mounted");
    is_refused(&machine, "--db data/a.db", "not mounted");
    std::fs::remove_dir_all(machine.data()).unwrap();
    std::fs::rename(&unmounted, machine.data()).unwrap();

    std::fs::rename(dir.join("data/users"), dir.join("users")).unwrap();
    std::os::unix::fs::symlink("../users", dir.join("data/users")).unwrap();
    printed(&run(&machine, "run --eject --dir data --ignore a.db"));
    for file in files {
        assert!(!dir.join(file).is_symlink());
        assert_eq!(stock(&dir.join(file), "SELECT a FROM t").unwrap(), "1");
    }

    // An ejected file that differs only in its header is not a copy of the database, so no link may replace it.
    stock(&dir.join("data/a.db"), "PRAGMA user_version = 8").unwrap();
    let text = refused(&run(&machine, "run --dir data -- true"));
    assert!(text.contains("both have content"), "{text}");
}

#[test]
fn threads_that_create_the_same_database_can_all_write() {
    let machines = Machines::start(1);
    let app = "
import concurrent.futures, sqlite3, time
def write(tenant, thread):
    time.sleep(thread * (tenant % 5 + 1) / 500)
    db = sqlite3.connect(f'{tenant}.db', timeout=60, isolation_level=None)
    db.executescript('BEGIN IMMEDIATE; CREATE TABLE IF NOT EXISTS t(a); INSERT INTO t VALUES (1); COMMIT')
    db.close()
write(0, 0)
with concurrent.futures.ThreadPoolExecutor(6) as pool:
    for tenant in range(1, 21): list(pool.map(write, [tenant] * 6, range(6)))";
    machines.run(1, &format!("/usr/bin/python3 -c \"{app}\""));
    machines.expect(1, "sql 20.db 'SELECT count(*) FROM t'", "6");
}

#[test]
fn threads_can_open_a_path_while_it_becomes_a_link() {
    let app = "
import concurrent.futures, sqlite3, time
def connect(tenant, thread):
    time.sleep(thread * (tenant % 13) / 8000)
    sqlite3.connect(f'{tenant}.db').close()
with concurrent.futures.ThreadPoolExecutor(10) as pool:
    for tenant in range(300): list(pool.map(connect, [tenant] * 10, range(10)))";
    Machines::start(1).run(1, &format!("/usr/bin/python3 -c \"{app}\""));
}
