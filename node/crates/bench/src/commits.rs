//! Commits per second through the VFS, compared with plain SQLite with `synchronous=FULL` and with the minimum cost
//! of a quorum commit ([`super::floor`]).

use super::floor::Floor;
use super::postgres::Postgres;
use super::processor::ClusterUsage;
use super::trace::{self, TracedStep};
use super::workload::{ONE_PAGE, ORM, Workload};
use super::{Round, Testbed, WARM_UP, calls, median_of, plain, print_line, print_line_unless, sorted};
use crate::args::BenchArgs;
use anyhow::Context as _;
use quire_node_util::allocator::COUNT_VARIABLE;
use rusqlite::Connection;
use serde_json::{Value, json};
use std::array::from_fn;
use std::time::Duration;

/// The results of one turn: plain SQLite, the floor, Quire, and the `--beside` server.
struct Row {
    plain: f64,
    floor: f64,
    quire: Round,
    cost: Cost,
    /// System calls of each commit, if they were counted.
    calls: Option<f64>,
    /// Commits per second of the `--beside` server.
    other: Option<f64>,
}

/// The cost of commits, in total or per commit.
struct Cost {
    /// The leader's [`COUNTERS`].
    leader: [f64; 4],
    /// The [`COUNTERS`], summed over all nodes.
    all: [f64; 4],
    usage: ClusterUsage,
}

/// Counters in `/debug/vars`. Nodes count `allocations` only with `--calls`.
const COUNTERS: [&str; 4] = [
    "quire_raft_log_syncs_total",
    "quire_raft_sent_packets_total",
    "quire_raft_sent_bytes_total",
    "allocations",
];

impl Cost {
    fn so_far(testbed: &Testbed) -> anyhow::Result<Cost> {
        let (mut leader, mut all) = ([0.0; 4], [0.0; 4]);
        for node in &testbed.cluster.nodes {
            let vars = node.client().get("/debug/vars")?;
            let counts = COUNTERS.map(|name| vars[name].as_f64().unwrap_or_default());
            all = from_fn(|n| all[n] + counts[n]);
            if node.id == testbed.leader {
                leader = counts;
            }
        }
        Ok(Cost { leader, all, usage: ClusterUsage::so_far(testbed)? })
    }

    /// The cost per commit since `before`.
    fn since(&self, before: &Cost, commits: f64) -> Cost {
        Cost {
            leader: from_fn(|n| (self.leader[n] - before.leader[n]) / commits),
            all: from_fn(|n| (self.all[n] - before.all[n]) / commits),
            usage: self.usage.since(before.usage, commits),
        }
    }
}

pub(super) fn measure(args: &BenchArgs) -> anyhow::Result<Value> {
    let workload = workload_of(args);
    let other = args.beside.as_deref().map(|url| Postgres::with_workload(url, workload)).transpose()?;
    let testbed = Testbed::start(
        args.app.extension.as_deref(),
        args.nodes,
        args.calls.then_some((COUNT_VARIABLE, "1")).as_slice(),
    )?;
    let node = if args.follower { testbed.follower() } else { Some(testbed.leader) };
    let quire = testbed.open(node.context("--follower needs more than one node")?, "bench")?;
    prepare(&quire, workload)?;
    let plain = plain(testbed.dir.path())?;
    prepare(&plain, workload)?;
    let mut floor = Floor::start(testbed.dir.path(), args.nodes)?;
    Round::measure(WARM_UP, || floor.commit())?;
    let length = Duration::from_secs(args.seconds);
    let mut rows = Vec::new();
    for _ in 0..args.turns {
        let plain = Round::measure(length, || workload.commit(&plain))?.per_second;
        let floor = Round::measure(length, || floor.commit())?.per_second;
        let before = Cost::so_far(&testbed)?;
        let turn = || Round::measure(length, || workload.commit(&quire));
        let (quire, calls) = match args.calls {
            true => calls::during(&testbed, turn).map(|(turn, calls)| (turn, Some(calls)))?,
            false => (turn()?, None),
        };
        let count = quire.latencies.len() as f64;
        let (cost, calls) = (Cost::so_far(&testbed)?.since(&before, count), calls.map(|calls| calls / count));
        let other = other.as_ref().map(|other| other.measure(false, 1, length)).transpose()?;
        let row = Row { plain, floor, quire, cost, calls, other };
        if !args.app.json {
            row.print(args.nodes)?;
        }
        rows.push(row);
    }
    let ratios = sorted(rows.iter().map(|row| row.quire.per_second / row.plain));
    let of_plain = median_of(ratios.iter().copied());
    let of_floor = median_of(rows.iter().map(|row| row.quire.per_second / row.floor));
    let to_other =
        other.map(|_| median_of(rows.iter().filter_map(|row| Some(row.quire.per_second / row.other?))));
    let beside = to_other.map_or(String::new(), |ratio| format!(", {ratio:.2} times PostgreSQL"));
    print_line_unless!(
        args.app.json,
        "medians of {} turns: {of_plain:.2} of plain SQLite, {of_floor:.2} of the floor{beside}",
        rows.len()
    );
    let turns: Vec<_> = rows.iter().map(|row| (row.plain, row.quire.per_second)).collect();
    let details: Vec<_> = rows.iter().map(Row::json).collect();
    Ok(json!({ "nodes": args.nodes, "turns": turns, "ratios": ratios, "median_ratio": of_plain,
        "median_ratio_to_floor": of_floor, "median_ratio_to_beside": to_other, "details": details }))
}

impl Row {
    fn print(&self, nodes: u32) -> std::io::Result<()> {
        let Row { plain, floor, quire, cost, calls, other } = self;
        let beside = other.map_or(String::new(), |other| format!("   PostgreSQL {other:>6.0}/s"));
        print_line!(
            "plain FULL {plain:>6.0}/s   floor {floor:>6.0}/s{beside}   quire on {nodes} nodes {:>6.0}/s: \
             {:.2} of plain, {:.2} of the floor   p50 {:?} p99 {:?} p99.9 {:?}",
            quire.per_second,
            quire.per_second / plain,
            quire.per_second / floor,
            quire.quantile(0.5),
            quire.quantile(0.99),
            quire.quantile(0.999),
        );
        let (milliseconds, switches) = cost.usage.total();
        let [syncs, packets, bytes, allocations] = cost.all;
        let calls = calls
            .map(|calls| format!(", {calls:.0} system calls, {allocations:.0} allocations in the nodes"));
        print_line!(
            "    each commit, app and nodes together: {milliseconds:.2} ms of processor time, {switches:.0} switches, \
             {syncs:.1} syncs, {packets:.1} packets with {bytes:.0} bytes{}",
            calls.unwrap_or_default()
        );
        Ok(())
    }

    fn json(&self) -> Value {
        let Row { plain, floor, quire, cost, calls, other } = self;
        let ([leader_syncs, _, leader_bytes, _], [syncs, packets, bytes, allocations]) =
            (cost.leader, cost.all);
        json!({ "plain_per_second": plain, "floor_per_second": floor, "quire_per_second": quire.per_second,
            "beside_per_second": other,
            "p50_us": quire.micros(0.5), "p99_us": quire.micros(0.99), "p99_9_us": quire.micros(0.999),
            "syncs_per_commit": leader_syncs, "sent_bytes_per_commit": leader_bytes,
            "all_nodes_per_commit": { "syncs": syncs, "packets": packets, "sent_bytes": bytes,
                "allocations": calls.and(Some(allocations)) },
            "system_calls_per_commit": calls,
            "processor_per_commit": cost.usage })
    }
}

/// Shows when the steps of a commit happen.
pub(super) fn trace(args: &BenchArgs) -> anyhow::Result<Value> {
    let testbed =
        Testbed::start(args.app.extension.as_deref(), args.nodes, &[("QUIRE_LOG", trace::LOG_FILTER)])?;
    let quire = testbed.open(testbed.leader, "bench")?;
    let workload = workload_of(args);
    prepare(&quire, workload)?;
    let mut times = Vec::new();
    Round::measure(Duration::from_secs(args.seconds), || {
        let began = trace::now();
        workload.commit(&quire)?;
        times.push((began, trace::now()));
        Ok(())
    })?;
    let steps = trace::steps(&testbed.cluster, testbed.leader, &times)?;
    if !args.app.json {
        print_line!("µs after the app began; logging the steps takes time, too");
        print_line!("medians of {:>6} commits   of the slowest hundredth", times.len());
        for TracedStep { what, micros, slowest } in &steps {
            print_line!("{micros:>25} {slowest:>26}  {what}");
        }
    }
    Ok(json!({ "nodes": args.nodes, "steps": steps }))
}

fn workload_of(args: &BenchArgs) -> Workload {
    if args.orm { ORM } else { ONE_PAGE }
}

/// Creates the table, and warms up.
fn prepare(connection: &Connection, workload: Workload) -> anyhow::Result<()> {
    connection.execute_batch(workload.create)?;
    Round::measure(WARM_UP, || workload.commit(connection)).map(drop)
}
