//! Nodes that are killed, paused or lose their quorum while attached apps write continuously.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::Signal;
use quire_raft::rng::{Rng, seed};
use quire_tests::cluster::{NodeState as _, QUICK_ELECTIONS};
use quire_tests::crash::{App, DATABASE, Fixture, have_app};
use quire_tests::{is_long, retry, step, was_killed};
use std::thread::sleep;
use std::time::{Duration, Instant};

const VERDICTS: [&str; 4] = ["ack", "busy", "refused", "unknown"];

#[test]
fn commits_survive_node_crashes_and_pauses() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS, "--commit-timeout-ms", "3000"]);
    step("the leader is killed under load", || leader_killed(&mut fixture));
    step("a follower is killed under load", || follower_killed(&mut fixture));
    step("fault points of a follower", || follower_points(&mut fixture));
    step("fault points of a leader", || leader_points(&mut fixture));
    step("restarted while an app commits", || restarted_in_commit(&mut fixture));
    step("a paused leader", || leader_paused(&mut fixture));
    step("no quorum", || no_quorum(&mut fixture));
    step("no quorum, and the leader restarts", || leader_restarts_without_quorum(&mut fixture));
    println!("{} transactions", fixture.check());
}

#[test]
fn random_nodes_are_killed_under_load() {
    if !have_app() {
        return;
    }
    let mut fixture = Fixture::start(&[QUICK_ELECTIONS, "--commit-timeout-ms", "3000"]);
    let mut rng = Rng::new(seed());
    let mut apps: Vec<App> = (1..=3).map(|id| fixture.app_with(id, &[], 1)).collect();
    for app in &mut apps {
        fixture.load(app);
    }
    let rounds = if is_long("QUIRE_STORAGE") { 200 } else { 30 };
    for round in 0..rounds {
        let id = rng.below(3) + 1;
        fixture.test.kill(id);
        // The sleep only randomizes the downtime.
        sleep(rng.millis(0, 400));
        let replaced = rng.below(3) == 0;
        if replaced {
            // No app is attached when the node restarts, so it rebuilds the WAL instead of resuming.
            std::mem::replace(&mut apps[id as usize - 1], fixture.idle_app()).kill();
        }
        fixture.test.start_node(id);
        if replaced {
            let app = &mut apps[id as usize - 1];
            fixture.open(app, id, 1);
            fixture.load(app);
        }
        if round % 3 == 2 {
            fixture.wait_acks(5);
        }
    }
    for app in &mut apps {
        app.request("stop", &["loaded"]);
    }
    println!("{} transactions", fixture.check());
    let verdicts = fixture.verdicts();
    println!(
        "acked {}, refused {}, unknown {}",
        verdicts.acked.len(),
        verdicts.refused.len(),
        verdicts.unknown.len()
    );
}

/// Starts a write on each app. Returns the first app whose commit is acknowledged, with its node.
fn first_to_write<'a>(fixture: &Fixture, apps: &'a mut [(u64, App)]) -> &'a mut (u64, App) {
    let write = |(_, app): &mut (u64, App)| {
        let number = fixture.number();
        app.send(&format!("write {number}"));
        number
    };
    let numbers: Vec<u64> = apps.iter_mut().map(write).collect();
    let mut first = None;
    fixture.test.wait("a commit on another node", || {
        first = numbers.iter().position(|number| fixture.verdicts().acked.contains(number));
        first.is_some()
    });
    &mut apps[first.unwrap()]
}

/// Starts an app on each follower, with a busy timeout that outlasts a failover.
fn stand_by(fixture: &Fixture) -> Vec<(u64, App)> {
    fixture.followers().into_iter().map(|id| (id, fixture.app_with(id, &[], 60))).collect()
}

fn leader_killed(fixture: &mut Fixture) {
    let mut times = Vec::new();
    let mut slowest: f64 = 0.0;
    for _ in 0..5 {
        let leader = fixture.leader();
        let mut app = fixture.app_with(leader, &[], 2);
        fixture.load(&mut app);
        fixture.wait_acks(20);
        let mut others = stand_by(fixture);
        let began = Instant::now();
        fixture.test.kill(leader);
        let (new, first) = first_to_write(fixture, &mut others);
        let (time, _) = first.try_wait_for(&["ack"]).unwrap();
        times.push(time.duration_since(began).as_secs_f64());
        // The dead node's app doesn't hang: its COMMIT returns, and its reads still work. It then moves to the new
        // leader.
        let line = app.request("stop", &["loaded"]);
        slowest = slowest.max(app.slowest());
        assert!(app.number("SELECT count(*) FROM log") > 0, "{line}");
        fixture.open(&mut app, *new, 15);
        fixture.must_write(&mut app);
        drop(others);
        fixture.restart(leader);
    }
    times.sort_by(f64::total_cmp);
    println!("failover: median {:.2} s, max {:.2} s of {times:.2?}", times[2], times[4]);
    println!("slowest verdict of an app whose node was killed: {slowest:.2} s");
    fixture.check();
}

fn follower_killed(fixture: &mut Fixture) {
    let mut app = fixture.app(fixture.leader());
    fixture.load(&mut app);
    let follower = fixture.followers()[0];
    fixture.test.kill(follower);
    fixture.wait_acks(30);
    fixture.restart(follower);
    fixture.wait_acks(10);
    app.request("stop", &["loaded"]);
    fixture.check();
}

fn follower_points(fixture: &mut Fixture) {
    for (point, pass) in
        [("apply.framed", 1), ("apply.indexed", 3), ("apply.published", 1), ("apply.framed", 3)]
    {
        let fault = format!("{point}:{pass}");
        let node = fixture.followers()[0];
        fixture.restart_with(node, &fault);
        // Some cases have a reader attached to the node that crashes.
        let mut reader = (pass == 3).then(|| fixture.app(node));
        let before = reader.as_mut().map(|reader| {
            reader.rows("BEGIN").unwrap();
            reader.number("SELECT count(*) FROM log")
        });
        let mut app = fixture.app(fixture.leader());
        // It may publish several commits at once.
        let status = retry(|| {
            fixture.must_write(&mut app);
            fixture.test.cluster.wait_exit(node, Duration::ZERO)
        });
        assert!(was_killed(status.unwrap()), "{fault}");
        fixture.must_write(&mut app);
        app.quit();
        fixture.restart(node);
        if let (Some(reader), Some(before)) = (&mut reader, before) {
            assert_eq!(reader.number("SELECT count(*) FROM log"), before, "{fault}: its snapshot");
            reader.rows("COMMIT").unwrap();
        }
        fixture.check();
    }
}

fn leader_points(fixture: &mut Fixture) {
    for point in ["gate.decided", "apply.indexed", "apply.published"] {
        let node = fixture.followers()[0];
        fixture.restart_with(node, point);
        fixture.test.make_leader(node);
        let mut reader = fixture.app(node);
        reader.number("SELECT count(*) FROM log");
        let n = fixture.number();
        if point == "gate.decided" {
            // The node crashes before it responds to the app, and restarts while the app waits.
            let mut app = fixture.app(node);
            app.send(&format!("write {n}"));
            fixture.test.wait_killed(node);
            reader.number("SELECT count(*) FROM log");
            fixture.test.start_node(node);
            let verdict = app.wait_for(&VERDICTS);
            println!("{point}: {verdict}");
            fixture.wait_ready(node);
            assert!(!verdict.starts_with("refused "), "{verdict}");
            app.quit();
        } else {
            // The app dies, so the leader's applier has to publish the commit.
            let mut app = fixture.app_with(node, &[("QUIRE_FAULT", "commit.decided")], 15);
            app.send(&format!("write {n}"));
            assert!(was_killed(app.wait_exit()));
            fixture.test.wait_killed(node);
            reader.number("SELECT count(*) FROM log");
            fixture.restart(node);
        }
        fixture.verdicts().acked.insert(n);
        fixture.check();
        assert!(reader.number("SELECT count(*) FROM log") > 0);
    }
}

fn restarted_in_commit(fixture: &mut Fixture) {
    for round in 0..3 {
        let leader = fixture.leader();
        let mut reader = fixture.app(leader);
        let mut app = fixture.app_with(leader, &[], 2);
        fixture.load(&mut app);
        fixture.wait_acks(10 + round);
        fixture.test.kill(leader);
        let before = reader.number("SELECT count(*) FROM log");
        fixture.test.start_node(leader);
        app.request("stop", &["loaded"]);
        println!("slowest verdict: {:.2} s", app.slowest());
        fixture.wait_ready(leader);
        assert!(reader.number("SELECT count(*) FROM log") >= before);
        // On the same connections, once the node leads again.
        fixture.test.make_leader(leader);
        fixture.must_write_with_retries(&mut app);
        fixture.must_write(&mut reader);
    }
    fixture.check();
}

fn leader_paused(fixture: &mut Fixture) {
    let leader = fixture.leader();
    let mut app = fixture.app_with(leader, &[], 2);
    let mut reader = fixture.app(leader);
    fixture.load(&mut app);
    fixture.wait_acks(10);
    let mut others = stand_by(fixture);
    let paused = Instant::now();
    fixture.test.node(leader).signal(Signal::SIGSTOP).unwrap();
    let (_, first) = first_to_write(fixture, &mut others);
    first.wait_for(&["ack"]);
    for _ in 0..5 {
        fixture.must_write(first);
    }
    assert!(reader.number("SELECT count(*) FROM log") > 0);
    // The pause is the scenario.
    sleep(Duration::from_secs(5).saturating_sub(paused.elapsed()));
    fixture.test.node(leader).signal(Signal::SIGCONT).unwrap();
    fixture.must_write(first);
    app.request("stop", &["loaded"]);
    println!("slowest verdict: {:.2} s", app.slowest());
    drop(others);
    fixture.check();
    // Whether it leads again or not.
    fixture.must_write_with_retries(&mut app);
}

fn no_quorum(fixture: &mut Fixture) {
    let leader = fixture.leader();
    let mut app = fixture.app_with(leader, &[], 4);
    fixture.must_write(&mut app);
    let followers = fixture.followers();
    for &id in &followers {
        fixture.test.kill(id);
    }
    for _ in 0..2 {
        let verdict = fixture.write(&mut app);
        assert!(!verdict.starts_with("ack "), "{verdict}");
        println!("without a quorum: {verdict}");
        assert!(app.number("SELECT count(*) FROM log") > 0);
    }
    for &id in &followers {
        fixture.test.start_node(id);
    }
    fixture.check();
    fixture.test.make_leader(leader);
    fixture.must_write_with_retries(&mut app);
    app.quit();
}

/// Without a quorum, the app's outcome query can't be resolved. That must not leave the node with a pending transaction
/// that blocks writers forever.
fn leader_restarts_without_quorum(fixture: &mut Fixture) {
    let leader = fixture.leader();
    let mut app = fixture.app(leader);
    let n = fixture.number();
    app.request(&format!("hold {n}"), &["held"]);
    let followers = fixture.followers();
    for &id in &followers {
        fixture.test.kill(id);
    }
    app.send("commit");
    fixture.test.wait("the transaction to be proposed", || {
        let raft = fixture.test.node(leader).raft();
        raft["last_log_index"].as_u64() > raft["commit_index"].as_u64()
    });
    fixture.test.kill(leader);
    fixture.test.start_node(leader);
    let verdict = app.wait_for(&VERDICTS);
    println!("the leader restarted without a quorum: {verdict}");
    assert!(!verdict.starts_with("ack "), "{verdict}");
    assert!(app.number("SELECT count(*) FROM log") > 0);
    for &id in &followers {
        fixture.test.start_node(id);
    }
    fixture.leader();
    fixture.test.wait_applied(DATABASE);
    fixture.test.make_leader(leader);
    fixture.must_write(&mut app);
    app.quit();
    fixture.check();
}
