//! Rolling upgrades of an app with `--single --dir --files --listen` and an archive, while a client uploads files.
//! `chaos --single --upgrade` tries random orders, and adds faults.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod witness;

use nix::sys::signal::{Signal, kill};
use quire_tests::admin::quire;
use quire_tests::chaos::store::Store;
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::hosts::rows;
use quire_tests::http::request;
use quire_tests::released::previous;
use quire_tests::standby::Standby;
use quire_tests::toolchains::run_step;
use quire_tests::{Programs, StopOnDrop, package_file, programs, retry, wait};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The upgraded commands must keep running under a leader of the released version.
#[test]
fn the_standbys_are_upgraded_first() {
    let Some(released) = previous() else { return };
    upgrade(released, |site| [2, 3, 1].into_iter().for_each(|id| site.upgrade_machine(id)));
}

#[test]
fn the_active_machine_is_upgraded_first() {
    let Some(released) = previous() else { return };
    upgrade(released, |site| {
        let mut left = vec![1, 2, 3];
        while !left.is_empty() {
            let active = site.wait_uploads();
            site.upgrade_machine(left.remove(left.iter().position(|id| *id == active).unwrap_or(0)));
        }
    });
}

#[test]
fn the_commands_are_upgraded_before_the_nodes() {
    let Some(released) = previous() else { return };
    upgrade(released, |site| {
        (1..=3).for_each(|id| site.upgrade_command(id));
        (1..=3).for_each(|id| site.upgrade_node(id));
    });
}

#[test]
fn the_nodes_are_upgraded_before_the_commands() {
    let Some(released) = previous() else { return };
    upgrade(released, |site| {
        (1..=3).for_each(|id| site.upgrade_node(id));
        (1..=3).for_each(|id| site.upgrade_command(id));
    });
}

/// Runs `steps` on released machines, of which the first leads and runs the app.
fn upgrade(released: &Programs, steps: impl FnOnce(&mut Site<'_>)) {
    let archive = tempfile::tempdir().unwrap();
    upgrade_with(released, 3, &Store::Directory(archive.path().into()), steps);
}

fn upgrade_with(released: &Programs, machines: u64, store: &Store, steps: impl FnOnce(&mut Site<'_>)) {
    let mut test = TestCluster::prepare(machines, &[QUICK_ELECTIONS, "--archive", &store.url()]);
    for node in &mut test.cluster.nodes {
        (node.program, node.env) = (released.quire.clone(), store.environment());
    }
    test.cluster.start().unwrap();
    // Keeps the commands from starting nodes themselves.
    let locks = Vec::from_iter(
        (1..=machines).map(|id| std::fs::File::create(test.node(id).dir.join("run.lock")).unwrap()),
    );
    locks.iter().for_each(|file| file.lock().unwrap());
    let (acked, stop) = (Mutex::default(), AtomicBool::new(false));
    let mut site = Site { commands: BTreeMap::new(), test, acked: &acked };
    let proxies = Vec::from_iter((1..=machines).map(|id| site.address(8000 + id)));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| upload(&proxies, &acked, &stop));
        (1..=machines).for_each(|id| site.start_command(id, &released.quire));
        steps(&mut site);
        // Another upgraded machine takes over.
        let active = site.wait_uploads();
        site.upgrade_command(active);
    });

    let http = &site.test.node(1).http;
    let is_healthy = retry(|| {
        let status = quire(&["status", "--http-addr", http]);
        anyhow::ensure!(status.status.success(), "{}", String::from_utf8_lossy(&status.stdout));
        Ok(())
    });
    is_healthy.unwrap();
    let served = request(&proxies[0], "GET", "/", &[], b"").unwrap().json();
    let served = served.as_object().unwrap();
    acked.lock().unwrap().iter().for_each(|it| assert!(served.contains_key(&it.name), "{it:?} is lost"));
    served.iter().for_each(|(name, found)| assert!(*found == content(name), "the file {name} is {found}"));

    let copy = site.test.dir.path().join("copy");
    for (database, table) in [("data.shop", "uploads"), ("shop.files", "sqlar WHERE name LIKE '%/upload-%'")]
    {
        site.test.wait("the archive to have all uploads", || {
            let mut restore = Command::new(&programs().quire);
            restore.args(["restore", "--archive", &store.url(), "--db", database, "--force"]).arg(&copy);
            run_step(restore.envs(store.environment())).unwrap();
            let names = rows(&copy, &format!("SELECT replace(name, 'data/uploads/', '') FROM {table}"));
            served.keys().all(|name| names.contains(name))
        });
    }
}

/// An acknowledged upload.
#[derive(Debug)]
struct Upload {
    name: String,
    /// The working directory of the app that has taken it.
    dir: String,
}

fn content(name: &str) -> String {
    name.repeat(100)
}

/// Uploads through each machine in turn.
fn upload(proxies: &[String], acked: &Mutex<Vec<Upload>>, stop: &AtomicBool) {
    for (n, proxy) in proxies.iter().cycle().take_while(|_| !stop.load(Relaxed)).enumerate() {
        let name = format!("upload-{n}");
        let response = request(proxy, "POST", &format!("/{name}"), &[], content(&name).as_bytes());
        let response = response.ok().filter(|response| response.status == 200);
        acked.lock().unwrap().extend(response.map(|response| Upload { name, dir: response.body }));
    }
}

struct Site<'a> {
    commands: BTreeMap<u64, Standby>,
    test: TestCluster,
    acked: &'a Mutex<Vec<Upload>>,
}

impl Site<'_> {
    fn address(&self, port: u64) -> String {
        format!("{}:{port}", self.test.node(1).http.rsplit_once(':').unwrap().0)
    }

    fn upgrade_machine(&mut self, id: u64) {
        self.stop_command(id);
        self.upgrade_node(id);
        self.start_command(id, &programs().quire);
    }

    fn upgrade_command(&mut self, id: u64) {
        self.stop_command(id);
        self.start_command(id, &programs().quire);
    }

    fn upgrade_node(&mut self, id: u64) {
        self.test.stop(id);
        self.test.node_mut(id).program.clone_from(&programs().quire);
        self.test.start_node(id);
        self.test.wait("the upgraded node", || self.test.node(id).is_ready());
        self.wait_uploads();
    }

    fn start_command(&mut self, id: u64, program: &Path) {
        let (listen, address) = (self.address(8000 + id), self.address(9000 + id));
        let flags =
            format!("--single=shop --restart --dir data --files data --listen {listen} --app-addr {address}");
        let (flags, script) = (Vec::from_iter(flags.split(' ')), package_file("apps/python/gallery.py"));
        let app = ["/usr/bin/python3", script.to_str().unwrap(), &address];
        self.commands.insert(id, Standby::with_flags(program, self.test.node(id), &flags, &app));
        self.wait("the proxy", |_| request(&listen, "GET", "/", &[], b"").is_ok_and(|it| it.status == 200));
        self.wait_uploads();
    }

    /// The app must go on without that command.
    fn stop_command(&mut self, id: u64) {
        let mut command = self.commands.remove(&id).unwrap();
        kill(command.pid(), Signal::SIGTERM).unwrap();
        self.wait("the command to end", |_| command.child.try_wait().unwrap().is_some());
        self.wait_uploads();
    }

    /// Waits for some more uploads, and returns the machine that has taken the last one.
    fn wait_uploads(&mut self) -> u64 {
        let goal = self.acked.lock().unwrap().len() + 3;
        let mut active = None;
        self.wait("uploads", |site| {
            let acked = site.acked.lock().unwrap();
            let Some(last) = acked.last().filter(|_| acked.len() >= goal) else { return false };
            let has_taken = |command: &&Standby| command.dir.file_name() == Path::new(&last.dir).file_name();
            active = site.commands.values().find(has_taken).map(|command| command.node);
            active.is_some()
        });
        active.unwrap()
    }

    /// Waits for a condition, and fails at once if a command exits.
    fn wait(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let result = wait(what, || {
            for command in self.commands.values_mut() {
                assert_eq!(command.child.try_wait().unwrap(), None, "{}", command.stderr_text());
            }
            condition(self)
        });
        let logs = || self.commands.values().map(Standby::stderr_text).collect::<Vec<_>>().join("---\n");
        result.unwrap_or_else(|why| panic!("{why}\n{}", logs()));
    }
}
