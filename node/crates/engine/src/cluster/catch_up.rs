//! Defines when a node has *caught up*, for `/readyz` and for each start of an app by `quire run`:
//!
//! 1. A quorum has confirmed a read index after the question was asked (`node/confirmed.rs`).
//! 2. The log is dispatched up to that index. A snapshot counts only once all its databases have arrived.
//! 3. Every database has applied that index, or isn't served: it is fenced, or can't be opened.
//!
//! A stalled app can block its database indefinitely (`db/database/lag.rs`), and must not block the whole node. So such a
//! database counts only if the caller needs it.

use super::client::{RETRY_DELAY, read_index};
use crate::db::repair::Progress;
use crate::node::Node;
use crate::node::confirmed::{self, ConfirmError};
use quire_node_core::lifecycle::Lifecycle;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How often a waiting caller checks the state of the node or of a database.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a call of [`catch_up`] is waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CatchUpStep {
    /// A quorum's confirmation of a read index.
    #[default]
    Quorum,
    /// The log up to this index.
    Log(u64),
    /// The database with this name.
    Database(String),
    /// The end of the node's startup.
    Startup,
}

impl CatchUpStep {
    /// Describes the progress of this step, for the user.
    pub fn describe(&self, node: &Node) -> String {
        let registry = node.registry();
        match self {
            CatchUpStep::Quorum => node.confirmations.timeout_message(),
            CatchUpStep::Log(index) => describe_snapshot(node)
                .unwrap_or_else(|| format!("this node has entry {} of {index}", node.dispatched_index())),
            CatchUpStep::Database(name) => match registry.id_of(name).and_then(|id| registry.get(id)) {
                Some(database) if database.fenced().is_some() => {
                    format!("{name} is fenced until it is repaired; `quire status` shows why")
                }
                Some(database) if database.has_stalled_app() => format!(
                    "{name} is blocked by an app that has stopped in the middle of a transaction; resume or end that app"
                ),
                Some(database) => format!("{name} has {} entries to apply", database.status().queued),
                None => format!("{name} is being opened"),
            },
            CatchUpStep::Startup => {
                format!("this node {}", node.not_member_reason().unwrap_or("is starting".into()))
            }
        }
    }
}

/// Describes the progress of the snapshot that this node is fetching, if there is one.
pub(crate) fn describe_snapshot(node: &Node) -> Option<String> {
    let arriving = node.registry().arriving();
    let (name, transfer) = arriving.iter().find(|(_, transfer)| transfer.is_some()).or(arriving.first())?;
    let pages = transfer.map(|Progress { received, total }| format!(", page {received} of {total}"));
    Some(format!("receiving {name}{}; databases left: {}", pages.unwrap_or_default(), arriving.len()))
}

/// Waits until this node has started, and has everything that was committed before `since`. The caller sets a deadline,
/// and can follow the progress in `step`. Fails if the leader refuses this node.
///
/// `is_needed` selects the databases that must catch up even if a stalled app blocks them.
pub async fn catch_up(
    node: &Arc<Node>,
    since: Instant,
    is_needed: impl Fn(&str) -> bool,
    step: &watch::Sender<CatchUpStep>,
) -> Result<(), ConfirmError> {
    step.send_replace(CatchUpStep::Quorum);
    let index = confirmed::get(node, read_index, since).await?.index;
    wait_applied(node, index, is_needed, step).await;
    step.send_replace(CatchUpStep::Startup);
    node.wait_for_lifecycle(Lifecycle::is_ready).await;
    Ok(())
}

/// Catches up for the first time in this process, and records that.
pub(crate) async fn run(node: Arc<Node>) {
    node.wait_ready().await;
    let index = loop {
        match confirmed::get(&node, read_index, Instant::now()).await {
            Ok(confirmed) => break confirmed.index,
            // The leader may not have added this node yet.
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    wait_applied(&node, index, |_| false, &watch::Sender::default()).await;
    node.record_caught_up();
}

/// Waits until the databases have applied the log up to `index`.
pub(crate) async fn wait_applied(
    node: &Node,
    index: u64,
    is_needed: impl Fn(&str) -> bool,
    step: &watch::Sender<CatchUpStep>,
) {
    step.send_replace(CatchUpStep::Log(index));
    node.wait_dispatched(index).await;
    let registry = node.registry();
    // A closed database has already applied all its entries.
    for id in registry.in_use() {
        let Some(name) = registry.name_of(id) else { continue };
        step.send_replace(CatchUpStep::Database(name));
        let Ok(Some(database)) = registry.open(id).await else { continue };
        let is_exempt =
            || database.fenced().is_some() || database.has_stalled_app() && !is_needed(&database.name);
        let mut applied = pin!(database.caught_up());
        while !is_exempt() && timeout(POLL_INTERVAL, &mut applied).await.is_err() {}
    }
}
