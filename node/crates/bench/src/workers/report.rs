//! Medians and ratios of the turns, as text and as JSON. Each ratio is the median of the ratios within a turn.

use super::{CASES, Case, Figures, Modes, Turn};
use crate::args::BenchWritersArgs;
use crate::median_of;
use quire_node_terminal::print_line;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// One case over all turns.
#[derive(Serialize)]
struct Summary {
    #[serde(flatten)]
    medians: Modes<Figures>,
    on_to_off: f64,
    /// For several writers: their rate divided by the rate of one writer in the same mode.
    many_to_one: Option<Modes<f64>>,
    /// For several writers: their rate divided by the rate of the `--beside` server.
    to_beside: Option<Modes<f64>>,
}

pub(super) fn label(case: Case, workers: usize) -> String {
    match case {
        Case::LeaderOne => "1 writer on the leader".to_owned(),
        Case::LeaderMany => format!("{workers} writers on the leader"),
        Case::FollowerOne => "1 writer on a follower".to_owned(),
        Case::FollowerMany => format!("{workers} writers on a follower"),
        Case::Spread => format!("{workers} writers on all nodes"),
        Case::Reader => "1 reader on the leader".to_owned(),
    }
}

pub(super) fn print_turn(number: u32, turn: &Turn, workers: usize) -> std::io::Result<()> {
    print_line!("turn {number}");
    for (&case, modes) in &turn.cases {
        print_line!("{}", row(case, workers, modes));
    }
    print_beside(turn.beside_per_second, workers)
}

/// Prints the medians and ratios, unless JSON is requested, and returns them with the turns.
pub(super) fn summarize(args: &BenchWritersArgs, workers: usize, turns: &[Turn]) -> anyhow::Result<Value> {
    let cases = BTreeMap::from(CASES.map(|case| (case, Summary::new(case, turns))));
    let beside =
        args.beside.as_ref().map(|_| median_of(turns.iter().filter_map(|turn| turn.beside_per_second)));
    if !args.app.json {
        print_line!(
            "medians of {} turns, with {} ms added to each round trip",
            turns.len(),
            args.round_trip_ms
        );
        for (&case, summary) in &cases {
            print_line!("{}", row(case, workers, &summary.medians));
        }
        print_beside(beside, workers)?;
        print_line!("ratios");
        for (&case, summary) in &cases {
            print_line!("{:>27}: {}", label(case, workers), summary.ratios());
        }
    }
    Ok(json!({ "nodes": args.nodes, "workers": workers, "round_trip_ms": args.round_trip_ms, "cases": cases,
        "beside_per_second": beside, "turns": turns }))
}

impl Summary {
    fn new(case: Case, turns: &[Turn]) -> Summary {
        let one_writer = match case {
            Case::LeaderMany | Case::Spread => Some(Case::LeaderOne),
            Case::FollowerMany => Some(Case::FollowerOne),
            Case::LeaderOne | Case::FollowerOne | Case::Reader => None,
        };
        let rates = |turn: &Turn, case: Case| {
            let Modes { off, on } = turn.cases[&case];
            Modes { off: off.per_second, on: on.per_second }
        };
        let to_one = turns.iter().filter_map(|turn| Some((rates(turn, case), rates(turn, one_writer?))));
        let to_beside = turns.iter().filter_map(|turn| {
            let beside = one_writer.and(turn.beside_per_second)?;
            Some((rates(turn, case), Modes { off: beside, on: beside }))
        });
        let (off, on): (Vec<_>, Vec<_>) =
            turns.iter().map(|turn| (turn.cases[&case].off, turn.cases[&case].on)).unzip();
        Summary {
            medians: Modes { off: medians(&off), on: medians(&on) },
            on_to_off: median_of(on.iter().zip(&off).map(|(on, off)| on.per_second / off.per_second)),
            many_to_one: median_ratios(to_one),
            to_beside: median_ratios(to_beside),
        }
    }

    fn ratios(&self) -> String {
        let mut parts = vec![format!("on to off {:.2}", self.on_to_off)];
        for (baseline, ratios) in [("one writer", self.many_to_one), ("PostgreSQL", self.to_beside)] {
            parts.extend(ratios.map(|Modes { off, on }| format!("to {baseline}: off {off:.2}, on {on:.2}")));
        }
        parts.join("   ")
    }
}

fn medians(turns: &[Figures]) -> Figures {
    Figures {
        per_second: median_of(turns.iter().map(|turn| turn.per_second)),
        p50_ms: median_of(turns.iter().map(|turn| turn.p50_ms)),
        p99_ms: median_of(turns.iter().map(|turn| turn.p99_ms)),
        smallest_node_share: median_of(turns.iter().map(|turn| turn.smallest_node_share)),
    }
}

/// The median ratios of rates to their baselines; `None` without any.
fn median_ratios(pairs: impl Iterator<Item = (Modes<f64>, Modes<f64>)>) -> Option<Modes<f64>> {
    let (off, on): (Vec<f64>, Vec<f64>) =
        pairs.map(|(rate, baseline)| (rate.off / baseline.off, rate.on / baseline.on)).unzip();
    if off.is_empty() {
        return None;
    }
    Some(Modes { off: median_of(off.into_iter()), on: median_of(on.into_iter()) })
}

fn row(case: Case, workers: usize, modes: &Modes<Figures>) -> String {
    let [off, on] = [modes.off, modes.on].map(|Figures { per_second, p50_ms, p99_ms, .. }| {
        format!("{per_second:>7.0}/s, p50 {p50_ms:>7.3} ms, p99 {p99_ms:>8.3} ms")
    });
    let shares = match case {
        Case::Spread => format!(
            "   smallest share of a node: off {:.2}, on {:.2}",
            modes.off.smallest_node_share, modes.on.smallest_node_share
        ),
        _ => String::new(),
    };
    format!("{:>27}: off {off}   on {on}{shares}", label(case, workers))
}

fn print_beside(per_second: Option<f64>, workers: usize) -> std::io::Result<()> {
    if let Some(per_second) = per_second {
        let label = format!("{workers} clients of PostgreSQL");
        print_line!("{label:>27}:     {per_second:>7.0}/s");
    }
    Ok(())
}
