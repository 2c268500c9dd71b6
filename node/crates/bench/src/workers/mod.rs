//! `quire bench writers --workers N`: how one-row commits to one database scale with the number of writers, with and
//! without pipelining. Each writer is a thread with its own connection.
//!
//! Each turn measures every [`Case`] with `pipeline=off` and with `pipeline=on`; which comes first alternates from
//! turn to turn. Each measurement opens new connections, so that one mode's connections can't affect the other mode. A
//! failed statement fails the run.

mod report;

use super::postgres::Postgres;
use super::{CREATE, Round, Testbed, WARM_UP, concurrent_commits, millis, reads};
use crate::args::BenchWritersArgs;
use anyhow::{Context as _, ensure};
use rusqlite::Connection;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const DATABASE: &str = "bench";
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// Rows that the table starts with, and that the reader reads.
const ROWS: u32 = 10_000;

/// Which connections a measurement uses, and on which nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Case {
    LeaderOne,
    LeaderMany,
    FollowerOne,
    FollowerMany,
    /// The writers are assigned to all nodes, round-robin.
    Spread,
    /// One reader on the leader, and no writer.
    Reader,
}

const CASES: [Case; 6] =
    [Case::LeaderOne, Case::LeaderMany, Case::FollowerOne, Case::FollowerMany, Case::Spread, Case::Reader];

/// A value without pipelining and with it.
#[derive(Clone, Copy, Serialize)]
struct Modes<T> {
    off: T,
    on: T,
}

/// The result of one measurement, aggregated over all its connections.
#[derive(Clone, Copy, Serialize)]
struct Figures {
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    /// The smallest fraction of all statements that one node completed. Nodes without connections don't count.
    smallest_node_share: f64,
}

#[derive(Serialize)]
struct Turn {
    cases: BTreeMap<Case, Modes<Figures>>,
    /// Commits per second of the `--beside` server, with as many clients as there are writers.
    beside_per_second: Option<f64>,
}

pub(super) fn measure(args: &BenchWritersArgs, workers: usize) -> anyhow::Result<Value> {
    let other = args.beside.as_deref().map(Postgres::connect).transpose()?;
    let round_trip = Duration::from_millis(args.round_trip_ms);
    let testbed = Testbed::with_round_trip(args.app.extension.as_deref(), args.nodes, &[], round_trip)?;
    let (leader, follower) = (testbed.leader, testbed.follower().context("--nodes must be at least 2")?);
    let setup = testbed.open(leader, DATABASE)?;
    setup.execute_batch(CREATE)?;
    reads::fill(&setup, ROWS)?;
    drop(setup);
    testbed.cluster.wait_applied(DATABASE)?;

    let length = Duration::from_secs(args.seconds);
    let spread: Vec<u64> = testbed.cluster.ids().into_iter().cycle().take(workers).collect();
    let run = |case: Case, pipeline: &str| {
        let figures = match case {
            Case::LeaderOne => write(&testbed, &[leader], pipeline, length),
            Case::LeaderMany => write(&testbed, &vec![leader; workers], pipeline, length),
            Case::FollowerOne => write(&testbed, &[follower], pipeline, length),
            Case::FollowerMany => write(&testbed, &vec![follower; workers], pipeline, length),
            Case::Spread => write(&testbed, &spread, pipeline, length),
            Case::Reader => read(&testbed, pipeline, length),
        };
        figures.with_context(|| format!("{}, pipeline={pipeline}", report::label(case, workers)))
    };
    let mut turns = Vec::new();
    for number in 1..=args.turns {
        let mut cases = BTreeMap::new();
        for case in CASES {
            // Fields are evaluated in the order in which they are written.
            let modes = match number % 2 {
                1 => Modes { off: run(case, "off")?, on: run(case, "on")? },
                _ => Modes { on: run(case, "on")?, off: run(case, "off")? },
            };
            cases.insert(case, modes);
        }
        ensure!(testbed.cluster.wait_leader()? == leader, "the leader changed during turn {number}");
        let beside_per_second =
            other.as_ref().map(|other| other.measure(false, workers, length)).transpose()?;
        let turn = Turn { cases, beside_per_second };
        if !args.app.json {
            report::print_turn(number, &turn, workers)?;
        }
        turns.push(turn);
    }
    report::summarize(args, workers, &turns)
}

/// Measures concurrent commits, with one writer on each entry of `nodes`.
fn write(testbed: &Testbed, nodes: &[u64], pipeline: &str, length: Duration) -> anyhow::Result<Figures> {
    let writers = nodes.iter().map(|&node| open(testbed, node, pipeline));
    let mut writers = writers.collect::<anyhow::Result<Vec<_>>>()?;
    concurrent_commits(&mut writers, WARM_UP)?;
    let began = Instant::now();
    let rounds = concurrent_commits(&mut writers, length)?;
    let took = began.elapsed();
    let mut by_node: BTreeMap<u64, usize> = BTreeMap::new();
    for (&node, round) in nodes.iter().zip(&rounds) {
        *by_node.entry(node).or_default() += round.latencies.len();
    }
    let all = Round::new(rounds.into_iter().flat_map(|round| round.latencies).collect(), took);
    let fewest = by_node.into_values().min().unwrap_or_default();
    Ok(Figures::new(&all, fewest as f64 / all.latencies.len() as f64))
}

fn read(testbed: &Testbed, pipeline: &str, length: Duration) -> anyhow::Result<Figures> {
    let reader = open(testbed, testbed.leader, pipeline)?;
    reads::point_reads(&reader, ROWS, WARM_UP)?;
    Ok(Figures::new(&reads::point_reads(&reader, ROWS, length)?, 1.0))
}

fn open(testbed: &Testbed, node: u64, pipeline: &str) -> anyhow::Result<Connection> {
    let connection = testbed.open_with(node, DATABASE, &format!("&pipeline={pipeline}"))?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    Ok(connection)
}

impl Figures {
    fn new(round: &Round, smallest_node_share: f64) -> Figures {
        let (p50_ms, p99_ms) = (millis(round.quantile(0.5)), millis(round.quantile(0.99)));
        Figures { per_second: round.per_second, p50_ms, p99_ms, smallest_node_share }
    }
}
