//! What an app's last move adds to its status.

use super::runner::ReportedRunner;
use super::{AppFault, AppStatus, OnNode};
use crate::record::AppMove;
use crate::{AppPhase, elapsed};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_util::escape::quoted;
use std::time::Duration;

/// A move's pause is an outage after this long. The proxy still holds its requests, but clients begin to give up.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The fault of a move that has kept the app from serving for too long. It lasts until the app has passed a start, so also
/// during a return.
pub(super) fn long_pause(
    name: &str,
    last: &AppMove,
    runners: &[ReportedRunner<'_>],
) -> Option<OnNode<AppFault>> {
    let target = last.target()?.node;
    let has_phase = |node: u64, phase: AppPhase| {
        runners.iter().any(|runner| runner.id == node && runner.report.phase == Some(phase))
    };
    let origin = last.from.node;
    // Until the app has ended there, the last exit is that of an earlier start.
    let is_leaving = has_phase(origin, AppPhase::Draining) || has_phase(origin, AppPhase::Stopping);
    if is_leaving || has_phase(origin, AppPhase::Healthy) || has_phase(last.to.node, AppPhase::Healthy) {
        return None;
    }
    let since_exit =
        |runner: &ReportedRunner<'_>| Some(elapsed(runner.report.exits.first()?.time, runner.node.time));
    let pause = runners.iter().filter(|runner| runner.id == origin).filter_map(since_exit).min()?;
    if pause < MAX_PAUSE {
        return None;
    }
    if runners.iter().any(|runner| runner.id == target && runner.report.is_backlogged) {
        return Some(OnNode { node: target.to_string(), item: AppFault::backlog(FaultCause::AppStarting) });
    }
    let mut problem = format!("its move has paused it for over {MAX_PAUSE:?}");
    if has_phase(target, AppPhase::Releasing) {
        problem += ", and its release command hasn't ended";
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
