//! Detects whether the nodes have settled, and describes their state if not.

use super::world::{World, note};
use super::{OTHER, Visit, witness};
use std::time::Duration;

/// Opens all databases on all running nodes.
pub(crate) async fn open_all(world: &World) {
    for id in world.nodes() {
        let Some(live) = world.live(id) else { continue };
        for database in live.node.registry().ids() {
            match tokio::time::timeout(Duration::from_secs(10), live.node.registry().open(database)).await {
                Ok(Ok(_)) => {}
                found => world.fail(format!("node {id} does not open database {database}: {found:?}")),
            }
        }
    }
}

/// Whether each node that runs has all databases, and they can be read there.
pub(crate) fn is_readable(world: &World) -> bool {
    let readable = |id| {
        let live = world.live(id)?;
        Some(
            live.node.is_ready()
                && live.node.registry().faults().is_empty()
                && live.node.registry().arriving().is_empty(),
        )
    };
    world.live_nodes().into_iter().all(|id| readable(id) == Some(true))
}

/// Whether all nodes have applied and published everything that was ever committed. Equal states aren't enough: after a
/// restart of all nodes, all may lack the last entries until a leader is elected.
pub(crate) fn is_at_rest(world: &World) -> bool {
    let last = world.last_committed();
    let states: Vec<_> = world.nodes().into_iter().map(|id| state(world, id)).collect();
    let has_all = |state: &State| Some(state.0) == last;
    let are_equal = states.iter().all(|state| state.is_some() && *state == states[0]);
    let has_all = states[0].as_ref().is_some_and(has_all);
    if are_equal && !has_all {
        world.saw(Visit::LackingAlike);
    }
    are_equal && has_all
}

type State = (u64, Vec<(u64, u64, String)>);

fn state(world: &World, id: u64) -> Option<State> {
    let live = world.live(id)?;
    if !live.node.registry().faults().is_empty() {
        return None;
    }
    let mut databases = Vec::new();
    for database in live.node.registry().open_databases() {
        let status = database.status();
        if !database.is_idle() {
            return None;
        }
        databases.push((status.id, status.index, status.checksum));
    }
    Some((live.node.dispatched_index(), databases))
}

/// Writes each node's state to the trace.
pub(crate) fn describe(world: &World) {
    for id in world.nodes() {
        let Some(live) = world.live(id) else {
            note!(world, "node {id} is down");
            continue;
        };
        let raft = live.node.raft_status();
        note!(
            world,
            "node {id}: {:?}, term {}, leader {:?}, dispatched {}",
            raft.state,
            raft.term,
            raft.leader,
            live.node.dispatched_index()
        );
        if let Some(status) = witness::status(world, id) {
            note!(world, "node {id}: {status:?}, voters {:?} at {:?}", raft.voters, raft.membership);
        }
        for (name, why) in live.node.registry().faults() {
            note!(world, "node {id}: {name}: {why}");
        }
        for database in live.node.registry().open_databases() {
            if database.name != OTHER {
                note!(world, "node {id}: {}", database.debug());
            }
        }
    }
}
