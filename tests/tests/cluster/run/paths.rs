//! Apps and users can treat the path of a database like that of an ordinary file.

use super::{Machine, printed, refused};
use nix::sys::signal::Signal;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Program, stock};
use quire_tests::http::get;
use quire_tests::{KillOnDrop, wait};
use std::fs::File;
use std::process::Command;

/// Creates its tables only if the file doesn't exist, as tutorials recommend. Home Assistant is similar: it treats an
/// empty database as corrupt.
const MAKES_ITS_TABLES: &str = "
import os, sqlite3
is_new = not os.path.exists('app.db')
db = sqlite3.connect('app.db')
if is_new:
    db.execute('CREATE TABLE visit(who)')
db.execute('INSERT INTO visit VALUES (1)')
db.commit()
print(db.execute('SELECT count(*) FROM visit').fetchone()[0])
";

#[test]
fn an_app_finds_no_database_until_it_has_created_one() {
    if !Program::Python.is_available() || !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let mut app = Command::new("/usr/bin/python3");
    app.args(["-c", MAKES_ITS_TABLES]);
    // This app exits without opening anything.
    assert_eq!(machine.run(&dir, &["--db", "app.db"], &Command::new("true")), "");
    for expected in ["1", "2"] {
        assert_eq!(machine.run(&dir, &["--db", "app.db"], &app), expected);
    }
    let replicated = machine.data().join("db/app.db").canonicalize().unwrap();
    assert_eq!(dir.join("app.db").canonicalize().unwrap(), replicated);

    // Nothing to undo but the link.
    let quire = |arguments: &[&str]| machine.quire(&dir, arguments).output().unwrap();
    printed(&quire(&["run", "--db", "new.db", "--", "true"]));
    assert!(dir.join("new.db").is_symlink());
    printed(&quire(&["run", "--eject", "--db", "new.db"]));
    assert!(!dir.join("new.db").is_symlink());
}

/// A program that `quire run` hasn't started can't create the database. It can copy an ordinary file there, which
/// the next start imports.
#[test]
fn a_database_created_without_the_extension_is_reported_and_imported() {
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let running = machine.start(&["--db", "app.db"], "echo up; exec sleep 600");
    let create = "PRAGMA journal_mode = WAL; CREATE TABLE t(a); INSERT INTO t VALUES (7)";
    stock(&dir.join("app.db"), create).unwrap_err();
    stock(&dir.join("template.db"), create).unwrap();
    std::fs::copy(dir.join("template.db"), dir.join("app.db")).unwrap();
    let text = || std::fs::read_to_string(&running.errors).unwrap().contains("created without the extension");
    wait("a warning", text).unwrap();
    running.signal(Signal::SIGTERM);
    running.end();
    printed(&machine.quire(&dir, &["run", "--db", "app.db", "--", "true"]).output().unwrap());
    let replicated = machine.data().join("db/app.db").canonicalize().unwrap();
    assert_eq!(dir.join("app.db").canonicalize().unwrap(), replicated);
    assert!(machine.data().join("db/app.db-quire").exists());
    assert_eq!(stock(&replicated, "SELECT a FROM t").unwrap(), "7");
}

/// Apps restore a database by renaming a file to its path. That file isn't replicated, so the command warns, and the next
/// start says how to restore it.
#[test]
fn a_replaced_database_is_reported_and_usable() {
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let app = dir.join("app.db");
    stock(&app, "CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    let running = machine.start(&["--db", "app.db"], "echo up; exec sleep 600");

    // Quire's own commands refuse to replace the link.
    let quire = |arguments: &[&str]| machine.quire(&dir, arguments).output().unwrap();
    let text = refused(&quire(&["backup", "app.db", "--db", "app", "--force"]));
    assert!(text.contains("links to the replicated database app"), "{text}");
    let archive = format!("file://{}", dir.join("archive").display());
    std::fs::create_dir(dir.join("archive")).unwrap();
    let text = refused(&quire(&["restore", "--archive", &archive, "--force", "app.db"]));
    assert!(text.contains("--into --db app"), "{text}");

    stock(&dir.join("restored.db"), "CREATE TABLE t(a); INSERT INTO t VALUES (2)").unwrap();
    std::fs::rename(dir.join("restored.db"), &app).unwrap();
    let text = || std::fs::read_to_string(&running.errors).unwrap();
    wait("a warning", || text().contains("NOT REPLICATED")).unwrap();
    running.signal(Signal::SIGTERM);
    running.end();

    // Both the file and the database have content, and the error suggests a fix.
    let start = || quire(&["run", "--db", "app.db", "--", "true"]);
    let text = refused(&start());
    assert!(text.contains("app.db --db app --force"), "{text}");
    let program = quire_tests::programs().quire.to_str().unwrap();
    printed(&quire(&["run", "--", program, "restore", "app.db", "--db", "app", "--force"]));
    printed(&start());
    assert!(app.is_symlink());
    assert_eq!(stock(&app, "SELECT a FROM t").unwrap(), "2");
    let earlier = dir.join("app.db.before-quire.1");
    assert_eq!(stock(&earlier, "SELECT a FROM t").unwrap(), "1");
}

/// Stopping the app on all machines also stops the nodes. The first `--eject` must not wait for them.
#[test]
fn undo_waits_for_a_quorum_and_restores_an_ordinary_file() {
    if !Program::Cli.is_available() {
        return;
    }
    let [one, two] = [1, 2].map(Machine::numbered);
    stock(&one.app_dir("app").join("app.db"), "CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    let first = one.start(&["--db", "app.db"], "echo up; exec sleep 600");
    let invitation = printed(&one.quire(&one.app_dir("app"), &["invite", "--token"]).output().unwrap());
    let second = two.start(&["--db", "app.db", "--join", &invitation], "echo up; exec sleep 600");
    let voters = || get(&one.http(), "/nodes").body.matches("\"voter\":true").count() == 2;
    wait("both to vote", voters).unwrap();
    for running in [first, second] {
        running.signal(Signal::SIGTERM);
        running.end();
    }

    let undo = |machine: &Machine| {
        let mut command = machine.quire(&machine.app_dir("app"), &["run", "--eject", "--db", "app.db"]);
        let errors = File::create(machine.log()).unwrap();
        KillOnDrop(command.stderr(errors).spawn().unwrap())
    };
    let mut undone = undo(&one);
    let text = |machine: &Machine| std::fs::read_to_string(machine.log()).unwrap();
    wait("a message about the missing quorum", || text(&one).contains("on the other machines, too")).unwrap();
    assert!(undone.0.try_wait().unwrap().is_none() && text(&one).contains("--no-leader"), "{}", text(&one));
    // The undo needs the other node, whichever command starts it.
    let other = two.start(&[], "echo up; exec sleep 600");
    assert!(undone.0.wait().unwrap().success(), "{}", text(&one));
    let app = one.app_dir("app").join("app.db");
    assert!(!app.is_symlink());
    assert_eq!(stock(&app, "SELECT a FROM t").unwrap(), "1");
    assert!(text(&one).contains("removed ") && text(&one).contains("app.db.before-quire"), "{}", text(&one));
    other.signal(Signal::SIGTERM);
    other.end();
}

#[test]
fn eject_can_use_the_local_replica_without_a_quorum() {
    let [one, two] = [1, 2].map(Machine::numbered);
    let app = one.app_dir("app").join("app.db");
    rusqlite::Connection::open(&app).unwrap().execute_batch("CREATE TABLE t AS SELECT 7").unwrap();
    let first = one.start(&["--db", "app.db"], "echo up; exec sleep 600");
    let invitation = printed(&one.quire(&one.app_dir("app"), &["invite", "--token"]).output().unwrap());
    let second = two.start(&["--db", "app.db", "--join", &invitation], "echo up; exec sleep 600");
    let voters = || get(&one.http(), "/nodes").body.matches("\"voter\":true").count() == 2;
    wait("both to vote", voters).unwrap();
    for running in [first, second] {
        running.signal(Signal::SIGTERM);
        running.end();
    }
    let eject = ["run", "--eject", "--no-leader", "--db", "app.db"];
    printed(&one.quire(&one.app_dir("app"), &eject).output().unwrap());
    assert!(!app.is_symlink());
    assert_eq!(quire_tests::hosts::rows(&app, "SELECT * FROM t"), ["7"]);
}

/// SQLite must not apply the WAL of a deleted database to the ejected file. The WAL is kept, because that of a moved
/// database has its last commits.
#[test]
fn the_wal_of_an_earlier_file_is_set_aside() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run =
        |line: &str| printed(&machine.quire(&dir, &line.split(' ').collect::<Vec<_>>()).output().unwrap());
    let old = rusqlite::Connection::open(dir.join("old.db")).unwrap();
    old.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 1").unwrap();
    let leave_wal = || std::fs::copy(dir.join("old.db-wal"), dir.join("app.db-wal")).unwrap();
    let app = dir.join("app.db");
    rusqlite::Connection::open(&app).unwrap().execute_batch("CREATE TABLE t AS SELECT 7").unwrap();
    run("run --db app.db -- true");

    std::fs::remove_file(&app).unwrap();
    leave_wal();
    run("run --db app.db -- true");
    assert!(!dir.join("app.db-wal").exists());
    std::fs::copy(dir.join("old.db"), dir.join("moved.db")).unwrap();
    std::fs::rename(dir.join("app.db-wal.before-quire"), dir.join("moved.db-wal")).unwrap();
    assert_eq!(quire_tests::hosts::rows(&dir.join("moved.db"), "SELECT * FROM t"), ["1"]);

    leave_wal();
    run("run --eject --db app.db");
    assert_eq!(quire_tests::hosts::rows(&app, "SELECT * FROM t"), ["7"]);
}

/// The node of `quire run` has an audit log, and a client's URL in the environment is no usage error.
#[test]
fn run_has_an_audit_log_and_ignores_a_url_in_the_environment() {
    let machine = Machine::new();
    let running = machine.start(&[], "echo up; exec sleep 600");
    for route in ["create", "drop"] {
        assert_eq!(quire_tests::http::post(&machine.http(), &format!("/db/{route}?db=a"), "").status, 200);
    }
    let log = || std::fs::read_to_string(&running.errors).unwrap();
    wait("the audit record", || log().contains("/db/drop")).unwrap();
    let mut run = Command::new(&quire_tests::programs().quire);
    run.args(["run", "--data-dir"]).arg(machine.data()).args(["--", "true"]);
    printed(&run.env("QUIRE_HTTP_ADDR", format!("https://{}", machine.http())).output().unwrap());
    running.signal(Signal::SIGTERM);
    running.end();
}

/// Fossil and `cp` read the database file directly, and miss content that is only in the WAL.
#[test]
fn the_file_has_the_content_after_an_import_and_when_idle() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(3, &["--checkpoint-idle-s", "1"]);
    let dir = test.dir.path().join("app");
    std::fs::create_dir(&dir).unwrap();
    stock(&dir.join("app.db"), "CREATE TABLE t(a); INSERT INTO t VALUES (zeroblob(50000))").unwrap();
    let mut run = Command::new(&quire_tests::programs().quire);
    run.args(["run", "--db", "app.db", "--data-dir"]).arg(&test.node(1).dir).current_dir(&dir);
    run.args(["--", "sqlite3", "app.db", "INSERT INTO t VALUES (2)"])
        .env("XDG_CACHE_HOME", dir.join("cache"));
    printed(&run.output().unwrap());
    for node in 1..=3 {
        test.wait("a file with both rows", || {
            let copy = dir.join(format!("copy{node}.db"));
            std::fs::copy(test.node(node).database("app"), &copy).is_ok()
                && stock(&copy, "SELECT count(*) FROM t").is_ok_and(|rows| rows == "2")
        });
    }

    // An import is checkpointed without waiting for the idle interval.
    let test = TestCluster::start(1, &["--checkpoint-idle-s", "3600"]);
    let mut run = Command::new(&quire_tests::programs().quire);
    run.args(["run", "--db", "copy1.db", "--data-dir"]).arg(&test.node(1).dir).current_dir(&dir);
    printed(&run.args(["--", "true"]).env("XDG_CACHE_HOME", dir.join("cache")).output().unwrap());
    test.wait("the imported pages", || dir.join("copy1.db").metadata().unwrap().len() > 50_000);
}

/// While the node retries the port, `quire run` must not blame a missing majority.
#[test]
fn a_port_in_use_is_the_only_cause_that_run_reports() {
    let machine = Machine::numbered(9);
    let _taken = std::net::UdpSocket::bind((machine.ip, 4002)).unwrap();
    let text = refused(&machine.quire(&machine.app_dir("app"), &["run", "--", "true"]).output().unwrap());
    assert!(text.contains("is taken by another program") && !text.contains("majority"), "{text}");
}
