//! A node that is about to stop, or whose disk is full, hands its `--single` apps over. It tells their commands that a
//! move takes them elsewhere, and stops requesting claims. So each app is drained, and ends before its claim does.

use super::placement;
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_apps::{Placement, Whereabouts};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A command has its own timeout for each step, and loses its claim if it freezes. This limits their sum.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the standbys get to take the claim.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether this node would rather not run apps.
pub(crate) fn is_unfit(node: &Node) -> bool {
    node.claims.is_evacuating() || node.disk_full().is_some()
}

/// Whether an app must leave this node, or stay away. On a full disk it can still read, which is better than nothing.
pub(crate) fn is_due(node: &Node, placement: &Placement) -> bool {
    node.claims.is_evacuating() || placement.has_ready_standby && node.disk_full().is_some()
}

/// Before a shutdown: returns once the apps have left.
pub async fn run(node: &Arc<Node>) {
    node.claims.set_evacuating();
    // Commands of 0.3.0 and earlier know no moves.
    let runs = node.apps.connected(|run| run.single && run.version.is_some());
    join_all(runs.iter().map(|run| hand_over(node, &run.app))).await;
}

async fn hand_over(node: &Arc<Node>, app: &str) {
    let claims = || node.app_report().claims.into_iter().filter(|claim| claim.app == app);
    let is_here = || claims().any(|claim| claim.since.is_some());
    if !is_here() {
        return;
    }
    info!(app, "waiting for the app to end before the node stops");
    let released = async {
        while is_here() {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(RELEASE_TIMEOUT, released).await.is_err() {
        return warn!(app, "stopping although the app still runs");
    }
    // This machine's proxy must learn where the app has gone while there is a node to ask.
    let has_successor =
        |now: Placement| now.holder != Whereabouts::Nowhere || now.has_standby || now.has_ready_standby;
    let is_elsewhere = || claims().any(|claim| claim.holder.is_some_and(|id| id != node.id()));
    let taken = async {
        while !is_elsewhere() && placement(node, app).await.is_some_and(has_successor) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(TAKEOVER_TIMEOUT, taken).await;
}
