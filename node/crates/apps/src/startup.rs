//! Whether a runner that was just started works on its node. `quire service install` waits for that.

use super::{RunReport, Whereabouts};
use crate::AppPhase;
use quire_node_core::faults::FaultCause;
use serde::{Deserialize, Serialize};

/// How far a `quire run` has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AppStartup {
    /// The app runs here, and has passed its health check if it has one.
    Running,
    /// Another node has the app, and this one could take over.
    Standby,
    /// Neither yet, for this reason.
    Waiting(String),
    /// The app or a hook has failed under this runner, for this reason.
    Failed(String),
}

impl AppStartup {
    /// Judges a runner by its report, by who has its app's claim, and by the archive's fault.
    pub fn of(run: &RunReport, holder: Whereabouts, archive_fault: Option<&str>) -> AppStartup {
        let exit = run.exits.iter().find(|exit| exit.failed && run.failures > 0);
        if let Some(exit) = exit {
            let remedy = exit.remedy.as_ref().map(|remedy| format!(". {remedy}")).unwrap_or_default();
            return AppStartup::Failed(format!("{}{remedy}", exit.reason));
        }
        if let Some(why) = &run.hook_error {
            return AppStartup::Failed(why.clone());
        }
        if let Some(why) = run.files.as_ref().and_then(|files| files.problem.as_ref()) {
            return AppStartup::Waiting(format!("its files aren't ready: {why}"));
        }
        if run.phase == Some(AppPhase::Releasing) {
            return AppStartup::Waiting("its release command hasn't ended".into());
        }
        if run.since.is_some() && run.has_health && run.phase != Some(AppPhase::Healthy) {
            let why = run.health_error.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            return AppStartup::Waiting(format!("it hasn't passed its health check{why}"));
        }
        if let Some(why) = archive_fault {
            return AppStartup::Waiting(format!("the archive fails: {why}"));
        }
        // In a rolling restart, a standby gets new flags before the last holder does.
        let mut run = run.clone();
        run.faults.retain(|fault| fault.cause != FaultCause::PathsDiffer);
        match run.since {
            Some(_) => AppStartup::Running,
            None if run.is_ready_standby(&run.data) && holder == Whereabouts::Elsewhere => {
                AppStartup::Standby
            }
            None if run.with.is_some() && holder == Whereabouts::Elsewhere => AppStartup::Standby,
            None => AppStartup::Waiting("it hasn't started yet".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ExitRecord;

    #[test]
    fn a_standby_counts_only_once_another_node_has_the_app() {
        let run = RunReport { single: true, phase: Some(AppPhase::Standby), ..RunReport::default() };
        assert_eq!(AppStartup::of(&run, Whereabouts::Elsewhere, None), AppStartup::Standby);
        for holder in [Whereabouts::Nowhere, Whereabouts::Here] {
            assert!(matches!(AppStartup::of(&run, holder, None), AppStartup::Waiting(_)));
        }
    }

    #[test]
    fn an_app_must_pass_its_health_check_and_only_this_commands_failures_count() {
        let exit = ExitRecord { failed: true, reason: "exit status: 3".into(), ..ExitRecord::default() };
        let phase = Some(AppPhase::Starting);
        let mut run = RunReport { since: Some(1), has_health: true, phase, ..RunReport::default() };
        let judge = |run: &RunReport| AppStartup::of(run, Whereabouts::Here, None);
        run.inherit(std::slice::from_ref(&exit));
        assert!(matches!(judge(&run), AppStartup::Waiting(why) if why.contains("health check")));
        run.phase = Some(AppPhase::Healthy);
        assert_eq!(judge(&run), AppStartup::Running);
        run.record_exit(exit);
        assert_eq!(judge(&run), AppStartup::Failed("exit status: 3".into()));
    }
}
