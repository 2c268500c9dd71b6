//! Programs that can't load the extension: the supervisor in `quire run` intercepts their system calls with seccomp.

use super::{APPS, Machine, printed, refused};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use quire_node::cli::local::LocalNode;
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, TestCluster};
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::http::ok;
use quire_tests::toolchains::{lock_build_dir, require, run_step};
use quire_tests::{KillOnDrop, programs, was_killed};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The exit code of a program that got a retryable error.
const TRY_AGAIN: i32 = 75;

/// The SQLite amalgamation from the `libsqlite3-sys` crate.
fn amalgamation() -> Option<PathBuf> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")))?;
    let entries =
        |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let crates: Vec<PathBuf> =
        entries(&home.join("registry/src")).flat_map(|registry| entries(&registry)).collect();
    let found = crates.into_iter().map(|found| found.join("sqlite3")).filter(|found| {
        found.to_string_lossy().contains("libsqlite3-sys") && found.join("sqlite3.c").exists()
    });
    found.max()
}

/// `tests/apps/c/state.c`, linked with a SQLite of its own and without the loader that would find an extension.
pub(crate) fn static_program() -> anyhow::Result<PathBuf> {
    require("gcc", "--version")?;
    let source = amalgamation().ok_or_else(|| anyhow::anyhow!("no source of SQLite among cargo's crates"))?;
    let dir = APPS.build_dir("c");
    let _building = lock_build_dir(&dir)?;
    let (library, program) = (dir.join("sqlite3.o"), dir.join("state"));
    let gcc = || {
        let mut gcc = Command::new("gcc");
        gcc.args(["-O1", "-w", "-DSQLITE_OMIT_LOAD_EXTENSION", "-I"]).arg(&source);
        gcc
    };
    if !library.exists() {
        let new = dir.join("new.o");
        run_step(gcc().args(["-c", "-o"]).arg(&new).arg(source.join("sqlite3.c")))?;
        std::fs::rename(new, &library)?;
    }
    let new = dir.join("new");
    run_step(
        gcc()
            .args(["-static", "-o"])
            .arg(&new)
            .arg(APPS.source("c/state.c"))
            .arg(&library)
            .args(["-lpthread", "-lm"]),
    )?;
    std::fs::rename(new, &program)?;
    Ok(program)
}

/// A program that writes and reads as `tests/apps/c/state.c` does.
#[derive(Clone)]
struct App {
    name: &'static str,
    /// The program and its leading arguments.
    command: Vec<String>,
    /// Whether it loads the extension through a runtime hook.
    has_extension: bool,
    /// Further flags of `quire run`.
    flags: Vec<&'static str>,
}

/// All apps that this machine can build or run.
fn apps() -> Vec<App> {
    let go = |driver: &str| {
        let _building = lock_build_dir(&APPS.build_dir("go"))?;
        let program = APPS.go("go", true)?.get_program().to_string_lossy().into_owned();
        Ok(vec![program, driver.to_owned()])
    };
    let python = |options: &[&str]| {
        require("/usr/bin/python3", "-V")?;
        let script = APPS.source("python/state.py").display().to_string();
        Ok(options.iter().map(|option| (*option).to_owned()).chain([script]).collect())
    };
    let all = [
        ("static", static_program().map(|program| vec![program.display().to_string()])),
        ("mattn", go("mattn")),
        ("modernc", go("modernc")),
        // Isolated, Python doesn't find the hook that loads the extension.
        ("python", python(&["env", "/usr/bin/python3", "-I"])),
        ("extension", python(&["/usr/bin/python3"])),
    ];
    let found = all.into_iter().filter_map(|(name, command): (_, anyhow::Result<_>)| match command {
        Ok(command) => Some(App { name, command, has_extension: name == "extension", flags: Vec::new() }),
        Err(why) => {
            skip(&format!("{name}: {why}"));
            None
        }
    });
    found.collect()
}

/// `quire run` with such a program, on a node that runs already.
fn run(node: &LocalNode, dir: &Path, app: &App, arguments: &[&str]) -> Command {
    let mut command = Command::new(&programs().quire);
    command
        .args(["run", "--db", "app.db", "--data-dir"])
        .arg(&node.dir)
        .args(&app.flags)
        .arg("--")
        .args(&app.command)
        .args(arguments);
    command.current_dir(dir).stdin(Stdio::null()).env("XDG_CACHE_HOME", node.dir.with_file_name("cache"));
    command
}

/// Starts an app with its output redirected to files.
fn start(
    node: &LocalNode,
    app: &App,
    name: &str,
    arguments: &[&str],
    environment: &[(&str, &str)],
) -> (KillOnDrop, PathBuf) {
    let dir = node.dir.with_extension("app");
    std::fs::create_dir_all(&dir).unwrap();
    let log = dir.join(name);
    let open = |log: &Path| File::options().create(true).append(true).open(log).unwrap();
    let mut command = run(node, &dir, app, arguments);
    command.stdout(open(&log)).stderr(open(&log.with_extension("errors"))).envs(environment.iter().copied());
    (KillOnDrop(command.spawn().unwrap()), log)
}

/// The number on the last complete line of a file.
fn last(log: &Path) -> u64 {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let complete = text.rfind('\n').map_or("", |newline| &text[..newline]);
    complete.lines().next_back().and_then(|line| line.parse().ok()).unwrap_or(0)
}

fn errors(log: &Path) -> String {
    std::fs::read_to_string(log.with_extension("errors")).unwrap_or_default()
}

#[test]
fn programs_with_a_sqlite_of_their_own_write_on_every_node() {
    let apps = apps();
    let test = TestCluster::start(3, &[]);
    let on = |n: usize| test.node(n as u64 % 3 + 1);
    let mut readers = Vec::new();
    let mut writers = Vec::new();
    for (n, app) in apps.iter().enumerate() {
        let (reader, writer) = (format!("read-{}", app.name), format!("write-{}", app.name));
        readers.push(start(on(n), app, &reader, &["read", "app.db"], &[]));
        writers.push(start(on(n + 1), app, &writer, &["write", "app.db", app.name, "20"], &[]));
    }
    for (mut writer, log) in writers {
        assert!(writer.0.wait().unwrap().success(), "{}: {}", log.display(), errors(&log));
        assert_eq!(last(&log), 20, "{}", log.display());
    }
    for (reader, log) in &mut readers {
        test.wait("a reader", || last(log) >= 100 || reader.0.try_wait().unwrap().is_some());
        assert!(reader.0.try_wait().unwrap().is_none(), "{}: {}", log.display(), errors(log));
    }
    drop(readers);
    test.assert_identical("app", &["SELECT count(*) FROM log", "SELECT min(n), max(n) FROM state"]);
    let written = stock(&test.node(1).database("app"), "SELECT count(*) FROM log").unwrap();
    assert_eq!(written, (20 * apps.len()).to_string());
}

/// Sends each writer 1,000 signals a second while another node writes. With `SA_RESTART`, set by the program or by
/// `--restart-syscalls`, the writers are unaffected. Without it a call may fail, but no commit is lost and the other
/// node isn't blocked.
#[test]
fn programs_with_a_sqlite_of_their_own_write_under_signals() {
    let commits = if quire_tests::is_long("QUIRE_SIGNALS") { 2000 } else { 40 };
    let test = TestCluster::start(3, &[]);
    let (leader, followers) = test.roles();
    ok(&test.node(leader).http, "/db/create?db=app", "");
    let write =
        |sql: &str| ok(&test.node(leader).http, "/db/execute?db=app&timeout=60s", &format!("[{sql:?}]"));
    write("CREATE TABLE other(n)");
    let cases = [
        ("restart", "QUIRE_NEW_KERNEL", None),
        ("restart", "QUIRE_OLD_KERNEL", None),
        ("interrupt", "QUIRE_NEW_KERNEL", Some("--restart-syscalls")),
        ("interrupt", "QUIRE_NEW_KERNEL", None),
        ("interrupt", "QUIRE_OLD_KERNEL", None),
    ];
    for app in apps().iter().filter(|app| !app.has_extension) {
        for (handling, kernel, flag) in cases {
            let name = format!("{}-{handling}-{kernel}{}", app.name, flag.unwrap_or_default());
            let arguments = ["write", "app.db", &name, &commits.to_string()];
            let app = App { flags: flag.into_iter().collect(), ..app.clone() };
            let (mut writer, log) = start(
                test.node(followers[0]),
                &app,
                &name,
                &arguments,
                &[("SIGUSR1", handling), (kernel, "1")],
            );
            test.wait("the writer to install its signal handler", || {
                last(&log) > 0 || writer.0.try_wait().unwrap().is_some()
            });
            let mut others = 0;
            let status = std::thread::scope(|scope| {
                let signals = scope.spawn(|| signal_until_exit(&mut writer));
                while !signals.is_finished() {
                    assert!(write("INSERT INTO other VALUES (1)").contains("rows_affected"), "{name}");
                    others += 1;
                }
                signals.join().unwrap()
            });
            let acknowledged = last(&log);
            println!("{name}: {acknowledged} commits, {others} of the other node, {status}");
            // SQLite reports "locking protocol" if all reader slots appear locked.
            let is_refused = status.code() == Some(TRY_AGAIN) || errors(&log).contains("locking protocol");
            let may_fail = handling == "interrupt" && flag.is_none() && is_refused;
            assert!(acknowledged == commits || may_fail, "{name}: {status} {}", errors(&log));
            write("INSERT INTO other VALUES (1)");
            let sql = format!("SELECT count(*) FROM log WHERE writer = '{name}'");
            let found: u64 = stock(&test.node(leader).database("app"), &sql).unwrap().parse().unwrap();
            assert!(
                (acknowledged..=acknowledged + 1).contains(&found),
                "{name}: {acknowledged} acknowledged, {found} there"
            );
        }
    }
    test.assert_identical("app", &["SELECT count(*) FROM log", "SELECT min(n), max(n) FROM state"]);
}

/// Flags of Python. Isolated, it loads no hook.
const WITHOUT_EXTENSION: &str = "-I";
const WITH_EXTENSION: &str = "-B";

/// Books orders under `--dir` and a fast timer, and returns how many failed. The app checks that the database has exactly
/// the orders whose `COMMIT` succeeded.
fn book_orders(python_flag: &str, handling: &str, kernel: &str) -> u64 {
    let count = if quire_tests::is_long("QUIRE_SIGNALS") { "100000" } else { "1000" };
    let machine = Machine::new();
    machine.app_dir("app/data");
    let mut app = Command::new("/usr/bin/python3");
    app.arg(python_flag)
        .arg(APPS.source("python/ledger.py"))
        .args(["data/app.db", count, handling])
        .env(kernel, "1");
    let failed = machine.run(&machine.app_dir("app"), &["--dir", "data"], &app);
    println!("{count} orders were booked, and {failed} failed");
    failed.parse().unwrap()
}

#[test]
fn a_ledger_is_exact_under_signals_that_interrupt_calls() {
    book_orders(WITHOUT_EXTENSION, "interrupt", "QUIRE_NEW_KERNEL");
}

#[test]
fn a_ledger_is_exact_under_signals_that_interrupt_calls_on_an_old_kernel() {
    book_orders(WITHOUT_EXTENSION, "interrupt", "QUIRE_OLD_KERNEL");
}

#[test]
fn a_ledger_is_complete_under_signals_that_interrupt_calls_if_the_extension_is_loaded() {
    assert_eq!(book_orders(WITH_EXTENSION, "interrupt", "QUIRE_NEW_KERNEL"), 0);
}

#[test]
fn a_ledger_is_complete_under_signals_that_restart_calls() {
    assert_eq!(book_orders(WITHOUT_EXTENSION, "restart", "QUIRE_NEW_KERNEL"), 0);
}

#[test]
fn a_ledger_is_complete_under_signals_that_restart_calls_on_an_old_kernel() {
    assert_eq!(book_orders(WITHOUT_EXTENSION, "restart", "QUIRE_OLD_KERNEL"), 0);
}

/// Signals shorten SQLite's sleeps, so a program that waits by retrying its read lock runs out of retries. On old kernels,
/// restarted calls must not each occupy a thread.
#[test]
fn signals_do_not_fail_a_read_that_waits_for_a_checkpoint() {
    const COMMITS: u64 = 40; // About 4 MiB.
    let command = match static_program() {
        Ok(program) => vec![program.display().to_string()],
        Err(why) => return skip(&why.to_string()),
    };
    let app = App { name: "static", command, has_extension: false, flags: Vec::new() };
    for kernel in ["QUIRE_NEW_KERNEL", "QUIRE_OLD_KERNEL"] {
        // Writers wait once the WAL has 16 MiB. The reader blocks the checkpoint that they wait for.
        let test = TestCluster::start(1, &["--checkpoint-mib", "1"]);
        let reader = test.open(1, "app");
        reader.execute_batch("CREATE TABLE other(n); BEGIN; SELECT count(*) FROM other").unwrap();
        test.open(1, "app").execute_batch("INSERT INTO other VALUES (zeroblob(14 << 20))").unwrap();
        let arguments = ["write", "app.db", kernel, &COMMITS.to_string()];
        let environment = [("SIGUSR1", "restart"), (kernel, "1")];
        let (mut writer, log) = start(test.node(1), &app, kernel, &arguments, &environment);
        test.wait("the writer to install its signal handler", || last(&log) > 0);
        let threads = format!("/proc/{}/task", writer.0.id());
        let mut max_threads = 0;
        let status = std::thread::scope(|scope| {
            let signals = scope.spawn(|| signal_until_exit(&mut writer));
            while !signals.is_finished() {
                max_threads = max_threads.max(std::fs::read_dir(&threads).map_or(0, Iterator::count));
                std::thread::sleep(Duration::from_millis(10));
            }
            signals.join().unwrap()
        });
        assert!((1..64).contains(&max_threads), "{kernel}: {max_threads} threads");
        assert_eq!(last(&log), COMMITS, "{kernel}: {status} {}", errors(&log));
        let wal = test.node(1).database("app").with_extension("db-wal");
        assert!(wal.metadata().unwrap().len() > 17 << 20, "the WAL was too short for a wait");
    }
}

/// Sends the program of a `quire run` 1,000 signals a second.
fn signal_until_exit(run: &mut KillOnDrop) -> ExitStatus {
    let program = process_tree(run.0.id())[0];
    loop {
        if let Some(status) = run.0.try_wait().unwrap() {
            return status;
        }
        let _ = kill(program, Signal::SIGUSR1);
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// A process and its descendants, children first.
fn process_tree(pid: u32) -> Vec<Pid> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let mut all: Vec<Pid> =
        children.split_whitespace().flat_map(|child| process_tree(child.parse().unwrap())).collect();
    all.push(Pid::from_raw(pid as i32));
    all
}

/// What is killed during commits.
#[derive(Clone, Copy, Debug)]
enum Victim {
    /// `quire run` and its supervisor, at this fault point.
    Supervisor(&'static str),
    Program,
    Node,
    Leader,
}

const VICTIMS: [Victim; 9] = [
    Victim::Supervisor("commit.begin"),
    Victim::Program,
    Victim::Supervisor("commit.sent"),
    Victim::Node,
    Victim::Supervisor("commit.decided"),
    Victim::Leader,
    Victim::Supervisor("commit.framed"),
    Victim::Supervisor("release.published"),
    Victim::Supervisor("release.unlocked"),
];

/// Runs a writer on a node until `victim` is killed. Returns its name, which includes `round`, and its last
/// acknowledged number.
fn write_until(test: &mut TestCluster, node: u64, app: &App, victim: Victim, round: usize) -> (String, u64) {
    let name = format!("{}{round}", app.name);
    let point = match victim {
        // The extension that `quire run` embeds has no fault points.
        Victim::Supervisor(point) if !app.has_extension => Some(format!("{point}:{}", 4 + round % 3)),
        _ => None,
    };
    // On an old kernel, signals interrupt the intercepted calls, and they are retried.
    let kernel = if round.is_multiple_of(2) { "QUIRE_OLD_KERNEL" } else { "QUIRE_NEW_KERNEL" };
    let (mut writer, log) = start(
        test.node(node),
        app,
        &name,
        &["write", "app.db", &name, "1000000"],
        &[("QUIRE_FAULT", point.as_deref().unwrap_or_default()), (kernel, "1")],
    );
    let mut wait_commits = |test: &TestCluster, count: u64| {
        test.wait("commits", || last(&log) > count || writer.0.try_wait().unwrap().is_some());
        let ended = writer.0.try_wait().unwrap();
        // The writer may time out while other programs hold the turn.
        assert!(ended.is_none_or(|status| status.code() == Some(TRY_AGAIN)), "{name}: {}", errors(&log));
    };
    if point.is_none() {
        wait_commits(test, 2);
    }
    let status = match victim {
        Victim::Supervisor(_) => {
            if point.is_none() {
                writer.0.kill().unwrap();
            }
            writer.0.wait().unwrap()
        }
        Victim::Program => {
            kill(process_tree(writer.0.id())[0], Signal::SIGKILL).unwrap();
            writer.0.wait().unwrap()
        }
        Victim::Node | Victim::Leader => {
            let killed = if matches!(victim, Victim::Leader) { test.leader() } else { node };
            test.kill(killed);
            if killed != node {
                wait_commits(test, last(&log) + 2);
            }
            test.start_node(killed);
            wait_commits(test, last(&log) + 2);
            writer.0.kill().unwrap();
            writer.0.wait().unwrap()
        }
    };
    let is_expected = match victim {
        Victim::Supervisor(_) => was_killed(status),
        Victim::Program => status.code() == Some(137),
        // The program may have exited on an unknown outcome.
        Victim::Node | Victim::Leader => was_killed(status) || status.code() == Some(TRY_AGAIN),
    };
    assert!(is_expected, "{name}, {victim:?}: {status} {}", errors(&log));
    (name, last(&log))
}

/// Whichever process is killed during commits, acknowledged commits survive and no reader sees a partial transaction.
/// Programs of all kinds write, two at a time, and read throughout. The long form runs for `MINUTES`.
#[test]
fn nothing_is_lost_when_supervisors_programs_and_nodes_are_killed() {
    let apps = apps();
    if apps.is_empty() {
        return;
    }
    let minutes = std::env::var("MINUTES").ok().and_then(|minutes| minutes.parse().ok()).unwrap_or(10.0);
    let least = if quire_tests::is_long("QUIRE_KILLS") { minutes * 60.0 } else { 0.0 };
    let mut test = TestCluster::start(3, &[]);
    // Keeps `quire run` from restarting a node that this test has killed.
    let keep =
        |node| File::create(test.node(node).dir.join("run.lock")).and_then(|file| file.lock().map(|()| file));
    let _kept = [1, 2, 3].map(|node| keep(node).unwrap());
    let readers = apps.iter().zip([1, 2, 3].into_iter().cycle());
    let mut readers: Vec<_> = readers
        .map(|(app, node)| {
            start(test.node(node), app, &format!("read-{}", app.name), &["read", "app.db"], &[])
        })
        .collect();
    let mut acknowledged = Vec::new();
    let began = Instant::now();
    for round in 0.. {
        if round >= VICTIMS.len() && began.elapsed().as_secs_f64() >= least {
            break;
        }
        // Over time this combines every app with every victim and node.
        let (app, victim) = (&apps[round % apps.len()], VICTIMS[round % VICTIMS.len()]);
        let node = (round + round / VICTIMS.len()) as u64 % 3 + 1;
        // Another app writes on the next node throughout.
        let (other, name) = (&apps[(round + 2) % apps.len()], format!("beside{round}"));
        let write = ["write", "app.db", &name, "1000000"];
        let (mut background, log) = start(test.node(node % 3 + 1), other, &name, &write, &[]);
        acknowledged.push(write_until(&mut test, node, app, victim, round));
        drop(background.0.kill());
        let status = background.0.wait().unwrap();
        assert!(was_killed(status) || status.code() == Some(TRY_AGAIN), "{}: {}", other.name, errors(&log));
        acknowledged.push((name, last(&log)));
    }
    for (reader, log) in &mut readers {
        let before = last(log);
        test.wait("the readers to make progress", || {
            last(log) > before || reader.0.try_wait().unwrap().is_some()
        });
        assert!(reader.0.try_wait().unwrap().is_none(), "{}: {}", log.display(), errors(log));
    }
    let reads: u64 = readers.iter().map(|(_, log)| last(log)).sum();
    drop(readers);
    test.assert_identical("app", &["SELECT count(*) FROM log", "SELECT min(n), max(n) FROM state"]);
    let reported: u64 = acknowledged.iter().map(|(_, count)| count).sum();
    println!("{} kills, {reported} acknowledged transactions, {reads} read", acknowledged.len() / 2);
    for (name, count) in acknowledged {
        let sql = format!("SELECT count(*) FROM log WHERE writer = '{name}'");
        let found: u64 = stock(&test.node(1).database("app"), &sql).unwrap().parse().unwrap();
        // The last transaction may have committed without being acknowledged.
        assert!(found == count || found == count + 1, "{name}: {count} acknowledged, {found} there");
    }
}

/// Commits on a line of input, and reads meanwhile.
const COMMITS_AND_READS: &str = "
import os, sqlite3, threading

def connect(path):
    return sqlite3.connect(path, isolation_level=None, check_same_thread=False)

writer, reader = connect('app.db'), connect('app.db')
writer.execute('CREATE TABLE t(a)')
writer.execute('BEGIN IMMEDIATE')
writer.execute('INSERT INTO t VALUES (1)')
print('writes', flush=True)
input()
wal = os.path.realpath('app.db') + '-wal'
before = os.path.getsize(wal)
commit = threading.Thread(target=writer.execute, args=('COMMIT',), daemon=True)
commit.start()
while os.path.getsize(wal) == before:
    pass
for _ in range(100):
    assert reader.execute('SELECT count(*) FROM t').fetchone() == (0,)
connect('other.db').execute('CREATE TABLE t(a)')
assert commit.is_alive()
print('read', flush=True)
input()
";

/// A commit waits for a lost quorum, and doesn't block the program's other system calls.
#[test]
fn a_program_reads_and_opens_files_while_it_commits() {
    if require("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    // The program waits for its commit to extend the WAL, which a checkpoint would let it restart instead.
    let mut test = TestCluster::start(3, &[NO_IDLE_CHECKPOINTS]);
    let (leader, followers) = test.roles();
    let dir = test.node(leader).dir.with_extension("app");
    std::fs::create_dir_all(&dir).unwrap();
    let command = ["env", "/usr/bin/python3", "-I", "-c", COMMITS_AND_READS].map(str::to_owned);
    let app = App { name: "python", command: command.to_vec(), has_extension: false, flags: Vec::new() };
    let mut command = run(test.node(leader), &dir, &app, &[]);
    let mut program = KillOnDrop(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(program.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "writes");
    for follower in followers {
        test.kill(follower);
    }
    program.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "read");
}

/// Its connections write in turn, so it needs no busy timeout. Prints the size of the WAL in transactions of 8 MiB, out
/// of twelve.
const LARGE_WRITES: &str = "
import os, sqlite3, sys
all = [sqlite3.connect('app.db', timeout=0, isolation_level=None) for _ in range(int(sys.argv[1]))]
all[0].execute('CREATE TABLE t(a)')
rows = 'WITH RECURSIVE i(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM i WHERE n<2000) SELECT randomblob(4000) FROM i'
for n in range(12):
    all[n % len(all)].execute('INSERT INTO t ' + rows)
assert all[0].execute('SELECT count(*) FROM t').fetchone()[0] == 24000
print(os.path.getsize(os.path.realpath('app.db') + '-wal') >> 23)
";

/// The WAL must be restarted between the transactions. With one connection or two, the program gets no "database is locked",
/// and the WAL stays short.
#[test]
fn a_program_without_a_busy_timeout_waits_for_a_checkpoint() {
    if require("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    for connections in ["1", "2"] {
        let machine = Machine::new();
        let app = ["env", "/usr/bin/python3", "-I", "-c", LARGE_WRITES, connections];
        let run = [&["run", "--checkpoint-mib", "1", "--db", "app.db", "--"][..], &app].concat();
        let wal_size = printed(&machine.quire(&machine.app_dir("app"), &run).output().unwrap());
        assert!(
            wal_size.parse::<u32>().unwrap() < 8,
            "{connections} connections let the WAL have {wal_size} transactions"
        );
    }
}

/// Opens more connections than `quire run` has descriptors, and then writes in each process.
const MANY_CONNECTIONS: &str = "
import multiprocessing, sqlite3
def connect():
    db = sqlite3.connect('app.db', timeout=10, isolation_level=None)
    db.execute('SELECT count(*) FROM t').fetchone()
    return db
def write():
    all = []
    try:
        while len(all) < 16:
            all.append(connect())
    except sqlite3.OperationalError:
        pass
    ready.wait()
    try:
        for _ in range(3):
            all[-1].execute('INSERT INTO t VALUES (1)')
    except (IndexError, sqlite3.OperationalError) as error:
        assert 'locked' not in str(error), error
    else:
        with acked:
            acked.value += 3
sqlite3.connect('app.db').execute('CREATE TABLE t(a)')
ready, acked = multiprocessing.Barrier(24, timeout=60), multiprocessing.Value('i')
writers = [multiprocessing.Process(target=write) for _ in range(24)]
for writer in writers: writer.start()
for writer in writers: writer.join()
assert not any(writer.exitcode for writer in writers)
assert connect().execute('SELECT count(*) FROM t').fetchone()[0] == acked.value > 0
";

/// An open that the supervisor can't serve must fail: writes that bypass it wouldn't be replicated.
#[test]
fn no_write_bypasses_the_node_when_descriptors_run_out() {
    if require("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    let machine = Machine::new();
    let app = ["env", "/usr/bin/python3", "-I", "-c", MANY_CONNECTIONS];
    let run = [&["run", "--db", "app.db", "--"][..], &app].concat();
    let mut command = machine.quire(&machine.app_dir("app"), &run);
    // SAFETY: between fork and exec, it makes one system call.
    unsafe { command.pre_exec(|| Ok(setrlimit(Resource::RLIMIT_NOFILE, 300, 300)?)) };
    let output = command.output().unwrap();
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output_text.contains("LimitNOFILE"), "{output_text}");
    printed(&output);
}

/// A shell script that starts other programs, as container entry points do.
#[test]
fn children_of_a_script_write_as_an_unprivileged_user() {
    if !Program::Cli.is_available() || !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let script = "sqlite3 app.db 'CREATE TABLE t(a); INSERT INTO t VALUES (1)' && /usr/bin/python3 -c \"import sqlite3; \
                  db = sqlite3.connect('app.db'); db.execute('INSERT INTO t VALUES (2)'); db.commit()\" && \
                  cat /etc/passwd >copy && sqlite3 app.db 'INSERT INTO t VALUES (3); SELECT count(*) FROM t'";
    // The build may be in a directory that others can't enter.
    let quire = machine.dir.path().join("quire");
    std::fs::copy(&programs().quire, &quire).unwrap();
    let mut command = machine.command(&quire, &dir, &["run", "--db", "app.db", "--", "sh", "-c", script]);
    if geteuid().is_root() {
        let nobody = 65534;
        for owned in [machine.dir.path(), &dir] {
            chown(owned, Some(nobody), Some(nobody)).unwrap();
        }
        command.uid(nobody).gid(nobody).env("HOME", &dir);
    }
    assert_eq!(printed(&command.output().unwrap()), "3");
    let database = machine.data().join("db/app.db");
    assert_eq!(stock(&database, "SELECT count(*) FROM t").unwrap(), "3");
    assert_eq!(database.metadata().unwrap().uid(), dir.metadata().unwrap().uid());
}

/// Apps restore a backup by renaming a file to their database's path. Writes to that file wouldn't be replicated.
#[test]
fn an_ordinary_file_that_replaces_the_link_is_not_opened() {
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let script = "sqlite3 app.db 'CREATE TABLE t(a)' && sqlite3 new.db 'CREATE TABLE t(a)' && mv new.db app.db && \
                  sqlite3 app.db 'INSERT INTO t VALUES (1)'";
    let output_text =
        refused(&machine.quire(&dir, &["run", "--db", "app.db", "--", "sh", "-c", script]).output().unwrap());
    assert!(output_text.contains("app.db is no longer a link to its replicated database"), "{output_text}");
    assert_eq!(stock(&dir.join("app.db"), "SELECT count(*) FROM t").unwrap(), "0");
}

/// `/dev` contains regular files, too, not only devices.
#[test]
fn a_database_in_shared_memory_is_replicated() {
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let data = dir.path().join("data").display().to_string();
    let write = "sqlite3 app.db 'CREATE TABLE t(a); INSERT INTO t VALUES (1)' && \"$QUIRE\" shell --db app 'SELECT a FROM t'";
    let run = ["run", "--data-dir", &data, "--db", "app.db", "--", "sh", "-c", write];
    let mut command = machine.quire(dir.path(), &run);
    assert_eq!(printed(&command.env("QUIRE", &programs().quire).output().unwrap()), "1");
}

/// Tries each system call that copy tools use to overwrite a file without truncating it on open.
const COPIES: &str = "
import ctypes, errno, fcntl, mmap, os, sqlite3, sys
db = sqlite3.connect('app.db')
db.execute('PRAGMA user_version')
db.close()
os.close(os.open('app.db', os.O_WRONLY | os.O_CREAT))
for how in os.O_WRONLY, os.O_RDWR:
    if how == os.O_RDWR and sys.argv[1] == 'extension':
        continue
    source, to = os.open('new.db', os.O_RDONLY), os.open('app.db', how)
    pipe = os.pipe()
    os.write(pipe[1], b'SQLite')
    for name, copy in {
        'ftruncate': lambda: os.ftruncate(to, 0),
        'write': lambda: os.write(to, b'SQLite'),
        'sendfile': lambda: os.sendfile(to, source, 0, 4096),
        'copy_file_range': lambda: os.copy_file_range(source, to, 4096),
        'splice': lambda: os.splice(pipe[0], to, 6),
        'FICLONE': lambda: fcntl.ioctl(to, 0x40049409, source),
        'mmap': lambda: mmap.mmap(to, 1),
        'truncate': lambda: os.truncate('app.db', 0),
        '/dev/fd': lambda: os.open(f'/dev/fd/{to}', os.O_WRONLY | os.O_TRUNC),
        '/proc/self/cwd': lambda: os.open('/proc/self/cwd/app.db', os.O_WRONLY | os.O_TRUNC),
        'O_RDONLY': lambda: os.open('app.db', os.O_TRUNC),
    }.items():
        try:
            copy()
        except (OSError, AttributeError):
            pass
        else:
            sys.exit(f'{name} wrote to the database')
io_uring_setup = 425
assert ctypes.CDLL(None, use_errno=True).syscall(io_uring_setup, 0, 0) == -1 and ctypes.get_errno() == errno.ENOSYS
db = sqlite3.connect('app.db', timeout=10)
db.execute('CREATE TABLE mine AS SELECT 1 AS a')
print(db.execute('SELECT count(*) FROM mine').fetchone()[0])
";

/// Node.js and Go copy with system calls other than `write`. A copy must not change the replica, whether the program is
/// supervised or has the extension.
#[test]
fn no_way_of_copying_a_file_changes_the_database() {
    if require("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    for (name, options) in [("supervised", &["-I", "-c"][..]), ("extension", &["-c"])] {
        let machine = Machine::new();
        let dir = machine.app_dir("app");
        stock(&dir.join("new.db"), "CREATE TABLE t AS SELECT 1 AS a").unwrap();
        let run =
            [&["run", "--db", "app.db", "--", "env", "/usr/bin/python3"], options, &[COPIES, name]].concat();
        let output = machine.quire(&dir, &run).output().unwrap();
        let output_text = String::from_utf8_lossy(&output.stderr);
        assert!(output_text.contains("`quire restore FILE --db app`"), "{output_text}");
        assert_eq!(printed(&output), "1", "{output_text}");
    }
}

/// Some apps begin with a copy of a template, or copy a backup over their database.
#[test]
fn copying_over_the_database_is_refused_with_a_hint() {
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    stock(&dir.join("new.db"), "CREATE TABLE t AS SELECT 1 AS a").unwrap();
    let script =
        "cat new.db >app.db || \"$QUIRE\" restore new.db --db app >&2 && sqlite3 app.db 'SELECT a FROM t'";
    let mut command = machine.quire(&dir, &["run", "--db", "app.db", "--", "sh", "-c", script]);
    let output = command.env("QUIRE", &programs().quire).output().unwrap();
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output_text.contains("`quire restore FILE --db app`"), "{output_text}");
    assert_eq!(printed(&output), "1");
}

/// The kernel allows only one seccomp listener per process. If there is one already, the error explains how to load the
/// extension instead.
#[test]
fn an_already_supervised_program_is_reported() {
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let quire = programs().quire.to_str().unwrap();
    let nested = |arguments: &str, sql: &str| {
        let script = format!("{quire} run {arguments} --db app.db -- sqlite3 app.db \"{sql}\"");
        machine.quire(&dir, &["run", "--", "sh", "-c", &script]).output().unwrap()
    };
    // The outer command's supervisor serves both, and doesn't know the inner command's claim.
    assert_eq!(printed(&nested("", "CREATE TABLE t(a); SELECT count(*) FROM t")), "0");
    let output_text = nested("--single", "SELECT 1");
    let output_text = String::from_utf8_lossy(&output_text.stderr).into_owned();
    assert!(
        output_text.contains("another program already intercepts system calls")
            && output_text.contains("libquire_vfs.so"),
        "{output_text}"
    );
}

/// The supervisor sees no statements, and ends a process only if it has one with `RETURNING`.
#[test]
fn a_failed_commit_is_raised_or_ends_a_supervised_app() {
    if !Program::Python.is_available() {
        return;
    }
    // The keyword reaches the process's memory only once the script has reversed it.
    let script = "
import sqlite3
db = sqlite3.connect('app.db', isolation_level=None, timeout=60)
db.execute('CREATE TABLE IF NOT EXISTS t(a)')
insert = 'INSERT INTO t VALUES (zeroblob(?)), (1)'
try:
    db.execute(insert, [1500000])
except sqlite3.OperationalError as error:
    print(error, flush=True)
insert += ' 7 GNINRUTER '[::-1]
print(db.execute(insert, [1]).fetchone()[0], flush=True)
db.execute(insert, [1500000]).fetchone()
print('confirmed')
";
    let machine = Machine::new();
    let mut run = machine.quire(&machine.app_dir("app"), &["run", "--supervise", "--db", "app.db"]);
    run.args(["--max-transaction-mib", "1", "--"]).arg(Program::Python.path()).args(["-c", script]);
    let output = run.output().unwrap();
    let logged = refused(&output);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "database or disk is full\n7\n", "{logged}");
    assert!(
        logged.contains("is killed, as it uses RETURNING") && logged.contains("--max-transaction-mib"),
        "{logged}"
    );
}
