//! The statuses of an app without `--single`, which has one for each command.

use super::AppStatus;
use super::command::ReportedRun;
use super::summary::status;
use crate::AppPhase;
use quire_node_core::faults::Severity;
use std::collections::BTreeSet;

/// The statuses of an app without `--single`. The first one also has the commands that have departed, and the
/// workers that wait for their app.
pub(super) fn instances(name: &str, runs: &[ReportedRun<'_>], is_expected: bool) -> Vec<AppStatus> {
    let (mut started, mut idle) = (Vec::new(), Vec::new());
    let (mut standby, mut ready) = (BTreeSet::new(), BTreeSet::new());
    for &run in runs {
        if run.has_departed() {
            idle.push(run);
        } else if run.report.with.is_some() && run.report.phase == Some(AppPhase::Standby) {
            idle.push(run);
            standby.insert(run.id);
            if run.faults().iter().all(|fault| fault.level == Severity::Ok) {
                ready.insert(run.id);
            }
        } else if run.is_running() || !run.report.exits.is_empty() {
            started.push(run);
        }
        // Any other command is about to start its app, which is no outage.
    }

    let mut statuses = Vec::new();
    if is_expected || !started.is_empty() {
        let first = Vec::from_iter(started.first().copied().into_iter().chain(idle));
        statuses.push(status(name, &first, None));
    }
    for &run in started.iter().skip(1) {
        statuses.push(status(name, &[run], None));
    }
    for status in &mut statuses {
        status.service = is_expected;
        status.standby = standby.iter().map(u64::to_string).collect();
        status.ready = ready.iter().map(u64::to_string).collect();
    }
    statuses
}
