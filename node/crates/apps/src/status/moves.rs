//! What an app's last move adds to its status.

use super::runner::ReportedRunner;
use super::{AppFault, AppStatus, OnNode};
use crate::record::AppMove;
use crate::{AppPhase, NodeApps};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_util::escape::quoted;
use std::collections::BTreeMap;
use std::time::Duration;

/// A move's pause is an outage after this long. The proxy still holds its requests, but clients begin to give up.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The fault of a move that has kept the app from serving for too long. It lasts until the app has passed a start, so also
/// during a return. Requests wait from the move's beginning, while the old app is still stopping.
pub(super) fn long_pause(
    name: &str,
    last: &AppMove,
    runners: &[ReportedRunner<'_>],
    nodes: &BTreeMap<u64, NodeApps>,
) -> Option<OnNode<AppFault>> {
    let target = last.target()?.node;
    let has_phase = |phase: AppPhase| runners.iter().any(|runner| runner.report.phase == Some(phase));
    // A node that has restarted knows a shorter time, and one that lags may report an earlier move.
    let ages = nodes.values().filter_map(|node| node.moves.get(name)).filter(|age| age.id == last.id);
    let age = Duration::from_millis(ages.map(|age| age.age_ms).max()?);
    if age < MAX_PAUSE || has_phase(AppPhase::Healthy) {
        return None;
    }
    if runners.iter().any(|runner| runner.id == target && runner.report.is_backlogged) {
        return Some(OnNode { node: target.to_string(), item: AppFault::backlog(FaultCause::AppStarting) });
    }
    let mut problem = format!("its move has taken over {MAX_PAUSE:?}");
    if has_phase(AppPhase::Releasing) {
        problem += ", and its release command hasn't ended";
    } else if has_phase(AppPhase::Draining) || has_phase(AppPhase::Stopping) {
        problem += ", and its last process hasn't ended";
    }
    let remedy = Some(format!("See `quire app logs {}`", quoted(name)));
    let item = AppFault { cause: FaultCause::AppStarting, level: Severity::Degraded, problem, remedy };
    Some(OnNode { node: target.to_string(), item })
}

/// The hint why a runner's own move has failed, as no command has printed that.
pub(super) fn failed_trial(last: &AppMove, status: &AppStatus) -> Option<OnNode<AppFault>> {
    let (node, error) = (last.to.node.to_string(), last.error.as_ref()?);
    if last.start_timeout_ms.is_none() || !status.failed_starts.contains(&node) {
        return None;
    }
    let problem = format!("the move that tried its release has failed: {error}");
    let item = AppFault { cause: FaultCause::AppFailedToStart, level: Severity::Ok, problem, remedy: None };
    Some(OnNode { node, item })
}
