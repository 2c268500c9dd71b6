//! Processes that outlive the app that started them.

use super::{APPS, Machine};
use nix::sys::signal::Signal;
use quire_tests::hosts::{Program, stock};
use quire_tests::{KillOnDrop, wait};
use std::fs::File;
use std::path::Path;
use std::process::Command;

fn is_running(pid: &Path) -> bool {
    let pid = std::fs::read_to_string(pid).unwrap();
    // The command line of a zombie is empty.
    std::fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| !line.is_empty())
}

/// `pm2 start` and `gunicorn --daemon` exit as soon as the server runs, and the server still needs the node for its writes.
#[test]
fn the_node_keeps_running_for_a_daemonized_server() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let server = format!(
        "trap '' HUP; while test ! -e go; do sleep 0.05; done; exec /usr/bin/python3 {}",
        APPS.source("python/main.py").display()
    );
    std::fs::write(dir.join("server"), server).unwrap();
    let command = machine.start(&["--db", "app.db"], "setsid sh server >/dev/null 2>&1 & echo up");
    let hint =
        || std::fs::read_to_string(&command.errors).unwrap().contains("in the background. The node stays");
    wait("the command to report the background process", hint).unwrap();
    // Many servers reload their settings on SIGHUP.
    command.signal(Signal::SIGHUP);
    File::create(dir.join("go")).unwrap();
    let (code, errors) = command.end();
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(
        stock(&machine.data().join("db/app.db"), "SELECT count(*) FROM visit").unwrap(),
        "1",
        "{errors}"
    );
}

/// A shell script exits on a signal without forwarding it to its children.
#[test]
fn orphans_of_a_stopped_or_failed_app_are_terminated() {
    let machine = Machine::new();
    let pid = machine.app_dir("app").join("pid");
    let script = "echo up; sh -c 'echo $$ >pid; exec sleep 600'; true";
    let command = machine.start(&[], script);
    wait("the script's process", || std::fs::read_to_string(&pid).is_ok_and(|pid| pid.ends_with('\n')))
        .unwrap();
    command.signal(Signal::SIGTERM);
    let (code, errors) = command.end();
    assert_eq!(code, Some(143), "{errors}");
    assert!(!is_running(&pid), "{errors}");

    // A child that ignores the signal.
    let script = "sh -c 'trap \"\" TERM; echo $$ >pid; while :; do sleep 0.05; done' & \
                  while ! test -s pid; do sleep 0.05; done; echo up; exit 3";
    std::fs::remove_file(&pid).unwrap();
    let (code, errors) = machine.start(&["--stop-timeout", "1"], script).end();
    assert_eq!(code, Some(3), "{errors}");
    assert!(errors.contains("did not end within 1s after SIGTERM, and is killed"), "{errors}");
    assert!(!is_running(&pid), "{errors}");
}

/// For example, an app that was started by an already running PM2 daemon.
#[test]
fn a_process_that_loses_its_node_is_reported() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    let mut app = Command::new("/usr/bin/python3");
    machine.run(&dir, &["--db", "app.db"], app.arg(APPS.source("python/main.py")));
    let database = File::open(dir.join("app.db")).unwrap();
    let other = KillOnDrop(Command::new("sleep").arg("600").stdin(database).spawn().unwrap());
    let output = machine.quire(&dir, &["run", "--", "true"]).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains(&format!("(process {})", other.0.id())), "{printed}");
}
