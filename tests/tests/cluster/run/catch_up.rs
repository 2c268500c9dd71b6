//! An app starts, and a node is ready, only once the node has caught up.

use super::{Machine, printed};
use nix::sys::signal::Signal;
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{App, Fixture, have_app};
use quire_tests::http::{get, ok, request};
use quire_tests::{KillOnDrop, retry, wait};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Prints the number of transactions that it finds at its start.
const COUNT: &str =
    "import sqlite3; print(*sqlite3.connect('main.db').execute('SELECT n FROM total').fetchone())";
const COUNTING_APP: &[&str] = &["--db", "main.db", "--", "/usr/bin/python3", "-c", COUNT];
const NO_QUORUM: &str = "a majority of its nodes has to run";

/// A `quire run` whose output goes to files.
struct Run {
    child: KillOnDrop,
    output: PathBuf,
    errors: PathBuf,
}

impl Run {
    fn start(machine: &Machine, mut command: Command) -> Run {
        let [output, errors] = ["output", "errors"].map(|name| machine.dir.path().join(name));
        command.stdout(File::create(&output).unwrap()).stderr(File::create(&errors).unwrap());
        Run { child: KillOnDrop(command.spawn().unwrap()), output, errors }
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }

    fn errors(&self) -> String {
        std::fs::read_to_string(&self.errors).unwrap()
    }

    fn wait_note(&self, text: &str) {
        wait(text, || self.errors().contains(text)).unwrap_or_else(|why| panic!("{why}: {}", self.errors()));
    }

    /// Waits for a successful exit, and returns the app's output.
    fn finish(mut self) -> String {
        let status = retry(|| self.child.0.try_wait()?.ok_or_else(|| anyhow::anyhow!(self.errors())));
        assert!(status.unwrap().success(), "{}", self.errors());
        self.output()
    }
}

/// `quire run` on a data directory.
fn run_on(machine: &Machine, data_dir: &Path, arguments: &[&str]) -> Command {
    let mut command = machine.quire(&machine.app_dir("app"), &["run"]);
    command.args(arguments).env("QUIRE_DATA_DIR", data_dir);
    command
}

/// Commits 20 transactions of 1 MB each.
fn write_backlog(test: &TestCluster) {
    let statements =
        r#"["INSERT INTO log VALUES (random(), 0, randomblob(1000000))", "UPDATE total SET n = n + 1"]"#;
    for _ in 0..20 {
        ok(&test.node(test.leader()).http, "/db/execute?transaction", statements);
    }
}

/// Stops an app on a follower within a transaction, and commits one transaction that this follower can't apply.
fn block_follower(fixture: &Fixture) -> (u64, App) {
    let node = fixture.followers()[0];
    let mut stalled = fixture.app(node);
    stalled.request(&format!("hold {}", fixture.number()), &["held"]);
    stalled.signal(Signal::SIGSTOP);
    fixture.must_write(&mut fixture.app(fixture.leader()));
    (node, stalled)
}

#[test]
fn an_app_starts_on_the_current_state_of_a_new_or_returning_machine() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&[]);
    let (test, machine) = (&fixture.test, Machine::new());
    let key = test.dir.path().join("cluster.key");
    let join = ["--join", &test.node(1).raft, "--cluster-key", key.to_str().unwrap(), "--non-voter"];
    for expected in ["20", "40"] {
        write_backlog(test);
        let mut command = run_on(&machine, &machine.data(), &[&join, COUNTING_APP].concat());
        assert_eq!(printed(&command.output().unwrap()), expected);
    }
}

#[test]
fn a_returning_node_is_ready_only_once_it_has_caught_up() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&[]);
    let (node, test) = (fixture.followers()[0], &mut fixture.test);
    test.stop(node);
    write_backlog(test);
    test.start_node(node);
    let http = &test.node(node).http;
    test.wait("readiness", || request(http, "GET", "/readyz", &[], b"").is_ok_and(|it| it.status == 200));
    let found = get(http, "/db/query?level=none&q=SELECT%20n%20FROM%20total").json();
    assert_eq!(found["results"][0]["values"][0][0], 20, "{found}");
}

#[test]
fn a_blocked_database_delays_only_the_apps_that_use_it() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&["--lease-timeout-ms 1000"]);
    let (node, stalled) = block_follower(&fixture);
    let (dir, http) = (fixture.test.node(node).dir.clone(), fixture.test.node(node).http.clone());
    let (machine, other) = (Machine::new(), Machine::new());
    let run = Run::start(&machine, run_on(&machine, &dir, COUNTING_APP));
    run.wait_note("waiting for the node to catch up: main is blocked by an app");
    let synced = get(&http, "/readyz?sync&timeout=1s");
    assert!(synced.status == 503 && synced.body.contains("main is blocked by an app"), "{synced:?}");
    let unrelated = run_on(&other, &dir, &["--single=other", "--db", "other.db", "--", "echo", "up"]);
    assert_eq!(Run::start(&other, unrelated).finish(), "up\n");
    assert_eq!(run.output(), "");

    // The wait outlasts the node.
    fixture.test.kill(node);
    run.wait_note("waiting for the node to respond");
    stalled.kill();
    fixture.restart(node);
    assert_eq!(run.finish(), "1\n");
}

#[test]
fn a_restart_of_the_app_waits_for_a_quorum() {
    let (test, machine) = (TestCluster::start(3, &[QUICK_ELECTIONS]), Machine::new());
    let script = "test -e fail && exec echo up; echo up; until test -e fail; do sleep 0.05; done; exit 1";
    let arguments = ["--restart", "--", "sh", "-c", script];
    let run = Run::start(&machine, run_on(&machine, &test.node(1).dir, &arguments));
    wait("the app", || run.output() == "up\n").unwrap();
    let signal_peers = |signal| [2, 3].map(|id| test.node(id).signal(signal).unwrap());
    signal_peers(Signal::SIGSTOP);
    let before = run.errors().len();
    File::create(machine.app_dir("app").join("fail")).unwrap();
    wait("the notice", || run.errors()[before..].contains(NO_QUORUM)).unwrap();
    assert_eq!(run.output(), "up\n");
    signal_peers(Signal::SIGCONT);
    assert_eq!(run.finish(), "up\nup\n");
}

#[test]
fn without_a_quorum_an_app_starts_only_on_a_node_that_has_caught_up_before() {
    let mut test = TestCluster::start(3, &[]);
    test.wait("readiness", || get(&test.node(1).http, "/readyz").status == 200);
    (1..=3).for_each(|id| test.kill(id));
    test.start_node(1);
    let (new, old) = (Machine::new(), Machine::new());
    let key = test.dir.path().join("cluster.key");
    let join = ["--join", &test.node(1).raft, "--cluster-key", key.to_str().unwrap(), "--", "echo", "up"];
    let joining = Run::start(&new, run_on(&new, &new.data(), &join));
    // This gives the new node's timeout a head start.
    joining.wait_note("waiting for the node to catch up: this node ");
    test.wait("the old node", || test.node(1).is_ready());

    let run = Run::start(&old, run_on(&old, &test.node(1).dir, &["--", "echo", "up"]));
    run.wait_note("the app starts, but may read old data");
    assert_eq!(run.finish(), "up\n");
    assert!(!joining.errors().contains("may read old data") && joining.output().is_empty());
}
