//! Probes the app, and turns the results into events.

use super::{Driver, TaskResult};
use crate::cluster::listener::{self, AddressOwner, ListenerGuard};
use crate::faults;
use crate::process::child::RunningApp;
use crate::process::probe::{self, HealthError};
use quire_node_apps::health::{PROBE_INTERVAL, PROBE_TIMEOUT, ProbeHistory, ProbeVerdict};
use quire_node_apps::machine::AppEvent;
use quire_node_apps::{AppPhase, Placement};
use quire_node_core::faults::{FaultCause, Severity};
use std::time::Duration;
use tokio::time::sleep;

impl Driver<'_> {
    pub(super) fn probe(&mut self, delay: Duration) {
        let (args, guards) = (self.app.args, &self.app.guards);
        let is_starting = self.machine.phase() == AppPhase::Starting;
        self.set_task(async move {
            sleep(delay).await;
            let result = match args.app_addr.as_ref().zip(args.health.as_ref()) {
                Some((address, check)) => probe::request(address, check, args.client_address).await.map(Some),
                None => Ok(None),
            };
            let is_closed = matches!(result, Err(HealthError::Connect(_)));
            let mut owners = Vec::new();
            if args.single.is_some() && !is_closed {
                for guard in guards.iter().filter(|guard| is_starting || guard.is_strict()) {
                    owners.push((guard, guard.owner().await));
                }
            }
            TaskResult::Probed(result, owners)
        });
    }

    /// Gives a hint for as long as the probes pass only with redirects or client errors, which may come before any of the app's code.
    fn record_pass(&mut self, status: u16) {
        self.start.responds = true;
        self.start.has_succeeded |= (200..300).contains(&status);
        let problem = format!("its health check gets only status {status}, which proves little");
        let remedy = "Give --health a URL that responds with 200";
        self.start.unproven =
            (!self.start.has_succeeded).then(|| faults::raise(FaultCause::HealthUnproven, &problem, remedy));
    }

    /// Whether a restart can't help an app that fails its probe, or would interrupt work.
    fn is_excused(&self) -> bool {
        let (Some(process), Some(summary)) = (&self.start.process, &*self.app.summaries.borrow()) else {
            return false;
        };
        // An app that is frozen or hangs within a transaction holds the database itself.
        let is_blocked = |placement: &Placement| {
            placement.is_blocked
                && placement.overdue_writer.is_none_or(|pid| process.is_foreign(pid))
                && !process.is_frozen()
        };
        // An app that serves one request at a time can't respond during an upload.
        let is_reading = self.app.proxy.last_upload_progress().is_some_and(|at| at.elapsed() < PROBE_TIMEOUT);
        is_reading || summary.lacks_leader || summary.placement.as_ref().is_some_and(is_blocked)
    }

    /// Fails if another program has taken the place of an app that listens itself.
    fn check_owners(&mut self, owners: Vec<(&ListenerGuard, AddressOwner)>) -> Result<(), HealthError> {
        self.start.must_listen = false;
        // Later probes don't look at such an address.
        if self.machine.phase() == AppPhase::Starting {
            self.start.other_listener = None;
        }
        for (guard, owner) in owners {
            match owner {
                AddressOwner::Other(what) if guard.is_strict() => {
                    return Err(HealthError::AddressTaken(format!("{what}. {}", listener::REMEDY)));
                }
                AddressOwner::Other(what) => {
                    let remedy = "Unless that forwards requests to the app, stop and disable it";
                    self.start.other_listener =
                        Some(faults::raise_at(Severity::Ok, FaultCause::AppNotListening, &what, remedy));
                }
                AddressOwner::Nobody => self.start.must_listen |= guard.is_strict(),
                AddressOwner::App | AddressOwner::Unknown => {}
            }
        }
        Ok(())
    }

    pub(super) fn on_probe(
        &mut self,
        result: Result<Option<u16>, HealthError>,
        owners: Vec<(&ListenerGuard, AddressOwner)>,
    ) {
        if self.start.process.is_none() {
            return;
        }
        if let Err(why) = self.check_owners(owners) {
            return self.on_failed_probe(why);
        }
        let has_problem = self.app.report.borrow().files.as_ref().is_some_and(|it| it.problem.is_some());
        let has_proxy = self.app.args.listen.is_some() || !self.app.args.forward.is_empty();
        match result {
            Ok(Some(_)) if has_problem && has_proxy => self.on_failed_probe(HealthError::Files),
            Ok(status) => self.on_passed_probe(status),
            Err(why) => self.on_failed_probe(why),
        }
    }

    fn on_passed_probe(&mut self, status: Option<u16>) {
        if let Some(status) = status {
            self.record_pass(status);
        }
        self.update_report(|report| (report.health_error, report.start_error) = (None, None));
        let uptime = self.uptime();
        let has_listened = self.start.process.as_ref().is_some_and(RunningApp::has_listened);
        let is_unsettled = uptime < probe::SETTLE_TIME || !has_listened || self.start.must_listen;
        if is_unsettled && self.machine.phase() == AppPhase::Starting {
            self.start.probes = ProbeHistory::default();
            self.probe(probe::SETTLE_TIME.checked_sub(uptime).unwrap_or(PROBE_INTERVAL));
            return self.perform(Vec::new());
        }
        self.start.probes.pass(uptime);
        self.app.record_first_pass();
        if self.app.args.single.is_some() && !self.app.guards.is_empty() {
            let listeners = self.app.own_listeners();
            self.update_report(|report| report.listeners = Some(listeners));
        }
        // Without `--health`, a probe still finds another program at the app's address.
        let is_guarded = self.app.guards.iter().any(ListenerGuard::is_strict);
        if status.is_some() || is_guarded {
            self.probe(PROBE_INTERVAL);
        }
        self.step(AppEvent::Finished { is_ok: true });
    }

    fn on_failed_probe(&mut self, why: HealthError) {
        let is_starting = self.machine.phase() == AppPhase::Starting;
        if is_starting {
            self.start.responds = false;
        }
        let status = match why {
            HealthError::Status(status) => Some(status),
            // This counts like an error of the app.
            HealthError::AddressTaken(_) => Some(500),
            _ => None,
        };
        let (uptime, is_excused) = (self.uptime(), self.is_excused());
        let verdict = self.start.probes.fail(uptime, status, is_excused);
        let problem = format!("it fails its health check: {why}");
        if verdict != ProbeVerdict::Tolerated && self.app.report.borrow().health_error.is_none() {
            note!("warning: {}: {problem}", self.app.name);
        }
        self.update_report(|report| {
            report.start_error = (verdict == ProbeVerdict::Broken).then(|| why.to_string());
            report.had_start_errors |= self.start.probes.has_errors();
            if verdict != ProbeVerdict::Tolerated {
                report.health_error = Some(problem.clone());
            }
        });
        let is_early = is_starting && matches!(why, HealthError::Connect(_));
        self.probe(if is_early { probe::CONNECT_INTERVAL } else { PROBE_INTERVAL });
        match verdict {
            ProbeVerdict::Broken => self.step(AppEvent::Broken),
            ProbeVerdict::Unresponsive => self.step(AppEvent::Unresponsive),
            ProbeVerdict::Tolerated | ProbeVerdict::Failing => {}
        }
        if self.machine.phase() == AppPhase::Stopping {
            self.start.reason = Some(problem);
        }
    }
}
