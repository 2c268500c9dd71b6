//! Pipelined commits: a transaction begins on the *tip*, the state after its node's undecided transactions.
//!
//! The tests keep transactions undecided by pausing the followers that their quorum needs. Resuming those commits the
//! transactions; deposing the leader loses them, and they are refused if another node then writes first.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod crashes;
mod failover;
mod features;
mod load;
mod publishing;
mod refusals;

use nix::sys::signal::Signal;
use quire_node::cli::host;
use quire_tests::breakpoint::is_stopped;
use quire_tests::cluster::{NodeState as _, TestCluster, create};
use quire_tests::hosts::{rows, uri};
use quire_tests::{programs, scaled_timeout};
use rusqlite::{Connection, ErrorCode};
use serde_json::json;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Duration;

const NAME: &str = "main";
const KEYS: &str = "SELECT k FROM t ORDER BY k";
/// Inserts the successor of the largest key that its transaction sees.
const APPEND: &str = "INSERT INTO t(k) SELECT coalesce(max(k), 0) + 1 FROM t";

/// The leader stays, and its commits wait, while the followers are paused.
const STABLE: &str =
    "--leader manual --heartbeat-ms 200 --election-timeout-ms 60000 --commit-timeout-ms 120000";
/// For restarted nodes, which must elect a leader.
const ELECTING: &str = "--heartbeat-ms 150 --election-timeout-ms 2000 --commit-timeout-ms 120000";

/// A cluster with pipelining on, and the table `t`.
struct Rig {
    test: TestCluster,
    leader: u64,
    /// The node of the apps.
    node: u64,
    /// The followers without which there is no quorum.
    others: Vec<u64>,
}

impl Rig {
    /// The apps are on the leader.
    fn start(flags: &[&str]) -> Rig {
        Rig::with_nodes(3, flags)
    }

    /// The apps are on a follower. With four voters, it and the leader are not a quorum.
    fn start_on_follower() -> Rig {
        let mut rig = Rig::with_nodes(4, &[]);
        rig.node = rig.others.remove(0);
        rig
    }

    fn with_nodes(count: u64, flags: &[&str]) -> Rig {
        let test = TestCluster::start_pipelined(count, &[&[STABLE], flags].concat());
        create(&test.cluster, NAME, &json!(["CREATE TABLE t(k INTEGER PRIMARY KEY, v)"])).unwrap();
        let (leader, others) = test.roles();
        Rig { test, leader, node: leader, others }
    }

    fn uri(&self, parameters: &str) -> String {
        uri(&self.test.node(self.node).database(NAME)) + parameters
    }

    /// A pipelined connection whose `BEGIN IMMEDIATE` begins on the tip.
    fn open(&self) -> Connection {
        let db = connect(&self.uri(""));
        // A statement begins on the tip only after the process has seen it write.
        run(&db, "SELECT count(*) FROM t; BEGIN IMMEDIATE; ROLLBACK").unwrap();
        assert_eq!(mode(&db), "on");
        db
    }

    /// Keeps all further transactions undecided.
    fn pause_quorum(&self) {
        self.test.wait_applied(NAME);
        self.others.iter().for_each(|&id| self.pause(id));
    }

    fn pause(&self, id: u64) {
        let node = self.test.node(id);
        node.signal(Signal::SIGSTOP).unwrap();
        self.test.wait(&format!("node {id} to stop"), || is_stopped(node.pid().unwrap()));
    }

    /// Commits the undecided transactions.
    fn resume_quorum(&self) {
        self.others.iter().for_each(|&id| self.test.node(id).signal(Signal::SIGCONT).unwrap());
    }

    /// Loses the undecided transactions, so that their node has to propose them again.
    fn depose_leader(&mut self) {
        self.replace_leader();
        self.test.node(self.leader).signal(Signal::SIGCONT).unwrap();
    }

    /// Refuses the undecided transactions: the new leader commits a write that changes no table.
    fn refuse_undecided(&mut self) {
        self.replace_leader();
        let other = self.test.open(self.others[0], NAME);
        quire_tests::retry(|| Ok(run(&other, "PRAGMA user_version = 1")?)).unwrap();
        self.test.node(self.leader).signal(Signal::SIGCONT).unwrap();
    }

    /// Pauses the leader. The paused followers lose its last entries with their socket buffers, and elect another.
    fn replace_leader(&mut self) {
        self.pause(self.leader);
        self.restart(&self.others.clone());
        self.test.wait("a new leader", || {
            self.others.iter().map(|&id| self.test.node(id)).any(|node| node.is_leader() && node.is_ready())
        });
    }

    /// Kills these nodes, then starts them with a short election timeout.
    fn restart(&mut self, ids: &[u64]) {
        ids.iter().for_each(|&id| self.test.kill(id));
        for &id in ids {
            self.test.node_mut(id).set_flags(&[ELECTING]);
            self.test.start_node(id);
        }
    }

    fn last_log_index(&self) -> u64 {
        self.test.node(self.leader).raft()["last_log_index"].as_u64().unwrap()
    }

    fn has_waiting_writer(&self) -> bool {
        self.test.node(self.node).database_status(NAME)["waiting"].as_u64() > Some(0)
    }

    /// Runs statements that end in a commit, until that is in the leader's log and undecided.
    fn submit(&self, db: Connection, sql: &str) -> Pending {
        let before = self.last_log_index();
        let pending = Pending::start(db, sql);
        self.test.wait("the proposal", || pending.is_finished() || self.last_log_index() > before);
        assert!(!pending.is_finished(), "{sql} has ended without a quorum: {:?}", pending.finish().1);
        pending
    }

    /// The same for a transaction with these statements.
    fn propose(&self, db: Connection, sql: &str) -> Pending {
        self.submit(db, &format!("BEGIN IMMEDIATE; {sql}; COMMIT"))
    }

    /// Asserts that all replicas are identical, and have these keys.
    fn assert_keys(&self, expected: &[i64]) {
        self.test.assert_identical(NAME, &[KEYS]);
        let expected: Vec<_> = expected.iter().map(i64::to_string).collect();
        assert_eq!(rows(&self.test.node(self.node).database(NAME), KEYS), expected);
    }
}

/// Statements that run on another thread.
struct Pending(JoinHandle<(Connection, rusqlite::Result<Vec<i64>>)>);

impl Pending {
    fn start(db: Connection, sql: &str) -> Pending {
        let sql = sql.to_owned();
        Pending(thread::spawn(move || {
            let result = run(&db, &sql);
            (db, result)
        }))
    }

    fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    fn finish(self) -> (Connection, rusqlite::Result<Vec<i64>>) {
        quire_tests::wait("the statements to end", || self.is_finished()).unwrap();
        self.0.join().unwrap()
    }

    #[track_caller]
    fn assert_committed(self) -> Connection {
        let (db, result) = self.finish();
        assert!(result.is_ok(), "{result:?}: {}", last_error(&db));
        db
    }

    #[track_caller]
    fn assert_refused(self) -> Connection {
        let (db, result) = self.finish();
        assert_eq!(error_code(result), ErrorCode::SystemIoFailure);
        let why = last_error(&db);
        assert!(why.contains("refused"), "{why}");
        db
    }
}

fn connect(uri: &str) -> Connection {
    let db = host::open(Some(&programs().extension), uri).unwrap();
    db.busy_timeout(scaled_timeout()).unwrap();
    db
}

/// Runs statements, and returns the first column of all their rows. Each is prepared without the text around it, since
/// the VFS recognizes a statement by its text.
fn run(db: &Connection, sql: &str) -> rusqlite::Result<Vec<i64>> {
    let mut values = Vec::new();
    for statement in sql.split(';') {
        for value in db.prepare(statement.trim())?.query_map([], |row| row.get(0))? {
            values.push(value?);
        }
    }
    Ok(values)
}

#[track_caller]
fn keys(db: &Connection) -> Vec<i64> {
    run(db, KEYS).unwrap()
}

fn mode(db: &Connection) -> String {
    db.query_row("PRAGMA quire_pipeline", [], |row| row.get(0)).unwrap()
}

fn last_error(db: &Connection) -> String {
    db.query_row("PRAGMA quire_error", [], |row| row.get(0)).unwrap_or_default()
}

#[track_caller]
fn error_code<T: std::fmt::Debug>(result: rusqlite::Result<T>) -> ErrorCode {
    result.unwrap_err().sqlite_error_code().unwrap()
}

/// Asserts that a connection gets no turn while the quorum is paused.
#[track_caller]
fn assert_cannot_begin(db: &Connection) {
    db.busy_timeout(Duration::from_millis(200)).unwrap();
    assert_eq!(error_code(run(db, "BEGIN IMMEDIATE")), ErrorCode::DatabaseBusy);
    db.busy_timeout(scaled_timeout()).unwrap();
}

#[test]
fn writers_on_the_leader_build_on_undecided_rows() {
    writers_build_on_undecided_rows(&Rig::start(&[]));
}

#[test]
fn writers_on_a_follower_build_on_undecided_rows() {
    writers_build_on_undecided_rows(&Rig::start_on_follower());
}

fn writers_build_on_undecided_rows(rig: &Rig) {
    let [first, second, third] = [(); 3].map(|()| rig.open());
    rig.pause_quorum();
    let first = rig.propose(first, APPEND);
    assert_eq!(run(&second, &format!("BEGIN IMMEDIATE; {KEYS}")).unwrap(), [1]);
    let second = rig.submit(second, &format!("{APPEND}; COMMIT"));
    let third = rig.propose(third, APPEND);
    assert!(!first.is_finished() && !second.is_finished());
    rig.resume_quorum();
    for db in [first, second, third].map(Pending::assert_committed) {
        assert_eq!(keys(&db), [1, 2, 3]);
    }
    rig.assert_keys(&[1, 2, 3]);
}

#[test]
fn readers_see_nothing_undecided() {
    let rig = Rig::start(&[]);
    let [first, second, pipelined] = [(); 3].map(|()| rig.open());
    let plain = connect(&rig.uri("&pipeline=off"));
    run(&pipelined, APPEND).unwrap();
    rig.pause_quorum();
    let undecided = [first, second].map(|db| rig.propose(db, APPEND));

    for reader in [&plain, &pipelined, &connect(&rig.uri(""))] {
        assert_eq!(keys(reader), [1]);
    }
    let file = rig.test.node(rig.node).database(NAME);
    assert_eq!(rows(&file, KEYS), ["1"]);
    // Without a wal-index, SQLite recovers every valid frame. Closing a file in this process would release its locks.
    let copy = rig.test.dir.path().join("copy.db");
    for suffix in ["", "-wal"] {
        let paths = [&file, &copy].map(|path| format!("{}{suffix}", path.display()));
        assert!(Command::new("cp").args(paths).status().unwrap().success());
    }
    assert_eq!(rows(&copy, KEYS), ["1"]);

    rig.resume_quorum();
    drop(undecided.map(Pending::assert_committed));
    assert_eq!([keys(&plain), keys(&pipelined)], [[1, 2, 3]; 2]);
}

#[test]
fn a_plain_writer_waits_for_undecided_transactions() {
    let rig = Rig::start(&[]);
    let (pipelined, plain) = (rig.open(), connect(&rig.uri("&pipeline=off")));
    rig.pause_quorum();
    let undecided = rig.propose(pipelined, APPEND);
    assert_cannot_begin(&plain);
    let queued = Pending::start(plain, APPEND);
    rig.test.wait("the plain writer to queue", || rig.has_waiting_writer());
    rig.resume_quorum();
    drop([undecided, queued].map(Pending::assert_committed));
    rig.assert_keys(&[1, 2]);
}

#[test]
fn the_pragma_and_the_uri_parameter_override_the_setting() {
    let test = TestCluster::start(1, &[]);
    let file = uri(&test.node(1).database(NAME));
    let open = |parameters: &str| connect(&format!("{file}{parameters}"));
    let set = |db: &Connection, value: &str| {
        let result =
            db.query_row(&format!("PRAGMA quire_pipeline = {value}"), [], |row| row.get::<_, String>(0));
        result.map_err(|error| error.to_string())
    };
    let plain = open("");
    run(&plain, "CREATE TABLE t(k INTEGER PRIMARY KEY)").unwrap();
    assert_eq!([mode(&plain), mode(&open("&pipeline=on"))], ["off", "on"]);
    assert!(set(&plain, "on").unwrap_err().contains("before the connection's first read"));
    assert!(set(&plain, "sometimes").unwrap_err().contains("use on or off"));
    let invalid = host::open(Some(&programs().extension), &format!("{file}&pipeline=sometimes"));
    assert_eq!(error_code(invalid.map_err(|error| error.downcast().unwrap())), ErrorCode::CannotOpen);

    // A connection that was pipelined at its first read can switch at any time.
    let db = open("");
    for value in ["on", "off", "on"] {
        assert_eq!(set(&db, value).unwrap(), value);
        run(&db, APPEND).unwrap();
    }
    assert_eq!(keys(&plain), [1, 2, 3]);

    let config = ["config", "set", "--http-addr", &test.node(1).http, "pipeline"];
    let why = quire_tests::admin::quire_fails(&[&config[..], &["sometimes"]].concat());
    assert!(why.contains("on or off"), "{why}");
    quire_tests::admin::quire_json(&[&config[..], &["on"]].concat());
    test.wait("new connections to be pipelined", || mode(&open("")) == "on");
    assert_eq!([mode(&plain), mode(&open("&pipeline=off")), mode(&open("&mode=ro"))], ["off"; 3]);

    // An open connection reports the current setting, even inside a transaction.
    let by_setting = open("");
    run(&by_setting, &format!("BEGIN IMMEDIATE; {APPEND}")).unwrap();
    quire_tests::admin::quire_json(&[&config[..], &["off"]].concat());
    test.wait("the open connection to report the setting", || mode(&by_setting) == "off");
    run(&by_setting, "COMMIT").unwrap();
}
