//! Apps that crash, pause, fork or disconnect in the middle of a transaction. The node completes what the cluster has
//! committed, and admits the next writer.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_raft::rng::{Rng, seed};
use quire_tests::crash::{App, Fixture, have_app};
use quire_tests::{step, was_killed};

/// The app's fault points in commit order, and whether the transaction has committed at each. `None`: either outcome is
/// possible.
const POINTS: [(&str, Option<bool>); 6] = [
    ("commit.begin", Some(false)),
    ("commit.sent", None),
    ("commit.decided", Some(true)),
    ("commit.framed", Some(true)),
    ("release.published", Some(true)),
    ("release.unlocked", Some(true)),
];

#[test]
fn commits_survive_app_crashes_and_pauses() {
    if !have_app() {
        return;
    }
    let fixture = Fixture::start(&[]);
    let mut watcher = fixture.app(fixture.leader());
    step("each fault point", || fault_points(&fixture, &mut watcher));
    step("random kills", || random_kills(&fixture, &mut watcher));
    step("paused in a transaction", || paused(&fixture, &mut watcher));
    step("paused, then killed", || paused_then_killed(&fixture, &mut watcher));
    step("forks", || forks(&fixture, &mut watcher));
    step("a child outlives it", || outlived(&fixture, &mut watcher));
    step("closes in a transaction", || closes(&fixture, &mut watcher));
    watcher.quit();
}

/// Checks that another app sees a consistent state and can write immediately.
fn assert_writable(fixture: &Fixture, other: &mut App) {
    // In one statement: the node may complete the dead app's commit at any time.
    let is_consistent = other.number("SELECT (SELECT count(*) FROM log) = 4 * n FROM total");
    assert_eq!(is_consistent, 1, "a partial transaction is visible");
    fixture.must_write(other);
}

fn fault_points(fixture: &Fixture, watcher: &mut App) {
    for (point, committed) in POINTS {
        for pass in [1, 3] {
            let fault = format!("{point}:{pass}");
            let mut app = fixture.app_with(fixture.leader(), &[("QUIRE_FAULT", &fault)], 15);
            for _ in 1..pass {
                fixture.must_write(&mut app);
            }
            let n = fixture.number();
            app.send(&format!("write {n}"));
            assert!(was_killed(app.wait_exit()), "{fault}");
            {
                let mut verdicts = fixture.verdicts();
                assert!(!verdicts.acked.contains(&n), "{fault}: acknowledged after the app was killed");
                match committed {
                    Some(true) => verdicts.acked.insert(n),
                    Some(false) => verdicts.refused.insert(n),
                    None => false,
                };
            }
            assert_writable(fixture, watcher);
            let mut next = fixture.app(fixture.leader());
            assert_writable(fixture, &mut next);
            next.quit();
        }
        fixture.check();
    }
}

fn random_kills(fixture: &Fixture, watcher: &mut App) {
    let mut rng = Rng::new(seed());
    for round in 0..30 {
        let mut app = fixture.app(fixture.leader());
        fixture.load(&mut app);
        // The sleep only randomizes the time of the kill.
        std::thread::sleep(rng.millis(0, 120));
        app.kill();
        if round % 5 == 0 {
            assert_writable(fixture, watcher);
        }
    }
    assert_writable(fixture, watcher);
    fixture.check();
}

fn paused(fixture: &Fixture, watcher: &mut App) {
    let mut app = fixture.app(fixture.leader());
    let held = fixture.number();
    app.request(&format!("hold {held}"), &["held"]);
    app.signal(Signal::SIGSTOP);
    // Others time out on this database, and for this one only.
    let mut contender = fixture.app_with(fixture.leader(), &[], 1);
    let verdict = fixture.write(&mut contender);
    assert!(verdict.starts_with("busy "), "{verdict}");
    watcher.number("SELECT count(*) FROM log");
    let other = fixture.test.node(fixture.leader()).database("other");
    fixture.open_file(&mut contender, &other, 15);
    for statement in
        ["CREATE TABLE IF NOT EXISTS t(a)", "INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (2)"]
    {
        contender.rows(statement).unwrap();
    }
    contender.quit();
    app.signal(Signal::SIGCONT);
    let verdict = app.request("commit", &["ack", "busy", "refused", "unknown"]);
    assert!(verdict.starts_with("ack "), "{verdict}");
    assert_writable(fixture, watcher);
    app.quit();
}

fn paused_then_killed(fixture: &Fixture, watcher: &mut App) {
    let mut app = fixture.app(fixture.leader());
    let held = fixture.number();
    app.request(&format!("hold {held}"), &["held"]);
    app.signal(Signal::SIGSTOP);
    app.kill();
    fixture.verdicts().refused.insert(held);
    assert_writable(fixture, watcher);
    fixture.check();
}

fn forks(fixture: &Fixture, watcher: &mut App) {
    let mut app = fixture.app(fixture.leader());
    fixture.must_write(&mut app);
    app.request("fork", &["childdone"]);
    fixture.must_write(&mut app);
    // The child closes a connection in the middle of a transaction that is the parent's.
    let held = fixture.number();
    app.request(&format!("hold {held}"), &["held"]);
    app.request("fork", &["childdone"]);
    let verdict = app.request("commit", &["ack", "busy", "refused", "unknown"]);
    assert!(verdict.starts_with("ack "), "{verdict}");
    fixture.must_write(&mut app);
    assert_writable(fixture, watcher);
    app.quit();
    fixture.check();
}

/// A child that was forked during a transaction holds none of its locks, whether the parent commits or dies.
fn outlived(fixture: &Fixture, watcher: &mut App) {
    for commits in [true, false] {
        let mut app = fixture.app(fixture.leader());
        fixture.must_write(&mut app);
        let held = fixture.number();
        app.request(&format!("hold {held}"), &["held"]);
        let child = app.request("beget", &["child"]);
        let child = Pid::from_raw(child.split(' ').nth(1).unwrap().parse().unwrap());
        if commits {
            let verdict = app.request("commit", &["ack", "busy", "refused", "unknown"]);
            assert!(verdict.starts_with("ack "), "{verdict}");
            app.request(&format!("hold {}", fixture.number()), &["held"]);
        } else {
            fixture.verdicts().refused.insert(held);
        }
        app.kill();
        kill(child, None).expect("the child is alive");
        assert_writable(fixture, watcher);
        assert_writable(fixture, watcher);
        kill(child, Signal::SIGKILL).unwrap();
    }
    fixture.check();
}

fn closes(fixture: &Fixture, watcher: &mut App) {
    let mut app = fixture.app(fixture.leader());
    let held = fixture.number();
    app.request(&format!("hold {held}"), &["held"]);
    app.quit();
    fixture.verdicts().refused.insert(held);
    assert_writable(fixture, watcher);
    let transactions = fixture.check();
    println!("{transactions} transactions");
}
