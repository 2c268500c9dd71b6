//! Programs that can't load the extension: `quire run` is told of what they write by the kernel.

use super::{APPS, Machine, printed, refused};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use quire_node::cli::local::LocalNode;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::http::ok;
use quire_tests::toolchains::{alone, need, step};
use quire_tests::{Owned, programs, was_killed};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The status of a program that was refused something, and may try again.
const TRY_AGAIN: i32 = 75;

/// SQLite's source, which came with a crate.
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
pub(crate) fn static_program() -> Result<PathBuf, String> {
    need("gcc", "--version")?;
    let source = amalgamation().ok_or("no source of SQLite among cargo's crates")?;
    let place = APPS.place("c");
    let _building = alone(&place)?;
    let (library, program) = (place.join("sqlite3.o"), place.join("state"));
    let gcc = || {
        let mut gcc = Command::new("gcc");
        gcc.args(["-O1", "-w", "-DSQLITE_OMIT_LOAD_EXTENSION", "-I"]).arg(&source);
        gcc
    };
    if !library.exists() {
        let new = place.join("new.o");
        step(gcc().args(["-c", "-o"]).arg(&new).arg(source.join("sqlite3.c")))?;
        std::fs::rename(new, &library).map_err(|error| error.to_string())?;
    }
    let new = place.join("new");
    step(
        gcc()
            .args(["-static", "-o"])
            .arg(&new)
            .arg(APPS.source("c/state.c"))
            .arg(&library)
            .args(["-lpthread", "-lm"]),
    )?;
    std::fs::rename(new, &program).map_err(|error| error.to_string())?;
    Ok(program)
}

/// A program that writes and reads as `tests/apps/c/state.c` does.
#[derive(Clone)]
struct App {
    name: &'static str,
    /// The program, and what comes before its other arguments.
    command: Vec<String>,
    /// It loads the extension, as `quire run` has its runtime do so.
    has_extension: bool,
    /// Further flags of `quire run`.
    flags: Vec<&'static str>,
}

/// All that this machine can build or run.
fn apps() -> Vec<App> {
    let go = |driver: &str| {
        let _building = alone(&APPS.place("go"))?;
        let program = APPS.go("go", true)?.get_program().to_string_lossy().into_owned();
        Ok(vec![program, driver.to_owned()])
    };
    let python = |options: &[&str]| {
        need("/usr/bin/python3", "-V")?;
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
    let found = all.into_iter().filter_map(|(name, command): (_, Result<_, String>)| match command {
        Ok(command) => Some(App { name, command, has_extension: name == "extension", flags: Vec::new() }),
        Err(why) => {
            skip(&format!("{name}: {why}"));
            None
        }
    });
    found.collect()
}

/// `quire run` with such a program, on a node that runs already.
fn run(node: &LocalNode, place: &Path, app: &App, arguments: &[&str]) -> Command {
    let mut command = Command::new(&programs().quire);
    command
        .args(["run", "--db", "app.db", "--data-dir"])
        .arg(&node.dir)
        .args(&app.flags)
        .arg("--")
        .args(&app.command)
        .args(arguments);
    command.current_dir(place).stdin(Stdio::null()).env("XDG_CACHE_HOME", node.dir.with_file_name("cache"));
    command
}

/// Starts one whose output goes to files.
fn start(
    node: &LocalNode,
    app: &App,
    name: &str,
    arguments: &[&str],
    environment: &[(&str, &str)],
) -> (Owned, PathBuf) {
    let place = node.dir.with_extension("app");
    std::fs::create_dir_all(&place).unwrap();
    let log = place.join(name);
    let open = |log: &Path| File::options().create(true).append(true).open(log).unwrap();
    let mut command = run(node, &place, app, arguments);
    command.stdout(open(&log)).stderr(open(&log.with_extension("errors"))).envs(environment.iter().copied());
    (Owned(command.spawn().unwrap()), log)
}

/// The number in the last whole line of a file.
fn last(log: &Path) -> u64 {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole.lines().next_back().and_then(|line| line.parse().ok()).unwrap_or(0)
}

fn errors(log: &Path) -> String {
    std::fs::read_to_string(log.with_extension("errors")).unwrap_or_default()
}

#[test]
fn programs_with_a_sqlite_of_their_own_write_on_every_node() {
    let apps = apps();
    let test = TestCluster::start(3, &[]);
    let on = |place: usize| test.node(place as u64 % 3 + 1);
    let mut readers = Vec::new();
    let mut writers = Vec::new();
    for (place, app) in apps.iter().enumerate() {
        let (reader, writer) = (format!("read-{}", app.name), format!("write-{}", app.name));
        readers.push(start(on(place), app, &reader, &["read", "app.db"], &[]));
        writers.push(start(on(place + 1), app, &writer, &["write", "app.db", app.name, "20"], &[]));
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

/// Sends each writer 1,000 signals a second, while another node writes. With `SA_RESTART`, their own or that
/// of `--restart-syscalls`, they notice nothing. Without it a call may fail, and still no commit is lost and the other node isn't kept waiting.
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
            test.wait("its handler", || last(&log) > 0 || writer.0.try_wait().unwrap().is_some());
            let program = family(writer.0.id())[0];
            let mut others = 0;
            let status = std::thread::scope(|scope| {
                let signals = scope.spawn(|| {
                    loop {
                        if let Some(status) = writer.0.try_wait().unwrap() {
                            return status;
                        }
                        let _ = kill(program, Signal::SIGUSR1);
                        std::thread::sleep(Duration::from_millis(1));
                    }
                });
                while !signals.is_finished() {
                    assert!(write("INSERT INTO other VALUES (1)").contains("rows_affected"), "{name}");
                    others += 1;
                }
                signals.join().unwrap()
            });
            let acknowledged = last(&log);
            println!("{name}: {acknowledged} commits, {others} of the other node, {status}");
            // A SQLite that takes all reader slots for locked says "locking protocol".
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

/// The processes below one, which comes last.
fn family(pid: u32) -> Vec<Pid> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let mut all: Vec<Pid> =
        children.split_whitespace().flat_map(|child| family(child.parse().unwrap())).collect();
    all.push(Pid::from_raw(pid as i32));
    all
}

/// What ends in the middle of commits.
#[derive(Clone, Copy, Debug)]
enum End {
    /// The command with the supervisor, at this point of a commit.
    Supervisor(&'static str),
    Program,
    Node,
    Leader,
}

const ENDS: [End; 9] = [
    End::Supervisor("commit.begin"),
    End::Program,
    End::Supervisor("commit.sent"),
    End::Node,
    End::Supervisor("commit.decided"),
    End::Leader,
    End::Supervisor("commit.framed"),
    End::Supervisor("release.published"),
    End::Supervisor("release.unlocked"),
];

/// Has an app write on a node until `end` comes, and returns what it was told last. `round` tells rounds apart.
fn write_until(test: &mut TestCluster, node: u64, app: &App, end: End, round: usize) -> (String, u64) {
    let name = format!("{}{round}", app.name);
    let point = match end {
        // The extension that quire run brings has no such points.
        End::Supervisor(point) if !app.has_extension => Some(format!("{point}:{}", 4 + round % 3)),
        _ => None,
    };
    // On an old one, signals interrupt its calls, and it makes them again.
    let kernel = if round.is_multiple_of(2) { "QUIRE_OLD_KERNEL" } else { "QUIRE_NEW_KERNEL" };
    let (mut writer, log) = start(
        test.node(node),
        app,
        &name,
        &["write", "app.db", &name, "1000000"],
        &[("QUIRE_FAULT", point.as_deref().unwrap_or_default()), (kernel, "1")],
    );
    let mut go_on = |test: &TestCluster, count: u64| {
        test.wait("commits", || last(&log) > count || writer.0.try_wait().unwrap().is_some());
        let ended = writer.0.try_wait().unwrap();
        // Another program may have been the next to write for as long as this one waits for its turn.
        assert!(ended.is_none_or(|status| status.code() == Some(TRY_AGAIN)), "{name}: {}", errors(&log));
    };
    if point.is_none() {
        go_on(test, 2);
    }
    let status = match end {
        End::Supervisor(_) => {
            if point.is_none() {
                writer.0.kill().unwrap();
            }
            writer.0.wait().unwrap()
        }
        End::Program => {
            kill(family(writer.0.id())[0], Signal::SIGKILL).unwrap();
            writer.0.wait().unwrap()
        }
        End::Node | End::Leader => {
            let killed = if matches!(end, End::Leader) { test.leader() } else { node };
            test.kill(killed);
            if killed != node {
                go_on(test, last(&log) + 2);
            }
            test.start_node(killed);
            go_on(test, last(&log) + 2);
            writer.0.kill().unwrap();
            writer.0.wait().unwrap()
        }
    };
    let is_expected = match end {
        End::Supervisor(_) => was_killed(status),
        End::Program => status.code() == Some(137),
        // It may have been told that an outcome is unknown.
        End::Node | End::Leader => was_killed(status) || status.code() == Some(TRY_AGAIN),
    };
    assert!(is_expected, "{name}, {end:?}: {status} {}", errors(&log));
    (name, last(&log))
}

/// Whatever ends in the middle of commits, what was acknowledged stays, and no reader finds a mix. Programs of all sorts write, two at a
/// time, and read all the while. The long form goes on for `MINUTES`.
#[test]
fn nothing_is_lost_when_supervisors_programs_and_nodes_are_killed() {
    let apps = apps();
    if apps.is_empty() {
        return;
    }
    let minutes = std::env::var("MINUTES").ok().and_then(|minutes| minutes.parse().ok()).unwrap_or(10.0);
    let least = if quire_tests::is_long("QUIRE_KILLS") { minutes * 60.0 } else { 0.0 };
    let mut test = TestCluster::start(3, &[]);
    // Otherwise a `quire run` would start a node again that this test has killed.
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
        if round >= ENDS.len() && began.elapsed().as_secs_f64() >= least {
            break;
        }
        // In time each app meets each end, on each node.
        let (app, end) = (&apps[round % apps.len()], ENDS[round % ENDS.len()]);
        let node = (round + round / ENDS.len()) as u64 % 3 + 1;
        // Another one writes on the next node all the while.
        let (other, name) = (&apps[(round + 2) % apps.len()], format!("beside{round}"));
        let write = ["write", "app.db", &name, "1000000"];
        let (mut beside, log) = start(test.node(node % 3 + 1), other, &name, &write, &[]);
        acknowledged.push(write_until(&mut test, node, app, end, round));
        drop(beside.0.kill());
        let status = beside.0.wait().unwrap();
        assert!(was_killed(status) || status.code() == Some(TRY_AGAIN), "{}: {}", other.name, errors(&log));
        acknowledged.push((name, last(&log)));
    }
    for (reader, log) in &mut readers {
        let before = last(log);
        test.wait("the readers to go on", || last(log) > before || reader.0.try_wait().unwrap().is_some());
        assert!(reader.0.try_wait().unwrap().is_none(), "{}: {}", log.display(), errors(log));
    }
    let looked: u64 = readers.iter().map(|(_, log)| last(log)).sum();
    drop(readers);
    test.assert_identical("app", &["SELECT count(*) FROM log", "SELECT min(n), max(n) FROM state"]);
    let reported: u64 = acknowledged.iter().map(|(_, count)| count).sum();
    println!("{} kills, {reported} acknowledged transactions, {looked} read", acknowledged.len() / 2);
    for (name, count) in acknowledged {
        let sql = format!("SELECT count(*) FROM log WHERE writer = '{name}'");
        let found: u64 = stock(&test.node(1).database("app"), &sql).unwrap().parse().unwrap();
        // The last one may be committed without the program's having learnt it.
        assert!(found == count || found == count + 1, "{name}: {count} acknowledged, {found} there");
    }
}

/// Commits when it is told to, and reads meanwhile.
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

/// A commit waits for the quorum, which is away, and no other call of the program waits for the commit.
#[test]
fn a_program_reads_and_opens_files_while_it_commits() {
    if need("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    let mut test = TestCluster::start(3, &[]);
    let (leader, followers) = test.roles();
    let place = test.node(leader).dir.with_extension("app");
    std::fs::create_dir_all(&place).unwrap();
    let command = ["env", "/usr/bin/python3", "-I", "-c", COMMITS_AND_READS].map(str::to_owned);
    let app = App { name: "python", command: command.to_vec(), has_extension: false, flags: Vec::new() };
    let mut command = run(test.node(leader), &place, &app, &[]);
    let mut program = Owned(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(program.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "writes");
    for follower in followers {
        test.kill(follower);
    }
    program.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "read");
}

/// Its connections take turns, so that it needs no busy timeout. It prints how many of twelve transactions of 8 MiB the WAL had place for.
const WRITES_MUCH: &str = "
import os, sqlite3, sys
all = [sqlite3.connect('app.db', timeout=0, isolation_level=None) for _ in range(int(sys.argv[1]))]
all[0].execute('CREATE TABLE t(a)')
rows = 'WITH RECURSIVE i(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM i WHERE n<2000) SELECT randomblob(4000) FROM i'
for n in range(12):
    all[n % len(all)].execute('INSERT INTO t ' + rows)
assert all[0].execute('SELECT count(*) FROM t').fetchone()[0] == 24000
print(os.path.getsize(os.path.realpath('app.db') + '-wal') >> 23)
";

/// The WAL has to become shorter between the transactions. The program was told "database is locked" then, and with a single connection
/// it waited, but the WAL grew all the same.
#[test]
fn a_program_without_a_busy_timeout_waits_for_a_checkpoint() {
    if need("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    for connections in ["1", "2"] {
        let machine = Machine::new();
        let app = ["env", "/usr/bin/python3", "-I", "-c", WRITES_MUCH, connections];
        let run = [&["run", "--checkpoint-mib", "1", "--db", "app.db", "--"][..], &app].concat();
        let most = printed(&machine.quire(&machine.place("app"), &run).output().unwrap());
        assert!(
            most.parse::<u32>().unwrap() < 8,
            "{connections} connections let the WAL have {most} transactions"
        );
    }
}

/// Has more connections open, in all, than `quire run` may have files, and then writes in each process.
const CONNECTS_OFTEN: &str = "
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
        with told:
            told.value += 3
sqlite3.connect('app.db').execute('CREATE TABLE t(a)')
ready, told = multiprocessing.Barrier(24, timeout=60), multiprocessing.Value('i')
writers = [multiprocessing.Process(target=write) for _ in range(24)]
for writer in writers: writer.start()
for writer in writers: writer.join()
assert not any(writer.exitcode for writer in writers)
assert connect().execute('SELECT count(*) FROM t').fetchone()[0] == told.value > 0
";

/// A file that `quire run` can't open must not be opened past it: what the program writes there would be on this machine alone.
#[test]
fn no_write_bypasses_the_node_when_descriptors_run_out() {
    if need("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    let machine = Machine::new();
    let app = ["env", "/usr/bin/python3", "-I", "-c", CONNECTS_OFTEN];
    let run = [&["run", "--db", "app.db", "--"][..], &app].concat();
    let mut command = machine.quire(&machine.place("app"), &run);
    // SAFETY: between fork and exec, it makes one system call.
    unsafe { command.pre_exec(|| Ok(setrlimit(Resource::RLIMIT_NOFILE, 300, 300)?)) };
    let output = command.output().unwrap();
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output_text.contains("LimitNOFILE"), "{output_text}");
    printed(&output);
}

/// A shell that another program started, as the entry points of containers do, and a program that is started by it.
#[test]
fn children_of_a_script_write_as_an_unprivileged_user() {
    if !Program::Cli.is_here() || !Program::Python.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    let python = APPS.source("python/main.py").display().to_string();
    let script = format!(
        "sqlite3 app.db 'CREATE TABLE t(a); INSERT INTO t VALUES (1)' && /usr/bin/python3 -c \"import sqlite3; \
         db = sqlite3.connect('app.db'); db.execute('INSERT INTO t VALUES (2)'); db.commit()\" && cat {python} >copy && \
         sqlite3 app.db 'INSERT INTO t VALUES (3); SELECT count(*) FROM t'"
    );
    // The build may be in a directory that others can't enter.
    let quire = machine.dir.path().join("quire");
    std::fs::copy(&programs().quire, &quire).unwrap();
    let mut command = machine.command(&quire, &place, &["run", "--db", "app.db", "--", "sh", "-c", &script]);
    if geteuid().is_root() {
        let nobody = 65534;
        for owned in [machine.dir.path(), &place] {
            chown(owned, Some(nobody), Some(nobody)).unwrap();
        }
        command.uid(nobody).gid(nobody).env("HOME", &place);
    }
    assert_eq!(printed(&command.output().unwrap()), "3");
    let database = machine.data().join("db/app.db");
    assert_eq!(stock(&database, "SELECT count(*) FROM t").unwrap(), "3");
    assert_eq!(database.metadata().unwrap().uid(), place.metadata().unwrap().uid());
}

/// Apps restore a backup by renaming a file to their database's path. What they then wrote was on one machine only.
#[test]
fn an_ordinary_file_that_replaces_the_link_is_not_opened() {
    if !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    let script = "sqlite3 app.db 'CREATE TABLE t(a)' && sqlite3 new.db 'CREATE TABLE t(a)' && mv new.db app.db && \
                  sqlite3 app.db 'INSERT INTO t VALUES (1)'";
    let output_text = refused(
        &machine.quire(&place, &["run", "--db", "app.db", "--", "sh", "-c", script]).output().unwrap(),
    );
    assert!(output_text.contains("app.db is no longer a link to its replicated database"), "{output_text}");
    assert_eq!(stock(&place.join("app.db"), "SELECT count(*) FROM t").unwrap(), "0");
}

/// Memory has files, too: `/dev` isn't for devices alone.
#[test]
fn a_database_in_shared_memory_is_replicated() {
    if !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = tempfile::tempdir_in("/dev/shm").unwrap();
    let data = place.path().join("data").display().to_string();
    let write = "sqlite3 app.db 'CREATE TABLE t(a); INSERT INTO t VALUES (1)' && \"$QUIRE\" shell --db app 'SELECT a FROM t'";
    let run = ["run", "--data-dir", &data, "--db", "app.db", "--", "sh", "-c", write];
    let mut command = machine.quire(place.path(), &run);
    assert_eq!(printed(&command.env("QUIRE", &programs().quire).output().unwrap()), "1");
}

/// Tries the ways in which copying programs write to a file that they don't empty first.
const COPIES: &str = "
import fcntl, os, sqlite3, sys
if sys.argv[1] == 'extension':
    sqlite3.connect('app.db').close()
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
    }.items():
        try:
            copy()
        except (OSError, AttributeError):
            pass
        else:
            sys.exit(f'{name} wrote to the database')
db = sqlite3.connect('app.db', timeout=10)
db.execute('CREATE TABLE mine AS SELECT 1 AS a')
print(db.execute('SELECT count(*) FROM mine').fetchone()[0])
";

/// Node.js and Go copy in ways that the kernel didn't ask about, and a program with the extension could copy anything: one machine then
/// had another database than the rest.
#[test]
fn no_way_of_copying_a_file_changes_the_database() {
    if need("/usr/bin/python3", "-V").is_err() {
        return skip("there is no Python");
    }
    for (name, options) in [("supervised", &["-I", "-c"][..]), ("extension", &["-c"])] {
        let machine = Machine::new();
        let place = machine.place("app");
        stock(&place.join("new.db"), "CREATE TABLE t AS SELECT 1 AS a").unwrap();
        let run =
            [&["run", "--db", "app.db", "--", "env", "/usr/bin/python3"], options, &[COPIES, name]].concat();
        let output = machine.quire(&place, &run).output().unwrap();
        let output_text = String::from_utf8_lossy(&output.stderr);
        assert!(output_text.contains("`quire restore FILE --db app`"), "{output_text}");
        assert_eq!(printed(&output), "1", "{output_text}");
    }
}

/// Some apps begin with a copy of a template, or copy a backup over their database.
#[test]
fn copying_over_the_database_is_refused_with_a_hint() {
    if !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    stock(&place.join("new.db"), "CREATE TABLE t AS SELECT 1 AS a").unwrap();
    let script =
        "cat new.db >app.db || \"$QUIRE\" restore new.db --db app >&2 && sqlite3 app.db 'SELECT a FROM t'";
    let mut command = machine.quire(&place, &["run", "--db", "app.db", "--", "sh", "-c", script]);
    let output = command.env("QUIRE", &programs().quire).output().unwrap();
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output_text.contains("`quire restore FILE --db app`"), "{output_text}");
    assert_eq!(printed(&output), "1");
}

/// A kernel lets one program watch another's calls. Without that, the user learns how the program can load the extension.
#[test]
fn an_already_supervised_program_is_reported() {
    if !Program::Cli.is_here() {
        return;
    }
    let machine = Machine::new();
    let place = machine.place("app");
    let quire = programs().quire.to_str().unwrap();
    let nested = |arguments: &str, sql: &str| {
        let script = format!("{quire} run {arguments} --db app.db -- sqlite3 app.db \"{sql}\"");
        machine.quire(&place, &["run", "--", "sh", "-c", &script]).output().unwrap()
    };
    // The outer command's supervisor is that of both, and knows no claim of the inner one's.
    assert_eq!(printed(&nested("", "CREATE TABLE t(a); SELECT count(*) FROM t")), "0");
    let output_text = nested("--single", "SELECT 1");
    let output_text = String::from_utf8_lossy(&output_text.stderr).into_owned();
    assert!(
        output_text.contains("another program already intercepts system calls")
            && output_text.contains("libquire_vfs.so"),
        "{output_text}"
    );
}
