//! Checks that every node can commit to every database once all faults are healed.
//!
//! A commit on one node ends what another node's writer still waits for, and so hides a writer that is stuck. So one
//! database, [`SOLO`], has a single *owner* whose app writes it. The owner must commit first; only then do the other nodes
//! get their turns.

use super::nemesis::purge_all;
use super::world::{COMMIT_DEADLINE, FaultRates, World, note};
use super::{SOLO, Visit, file_faults, rest, until};
use crate::runtime::clock;
use quire_raft::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How long the cluster may take to recover.
pub(super) const HEAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a leader behind a narrow path may stay.
const NARROW_TIMEOUT: Duration = Duration::from_secs(15);

/// Ends all faults of the network, of disks and of apps, and starts the nodes that are down.
pub(super) fn end_faults(world: &World) {
    note!(world, "all is well again");
    *world.rates.lock().unwrap() = FaultRates::default();
    world.cut([]);
    world.inner().stalled_log = None;
    *world.bucket.unreachable_from.lock().unwrap() = None;
    *world.bucket.contend_delay.lock().unwrap() = Duration::ZERO;
    for id in world.nodes() {
        world.set_disk_stalled(id, false);
        world.start(id);
    }
}

/// Scrubs the faulty replicas until all are repaired, and restored nodes have caught up.
pub(super) async fn repair(world: &Arc<World>) {
    let deadline = clock::now() + HEAL_TIMEOUT;
    loop {
        let file_faults = world.file_faults().open();
        let is_restored = world.inner().members.values().any(|member| member.replica.restored.is_some());
        if file_faults.is_empty() && !is_restored || world.failure().is_some() {
            return;
        }
        if clock::now() >= deadline {
            rest::describe(world);
            return world.fail(format!(
                "not repaired {HEAL_TIMEOUT:?} after all is well: {file_faults:?}, restored: {is_restored}"
            ));
        }
        for (node, id, _) in file_faults {
            file_faults::scrub(world, node, id).await;
        }
        sleep(Duration::from_millis(250)).await;
    }
}

/// Requires a commit of each app whose database exists, without intervention.
pub(super) async fn check(world: &Arc<World>) {
    world.end_lull();
    let apps = world.inner().apps.clone();
    let commits = |app: &usize| world.checker.commits(apps[*app]);
    let (solo, shared): (Vec<_>, Vec<_>) = (0..apps.len()).partition(|app| apps[*app].2 == SOLO);
    let before: Vec<_> = (0..apps.len()).map(|app| commits(&app)).collect();
    let has_committed = |app: &usize| commits(app) > before[*app];

    let owner = world.inner().solo_owner;
    let (earlier, later): (Vec<_>, Vec<_>) = solo.into_iter().partition(|app| apps[*app].0 < owner);
    for app in later.iter().chain(&earlier) {
        let node = apps[*app].0;
        world.inner().solo_owner = node;
        until(world, HEAL_TIMEOUT, &format!("node {node} can't write {SOLO}"), || has_committed(app)).await;
    }
    let is_dropped = |app: &usize| world.model().id_of(apps[*app].2).is_none();
    until(world, HEAL_TIMEOUT, "an app can't write", || {
        shared.iter().all(|app| has_committed(app) || is_dropped(app))
    })
    .await;
}

/// Lets the owner of [`SOLO`] receive heartbeats, but no entries, as behind a congested link. Its proposals still reach
/// the leader. The others then purge their logs, so that a snapshot skips those proposals' entries.
pub(super) async fn stall_log(world: &Arc<World>, rng: &mut Rng) {
    let node = world.inner().solo_owner;
    note!(world, "node {node} receives no entries");
    world.inner().stalled_log = Some(node);
    sleep(rng.millis(100, 1000)).await;
    // An open run keeps the log from being purged until its app has given up.
    let (unseen, deadline) = (world.last_committed(), clock::now() + 3 * COMMIT_DEADLINE);
    let is_purged =
        || world.leader().is_some_and(|id| Some(world.inner().members[&id].replica.first) > unseen);
    while !is_purged() && clock::now() < deadline && rng.chance(950) {
        sleep(Duration::from_millis(500)).await;
        purge_all(world).await;
    }
    note!(world, "node {node} receives entries again");
    world.inner().stalled_log = None;
}

/// Drops the large messages from the leader, and often those to it, while heartbeats pass. The others must elect a leader,
/// which must commit and stay.
pub(super) async fn narrow_leaders_path(world: &Arc<World>, rng: &mut Rng) {
    let rates = world.rates();
    end_faults(world);
    sleep(Duration::from_secs(3)).await;
    let Some(old) = world.leader().filter(|_| world.nodes().len() > 2) else { return };
    let is_both_ways = rng.chance(500);
    note!(world, "large messages from node {old} are lost; also those to it: {is_both_ways}");
    for other in world.nodes() {
        world.inner().narrow.insert((old, other));
        world.inner().narrow.extend(is_both_ways.then_some((other, old)));
    }
    if rng.chance(300) {
        world.lull(NARROW_TIMEOUT);
    }
    let is_replaced = || world.leader().is_some_and(|leader| leader != old);
    until(world, NARROW_TIMEOUT, "a leader that can't commit stays", is_replaced).await;
    world.end_lull();
    let before = world.last_committed();
    until(world, NARROW_TIMEOUT, "its successor commits nothing", || world.last_committed() > before).await;
    sleep(Duration::from_secs(3)).await;
    if is_replaced() {
        world.saw(Visit::Resigned);
    }
    note!(world, "large messages get through again");
    world.inner().narrow.clear();
    *world.rates.lock().unwrap() = rates;
}
