//! `quire run --file`. `packaging/deb/django` tests the same file as services.

use super::*;

const FILE: &str = r#"
app = "shop"
command = ["sh", "-c", "echo $$ > ../app.pid; echo up; exec sleep 600"]
db = "app.db"

[workers.mail]
command = ["sh", "-c", "echo $PPID > command.pid; echo $$ > worker.pid; exec sleep 600"]

[jobs.report]
command = ["touch", "report"]
schedule = "*:*:*"
"#;

/// Starts the app in the release `1`, from outside it.
fn start(machine: &Machine) -> Running {
    std::fs::write(machine.app_dir("1").join("quire.toml"), FILE).unwrap();
    std::os::unix::fs::symlink("1", machine.dir.path().join("current")).unwrap();
    machine.watch(
        machine.quire(machine.dir.path(), &["run", "--file", "current/quire.toml", "--data-dir", "data"]),
    )
}

fn pid(machine: &Machine, file: &str) -> Pid {
    let read = || Ok(std::fs::read_to_string(machine.dir.path().join(file))?.trim().parse()?);
    Pid::from_raw(retry(read).unwrap())
}

fn is_running(pid: Pid) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|words| !words.is_empty())
}

#[test]
fn workers_follow_the_release_and_end_with_the_command() {
    let machine = Machine::new();
    let (running, top) = (start(&machine), machine.dir.path());
    let command = pid(&machine, "1/command.pid");
    assert!(top.join("1/app.db").is_symlink() && machine.data().exists());
    assert!(quire_tests::http::get(&machine.http(), "/status").status == 401);

    std::os::unix::fs::symlink(machine.app_dir("2"), top.join("next")).unwrap();
    std::fs::rename(top.join("next"), top.join("current")).unwrap();
    kill(command, Signal::SIGKILL).unwrap();
    kill(pid(&machine, "app.pid"), Signal::SIGKILL).unwrap();
    pid(&machine, "2/worker.pid");

    running.signal(Signal::SIGTERM);
    let (_, errors) = running.end();
    assert!(!is_running(pid(&machine, "2/command.pid")), "{errors}");
    assert!(errors.contains("schedules no jobs (report)") && !top.join("1/report").exists(), "{errors}");
}

#[test]
fn workers_end_with_a_killed_command() {
    let machine = Machine::new();
    let running = start(&machine);
    let processes = ["1/worker.pid", "1/command.pid"].map(|file| pid(&machine, file));
    running.signal(Signal::SIGKILL);
    wait("the worker's end", || !processes.into_iter().any(is_running)).unwrap();
}

#[test]
fn a_workers_program_is_checked_first() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    std::fs::write(dir.join("quire.toml"), format!("{FILE}[workers.other]\ncommand = './missing'")).unwrap();
    let errors = refused(&machine.quire(&dir, &["run", "--file", "quire.toml"]).output().unwrap());
    assert!(errors.contains("./missing") && !machine.data().exists(), "{errors}");
}
