//! Pragmas have the effect that they have in plain SQLite. The checks are in `tests/apps/python/pragmas.py`.

use super::{APPS, Machine};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Load, Program, stock, uri};
use std::process::Command;

#[derive(Clone, Copy)]
enum Capture {
    Extension,
    Pipelined,
    Supervisor,
}

fn check(name: &str, capture: Capture) {
    let (python_flags, database, run_flags): (&[&str], _, &[&str]) = match capture {
        Capture::Extension => (&[], "app.db", &["--db", "app.db"]),
        Capture::Pipelined => (&[], "file:app.db?pipeline=on", &["--db", "app.db"]),
        // Isolated, Python loads no hook.
        Capture::Supervisor => (&["-I"], "app.db", &["--db", "app.db", "--supervise"]),
    };
    let machine = Machine::new();
    let mut app = Command::new("/usr/bin/python3");
    app.args(python_flags).arg(APPS.source("python/pragmas.py")).args([database, name]);
    assert_eq!(machine.run(&machine.app_dir("app"), run_flags, &app), "done");
}

#[test]
fn a_checkpoint_brings_every_commit_into_the_file() {
    for capture in [Capture::Extension, Capture::Pipelined, Capture::Supervisor] {
        check("checkpoints", capture);
    }
}

#[test]
fn a_checkpoint_that_a_reader_prevents_says_so() {
    for capture in [Capture::Extension, Capture::Pipelined, Capture::Supervisor] {
        check("blocked_checkpoint", capture);
    }
}

/// The call looks like SQLite's automatic checkpoint until it requests the write lock.
#[test]
fn the_c_api_checkpoints_right_after_a_large_commit() {
    if !Program::Apsw.is_available() {
        return;
    }
    let script = "
import apsw
db = apsw.Connection('app.db')
db.set_busy_timeout(30000)
db.wal_autocheckpoint(0)
db.execute('CREATE TABLE t(a)')
for _ in range(2):
    db.execute('INSERT INTO t VALUES (zeroblob(5000000))')
    print(*db.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE), end=';')
";
    let machine = Machine::new();
    let mut app = Command::new(Program::Apsw.path());
    assert_eq!(
        machine.run(&machine.app_dir("app"), &["--db", "app.db"], app.args(["-c", script])),
        "0 0;0 0;"
    );
}

#[test]
fn the_file_follows_a_steady_writer() {
    check("steady_writer", Capture::Extension);
}

#[test]
fn a_new_database_gets_its_page_size_and_auto_vacuum() {
    for capture in [Capture::Extension, Capture::Pipelined] {
        check("creation", capture);
    }
}

#[test]
fn replicas_agree_after_the_pragmas_of_a_new_database_and_truncations_of_the_wal() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(3, &[]);
    let mut first = Host::start(Program::Cli, Load::Vfs);
    first.connect(&uri(&test.node(2).database("app"))).unwrap();
    first.sql("PRAGMA page_size = 1024; PRAGMA auto_vacuum = FULL; CREATE TABLE t(a)").unwrap();
    let mut hosts = [first, Host::open(Program::Cli, &test.node(3).database("app"))];
    for host in [0, 1, 1, 0] {
        hosts[host].sql("INSERT INTO t VALUES (zeroblob(9000))").unwrap();
        assert_eq!(hosts[host].sql("PRAGMA wal_checkpoint(TRUNCATE)").unwrap(), ["0|0|0"]);
    }
    test.assert_identical("app", &["SELECT count(*) FROM t"]);
    let sql = "SELECT * FROM pragma_page_size, pragma_auto_vacuum, (SELECT count(*) FROM t)";
    assert_eq!(stock(&test.node(1).database("app"), sql).unwrap(), "1024|1|4");
}
