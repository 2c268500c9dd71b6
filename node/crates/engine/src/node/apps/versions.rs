//! Whether the connected runners are recent enough ([`Counterpart::check`]). Only a runner's reports state its version, so its
//! other connections look the result up here.

use quire_node_apps::RunReport;
use quire_node_core::lease::SessionId;
use quire_vfs::gate::proto::{Counterpart, ProductVersion, UnsupportedVersion};
use std::collections::BTreeMap;
use tokio::sync::watch;
use tracing::warn;

#[derive(Debug)]
struct CheckedRunner {
    /// `None` if its process isn't visible here.
    pid: Option<u32>,
    app: String,
    result: Result<(), UnsupportedVersion>,
}

/// By the connection of their reports.
#[derive(Debug, Default)]
pub(crate) struct RunnerVersions(watch::Sender<BTreeMap<SessionId, CheckedRunner>>);

impl RunnerVersions {
    /// Checks a report's version, and logs a connection's first refusal.
    pub(crate) fn check(
        &self,
        session: SessionId,
        pid: Option<u32>,
        report: &RunReport,
    ) -> Result<(), UnsupportedVersion> {
        let result = Counterpart::Runner.check(match &report.version {
            Some(version) => ProductVersion::parse(version),
            None if report.asks_for_imports || report.asks_for_startup => Some(ProductVersion::UNSTATED),
            None => None,
        });
        if !self.0.borrow().contains_key(&session) {
            if let Err(why) = &result {
                warn!(app = report.app, pid, "refused a runner: {why}");
            }
            let runner = CheckedRunner { pid, app: report.app.clone(), result };
            self.0.send_modify(|runners| drop(runners.insert(session, runner)));
        }
        result
    }

    pub(crate) fn disconnect(&self, session: SessionId) {
        self.0.send_modify(|runners| drop(runners.remove(&session)));
    }

    /// Waits until this process has reported on an app, and returns the result of that check.
    pub(crate) async fn wait_for(&self, pid: Option<u32>, app: &str) -> Result<(), UnsupportedVersion> {
        let mut runners = self.0.subscribe();
        loop {
            let is_own = |runner: &&CheckedRunner| runner.pid == pid && runner.app == app;
            let result = runners.borrow_and_update().values().find(is_own).map(|runner| runner.result);
            if let Some(result) = result {
                return result;
            }
            // The sender lives as long as `self`.
            let _ = runners.changed().await;
        }
    }

    /// Whether a report of this process was refused.
    pub(crate) fn is_refused(&self, pid: u32) -> bool {
        self.0.borrow().values().any(|runner| runner.pid == Some(pid) && runner.result.is_err())
    }
}
