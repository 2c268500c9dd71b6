//! Common beginner mistakes: each error names the subject, the cause and the fix, on one line.

use quire_tests::admin::quire_fails;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::hosts::{Program, skip};
use quire_tests::programs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// The output of a command that must fail. Asserts that it is one line without colours.
fn output_of(args: &[&str]) -> String {
    let printed = quire_fails(args);
    assert!(printed.lines().count() == 1 && !printed.contains('\x1b'), "{args:?}: {printed:?}");
    printed
}

#[test]
fn an_endless_password_is_refused() {
    let zeros = std::fs::File::open("/dev/zero").unwrap();
    // The limit keeps a regression from exhausting the machine's memory.
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -v 2000000; exec \"$0\" passwd"]).arg(&programs().quire);
    let output = command.stdin(zeros).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("the password is too long"), "{output:?}");
    assert_eq!((output.status.code(), &*output.stdout), (Some(1), &b""[..]));
}

#[test]
fn a_closed_pipe_ends_service_install_quietly() {
    let (dir, (reader, writer)) = (tempfile::tempdir().unwrap(), std::io::pipe().unwrap());
    drop(reader);
    let mut command = Command::new(&programs().quire);
    command.args(["service", "install", "--print", "--app", "shop", "--run-as", "nobody", "--chdir"]);
    command.arg(dir.path()).args(["--db", "app.db", "--", "true"]);
    let output = command.stdout(writer).output().unwrap();
    assert_eq!((output.status.code(), &*output.stderr), (Some(141), &b""[..]), "{output:?}");
}

#[test]
fn command_errors_suggest_a_fix() {
    let test = TestCluster::start(1, &[]);
    let address = test.cluster.nodes[0].http.as_str();
    let dir = test.dir.path();
    let file = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let (plain, missing, backup) = (file("plain.db"), file("none"), file("none/b.db"));
    rusqlite::Connection::open(&plain).unwrap().execute_batch("CREATE TABLE t(a)").unwrap();
    let data = test.cluster.nodes[0].dir.to_str().unwrap().to_owned();
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let several = format!("{address},127.0.0.1:x");
    for (args, expected) in [
        (&["status", "--http-addr", &free][..], "is not responding (Connection refused"),
        (&["status", "--http-addr", &free], "start the node, or name another with --http-addr"),
        (&["status", "--http-addr", "127.0.0.1:http"], "give HOST:PORT, such as 127.0.0.1:4001"),
        (&["shell", &free, "SELECT 1"], "start the node, or name another: quire shell HOST:PORT"),
        (&["shell", &several, "SELECT 1"], "\"127.0.0.1:x\" is not a valid node address: give HOST:PORT"),
        (
            &["shell", address, "--db", "mian", "SELECT 1"],
            "there is no database mian: `quire db list` lists them",
        ),
        (&["shell", address, "--db", "mian", "SELECT 1"], "`quire db create mian` creates it"),
        (&["shell", address, ".t"], ".t may be .tables, .timeout or .timer"),
        (&["shell", address, "VACUUM INTO 'x.db'"], ".backup FILE in the shell"),
        (&["shell", address, "ATTACH 'x.db' AS x"], ".db NAME switches to another one"),
        (&["shell", address, "SAVEPOINT s"], "BEGIN opens a transaction"),
        (&["shell", address, "--mode", "tabel"], "there are box, column, csv"),
        (&["backup", &backup, "--http-addr", address], "there is no directory"),
        (&["backup", &missing, "--db", "mian", "--http-addr", address], "`quire db list` lists them"),
        (
            &["db", "drop", "mian", "--http-addr", address],
            "there is no database mian: `quire db list` lists them",
        ),
        (&["undo"], "`quire history` lists them"),
        (&["remove", "9", "--http-addr", address], "`quire status` lists them"),
        (&["inspect", "wal", &plain], "plain.db is a database, not a WAL: that is"),
        (&["inspect", "log", &data], "is a data directory: give its log"),
        (&["inspect", "db", &missing], "No such file"),
    ] {
        let printed = output_of(args);
        assert!(printed.contains(expected), "{args:?}: {printed}");
    }
}

#[test]
fn a_node_that_cannot_start_names_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let [http, raft] = [tcp.local_addr(), udp.local_addr()].map(|address| address.unwrap().to_string());
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let empty = file.to_str().unwrap();
    let any = "127.0.0.1:0";
    let new = dir.path().join("new");
    for (data_dir, http_addr, raft_addr, more, expected) in [
        (&new, any, any, &["--join-file", empty][..], "the node would begin a cluster of its own".into()),
        (&new, &*http, any, &[], format!("--http-addr {http} (TCP) is taken by another program")),
        (&new, any, &*raft, &[], format!("--raft-addr {raft} (UDP) is taken by another program")),
        (&new, any, any, &["--join", "localhost"], "--join: \"localhost\": give the Raft address".into()),
        (&new, any, any, &["--auth", "/nonexistent"], "--auth /nonexistent: No such file".into()),
        (&file, any, any, &[], format!("{}: a file is in the way", file.display())),
    ] {
        let mut command = Command::new(&programs().quire);
        command.args(["node", "--node-id", "1", "--http-addr", http_addr, "--raft-addr", raft_addr]);
        let output =
            command.arg("--data-dir").arg(data_dir).args(more).stdin(Stdio::null()).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && !printed.contains('\x1b'), "{printed}");
        let last = printed.lines().last().unwrap();
        assert!(last.starts_with("quire: ") && last.contains(&expected), "{expected}: {printed}");
    }
}

/// A node that has started alone exits if --join names another cluster, so that machines don't run separate clusters
/// unnoticed.
#[test]
fn joining_is_not_silently_ignored_by_a_node_with_its_own_cluster() {
    let other = TestCluster::start(1, &[]);
    let mut test = TestCluster::start(1, &[]);
    let (own, member) = (test.node(1).raft.clone(), other.node(1).raft.clone());
    test.stop(1);
    test.node_mut(1).set_flags(&["--join", &own]);
    test.start_node(1);
    test.wait("a node that joins itself to be ready", || test.node(1).is_ready());
    test.stop(1);
    test.node_mut(1).set_flags(&["--join", &member]);
    test.start_node(1);
    assert!(!test.wait_exit(1).success());
    let printed = test.node(1).log();
    assert!(
        printed.contains("already has a cluster, and that address belongs to a different one"),
        "{printed}"
    );
}

/// Restarted without --join, the node must not start an empty cluster with the key and the id of the existing one.
#[test]
fn a_node_whose_join_was_interrupted_starts_no_cluster() {
    let mut test = TestCluster::start(2, &[]);
    [2, 1].into_iter().for_each(|id| test.kill(id));
    let dir = test.node(2).dir.clone();
    std::fs::remove_dir_all(&dir).unwrap();
    test.start_node(2);
    test.wait("the node's identity", || dir.join("identity").exists());
    test.kill(2);

    let mut command = Command::new(&programs().quire);
    command
        .args(["node", "--http-addr", "127.0.0.1:0", "--raft-addr", "127.0.0.1:0", "--data-dir"])
        .arg(&dir);
    command.arg("--cluster-key").arg(dir.with_file_name("cluster.key"));
    let log = test.dir.path().join("alone.log");
    let node = command.stdin(Stdio::null()).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    let node = std::cell::RefCell::new(node);
    let printed = || std::fs::read_to_string(&log).unwrap();
    test.wait("the node to exit or start", || {
        node.borrow_mut().try_wait().unwrap().is_some() || printed().contains("starting a cluster")
    });
    let _ = node.borrow_mut().kill();
    assert_eq!(node.borrow_mut().wait().unwrap().code(), Some(1), "{}", printed());
    assert!(printed().contains("hasn't joined yet"), "{}", printed());
}

/// Python doesn't show SQLite's error log, and reports most invalid opens only as "unable to open database file".
#[test]
fn quire_error_explains_failures_when_the_driver_hides_the_log() {
    if !Program::Python.is_available() {
        return;
    }
    let test = TestCluster::start(1, &["--max-transaction-mib", "1"]);
    let path = test.node(1).database("app");
    let log = test.dir.path().join("app.log");
    let script = r#"
import sqlite3, sys
extension, data, path = sys.argv[1:]
loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(extension)
for name, expected in [
    (f"{data}/app.db?vfs=quire", f"this node's databases are in {data}/db: open {data}/db/app.db"),
    (f"{data}/db/app.sqlite3?vfs=quire", "open app.db"),
    (f"{data}/db/mian.db?vfs=quire&mode=rw", "there is no database mian: `quire db list` lists them"),
    (f"{data}/db/a b.db?vfs=quire", "can't name a database"),
    (f"{data}/none/app.db?vfs=quire", "a node's databases are in db/ of its --data-dir"),
    (f"{data}/db/app.db?vfs=quire&reads=fresh", "reads"),
    (f"{data}/raft/app.db?vfs=quire", "open DIR/db/app.db, where DIR is a node's --data-dir"),
]:
    try:
        sqlite3.connect("file:" + name, uri=True)
        print("opened", name)
    except sqlite3.OperationalError as error:
        [why] = loader.execute("SELECT quire_error()").fetchone()
        if expected not in why:
            print(name, "|", expected, "|", why)
db = sqlite3.connect(f"file:{path}?vfs=quire", uri=True, isolation_level=None, timeout=20)
why = lambda: db.execute("PRAGMA quire_error").fetchone()[0]
db.execute("CREATE TABLE t(a)")
assert why() == "", why()
try:
    db.execute("INSERT INTO t VALUES (zeroblob(3000000))")
    print("committed")
except sqlite3.OperationalError as error:
    if "--max-transaction-mib" not in why():
        print(error, "|", why())
db.execute("INSERT INTO t VALUES (1)")
assert why() == "", why()
"#;
    let mut command = Command::new(Program::Python.path());
    command.args(["-c", script]).arg(&programs().extension).arg(&test.cluster.nodes[0].dir).arg(&path);
    let output = command.env("QUIRE_VFS_LOG", &log).env_remove("QUIRE_SOCKET").output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(
        output.status.success() && output.stdout.is_empty(),
        "{}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
    let log = std::fs::read_to_string(&log).unwrap();
    println!("{log}");
    assert_eq!(log.lines().count(), 8, "{log}");
    assert!(log.lines().all(|line| line.contains("Z quire[") && line.contains("]: ")), "{log}");
}

#[test]
fn missing_permission_for_the_directory_is_reported() {
    if !nix::unistd::geteuid().is_root() {
        return skip("only root can switch users");
    }
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("main");
    let extension = test.dir.path().join("libquire_vfs.so");
    std::fs::copy(&programs().extension, &extension).unwrap();
    let open = |path: &Path| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    };
    open(test.dir.path());
    open(&extension);
    let mut sqlite = Command::new(Program::Cli.path());
    sqlite.uid(65534).gid(65534).args(["-batch", ":memory:", &format!(".load {}", extension.display())]);
    sqlite.arg(format!(".open file:{}?vfs=quire", path.display()));
    let output =
        sqlite.env("QUIRE_VFS_LOG", "stderr").stdin(Stdio::null()).current_dir("/").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    let why = format!("this user may not access {}: Permission denied", path.display());
    assert!(printed.contains(&why) && printed.contains("--socket-group"), "{printed}");
}
