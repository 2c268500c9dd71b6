//! The archive under chaos: its store fails intermittently ([`super::store`]) while one client inserts and counts
//! rows. At the end, earlier states are restored by log index and by time. `quire restore` verifies each one's
//! checksum, and its row count must match the client's.

use super::http_client;
use super::idle::{IDLE, SELECT_COMMITS};
use super::nodes::Nodes;
use super::run::Shared;
use super::store::Store;
use super::workload::{BANK, MAIN};
use crate::deadline::OutputInTime as _;
use crate::hosts::rows;
use crate::wait;
use anyhow::{Context as _, ensure};
use quire_node::{now, rfc3339};
use quire_raft::rng::Rng;
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

/// The counting client's database.
pub const COUNTED: &str = "counted";
/// Its schema.
pub const TABLE: &str = "CREATE TABLE t(n INTEGER PRIMARY KEY, body)";

/// Clocks that differ by less are taken as the same (`cluster::clocks`), in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 600;

/// The row count after an insert.
#[derive(Clone, Copy, Debug)]
pub struct Count {
    rows: u64,
    /// The insert's log index.
    entry: u64,
    /// When the insert was sent and acknowledged, in milliseconds since 1970.
    sent: u64,
    done: u64,
}

/// The counts of a run.
#[derive(Debug, Default)]
pub struct Counts {
    counts: Vec<Count>,
    /// The number of inserts with an unknown outcome after the last count.
    unknown: u64,
}

/// Inserts rows until the run ends, and counts them.
pub fn count(shared: &Shared) -> Counts {
    const INSERT: &str = r#"["INSERT INTO t(body) VALUES (randomblob(300))", "SELECT count(*) FROM t"]"#;
    let (mut rng, mut counts, mut rows, mut unknown) = (Rng::new(shared.seed), Vec::new(), 0, 0);
    while !shared.should_stop() {
        sleep(Duration::from_millis(rng.below(20)));
        let Some(endpoint) = shared.endpoint(rng.index(shared.slots())) else { continue };
        let path = format!("/db/request?db={COUNTED}&transaction&raft_index&timeout=8s");
        let sent = now();
        let response =
            http_client::post(&endpoint, &path, INSERT).ok().filter(|response| response.status == 200);
        let response: Value =
            response.and_then(|response| serde_json::from_str(&response.body).ok()).unwrap_or_default();
        let found = response["results"][1]["values"][0][0].as_u64().zip(response["raft_index"].as_u64());
        let Some((found, entry)) = found else {
            // The insert may still have committed.
            unknown += 1;
            continue;
        };
        if !(rows + 1..=rows + 1 + unknown).contains(&found) {
            shared.report_violation(format!(
                "{found} rows after {rows}, and {unknown} inserts with an unknown outcome"
            ));
        }
        (rows, unknown) = (found, 0);
        counts.push(Count { rows: found, entry, sent, done: now() });
    }
    Counts { counts, unknown }
}

/// The minimum and maximum row count at a time: every insert acknowledged by then, plus any that were in flight.
fn row_bounds_at(counts: &[Count], unknown: u64, time: u64) -> (u64, u64) {
    let most = |fits: &dyn Fn(&&Count) -> bool| counts.iter().filter(fits).map(|count| count.rows).max();
    let fewest = most(&|count| count.done + CLOCK_TOLERANCE_MS <= time).unwrap_or_default();
    // Inserts with an unknown outcome precede the next count.
    let next = counts.iter().find(|count| count.sent > time + CLOCK_TOLERANCE_MS).map(|count| count.rows - 1);
    (fewest, next.unwrap_or(most(&|_| true).unwrap_or_default() + unknown))
}

/// Restores `restores` random points in time, and checks their row counts.
pub fn verify(
    nodes: &Nodes,
    (store, dir): (&Store, &Path),
    Counts { counts, unknown }: &Counts,
    restores: usize,
    seed: u64,
) -> anyhow::Result<()> {
    let (first, last) = counts.first().zip(counts.last()).context("nothing was counted")?;
    wait_archived(nodes, last.entry)?;
    let (mut rng, out) = (Rng::new(seed), dir.join("restored.db"));
    for number in 0..restores {
        let count = rng.pick(counts);
        let time = first.done + CLOCK_TOLERANCE_MS + rng.below((last.done - first.done).max(1));
        let (at, (fewest, most)) = match number % 2 {
            0 => (count.entry.to_string(), (count.rows, count.rows)),
            _ => (rfc3339(time), row_bounds_at(counts, *unknown, time)),
        };
        restore(store, COUNTED, &at, &out)?;
        let found = rows(&out, "SELECT count(*) FROM t");
        let found: u64 = found.first().context("a count")?.parse()?;
        ensure!(
            (fewest..=most).contains(&found),
            "{COUNTED} had {fewest} to {most} rows at {at}, restored are {found}"
        );
        // For the other databases, the restore's own checksum verification is the test.
        restore(store, [MAIN, BANK, IDLE][number % 3], &at, &out)?;
    }
    println!("{restores} restores of {COUNTED} and of others, among {} states", counts.len());
    Ok(())
}

/// Restores the newest state of the idle database. No later commit has exposed one that the uploader skipped.
pub fn verify_idle(shared: &Shared, nodes: &Nodes, store: &Store) -> anyhow::Result<()> {
    let last = nodes.cluster.nodes[0].database_status(IDLE)["index"].as_u64().context("no last entry")?;
    wait_archived(nodes, last)?;
    let out = shared.dir.join("restored.db");
    restore(store, IDLE, &last.to_string(), &out)?;
    let found = rows(&out, SELECT_COMMITS).iter().map(|id| id.parse()).collect::<Result<_, _>>()?;
    shared.idle.check(&shared.idle.committed(), &found)
}

/// Waits until the archive has every entry up to this one.
pub fn wait_archived(nodes: &Nodes, entry: u64) -> anyhow::Result<()> {
    wait("all to be archived", || {
        let leader = nodes.leader().and_then(|id| nodes.cluster.node(id).ok());
        let archive = leader.map(|node| node.store()["archive"].take()).unwrap_or_default();
        archive["uploads"] == true && archive["index"].as_u64() >= Some(entry)
    })
}

fn restore(store: &Store, database: &str, at: &str, out: &Path) -> anyhow::Result<()> {
    let mut command = Command::new(&crate::programs().quire);
    command.args(["restore", "--archive", &store.url(), "--db", database, "--at", at]);
    let done = command.arg("--force").arg(out).envs(store.environment()).output_in_time()?;
    ensure!(done.status.success(), "{database} at {at}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}
