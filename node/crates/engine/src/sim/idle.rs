//! Nodes that recover while no app writes. The entries that they need may have been purged on other nodes, or be in an
//! interrupted checkpoint, or in a state that was just installed. No later write reveals what is missing.

use super::nemesis::{self, End};
use super::world::{World, note};
use super::{MAIN, OTHER, SOLO, Visit, disk, rest};
use crate::runtime::clock;
use quire_raft::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Usually stops a node, so that it misses the last writes.
pub(super) async fn miss_last_writes(world: &Arc<World>) {
    let nodes = world.nodes();
    let (which, misses) = world.rng(|rng| (rng.number(), rng.chance(700)));
    let node = nodes[(which % nodes.len() as u64) as usize];
    if !misses {
        return;
    }
    note!(world, "node {node} misses the last writes");
    world.checkpoint(node);
    sleep(world.rng(|rng| rng.micros(1, 2000))).await;
    nemesis::end(world, node, End::random(world)).await;
    sleep(world.rng(|rng| rng.millis(50, 1500))).await;
    if world.rng(|rng| rng.chance(800)) {
        nemesis::purge_all(world).await;
    }
    if world.rng(|rng| rng.chance(400)) {
        sleep(world.rng(|rng| rng.millis(0, 100))).await;
        note!(world, "all nodes end");
        for id in world.live_nodes() {
            let power = world.rng(|rng| rng.chance(300));
            world.crash(id, power).await;
        }
    }
}

/// After the last write: starts the nodes, and crashes them at random points of their recovery.
pub(super) async fn recover(world: &Arc<World>) {
    if world.rng(|rng| rng.chance(300)) {
        // Long enough for idle checkpoints.
        sleep(world.rng(|rng| rng.millis(5000, 9000))).await;
    }
    let nodes = world.nodes();
    let stopped: Vec<_> = nodes.iter().copied().filter(|id| world.is_down(*id)).collect();
    // Any quorum must suffice. In a pair, that is both nodes.
    let (which, is_away) = world.rng(|rng| (rng.number(), rng.chance(500)));
    let away =
        Some(nodes[(which % nodes.len() as u64) as usize]).filter(|_| is_away && !world.profile.is_pair);
    if let Some(id) = away {
        note!(world, "node {id} stays away");
        world.crash(id, false).await;
    }
    let start = || {
        let wanted = nodes.iter().filter(|id| Some(**id) != away);
        wanted.for_each(|id| world.start(*id));
    };
    start();
    let rounds = world.rng(|rng| rng.below(5));
    for _ in 0..rounds {
        if world.failure().is_some() {
            return;
        }
        let (which, again, during_snapshot) =
            world.rng(|rng| (rng.number(), rng.chance(600), rng.chance(500)));
        // Often pick a node that was down, as it lags the most.
        let node = stopped.first().copied().filter(|_| again);
        let node = node.unwrap_or(nodes[(which % nodes.len() as u64) as usize]);
        if during_snapshot && again {
            // If the node receives a snapshot, crash it during the transfer.
            let begins = async {
                while !world.live(node).is_some_and(|live| live.is_receiving()) {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            let _ = timeout(Duration::from_secs(1), begins).await;
        }
        let wait = |rng: &mut Rng| if rng.chance(700) { rng.micros(1, 40_000) } else { rng.millis(1, 1000) };
        sleep(world.rng(wait)).await;
        if !rest::is_readable(world) {
            world.saw(Visit::Idle);
        }
        nemesis::end(world, node, End::random(world)).await;
        if world.rng(|rng| rng.chance(300)) {
            world.rush(nodes[(which / 8 % nodes.len() as u64) as usize]);
        }
        sleep(world.rng(|rng| rng.millis(0, 600))).await;
        start();
    }
    disk::cut_after(None);
    demand_reads(world).await;
    if let Some(id) = away.filter(|_| world.failure().is_none()) {
        world.start(id);
        demand_reads(world).await;
    }
}

/// Checks that an app can open and read each database on each running node within a minute, without any write.
async fn demand_reads(world: &Arc<World>) {
    const READABLE_TIMEOUT: Duration = Duration::from_secs(60);
    let deadline = clock::now() + READABLE_TIMEOUT;
    loop {
        let mut missing = Vec::new();
        for id in world.live_nodes() {
            let Some(live) = world.live(id) else { return world.fail(format!("node {id} has ended")) };
            let has_database = |name: &str| live.node.registry().id_of(name).is_some();
            for name in [MAIN, OTHER, SOLO].into_iter().filter(|name| *name != OTHER || has_database(name)) {
                let opening = crate::cluster::catalog::open(&live.node, name, false, None);
                match timeout(Duration::from_secs(10), opening).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(why)) => missing.push(format!("{name} on node {id}: {why}")),
                    Err(_) => missing.push(format!("{name} on node {id}: timed out")),
                }
            }
        }
        if missing.is_empty() && rest::is_readable(world) || world.failure().is_some() {
            return;
        }
        if clock::now() >= deadline {
            rest::describe(world);
            return world.fail(format!(
                "can't be read after {READABLE_TIMEOUT:?}, though a quorum runs: {missing:?}"
            ));
        }
        sleep(Duration::from_millis(50)).await;
    }
}
