//! The hooks that `quire run` injects into language runtimes must not break any program, even on old runtimes.

use super::{APPS, Machine, printed, program, refused};
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Program, skip, stock, uri};
use quire_tests::matrix::better_sqlite3;
use quire_tests::programs;
use quire_tests::toolchains::{node_with_sqlite, require};
use std::process::Command;

/// PHP-FPM workers may have no access to the hook's files or environment. The hook finishes before PHP runs a page.
#[test]
fn php_pages_need_no_access_to_the_hook() {
    if let Err(why) = require("php", "--rc=PDO") {
        return skip(&why.to_string());
    }
    let machine = Machine::new();
    let dir = machine.app_dir("site");
    let reachable = [dir.clone(), machine.data(), APPS.source("php")].map(|path| path.display().to_string());
    let restriction = format!("open_basedir={}", reachable.join(":"));
    let mut command = machine.quire(&dir, &["run", "--db", "app.db", "--", "php", "-d", &restriction]);
    let output = command.arg(APPS.source("php/main.php")).output().unwrap();
    let output_text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(printed(&output), "1", "{output_text}");
    assert!(!output_text.contains("PHP"), "{output_text}");
    assert_eq!(stock(&machine.data().join("db/app.db"), "SELECT count(*) FROM visit").unwrap(), "1");
}

/// The hooks are loaded into every program of their language, including old versions and programs without SQLite.
#[test]
fn a_failing_hook_does_not_affect_the_program() {
    let hooks = quire_tests::package_file("../node/hooks").canonicalize().unwrap();
    let hook = |name: &str| hooks.join(name).display().to_string();
    let text = std::fs::read_to_string(hook("node/quire.cjs")).unwrap();
    for newer in ["?.", "??", "||=", "&&=", "node:module", "node:worker_threads"] {
        assert!(!text.contains(newer), "Node.js 12 doesn't know {newer}");
    }
    let apsw = Program::Apsw.path().display().to_string();
    let programs = [
        // APSW accepts this call only before its first connection.
        (
            apsw.as_str(),
            "-cimport apsw",
            "-c",
            "import apsw; apsw.config(apsw.SQLITE_CONFIG_LOG, None); apsw.Connection(':memory:'); print('runs')",
        ),
        // Node before 16.17 lacks this function.
        (
            "node",
            "--version",
            "-e",
            "delete require('module').isBuiltin; require(process.env.HOOK); console.log('runs')",
        ),
        (
            "/usr/bin/python3",
            "--version",
            "-c",
            "import sys\n\
             class Old:\n    def find_module(*_): pass\n\
             sys.meta_path.append(Old())\n\
             import sqlite3; print('runs')",
        ),
        ("ruby", "-rsqlite3", "-e", "require 'sqlite3'; puts 'runs'"),
        (
            "perl",
            "-MDBD::SQLite",
            "-e",
            "$SIG{__WARN__} = $SIG{__DIE__} = sub { exit 3 }; require DBD::SQLite; print 'runs'",
        ),
    ];
    for (program, needed, flag, script) in programs {
        if let Err(why) = require(program, needed) {
            skip(&why.to_string());
            continue;
        }
        let mut command = Command::new(program);
        command
            .args([flag, script])
            .env("QUIRE_EXTENSION", "/nonexistent")
            .env("HOOK", hook("node/quire.cjs"));
        command.env("PYTHONPATH", hook("python")).env("PYTHONDONTWRITEBYTECODE", "1");
        command.env("RUBYLIB", hook("ruby")).env("RUBYOPT", "-rquire");
        command.env("PERL5LIB", hook("perl")).env("PERL5OPT", "-MQuire");
        assert_eq!(printed(&command.output().unwrap()), "runs", "{program}");
    }
}

/// The npm package sqlite3 is asynchronous. The app opens its database immediately, and the extension must be loaded by
/// then.
#[test]
fn an_asynchronous_driver_loads_the_extension_before_the_app_continues() {
    if let Err(why) = require("node", "--version") {
        return skip(&why.to_string());
    }
    let machine = Machine::new();
    let package = machine.app_dir("app/node_modules/sqlite3");
    let dir = machine.app_dir("app");
    let background = "class Database {
        loadExtension(path, done) { setTimeout(() => { require('fs').writeFileSync('loaded', path); done(null); }, 50); }
        close(done) { setTimeout(done, 1); }
    }
    module.exports = { Database, Statement: class {}, cached: {} };";
    std::fs::write(package.join("index.js"), background).unwrap();
    std::fs::write(
        dir.join("app.js"),
        "require('sqlite3'); console.log(require('fs').readFileSync('loaded').toString())",
    )
    .unwrap();
    let mut app = Command::new("node");
    let loaded = machine.run(&dir, &[], app.arg("app.js"));
    assert!(loaded.ends_with("/libquire_vfs.so"), "{loaded}");
}

/// Apps often report only SQLite's generic message, such as "disk I/O error".
#[test]
fn the_cause_of_a_sqlite_error_is_logged_to_stderr() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let open = "import sqlite3; sqlite3.connect('file:app.db?vfs=quire&page_size=3', uri=True)";
    let output_text = |log: Option<&str>| {
        let mut command =
            machine.quire(&dir, &["run", "--db", "app.db", "--", "/usr/bin/python3", "-c", open]);
        command.env_remove("QUIRE_VFS_LOG").envs(log.map(|log| ("QUIRE_VFS_LOG", log)));
        refused(&command.output().unwrap())
    };
    let reason = "must be a power of two from 512 to 65536";
    let logged = output_text(None);
    assert!(logged.contains("unable to open") && logged.contains(reason), "{logged}");
    // An explicit setting is respected.
    let logged = output_text(Some(""));
    assert!(logged.contains("unable to open") && !logged.contains(reason), "{logged}");
}

/// These drivers ignore the error of `sqlite3_reset`, but must not return the id of a row that isn't committed.
#[test]
fn a_failed_commit_of_a_statement_with_returning_is_raised() {
    let script = |runtime, file: &str, needed| {
        require(runtime, needed).map(|()| program(runtime, &format!("returning/{file}")))
    };
    let node = |runtime: &str, driver: &str| {
        let mut app = program(runtime, "returning/main.js");
        app.arg(driver);
        app
    };
    let machine = Machine::new();
    let apps = [
        script("/usr/bin/python3", "main.py", "-V"),
        script("ruby", "main.rb", "-rsqlite3"),
        better_sqlite3().map(|modules| {
            let mut app = node("node", "better-sqlite3");
            app.env("NODE_PATH", modules);
            app
        }),
        node_with_sqlite().map(|runtime| node(&runtime, "node:sqlite")),
    ];
    for app in apps {
        let Ok(app) = app.map_err(|why| skip(&why.to_string())) else { continue };
        let arguments = ["--db", "app.db", "--max-transaction-mib", "1"];
        assert_eq!(machine.run(&machine.app_dir("app"), &arguments, &app), "done", "{app:?}");
    }
}

/// An app that loads the extension by itself has neither a hook nor a log. It gets the error of a statement that it runs to
/// completion, and is ended if its driver would ignore the error.
#[test]
fn a_failed_commit_is_raised_or_ends_the_app() {
    if !Program::Python.is_available() {
        return;
    }
    let script = "
import sqlite3, sys
loader = sqlite3.connect(':memory:')
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
db = sqlite3.connect(sys.argv[2], uri=True, isolation_level=None, timeout=60)
db.execute('CREATE TABLE IF NOT EXISTS t(a)')
insert = 'INSERT INTO t VALUES (zeroblob(1500000)), (1) RETURNING 1'
for write in lambda: db.execute(insert).fetchall(), lambda: db.executescript(f'BEGIN; {insert}; COMMIT'):
    try:
        write()
    except sqlite3.OperationalError as error:
        print(error, flush=True)
exec(sys.argv[3])
print('confirmed')
";
    let unseen = [
        "db.execute(insert).fetchone()",
        "cursor = db.execute(insert); db.execute('INSERT INTO t VALUES (2)'); cursor.close()",
        "loader.create_function('f', 0, lambda: db.execute(insert).fetchone()[0]); loader.execute('SELECT f()').fetchall()",
    ];
    let test = TestCluster::start(1, &["--max-transaction-mib 1"]);
    for (pipeline, write) in ["off", "on"].into_iter().flat_map(|it| unseen.map(|write| (it, write))) {
        let mut app = Command::new(Program::Python.path());
        app.args(["-c", script]).arg(&programs().extension).env_remove("QUIRE_VFS_LOG");
        let database = format!("{}&pipeline={pipeline}", uri(&test.node(1).database("app")));
        let output = app.args([&database, write]).output().unwrap();
        let logged = String::from_utf8(output.stderr).unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            "database or disk is full\n".repeat(2),
            "{logged}"
        );
        assert_eq!((output.status.code(), logged.lines().count()), (Some(74), 1), "{logged}");
        assert!(logged.contains("RETURNING") && logged.contains("--max-transaction-mib"), "{logged}");
    }
    assert_eq!(stock(&test.node(1).database("app"), "SELECT count(*) FROM t").unwrap(), "0");
}

/// These drivers step a statement to its failed commit, and still return its rows. They report the errors of other writes.
#[test]
fn a_failed_commit_after_rows_ends_php_and_perl() {
    let php = "$db = new PDO('sqlite:app.db');
        $db->setAttribute(PDO::ATTR_ERRMODE, PDO::ERRMODE_EXCEPTION);
        $db->exec('CREATE TABLE IF NOT EXISTS t(a)');
        $insert = 'INSERT INTO t VALUES (zeroblob(1500000))';
        try { $db->exec($insert); } catch (PDOException $error) { echo 'raised'; }
        $db->query($insert . ' RETURNING 1')->fetchAll();
        echo ', confirmed';";
    let perl = "use DBI; $| = 1;
        my $db = DBI->connect('dbi:SQLite:app.db', '', '', { RaiseError => 1, PrintError => 0 });
        $db->do('CREATE TABLE IF NOT EXISTS t(a)');
        my $insert = 'INSERT INTO t VALUES (zeroblob(1500000))';
        eval { $db->do($insert); 1 } or print 'raised';
        my $statement = $db->prepare($insert . ' RETURNING 1');
        $statement->execute;
        $statement->fetchrow_array;
        print ', confirmed';";
    let machine = Machine::new();
    for (runtime, needed, flag, script) in
        [("php", "--rc=PDO", "-r", php), ("perl", "-MDBD::SQLite", "-e", perl)]
    {
        if let Err(why) = require(runtime, needed) {
            skip(&why.to_string());
            continue;
        }
        let run = ["run", "--db", "app.db", "--max-transaction-mib", "1", "--", runtime, flag, script];
        let output = machine.quire(&machine.app_dir("app"), &run).output().unwrap();
        let logged = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (&*String::from_utf8_lossy(&output.stdout), output.status.code()),
            ("raised", Some(74)),
            "{logged}"
        );
    }
}
