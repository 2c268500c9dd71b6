//! Probes the app, and gathers the facts by which [`quire_node_apps::health`] judges it.

use super::{Driver, TaskResult};
use crate::process::child::RunningApp;
use crate::process::probe::{self, HealthError};
use quire_node_apps::AppPhase;
use quire_node_apps::health::{ProbeVerdict, START_TIMEOUT};
use quire_node_apps::machine::AppEvent;
use quire_node_apps::probe::{AddressCheck, AppProbe, AppWaits, BlockingTransaction, HealthFailure};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_local::{faults, note};
use quire_node_proxy::listener;
use std::time::Duration;
use tokio::time::sleep;

impl Driver<'_> {
    pub(super) fn probe(&mut self, delay: Duration) {
        let (args, guards) = (self.app.args, &self.app.guards);
        let is_starting = self.machine.phase() == AppPhase::Starting;
        self.set_task(async move {
            sleep(delay).await;
            let response = match args.app_addr.as_ref().zip(args.health.as_ref()) {
                Some((address, check)) => probe::request(address, check, args.client_address).await.map(Some),
                None => Ok(None),
            };
            let is_closed = matches!(response, Err(HealthError::Connect(_)));
            let mut addresses = Vec::new();
            if args.single.is_some() && !is_closed {
                for guard in guards.iter().filter(|guard| is_starting || guard.is_strict()) {
                    // The search makes the guard strict if it finds the app.
                    let owner = guard.owner().await;
                    addresses.push(AddressCheck { is_strict: guard.is_strict(), owner });
                }
            }
            TaskResult::Probed(response.map_err(failure_of), addresses)
        });
    }

    pub(super) fn on_probe(
        &mut self,
        response: Result<Option<u16>, HealthFailure>,
        addresses: Vec<AddressCheck>,
    ) {
        let Some(process) = &self.start.process else { return };
        let has_problem = self.app.report.borrow().files.as_ref().is_some_and(|it| it.problem.is_some());
        let has_proxy = self.app.args.listen.is_some() || !self.app.args.forward.is_empty();
        let probe = AppProbe {
            uptime: process.began.elapsed(),
            response,
            addresses,
            has_listened: process.missing_listener().is_none(),
            are_responses_withheld: has_problem && has_proxy,
            waits: self.waits(process),
        };
        let verdict = self.start.probes.record(&probe);
        self.start.failure = probe.outcome().err().map(describe);
        self.raise_hints(&probe);
        self.report_health(verdict);
        // The first response counts, as a backlog may delay the pass.
        let is_ready = matches!(probe.outcome(), Ok(Some(_))) || verdict == ProbeVerdict::Passed;
        self.update_report(|report| {
            report.is_backlogged = self.start.probes.is_backlogged(&probe);
            report.start_ms = report.start_ms.or(is_ready.then_some(probe.uptime.as_millis() as u64));
        });
        if let Some(delay) = self.start.probes.next_delay(&probe) {
            self.probe(delay);
        }
        self.step(AppEvent::Probed { verdict, has_errors: self.start.probes.has_errors() });
        let has_timed_out = verdict == ProbeVerdict::Failing && probe.uptime >= START_TIMEOUT;
        if verdict == ProbeVerdict::Broken || has_timed_out {
            self.give_archive_back(&health_problem(self.start.failure.as_deref().unwrap_or_default()));
        }
        if self.machine.phase() == AppPhase::Stopping {
            self.start.reason = self.start.failure.as_deref().map(health_problem);
        }
    }

    fn waits(&self, process: &RunningApp) -> AppWaits {
        let placement = self.app.placement().unwrap_or_default();
        let transaction = placement.is_blocked.then(|| BlockingTransaction {
            is_overdue: placement.overdue_writer.is_some(),
            is_foreign: placement.overdue_writer.is_some_and(|pid| process.is_foreign(pid)),
            is_app_frozen: process.is_frozen(),
        });
        AppWaits {
            lacks_leader: self.app.lacks_leader(),
            upload_idle_time: self.app.proxy.last_upload_progress().map(|at| at.elapsed()),
            backlog_idle_time: self.app.proxy.last_late_response().map(|at| at.elapsed()),
            transaction,
        }
    }

    fn raise_hints(&mut self, probe: &AppProbe) {
        self.start.unproven = self.start.probes.inconclusive_status().map(|status| {
            let problem = format!("its health check gets only status {status}, which proves little");
            faults::raise(FaultCause::HealthUnproven, &problem, "Give --health a URL that responds with 200")
        });
        // Later probes don't look at such an address.
        if self.machine.phase() == AppPhase::Starting {
            let remedy = "Unless that forwards requests to the app, stop and disable it";
            let raise = |what| faults::raise_at(Severity::Ok, FaultCause::AppNotListening, what, remedy);
            self.start.other_listener = probe.other_listener(false).map(raise);
        }
    }

    fn report_health(&self, verdict: ProbeVerdict) {
        let Some(why) = self.start.failure.as_deref() else {
            return self.update_report(|report| (report.health_error, report.start_error) = (None, None));
        };
        let is_reported = verdict != ProbeVerdict::Tolerated;
        if is_reported && self.app.report.borrow().health_error.is_none() {
            note!("warning: {}: {}", self.app.name, health_problem(why));
        }
        self.update_report(|report| {
            report.start_error = (verdict == ProbeVerdict::Broken).then(|| why.to_owned());
            if is_reported {
                report.health_error = Some(health_problem(why));
            }
        });
    }
}

fn failure_of(error: HealthError) -> HealthFailure {
    match error {
        HealthError::Status(status) => HealthFailure::Status(status),
        HealthError::Connect(_) => HealthFailure::Closed(error.to_string()),
        HealthError::Io(_) | HealthError::TimedOut | HealthError::Malformed { .. } => {
            HealthFailure::NoResponse(error.to_string())
        }
    }
}

fn describe(failure: HealthFailure) -> String {
    match failure {
        HealthFailure::Closed(why) | HealthFailure::NoResponse(why) => why,
        HealthFailure::Status(status) => format!("status {status}"),
        HealthFailure::Withheld => "--listen forwards no response while its files can't be stored".into(),
        HealthFailure::AddressTaken(what) => format!("{what}. {}", listener::REMEDY),
    }
}

fn health_problem(why: &str) -> String {
    format!("it fails its health check: {why}")
}
