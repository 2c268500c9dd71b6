//! Chaos for two machines and a witness: the schedule, and the check that they are never both writable.
//!
//! The app's claim keeps it from writing on both machines, whatever Raft does. So each node also has a client without a
//! claim, which appends rows to one table. Two nodes that commit alone would give the same id to different rows, of which
//! only one can remain.

use super::super::liveness::BALLAST;
use super::super::plan::Bag;
use super::plan::{Fault, FaultDuration, Part, Step, Target};
use crate::{http, retry};
use anyhow::{Context as _, ensure};
use quire_raft::rng::Rng;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::Duration;

/// The clients' table.
pub const TABLE: &str = "CREATE TABLE appended(id INTEGER PRIMARY KEY, name TEXT)";
const APPEND_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The endless schedule of a seed. A failure that the pair must tolerate alternates with up to six steps of any faults,
/// which often hit a takeover or a promotion.
pub fn plan(seed: u64) -> impl Iterator<Item = Step> {
    let (mut rng, mut single, mut combined) = (Rng::new(seed), Bag::default(), Bag::default());
    let round = move || {
        let tolerated = single.draw(&mut rng, tolerated_kinds, |_| 0);
        let mut steps = vec![(tolerated, FaultDuration::UntilResumed(rng.millis(0, 1500)))];
        for _ in 0..=rng.below(6) {
            // A takeover begins after 1 to 2 s of silence, or after 5 s of a stall.
            let (least, most) = rng.pick(&[(100, 1000), (1000, 2500), (1000, 2500), (2500, 7000)]);
            let duration = FaultDuration::Fixed(rng.millis(least, most));
            steps.push((combined.draw(&mut rng, all_kinds, Fault::lane), duration));
        }
        Vec::from_iter(steps.into_iter().map(|(faults, duration)| {
            let awaits_recovery = rng.chance(400);
            let cooldown = rng.millis(0, if awaits_recovery { 300 } else { 3500 });
            Step { faults, duration, cooldown, awaits_recovery }
        }))
    };
    std::iter::repeat_with(round).flatten()
}

/// The failures of one machine, of the link, or of the store.
fn tolerated_kinds(rng: &mut Rng) -> Vec<Fault> {
    let mut all = vec![Fault::Store(rng.number())];
    for target in [Target::Active, Target::Standby(0)] {
        all.extend([
            Fault::Kill(target, Part::Node),
            Fault::PowerCut(target),
            Fault::Pause(target, Part::Node),
            Fault::Pause(target, Part::Machine),
            Fault::Stop(target, Part::Node),
            Fault::Cut(target),
            Fault::OneWay(target, true),
            Fault::Stall(target, rng.chance(500)),
        ]);
    }
    all
}

fn all_kinds(rng: &mut Rng) -> Vec<Fault> {
    let mut all = tolerated_kinds(rng);
    all.extend([
        Fault::Cut(Target::Active),
        Fault::Flap(Target::Active),
        Fault::FlapPromotions,
        Fault::Store(rng.number()),
        Fault::CutStore(rng.pick(&[Target::Active, Target::Standby(0)])),
        Fault::Transfer,
    ]);
    all
}

/// Appends rows through a node until `stop`. Returns the id and name of each acknowledged one.
pub fn append(address: &str, stop: &AtomicBool) -> Vec<(u64, String)> {
    let insert = |n: u64| {
        sleep(APPEND_INTERVAL);
        append_row(address, n)
    };
    (0..).take_while(|_| !stop.load(Relaxed)).filter_map(insert).collect()
}

fn append_row(address: &str, n: u64) -> Option<(u64, String)> {
    let name = format!("row {n} of {address}");
    let result = send(address, "execute", &json!([["INSERT INTO appended(name) VALUES (?)", name]]));
    Some((result.ok()?["last_insert_id"].as_u64()?, name))
}

/// Fails unless a node has all of these rows.
pub fn check(address: &str, acknowledged: &[(u64, String)]) -> anyhow::Result<()> {
    ensure!(!acknowledged.is_empty(), "no client has appended a row");
    let mut result = retry(|| send(address, "query", &json!(["SELECT id, name FROM appended"])))?;
    let rows: Vec<(u64, String)> = serde_json::from_value(result["values"].take()).context("no rows")?;
    let rows = BTreeMap::from_iter(rows);
    let lost = Vec::from_iter(acknowledged.iter().filter(|(id, name)| rows.get(id) != Some(name)));
    ensure!(lost.is_empty(), "both nodes were writable, or commits are lost: {lost:?} were acknowledged");
    println!("{} rows were appended through both nodes", acknowledged.len());
    Ok(())
}

fn send(address: &str, route: &str, statements: &Value) -> anyhow::Result<Value> {
    let mut stream = http::connect(address, REQUEST_TIMEOUT)?;
    let path = format!("/db/{route}?db={BALLAST}&level=linearizable");
    http::send(&mut stream, "POST", &path, &[], statements.to_string().as_bytes())?;
    let response = http::read(&mut stream)?;
    ensure!(response.is_done(), "{response:?}");
    Ok(serde_json::from_str::<Value>(&response.body)?["results"][0].take())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{TestCluster, create};

    #[test]
    fn two_nodes_that_commit_alone_fail_the_check() {
        let clusters = [(); 2].map(|()| TestCluster::start(1, &[]));
        clusters.iter().for_each(|test| create(&test.cluster, BALLAST, &json!([TABLE])).unwrap());
        let addresses = clusters.each_ref().map(|test| &test.node(1).http);
        let rows = addresses.map(|address| append_row(address, 0).unwrap());
        check(addresses[0], &rows[..1]).unwrap();
        let error = check(addresses[0], &rows).unwrap_err().to_string();
        assert!(error.contains("both nodes were writable") && error.contains(&rows[1].1), "{error}");
    }
}
