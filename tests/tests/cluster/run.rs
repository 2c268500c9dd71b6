//! `quire run`: ordinary apps (`tests/apps`) on replicated databases, and what can go wrong with them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::cluster::unique_loopback_address;
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::matrix::{better_sqlite3, with_sqlite_jdbc};
use quire_tests::toolchains::{ProgramGroup, node_with_sqlite, require, require_with_args};
use quire_tests::{KillOnDrop, programs, retry, wait};
use std::fs::File;
use std::io::{BufRead, BufReader, Lines};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Output, Stdio};
use tempfile::TempDir;

mod advice;
mod app_file;
mod catch_up;
mod deployment;
mod directory;
mod drivers;
mod eject;
mod first_start;
mod hooks;
mod idioms;
mod init;
mod installation;
mod invitations;
mod namespaces;
mod orphans;
mod other_vfs;
mod paths;
mod pragmas;
mod preflight;
mod report;
mod service_machine;
mod shop;
mod stops;
mod supervisor;
mod systemd;
mod transparency;
mod volume;

const APPS: ProgramGroup = ProgramGroup("apps");

/// A simulated machine, with its own home directory, data directory and IP address.
pub(crate) struct Machine {
    dir: TempDir,
    pub(crate) ip: IpAddr,
}

impl Machine {
    fn new() -> Machine {
        // World-readable, so that root unpacks the hooks here, too.
        let mode = PermissionsExt::from_mode(0o755);
        let dir = tempfile::Builder::new().prefix("quire-run-").permissions(mode).tempdir().unwrap();
        Machine { dir, ip: unique_loopback_address() }
    }

    /// One of several machines, each with its own address.
    pub(crate) fn numbered(number: u8) -> Machine {
        let IpAddr::V4(own) = unique_loopback_address() else { panic!("no IPv4") };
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

    /// Creates a directory for an app, and returns its path.
    pub(crate) fn app_dir(&self, name: &str) -> PathBuf {
        let dir = self.dir.path().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    pub(crate) fn quire(&self, dir: &Path, arguments: &[&str]) -> Command {
        self.command(&programs().quire, dir, arguments)
    }

    /// Like [`Machine::quire`], with the given executable.
    fn command(&self, quire: &Path, dir: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(quire);
        command.args(arguments).current_dir(dir).env("XDG_CACHE_HOME", self.dir.path().join("cache"));
        command.env("QUIRE_DATA_DIR", self.data()).env("NO_COLOR", "1").stdin(Stdio::null());
        command.env("QUIRE_HTTP_ADDR", self.http());
        command.env("QUIRE_RAFT_ADDR", format!("{}:4002", self.ip));
        command
    }

    /// Runs an app to completion, and returns its stdout.
    fn run(&self, dir: &Path, arguments: &[&str], app: &Command) -> String {
        let mut command = self.quire(dir, &["run"]);
        command.args(arguments).arg("--").arg(app.get_program()).args(app.get_args());
        command.envs(app.get_envs().filter_map(|(name, value)| Some((name, value?))));
        printed(&command.output().unwrap())
    }

    /// Starts an app, and waits until it prints "up".
    fn start(&self, arguments: &[&str], script: &str) -> Running {
        let mut command = self.quire(&self.app_dir("app"), &["run"]);
        command.args(arguments).args(["--", "sh", "-c", script]);
        self.watch(command)
    }

    /// Spawns a command, and waits until its app prints "up".
    fn watch(&self, mut command: Command) -> Running {
        let errors = self.dir.path().join("errors");
        command.stdout(Stdio::piped()).stderr(File::create(&errors).unwrap());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let first = lines.next().map(Result::unwrap);
        assert_eq!(first.as_deref(), Some("up"), "{}", std::fs::read_to_string(&errors).unwrap());
        Running { child: KillOnDrop(child), errors, _lines: lines }
    }
}

/// A `quire run` whose app runs.
struct Running {
    child: KillOnDrop,
    errors: PathBuf,
    /// Keeps the pipe open: without a reader, further output would kill the app.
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

    /// Waits for the command to exit, and returns its exit code and stderr.
    fn end(mut self) -> (Option<i32>, String) {
        let text = || std::fs::read_to_string(&self.errors).unwrap();
        let status =
            retry(|| self.child.0.try_wait()?.with_context(|| format!("it doesn't exit: {}", text())));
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
    let built = [
        ("python", require("/usr/bin/python3", "-V").map(|()| program("/usr/bin/python3", "python/main.py"))),
        (
            "apsw",
            require_with_args(&apsw, &["-c", "import apsw"]).map(|()| program(&apsw, "python/with_apsw.py")),
        ),
        ("node", node()),
        ("node-sqlite", node_with_sqlite().map(|node| program(&node, "node/builtin.mjs"))),
        ("ruby", require("ruby", "-rsqlite3").map(|()| program("ruby", "ruby/main.rb"))),
        ("perl", require("perl", "-MDBD::SQLite").map(|()| program("perl", "perl/main.pl"))),
        ("php", require("php", "--rc=PDO").map(|()| program("php", "php/main.php"))),
        ("java", with_sqlite_jdbc(APPS, "java")),
        (
            "r",
            require_with_args("Rscript", &["-e", "library(RSQLite)"])
                .map(|()| program("Rscript", "r/main.R")),
        ),
    ];
    let found = built.into_iter().filter_map(|(name, app)| {
        app.map_err(|why| skip(&format!("{name}: {why}"))).ok().map(|app| (name, app))
    });
    found.collect()
}

#[test]
fn unmodified_apps_write_replicated_databases() {
    let machine = Machine::new();
    for (name, mut app) in apps() {
        let dir = machine.app_dir(name);
        assert_eq!(printed(&app.current_dir(&dir).output().unwrap()), "1", "{name}");
        let arguments = ["--db", "app.db", "--name", name];
        assert_eq!(machine.run(&dir, &arguments, &app), "2", "{name}");
        assert_eq!(machine.run(&dir, &arguments, &app), "3", "{name}");
        let replicated = machine.data().join(format!("db/{name}.db"));
        assert_eq!(dir.join("app.db").canonicalize().unwrap(), replicated.canonicalize().unwrap());
        assert_eq!(stock(&replicated, "SELECT count(*), min(who) FROM visit").unwrap(), format!("3|{name}"));
        assert_eq!(stock(&dir.join("app.db.before-quire"), "SELECT count(*) FROM visit").unwrap(), "1");

        for _ in 0..2 {
            let undone = machine.quire(&dir, &["run", "--eject", "--db", "app.db"]).output().unwrap();
            printed(&undone);
        }
        assert!(!dir.join("app.db").is_symlink() && !dir.join("app.db.before-quire").exists());
        assert_eq!(printed(&app.current_dir(&dir).output().unwrap()), "4", "{name}");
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
        (Signal::SIGALRM, "trap 'exit 10' ALRM", 10, ""),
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
    assert!(!machine.data().join("db/quire.sock").exists(), "the node was stopped gracefully");
}

/// Apps rely on these signals: SIGWINCH, for example, stops Apache's images.
#[test]
fn job_control_and_real_time_signals_are_forwarded_without_a_terminal() {
    let machine = Machine::new();
    let _node = machine.start(&[], "echo up; exec sleep 600");
    for signal in ["WINCH", "TTIN", "TTOU", "TSTP", "37"] {
        let script =
            format!("trap 'exit 7' {signal}; echo up; kill -{signal} $PPID; while :; do sleep 0.05; done");
        let quire = programs().quire.to_str().unwrap();
        let arguments = [quire, "run", "--", "sh", "-c", &script];
        let (code, errors) =
            machine.watch(machine.command(Path::new("setsid"), &machine.app_dir("app"), &arguments)).end();
        assert_eq!(code, Some(7), "{signal}: {errors}");
    }
}

/// The node of a killed command is not a service, so another command replaces it. That command waits until the old node has
/// released the directory, and keeps its own app running.
#[test]
fn commands_outlive_a_killed_command_that_started_their_node() {
    let machine = Machine::new();
    let first = machine.start(&[], "echo up; exec sleep 600");
    let second = machine.start(&[], "echo up; exec sleep 600");
    let node = Pid::from_raw(first.children()[0] as i32);
    // The node holds the command's lock until it has stopped.
    let lock = File::open(format!("/proc/{node}/fd/0")).unwrap().metadata().unwrap();
    assert_eq!(lock.ino(), machine.data().join("run.lock").metadata().unwrap().ino());
    first.signal(Signal::SIGKILL);
    assert_eq!(first.end().0, None);
    wait("a new node", || second.children().len() == 2).unwrap();
    printed(
        &machine.quire(&machine.app_dir("app"), &["run", "--db", "app.db", "--", "true"]).output().unwrap(),
    );
    second.signal(Signal::SIGTERM);
    let (code, errors) = second.end();
    assert_eq!(code, Some(143), "{errors}");
    assert!(!errors.contains("the node has ended"), "{errors}");
}

/// Nothing is left that would block the next `quire run`.
#[test]
fn app_and_node_exit_when_the_command_is_killed() {
    let machine = Machine::new();
    let running = machine.start(&[], "echo $$ >pid; echo up; exec sleep 600");
    let pid = std::fs::read_to_string(machine.app_dir("app").join("pid")).unwrap();
    running.signal(Signal::SIGKILL);
    assert_eq!(running.end().0, None);
    // The command line of a zombie is empty.
    let runs = || std::fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| !line.is_empty());
    let has_ended = || !runs() && !machine.data().join("db/quire.sock").exists();
    wait("the app and the node to exit", has_ended).unwrap();
}

#[test]
fn an_app_is_restarted_only_with_the_restart_flag() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let fails_twice = "echo x >>tries; test $(wc -l <tries) -gt 2";
    let run = |arguments: &[&str]| {
        let mut command = machine.quire(&dir, &["run"]);
        command.args(arguments).args(["--", "sh", "-c", fails_twice]).output().unwrap()
    };
    assert_eq!(run(&[]).status.code(), Some(1));
    std::fs::remove_file(dir.join("tries")).unwrap();
    let output = run(&["--restart"]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{text}");
    assert_eq!(text.matches("is started again").count(), 2, "{text}");
}

/// The command that started the node exits and stops it. The other command starts a new node, and its app continues.
#[test]
fn several_apps_share_a_node() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let first = machine.start(&[], "echo up; exec sleep 600");
    let writes = "echo up; while test ! -e go; do sleep 0.05; done; exec /usr/bin/python3 ";
    let script = format!("{writes}{}", APPS.source("python/main.py").display());
    let second = machine.start(&["--db", "app.db"], &script);
    first.signal(Signal::SIGTERM);
    assert_eq!(first.end().0, Some(143));
    File::create(machine.app_dir("app").join("go")).unwrap();
    let (code, errors) = second.end();
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(stock(&machine.data().join("db/app.db"), "SELECT count(*) FROM visit").unwrap(), "1");
}

#[test]
fn a_failed_run_or_import_changes_nothing() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let run = |arguments: &[&str]| {
        let mut command = machine.quire(&dir, &["run"]);
        refused(&command.args(arguments).args(["--", "true"]).output().unwrap())
    };
    let missing = machine.quire(&dir, &["run", "--", "no-such-program"]).output().unwrap();
    assert!(refused(&missing).contains("there is no program no-such-program in PATH"));
    assert!(!machine.data().exists(), "no node was started for it");

    // Another program has the node's port.
    let taken = std::net::TcpListener::bind((machine.ip, 4001)).unwrap();
    let text = run(&[]);
    assert!(text.contains(":4001 (TCP) is taken by another program"), "{text}");
    drop(taken);

    let node = machine.start(&[], "echo up; exec sleep 600");
    std::fs::write(dir.join("notes.txt"), "no database, but a text").unwrap();
    assert!(run(&["--db", "notes.txt"]).contains("this is not a SQLite database"));
    assert!(run(&["--db", "."]).contains("this is a directory"));
    assert!(run(&["--db", "notes.txt/app.db"]).contains("notes.txt is not a directory"));

    let sql = "PRAGMA journal_mode = WAL; CREATE TABLE t(a); INSERT INTO t VALUES (1)";
    stock(&dir.join("app.db"), sql).unwrap();
    let mut other = Command::new("/usr/bin/sqlite3")
        .arg(dir.join("app.db"))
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
    assert!(!dir.join("app.db").is_symlink());

    // Repeating the flag, or the command, is idempotent.
    for _ in 0..2 {
        let run = machine
            .quire(&dir, &["run", "--db", "app.db", "--db", "./app.db", "--", "true"])
            .output()
            .unwrap();
        printed(&run);
        assert_eq!(stock(&dir.join("app.db"), "SELECT a FROM t").unwrap(), "1");
    }
    stock(&machine.app_dir("else").join("app.db"), "CREATE TABLE other(a)").unwrap();
    let text = run(&["--db", "../else/app.db", "--name", "app"]);
    assert!(text.contains("both have content") && text.contains("--name"), "{text}");
    node.signal(Signal::SIGTERM);
    node.end();
}

/// Each Django project has a `db.sqlite3`.
#[test]
fn apps_with_the_same_file_name_do_not_share_a_database_by_accident() {
    let machine = Machine::new();
    let (shop, blog) = (machine.app_dir("shop"), machine.app_dir("blog"));
    let node = machine.start(&[], "echo up; exec sleep 600");
    let run = |dir: &Path, arguments: &[&str]| {
        let mut command = machine.quire(dir, &["run", "--db", "db.sqlite3"]);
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
    // Each app keeps its database.
    assert!(!text(&run(&blog, &[])).contains("links to"));
    assert!(!text(&run(&shop, &[])).contains("links to"));

    // The app's directory was moved, then replaced by one without the file.
    let moved = machine.dir.path().join("moved");
    std::fs::rename(&shop, &moved).unwrap();
    assert!(!text(&run(&moved, &[])).contains("links to"));
    std::fs::remove_dir_all(&moved).unwrap();
    let shop = machine.app_dir("shop");
    assert!(text(&run(&shop, &[])).contains("links to the cluster's database db"));
    assert_eq!(stock(&shop.join("db.sqlite3"), "SELECT name FROM user").unwrap(), "Ann");

    // Released versions linked the second app to the first one's database, and left no record.
    let wiki = machine.app_dir("wiki");
    std::os::unix::fs::symlink(database("db"), wiki.join("db.sqlite3")).unwrap();
    assert!(text(&run(&wiki, &[])).contains("shop/db.sqlite3 does"));
    assert!(!text(&run(&wiki, &[])).contains("links to"));
    // Two apps may share a database on request.
    std::fs::remove_file(wiki.join("db.sqlite3")).unwrap();
    refused(&run(&wiki, &[]));
    text(&run(&wiki, &["--name", "db"]));
    assert_eq!(wiki.join("db.sqlite3").canonicalize().unwrap(), database("db"));
    node.signal(Signal::SIGTERM);
    node.end();
}

/// If an import is killed between any two steps, the next start completes it, and `--eject` reverts it.
#[test]
fn an_interrupted_import_is_completed_or_undone() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let file = |name: &str| dir.join(name);
    let (app, importing, kept) = (file("app.db"), file("app.db.quire-import"), file("app.db.before-quire"));
    let node = machine.start(&[], "echo up; exec sleep 600");
    let quire = |arguments: &[&str]| printed(&machine.quire(&dir, arguments).output().unwrap());
    let rename = |from: &Path, to: &Path| std::fs::rename(from, to).unwrap();
    let dangle = || {
        std::fs::remove_file(&app).unwrap();
        std::os::unix::fs::symlink("app.db.quire-import/app", &app).unwrap();
    };
    let steps: [(&str, &dyn Fn()); 4] = [
        ("the file has its second name", &|| std::fs::hard_link(&app, &importing).unwrap()),
        ("all is copied", &|| {
            rename(&kept, &importing);
            dangle();
        }),
        ("the path links to the database", &|| rename(&kept, &importing)),
        ("nothing is copied yet", &|| {
            rename(&kept, &importing);
            dangle();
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
    dangle();
    assert!(stock(&app, "SELECT a FROM t").is_err(), "it must not look like an empty database");
    quire(&["run", "--eject", "--db", "app.db"]);
    assert!(!app.is_symlink() && !importing.exists());
    assert_eq!(stock(&app, "SELECT a FROM t; PRAGMA journal_mode").unwrap(), "1\nwal");
    node.signal(Signal::SIGTERM);
    node.end();
}

#[test]
fn the_same_command_restores_the_database_after_a_lost_disk() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    stock(&dir.join("app.db"), "CREATE TABLE t(n)").unwrap();
    let script = "import sqlite3; db = sqlite3.connect('app.db'); db.execute('INSERT INTO t VALUES (1)'); db.commit(); \
                  print(db.execute('SELECT count(*) FROM t').fetchone()[0])";
    let mut app = Command::new("/usr/bin/python3");
    app.args(["-c", script]);
    for rows in 1..=3 {
        let flags = ["--archive", "./archive", "--archive-takeover", "--db", "app.db"];
        assert_eq!(machine.run(&dir, &flags, &app).trim(), rows.to_string());
        std::fs::remove_dir_all(machine.data()).unwrap();
    }
}

#[test]
fn flags_for_a_node_that_already_runs_are_reported() {
    let machine = Machine::new();
    let _first = machine.start(&[], "echo up; exec sleep 600");
    let output = machine
        .quire(&machine.app_dir("app"), &["run", "--archive", "./archive", "--", "true"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("these flags have no effect: --archive."), "{text}");
}
