//! Turns signals, the claim's states, the node's summaries, the results of tasks and the app's exit into events.

use super::{Driver, HANDOVER_DELAY, Start, TaskResult, ending_of, notify_standby};
use crate::cluster::forward::AppLocation;
use crate::files;
use crate::process::signals::as_stop_signal;
use crate::process::state::exit_code;
use crate::system::systemd;
use nix::sys::signal::Signal;
use quire_node_apps::machine::{AppDestination, AppEvent, AppExit, AppObservation};
use quire_node_apps::revert::REVERT_REQUESTED;
use quire_node_apps::{
    CRASH_LOOP_FAILURES, Ending, ExitCause, PassedStart, Placement, Whereabouts, printable,
};
use quire_node_engine::runtime::clock::unix_millis;
use quire_vfs::gate::proto::ClaimState;
use std::process::ExitStatus;
use tokio::time::Instant;

impl Driver<'_> {
    pub(super) fn evict(&mut self, why: String) {
        self.start.is_evicted = true;
        if self.start.status.is_none() {
            self.start.reason.get_or_insert(why);
        }
        self.step(AppEvent::Evicted);
    }

    /// Ends the app before another node can start it.
    pub(super) fn lose_claim(&mut self, why: &str) {
        self.start.is_claim_lost = true;
        if let Some((process, heartbeats)) = self.start.process.as_mut().zip(self.app.heartbeats.as_ref()) {
            process.kill_at = heartbeats.state().kill_at;
        }
        self.evict(format!("lost its claim: {why}"));
    }

    pub(super) fn on_signal(&mut self, number: i32) {
        match (&mut self.start.process, as_stop_signal(number)) {
            // Only the app knows whether other signals stop it.
            (Some(process), signal) if signal != Some(Signal::SIGTERM) => process.forward(number),
            // `systemctl reload` on a standby.
            (None, Some(Signal::SIGHUP)) if systemd::is_main_process() => {}
            (process, Some(signal)) => {
                if process.is_none() {
                    self.code.get_or_insert(128 + signal as u8);
                }
                self.step(AppEvent::Stop(ending_of(signal)));
            }
            (_, None) => {}
        }
    }

    pub(super) fn on_claim(&mut self, state: anyhow::Result<ClaimState>) {
        match state {
            Ok(ClaimState::Holds(number)) => {
                self.start = Start { claim: Some(number), ..Start::default() };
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
        let lacks_leader = self.app.summaries.borrow().as_ref().is_some_and(|summary| summary.lacks_leader);
        let placement = self.app.placement();
        let Placement { holder, target, has_standby, has_ready_standby, is_early, .. } = placement;
        self.app.proxy.set_moving(target != Whereabouts::Nowhere);
        let destination = destination_of(&placement);
        if target == Whereabouts::Elsewhere && self.start.claim.is_some() && self.machine.phase().serves() {
            let (cause, reason) = why_leave(&placement);
            (self.start.cause, self.start.reason) = (cause, Some(reason.into()));
        }
        // The claim is vacant only while a standby could have taken it.
        if holder != Whereabouts::Nowhere || lacks_leader || is_early {
            self.held_at = Instant::now();
        }
        if holder == Whereabouts::Elsewhere && self.machine.phase().observes() {
            self.follow(placement.address);
            if self.machine.ending().is_none() {
                notify_standby();
            }
        }
        let is_vacant = self.held_at.elapsed() >= HANDOVER_DELAY;
        self.step(AppEvent::Observed(AppObservation {
            holder,
            is_vacant,
            destination,
            has_standby,
            has_ready_standby,
        }));
        if self.machine.phase().stands_by() {
            self.review_failure(placement.passed);
        }
    }

    /// On a standby: ends a failed start and a pin, if a deploy or the app's start elsewhere has outdated them.
    fn review_failure(&mut self, passed: Option<PassedStart>) {
        let deploys = self.app.launcher.deployed.borrow().deploys;
        // The app has passed elsewhere after errors, so they are just how it starts.
        let was_warming_up =
            self.app.report.borrow().had_start_errors && passed.as_ref().is_some_and(|it| it.had_errors);
        if deploys != self.deploys || was_warming_up {
            self.deploys = deploys;
            self.step(AppEvent::Retry);
        }
        if let Some(passed) = passed {
            self.app.launcher.record_pass_elsewhere(passed);
        }
    }

    pub(super) fn end_round(&mut self) {
        self.is_in_round = false;
        if self.machine.phase().stands_by() && !self.has_failed_to_deactivate {
            self.update_report(|report| report.hook_error = None);
        }
        self.step(AppEvent::RoundOver);
    }

    pub(super) fn on_result(&mut self, result: TaskResult<'_>) {
        self.task = None;
        let is_ok = match result {
            TaskResult::Probed(result, owners) => return self.on_probe(result, owners),
            TaskResult::Waited => true,
            TaskResult::Activated(result) => {
                (self.start.reason, self.has_failed_to_deactivate) = (result.clone().err(), false);
                self.update_report(|report| report.hook_error = result.clone().err());
                result.is_ok()
            }
            TaskResult::Deactivated(result) => {
                // A failure of `--on-active` stays in the report, as it would fail the next takeover.
                if std::mem::replace(&mut self.has_failed_to_deactivate, result.is_err()) || result.is_err() {
                    self.update_report(|report| report.hook_error = result.err());
                }
                true
            }
            TaskResult::Prepared(Ok(server)) => {
                self.start.flush_server = server.or(self.start.flush_server.take());
                true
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
        (self.start.status, self.start.uptime) = (Some(status), process.began.elapsed());
        (self.start.unproven, self.start.other_listener) = (None, None);
        self.app.guards.iter().for_each(|guard| guard.reset(guard.is_strict()));
        self.exits += 1;
        self.update_report(|report| {
            (report.since, report.health_error, report.start_error) = (None, None, None);
            report.listeners = None;
        });
        let is_looping = self.app.report.borrow().recent_failures(unix_millis()) + 1 >= CRASH_LOOP_FAILURES;
        let is_server = self.app.args.app_addr.is_some()
            || !self.app.args.forward.is_empty()
            || systemd::was_app_ready()
            || self.app.args.restart && process.was_daemon();
        if is_server
            && status.success()
            && self.machine.ending().is_none()
            && process.stop_request().is_none()
        {
            // Nobody has stopped it, so it may have crashed.
            self.update_report(|report| report.is_optional = false);
        }
        self.step(AppEvent::Exited(match process.stop_request() {
            Some(signal) => AppExit::Stopped(ending_of(signal)),
            None => AppExit::Ended { is_success: status.success(), is_looping, is_server, has_sidecars },
        }));
        if let Some(ending) = self.machine.ending() {
            // An unresponsive app may exit with 0 at SIGTERM.
            self.code = Some(exit_code(status).max((ending == Ending::Failed).into()));
        }
    }
}

fn destination_of(placement: &Placement) -> AppDestination {
    let is_planned = placement.is_moving_out || placement.is_reverting || placement.evacuation.is_some();
    match placement.target {
        Whereabouts::Nowhere => AppDestination::Anywhere,
        Whereabouts::Here => AppDestination::Here,
        // A leader of 0.4.0 names neither the holder nor a move's direction.
        Whereabouts::Elsewhere if is_planned || placement.holder_id.is_none() => AppDestination::Elsewhere,
        Whereabouts::Elsewhere => AppDestination::Back,
    }
}

/// Why an app has to leave this node.
fn why_leave(placement: &Placement) -> (ExitCause, &'static str) {
    match placement.evacuation {
        _ if placement.is_reverting => (ExitCause::Revert, REVERT_REQUESTED),
        Some(ExitCause::DiskFull) => (ExitCause::DiskFull, "its node's disk is full"),
        Some(cause) => (cause, "its node is stopping"),
        None if destination_of(placement) == AppDestination::Back => {
            (ExitCause::Other, "the move has failed")
        }
        None => (ExitCause::Other, "moved to another node"),
    }
}
