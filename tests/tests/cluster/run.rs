//! `quire run`: ordinary apps (`tests/apps`) on replicated databases, and what can go wrong with them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::cluster::own_address;
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::matrix::{better_sqlite3, with_sqlite_jdbc};
use quire_tests::toolchains::{Sort, need, needs};
use quire_tests::{Owned, programs, retry, wait};
use std::fs::File;
use std::io::{BufRead, BufReader, Lines};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Output, Stdio};
use tempfile::TempDir;

mod directory;
mod drivers;
mod hooks;
mod orphans;
mod paths;
mod report;
mod supervisor;
mod systemd;
mod transparency;

const APPS: Sort = Sort("apps");

/// A user's machine: a home, a place for the node, and an address of its own.
pub(crate) struct Machine {
    dir: TempDir,
    pub(crate) ip: IpAddr,
}

impl Machine {
    fn new() -> Machine {
        // Where all users can reach the hooks, so that root unpacks them here, too.
        let mode = PermissionsExt::from_mode(0o755);
        let dir = tempfile::Builder::new().prefix("quire-run-").permissions(mode).tempdir().unwrap();
        Machine { dir, ip: own_address() }
    }

    /// One of several.
    pub(crate) fn numbered(number: u8) -> Machine {
        let IpAddr::V4(own) = own_address() else { panic!("no IPv4") };
        let [a, b, c, _] = own.octets();
        Machine { ip: [a, b, c, 100 + number].into(), ..Machine::new() }
    }

    pub(crate) fn http(&self) -> String {
        format!("{}:4001", self.ip)
    }

    /// Where an app of this machine listens.
    pub(crate) fn site(&self) -> String {
        format!("{}:8000", self.ip)
    }

    /// Where an app's output goes.
    pub(crate) fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// A directory of an app.
    pub(crate) fn place(&self, name: &str) -> PathBuf {
        let place = self.dir.path().join(name);
        std::fs::create_dir_all(&place).unwrap();
        place
    }

    pub(crate) fn quire(&self, place: &Path, arguments: &[&str]) -> Command {
        self.command(&programs().quire, place, arguments)
    }

    /// The same with this file of `quire`.
    fn command(&self, quire: &Path, place: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(quire);
        command.args(arguments).current_dir(place).env("XDG_CACHE_HOME", self.dir.path().join("cache"));
        command.env("QUIRE_DATA_DIR", self.data()).env("NO_COLOR", "1").stdin(Stdio::null());
        command.env("QUIRE_HTTP_ADDR", self.http());
        command.env("QUIRE_RAFT_ADDR", format!("{}:4002", self.ip));
        command
    }

    /// Runs an app to its end, and returns what it printed.
    fn run(&self, place: &Path, arguments: &[&str], app: &Command) -> String {
        let mut command = self.quire(place, &["run"]);
        command.args(arguments).arg("--").arg(app.get_program()).args(app.get_args());
        command.envs(app.get_envs().filter_map(|(name, value)| Some((name, value?))));
        printed(&command.output().unwrap())
    }

    /// Starts an app, and waits until it says that it runs.
    fn start(&self, arguments: &[&str], script: &str) -> Running {
        let mut command = self.quire(&self.place("app"), &["run"]);
        command.args(arguments).args(["--", "sh", "-c", script]);
        self.watch(command)
    }

    /// Waits until the app of a command says that it runs.
    fn watch(&self, mut command: Command) -> Running {
        let errors = self.dir.path().join("errors");
        command.stdout(Stdio::piped()).stderr(File::create(&errors).unwrap());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let first = lines.next().map(Result::unwrap);
        assert_eq!(first.as_deref(), Some("up"), "{}", std::fs::read_to_string(&errors).unwrap());
        Running { child: Owned(child), errors, _lines: lines }
    }
}

/// A `quire run` whose app runs.
struct Running {
    child: Owned,
    errors: PathBuf,
    /// What else it prints; without a reader, that would end it.
    _lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.0.id() as i32), signal).unwrap();
    }

    /// The processes that it has started: the node, if it runs one, and the app.
    fn children(&self) -> Vec<u32> {
        let own = self.child.0.id();
        let children = std::fs::read_to_string(format!("/proc/{own}/task/{own}/children")).unwrap();
        children.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
    }

    /// Its exit status and what it said.
    fn end(mut self) -> (Option<i32>, String) {
        let text = || std::fs::read_to_string(&self.errors).unwrap();
        let status =
            retry(|| self.child.0.try_wait()?.with_context(|| format!("it doesn't end: {}", text())));
        (status.unwrap().code(), text())
    }
}

pub(crate) fn printed(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn refused(output: &Output) -> String {
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn program(program: &str, file: &str) -> Command {
    let mut command = Command::new(program);
    command.arg(APPS.source(file));
    command
}

/// The apps that this machine has the runtimes for.
fn apps() -> Vec<(&'static str, Command)> {
    let node = || {
        let mut app = program("node", "node/main.js");
        app.env("NODE_PATH", better_sqlite3()?);
        Ok(app)
    };
    let apsw = Program::Apsw.path().display().to_string();
    let mut built = vec![
        ("python", need("/usr/bin/python3", "-V").map(|()| program("/usr/bin/python3", "python/main.py"))),
        ("apsw", needs(&apsw, &["-c", "import apsw"]).map(|()| program(&apsw, "python/with_apsw.py"))),
        ("node", node()),
        ("ruby", need("ruby", "-rsqlite3").map(|()| program("ruby", "ruby/main.rb"))),
        ("perl", need("perl", "-MDBD::SQLite").map(|()| program("perl", "perl/main.pl"))),
        ("php", need("php", "--rc=PDO").map(|()| program("php", "php/main.php"))),
        ("java", with_sqlite_jdbc(APPS, "java")),
        ("r", needs("Rscript", &["-e", "library(RSQLite)"]).map(|()| program("Rscript", "r/main.R"))),
    ];
    // Debian's Node is older than this module.
    if need("node", "--eval=require('node:sqlite')").is_ok() {
        built.push(("node-sqlite", Ok(program("node", "node/builtin.mjs"))));
    }
    let found = built.into_iter().filter_map(|(name, app)| {
        app.map_err(|why| skip(&format!("{name}: {why}"))).ok().map(|app| (name, app))
    });
    found.collect()
}

#[test]
fn unmodified_apps_write_replicated_databases() {
    let machine = Machine::new();
    for (name, mut app) in apps() {
        let place = machine.place(name);
        assert_eq!(printed(&app.current_dir(&place).output().unwrap()), "1", "{name}");
        let arguments = ["--db", "app.db", "--name", name];
        assert_eq!(machine.run(&place, &arguments, &app), "2", "{name}");
        assert_eq!(machine.run(&place, &arguments, &app), "3", "{name}");
        let replicated = machine.data().join(format!("db/{name}.db"));
        assert_eq!(place.join("app.db").canonicalize().unwrap(), replicated.canonicalize().unwrap());
        assert_eq!(stock(&replicated, "SELECT count(*), min(who) FROM visit").unwrap(), format!("3|{name}"));
        assert_eq!(stock(&place.join("app.db.before-quire"), "SELECT count(*) FROM visit").unwrap(), "1");

        for _ in 0..2 {
            let undone = machine.quire(&place, &["run", "--undo", "--db", "app.db"]).output().unwrap();
            printed(&undone);
        }
        assert!(!place.join("app.db").is_symlink() && !place.join("app.db.before-quire").exists());
        assert_eq!(printed(&app.current_dir(&place).output().unwrap()), "4", "{name}");
    }
}

#[test]
fn signals_and_exit_codes_are_forwarded() {
    let machine = Machine::new();
    let node = machine.start(&[], "echo up; exec sleep 600");
    // These use the node that the first has started.
    for (script, expected) in [("exit 3", 3), ("kill -9 $$", 137)] {
        let output = machine.quire(machine.dir.path(), &["run", "--", "sh", "-c", script]).output().unwrap();
        assert_eq!(output.status.code(), Some(expected), "{}", String::from_utf8_lossy(&output.stderr));
    }
    for (signal, script, expected, text) in [
        (Signal::SIGTERM, "trap 'exit 7' TERM", 7, ""),
        (Signal::SIGUSR1, "trap 'exit 8' USR1", 8, ""),
        (Signal::SIGINT, "trap 'exit 9' INT", 9, ""),
        (Signal::SIGTERM, "trap '' TERM", 137, "did not end within 1s after SIGTERM, and is killed"),
    ] {
        let app = machine
            .start(&["--stop-timeout", "1"], &format!("{script}; echo up; while :; do sleep 0.05; done"));
        app.signal(signal);
        let (code, errors) = app.end();
        assert_eq!(code, Some(expected), "{script}: {errors}");
        assert!(errors.contains(text), "{errors}");
    }
    node.signal(Signal::SIGTERM);
    assert_eq!(node.end().0, Some(143));
    assert!(!machine.data().join("db/quire.sock").exists(), "the node was stopped in order");
}

/// Nothing is left that would be in the way of the next `quire run`.
#[test]
fn app_and_node_exit_when_the_command_is_killed() {
    let machine = Machine::new();
    let running = machine.start(&[], "echo $$ >pid; echo up; exec sleep 600");
    let pid = std::fs::read_to_string(machine.place("app").join("pid")).unwrap();
    running.signal(Signal::SIGKILL);
    assert_eq!(running.end().0, None);
    // Empty for a process that has ended and whose parent has not waited for it yet.
    let runs = || std::fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| !line.is_empty());
    let has_ended = || !runs() && !machine.data().join("db/quire.sock").exists();
    wait("the app and the node to end", has_ended).unwrap();
}

#[test]
fn an_app_is_restarted_only_with_the_restart_flag() {
    let machine = Machine::new();
    let place = machine.place("app");
    let fails_twice = "echo x >>tries; test $(wc -l <tries) -gt 2";
    let run = |arguments: &[&str]| {
        let mut command = machine.quire(&place, &["run"]);
        command.args(arguments).args(["--", "sh", "-c", fails_twice]).output().unwrap()
    };
    assert_eq!(run(&[]).status.code(), Some(1));
    std::fs::remove_file(place.join("tries")).unwrap();
    let output = run(&["--restart"]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{text}");
    assert_eq!(text.matches("is started again").count(), 2, "{text}");
}

/// The one that has started the node ends, and stops it. The other one starts a node again, and its app goes on.
#[test]
fn several_apps_share_a_node() {
    if !Program::Python.is_here() {
        return;
    }
    let machine = Machine::new();
    let first = machine.start(&[], "echo up; exec sleep 600");
    let writes = "echo up; while test ! -e go; do sleep 0.05; done; exec /usr/bin/python3 ";
    let script = format!("{writes}{}", APPS.source("python/main.py").display());
    let second = machine.start(&["--db", "app.db"], &script);
    first.signal(Signal::SIGTERM);
    assert_eq!(first.end().0, Some(143));
    File::create(machine.place("app").join("go")).unwrap();
    let (code, errors) = second.end();
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(stock(&machine.data().join("db/app.db"), "SELECT count(*) FROM visit").unwrap(), "1");
}

#[test]
fn a_failed_run_or_import_changes_nothing() {
    let machine = Machine::new();
    let place = machine.place("app");
    let run = |arguments: &[&str]| {
        let mut command = machine.quire(&place, &["run"]);
        refused(&command.args(arguments).args(["--", "true"]).output().unwrap())
    };
    let missing = machine.quire(&place, &["run", "--", "no-such-program"]).output().unwrap();
    assert!(refused(&missing).contains("there is no program no-such-program in PATH"));
    assert!(!machine.data().exists(), "no node was started for it");

    // Somebody else has the node's port.
    let taken = std::net::TcpListener::bind((machine.ip, 4001)).unwrap();
    let text = run(&[]);
    assert!(text.contains(":4001 (TCP) is taken by another program"), "{text}");
    drop(taken);

    let node = machine.start(&[], "echo up; exec sleep 600");
    std::fs::write(place.join("notes.txt"), "no database, but a text").unwrap();
    assert!(run(&["--db", "notes.txt"]).contains("this is not a SQLite database"));
    assert!(run(&["--db", "."]).contains("this is a directory"));
    assert!(run(&["--db", "missing/app.db"]).contains("missing: No such file"));

    let sql = "PRAGMA journal_mode = WAL; CREATE TABLE t(a); INSERT INTO t VALUES (1)";
    stock(&place.join("app.db"), sql).unwrap();
    let mut other = Command::new("/usr/bin/sqlite3")
        .arg(place.join("app.db"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    std::io::Write::write_all(other.stdin.as_mut().unwrap(), b"SELECT a FROM t;\n").unwrap();
    let mut line = String::new();
    BufReader::new(other.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let text = run(&["--db", "app.db"]);
    assert!(
        text.contains(&format!("sqlite3 (process {}) has it open; stop that first", other.id())),
        "{text}"
    );
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(!place.join("app.db").is_symlink());

    // Given twice, and once more later: the same.
    for _ in 0..2 {
        let run = machine
            .quire(&place, &["run", "--db", "app.db", "--db", "./app.db", "--", "true"])
            .output()
            .unwrap();
        printed(&run);
        assert_eq!(stock(&place.join("app.db"), "SELECT a FROM t").unwrap(), "1");
    }
    stock(&machine.place("else").join("app.db"), "CREATE TABLE other(a)").unwrap();
    let text = run(&["--db", "../else/app.db", "--name", "app"]);
    assert!(text.contains("both have content") && text.contains("--name"), "{text}");
    node.signal(Signal::SIGTERM);
    node.end();
}

/// Each Django project has a `db.sqlite3`.
#[test]
fn apps_with_the_same_file_name_do_not_share_a_database_by_accident() {
    let machine = Machine::new();
    let (shop, blog) = (machine.place("shop"), machine.place("blog"));
    let node = machine.start(&[], "echo up; exec sleep 600");
    let run = |place: &Path, arguments: &[&str]| {
        let mut command = machine.quire(place, &["run", "--db", "db.sqlite3"]);
        command.args(arguments).args(["--", "true"]).output().unwrap()
    };
    let text = |output: &Output| {
        printed(output);
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let database = |name: &str| machine.data().canonicalize().unwrap().join(format!("db/{name}.db"));
    stock(&shop.join("db.sqlite3"), "CREATE TABLE user(name); INSERT INTO user VALUES ('Ann')").unwrap();
    text(&run(&shop, &[]));

    // Without a file, and with one.
    for sql in [None, Some("CREATE TABLE post(text)")] {
        if let Some(sql) = sql {
            stock(&blog.join("db.sqlite3"), sql).unwrap();
        }
        let why = refused(&run(&blog, &[]));
        assert!(why.contains("shop/db.sqlite3") && why.contains("--name blog"), "{why}");
        assert!(!blog.join("db.sqlite3").is_symlink());
    }
    text(&run(&blog, &["--name", "blog"]));
    assert_eq!(blog.join("db.sqlite3").canonicalize().unwrap(), database("blog"));
    // Both keep theirs.
    assert!(!text(&run(&blog, &[])).contains("leads to"));
    assert!(!text(&run(&shop, &[])).contains("leads to"));

    // The app's directory was moved, then replaced by one without the file.
    let moved = machine.dir.path().join("moved");
    std::fs::rename(&shop, &moved).unwrap();
    assert!(!text(&run(&moved, &[])).contains("leads to"));
    std::fs::remove_dir_all(&moved).unwrap();
    let shop = machine.place("shop");
    assert!(text(&run(&shop, &[])).contains("leads to the cluster's database db"));
    assert_eq!(stock(&shop.join("db.sqlite3"), "SELECT name FROM user").unwrap(), "Ann");

    // Released versions had the second app use the first one's database, and left no record.
    let wiki = machine.place("wiki");
    std::os::unix::fs::symlink(database("db"), wiki.join("db.sqlite3")).unwrap();
    assert!(text(&run(&wiki, &[])).contains("shop/db.sqlite3 does"));
    assert!(!text(&run(&wiki, &[])).contains("leads to"));
    // Two may share one.
    std::fs::remove_file(wiki.join("db.sqlite3")).unwrap();
    refused(&run(&wiki, &[]));
    text(&run(&wiki, &["--name", "db"]));
    assert_eq!(wiki.join("db.sqlite3").canonicalize().unwrap(), database("db"));
    node.signal(Signal::SIGTERM);
    node.end();
}

/// Killed between any two steps of an import, the next start completes it, and `--undo` takes it back.
#[test]
fn an_interrupted_import_is_completed_or_undone() {
    let machine = Machine::new();
    let place = machine.place("app");
    let file = |name: &str| place.join(name);
    let (app, importing, kept) = (file("app.db"), file("app.db.quire-import"), file("app.db.before-quire"));
    let node = machine.start(&[], "echo up; exec sleep 600");
    let quire = |arguments: &[&str]| printed(&machine.quire(&place, arguments).output().unwrap());
    let rename = |from: &Path, to: &Path| std::fs::rename(from, to).unwrap();
    let nowhere = || {
        std::fs::remove_file(&app).unwrap();
        std::os::unix::fs::symlink("app.db.quire-import/app", &app).unwrap();
    };
    let steps: [(&str, &dyn Fn()); 4] = [
        ("the file has its second name", &|| std::fs::hard_link(&app, &importing).unwrap()),
        ("all is copied", &|| {
            rename(&kept, &importing);
            nowhere();
        }),
        ("the path leads to the database", &|| rename(&kept, &importing)),
        ("nothing is copied yet", &|| {
            rename(&kept, &importing);
            nowhere();
            quire(&["db", "drop", "app", "--force"]);
        }),
    ];
    stock(&app, "PRAGMA journal_mode = WAL; CREATE TABLE t(a); INSERT INTO t VALUES (1)").unwrap();
    for (step, interrupt) in steps {
        interrupt();
        quire(&["run", "--db", "app.db", "--", "true"]);
        assert_eq!(
            app.canonicalize().unwrap(),
            machine.data().join("db/app.db").canonicalize().unwrap(),
            "{step}"
        );
        assert_eq!(stock(&app, "SELECT a FROM t").unwrap(), "1", "{step}");
        assert!(kept.exists() && !importing.exists(), "{step}");
    }
    rename(&kept, &importing);
    nowhere();
    assert!(stock(&app, "SELECT a FROM t").is_err(), "nobody takes it for an empty database");
    quire(&["run", "--undo", "--db", "app.db"]);
    assert!(!app.is_symlink() && !importing.exists());
    assert_eq!(stock(&app, "SELECT a FROM t; PRAGMA journal_mode").unwrap(), "1\nwal");
    node.signal(Signal::SIGTERM);
    node.end();
}

/// It advised to go back to the file of the first day.
#[test]
fn the_same_command_restores_the_database_after_a_lost_disk() {
    if !Program::Python.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    stock(&place.join("app.db"), "CREATE TABLE t(n)").unwrap();
    let script = "import sqlite3; db = sqlite3.connect('app.db'); db.execute('INSERT INTO t VALUES (1)'); db.commit(); \
                  print(db.execute('SELECT count(*) FROM t').fetchone()[0])";
    let mut app = Command::new("/usr/bin/python3");
    app.args(["-c", script]);
    for rows in 1..=3 {
        let flags = ["--archive", "./archive", "--archive-takeover", "--db", "app.db"];
        assert_eq!(machine.run(&place, &flags, &app).trim(), rows.to_string());
        std::fs::remove_dir_all(machine.data()).unwrap();
    }
}

#[test]
fn flags_for_a_node_that_already_runs_are_reported() {
    let machine = Machine::new();
    let _first = machine.start(&[], "echo up; exec sleep 600");
    let output = machine
        .quire(&machine.place("app"), &["run", "--archive", "./archive", "--", "true"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("these flags have no effect: --archive."), "{text}");
}
