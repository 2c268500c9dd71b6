//! Turns signals, the claim's states, the node's summaries, the results of tasks and the app's exit into events.

use super::{Driver, HANDOVER_DELAY, TaskResult, ending_of, notify_standby};
use crate::process::app::Preparation;
use crate::process::signals::as_stop_signal;
use crate::process::state::exit_code;
use crate::system::{stop, systemd};
use anyhow::anyhow;
use nix::sys::signal::Signal;
use quire_node_apps::machine::{AppEvent, AppExit, AppObservation};
use quire_node_apps::{AppPhase, Ending, Whereabouts, printable};
use quire_node_engine::runtime::clock::unix_millis;
use quire_node_files as files;
use quire_node_local::note;
use quire_node_proxy::AppLocation;
use quire_vfs::gate::proto::ClaimState;
use std::process::ExitStatus;
use tokio::time::Instant;

impl Driver<'_> {
    pub(super) fn evict(&mut self, why: String) {
        self.record_eviction(why);
        self.step(AppEvent::Evicted);
    }

    pub(super) fn lose_claim(&mut self, why: &str) {
        self.start.is_claim_lost = true;
        self.record_eviction(format!("lost its claim: {why}"));
        self.step(AppEvent::ClaimLost);
    }

    fn record_eviction(&mut self, why: String) {
        self.start.is_evicted = true;
        if self.start.status.is_none() {
            self.start.reason.get_or_insert(why);
        }
    }

    pub(super) fn on_signal(&mut self, number: i32) {
        // A reload must not end a migration.
        let is_app = self.machine.phase() != AppPhase::Releasing;
        match (self.start.process.as_mut().filter(|_| is_app), as_stop_signal(number)) {
            // Only the app knows whether other signals stop it.
            (Some(process), signal) if !signal.is_some_and(stop::is_stop) => process.forward(number),
            // `systemctl reload` on a standby.
            (None, Some(Signal::SIGHUP)) if systemd::is_main_process() => {}
            (process, Some(signal)) => {
                match process {
                    Some(process) => process.stop_signal = signal,
                    None => _ = self.code.get_or_insert(128 + signal as u8),
                }
                self.step(AppEvent::Stop(ending_of(signal)));
            }
            (_, None) => {}
        }
    }

    pub(super) fn on_claim(&mut self, state: anyhow::Result<ClaimState>) {
        match state {
            Ok(ClaimState::Holds(number)) => {
                self.start.claim = Some(number);
                self.set_location(AppLocation::Nowhere);
                self.step(AppEvent::Granted);
            }
            Ok(ClaimState::StandsBy { node, address }) => {
                self.follow(address);
                if let Some(node) = node.filter(|_| self.reported_holder != node) {
                    let name =
                        self.app.summaries.borrow().as_ref().and_then(|it| it.names.get(&node).cloned());
                    let name = name.unwrap_or_else(|| node.to_string());
                    note!("{} runs on node {}; standing by", self.app.name, printable(&name));
                    self.reported_holder = Some(node);
                    notify_standby();
                }
            }
            Ok(ClaimState::Lost(why)) => {
                self.claim = None;
                self.lose_claim(&why);
            }
            Err(error) => {
                self.claim = None;
                self.fail(error);
            }
        }
    }

    /// Forwards connections to the holder's address, if it has one.
    fn follow(&self, address: String) {
        if !address.is_empty() {
            self.set_location(AppLocation::There(address));
        }
    }

    pub(super) fn on_summary(&mut self) {
        let response = self.app.placement();
        let placement = response.clone().unwrap_or_default();
        self.app.proxy.set_moving(placement.target != Whereabouts::Nowhere);
        if let Some((cause, reason)) = placement.why_leave()
            && self.start.claim.is_some()
            && (self.machine.phase().serves() || self.machine.phase().is_starting())
        {
            let reason = match self.start.failure.as_ref().filter(|_| self.machine.phase().is_starting()) {
                Some(failure) => format!("{reason}; its last health check: {failure}"),
                None => reason.into(),
            };
            (self.start.cause, self.start.reason) = (cause, Some(reason));
        }
        if self.app.lacks_leader() || !placement.is_claim_free() {
            self.held_at = Instant::now();
        }
        if placement.holder == Whereabouts::Elsewhere && self.machine.phase().observes() {
            self.follow(placement.address.clone());
            if self.machine.ending().is_none() {
                notify_standby();
            }
        }
        let is_vacant = self.held_at.elapsed() >= HANDOVER_DELAY;
        let deploys = self.app.launcher.deployed.borrow().deploys;
        let observation =
            AppObservation::new(response.as_ref(), is_vacant, self.app.has_passed_release(), deploys);
        self.step(AppEvent::Observed(observation));
    }

    pub(super) fn end_round(&mut self) {
        self.is_in_round = false;
        self.step(AppEvent::RoundOver);
    }

    pub(super) fn on_result(&mut self, result: TaskResult) {
        self.task = None;
        let is_ok = match result {
            TaskResult::Probed(response, addresses) => return self.on_probe(response, addresses),
            TaskResult::Waited => true,
            TaskResult::Hook(result) => {
                if self.machine.phase() == AppPhase::Activating {
                    self.start.reason = result.clone().err();
                }
                if let Err(why) = &result {
                    self.hook_error = Some(why.clone());
                }
                result.is_ok()
            }
            TaskResult::Prepared(Ok(Preparation { flush_server, needs_command })) => {
                self.start.flush_server = flush_server.or(self.start.flush_server.take());
                return self.step(AppEvent::Prepared { needs_command });
            }
            TaskResult::Prepared(Err(error)) => {
                self.start.reason = Some(format!("can't start: {}", files::describe(&error)));
                false
            }
            TaskResult::Flushed(result) => {
                self.start.flush_server = None;
                match result {
                    Err(error) if self.machine.ending().is_some() => drop(self.error.get_or_insert(error)),
                    Err(error) => note!("warning: {error:#}"),
                    Ok(()) => {}
                }
                true
            }
        };
        self.step(AppEvent::Finished { is_ok });
    }

    /// Restarts the whole app if the supervisor has killed one of its processes.
    pub(super) fn on_kill(&mut self) {
        let reason = self.app.launcher.kill_reason.borrow().clone();
        if let Some(why) = reason.filter(|_| self.start.process.is_some() && !self.start.is_evicted) {
            self.evict(why);
        }
    }

    pub(super) fn on_exit(&mut self, status: ExitStatus, has_sidecars: bool) {
        // The exit may have been noticed first.
        self.on_kill();
        let Some(process) = self.start.process.take() else { return };
        if self.machine.phase() == AppPhase::Releasing {
            if status.success() {
                return self.step(AppEvent::ReleaseCommandPassed);
            }
            self.start.reason = Some(format!("its release command has failed ({status})"));
        }
        (self.start.status, self.start.uptime) = (Some(status), process.began.elapsed());
        (self.start.unproven, self.start.other_listener) = (None, None);
        self.app.guards.iter().for_each(|guard| guard.reset(guard.is_strict()));
        self.exits += 1;
        self.update_report(|report| {
            (report.since, report.health_error, report.start_error) = (None, None, None);
            (report.listeners, report.start_ms, report.is_backlogged) = (None, None, false);
        });
        let recent_failures = self.app.report.borrow().recent_failures(unix_millis());
        let is_server = self.app.args.app_addr.is_some()
            || !self.app.args.forward.is_empty()
            || systemd::was_app_ready()
            || self.app.args.restart && process.was_daemon();
        self.step(AppEvent::Exited(match process.stop_request() {
            Some(signal) => AppExit::Stopped(ending_of(signal)),
            None => AppExit::Ended { is_success: status.success(), recent_failures, is_server, has_sidecars },
        }));
        if let Some(ending) = self.machine.ending() {
            // An unresponsive app may exit with 0 at SIGTERM.
            self.code = Some(exit_code(status).max((ending == Ending::Failed).into()));
        } else if !self.start.is_evicted {
            self.give_archive_back(&self.exit_reason());
        }
    }

    /// Ends a runner with `--ephemeral` whose first start has failed. Otherwise it would keep the archive from the container that
    /// it replaces.
    pub(super) fn give_archive_back(&mut self, why: &str) {
        if self.app.args.is_ephemeral && self.app.report.borrow().is_untried && self.error.is_none() {
            self.fail(anyhow!("the app's first start has failed ({why}); giving the archive back"));
        }
    }
}
