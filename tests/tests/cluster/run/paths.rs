//! Apps and people treat the path of a database as they always did.

use super::{Machine, printed, refused};
use nix::sys::signal::Signal;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Program, stock};
use quire_tests::http::get;
use quire_tests::{Owned, wait};
use std::fs::File;
use std::process::Command;

/// What tutorials have apps do, and Home Assistant does much the same: it takes an empty database for a damaged one.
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
    if !Program::Python.is_here() || !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    let mut app = Command::new("/usr/bin/python3");
    app.args(["-c", MAKES_ITS_TABLES]);
    // It ends before it has opened anything.
    assert_eq!(machine.run(&place, &["--db", "app.db"], &Command::new("true")), "");
    for expected in ["1", "2"] {
        assert_eq!(machine.run(&place, &["--db", "app.db"], &app), expected);
    }
    let replicated = machine.data().join("db/app.db").canonicalize().unwrap();
    assert_eq!(place.join("app.db").canonicalize().unwrap(), replicated);

    // Nothing to undo but the link.
    let quire = |arguments: &[&str]| machine.quire(&place, arguments).output().unwrap();
    printed(&quire(&["run", "--db", "new.db", "--", "true"]));
    assert!(place.join("new.db").is_symlink());
    printed(&quire(&["run", "--undo", "--db", "new.db"]));
    assert!(!place.join("new.db").is_symlink());
}

/// A program that `quire run` hasn't started can't create the database. It can copy an ordinary file there, which
/// the next start imports.
#[test]
fn a_database_created_without_the_extension_is_reported_and_imported() {
    if !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    let running = machine.start(&["--db", "app.db"], "echo up; exec sleep 600");
    let create = "PRAGMA journal_mode = WAL; CREATE TABLE t(a); INSERT INTO t VALUES (7)";
    stock(&place.join("app.db"), create).unwrap_err();
    stock(&place.join("template.db"), create).unwrap();
    std::fs::copy(place.join("template.db"), place.join("app.db")).unwrap();
    let text = || std::fs::read_to_string(&running.errors).unwrap().contains("created without the extension");
    wait("a word about it", text).unwrap();
    running.signal(Signal::SIGTERM);
    running.end();
    printed(&machine.quire(&place, &["run", "--db", "app.db", "--", "true"]).output().unwrap());
    let replicated = machine.data().join("db/app.db").canonicalize().unwrap();
    assert_eq!(place.join("app.db").canonicalize().unwrap(), replicated);
    assert!(machine.data().join("db/app.db-quire").exists());
    assert_eq!(stock(&replicated, "SELECT a FROM t").unwrap(), "7");
}

/// Apps restore their database by renaming a file to its path. What they wrote from then on was on one machine only.
#[test]
fn a_replaced_database_is_reported_and_usable() {
    if !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    let app = place.join("app.db");
    stock(&app, "CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    let running = machine.start(&["--db", "app.db"], "echo up; exec sleep 600");

    // Quire's own commands don't do that.
    let quire = |arguments: &[&str]| machine.quire(&place, arguments).output().unwrap();
    let text = refused(&quire(&["backup", "app.db", "--db", "app", "--force"]));
    assert!(text.contains("leads to the replicated database app"), "{text}");
    let archive = format!("file://{}", place.join("archive").display());
    std::fs::create_dir(place.join("archive")).unwrap();
    let text = refused(&quire(&["restore", "--from", &archive, "--force", "app.db"]));
    assert!(text.contains("--into --db app"), "{text}");

    stock(&place.join("restored.db"), "CREATE TABLE t(a); INSERT INTO t VALUES (2)").unwrap();
    std::fs::rename(place.join("restored.db"), &app).unwrap();
    let text = || std::fs::read_to_string(&running.errors).unwrap();
    wait("a word about it", || text().contains("NOT REPLICATED")).unwrap();
    running.signal(Signal::SIGTERM);
    running.end();

    // Both have content, and the way out is in the message.
    let start = || quire(&["run", "--db", "app.db", "--", "true"]);
    let text = refused(&start());
    assert!(text.contains("app.db --db app --force"), "{text}");
    let program = quire_tests::programs().quire.to_str().unwrap();
    printed(&quire(&["run", "--", program, "restore", "app.db", "--db", "app", "--force"]));
    printed(&start());
    assert!(app.is_symlink());
    assert_eq!(stock(&app, "SELECT a FROM t").unwrap(), "2");
    let earlier = place.join("app.db.before-quire.1");
    assert_eq!(stock(&earlier, "SELECT a FROM t").unwrap(), "1");
}

/// "Stop the app on all machines", and with it the nodes. The first one waited for 40 s, and said "Error code 5130".
#[test]
fn undo_waits_for_a_quorum_and_restores_an_ordinary_file() {
    if !Program::Cli.is_here() {
        return;
    }
    let [one, two] = [1, 2].map(Machine::numbered);
    stock(&one.place("app").join("app.db"), "CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    let first = one.start(&["--db", "app.db"], "echo up; exec sleep 600");
    let invitation = printed(&one.quire(&one.place("app"), &["invite", "--token"]).output().unwrap());
    let second = two.start(&["--db", "app.db", "--join", &invitation], "echo up; exec sleep 600");
    let voters = || get(&one.http(), "/nodes").body.matches("\"voter\":true").count() == 2;
    wait("both to vote", voters).unwrap();
    for running in [first, second] {
        running.signal(Signal::SIGTERM);
        running.end();
    }

    let undo = |machine: &Machine| {
        let mut command = machine.quire(&machine.place("app"), &["run", "--undo", "--db", "app.db"]);
        let errors = File::create(machine.log()).unwrap();
        Owned(command.stderr(errors).spawn().unwrap())
    };
    let mut undone = undo(&one);
    let text = |machine: &Machine| std::fs::read_to_string(machine.log()).unwrap();
    wait("a word about the majority", || text(&one).contains("on the other machines, too")).unwrap();
    assert!(undone.0.try_wait().unwrap().is_none(), "{}", text(&one));
    // It needs the other node, whoever has it run.
    let other = two.start(&[], "echo up; exec sleep 600");
    assert!(undone.0.wait().unwrap().success(), "{}", text(&one));
    let app = one.place("app").join("app.db");
    assert!(!app.is_symlink());
    assert_eq!(stock(&app, "SELECT a FROM t").unwrap(), "1");
    other.signal(Signal::SIGTERM);
    other.end();
}

/// After an import, the content was only in the WAL: Fossil took the file for invalid, and `cp` copied no tables.
#[test]
fn the_file_has_the_content_after_an_import_and_when_idle() {
    if !Program::Cli.is_here() {
        return;
    }
    let test = TestCluster::start(3, &["--checkpoint-idle-s", "1"]);
    let place = test.dir.path().join("app");
    std::fs::create_dir(&place).unwrap();
    stock(&place.join("app.db"), "CREATE TABLE t(a); INSERT INTO t VALUES (zeroblob(50000))").unwrap();
    let mut run = Command::new(&quire_tests::programs().quire);
    run.args(["run", "--db", "app.db", "--data-dir"]).arg(&test.node(1).dir).current_dir(&place);
    run.args(["--", "sqlite3", "app.db", "INSERT INTO t VALUES (2)"])
        .env("XDG_CACHE_HOME", place.join("cache"));
    printed(&run.output().unwrap());
    for node in 1..=3 {
        test.wait("a file with both rows", || {
            let copy = place.join(format!("copy{node}.db"));
            std::fs::copy(test.node(node).database("app"), &copy).is_ok()
                && stock(&copy, "SELECT count(*) FROM t").is_ok_and(|rows| rows == "2")
        });
    }

    // Without waiting for an idle moment.
    let test = TestCluster::start(1, &["--checkpoint-idle-s", "3600"]);
    let mut run = Command::new(&quire_tests::programs().quire);
    run.args(["run", "--db", "copy1.db", "--data-dir"]).arg(&test.node(1).dir).current_dir(&place);
    printed(&run.args(["--", "true"]).env("XDG_CACHE_HOME", place.join("cache")).output().unwrap());
    test.wait("the imported pages", || place.join("copy1.db").metadata().unwrap().len() > 50_000);
}
