//! What `quire run` and `quire status` report of an app: the banner, failures, and what isn't replicated.

use super::{Machine, printed};
use nix::sys::signal::Signal;
use quire_tests::hosts::Program;
use quire_tests::http::get;
use quire_tests::{KillOnDrop, retry, wait};
use serde_json::Value;
use std::fs::File;
use std::path::Path;

const IDLE: &str = "echo up; exec sleep 600";

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The JSON and the exit status of `quire status`, once the former fulfills a condition.
fn status_when(machine: &Machine, condition: impl Fn(&Value) -> bool) -> (Value, Option<i32>) {
    let status = retry(|| {
        let output = machine.quire(machine.dir.path(), &["status", "--json"]).output()?;
        let status: Value = serde_json::from_slice(&output.stdout)?;
        anyhow::ensure!(condition(&status), "{}", status["apps"]);
        Ok((status, output.status.code()))
    });
    status.unwrap()
}

fn status_text(machine: &Machine) -> String {
    let output = machine.quire(machine.dir.path(), &["status"]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_failing_single_app_keeps_its_node_and_fails_the_status() {
    let machine = Machine::new();
    let running = machine.start(&["--single=shop"], "echo up; test -e fixed || exit 3");
    let node = status_when(&machine, |_| true).0["status"]["os"]["pid"].clone();
    let (status, code) = status_when(&machine, |status| status["apps"][0]["state"] == "crash-looping");
    assert_eq!((code, &status["healthy"]), (Some(1), &Value::Bool(false)));
    assert_eq!(status["status"]["os"]["pid"], node);
    assert_eq!(status["apps"][0]["exits"][0]["reason"], "exit status: 3");
    let text = status_text(&machine);
    assert!(text.contains("crash-looping") && text.contains("exited on node "), "{text}");

    // A clean exit ends the command, as without --single.
    File::create(machine.app_dir("app").join("fixed")).unwrap();
    assert_eq!(running.end().0, Some(0));
}

/// A pod must not be ready while its app crashes at each start.
#[test]
fn readiness_can_include_the_apps_of_the_node() {
    let machine = Machine::new();
    let wait_for = |status, line: &str| {
        let is_reported = || {
            let response = get(&machine.http(), "/readyz?app");
            response.status == status && response.body.contains(line)
        };
        wait(line, is_reported).unwrap();
    };
    let _node = machine.start(&["--single=worker"], IDLE);
    wait_for(503, "[-]app has not started");
    let script = "echo up; while ! test -e broken; do sleep 0.1; done; exit 1";
    let _running = machine.start(&["--restart"], script);
    wait_for(200, "[+]app sh ok");
    File::create(machine.app_dir("app").join("broken")).unwrap();
    wait_for(503, "[-]app sh is crash-looping");
    assert_eq!(get(&machine.http(), "/readyz").status, 200);
}

#[test]
fn the_banner_describes_the_node_that_serves_and_can_be_silenced() {
    let machine = Machine::new();
    let users = machine.dir.path().join("users.json");
    std::fs::write(&users, r#"[{"username": "ann", "password": "secret", "perms": ["all"]}]"#).unwrap();
    let _node = machine.start(&["--auth", users.to_str().unwrap()], IDLE);

    // This command's own settings have another address, and no users.
    let mut command =
        machine.quire(&machine.app_dir("app"), &["run", "--db", "app.db", "--", "sh", "-c", IDLE]);
    command.env_remove("QUIRE_HTTP_ADDR");
    let running = machine.watch(command);
    let expected = format!(
        "quire: databases: app (app.db)\nquire: console: http://{}/console/ (login required)\nquire: data: 1 node, no archive\n",
        machine.http()
    );
    wait("the banner", || read(&running.errors).contains(&expected)).unwrap();

    let arguments = ["run", "--quiet", "--db", "app.db", "--", "sh", "-c", "echo x >file"];
    let output = machine.quire(&machine.app_dir("app"), &arguments).output().unwrap();
    printed(&output);
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

/// The loss of either machine stops the app.
#[test]
fn two_voters_get_a_warning_on_both_machines() {
    let (first, second) = (Machine::numbered(1), Machine::numbered(2));
    let one = first.start(&[], IDLE);
    wait("the banner", || read(&one.errors).contains("data: 1 node")).unwrap();
    assert!(!read(&one.errors).contains("warning"));
    let token = printed(&first.quire(first.dir.path(), &["invite", "--token"]).output().unwrap());
    let two = second.start(&["--join", &token, "--node-name", "second"], IDLE);
    for running in [&one, &two] {
        wait("the warning", || read(&running.errors).contains("two nodes tolerate no failure")).unwrap();
        assert!(read(&running.errors).contains("`quire invite`"));
    }
}

/// This includes files outside the database's directory.
#[test]
fn files_below_the_working_directory_are_listed() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    for made in ["db", "public/uploads"] {
        std::fs::create_dir_all(dir.join(made)).unwrap();
    }
    let script = "echo x >public/uploads/a; echo x >public/uploads/b";
    let output =
        machine.quire(&dir, &["run", "--db", "db/app.db", "--", "sh", "-c", script]).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("changed on this machine only: public/uploads/ ("), "{errors}");
}

/// A failover loses them, so the user needs a warning.
#[test]
fn unreplicated_databases_and_files_are_listed_once() {
    if !Program::Python.is_available() {
        return;
    }
    let machine = Machine::new();
    let (dir, elsewhere) = (machine.app_dir("app"), machine.app_dir("elsewhere"));
    let script = r#"
import os, signal, sqlite3, sys
def stop(*_):
    open("last.txt", "w").write("x")
    sys.exit(0)
signal.signal(signal.SIGTERM, stop)
os.makedirs("new.log/2026")
for name in ["new.log/2026/a.png", "new.log/b.png", "app.log"]:
    open(name, "w").write("x")
os.rename("new.log", "uploads")
databases = [sqlite3.connect(name) for name in ["app.db", "budget.sqlite", "../elsewhere/index.db"]]
for database in databases:
    database.execute("CREATE TABLE t(a)")
while True:
    signal.pause()
"#;
    std::fs::write(dir.join("app.py"), script).unwrap();
    let arguments = ["run", "--db", "app.db", "--ignore", "*.log", "--", "/usr/bin/python3", "app.py"];
    let mut command = machine.quire(&dir, &arguments);
    let errors = dir.join("errors");
    let mut child = KillOnDrop(command.stderr(File::create(&errors).unwrap()).spawn().unwrap());
    let (status, _) = status_when(&machine, |status| {
        status["apps"][0]["unreplicated"][0]["databases"].as_array().is_some_and(|all| all.len() == 2)
            && status["apps"][0]["unreplicated"][0]["files"][0].is_string()
    });
    let uploads = dir.canonicalize().unwrap().join("uploads/");
    assert_eq!(status["apps"][0]["unreplicated"][0]["files"], serde_json::json!([uploads]));
    let index = elsewhere.canonicalize().unwrap().join("index.db").display().to_string();
    let text = status_text(&machine);
    assert!(text.contains("unreplicated DATABASES on node ") && text.contains(&index), "{text}");

    nix::sys::signal::kill(nix::unistd::Pid::from_raw(child.0.id() as i32), Signal::SIGTERM).unwrap();
    assert!(child.0.wait().unwrap().success());
    let output_text = read(&errors);
    for (text, times) in [("budget.sqlite", 1), (&index, 1), ("uploads/", 1), ("last.txt", 1), ("app.log", 0)]
    {
        assert_eq!(output_text.matches(text).count(), times, "{text}: {output_text}");
    }
    let line = output_text.lines().find(|line| line.contains("budget.sqlite")).unwrap();
    assert!(line.contains("ATTENTION") && line.contains("--dir"), "{line}");
}

#[test]
fn a_server_beside_a_single_app_is_named_but_not_its_own_or_the_node() {
    let machine = Machine::new();
    let ip = machine.ip;
    let _queue = std::net::TcpListener::bind((ip, 6379)).unwrap();
    let script = format!(
        "exec /usr/bin/python3 -uc \"import signal, socket; own = socket.create_server(('{ip}', 9000)); \
         all = [socket.create_connection(('{ip}', port)) for port in (9000, 4001, 6379)]; print('up'); signal.pause()\""
    );
    let (running, hint) =
        (machine.start(&["--single=shop"], &script), format!("a server at {ip}:6379 on its machine"));
    wait("the hint", || std::fs::read_to_string(&running.errors).unwrap().contains(&hint)).unwrap();
    let is_healthy_with_hint = || {
        let status = machine.quire(machine.dir.path(), &["status"]).output().unwrap();
        status.status.success() && String::from_utf8_lossy(&status.stdout).contains(&hint)
    };
    wait("the status", is_healthy_with_hint).unwrap();
}
