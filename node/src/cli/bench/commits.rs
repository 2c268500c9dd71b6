//! Commits per second through the VFS, beside plain SQLite with `synchronous=FULL` and beside the least that a commit by a
//! quorum takes ([`super::floor`]).

use super::floor::Floor;
use super::postgres::Postgres;
use super::processor::Spent;
use super::trace::{self, TracedStep};
use super::{CREATE, Scene, Turn, WARM_UP, commit, commits, middle, plain, say, sorted, tell};
use crate::config::args::BenchArgs;
use anyhow::Context as _;
use rusqlite::Connection;
use serde_json::{Value, json};
use std::time::Duration;

/// One turn of each.
struct Row {
    plain: f64,
    floor: f64,
    quire: Turn,
    cost: Cost,
    /// Commits per second of the server that is named.
    other: Option<f64>,
}

/// What commits cost, in total or each.
struct Cost {
    /// Syncs of the leader's log.
    syncs: f64,
    /// Bytes that the leader sent to the others.
    bytes: f64,
    spent: Spent,
}

impl Cost {
    fn so_far(scene: &Scene) -> anyhow::Result<Cost> {
        let vars = scene.cluster.node(scene.leader)?.client().get("/debug/vars")?;
        let counter =
            |name: &str| vars[name].as_f64().with_context(|| format!("the node doesn't count {name}"));
        let (syncs, bytes) =
            (counter("quire_raft_log_syncs_total")?, counter("quire_raft_sent_bytes_total")?);
        Ok(Cost { syncs, bytes, spent: Spent::so_far(scene)? })
    }

    /// The cost of each commit since then.
    fn since(&self, before: &Cost, commits: f64) -> Cost {
        Cost {
            syncs: (self.syncs - before.syncs) / commits,
            bytes: (self.bytes - before.bytes) / commits,
            spent: self.spent.since(before.spent, commits),
        }
    }
}

pub(super) fn measure(args: &BenchArgs) -> anyhow::Result<Value> {
    let other = args.beside.as_deref().map(Postgres::connect).transpose()?;
    let scene = Scene::start(args.app.extension.as_deref(), args.nodes, &[])?;
    let node = if args.follower { scene.follower() } else { Some(scene.leader) };
    let quire = scene.open(node.context("--follower needs more than one node")?, "bench")?;
    prepare(&quire)?;
    let plain = plain(scene.dir.path())?;
    prepare(&plain)?;
    let mut floor = Floor::start(scene.dir.path(), args.nodes)?;
    Turn::take(WARM_UP, || floor.commit())?;
    let length = Duration::from_secs(args.seconds);
    let mut rows = Vec::new();
    for _ in 0..args.turns {
        let plain = commits(&plain, length)?.per_second;
        let floor = Turn::take(length, || floor.commit())?.per_second;
        let before = Cost::so_far(&scene)?;
        let quire = commits(&quire, length)?;
        let cost = Cost::so_far(&scene)?.since(&before, quire.latencies.len() as f64);
        let other = other.as_ref().map(|other| other.ask(false, 1, length)).transpose()?;
        let row = Row { plain, floor, quire, cost, other };
        if !args.app.json {
            row.tell(args.nodes)?;
        }
        rows.push(row);
    }
    let ratios = sorted(rows.iter().map(|row| row.quire.per_second / row.plain));
    let of_plain = middle(ratios.iter().copied());
    let of_floor = middle(rows.iter().map(|row| row.quire.per_second / row.floor));
    let to_other =
        other.map(|_| middle(rows.iter().filter_map(|row| Some(row.quire.per_second / row.other?))));
    let beside = to_other.map_or(String::new(), |ratio| format!(", {ratio:.2} times PostgreSQL"));
    tell!(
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
    fn tell(&self, nodes: u32) -> std::io::Result<()> {
        let Row { plain, floor, quire, cost, other } = self;
        let beside = other.map_or(String::new(), |other| format!("   PostgreSQL {other:>6.0}/s"));
        say!(
            "plain FULL {plain:>6.0}/s   floor {floor:>6.0}/s{beside}   quire on {nodes} nodes {:>6.0}/s: \
             {:.2} of plain, {:.2} of the floor   p50 {:?} p99 {:?} p99.9 {:?}",
            quire.per_second,
            quire.per_second / plain,
            quire.per_second / floor,
            quire.at(0.5),
            quire.at(0.99),
            quire.at(0.999),
        );
        let (milliseconds, switches) = cost.spent.total();
        say!(
            "    each commit: {milliseconds:.2} ms of processor time and {switches:.0} switches, of app and nodes; \
             {:.1} syncs and {:.0} bytes sent by the leader",
            cost.syncs,
            cost.bytes,
        );
        Ok(())
    }

    fn json(&self) -> Value {
        let Row { plain, floor, quire, cost, other } = self;
        json!({ "plain_per_second": plain, "floor_per_second": floor, "quire_per_second": quire.per_second,
            "beside_per_second": other,
            "p50_us": quire.micros(0.5), "p99_us": quire.micros(0.99), "p99_9_us": quire.micros(0.999),
            "syncs_per_commit": cost.syncs, "sent_bytes_per_commit": cost.bytes,
            "processor_per_commit": cost.spent })
    }
}

/// Shows when the steps of a commit happen.
pub(super) fn trace(args: &BenchArgs) -> anyhow::Result<Value> {
    let scene = Scene::start(args.app.extension.as_deref(), args.nodes, &["--log", trace::LOG])?;
    let quire = scene.open(scene.leader, "bench")?;
    prepare(&quire)?;
    let mut times = Vec::new();
    Turn::take(Duration::from_secs(args.seconds), || {
        let began = trace::now();
        commit(&quire)?;
        times.push((began, trace::now()));
        Ok(())
    })?;
    let steps = trace::steps(&scene.cluster, scene.leader, &times)?;
    if !args.app.json {
        say!("µs after the app began; logging the steps takes time, too");
        say!("medians of {:>6} commits   of the slowest hundredth", times.len());
        for TracedStep { what, micros, slowest } in &steps {
            say!("{micros:>25} {slowest:>26}  {what}");
        }
    }
    Ok(json!({ "nodes": args.nodes, "steps": steps }))
}

/// Creates the table, and warms up.
fn prepare(connection: &Connection) -> anyhow::Result<()> {
    connection.execute_batch(CREATE)?;
    commits(connection, WARM_UP).map(drop)
}
