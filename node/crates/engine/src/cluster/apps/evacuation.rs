//! A node that is about to stop, or whose disk is full, hands its `--single` apps over. It tells their runners that a
//! move takes them elsewhere, and stops requesting claims. So each app is drained, and ends before its claim does.
//!
//! A node whose disk is stalled gives up its claims instead, as an orderly stop would wait for that disk.

use super::placement;
use crate::cluster::report::{self, MemberReport};
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_apps::{Placement, RunReport, Whereabouts};
use quire_node_core::faults::FaultCause;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use quire_raft::quorum::is_majority;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A runner has its own timeout for each step, and loses its claim if it freezes. This limits their sum.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the standbys get to take the claim.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The same commits fill all disks, and shared storage stalls and recovers for all nodes at once. After this time, each
/// node has measured its disk again.
pub(super) const MEASURE_DELAY: Duration = Duration::from_secs(3);
/// A standby with less free space may be full before the app has started.
const MIN_STANDBY_BYTES: u64 = 16 << 20;
/// Timeout for a member's report, in addition to two round trips. A runner's own report waits meanwhile.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the leader to tell whether there is a ready standby.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether this node would rather not run apps.
pub(crate) fn is_unfit(node: &Node) -> bool {
    node.claims.is_evacuating() || node.has_failing_disk()
}

/// Whether this node leaves an app's free claim to others.
pub(crate) fn is_due(node: &Node, placement: &Placement) -> bool {
    node.claims.is_evacuating() || placement.has_ready_standby && node.has_failing_disk()
}

/// Whether a running app must leave this node. On a full disk it can still read, so it is stopped only if it can start
/// elsewhere.
pub(crate) async fn must_leave(node: &Arc<Node>, run: &RunReport, placement: &Placement) -> bool {
    if node.claims.is_evacuating() {
        return true;
    }
    let is_full = *lock(&node.full_for) >= MEASURE_DELAY;
    is_full && is_due(node, placement) && can_start_elsewhere(node, run).await
}

/// Whether this node's disk is stalled, and a runner's app could start elsewhere. It takes a bounded time, as the renewal
/// of the claim waits.
pub(super) async fn can_escape_stall(node: &Arc<Node>, run: &RunReport) -> bool {
    if node.disk_stalled().is_none() || !can_start_elsewhere(node, run).await {
        return false;
    }
    let now = timeout(PLACEMENT_TIMEOUT, placement(node, &run.app)).await;
    now.ok().flatten().is_some_and(|now| is_due(node, &now))
}

/// Whether there is a standby with a writable disk, and a quorum that can commit.
async fn can_start_elsewhere(node: &Arc<Node>, run: &RunReport) -> bool {
    let status = node.raft_status();
    let others = Vec::from_iter(status.peers.keys().copied().filter(|id| *id != node.id()));
    let reports = join_all(others.iter().map(|id| fetch_report(node, *id))).await;
    let (mut has_standby, mut writable) = (false, Vec::new());
    for (id, report) in others.iter().zip(reports) {
        let Some(report) = report.filter(has_writable_disk) else { continue };
        has_standby |= can_take_over(&report, run);
        writable.push(*id);
    }
    if node.counts_towards_quorum() {
        writable.push(node.id());
    }
    has_standby && is_majority(&node.voter_groups(&status), |id| writable.contains(id))
}

async fn fetch_report(node: &Arc<Node>, id: NodeId) -> Option<MemberReport> {
    let limit = REPORT_TIMEOUT + node.raft().round_trip_allowance(id);
    serde_json::from_value(report::fetch(node, id, None, limit).await.ok()?).ok()
}

fn has_writable_disk(member: &MemberReport) -> bool {
    use FaultCause::{DiskFull, DiskStalled, LogCannotGrow};
    !member.faults().iter().any(|fault| matches!(fault.cause, DiskFull | DiskStalled | LogCannotGrow))
}

fn can_take_over(member: &MemberReport, active: &RunReport) -> bool {
    // Some file systems report no size.
    if member.disk.is_some_and(|disk| disk.free_bytes < MIN_STANDBY_BYTES) {
        return false;
    }
    let Some(apps) = &member.apps else { return false };
    let mut standbys = apps.runs.iter().filter(|run| run.single && run.app == active.app);
    standbys.any(|run| !run.has_failed_to_start && run.obstacle(&active.data).is_none())
}

/// Before a shutdown: returns once the apps have left.
pub async fn run(node: &Arc<Node>) {
    node.claims.set_evacuating();
    let runs = node.apps.connected(|run| run.single);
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
