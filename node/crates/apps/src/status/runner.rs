//! What one runner contributes to its app's status.

use super::{AppFault, OnNode};
use crate::release::ReleaseTrial;
use crate::{Ending, ExitRecord, FilesReport, NodeApps, RunReport};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_util::escape::quoted;

/// A runner, connected or departed, with its node.
#[derive(Clone, Copy)]
pub(super) struct ReportedRunner<'a> {
    pub id: u64,
    pub node: &'a NodeApps,
    pub report: &'a RunReport,
}

/// Those runners that haven't departed.
pub(super) fn connected<'a>(runners: &[ReportedRunner<'a>]) -> Vec<ReportedRunner<'a>> {
    runners.iter().filter(|runner| !runner.has_departed()).copied().collect()
}

impl ReportedRunner<'_> {
    pub(super) fn on_node<T>(&self, item: T) -> OnNode<T> {
        OnNode { node: self.id.to_string(), item }
    }

    pub(super) fn recent_failures(&self) -> usize {
        self.report.recent_failures(self.node.time)
    }

    pub(super) fn is_one_off(&self) -> bool {
        !self.report.is_service
    }

    /// Whether its app has a process.
    pub(super) fn is_running(&self) -> bool {
        self.report.since.is_some()
    }

    pub(super) fn has_departed(&self) -> bool {
        self.report.ending.is_some()
    }

    /// The state of its files, if some runner of the app has `--files`.
    pub(super) fn files(&self) -> FilesReport {
        let missing =
            || FilesReport { problem: Some("its command has no --files".into()), ..FilesReport::default() };
        self.report.files.clone().unwrap_or_else(missing)
    }

    pub(super) fn exits(&self) -> impl Iterator<Item = OnNode<ExitRecord>> {
        self.report.exits.iter().map(|exit| self.on_node(exit.clone()))
    }

    pub(super) fn faults(&self) -> Vec<AppFault> {
        let mut faults = if self.is_one_off() { Vec::new() } else { self.faults_of_service() };
        if self.has_departed() || self.report.is_silent {
            return faults;
        }
        // Nothing that a one-off runner does fails the status.
        let worst = if self.is_one_off() { Severity::Warning } else { Severity::Degraded };
        for fault in &self.report.faults {
            faults.push(AppFault { level: fault.level.min(worst), ..fault.clone() });
        }
        faults
    }

    /// The faults that follow from the runner's state, beside those that it lists itself.
    fn faults_of_service(&self) -> Vec<AppFault> {
        let RunReport { ending, is_silent, hook_error, health_error, .. } = self.report;
        match ending {
            Some(Ending::Failed) => vec![self.failure()],
            Some(_) => Vec::new(),
            None if *is_silent => {
                vec![AppFault::of_runner(FaultCause::CommandSilent, "its `quire run` doesn't respond")]
            }
            None => {
                let hook = hook_error.iter().map(|why| AppFault::of_runner(FaultCause::HookFailed, why));
                let health = health_error.iter().map(|why| match self.report.is_backlogged {
                    true => AppFault::backlog(FaultCause::AppUnhealthy),
                    false => AppFault::of_runner(FaultCause::AppUnhealthy, why),
                });
                hook.chain(health).chain(self.untried_release()).collect()
            }
        }
    }

    /// The fault of a standby whose proxy is closed. A failed start is reported as such.
    fn untried_release(&self) -> Option<AppFault> {
        let RunReport { app, release, trial, has_failed_to_start, .. } = self.report;
        if self.is_running() || *has_failed_to_start {
            return None;
        }
        let remedy = match (*trial)? {
            ReleaseTrial::Passed => return None,
            ReleaseTrial::Due => {
                "It tries that release once it is ready, and no other start is trying one".into()
            }
            ReleaseTrial::Begun => format!("Try it with `quire app move {} --to {}`", quoted(app), self.id),
        };
        let problem = format!("it serves no clients until release {} has passed a start", release.as_ref()?);
        let cause = FaultCause::ReleaseUntried;
        Some(AppFault { cause, level: cause.severity(), problem, remedy: Some(remedy) })
    }

    /// The fault of a runner that has failed.
    fn failure(&self) -> AppFault {
        let mut fault = AppFault::of_runner(FaultCause::CommandFailed, "its `quire run` has failed");
        let Some(exit) = self.report.exits.first() else { return fault };
        fault.problem += &format!(" ({})", exit.reason);
        if let Some(remedy) = &exit.remedy {
            fault.remedy = Some(format!("{remedy}. Then restart its `quire run`"));
        }
        fault
    }
}
