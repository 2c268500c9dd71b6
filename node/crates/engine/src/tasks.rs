//! A node's background tasks. A real and a simulated node run the same list.

use crate::cluster::lifecycle::{self, Restorer};
use crate::cluster::{announce, catch_up, clocks, holders, membership, names, settings};
use crate::db::context::MaintenanceRequests;
use crate::gate::takeover;
use crate::maintenance::{
    checkpointer, disk, large_txns, leadership, members, progress, repair, seeds, slow_voter,
};
use crate::node::Node;
use crate::node::apps::jobs;
use crate::runtime::holds;
use crate::witness;
use quire_node_core::lifecycle::Lifecycle;
use quire_raft::ServerState;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{error, info, warn};

/// How long startup waits for one database to apply its entries.
pub const REPLAY_TIMEOUT: Duration = Duration::from_secs(8);
/// How often startup checks whether an app blocks the replay of a database.
const STUCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks of the writers' deadlines, and so between two probes of a lease's holder.
const DEADLINE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for unused databases.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A node and its background tasks. Dropping it aborts them.
#[derive(Debug)]
pub struct RunningNode {
    node: Arc<Node>,
    tasks: JoinSet<()>,
}

impl RunningNode {
    pub(crate) fn start(node: Arc<Node>, requests: MaintenanceRequests, restorer: Restorer) -> RunningNode {
        let mut running = RunningNode { node: node.clone(), tasks: JoinSet::new() };
        running.spawn(lifecycle::run(node.clone(), restorer));
        running.spawn(follow_leadership(node.clone()));
        running.spawn(enforce_deadlines(node.clone()));
        running.spawn(become_ready(node.clone()));
        running.spawn(seeds::verify(node.clone()));
        running.spawn(large_txns::void_abandoned(node.clone()));
        running.spawn(repair::repair(node.clone(), requests.repairs));
        running.spawn(repair::scrub(node.clone()));
        running.spawn(repair::watch(node.clone()));
        running.spawn(takeover::run(node.clone(), requests.changed));
        running.spawn(checkpointer::run(node.clone(), requests.checkpoints));
        running.spawn(close_idle(node.clone()));
        running.spawn(disk::watch(node.clone()));
        running.spawn(leadership::run(node.clone()));
        running.spawn(progress::run(node.clone()));
        running.spawn(members::sample_log(node.clone()));
        running.spawn(members::remove_dead(node.clone()));
        running.spawn(slow_voter::watch(node.clone()));
        running.spawn(clocks::run(Arc::downgrade(&node)));
        running.spawn(settings::follow(node.clone()));
        running.spawn(jobs::keep_stored(node.clone()));
        running.spawn(witness::run(node.clone()));
        running.spawn_once_joined(catch_up::run(node.clone()));
        running.spawn_once_joined(announce::find_moved_members(node.clone()));
        running.spawn_once_joined(names::learn(node.clone()));
        running.spawn_once_joined(membership::end_interrupted_changes(node.clone()));
        running.spawn_once_joined(settings::propose_flags(node));
        running
    }

    /// The node.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Runs a further task until the node shuts down.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(task, &self.node.context().runtime);
    }

    fn spawn_once_joined(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let node = self.node.clone();
        self.spawn(async move {
            node.wait_for_lifecycle(Lifecycle::is_in_cluster).await;
            task.await;
        });
    }

    /// Aborts the tasks, and waits until they have ended.
    pub async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Closes databases that are not in use.
async fn close_idle(node: Arc<Node>) {
    let mut tick = interval(IDLE_CHECK_INTERVAL.min(node.config().open_limits.idle_timeout));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let registry = node.registry().clone();
        if let Err(error) = node.context().on_thread(move || registry.close_idle()).await {
            error!("closing databases failed: {error}");
        }
    }
}

/// Settles what has outlived its deadline in the write path of any database (`writers/src/deadlines.rs`).
async fn enforce_deadlines(node: Arc<Node>) {
    while holds!(Deadlines) {
        tokio::time::sleep(DEADLINE_INTERVAL).await;
        for database in node.registry().open_databases() {
            database.enforce_deadlines();
        }
    }
}

/// After each change of leader, makes every database respond to its waiting writers.
async fn follow_leadership(node: Arc<Node>) {
    let mut status = node.raft().watch();
    let mut last = None;
    status.mark_changed();
    while status.changed().await.is_ok() {
        let (state, term, leader, members) = {
            let status = status.borrow_and_update();
            node.leadership().record_quorum(&status);
            (status.state, status.term, status.leader, status.peers.len())
        };
        if last != Some((state, term, leader)) {
            last = Some((state, term, leader));
            let name = leader.and_then(|id| node.names.get(id));
            info!(state = state.as_str(), term, leader, name, "raft");
            if state == ServerState::Leader {
                node.claims.begin(term, members == 1);
                node.spawn(holders::collect(node.clone(), term));
            }
            node.registry().open_databases().iter().for_each(|database| database.poll_writers());
        }
    }
}

/// Marks the node as ready once the entries that were committed at startup are applied.
async fn become_ready(node: Arc<Node>) {
    let status = node.raft_status();
    if let Some(index) = status.committed_index {
        node.wait_dispatched(index).await;
    }
    for database in node.registry().open_databases() {
        // An app that holds the gate lock may be paused, or wait inside COMMIT for this node to be ready.
        let stuck = async {
            while !database.is_blocked_by_app() {
                tokio::time::sleep(STUCK_POLL_INTERVAL).await;
            }
        };
        let is_settled = tokio::select! {
            biased;
            settled = timeout(REPLAY_TIMEOUT, database.wait_until_applied()) => settled.is_ok(),
            () = stuck => false,
        };
        if !is_settled {
            warn!(database = database.name, "the database is still replaying the log");
        }
    }
    node.ready.send_replace(true);
    info!(databases = node.registry().ids().len(), committed = status.committed_index, "ready");
}
