//! A Django project straight from `startproject`, run on three machines with only `quire run`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::run::{Machine, printed};
use anyhow::ensure;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quire_tests::hosts::Program;
use quire_tests::http::get;
use quire_tests::{KillOnDrop, retry};
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

const PROJECT: &str = "shop";

/// A machine that serves the project.
struct Served {
    machine: Machine,
    /// Leads a process group.
    process: KillOnDrop,
}

impl Drop for Served {
    /// Kills the process group: `runserver` serves from a child, which would outlive a killed `quire run`.
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.process.0.id() as i32), Signal::SIGKILL);
    }
}

fn python() -> PathBuf {
    Program::Apsw.path()
}

fn manage(dir: &Path, arguments: &[&str]) {
    let mut command = Command::new(python());
    command.current_dir(dir).arg("manage.py").args(arguments);
    printed(&command.env("DJANGO_SUPERUSER_PASSWORD", "secret").output().unwrap());
}

impl Served {
    fn start(machine: Machine, join: &[&str]) -> Served {
        let dir = machine.app_dir(PROJECT);
        let site = machine.site();
        let mut command = machine.quire(&dir, &["run", "--db", "db.sqlite3"]);
        command.args(join).arg("--").arg(python()).args(["manage.py", "runserver", &site]);
        let log = File::create(machine.log()).unwrap();
        let child = command.process_group(0).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Served { machine, process: KillOnDrop(child) }
    }

    /// Adds a group through the admin site once it is up, and returns all groups.
    fn add(&self, group: &str) -> String {
        let script = quire_tests::package_file("src/admin_site.py");
        let added = retry(|| {
            let mut client = Command::new(python());
            client.arg(&script).args([&format!("http://{}", self.machine.site()), group]);
            let output = client.output()?;
            let log = std::fs::read_to_string(self.machine.log())?;
            ensure!(output.status.success(), "{}{log}", String::from_utf8_lossy(&output.stderr));
            Ok(printed(&output))
        });
        added.unwrap()
    }
}

#[test]
fn an_unmodified_project_runs_on_three_nodes_and_survives_a_failover() {
    if !Program::Apsw.is_available() {
        return;
    }
    let [one, two, three] = [1, 2, 3].map(Machine::numbered);
    let mut made = Command::new(python());
    made.args(["-m", "django", "startproject", PROJECT]).arg(one.app_dir(PROJECT));
    printed(&made.output().unwrap());
    for other in [&two, &three] {
        let copied = Command::new("cp").arg("-r").arg(one.app_dir(PROJECT)).arg(other.app_dir(".")).output();
        printed(&copied.unwrap());
    }
    // The project was in use before.
    manage(&one.app_dir(PROJECT), &["migrate"]);
    manage(
        &one.app_dir(PROJECT),
        &["createsuperuser", "--noinput", "--username=admin", "--email=admin@example.org"],
    );

    let first = Served::start(one, &[]);
    assert_eq!(first.add("a"), "a");
    let invitation = printed(&first.machine.quire(Path::new("/"), &["invite"]).output().unwrap());
    let join = invitation.split(' ').next_back().unwrap().to_owned();
    let mut all = vec![first];
    all.extend([two, three].map(|machine| Served::start(machine, &["--join", &join])));
    assert_eq!(all[1].add("b"), "a b");
    assert_eq!(all[2].add("c"), "a b c");

    let leader = get(&all[1].machine.http(), "/status?key=store.leader.addr").body;
    let is_leader = |served: &Served| leader.contains(&served.machine.ip.to_string());
    drop(all.remove(all.iter().position(is_leader).unwrap()));
    assert_eq!(all[0].add("d"), "a b c d");
    assert_eq!(all[1].add("e"), "a b c d e");
}
