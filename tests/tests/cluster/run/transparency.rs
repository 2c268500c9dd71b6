//! The supervisor changes nothing about a program's signals, limits, descriptors, forks and threads.

use super::{Machine, Running, printed};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use quire_tests::cluster::TestCluster;
use quire_tests::http::ok;
use quire_tests::{KillOnDrop, programs, wait};
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{ChildStdout, Command, Stdio};

const PRELUDE: &str = "
import ctypes, os, resource, signal, socket, sqlite3, sys, threading
def connect(timeout=60):
    return sqlite3.connect('app.db', timeout=timeout, isolation_level=None, check_same_thread=False)
def write():
    db = connect()
    db.execute('CREATE TABLE IF NOT EXISTS t(a)')
    db.execute('INSERT INTO t VALUES (1)')
    return db
def pause(word):
    print(word, flush=True)
    sys.stdin.readline()
";

/// Runs a supervised Python script after the given shell commands, and returns its stdout.
fn run(shell: &str, script: &str) -> String {
    let machine = Machine::new();
    let (shell, script) = (format!("{shell}\nexec /usr/bin/python3 -c \"$0\""), format!("{PRELUDE}{script}"));
    let run = ["run", "--supervise", "--db", "app.db", "--", "sh", "-c", &shell, &script];
    printed(&machine.quire(&machine.app_dir("app"), &run).output().unwrap())
}

/// A supervised script on a node that outlives it.
struct Script {
    test: TestCluster,
    command: KillOnDrop,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Script {
    fn start(script: &str) -> Script {
        let test = TestCluster::start(1, &[]);
        let mut command = Command::new(&programs().quire);
        command.args(["run", "--supervise", "--db", "app.db", "--data-dir"]).arg(&test.node(1).dir);
        command
            .args(["--", "/usr/bin/python3", "-c", &format!("{PRELUDE}{script}")])
            .current_dir(test.dir.path());
        command
            .env("XDG_CACHE_HOME", test.dir.path().join("cache"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut command = KillOnDrop(command.spawn().unwrap());
        let lines = BufReader::new(command.0.stdout.take().unwrap()).lines();
        Script { test, command, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().unwrap().unwrap()
    }

    fn resume(&mut self) {
        self.command.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }

    /// Asserts that another writer gets its turn.
    fn assert_other_can_write(&self) {
        let response =
            ok(&self.test.node(1).http, "/db/execute?db=app&timeout=60s", r#"["INSERT INTO t VALUES (2)"]"#);
        assert!(response.contains("rows_affected"), "{response}");
    }
}

/// A signal without `SA_RESTART` can interrupt the unlock, and an idle program that keeps the lock blocks all writers.
#[test]
fn a_write_lock_is_released_when_a_signal_interrupts_its_unlock() {
    let mut script = Script::start(
        "
signal.signal(signal.SIGUSR1, lambda *_: None)
db = write()
db.execute('BEGIN IMMEDIATE')
pause(os.getpid())
db.execute('ROLLBACK')
pause('idle')
db.close()
write()
print('written')
",
    );
    let (program, supervisor) = (script.line(), script.command.0.id());
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{file}")).unwrap();
    let pid = |pid: &str| Pid::from_raw(pid.parse().unwrap());
    kill(pid(&supervisor.to_string()), Signal::SIGSTOP).unwrap();
    let threads = || std::fs::read_dir(format!("/proc/{supervisor}/task")).unwrap().flatten();
    let is_stopped = |thread: std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("status"))
            .map_or(true, |status| status.contains("State:\tT"))
    };
    wait("the supervisor to stop", || threads().all(is_stopped)).unwrap();
    script.resume();
    let unlocks = || read(&format!("{program}/syscall")).starts_with(&format!("{} ", nix::libc::SYS_fcntl));
    wait("the unlock", unlocks).unwrap();
    kill(pid(&program), Signal::SIGUSR1).unwrap();
    wait("the signal's delivery", || {
        read(&format!("{program}/status")).contains("ShdPnd:\t0000000000000000")
    })
    .unwrap();
    kill(pid(&supervisor.to_string()), Signal::SIGCONT).unwrap();
    assert_eq!(script.line(), "idle");
    script.assert_other_can_write();
    script.resume();
    assert_eq!(script.line(), "written");
}

/// After a lost unlock, the next transaction must not reuse the grant, because nobody has confirmed its snapshot again.
#[test]
fn a_write_lock_that_is_requested_again_needs_a_new_grant() {
    let mut script = Script::start(
        "
import fcntl
db = write()
db.execute('BEGIN IMMEDIATE')
index = next(n for n in os.listdir('/proc/self/fd') if os.path.realpath('/proc/self/fd/' + n).endswith('-shm'))
for _ in range(2):
    try:
        fcntl.lockf(int(index), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 120)
        pause('granted')
    except BlockingIOError:
        pause('refused')
",
    );
    assert_eq!(script.line(), "granted");
    script.test.kill(1);
    script.resume();
    assert_eq!(script.line(), "refused");
}

/// The kernel can drop the response to a call and restart it, and the supervisor must not treat that as a new call. Python's
/// handler lacks `SA_RESTART`, so this also shows that the flag adds it.
#[test]
fn restarted_syscalls_take_effect_once() {
    let machine = Machine::new();
    let script = "
# On a busy machine, an open takes longer than the timer's interval, and would be restarted forever.
db = write()
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, .001, .001)
for _ in range(499):
    db.execute('INSERT INTO t VALUES (randomblob(5000))')
signal.setitimer(signal.ITIMER_REAL, 0)
print(*db.execute('SELECT count(*) FROM t').fetchone(), *db.execute('PRAGMA integrity_check').fetchone())
";
    let run = [
        "run",
        "--restart-syscalls",
        "--supervise",
        "--db",
        "app.db",
        "--",
        "/usr/bin/python3",
        "-c",
        &format!("{PRELUDE}{script}"),
    ];
    let mut command = machine.quire(&machine.app_dir("app"), &run);
    assert_eq!(printed(&command.env("QUIRE_OLD_KERNEL", "1").output().unwrap()), "500 ok");
}

/// The supervisor itself writes and syncs a WAL's header, and advances the file's position. If the kernel then restarts
/// the call, that is no write at the new position.
#[test]
fn a_restarted_write_of_the_wal_header_takes_effect_once() {
    let script = "
db = write()
db.execute('BEGIN IMMEDIATE')
wal = int(next(n for n in os.listdir('/proc/self/fd') if os.path.realpath('/proc/self/fd/' + n).endswith('-wal')))
header = os.pread(wal, 32, 0)
print(os.write(wal, header), os.write(wal, header), os.lseek(wal, 0, os.SEEK_CUR))
";
    assert_eq!(run("", script), "32 32 32");
}

/// The long form runs 100,000 rounds.
#[test]
fn opening_and_closing_leaks_no_descriptor() {
    let rounds = if quire_tests::is_long("QUIRE_REOPENS") { 100_000 } else { 50 };
    let script = format!(
        "
write().close()
before = len(os.listdir('/proc/self/fd'))
for _ in range({rounds}):
    write().close()
print(len(os.listdir('/proc/self/fd')) - before)
"
    );
    assert_eq!(run("", &script), "0");
}

/// `writev`, `dup` and `fsync` must reach the real file, even on the descriptor numbers that are reserved for databases.
#[test]
fn ordinary_files_work_on_reserved_descriptors() {
    let script = "
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
end = min(hard, 16384)
# If the limit leaves descriptors above the reserved range, the program takes all of that range.
last = end if hard > end + 100 else end - end // 16
one, other = socket.socketpair()
while (number := os.dup(one.fileno())) < last - 1:
    pass
db = write()
assert os.writev(number, [b'a', b'b']) == 2 and other.recv(2) == b'ab'
os.close(os.dup(number))
try:
    os.fsync(number)
except OSError:
    print('a socket has no fsync')
";
    assert_eq!(run("", script), "a socket has no fsync");
}

#[test]
fn a_start_script_may_lower_the_limit_on_open_files() {
    let script = "write(); print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])";
    assert_eq!(run("ulimit -n 300", script), "300");
}

/// SQLite holds a mutex shared by all connections during a lock call, so the waiting writers must not each block in that
/// call.
#[test]
fn waiting_writers_do_not_queue_in_front_of_readers() {
    let mut script = Script::start(
        "
import time
reader, writers = write(), [connect(0) for _ in range(200)]
for db in writers:
    db.execute('SELECT * FROM t').fetchall()
pause('connected')
waited = 0
for db in writers:
    began = time.monotonic()
    try:
        db.execute('BEGIN IMMEDIATE')
    except sqlite3.OperationalError:
        waited += time.monotonic() - began >= .02
print(waited)
",
    );
    assert_eq!(script.line(), "connected");
    let other = script.test.open(1, "app");
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    script.resume();
    let waited: u32 = script.line().parse().unwrap();
    assert!(waited < 200, "each writer has waited inside the lock call");
}

/// The worker inherits the gate lock, which blocks all writers on the node while it is held.
#[test]
fn a_forked_worker_keeps_no_lock_after_the_command_is_killed() {
    let mut script = Script::start(
        "
db = write()
if not os.fork():
    sys.stdin.read()
    os._exit(0)
db.execute('BEGIN IMMEDIATE')
print('writes', flush=True)
threading.Event().wait()
",
    );
    assert_eq!(script.line(), "writes");
    // The worker exits when this is dropped.
    let _input = script.command.0.stdin.take();
    script.command.0.kill().unwrap();
    script.assert_other_can_write();
}

#[test]
fn threads_write_after_the_main_thread_has_ended() {
    let script = "
def work():
    while 'State:\\tZ' not in open(f'/proc/{os.getpid()}/status').read():
        os.sched_yield()
    try:
        print(*write().execute('SELECT count(*) FROM t').fetchone(), flush=True)
    finally:
        os._exit(0)
threading.Thread(target=work).start()
ctypes.CDLL(None).pthread_exit(0)
";
    assert_eq!(run("", script), "1");
}

#[test]
fn a_daemon_that_drops_root_gets_an_error_that_explains_the_missing_database() {
    if !geteuid().is_root() {
        return quire_tests::hosts::skip("only root can switch users");
    }
    let machine = Machine::new();
    let script = "/usr/bin/python3 -c 'import os; os.setuid(65534)' && echo up";
    let (code, text) = Running::end(machine.start(&["--db", "app.db"], script));
    assert!(
        code == Some(0) && text.contains("switches to user 65534") && text.contains("--socket-group"),
        "{text}"
    );
}
