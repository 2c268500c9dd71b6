//! Crash scenarios: stock apps write numbered transactions to a cluster and report each outcome. At the end, these
//! verdicts are compared with the nodes' files.
//!
//! What must hold, whatever was killed:
//! - every acknowledged transaction is in every node's file, and no definitely refused one is;
//! - every transaction is atomic: it has all of its rows or none, and a counter on another page agrees with the
//!   number of transactions;
//! - the files are intact, read by stock SQLite without the extension, and identical.

use crate::breakpoint;
use crate::chaos::net::Network;
use crate::cluster::{NodeState as _, TestCluster, verify_identical};
use crate::hosts::{self, Program, SqlError, rows};
use crate::{programs, retry, scaled_timeout};
use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

/// The database that the scenarios write.
pub const DATABASE: &str = "main";

/// The number of rows in a transaction, as in `crash_app.py`.
const PARTS: u64 = 4;
/// Numbers that one `load` may use up.
const BLOCK: u64 = 1_000_000;

/// The tables that the apps write, statement by statement.
pub const SCHEMA: &str = "CREATE TABLE log(n INTEGER, part INTEGER, body BLOB, PRIMARY KEY(n, part)); \
                      CREATE TABLE total(n INTEGER); INSERT INTO total VALUES (0)";

/// Whether this machine has what these tests need. With `CI=true` it must have.
pub fn have_app() -> bool {
    [Program::Python, Program::Cli].iter().all(|program| program.is_available())
}

/// The outcomes that apps reported for their transactions.
#[derive(Clone, Debug, Default)]
pub struct Verdicts {
    /// Begun; most of them also have an outcome.
    pub tried: BTreeSet<u64>,
    /// COMMIT returned success.
    pub acked: BTreeSet<u64>,
    /// Definitely not committed.
    pub refused: BTreeSet<u64>,
    /// COMMIT failed and the outcome was not known.
    pub unknown: BTreeSet<u64>,
    next: u64,
}

impl Verdicts {
    /// Verdicts of another run, as [`Verdicts::lines`] gives them.
    pub fn from_lines(lines: &str) -> Verdicts {
        let mut verdicts = Verdicts::default();
        lines.lines().for_each(|line| verdicts.record(line));
        verdicts.next = verdicts.tried.last().copied().unwrap_or_default();
        verdicts
    }

    /// All but the unknown outcomes, a line each.
    pub fn lines(&self) -> String {
        let all = [("try", &self.tried), ("ack", &self.acked), ("refused", &self.refused)];
        all.iter().flat_map(|(word, numbers)| numbers.iter().map(move |n| format!("{word} {n}\n"))).collect()
    }

    /// Checks the transactions found in a database against the verdicts.
    pub fn check_outcomes(&self, found: &BTreeSet<u64>) -> anyhow::Result<()> {
        let sets = [
            ("acknowledged transactions are lost", self.acked.difference(found).collect::<Vec<_>>()),
            ("refused transactions are there", self.refused.intersection(found).collect()),
            ("transactions are there that no app began", found.difference(&self.tried).collect()),
        ];
        match sets.iter().find(|(_, wrong)| !wrong.is_empty()) {
            Some((what, wrong)) => bail!("{what}: {wrong:?}"),
            None => Ok(()),
        }
    }

    /// Fixes every outcome according to `found`. All apps must have exited, and all nodes must agree.
    pub fn settle(&mut self, found: &BTreeSet<u64>) {
        self.acked.clone_from(found);
        self.refused = self.tried.difference(found).copied().collect();
    }

    fn record(&mut self, line: &str) {
        let mut words = line.split(' ');
        let (word, n) = (words.next(), words.next().and_then(|n| n.parse().ok()));
        let Some(n) = n else { return };
        match word {
            Some("try") => self.tried.insert(n),
            Some("ack") => self.acked.insert(n),
            Some("busy" | "refused") => self.refused.insert(n),
            Some("unknown") => self.unknown.insert(n),
            _ => false,
        };
    }
}

#[derive(Debug, Default)]
struct Lines {
    lines: Mutex<(Vec<(Instant, String)>, bool)>,
    more: Condvar,
}

/// A running app.
#[derive(Debug)]
pub struct App {
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Arc<Lines>,
    reader: Option<JoinHandle<()>>,
    /// Lines that [`App::wait_for`] has passed.
    seen: usize,
}

impl App {
    /// Starts one; it isn't connected yet.
    fn start(extension: &Path, journal: &Arc<Mutex<Verdicts>>, env: &[(&str, &str)]) -> App {
        App::spawn(hosts::app("crash_app.py", extension).envs(env.iter().copied()), journal)
    }

    fn spawn(command: &mut Command, journal: &Arc<Mutex<Verdicts>>) -> App {
        let mut child = command.spawn().unwrap();
        let (stdin, stdout) = (child.stdin.take(), child.stdout.take().unwrap());
        let lines = Arc::new(Lines::default());
        let (journal, output) = (journal.clone(), lines.clone());
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                journal.lock().unwrap().record(&line);
                output.lines.lock().unwrap().0.push((Instant::now(), line));
                output.more.notify_all();
            }
            output.lines.lock().unwrap().1 = true;
            output.more.notify_all();
        });
        App { child, stdin, lines, reader: Some(reader), seen: 0 }
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    /// Sends it a command.
    pub fn send(&mut self, command: &str) {
        // Ignore errors: a dead app is detected by its missing response.
        let _ = writeln!(self.stdin.as_mut().unwrap(), "{command}");
    }

    /// Waits for a line whose first word is in `words`, and returns it with its arrival time. Skips earlier lines.
    /// `None` if the app exits first.
    pub fn try_wait_for(&mut self, words: &[&str]) -> Option<(Instant, String)> {
        let deadline = Instant::now() + scaled_timeout();
        let mut lines = self.lines.lines.lock().unwrap();
        loop {
            while let Some((at, line)) = lines.0.get(self.seen) {
                self.seen += 1;
                if words.iter().any(|word| line.split(' ').next() == Some(word)) {
                    return Some((*at, line.clone()));
                }
            }
            if lines.1 {
                return None;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(
                !left.is_zero(),
                "timed out waiting for the app to print {words:?}: {:?}",
                lines.0.last()
            );
            lines = self.lines.more.wait_timeout(lines, left).unwrap().0;
        }
    }

    /// As [`App::try_wait_for`], from an app that must be alive.
    pub fn wait_for(&mut self, words: &[&str]) -> String {
        let output = self.try_wait_for(words);
        output.unwrap_or_else(|| panic!("the app exited before it printed {words:?}")).1
    }

    /// Sends a command, and waits for a response whose first word is in `words`.
    pub fn request(&mut self, command: &str, words: &[&str]) -> String {
        self.send(command);
        self.wait_for(words)
    }

    /// Runs SQL and returns the rows, values separated by `|`.
    pub fn rows(&mut self, sql: &str) -> Result<Vec<String>, SqlError> {
        self.send(&format!("sql {sql}"));
        let mut rows = Vec::new();
        loop {
            let line = self.wait_for(&["row", "done", "failed"]);
            match line.split_once(' ').unwrap_or((&line, "")) {
                ("row", row) => rows.push(row.to_owned()),
                ("done", _) => return Ok(rows),
                (_, why) => return Err(SqlError(why.to_owned())),
            }
        }
    }

    /// The only value of a query that must succeed.
    pub fn number(&mut self, sql: &str) -> u64 {
        self.rows(sql).unwrap_or_else(|why| panic!("{sql}: {why}"))[0].parse().unwrap()
    }

    /// As [`App::lines`], with arrival times, starting at line `from`.
    pub fn timed_lines(&self, from: usize) -> Vec<(Instant, String)> {
        self.lines.lines.lock().unwrap().0[from..].to_vec()
    }

    /// The duration of its slowest transaction, in seconds.
    pub fn slowest(&self) -> f64 {
        let lines = self.lines.lines.lock().unwrap();
        let verdicts = lines.0.iter().filter_map(|(_, line)| {
            let mut words = line.split(' ');
            matches!(words.next()?, "ack" | "busy" | "refused" | "unknown")
                .then(|| words.nth(1)?.parse().ok())?
        });
        verdicts.fold(0.0, f64::max)
    }

    /// How many times it has reported `verdict`.
    pub fn verdicts(&self, verdict: &str) -> usize {
        self.lines().iter().filter(|line| line.split(' ').next() == Some(verdict)).count()
    }

    /// All lines that it has printed.
    pub fn lines(&self) -> Vec<String> {
        self.lines.lines.lock().unwrap().0.iter().map(|(_, line)| line.clone()).collect()
    }

    /// Waits for it to exit.
    pub fn wait_exit(mut self) -> ExitStatus {
        let ended = retry(|| self.child.try_wait()?.context("the app still runs")).unwrap();
        self.join();
        ended
    }

    /// Kills it, and reads its remaining output.
    pub fn kill(mut self) {
        self.end();
    }

    /// Makes it close its connection and exit.
    pub fn quit(mut self) {
        self.send("quit");
        assert!(self.wait_exit().success());
    }

    fn join(&mut self) {
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }

    fn end(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.join();
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.end();
    }
}

/// A cluster, its apps, and their journal.
#[derive(Debug)]
pub struct Fixture {
    /// The cluster.
    pub test: TestCluster,
    /// The virtual network, if the nodes can be partitioned ([`crate::partition`]).
    pub network: Option<Network>,
    journal: Arc<Mutex<Verdicts>>,
}

impl Fixture {
    /// Three nodes with further flags, and the tables that the apps write.
    pub fn start(flags: &[&str]) -> Fixture {
        Fixture::on(TestCluster::start(3, flags))
    }

    /// A running cluster, and the tables that the apps write.
    pub fn on(test: TestCluster) -> Fixture {
        let fixture = Fixture::resume(test, Verdicts::default());
        let mut app = fixture.app(fixture.leader());
        for statement in SCHEMA.split(';') {
            app.rows(statement).unwrap();
        }
        app.quit();
        fixture
    }

    /// A cluster that already has the tables, with the verdicts of the transactions in them.
    pub fn resume(test: TestCluster, verdicts: Verdicts) -> Fixture {
        Fixture { test, network: None, journal: Arc::new(Mutex::new(verdicts)) }
    }

    /// The leader, once there is one.
    pub fn leader(&self) -> u64 {
        self.test.leader()
    }

    /// The running nodes that don't lead.
    pub fn followers(&self) -> Vec<u64> {
        self.test.followers()
    }

    /// An app that has the database open on a node.
    pub fn app(&self, node: u64) -> App {
        self.app_with(node, &[], 15)
    }

    /// The same with further environment and a busy timeout in seconds.
    pub fn app_with(&self, node: u64, env: &[(&str, &str)], timeout: u64) -> App {
        let mut app = App::start(&programs().extension, &self.journal, env);
        self.open(&mut app, node, timeout);
        app
    }

    /// The same with another build of the extension.
    pub fn app_with_extension(&self, extension: &Path, node: u64) -> App {
        let mut app = App::start(extension, &self.journal, &[]);
        self.open(&mut app, node, 15);
        app
    }

    /// An app without the extension, which `quire run` supervises.
    pub fn supervised_app(&self, node: u64) -> App {
        self.app_under_run(node, "--supervise", Path::new(""))
    }

    /// An app that `quire run --single` runs under this name.
    pub fn single_app(&self, node: u64, name: &str) -> App {
        self.app_under_run(node, &format!("--single={name}"), &programs().extension)
    }

    fn app_under_run(&self, node: u64, flag: &str, extension: &Path) -> App {
        let python = hosts::app("crash_app.py", extension);
        let mut run = Command::new(&programs().quire);
        run.args(["run", "--quiet", flag, "--data-dir"]).arg(&self.test.node(node).dir);
        // Without the hook, the app loads the extension itself, or not at all.
        run.args(["--", "env", "-u", "PYTHONPATH"]).arg(python.get_program()).args(python.get_args());
        run.current_dir(self.test.dir.path()).env("XDG_CACHE_HOME", self.test.dir.path().join("cache"));
        let mut app = App::spawn(run.stdin(Stdio::piped()).stdout(Stdio::piped()), &self.journal);
        self.open(&mut app, node, scaled_timeout().as_secs());
        app
    }

    /// An app that has run `sql` up to a fault point, and is stopped there until it gets SIGCONT.
    pub fn app_stopped_at(&self, node: u64, point: &str, sql: &str) -> App {
        self.app_stopped_in(&self.test.node(node).database(DATABASE), point, sql)
    }

    /// The same for any database.
    pub fn app_stopped_in(&self, file: &Path, point: &str, sql: &str) -> App {
        let env = breakpoint::environment(point).unwrap();
        let env: Vec<_> = env.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let mut app = App::start(&programs().extension, &self.journal, &env);
        self.open_file(&mut app, file, scaled_timeout().as_secs());
        app.send(&format!("sql {sql}"));
        self.test.wait(&format!("the app to stop at {point}"), || {
            let lines = app.lines();
            let has_ended = lines.iter().any(|line| line == "done" || line.starts_with("failed "));
            assert!(!has_ended, "it has not reached {point}: {lines:?}\n{}", self.test.cluster.logs(15));
            breakpoint::is_stopped(app.pid())
        });
        app
    }

    /// An app that has nothing open.
    pub fn idle_app(&self) -> App {
        App::start(&programs().extension, &self.journal, &[])
    }

    /// Opens the database in an app on a node. Retries while the node is starting.
    pub fn open(&self, app: &mut App, node: u64, timeout: u64) {
        let file = self.test.node(node).database(DATABASE);
        self.open_file(app, &file, timeout);
    }

    /// The same for any database.
    pub fn open_file(&self, app: &mut App, file: &Path, timeout: u64) {
        let opened =
            retry(|| match app.request(&format!("open {} {timeout}", file.display()), &["open", "closed"]) {
                line if line == "open" => Ok(()),
                line => bail!("{line}"),
            });
        opened.unwrap_or_else(|why| panic!("{why}\n{}", self.test.cluster.logs(15)));
    }

    /// Allocates a transaction number.
    pub fn number(&self) -> u64 {
        let mut verdicts = self.verdicts();
        verdicts.next += 1;
        verdicts.next
    }

    /// Allocates a block of transaction numbers for a `load`, and returns the first.
    pub fn numbers(&self) -> u64 {
        let mut verdicts = self.verdicts();
        verdicts.next = verdicts.next.next_multiple_of(BLOCK) + BLOCK;
        verdicts.next - BLOCK + 1
    }

    /// The journal.
    pub fn verdicts(&self) -> std::sync::MutexGuard<'_, Verdicts> {
        self.journal.lock().unwrap()
    }

    /// The journal, for writers beside the apps.
    pub fn journal(&self) -> Arc<Mutex<Verdicts>> {
        self.journal.clone()
    }

    /// One transaction; returns its verdict.
    pub fn write(&self, app: &mut App) -> String {
        app.request(&format!("write {}", self.number()), &["ack", "busy", "refused", "unknown"])
    }

    /// One transaction that must succeed.
    pub fn must_write(&self, app: &mut App) {
        let verdict = self.write(app);
        assert!(verdict.starts_with("ack "), "{verdict}\n{}", self.test.cluster.logs(15));
    }

    /// The same, but retries on a busy timeout, which a loaded machine may cause.
    pub fn must_write_with_retries(&self, app: &mut App) {
        let written = retry(|| match self.write(app) {
            verdict if verdict.starts_with("busy ") => bail!("{verdict}"),
            verdict => Ok(verdict),
        });
        let verdict = written.unwrap_or_else(|why| why.to_string());
        assert!(verdict.starts_with("ack "), "{verdict}\n{}", self.test.cluster.logs(15));
    }

    /// Starts a load.
    pub fn load(&self, app: &mut App) {
        app.send(&format!("load {}", self.numbers()));
    }

    /// Waits until `count` more commits are acknowledged.
    pub fn wait_acks(&self, count: usize) {
        let goal = self.verdicts().acked.len() + count;
        self.test.wait(&format!("{count} more commits"), || self.verdicts().acked.len() >= goal);
    }

    /// Starts a node again and waits until it serves.
    pub fn restart(&mut self, node: u64) {
        Network::start_node(self.network.as_ref(), &mut self.test.cluster, node).unwrap();
        self.wait_ready(node);
    }

    /// Stops a node cleanly, so that it has no log to replay, and restarts it with a fault point.
    pub fn restart_with(&mut self, node: u64, fault: &str) {
        self.test.stop(node);
        self.test.node_mut(node).env = vec![("QUIRE_FAULT".into(), fault.into())];
        self.restart(node);
        self.test.node_mut(node).env.clear();
    }

    /// Waits until a node serves.
    pub fn wait_ready(&self, node: u64) {
        self.test.wait(&format!("node {node} to be ready"), || self.test.node(node).is_ready());
    }

    /// Waits until the cluster has healed, then checks everything (see the module's header). All nodes must
    /// have been started. Returns how many transactions there are.
    pub fn check(&self) -> usize {
        // Verify first: its log entry settles all earlier proposals.
        if let Err(error) = verify_identical(&self.test.cluster, &[DATABASE]) {
            let stores: Vec<_> = self.test.cluster.nodes.iter().map(|node| node.store()).collect();
            panic!("{error:#}\n{stores:#?}");
        }
        let verdicts = self.verdicts();
        let mut files = self.test.cluster.nodes.iter().map(|node| {
            let found = self.check_file(&node.database(DATABASE));
            let checked = verdicts.check_outcomes(&found);
            checked.unwrap_or_else(|why| panic!("node {}: {why}\n{}", node.id, self.test.cluster.logs(30)));
            found
        });
        let first = files.next().unwrap();
        assert!(files.all(|found| found == first), "nodes differ");
        first.len()
    }

    /// Checks one file by stock SQLite and returns the transactions in it.
    pub fn check_file(&self, file: &Path) -> BTreeSet<u64> {
        let integrity = rows(file, "PRAGMA integrity_check");
        assert_eq!(integrity, ["ok"], "{}", file.display());
        // A single statement reads one snapshot, even during concurrent writes.
        let sql = "SELECT n, count(*), (SELECT n FROM total) FROM log GROUP BY n";
        let mut found = BTreeSet::new();
        let mut total = None;
        for row in rows(file, sql) {
            let values: Vec<u64> = row.split('|').map(|value| value.parse().unwrap()).collect();
            assert_eq!(values[1], PARTS, "{}: transaction {} is incomplete", file.display(), values[0]);
            found.insert(values[0]);
            total = Some(values[2]);
        }
        let count = found.len() as u64;
        assert_eq!(total.unwrap_or(0), count, "{}: its counter disagrees", file.display());
        found
    }
}
