//! A Django project straight from `startproject`, run on three machines with only `quire run`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use crate::run::{Machine, printed};
use anyhow::ensure;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::Program;
use quire_tests::http::get;
use quire_tests::{KillOnDrop, programs, retry};
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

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
        let mut command = machine.quire(&machine.app_dir(PROJECT), &["run", "--db", "db.sqlite3"]);
        command.args(join);
        Served::spawn(machine, command)
    }

    /// Runs the project beside a node that is a service of its own.
    fn beside(machine: Machine, data_dir: &Path) -> Served {
        let mut command = Command::new(&programs().quire);
        command.args(["run", "--db", "db.sqlite3", "--data-dir"]).arg(data_dir);
        command.current_dir(machine.app_dir(PROJECT)).env("XDG_CACHE_HOME", machine.app_dir("cache"));
        Served::spawn(machine, command)
    }

    fn spawn(machine: Machine, mut command: Command) -> Served {
        command.arg("--").arg(python()).args(["manage.py", "runserver", &machine.site()]);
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

/// Three machines with a new project, whose database is on the first.
fn machines() -> [Machine; 3] {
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
    [one, two, three]
}

#[test]
fn an_unmodified_project_runs_on_three_nodes_and_survives_a_failover() {
    if !Program::Apsw.is_available() {
        return;
    }
    let [one, two, three] = machines();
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

/// A view that reads, writes in autocommit mode, and writes in a transaction.
const URLS: &str = "
from django.contrib.auth.models import Group
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

def add(request, name):
    assert not Group.objects.filter(name=name).exists()
    group = Group.objects.create(name='new ' + name)
    with transaction.atomic():
        Group.objects.filter(pk=group.pk).update(name=name)
        Group.objects.filter(name='none').delete()
    return HttpResponse()

urlpatterns = [path('add/<name>', add), path('count', lambda request: HttpResponse(Group.objects.count()))]
";
const SETTINGS: &str = "ALLOWED_HOSTS = ['*']\nDATABASES['default']['OPTIONS'] = {'timeout': 60}\n";

#[test]
fn a_rolling_restart_fails_no_request() {
    if !Program::Apsw.is_available() {
        return;
    }
    let mut test = TestCluster::start(3, &[]);
    let mut all = Vec::new();
    for (machine, id) in machines().into_iter().zip(1..) {
        let package = machine.app_dir(PROJECT).join(PROJECT);
        let settings = std::fs::read_to_string(package.join("settings.py")).unwrap();
        std::fs::write(package.join("settings.py"), settings + SETTINGS).unwrap();
        std::fs::write(package.join("urls.py"), URLS).unwrap();
        let served = Served::beside(machine, &test.node(id).dir);
        test.wait("the site", || std::net::TcpStream::connect(served.machine.site()).is_ok());
        all.push(served);
    }

    let is_over = Arc::new(AtomicBool::new(false));
    let clients = all.iter().map(|served| {
        let (site, is_over, done) = (served.machine.site(), is_over.clone(), Arc::new(AtomicUsize::new(0)));
        let count = done.clone();
        let client = std::thread::spawn(move || {
            while !is_over.load(Relaxed) {
                let response = get(&site, &format!("/add/{site}-{}", count.load(Relaxed)));
                assert_eq!(response.status, 200, "{site}");
                count.fetch_add(1, Relaxed);
            }
        });
        (client, done)
    });
    let clients: Vec<_> = clients.collect();
    let wait_for_requests = |test: &TestCluster| {
        for ((client, done), served) in clients.iter().zip(&all) {
            let goal = done.load(Relaxed) + 3;
            test.wait("further requests", || {
                assert!(!client.is_finished(), "{}", std::fs::read_to_string(served.machine.log()).unwrap());
                done.load(Relaxed) >= goal
            });
        }
    };
    wait_for_requests(&test);
    let (leader, followers) = test.roles();
    for id in [leader, followers[0], followers[1]] {
        test.stop(id);
        test.start_node(id);
        wait_for_requests(&test);
    }
    is_over.store(true, Relaxed);
    let done = clients.into_iter().map(|(client, done)| client.join().map(|()| done.load(Relaxed)).unwrap());
    let total = done.sum::<usize>().to_string();
    test.wait("all rows", || all.iter().all(|served| get(&served.machine.site(), "/count").body == total));
}
