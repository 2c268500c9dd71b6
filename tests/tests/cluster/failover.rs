//! Transactions survive a leader change: an app that never retries sees only a delay.
//!
//! In most tests, an app on one follower has the lease while an app on the other follower waits for it. If the waiting
//! one went first under the new leader, the transaction would be refused.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_tests::admin::quire_json;
use quire_tests::chaos::links::Link;
use quire_tests::chaos::net::Network;
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS, TestCluster};
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::hosts::rows;
use quire_tests::http::{connect, get, ok, send};
use quire_tests::released::previous;
use quire_tests::{breakpoint, scaled_timeout};
use serde_json::Value;
use std::time::{Duration, Instant};

/// The election timeout keeps the leader on a busy machine, but allows a quick failover.
const FLAGS: &[&str] = &[
    "--heartbeat-ms 150 --election-timeout-ms 1500 --commit-timeout-ms 60000",
    "--leader manual --part-kib 64",
];
const VERDICTS: &[&str] = &["ack", "busy", "refused", "unknown"];
/// The id of a read replica that joins the three voters.
const REPLICA: u64 = 4;
const CHANGES: [Change; 4] = [Change::Transfer, Change::Stop, Change::Kill, Change::Freeze];

/// How a leader loses its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Transfer,
    Stop,
    Kill,
    Freeze,
}

/// One leader change, and the roles of the nodes before it.
struct Round<'a> {
    fixture: &'a mut Fixture,
    change: Change,
    leader: u64,
    /// The follower whose app has the lease.
    holder: u64,
    /// The other follower, which a transfer goes to.
    other: u64,
}

impl Round<'_> {
    fn new(fixture: &mut Fixture, change: Change) -> Round<'_> {
        fixture.test.wait_applied(DATABASE);
        let (leader, followers) = fixture.test.roles();
        println!("{change:?} of node {leader}");
        Round { fixture, change, leader, holder: followers[0], other: followers[1] }
    }

    fn signal(&self, node: u64, signal: Signal) {
        self.fixture.test.node(node).signal(signal).unwrap();
    }

    fn freeze(&self, node: u64) {
        self.signal(node, Signal::SIGSTOP);
        let pid = self.fixture.test.node(node).pid().unwrap();
        self.fixture.test.wait("the node to stop", || breakpoint::is_stopped(pid));
    }

    fn app(&self, node: u64) -> App {
        self.fixture.app_with(node, &[], scaled_timeout().as_secs())
    }

    /// An app on the holder's node that stops at this fault point.
    fn app_with_breakpoint(&self, point: &str) -> App {
        let env = breakpoint::environment(point).unwrap();
        let env: Vec<_> = env.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        self.fixture.app_with(self.holder, &env, scaled_timeout().as_secs())
    }

    fn wait_breakpoint(&self, app: &App) {
        self.fixture.test.wait("the app's breakpoint", || breakpoint::is_stopped(app.pid()));
    }

    /// Runs a transaction up to its COMMIT.
    fn hold(&self, app: &mut App) {
        let held = app.request(&format!("hold {}", self.fixture.number()), &["held", "busy"]);
        assert!(held.starts_with("held "), "{held}");
    }

    /// An app on the other follower that waits for the lease.
    fn waiter(&self) -> App {
        let mut app = self.app(self.other);
        app.send(&format!("write {}", self.fixture.number()));
        let leader = self.fixture.test.node(self.leader);
        self.fixture.test.wait("the writer to queue", || leader.database_status(DATABASE)["waiting"] == 1);
        app
    }

    /// Asks the leader, which may be frozen, for a transfer. It refuses if it hasn't heard from its successor.
    fn request_transfer(&self) {
        let mut stream = connect(&self.fixture.test.node(self.leader).http, scaled_timeout()).unwrap();
        let body = format!(r#"{{"id":"{}"}}"#, self.other);
        send(&mut stream, "POST", "/leader?wait", &[], body.as_bytes()).unwrap();
        self.signal(self.leader, Signal::SIGCONT);
        let _ = quire_tests::http::read(&mut stream);
    }

    /// Changes the leader. If it is frozen, it learns of a transfer or a stop as it continues.
    fn change_leader(&mut self) {
        match self.change {
            Change::Transfer => {
                self.request_transfer();
                self.fixture.test.make_leader(self.other);
            }
            Change::Stop => {
                self.signal(self.leader, Signal::SIGTERM);
                self.signal(self.leader, Signal::SIGCONT);
                let test = &mut self.fixture.test;
                assert!(test.wait_exit(self.leader).success(), "{}", test.cluster.logs(15));
            }
            Change::Kill => self.fixture.test.kill(self.leader),
            Change::Freeze => self.signal(self.leader, Signal::SIGSTOP),
        }
        let test = &self.fixture.test;
        let mut others = test.cluster.ids();
        others.retain(|id| *id != self.leader);
        test.wait("another leader", || others.iter().any(|id| test.node(*id).is_leader()));
    }

    fn assert_acknowledged(&self, app: &mut App) {
        let verdict = app.wait_for(VERDICTS);
        let logs = self.fixture.test.cluster.logs(25);
        assert!(verdict.starts_with("ack "), "{:?}: {verdict}\n{logs}", self.change);
    }

    /// The transactions that the holder's node has resumed since it started.
    fn resumed(&self) -> u64 {
        quire_tests::http::resumed_transactions(&self.fixture.test.node(self.holder).http, scaled_timeout())
            .unwrap()
    }

    /// Brings the old leader back, and checks all replicas. A frozen one still has the proposals that were sent to it.
    fn finish(self) {
        match self.change {
            Change::Transfer => {}
            Change::Stop | Change::Kill => self.fixture.restart(self.leader),
            Change::Freeze => self.signal(self.leader, Signal::SIGCONT),
        }
        let test = &self.fixture.test;
        // A node that restarts at once may win the election.
        let is_current = |id| id != self.leader || self.change == Change::Kill;
        test.wait("the old leader to rejoin", || test.node(self.leader).leader().is_some_and(is_current));
        self.fixture.check();
    }
}

/// Runs `scenario` for each kind of change, on one cluster.
fn for_each_change(scenario: impl Fn(&mut Round<'_>)) {
    for_each_change_on(|| TestCluster::start(3, FLAGS), scenario);
}

fn for_each_change_on(start: impl FnOnce() -> TestCluster, scenario: impl Fn(&mut Round<'_>)) {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::on(start());
    for change in CHANGES {
        let mut round = Round::new(&mut fixture, change);
        scenario(&mut round);
        round.finish();
    }
}

/// The app's transaction begins under one leader, and reaches its COMMIT under the next.
fn commit_after_the_change(round: &mut Round<'_>, mut app: App) {
    round.hold(&mut app);
    let mut waiter = round.waiter();
    round.change_leader();
    app.send("commit");
    round.assert_acknowledged(&mut app);
    round.assert_acknowledged(&mut waiter);
    app.quit();
}

/// The app commits while the leader is frozen, so the change finds the proposal in flight.
fn commit_during_the_change(round: &mut Round<'_>, mut app: App) {
    round.hold(&mut app);
    let mut waiter = round.waiter();
    round.freeze(round.leader);
    app.request("commit", &["sent"]);
    round.change_leader();
    round.assert_acknowledged(&mut app);
    round.assert_acknowledged(&mut waiter);
    app.quit();
}

#[test]
fn an_open_transaction_commits() {
    for_each_change(|round| commit_after_the_change(round, round.app(round.holder)));
}

#[test]
fn an_open_transaction_outlasts_consecutive_changes() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(FLAGS);
    let mut round = Round::new(&mut fixture, Change::Transfer);
    let mut app = round.app(round.holder);
    round.hold(&mut app);
    let mut waiter = round.waiter();
    for node in [round.other, round.holder, round.leader] {
        round.fixture.test.make_leader(node);
    }
    round.change = Change::Kill;
    round.change_leader();
    app.send("commit");
    round.assert_acknowledged(&mut app);
    round.assert_acknowledged(&mut waiter);
    round.finish();
}

/// A member that doesn't respond at once may still hold the lease, so the next writer goes ahead only after a timeout.
#[test]
fn a_new_leader_waits_for_a_stalled_holder() {
    if !have_app() {
        return;
    }
    let log = "--log warn,quire_node_engine::cluster::holders=debug";
    let mut fixture = Fixture::start(&[FLAGS, &[log]].concat());
    let round = Round::new(&mut fixture, Change::Transfer);
    let test = &round.fixture.test;
    test.wait("the followers to connect", || is_measured(test, round.other, round.holder));
    let mut app = round.app(round.holder);
    round.hold(&mut app);
    let mut waiter = round.waiter();

    let began = Instant::now();
    round.freeze(round.holder);
    test.wait("the transfer", || {
        round.request_transfer();
        test.node(round.other).is_leader()
    });
    round.assert_acknowledged(&mut waiter);
    let log = test.node(round.other).log();
    let has_waited = log.contains(r#"previous lease holders: Unavailable("timed out"#);
    // After two election timeouts without a leader, as on a stalled machine, the wait is rightly left out.
    assert!(has_waited || began.elapsed() > Duration::from_millis(2500), "{log}");

    round.signal(round.holder, Signal::SIGCONT);
    let verdict = app.request("commit", VERDICTS);
    assert!(verdict.starts_with("refused "), "{verdict}");
    round.finish();
}

/// Whether `node` has measured its round trip to `member`, and so is connected to it.
fn is_measured(test: &TestCluster, node: u64, member: u64) -> bool {
    test.node(node).store()["round_trips_ms"][member.to_string()].is_number()
}

/// Three voters, and a read replica whose packets take `delay` in each direction. `None` if that can't be set up.
fn with_distant_replica(flags: &[&str], delay: Duration) -> Option<Fixture> {
    let mut fixture = have_app().then(|| Fixture::start_partitionable(flags))?;
    let network = fixture.network.as_mut()?;
    let cluster = &mut fixture.test.cluster;
    assert_eq!(cluster.add().unwrap(), REPLICA);
    let replica = cluster.node_mut(REPLICA).unwrap();
    replica.set_flags(&[flags, &["--non-voter"]].concat());
    network.attach(replica).unwrap();
    for (from, to) in (1..=3).flat_map(|voter| [(voter, REPLICA as u8), (REPLICA as u8, voter)]) {
        network.links().set(from, to, Link { delay, ..Link::default() });
    }
    Network::start_node(Some(network), cluster, REPLICA).unwrap();
    fixture.wait_ready(REPLICA);
    let is_measured = |id| is_measured(&fixture.test, id, REPLICA);
    fixture.test.wait("all voters to measure the distance", || (1..=3).all(is_measured));
    Some(fixture)
}

/// The replica's heartbeats take longer than the voters' liveness timeout.
#[test]
fn a_distant_read_replica_keeps_its_lease_while_another_writer_waits() {
    let flags = [QUICK_ELECTIONS, "--leader manual"];
    let Some(mut fixture) = with_distant_replica(&flags, Duration::from_millis(280)) else { return };
    let round = Round::new(&mut fixture, Change::Transfer);
    let mut app = round.app(REPLICA);
    let status = || round.fixture.test.node(round.leader).database_status(DATABASE);
    let mut commits = || {
        round.hold(&mut app);
        let (before, mut waiter) = (status()["index"].take(), round.app(round.other));
        waiter.send(&format!("write {}", round.fixture.number()));
        round.fixture.test.wait("the holder to be probed, or to lose its lease", || {
            let now = status();
            now["index"] != before || now["writer"]["pid"] == app.pid().as_raw()
        });
        let verdict = app.request("commit", VERDICTS);
        waiter.wait_for(VERDICTS);
        verdict.starts_with("ack ")
    };
    // A busy machine can only end leases early, so one such series is proof.
    round.fixture.test.wait("three commits in a row", || (0..3).all(|_| commits()));
}

/// A new leader's wait for lease holders allows for the round trip to read replicas as well as to voters.
#[test]
fn an_open_transaction_on_a_distant_read_replica_commits() {
    let Some(mut fixture) = with_distant_replica(FLAGS, Duration::from_millis(200)) else { return };
    for change in [Change::Transfer, Change::Freeze] {
        let mut round = Round::new(&mut fixture, change);
        (round.holder, round.other) = (REPLICA, round.holder);
        let app = round.app(REPLICA);
        commit_after_the_change(&mut round, app);
        round.finish();
    }
}

#[test]
fn an_open_transaction_of_a_released_extension_commits() {
    let Some(released) = previous() else { return };
    for_each_change(|round| {
        commit_after_the_change(round, round.fixture.app_with_extension(&released.extension, round.holder));
    });
}

#[test]
fn a_transaction_in_flight_commits_once() {
    for_each_change(|round| {
        let (mut app, resumed) = (round.app_with_breakpoint("commit.sent"), round.resumed());
        round.hold(&mut app);
        let mut waiter = round.waiter();
        round.freeze(round.leader);
        app.send("commit");
        round.wait_breakpoint(&app);
        app.signal(Signal::SIGCONT);
        round.change_leader();
        round.assert_acknowledged(&mut app);
        round.assert_acknowledged(&mut waiter);
        // A leader that hands over may still commit it.
        if matches!(round.change, Change::Kill | Change::Freeze) {
            assert!(round.resumed() > resumed);
        }
    });
}

/// The leader dies while it applies the transaction, which a quorum has by then.
#[test]
fn a_transaction_that_the_dead_leader_committed_is_not_sent_again() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(FLAGS);
    let node = fixture.followers()[0];
    fixture.test.wait_applied(DATABASE);
    fixture.restart_with(node, "apply.framed");
    fixture.test.make_leader(node);
    let round = Round::new(&mut fixture, Change::Kill);
    let mut app = round.app(round.holder);
    round.hold(&mut app);
    app.send("commit");
    round.fixture.test.wait_killed(node);
    round.assert_acknowledged(&mut app);
    assert_eq!(round.resumed(), 0);
    round.finish();
    assert_eq!(fixture.check(), 1);
}

/// Begins a transaction of about 16 parts, and stops its app when the leader has taken three.
fn send_first_parts(round: &Round<'_>) -> App {
    let mut app = round.app_with_breakpoint("part.taken:3");
    round.hold(&mut app);
    app.rows("CREATE TABLE IF NOT EXISTS big(change, body)").unwrap();
    app.rows(&format!("INSERT INTO big VALUES ('{:?}', randomblob(1000000))", round.change)).unwrap();
    app.send("commit");
    round.wait_breakpoint(&app);
    app
}

fn assert_has_large_row(round: &Round<'_>) {
    let sql = format!("SELECT length(body) FROM big WHERE change = '{:?}'", round.change);
    assert_eq!(rows(&round.fixture.test.node(round.holder).database(DATABASE), &sql), ["1000000"]);
}

#[test]
fn a_large_transaction_with_a_part_in_flight_commits_once() {
    for_each_change(|round| {
        let mut app = send_first_parts(round);
        let mut waiter = round.waiter();
        round.freeze(round.leader);
        app.signal(Signal::SIGCONT);
        round.change_leader();
        round.assert_acknowledged(&mut app);
        round.assert_acknowledged(&mut waiter);
        assert_has_large_row(round);
    });
}

/// No other writer waits here, as a stopped app has no priority.
#[test]
fn a_large_transaction_continues_under_the_next_leader() {
    for_each_change(|round| {
        let mut app = send_first_parts(round);
        round.change_leader();
        app.signal(Signal::SIGCONT);
        round.assert_acknowledged(&mut app);
        assert_has_large_row(round);
    });
}

#[test]
fn a_write_transaction_that_changes_nothing_commits() {
    for is_in_flight in [false, true] {
        for_each_change(|round| {
            let mut app = round.app(round.holder);
            app.rows("BEGIN IMMEDIATE").unwrap();
            app.rows("DELETE FROM log WHERE n < 0").unwrap();
            let mut waiter = round.waiter();
            if is_in_flight {
                round.freeze(round.leader);
                app.send("sql COMMIT");
            }
            round.change_leader();
            if !is_in_flight {
                app.send("sql COMMIT");
            }
            assert_eq!(app.wait_for(&["done", "failed"]), "done", "{:?}", round.change);
            round.assert_acknowledged(&mut waiter);
        });
    }
}

#[test]
fn an_open_transaction_of_a_supervised_program_commits() {
    for_each_change(|round| commit_after_the_change(round, round.fixture.supervised_app(round.holder)));
}

#[test]
fn a_transaction_in_flight_of_a_supervised_program_commits_once() {
    for_each_change(|round| commit_during_the_change(round, round.fixture.supervised_app(round.holder)));
}

/// Runs `scenario` with an app under `quire run --single`, whose claim outlasts only a quick election.
fn for_each_change_with_single_app(scenario: fn(&mut Round<'_>, App)) {
    let start = || TestCluster::start(3, &[QUICK_ELECTIONS, "--leader manual"]);
    for_each_change_on(start, |round| {
        // Each round has its own name, so that none waits for an earlier claim to expire.
        let app = round.fixture.single_app(round.holder, &format!("{:?}", round.change).to_lowercase());
        scenario(round, app);
    });
}

#[test]
fn an_open_transaction_of_a_single_instance_app_commits() {
    for_each_change_with_single_app(commit_after_the_change);
}

#[test]
fn a_transaction_in_flight_of_a_single_instance_app_commits_once() {
    for_each_change_with_single_app(commit_during_the_change);
}

/// The app's node misses the election, and another writer commits. Its own node is the deposed leader, or a follower.
#[test]
fn a_transaction_is_refused_if_another_writer_committed_first() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(FLAGS);
    for (change, is_in_flight) in
        [(Change::Freeze, false), (Change::Freeze, true), (Change::Transfer, false), (Change::Transfer, true)]
    {
        let round = Round::new(&mut fixture, change);
        let node = if change == Change::Freeze { round.leader } else { round.holder };
        let (mut app, mut other) = (round.app(node), round.app(round.other));
        round.hold(&mut app);
        round.freeze(node);
        if is_in_flight {
            app.request("commit", &["sent"]);
        }
        if change == Change::Transfer {
            let http = &round.fixture.test.node(round.leader).http;
            quire_json(&["leader", "--to", &round.other.to_string(), "--http-addr", http]);
        }
        round.fixture.must_write(&mut other);
        round.signal(node, Signal::SIGCONT);
        if !is_in_flight {
            app.send("commit");
        }
        let verdict = app.wait_for(VERDICTS);
        assert!(verdict.starts_with("refused "), "{change:?}: {verdict}");
        round.fixture.must_write(&mut app);
        round.finish();
    }
}

/// The short form of `tests/measure/failover.py`.
fn write_through_the_change(round: &mut Round<'_>) {
    let mut apps: Vec<_> =
        [round.holder, round.other].repeat(3).into_iter().map(|node| round.app(node)).collect();
    apps.iter_mut().for_each(|app| round.fixture.load(app));
    let wait_commits = |round: &Round<'_>| {
        for app in &apps {
            let goal = app.verdicts("ack") + 3;
            round.fixture.test.wait("each writer to commit", || app.verdicts("ack") >= goal);
        }
    };
    wait_commits(round);
    round.change_leader();
    wait_commits(round);
    for mut app in apps {
        app.request("sql SELECT 1", &["done"]);
        let is_failure = |line: &String| VERDICTS[1..].iter().any(|verdict| line.starts_with(verdict));
        let failures: Vec<_> = app.lines().into_iter().filter(is_failure).collect();
        assert!(failures.is_empty(), "{:?}: {failures:#?}", round.change);
    }
}

#[test]
fn writers_that_never_retry_see_no_error() {
    for_each_change(write_through_the_change);
}

#[test]
fn a_transaction_over_several_http_requests_commits() {
    for_each_change(|round| {
        let http = round.fixture.test.node(round.holder).http.clone();
        let begun: Value =
            serde_json::from_str(&ok(&http, &format!("/tx?db={DATABASE}&idle=60s"), "")).unwrap();
        let (path, table) = (format!("/tx/{}", begun["id"].as_str().unwrap()), format!("{:?}", round.change));
        ok(&http, &format!("{path}/execute"), &format!(r#"["CREATE TABLE {table}(x)"]"#));
        let mut waiter = round.waiter();
        round.change_leader();
        let committed = ok(&http, &format!("{path}/commit"), "");
        assert!(!committed.contains("error"), "{committed}");
        round.assert_acknowledged(&mut waiter);
        let database = round.fixture.test.node(round.holder).database(DATABASE);
        assert_eq!(rows(&database, &format!("SELECT count(*) FROM {table}")), ["0"]);
    });
}

/// No election follows, so no new lease can save the transaction.
#[test]
fn a_transaction_outlasts_a_short_loss_of_the_quorum() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(FLAGS);
    let round = Round::new(&mut fixture, Change::Transfer);
    let (test, leader) = (&round.fixture.test, round.fixture.test.node(round.leader));
    let (mut app, mut waiter) = (round.app(round.leader), round.app(round.leader));
    round.hold(&mut app);
    waiter.send(&format!("write {}", round.fixture.number()));
    test.wait("the writer to queue", || leader.database_status(DATABASE)["waiting"] == 1);
    [round.holder, round.other].into_iter().for_each(|node| round.freeze(node));
    test.wait("the quorum to be lost", || get(&leader.http, "/readyz").status == 503);
    app.request("commit", &["sent"]);
    [round.holder, round.other].into_iter().for_each(|node| round.signal(node, Signal::SIGCONT));
    round.assert_acknowledged(&mut app);
    round.assert_acknowledged(&mut waiter);
    fixture.check();
}

#[test]
fn pipelined_writers_that_never_retry_see_no_error() {
    for_each_change_on(|| TestCluster::start_pipelined(3, FLAGS), write_through_the_change);
}
