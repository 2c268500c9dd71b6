//! What has happened in a cluster, for `quire events`, the console and `--notify`.
//!
//! Events are not in the Raft log, so they are recorded and read without a quorum. Each node keeps a copy of all events
//! (`log`), and the members exchange what they lack (`exchange`) after each evaluation of the verdict.
//!
//! Each event sets the *state* of a *subject*, such as "down" for a member. The leader compares what it observes with the
//! latest state of each subject, and records the differences (`observe`). So a new leader continues where the last one
//! stopped, and records again whatever was lost with it. Notifications keep their state in the same way (`notify`).
//!
//! `DIR/events` has the events as a JSON array. If it can't be read, the node gets them from the other members again.

pub(crate) mod exchange;
pub mod log;
pub(crate) mod notify;
mod observe;
#[cfg(test)]
mod tests;
mod tracker;

use crate::health::monitor::Evaluations;
use futures_util::future::join_all;
use log::{EventKind, EventLog, NewEvent};
use notify::Notifier;
use observe::Observer;
use quire_node_engine::cluster::settings;
use quire_node_engine::node::Node;
use quire_node_engine::runtime::clock::unix_millis;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;
use tracker::FaultTracker;

/// How long a node that stops tries to tell the others.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// A node's copy of the events.
#[derive(Debug)]
pub(crate) struct EventStore {
    node_id: NodeId,
    log: watch::Sender<EventLog>,
    path: PathBuf,
    /// Held while the file is written.
    storing: Mutex<()>,
}

impl EventStore {
    /// Reads the node's file. Blocks.
    pub(crate) fn load(node: &Node) -> EventStore {
        let path = node.config().data_dir.join("events");
        let stored = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let mut log = EventLog::default();
        match stored {
            Ok(events) => _ = log.merge(events),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                warn!("can't read {}, so only other members have its events: {error}", path.display())
            }
        }
        EventStore { node_id: node.id(), log: watch::Sender::new(log), path, storing: Mutex::default() }
    }

    /// Reads the events.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&EventLog) -> T) -> T {
        read(&self.log.borrow())
    }

    /// Records an event on this node.
    pub(crate) fn record(&self, event: NewEvent) {
        self.log.send_modify(|log| log.record(self.node_id, unix_millis(), event));
    }

    /// Records that this node was asked to stop, so that the move of its apps doesn't count as a failover.
    pub(crate) async fn record_stop(self: &Arc<Self>, node: &Node) {
        self.record(observe::node_stop(node.id(), &node.label(node.id())));
        let others = node.raft_status().peers.into_keys();
        let _ = timeout(STOP_TIMEOUT, async { tokio::join!(self.exchange_with(node, others), self.store()) })
            .await;
    }

    async fn exchange_with(&self, node: &Node, members: impl Iterator<Item = NodeId>) {
        join_all(members.filter(|id| *id != node.id()).map(|id| exchange::with(node, self, id))).await;
    }

    async fn store(self: &Arc<Self>) -> std::io::Result<()> {
        let events = self.clone();
        let store = move || {
            let _guard = lock(&events.storing);
            replace_file(&events.path, &events.read(|log| serde_json::to_vec(log.events()))?)
        };
        spawn_blocking(store).await?
    }
}

/// Writes the file after each change. It is a task of its own, so that a stalled disk is still reported.
pub(crate) async fn keep_stored(events: Arc<EventStore>) {
    let (mut changes, mut has_failed) = (events.log.subscribe(), false);
    while changes.changed().await.is_ok() {
        let error = events.store().await.err();
        if let Some(error) = error.as_ref().filter(|_| !has_failed) {
            warn!("can't write {}: {error}", events.path.display());
        }
        has_failed = error.is_some();
    }
}

/// Records events and sends notifications, until the evaluations end.
pub(crate) async fn run(node: Arc<Node>, events: Arc<EventStore>, mut evaluations: Evaluations) {
    let mut start = Some(observe::node_start(node.id(), &node.label(node.id()), unix_millis()));
    let known_epochs = node.settings().cluster().borrow().epochs.len();
    let (mut faults, mut notifier) = (FaultTracker::default(), Notifier::new(&node));
    while evaluations.changed().await.is_ok() {
        let Some(evaluation) = evaluations.borrow_and_update().clone() else { continue };
        let list = &evaluation.list;
        let reachable = || list.nodes.iter().filter(|it| it.reachable).filter_map(|it| it.id.parse().ok());
        // First, as the others may have events of this node that it has lost.
        events.exchange_with(&node, reachable()).await;
        let mut recorded = events.log.subscribe();
        start.take().into_iter().for_each(|start| events.record(start));
        faults.update(evaluation.began, unix_millis(), list);
        let epochs = node.settings().cluster().borrow().epochs.clone();
        let observer = Observer {
            node: node.id().to_string(),
            term: node.leadership().leading().ok(),
            list,
            faults: &faults,
            settings: settings::values(&node),
            records: node.app_records(),
            epochs: &epochs,
            known_epochs,
        };
        let now = unix_millis();
        events
            .log
            .send_if_modified(|log| observer.record(log, |log, event| log.record(node.id(), now, event)));
        if let Some(notifier) = &mut notifier {
            notifier.poll(&node, &events, list, &faults);
        }
        if recorded.borrow_and_update().has_changed() {
            events.exchange_with(&node, reachable()).await;
        }
    }
}

/// The event for a request that replaces or removes data.
pub(crate) fn restore_event(database: &str, what: &str, user: Option<&str>) -> NewEvent {
    let by = user.map(|user| format!(" by user {user}")).unwrap_or_default();
    NewEvent::new(EventKind::Restore, format!("database/{database}"), "")
        .saying(format!("database {database}: {what} was requested{by}"))
}
