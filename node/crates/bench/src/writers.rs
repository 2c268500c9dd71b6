//! `quire bench writers`: the cost of writing on a follower, of taking turns between two nodes, and the gain
//! of several databases. One-row commits through the VFS on a temporary cluster; each turn measures, in this
//! order:
//!
//! - a writer on the leader, then one on a follower, each alone;
//! - both, one commit each in turn: the lease changes hands before every commit;
//! - one database, then several at the same time, each with a writer of its own on the leader.
//!
//! Figures are comparable only within one run. With `--workers`, [`super::workers`] runs instead.

use super::workload::ONE_PAGE;
use super::{
    CREATE, Round, Testbed, WARM_UP, commits, concurrent_commits, median_of, millis, print_line_unless,
};
use crate::args::BenchWritersArgs;
use anyhow::Context as _;
use rusqlite::Connection;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The median commit latencies and the throughput of one turn.
#[derive(Serialize)]
struct Figures {
    leader_p50_ms: f64,
    follower_p50_ms: f64,
    alternating_p50_ms: f64,
    /// How much longer a commit takes after a commit of another node.
    hand_over_ms: f64,
    one_per_second: f64,
    many_per_second: f64,
}

pub(super) fn measure(args: &BenchWritersArgs) -> anyhow::Result<Value> {
    let round_trip = Duration::from_millis(args.round_trip_ms);
    let testbed = Testbed::with_round_trip(args.app.extension.as_deref(), args.nodes, &[], round_trip)?;
    let (leader, follower) = (testbed.leader, testbed.follower().context("--nodes must be at least 2")?);
    let on_leader = testbed.open(leader, "bench")?;
    let on_follower = testbed.open(follower, "bench")?;
    let mut many = Vec::new();
    for n in 0..args.databases {
        many.push(testbed.open(leader, &format!("bench{n}"))?);
    }
    for connection in many.iter().chain([&on_leader]) {
        connection.execute_batch(CREATE)?;
    }
    commits(&on_leader, WARM_UP)?;
    commits(&on_follower, WARM_UP)?;

    let length = Duration::from_secs(args.seconds);
    let mut turns = Vec::new();
    for _ in 0..args.turns {
        let leader_p50_ms = millis(commits(&on_leader, length)?.quantile(0.5));
        let follower_p50_ms = millis(commits(&on_follower, length)?.quantile(0.5));
        let alternating_p50_ms = millis(alternating(&on_leader, &on_follower, length)?.quantile(0.5));
        let turn = Figures {
            leader_p50_ms,
            follower_p50_ms,
            alternating_p50_ms,
            hand_over_ms: alternating_p50_ms - (leader_p50_ms + follower_p50_ms) / 2.0,
            one_per_second: concurrently(&mut many[..1], length)?,
            many_per_second: concurrently(&mut many, length)?,
        };
        print_line_unless!(
            args.app.json,
            "p50 on the leader {:.2} ms, on a follower {:.2} ms ({:.2} times), alternating {:.2} ms: hand-over {:.2} ms   \
             1 database {:.0}/s, {} {:.0}/s ({:.2} times)",
            turn.leader_p50_ms,
            turn.follower_p50_ms,
            turn.follower_p50_ms / turn.leader_p50_ms,
            turn.alternating_p50_ms,
            turn.hand_over_ms,
            turn.one_per_second,
            args.databases,
            turn.many_per_second,
            turn.many_per_second / turn.one_per_second,
        );
        turns.push(turn);
    }
    let follower = median_of(turns.iter().map(|turn| turn.follower_p50_ms / turn.leader_p50_ms));
    let hand_over = median_of(turns.iter().map(|turn| turn.hand_over_ms));
    let relative = median_of(turns.iter().map(|turn| turn.hand_over_ms / turn.leader_p50_ms));
    let parallel = median_of(turns.iter().map(|turn| turn.many_per_second / turn.one_per_second));
    print_line_unless!(
        args.app.json,
        "medians of {} turns: a follower's commit takes {follower:.2} times a leader's; a hand-over {hand_over:.2} ms, \
         {relative:.2} times a leader's commit; {} databases {parallel:.2} times the commits of one",
        turns.len(),
        args.databases
    );
    Ok(
        json!({ "nodes": args.nodes, "databases": args.databases, "turns": turns, "follower_to_leader": follower,
        "hand_over_ms": hand_over, "hand_over_to_leader": relative, "many_to_one": parallel,
        "round_trip_ms": args.round_trip_ms }),
    )
}

fn alternating(one: &Connection, other: &Connection, length: Duration) -> anyhow::Result<Round> {
    let mut writers = [one, other].into_iter().cycle();
    Round::measure(length, || writers.next().map_or(Ok(()), |app| ONE_PAGE.commit(app)))
}

/// The total commits per second of all writers.
fn concurrently(writers: &mut [Connection], length: Duration) -> anyhow::Result<f64> {
    let began = Instant::now();
    let count: usize = concurrent_commits(writers, length)?.iter().map(|round| round.latencies.len()).sum();
    Ok(count as f64 / began.elapsed().as_secs_f64())
}
