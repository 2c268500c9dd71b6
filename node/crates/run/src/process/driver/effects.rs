//! Performs the machine's effects, and publishes its state to the proxy, the report and the sidecars.

use super::{BACKOFF_RESET_UPTIME, Driver, HANDOVER_DELAY, Start, Task, TaskResult};
use crate::cluster::forward::AppLocation;
use crate::cluster::node_process::{MAX_RESTART_BACKOFF, MIN_RESTART_BACKOFF};
use crate::files;
use crate::process::child::RunningApp;
use crate::process::{probe, sidecar};
use quire_node_apps::machine::{AppEffect, AppEvent, AppExit};
use quire_node_apps::{Ending, ExitCause, ExitRecord, Whereabouts};
use quire_node_engine::runtime::clock::unix_millis;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// Outside a move, an app gets requests after this long even if it isn't healthy, as some of its pages may work.
/// That leaves a slow app the time for three errors, and is less than the proxy holds a request.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// The length of the first round. It doubles for as long as rounds follow each other.
const FIRST_ROUND: Duration = Duration::from_secs(600);
const MAX_ROUND: Duration = Duration::from_secs(86_400);

impl<'a> Driver<'a> {
    /// Whether requests wait for the first passed probe.
    fn holds_requests(&self) -> bool {
        // Whatever responds before the spawn isn't this app.
        if self.start.process.is_none() {
            return true;
        }
        if self.app.args.health.is_none() || self.start.responds {
            return false;
        }
        // A move can still go back.
        if self.app.placement().target == Whereabouts::Here {
            return true;
        }
        // A failed start that keeps running has no standby to go to.
        let has_failed = self.app.report.borrow().start_error.is_some();
        !has_failed && self.uptime() < WARM_UP_TIMEOUT
    }

    pub(super) fn perform(&mut self, effects: Vec<AppEffect>) {
        let (app, phase) = (self.app, self.machine.phase());
        if phase.serves() && !self.holds_requests() {
            self.set_location(AppLocation::Here);
        } else if *app.location.borrow() == AppLocation::Here {
            self.set_location(AppLocation::Nowhere);
        }
        self.update_report(|report| {
            report.phase = Some(phase);
            report.responds = self.start.responds && self.start.process.is_some();
            report.has_failed_to_start = self.machine.has_failed_to_start();
            // The report names the release that runs, even if another one is deployed meanwhile.
            if self.start.process.is_none() {
                let deployed = app.launcher.deployed.borrow();
                (report.release, report.is_pinned) = (deployed.release.clone(), deployed.is_pinned);
                report.variables.clone_from(&deployed.variables);
            }
        });
        for effect in effects {
            match effect {
                AppEffect::RequestClaim => {
                    (self.claim, self.reported_holder) = (Some(app.request_claim()), None)
                }
                AppEffect::ReleaseClaim => {
                    let ended = self.start.claim.take();
                    self.update_report(|report| report.ended_claim = ended.or(report.ended_claim));
                    (self.claim, self.held_at) = (None, Instant::now());
                }
                AppEffect::Activate => {
                    note!("{} runs here now", app.name);
                    self.set_task(async move { TaskResult::Activated(app.hooks.activate().await) });
                }
                AppEffect::Deactivate => {
                    self.set_task(async move { TaskResult::Deactivated(app.hooks.deactivate().await) });
                }
                AppEffect::Prepare => {
                    let claim = self.start.claim;
                    self.start = Start { claim, ..Start::default() };
                    self.set_task(async move {
                        let prepared = app.prepare(claim).await;
                        app.reset_guards().await;
                        TaskResult::Prepared(prepared)
                    });
                }
                AppEffect::Resume => {
                    let Start { claim, flush_server, .. } = std::mem::take(&mut self.start);
                    self.start = Start { claim, flush_server, ..Start::default() };
                    self.set_task(async move {
                        let prepared = app.catch_up(claim).await.map(|()| None);
                        app.reset_guards().await;
                        TaskResult::Prepared(prepared)
                    });
                }
                // The loop calls `spawn`, which has to await.
                AppEffect::Spawn => {}
                AppEffect::Drain => self.wait_for(app.drain()),
                AppEffect::Terminate => {
                    self.task = None;
                    self.start.process.iter_mut().for_each(RunningApp::terminate);
                }
                AppEffect::Flush { has_claim } => {
                    let scan = self.finish_scan();
                    self.set_task(async move {
                        scan.await;
                        if let Some(heartbeats) = &app.heartbeats {
                            heartbeats.wait_for_sidecars().await;
                        }
                        TaskResult::Flushed(match &app.files {
                            Some(files) => files.stand_by(has_claim).await,
                            None => Ok(()),
                        })
                    });
                }
                AppEffect::RecordExit { failed } => self.record_exit(failed),
                AppEffect::AwaitRestart => {
                    note!(
                        "the app has ended ({}), and is started again in {:?}",
                        self.exit_reason(),
                        self.backoff
                    );
                    let (scan, delay) = (self.finish_scan(), sleep(self.backoff));
                    self.wait_for(async move {
                        scan.await;
                        delay.await
                    });
                }
                AppEffect::AwaitOffer => {
                    self.backoff = self.backoff.max(HANDOVER_DELAY);
                    let (why, delay) = (self.exit_reason(), self.backoff);
                    note!(
                        "the app has failed ({why}); unless another node takes it over, it restarts in {delay:?}"
                    );
                    self.wait_for(sleep(delay));
                }
                AppEffect::AwaitHandover => self.wait_for(sleep(HANDOVER_DELAY)),
                AppEffect::StartRound => {
                    let last = self.round.filter(|(length, end)| end.elapsed() < *length);
                    let length = last.map_or(FIRST_ROUND, |(length, _)| MAX_ROUND.min(2 * length));
                    (self.round, self.is_in_round) = (Some((length, Instant::now() + length)), true);
                }
                AppEffect::Close => self.wait_for(app.close()),
            }
        }
        self.update_heartbeat();
    }

    fn update_heartbeat(&self) {
        let (args, phase) = (self.app.args, self.machine.phase());
        let Some(heartbeats) = &self.app.heartbeats else { return };
        // Workers don't wait for the app's other ports, which may be their own.
        let is_proven = (self.start.responds || args.health.is_none()) && self.uptime() >= probe::SETTLE_TIME;
        heartbeats.update(|next| {
            let primary = next.primary.get_or_insert_default();
            (primary.phase, primary.exits) = (Some(phase), self.exits);
            // The working directory follows the deploys.
            if phase.serves() {
                primary.paths = sidecar::paths_of(args).or(primary.paths.take());
                primary.is_unproven = !is_proven;
            }
            next.claim = self.start.claim;
        });
    }

    /// Ends the search for unreplicated files.
    fn finish_scan(&mut self) -> Task<'a, ()> {
        match self.start.scan.take() {
            Some((_end, scan)) => scan,
            None => Box::pin(async {}),
        }
    }

    pub(super) async fn spawn(&mut self) {
        let app = self.app;
        let (end, ended) = oneshot::channel();
        let mut scan: Task<'a, ()> =
            Box::pin(app.monitor.observe(app.report, async move { _ = ended.await }));
        // The scan reads the clock when it is first polled.
        poll_fn(|context| Poll::Ready(_ = scan.as_mut().poll(context))).await;
        self.start.scan = Some((end, scan));
        match RunningApp::spawn(app.args, &app.launcher, self.start.claim) {
            Ok(process) => {
                self.start.process = Some(process);
                self.deploys = app.launcher.deployed.borrow().deploys;
                self.update_report(|report| {
                    (report.since, report.had_start_errors) = (Some(unix_millis()), false)
                });
                self.probe(Duration::ZERO);
                self.perform(Vec::new());
            }
            Err(error) => {
                self.fail(error);
                self.step(AppEvent::Exited(AppExit::Stopped(Ending::Failed)));
            }
        }
    }

    fn record_exit(&mut self, failed: bool) {
        let uptime = self.start.uptime;
        if !failed {
            note!("{} was stopped on this node: {}", self.app.name, self.exit_reason());
        } else if self.start.status.is_none() {
            // Another attempt to take the files over may write much.
            self.backoff = files::RETRY_BACKOFF;
        } else {
            let last = if uptime >= BACKOFF_RESET_UPTIME { Duration::ZERO } else { self.backoff };
            self.backoff = (2 * last).clamp(MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF);
        }
        let (uptime_ms, reason) = (uptime.as_millis() as u64, self.exit_reason());
        let is_failed_start = failed && (self.start.status.is_none() || !self.machine.has_passed());
        let cause = if is_failed_start { ExitCause::FailedStart } else { self.start.cause };
        let exit = ExitRecord { time: unix_millis(), uptime_ms, failed, cause, reason, remedy: None };
        self.update_report(|report| report.record_exit(exit));
    }
}
