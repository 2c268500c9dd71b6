//! A machine with an app that has a database and uploads, at paths that a shell must get quoted.

use super::{Machine, printed};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::hosts::stock;
use quire_tests::{KillOnDrop, programs, wait};
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Output};

/// Creates its table if that is missing, and prints what it finds.
const APP: &str = "
import os, sqlite3, time
db = sqlite3.connect('storage/app.db', 60, isolation_level=None)
db.execute('CREATE TABLE IF NOT EXISTS orders(item)')
rows = [item for item, in db.execute('SELECT item FROM orders')]
print('serves', rows, os.path.exists('storage/upload') and open('storage/upload').read(), flush=True)
time.sleep(600)
";
pub(super) const ORDERS: &str = "SELECT group_concat(item) FROM orders";

pub(super) struct Shop {
    command: Option<KillOnDrop>,
    pub machine: Machine,
    /// The app's directory, and the node's.
    pub dir: PathBuf,
    pub data_dir: PathBuf,
}

impl Shop {
    pub(super) fn new(number: u8) -> Shop {
        let machine = Machine::numbered(number);
        let top = machine.app_dir("it's a \"$shop\" *");
        fs::create_dir_all(top.join("app/storage")).unwrap();
        Shop { command: None, dir: top.join("app"), data_dir: top.join("node"), machine }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join("storage").join(name)
    }

    /// Gives it a database with one order, and an upload with that text.
    pub(super) fn fill(&self, order: &str) {
        let sql = format!("PRAGMA journal_mode = WAL; CREATE TABLE orders AS SELECT '{order}' item");
        stock(&self.path("app.db"), &sql).unwrap();
        fs::write(self.path("upload"), order).unwrap();
    }

    pub(super) fn quire(&self, arguments: &[&str]) -> Command {
        let mut command = self.machine.quire(&self.dir, arguments);
        command.env("QUIRE_DATA_DIR", &self.data_dir);
        command
    }

    /// Runs `quire` with these words to its end.
    pub(super) fn run(&self, words: &str) -> Output {
        self.quire(&Vec::from_iter(words.split(' '))).output().unwrap()
    }

    /// Starts a node that outlasts the app's commands.
    pub(super) fn start_node(&self) -> KillOnDrop {
        let node = KillOnDrop(self.quire(&["node", "--log", "error"]).spawn().unwrap());
        self.wait("the node", || self.run("status").status.success());
        node
    }

    /// Starts the app, with these flags of `quire run`.
    pub(super) fn start(&mut self, flags: &str) {
        let (mut command, log) = (self.quire(&["run"]), File::create(self.machine.log()).unwrap());
        command.args(flags.split(' ')).args(["--", "/usr/bin/python3", "-c", APP]);
        self.command =
            Some(KillOnDrop(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()));
    }

    /// The same as a new member of another machine's cluster.
    pub(super) fn join(&mut self, member: &Shop, flags: &str) {
        self.start(&format!("--join {} {flags}", printed(&member.run("invite --token"))));
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.command.as_ref().unwrap().0.id() as i32), signal).unwrap();
    }

    pub(super) fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.command.take().unwrap().0.wait().unwrap();
    }

    /// What the command and its app have printed.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.machine.log()).unwrap_or_default()
    }

    pub(super) fn status(&self) -> String {
        String::from_utf8(self.run("status").stdout).unwrap()
    }

    #[track_caller]
    pub(super) fn wait(&self, what: &str, condition: impl FnMut() -> bool) {
        if let Err(error) = wait(what, condition) {
            panic!("{error}\n{}\n{}", self.log(), self.status());
        }
    }

    /// Waits for a line of the output with this text, and returns it.
    #[track_caller]
    pub(super) fn wait_printed(&self, text: &str) -> String {
        self.wait_line(text, || self.log())
    }

    /// The same for the status.
    #[track_caller]
    pub(super) fn wait_status(&self, text: &str) -> String {
        self.wait_line(text, || self.status())
    }

    #[track_caller]
    fn wait_line(&self, text: &str, read: impl Fn() -> String) -> String {
        let mut found = None;
        self.wait(text, || {
            found = read().lines().rfind(|line| line.contains(text)).map(str::to_owned);
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until the app's path links to a database with these orders.
    #[track_caller]
    pub(super) fn wait_orders(&self, orders: &str) {
        let path = self.path("app.db");
        let has_orders = || stock(&path, ORDERS).is_ok_and(|found| found == orders);
        self.wait(orders, || path.is_symlink() && path.exists() && has_orders());
    }

    #[track_caller]
    pub(super) fn wait_file(&self, name: &str, text: &str) {
        self.wait(name, || fs::read_to_string(self.path(name)).is_ok_and(|found| found == text));
    }

    /// Runs a command in a shell that knows the node's addresses, but neither its directory nor the app's.
    pub(super) fn shell(&self, line: &str) -> Output {
        let quire = programs().quire.parent().unwrap();
        let mut shell =
            self.machine.command("sh".as_ref(), &self.machine.app_dir("elsewhere"), &["-c", line]);
        shell.env("PATH", format!("{}:{}", quire.display(), std::env::var("PATH").unwrap())).output().unwrap()
    }
}
