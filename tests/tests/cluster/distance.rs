//! Clusters with high network latency and default flags, and failover times.
//!
//! With high latency, round trips dominate, so the tests count those. The fastest of several attempts takes a whole
//! number of round trips plus local processing time.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use anyhow::ensure;
use nix::sys::signal::Signal;
use quire_node::cli::local::LocalNode;
use quire_raft::rng::{Rng, seed};
use quire_tests::admin::quire_json;
use quire_tests::chaos::disk;
use quire_tests::chaos::disk::Disk;
use quire_tests::cluster::{Members as _, NodeState as _, QUICK_ELECTIONS};
use quire_tests::crash::{App, Fixture, have_app};
use quire_tests::{MAX_SCALED_TIMEOUT, breakpoint, http, retry, scaled_timeout, step};
use serde_json::Value;
use std::time::{Duration, Instant};

/// The delay of a packet between two nodes; a round trip takes twice that.
const ONE_WAY_DELAY: Duration = Duration::from_millis(150);

fn term(fixture: &Fixture) -> u64 {
    fixture.test.node(fixture.leader()).raft()["term"].as_u64().unwrap()
}

/// A commit through the extension, in seconds.
fn commit(fixture: &Fixture, app: &mut App) -> f64 {
    let verdict = fixture.write(app);
    assert!(verdict.starts_with("ack "), "{verdict}\n{}", fixture.test.cluster.logs(15));
    verdict.split(' ').nth(2).unwrap().parse().unwrap()
}

/// A read over HTTP, in seconds.
fn read(fixture: &Fixture, node: u64, level: &str) -> f64 {
    let address = &fixture.test.node(node).http;
    let path = format!("/db/query?level={level}&q=SELECT+count(*)+FROM+log");
    let began = Instant::now();
    let response = http::request(address, "GET", &path, &[], b"").unwrap();
    assert!(response.status == 200 && response.body.contains("values"), "{level}: {}", response.body);
    began.elapsed().as_secs_f64()
}

fn sent_bytes(fixture: &Fixture, node: u64) -> f64 {
    let vars = http::get(&fixture.test.node(node).http, "/debug/vars?key=quire_raft_sent_bytes_total").json();
    vars["quire_raft_sent_bytes_total"].as_f64().unwrap()
}

/// Inserts rows of 100 bytes on the leader until it sends each follower at most `limit` bytes per row. Idle traffic is
/// subtracted: a new connection probes the path MTU for several seconds.
fn await_bytes_for_a_row(fixture: &Fixture, leader: u64, app: &mut App, limit: f64) {
    const COMMITS: u32 = 8;
    let sent = || sent_bytes(fixture, leader);
    app.rows("CREATE TABLE wire(id INTEGER PRIMARY KEY, body)").unwrap();
    let measure = |work: &mut dyn FnMut()| {
        let (before, began) = (sent(), Instant::now());
        work();
        (sent() - before, began.elapsed().as_secs_f64())
    };
    let insert = "INSERT INTO wire(body) VALUES (hex(randomblob(50)))";
    // The first entry has no compression history.
    app.rows(insert).unwrap();
    let deadline = Instant::now() + scaled_timeout();
    loop {
        let (bytes, seconds) = measure(&mut || (0..COMMITS).for_each(|_| drop(app.rows(insert).unwrap())));
        let (idle, idle_seconds) = measure(&mut || std::thread::sleep(Duration::from_secs(1)));
        let per_row = (bytes - idle * seconds / idle_seconds) / f64::from(2 * COMMITS);
        if per_row <= limit {
            return println!("  {per_row:.0} bytes to each follower for a row of 100");
        }
        assert!(Instant::now() < deadline, "{per_row:.0} bytes to each follower for a row of 100");
    }
}

/// Waits for an operation that takes fewer than `limit` round trips, and returns how many it took. A busy machine only
/// adds time, so one sample proves that the protocol needs no more.
fn await_round_trips(what: &str, limit: f64, mut seconds: impl FnMut() -> f64) -> f64 {
    let trips = retry(|| {
        let trips = seconds() / (2.0 * ONE_WAY_DELAY.as_secs_f64());
        ensure!(trips < limit, "{what} takes {trips:.2} round trips");
        Ok(trips)
    });
    trips.unwrap()
}

#[test]
fn commits_and_reads_take_few_round_trips() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start_with_latency(&[], ONE_WAY_DELAY);
    if !fixture.can_cut() {
        return;
    }
    let leader = fixture.leader();
    let follower = fixture.followers()[0];
    let mut app = fixture.app(leader);
    let trips = await_round_trips("a commit on the leader", 1.9, || commit(&fixture, &mut app));
    assert!(trips >= 1.0, "a commit on the leader takes {trips:.2} round trips");
    for (level, limit) in [("none", 0.9), ("weak", 1.9), ("linearizable", 2.9), ("strong", 3.9)] {
        let what = format!("a read at level {level} on a follower");
        await_round_trips(&what, limit, || read(&fixture, follower, level));
    }
    await_bytes_for_a_row(&fixture, leader, &mut app, 400.0);
    app.quit();
}

#[test]
fn near_members_get_only_what_has_changed_in_a_page() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&[]);
    let (leader, commits) = (fixture.leader(), 100);
    let mut app = fixture.app(leader);
    // 600 pages exceed the window of the compression, which a busy machine may turn on.
    app.rows(
        "CREATE TABLE wire AS WITH RECURSIVE i(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM i WHERE n < 599) \
         SELECT 1000 AS version, randomblob(3900) AS body FROM i",
    )
    .unwrap();
    let mut change_all = || {
        let before = sent_bytes(&fixture, leader);
        for part in 0..commits {
            app.rows(&format!("UPDATE wire SET version = version + 1 WHERE rowid % {commits} = {part}"))
                .unwrap();
        }
        (sent_bytes(&fixture, leader) - before) / f64::from(2 * 600)
    };
    // The first round fills the caches. Other traffic, such as probes of the MTU, only adds bytes.
    change_all();
    retry(|| {
        let per_page = change_all();
        ensure!(per_page < 1000.0, "{per_page:.0} bytes to each follower for a page");
        Ok(())
    })
    .unwrap();
    app.quit();
}

#[test]
fn default_flags_serve_nodes_that_are_far_apart() {
    if !have_app() {
        return;
    }
    // The startup is part of the test: all three nodes must become voters.
    let mut fixture = Fixture::start_with_latency(&[QUICK_ELECTIONS], ONE_WAY_DELAY);
    if !fixture.can_cut() {
        return;
    }
    let (leader, follower) = (fixture.leader(), fixture.followers()[0]);
    let mut app = fixture.app(leader);
    let mut commits = |fixture: &Fixture| fixture.write(&mut app).starts_with("ack ");
    // A busy machine only adds elections, so one such period proves that the distance causes none.
    fixture.test.wait("ten commits in one term", || {
        let before = term(&fixture);
        (0..10).all(|_| commits(&fixture)) && term(&fixture) == before
    });
    let far = |id: u64| fixture.test.node(leader).store()["round_trips_ms"][id.to_string()].as_f64();
    assert!(far(follower).is_some_and(|ms| ms >= 300.0), "{}", fixture.test.node(leader).store());
    assert_eq!(fixture.test.node(leader).store()["too_far"], Value::Null);

    fixture.test.make_leader(follower);
    fixture.test.wait("a commit through the new leader", || commits(&fixture));
    fixture.test.kill(follower);
    assert_ne!(fixture.leader(), follower);
    fixture.test.wait("a commit after the failover", || commits(&fixture));
    fixture.restart(follower);
    fixture.check();

    // Too much latency for heartbeats, but not for a connection, which is needed to measure it.
    fixture.set_latency(ONE_WAY_DELAY * 7 / 3);
    let is_reported = || {
        fixture.test.node(leader).store()["too_far"]
            .as_str()
            .is_some_and(|why| why.contains("a round trip to"))
    };
    fixture.test.wait("the node to report excessive latency", is_reported);
    app.quit();
}

/// The kernel refuses packets to the dead leader's port, which triggers the election. The election timeout is longer
/// than this test's deadline.
#[test]
fn a_killed_leader_is_replaced_before_the_election_timeout() {
    if !have_app() {
        return;
    }
    let election_timeout = (2 * MAX_SCALED_TIMEOUT).as_millis().to_string();
    let mut fixture = Fixture::start(&["--election-timeout-ms", &election_timeout]);
    for _ in 0..2 {
        let leader = fixture.leader();
        fixture.test.kill(leader);
        let next = fixture.leader();
        assert_ne!(next, leader);
        let mut app = fixture.app(next);
        fixture.must_write(&mut app);
        app.quit();
        fixture.restart(leader);
    }
    fixture.check();
}

#[test]
#[ignore = "a measurement that takes minutes"]
fn times_over_a_distance() {
    for ms in [0, 20, 140, 300] {
        step(&format!("{ms} ms of round trip"), || times(Duration::from_millis(ms) / 2));
    }
}

fn show(what: &str, mut seconds: Vec<f64>) {
    seconds.sort_by(f64::total_cmp);
    let at = |share: usize| 1000.0 * seconds[(seconds.len() * share / 100).min(seconds.len() - 1)];
    println!("  {what}: p50 {:.1} ms, p99 {:.1} ms, of {}", at(50), at(99), seconds.len());
}

/// How long commits and reads take over a distance.
fn times(delay: Duration) {
    const COUNT: usize = 50;
    let fixture = Fixture::start_with_latency(&[QUICK_ELECTIONS], delay);
    assert!(fixture.can_cut(), "needs root and /dev/net/tun");
    let (leader, follower) = (fixture.leader(), fixture.followers()[0]);
    let many = |one: &mut dyn FnMut() -> f64| (0..COUNT).map(|_| one()).collect();
    for (role, node) in [("the leader", leader), ("a follower", follower)] {
        let mut app = fixture.app(node);
        commit(&fixture, &mut app);
        show(&format!("commit on {role}"), many(&mut || commit(&fixture, &mut app)));
        app.quit();
    }
    // A large transaction should saturate the link.
    let mut app = fixture.app(leader);
    app.rows("CREATE TABLE large(body)").unwrap();
    let began = Instant::now();
    app.rows("INSERT INTO large VALUES (randomblob(40000000))").unwrap();
    println!("  a commit of 40 MB on the leader: {:.1} s", began.elapsed().as_secs_f64());
    app.quit();
    for level in ["weak", "linearizable"] {
        show(&format!("{level} read on a follower"), many(&mut || read(&fixture, follower, level)));
    }
}

#[test]
#[ignore = "a measurement that takes minutes"]
fn times_of_failovers() {
    time_failovers(Signal::SIGKILL);
    // A stopped process neither responds nor refuses packets, like a machine that is gone.
    time_failovers(Signal::SIGSTOP);
}

/// Measures the time from a signal to the leader to the next acknowledged write of an app on another node, which writes
/// continuously.
fn time_failovers(signal: Signal) {
    const TRIALS: usize = 50;
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS]);
    let mut seconds = Vec::new();
    for _ in 0..TRIALS {
        let leader = fixture.leader();
        let mut app = fixture.app(fixture.followers()[0]);
        fixture.load(&mut app);
        app.wait_for(&["ack"]);
        let killed = Instant::now();
        fixture.test.node(leader).signal(signal).unwrap();
        // An acknowledgement that was in flight when the leader died doesn't count.
        let back = loop {
            let (at, line) = app.try_wait_for(&["ack"]).unwrap();
            let took = Duration::from_secs_f64(line.split(' ').nth(2).unwrap().parse().unwrap());
            if at.checked_sub(took).is_some_and(|began| began > killed)
                || at > killed + Duration::from_millis(100)
            {
                break at;
            }
        };
        seconds.push((back - killed).as_secs_f64());
        app.kill();
        fixture.test.kill(leader);
        fixture.restart(leader);
        fixture.test.wait("all nodes", || fixture.test.cluster.nodes.iter().all(LocalNode::is_responding));
    }
    show(&format!("from {signal} to the next acknowledged commit"), seconds);
    fixture.check();
}

/// For ten minutes, twelve apps write at full speed on disks that take up to 400 ms to sync. The leader must not
/// change.
#[test]
#[ignore = "a measurement that takes minutes"]
fn leadership_is_stable_under_load_on_slow_disks() {
    const RUN_DURATION: Duration = Duration::from_secs(600);
    const CHANGE_INTERVAL: Duration = Duration::from_secs(5);
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS]);
    let dir = fixture.test.dir.path().to_owned();
    let library = disk::build(&dir).unwrap();
    let mut disks = Vec::new();
    for id in 1..=3 {
        let disk = Disk::create(dir.join(format!("control{id}"))).unwrap();
        fixture.test.stop(id);
        let node = fixture.test.node_mut(id);
        node.env = disk.environment(&library, &node.dir);
        fixture.restart(id);
        disks.push(disk);
    }
    let mut apps: Vec<App> = (0..12).map(|n| fixture.app(1 + n % 3)).collect();
    apps.iter_mut().for_each(|app| fixture.load(app));
    fixture.wait_acks(100);
    let (leader, before) = (fixture.leader(), term(&fixture));
    let (began, mut rng) = (Instant::now(), Rng::new(seed()));
    while began.elapsed() < RUN_DURATION {
        for disk in &disks {
            let sync = rng.pick(&[2, 20, 100, 400]);
            disk.set_latency(Duration::from_millis(sync), Duration::from_micros(100)).unwrap();
        }
        std::thread::sleep(CHANGE_INTERVAL);
        assert_eq!((fixture.leader(), term(&fixture)), (leader, before), "after {:?}", began.elapsed());
    }
    disks.iter().for_each(|disk| disk.heal().unwrap());
    println!("  {} commits in term {before}", fixture.verdicts().acked.len());
    for app in &mut apps {
        app.request("sql SELECT 1", &["loaded"]);
        app.wait_for(&["done"]);
    }
    fixture.check();
}

/// Resent parts have the size that the node has announced to the connection, even if it has chosen a smaller one since.
#[test]
fn a_pipelined_transaction_resumes_with_the_part_size_of_its_connection() {
    if !have_app() {
        return;
    }
    let flags = ["--pipeline on --leader manual --commit-timeout-ms 120000"];
    let mut fixture = Fixture::start_with_latency(&flags, Duration::from_millis(10));
    if !fixture.can_cut() {
        return;
    }
    fixture.test.wait_setting("pipeline", "on");
    let (leader, followers) = fixture.test.roles();
    let (node, other) = (followers[0], followers[1]);
    quire_json(&["remove", &other.to_string(), "--http-addr", &fixture.test.node(leader).http]);
    fixture.test.cluster.forget(other).unwrap();
    fixture.test.wait_voters(&[leader.min(node), leader.max(node)]);
    let is_far = |fixture: &Fixture| {
        let trips = fixture.test.node(node).store()["round_trips_ms"].take();
        trips.as_object().is_some_and(|trips| trips.values().any(|ms| ms.as_f64() >= Some(5.0)))
    };
    fixture.test.wait("the node to measure the distance", || is_far(&fixture));
    let env = breakpoint::environment("part.taken").unwrap();
    let env: Vec<_> = env.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    let mut app = fixture.app_with(node, &env, scaled_timeout().as_secs());
    assert_eq!(app.rows("PRAGMA quire_pipeline").unwrap(), ["on"]);
    app.rows("CREATE TABLE big(body)").unwrap();

    app.send("sql INSERT INTO big VALUES (randomblob(9000000))");
    fixture.test.wait("the app to send its first part", || breakpoint::is_stopped(app.pid()));
    // As the second of two voters, the leader gives up its vote. A sole voter is far from none, so its parts are small.
    fixture.test.stop(leader);
    fixture.test.wait("the node to lead", || fixture.test.node(node).is_leader());
    quire_json(&["remove", &leader.to_string(), "--http-addr", &fixture.test.node(node).http]);
    fixture.test.wait("the node to be alone", || !is_far(&fixture));
    app.signal(Signal::SIGCONT);
    assert_eq!(app.wait_for(&["done", "failed"]), "done", "{}", fixture.test.cluster.logs(15));
    assert_eq!(app.rows("SELECT length(body) FROM big").unwrap(), ["9000000"]);
}
