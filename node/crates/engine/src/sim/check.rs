//! Compares the nodes with the [model](super::model) continuously, so that a stale replica is found before a write
//! repairs it.
//!
//! | when | what must hold |
//! |---|---|
//! | an entry commits | it is an app's transaction or an offline change, and was made on exactly the state before it |
//! | after each step of a node | each idle, readable replica has all entries that the node has dispatched, and their checksum |
//! | five times a second | the pages of each such replica are the model's |
//! | a replica is fenced | there is a reason for that |
//!
//! The checks draw no random numbers, and don't change what nodes do.

use super::pairs::State;
use super::raft::{Entry, Role};
use super::violation::Violation;
use super::world::{World, note};
use crate::db::apply::applied::Applied;
use crate::db::database::Database;
use crate::node::Node;
use quire_node_core::command::DbId;
use std::sync::Arc;
use std::time::Duration;

const AUDIT_INTERVAL: Duration = Duration::from_millis(200);

/// Checks an entry when it is applied for the first time.
pub(super) fn entry(world: &World, entry: &Entry) {
    let at = entry.position;
    let changed = world.model().take(at, &entry.payload);
    let id = match changed {
        Ok(Some(id)) => id,
        Ok(None) => return,
        Err(why) => return world.fail_early(why.to_string()),
    };
    let model = world.model();
    let history = model.history(id);
    let [before, after] = history.since(at.index - 1) else {
        unreachable!("the entry made the newest version")
    };
    if let Some(txn) = after.txn.filter(|txn| world.checker.knows(*txn)) {
        return world.checker.took_effect(world, txn, before);
    }
    match world.file_faults().explain(before, after) {
        Ok(()) => world.saw(super::Visit::Adopted),
        Err(why) => world.fail(format!("ADOPTED: {at} of {}, which no app has written, {why}", history.name)),
    }
}

/// Checks a node's replicas after it has applied entries, or its blocking work has blocked or ended.
pub(super) fn step(world: &World, node: u64) {
    let Some(live) = world.live(node) else { return };
    let dispatched = live.node.dispatched_index();
    for database in live.node.registry().open_databases().into_iter().filter(|database| is_served(database)) {
        let (name, last) = (&database.name, database.with_applied(Applied::last));
        let model = world.model();
        let history = model.history(database.id);
        let least = history.since(dispatched)[0].index;
        // Files that were swapped for older ones are detected only when the replay has reached the head.
        let is_swapped = world.file_faults().of(node, database.id).any(|state| state == State::Stale);
        if is_swapped && live.node.context().heads().current(database.id).is_none() {
            continue;
        }
        if last < least {
            world.fail_early(format!(
                "STALE: {name} on node {node} is idle and unfenced at entry {last}; the node has dispatched {dispatched}, and entry {least} changed it"
            ));
        } else if history.made_by(last).is_none_or(|version| version.checksum != database.checksum()) {
            world.fail_early(format!(
                "DIFFERENT: {name} on node {node} has a state at entry {last} that the log never had"
            ));
        }
    }
    let combinations = [super::MAIN, super::OTHER, super::SOLO].map(|name| states(world, node, name));
    world.combinations.lock().unwrap().extend(combinations);
}

/// Whether apps may read a replica, and it has nothing left to apply. After an upgrade, a replica may be stale until
/// the members have compared their replicas.
fn is_served(database: &Database) -> bool {
    database.is_idle()
        && database.unreadable().is_none()
        && !database.is_dropped()
        && database.storage.retired().is_none()
        && !database.is_unverified()
}

/// Reads the pages of all replicas periodically.
pub(super) async fn audit(world: Arc<World>) {
    loop {
        tokio::time::sleep(AUDIT_INTERVAL).await;
        for node in world.live_nodes() {
            step(&world, node);
            let Some(live) = world.live(node) else { continue };
            for database in live.node.registry().open_databases() {
                if !is_served(&database) || database.find_lost_file().is_some() {
                    continue;
                }
                let Some(found) = database.visible_pages() else { continue };
                match pages(&world, node, database.id, database.with_applied(Applied::last), &found) {
                    Ok(true)
                        if live.node.is_ready()
                            && live.node.context().heads().current(database.id).is_some() =>
                    {
                        world.file_faults().heal(node, database.id)
                    }
                    Ok(_) => {}
                    Err(why) => world.fail_early(format!("DIFFERENT: an idle, unfenced replica of {why}")),
                }
            }
        }
        let model = world.model();
        world.file_faults().retain(|id| !model.history(id).is_dropped);
    }
}

/// Checks that pages which were read on a node match the database as of the entry `least` or later. Returns `Ok(false)`
/// if they match except for pages that the node's own disk has corrupted.
pub(super) fn pages(
    world: &World,
    node: u64,
    id: DbId,
    least: u64,
    found: &[Vec<u8>],
) -> Result<bool, Violation> {
    let (model, file_faults) = (world.model(), world.file_faults());
    let history = model.history(id);
    let matches = |pages: &[Vec<u8>]| {
        pages.len() == found.len()
            && pages.iter().zip(found).all(|(a, b)| a == b || file_faults.is_corrupt(node, b))
    };
    if let Some(version) = history.since(least).iter().find(|version| matches(&version.pages)) {
        return Ok(version.pages == found);
    }
    let older = history.since(0).iter().rfind(|version| matches(&version.pages));
    let expected = &history.since(least)[0].pages;
    let origin = |n: usize| history.since(0).iter().rfind(|version| version.pages.get(n) == found.get(n));
    let wrong = (0..found.len().max(expected.len())).filter(|n| found.get(*n) != expected.get(*n));
    let wrong: Vec<_> = wrong.map(|n| (n + 1, origin(n).map(|version| version.index))).collect();
    let has = older.map_or_else(
        || format!("pages that the log never had together (page, entry): {wrong:?}"),
        |version| format!("entry {}", version.index),
    );
    Err(Violation::new(format!("{} on node {node} has {has}, and must have entry {least}", history.name)))
}

/// Checks periodically that a node is in service, and its fenced replicas.
pub(super) async fn watch(world: Arc<World>, node: Arc<Node>) {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        if let Some(why) = node.leadership().removed() {
            world.fail(format!("node {} is out of service: {why}", node.id()));
        }
        fences(&world, &node);
    }
}

/// Checks a node's fenced replicas.
pub(super) fn fences(world: &World, node: &Node) {
    for database in node.registry().open_databases() {
        if let Some(why) = database.fenced() {
            fence(world, node.id(), &database, &why);
        }
    }
}

/// A replica may be fenced only if its files were corrupted, or if it could not fetch a state that it needed.
fn fence(world: &World, node: u64, database: &Database, why: &str) {
    let name = &database.name;
    note!(world, "node {node}: {name} is fenced: {why}");
    let is_left_behind = why.contains("from another node") && why.contains("an app");
    // A state that is transferred during a large transaction lacks that transaction's earlier parts.
    let lacks_parts = why.contains("first parts are missing") && world.has_requested_state(node, database.id);
    if !is_left_behind
        && !lacks_parts
        && !why.contains("a repair gets it")
        && !world.file_faults().had_fault(node)
    {
        world.fail_early(format!("{name} is fenced on node {node}: {why}"));
    }
}

/// The rare states that a running node's replica of a database is in, as bits.
pub(super) fn states(world: &World, node: u64, name: &str) -> u32 {
    let Some(live) = world.live(node) else { return 0 };
    let Some(id) = live.node.registry().id_of(name) else { return 0 };
    let database = live.node.registry().get(id);
    let inner = world.inner();
    let replica = &inner.members[&node].replica;
    let states = [
        (State::OpenLargeTxn, world.model().history(id).has_open_large_txn()),
        (State::Leader, replica.role == Role::Leader),
        (State::Election, replica.leader.is_none()),
        (State::Restored, replica.restored.is_some()),
        (State::Replaying, !live.node.is_ready()),
        (State::Snapshot, live.is_receiving()),
        (State::Transfer, database.as_ref().is_some_and(|database| database.transfers.try_lock().is_err())),
        (State::Unverified, database.as_ref().is_some_and(|database| database.is_unverified())),
        (State::Fenced, database.as_ref().is_some_and(|database| database.fenced().is_some())),
    ];
    let of_node = states.into_iter().filter(|(_, holds)| *holds).map(|(state, _)| state);
    let of_apps = inner.activities.iter().filter(|it| (it.0, it.1) == (node, name)).map(|it| it.2);
    of_node.chain(of_apps).chain(world.file_faults().of(node, id)).fold(0, |all, state| all | state.bit())
}
