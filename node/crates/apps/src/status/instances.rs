//! The statuses of an app without `--single`, which has one for each runner.

use super::AppStatus;
use super::runner::ReportedRunner;
use super::summary::status;
use crate::AppPhase;
use quire_node_core::faults::Severity;
use std::collections::BTreeSet;

/// The statuses of an app without `--single`. The first one also has the runners that have departed, and the
/// workers that wait for their app.
pub(super) fn instances(name: &str, runners: &[ReportedRunner<'_>], is_expected: bool) -> Vec<AppStatus> {
    let (mut started, mut idle) = (Vec::new(), Vec::new());
    let (mut standby, mut ready) = (BTreeSet::new(), BTreeSet::new());
    for &runner in runners {
        if runner.has_departed() {
            idle.push(runner);
        } else if runner.report.with.is_some() && runner.report.phase == Some(AppPhase::Standby) {
            idle.push(runner);
            standby.insert(runner.id);
            if runner.faults().iter().all(|fault| fault.level == Severity::Ok) {
                ready.insert(runner.id);
            }
        } else if runner.is_running() || !runner.report.exits.is_empty() {
            started.push(runner);
        }
        // Any other runner is about to start its app, which is no outage.
    }

    let mut statuses = Vec::new();
    if is_expected || !started.is_empty() {
        let first = Vec::from_iter(started.first().copied().into_iter().chain(idle));
        statuses.push(status(name, &first, None));
    }
    for &runner in started.iter().skip(1) {
        statuses.push(status(name, &[runner], None));
    }
    for status in &mut statuses {
        status.service = is_expected;
        status.standby = standby.iter().map(u64::to_string).collect();
        status.ready = ready.iter().map(u64::to_string).collect();
    }
    statuses
}
