//! No write bypasses the node, whichever SQLite of a process makes it.

use super::{Machine, printed, refused};
use quire_tests::hosts::stock;
use std::process::Output;

/// Writes through a private copy of SQLite, as libsql and Chroma do, after Python's own has loaded the extension.
const OWN_SQLITE: &str = "
import ctypes, shutil, sqlite3, sys
shutil.copy(next(line.split()[-1] for line in open('/proc/self/maps') if 'libsqlite3' in line), '../own.so')
own, db = ctypes.CDLL('../own.so', mode=ctypes.RTLD_LOCAL | 8), ctypes.c_void_p()  # RTLD_DEEPBIND
own.sqlite3_open(b'app.db', ctypes.byref(db))
own.sqlite3_busy_timeout(db, int(sys.argv[1]))
own.sqlite3_exec(db, sys.argv[2].encode(), None, None, None)
sys.exit(own.sqlite3_exec(db, b'CREATE TABLE IF NOT EXISTS t(a); INSERT INTO t VALUES (1)', None, None, None))
";

fn run(machine: &Machine, arguments: &[&str]) -> Output {
    machine
        .quire(&machine.app_dir("app"), &[&["run", "--db", "app.db"], arguments].concat())
        .output()
        .unwrap()
}

fn rows(machine: &Machine) -> String {
    let query =
        [quire_tests::programs().quire.to_str().unwrap(), "shell", "--db", "app", "SELECT count(*) FROM t"];
    printed(&run(machine, &[&["--"], &query[..]].concat()))
}

/// Such a driver would create a new database as an ordinary file, whose commits are lost at a failover.
#[test]
fn a_driver_with_its_own_sqlite_is_refused_with_the_flag_that_replicates_it() {
    let machine = Machine::new();
    let app = |timeout, first| ["--", "/usr/bin/python3", "-c", OWN_SQLITE, timeout, first];
    for first in
        ["", "PRAGMA journal_mode = OFF", "PRAGMA journal_mode = WAL", "PRAGMA locking_mode = EXCLUSIVE"]
    {
        let text = refused(&run(&machine, &app("0", first)));
        assert!(text.contains("--supervise"), "{first}: {text}");
        // The refusal leaves no file that the app would mistake for its database.
        assert!(!machine.app_dir("app").join("app.db").exists(), "{first}");
    }
    printed(&run(&machine, &[&["--supervise"], &app("60000", "")[..]].concat()));
    assert_eq!(rows(&machine), "1");
    let names = std::fs::read_dir(machine.data().join("db")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().contains("aside")).count(), 0);

    let text = refused(&run(&machine, &app("0", "")));
    assert!(text.contains("--supervise"), "{text}");
    // Under a wrapper such as `env`, the app is supervised automatically.
    printed(&run(&machine, &[&["--", "env"], &app("60000", "")[1..]].concat()));
    assert_eq!(rows(&machine), "2");
}

#[test]
fn an_app_with_the_extension_gets_no_advice_when_it_fails() {
    let machine = Machine::new();
    let app = "import sqlite3; sqlite3.connect('app.db').execute('CREATE TABLE t(a)')";
    printed(&run(&machine, &["--", "/usr/bin/python3", "-c", app]));
    let text = refused(&run(&machine, &["--", "/usr/bin/python3", "-c", app]));
    assert!(text.contains("already exists") && !text.contains("--supervise"), "{text}");
}

/// Opens the database by each of these VFSs in turn, and prints whether that connection can write.
const MIXES_VFSS: &str = "
import os, sqlite3, sys
connections = []
for vfs in sys.argv[1:]:
    if vfs == 'fork':
        if os.fork():
            sys.exit(os.wait()[1])
        continue
    if vfs == 'quire':
        loader = sqlite3.connect(':memory:')
        loader.enable_load_extension(True)
        loader.load_extension(os.environ['QUIRE_EXTENSION'])
    db = sqlite3.connect(f'file:app.db?vfs={vfs.rstrip(\"?\")}', uri=True, timeout=0 if '?' in vfs else 60, isolation_level=None)
    connections.append(db)
    try:
        db.execute('INSERT INTO t VALUES (1)')
        print('written', flush=True)
    except sqlite3.OperationalError:
        print('refused', flush=True)
";

/// A process can mix the `unix` VFS with the extension's. Each of its writes must be replicated or refused.
#[test]
fn a_process_that_loads_the_extension_later_commits_through_the_node() {
    let machine = Machine::new();
    stock(&machine.app_dir("app").join("app.db"), "CREATE TABLE t(a)").unwrap();
    let mut acknowledged = 0;
    for (order, expected) in [
        (&["unix", "quire", "unix", "quire"][..], Some("written written written written")),
        (&["quire", "unix?", "quire"], Some("written refused written")),
        // SQLite doesn't support connections that cross a fork. Whatever they acknowledge has to be there.
        (&["unix", "fork", "quire", "unix?"], None),
    ] {
        let text = printed(&run(
            &machine,
            &[&["--", "env", "/usr/bin/python3", "-I", "-c", MIXES_VFSS], order].concat(),
        ));
        assert!(expected.is_none_or(|expected| text.replace('\n', " ") == expected), "{order:?}: {text}");
        acknowledged += text.matches("written").count();
        assert_eq!(rows(&machine), acknowledged.to_string(), "{order:?}");
    }
}

#[test]
fn the_extension_refuses_a_file_that_has_replaced_the_link() {
    let machine = Machine::new();
    let app =
        "import os, sqlite3; os.remove('app.db'); sqlite3.connect('app.db').execute('CREATE TABLE t(a)')";
    let text = refused(&run(&machine, &["--", "/usr/bin/python3", "-c", app]));
    assert!(text.contains("app.db is no longer a link to its replicated database"), "{text}");
    assert!(!machine.app_dir("app").join("app.db").exists());
}
