//! `quire run`, as the main process of a systemd service, forwards sockets, notifications and signals.

use super::{APPS, Machine, refused};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::admin::quire;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::toolchains::require_with_args;
use quire_tests::{KillOnDrop, scaled_timeout};
use std::io::Read;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Sends the same notification as Gunicorn, plus a descriptor, which systemd closes once it has read the message.
const READY: &str = "
import os, socket, sys
to = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
name = os.environ['NOTIFY_SOCKET']
to.connect('\\0' + name[1:] if name[0] == '@' else name)
reader, writer = os.pipe()
socket.send_fds(to, [f'MAINPID={os.getpid()}\\nREADY=1\\nSTATUS=up'.encode()], [writer])
os.close(writer)
print(os.read(reader, 1))
";

/// Only the main process of a service may report readiness.
#[test]
fn readiness_notifications_are_forwarded_to_systemd() {
    if let Err(why) = require_with_args("/usr/bin/python3", &["-c", "import socket; socket.send_fds"]) {
        return skip(&why.to_string());
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let manager = UnixDatagram::bind(dir.join("notify")).unwrap();
    manager.set_read_timeout(Some(scaled_timeout())).unwrap();
    let mut command = machine.quire(&dir, &["run", "--", "/usr/bin/python3", "-c", READY]);
    let mut app =
        KillOnDrop(command.env("NOTIFY_SOCKET", dir.join("notify")).stdout(Stdio::piped()).spawn().unwrap());
    let mut message = [0; 100];
    let len = manager.recv(&mut message).unwrap();
    assert_eq!(String::from_utf8_lossy(&message[..len]), "READY=1\nSTATUS=up");
    // The app waits until every process has closed the descriptor.
    let mut closed = String::new();
    app.0.stdout.take().unwrap().read_to_string(&mut closed).unwrap();
    assert_eq!(closed, "b''\n");
    manager.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    assert!(manager.recv(&mut message).is_err(), "the node's own notifications aren't forwarded");
}

/// A job can have the service's socket too, and its end must not count as a stopped server.
#[test]
fn only_an_app_that_was_ready_is_missed_after_it_has_finished() {
    if let Err(why) = require_with_args("/usr/bin/python3", &["-c", "import socket; socket.send_fds"]) {
        return skip(&why.to_string());
    }
    let (machine, test) = (Machine::new(), TestCluster::start(1, &[]));
    let (dir, node) = (machine.app_dir("app"), test.node(1));
    let manager = UnixDatagram::bind(dir.join("notify")).unwrap();
    manager.set_read_timeout(Some(scaled_timeout())).unwrap();
    for (code, is_missed) in [("pass", false), (READY, true)] {
        let data_dir = node.dir.to_str().unwrap();
        let mut command =
            machine.quire(&dir, &["run", "--data-dir", data_dir, "--", "/usr/bin/python3", "-c", code]);
        let mut app = KillOnDrop(
            command.env("NOTIFY_SOCKET", dir.join("notify")).stdout(Stdio::null()).spawn().unwrap(),
        );
        if is_missed {
            manager.recv(&mut [0; 100]).unwrap();
        }
        assert!(app.0.wait().unwrap().success());
        let is_down = || {
            String::from_utf8_lossy(&quire(&["status", "--http-addr", &node.http]).stdout).contains("is down")
        };
        quire_tests::wait("the verdict", || is_down() == is_missed).unwrap();
    }
}

/// The sockets must be addressed to the app's process id, and the node must not keep them open.
#[test]
fn an_app_gets_the_sockets_that_systemd_listens_on() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let app = "test \"$LISTEN_PID\" = $$ && test \"$WATCHDOG_PID\" = $$ && echo \"for $LISTEN_FDNAMES\" >&3; echo up; exec sleep 600";
    let quire = machine.quire(&dir, &["run", "--", "sh", "-c", app]);
    let mut service = Command::new("sh");
    service.args([
        "-c",
        "exec env LISTEN_PID=$$ WATCHDOG_PID=$$ LISTEN_FDS=1 LISTEN_FDNAMES=web \"$@\" 3>socket",
        "sh",
    ]);
    service.arg(quire.get_program()).args(quire.get_args()).current_dir(&dir).stdin(Stdio::null());
    service.envs(quire.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let running = machine.watch(service);
    assert_eq!(std::fs::read_to_string(dir.join("socket")).unwrap(), "for web\n");
    let socket = dir.join("socket").canonicalize().unwrap();
    let has_socket = |pid: u32| {
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
        files.flatten().any(|file| std::fs::read_link(file.path()).is_ok_and(|file| file == socket))
    };
    let holders: Vec<bool> = running.children().into_iter().map(has_socket).collect();
    assert_eq!(holders, [false, true], "the node and the app");
    running.signal(Signal::SIGTERM);
    running.end();
}

/// systemd sends SIGTERM to all processes of a service at once, and the app needs the node for its last writes.
#[test]
fn the_node_outlives_the_app_when_all_processes_get_sigterm() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let writes = format!("trap '/usr/bin/python3 {}; exit 0' TERM", APPS.source("python/main.py").display());
    let running =
        machine.start(&["--db", "app.db"], &format!("{writes}; echo up; while :; do sleep 0.05; done"));
    for process in running.children() {
        kill(Pid::from_raw(process as i32), Signal::SIGTERM).unwrap();
    }
    running.signal(Signal::SIGTERM);
    let (code, errors) = running.end();
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(
        stock(&machine.data().join("db/app.db"), "SELECT count(*) > 0 FROM visit").unwrap(),
        "1",
        "{errors}"
    );
}

/// The error says that the user may not open the databases, and suggests `--socket-group`.
#[test]
fn missing_permission_for_another_users_node_is_reported() {
    if !nix::unistd::geteuid().is_root() {
        return skip("only root can switch users");
    }
    if !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let node = machine.start(&[], "echo up; exec sleep 600");
    let dir = machine.app_dir("app");
    let quire = machine.quire(&dir, &["run", "--", "true"]);
    let mut command = Command::new("setpriv");
    command.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]).arg(quire.get_program());
    command.args(quire.get_args()).envs(quire.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let printed = refused(&command.env("HOME", "/nonexistent").output().unwrap());
    assert!(
        printed.contains("may not open the databases") && printed.contains("--socket-group"),
        "{printed}"
    );
    node.signal(Signal::SIGTERM);
    node.end();
}
