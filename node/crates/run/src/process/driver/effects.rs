//! Performs the machine's effects, and publishes its state to the proxy, the report and the sidecars.

use super::{BACKOFF_RESET_UPTIME, Driver, HANDOVER_DELAY, Start, Task, TaskResult};
use crate::cluster::node_process::{MAX_RESTART_BACKOFF, MIN_RESTART_BACKOFF};
use crate::process::child::RunningApp;
use crate::process::deployment::DeploymentState;
use crate::process::launcher::ProcessKind;
use crate::process::{output, sidecar};
use quire_node_apps::health::ProbeHistory;
use quire_node_apps::machine::{AppEffect, AppEvent, AppExit, OVERDUE_AFTER, SpawnedApp, StartOutcome};
use quire_node_apps::{AppPhase, Ending, ExitCause, ExitRecord};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_engine::runtime::clock::unix_millis;
use quire_node_files as files;
use quire_node_local::faults::{self, RaisedFault};
use quire_node_local::note;
use quire_node_proxy::AppLocation;
use quire_node_util::backoff::doubled;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The length of the first round. It doubles for as long as rounds follow each other.
const FIRST_ROUND: Duration = Duration::from_secs(600);
const MAX_ROUND: Duration = Duration::from_secs(86_400);

impl<'a> Driver<'a> {
    pub(super) fn perform(&mut self, effects: Vec<AppEffect>) {
        let app = self.app;
        self.publish();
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
                    self.renew_start();
                    self.set_task(async move { TaskResult::Hook(app.hooks.activate().await) });
                }
                AppEffect::Deactivate => {
                    self.set_task(async move { TaskResult::Hook(app.hooks.deactivate().await) });
                }
                AppEffect::Prepare => {
                    let claim = self.start.claim;
                    self.renew_start();
                    self.set_task(async move {
                        let prepared = app.prepare(claim).await;
                        app.reset_guards().await;
                        TaskResult::Prepared(prepared)
                    });
                }
                AppEffect::Resume => {
                    let claim = self.start.claim;
                    self.renew_start();
                    self.set_task(async move {
                        let prepared = app.catch_up(claim).await;
                        app.reset_guards().await;
                        TaskResult::Prepared(prepared)
                    });
                }
                // The loop calls `spawn`, which has to await.
                AppEffect::Spawn | AppEffect::SpawnReleaseCommand => {}
                AppEffect::RecordPass { warms_up } => {
                    app.record_pass();
                    app.launcher.record_pass(warms_up);
                }
                AppEffect::Drain => self.wait_for(app.drain()),
                AppEffect::Terminate => {
                    self.task = None;
                    self.start.process.iter_mut().for_each(RunningApp::terminate);
                }
                AppEffect::Kill => {
                    if let Some((process, heartbeats)) =
                        self.start.process.as_mut().zip(app.heartbeats.as_ref())
                    {
                        process.kill_at = heartbeats.state().kill_at;
                    }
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
                AppEffect::RecordExit(outcome) => self.record_exit(outcome),
                AppEffect::MarkRequired => self.update_report(|report| report.is_optional = false),
                AppEffect::DropPin => app.launcher.drop_pin(),
                AppEffect::ReviewPin => {
                    if let Some(passed) = app.placement().and_then(|placement| placement.passed) {
                        app.launcher.record_pass_elsewhere(passed);
                    }
                }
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
                    let length = last.map_or(FIRST_ROUND, |(length, _)| doubled(length, MAX_ROUND));
                    (self.round, self.is_in_round) = (Some((length, Instant::now() + length)), true);
                }
                AppEffect::Close => self.wait_for(app.close()),
            }
        }
        self.update_heartbeat();
    }

    /// Forgets the last start, but for what the claim may have kept.
    fn renew_start(&mut self) {
        let Start { claim, flush_server, .. } = std::mem::take(&mut self.start);
        self.start = Start { claim, flush_server, ..Start::default() };
    }

    /// Tells the proxy and the report of the machine's state.
    fn publish(&mut self) {
        self.start.overdue = self.machine.is_overdue().then(|| self.raise_overdue());
        let (app, machine) = (self.app, &self.machine);
        if machine.admits_requests() {
            self.set_location(AppLocation::Here);
        } else if *app.location.borrow() == AppLocation::Here {
            self.set_location(AppLocation::Nowhere);
        }
        app.access.send_if_modified(|last| std::mem::replace(last, machine.proxy_access()) != *last);
        // The release command and the app must be of the release that the preparation has found.
        let is_before_app = match machine.phase() {
            AppPhase::Starting => self.start.process.is_none(),
            phase => matches!(phase, AppPhase::Preparing | AppPhase::Releasing),
        };
        app.launcher.hold_release(is_before_app && app.args.release_command.is_some());
        if self.start.process.is_none() {
            self.variables_hash.clone_from(&app.launcher.deployed.borrow().variables_hash);
        }
        self.update_report(|report| {
            report.phase = Some(machine.phase());
            report.trial = machine.trial();
            report.variables_digest = self.variables_hash.as_ref().and_then(|hash| app.digest(hash));
            report.responds = machine.responds();
            report.has_failed_to_start = machine.has_failed_to_start();
            report.had_start_errors = machine.had_start_errors();
            report.hook_error = if machine.has_failed_hook() { self.hook_error.clone() } else { None };
            // The report names the release that runs, even if another one is deployed meanwhile.
            if self.start.process.is_none() {
                let deployed = app.launcher.deployed.borrow();
                (report.release, report.is_pinned) = (deployed.release.clone(), deployed.is_pinned);
                report.release_path.clone_from(&deployed.release_path);
                report.variables.clone_from(&deployed.variables);
            }
        });
    }

    fn raise_overdue(&self) -> RaisedFault {
        let missing = self.start.process.as_ref().and_then(RunningApp::missing_listener);
        let command =
            (self.machine.phase() == AppPhase::Releasing).then_some("its release command hasn't ended");
        let problem = match self.start.failure.as_deref().or(missing).or(command) {
            Some(why) => format!("it isn't ready after {OVERDUE_AFTER:?} ({why})"),
            None => format!("it isn't ready after {OVERDUE_AFTER:?}"),
        };
        faults::raise_at(Severity::Degraded, FaultCause::AppStarting, &problem, faults::SEE_OUTPUT)
    }

    fn update_heartbeat(&self) {
        let (args, phase) = (self.app.args, self.machine.phase());
        let Some(heartbeats) = &self.app.heartbeats else { return };
        heartbeats.update(|next| {
            let primary = next.primary.get_or_insert_default();
            (primary.phase, primary.exits) = (Some(phase), self.exits);
            // The working directory follows the deploys.
            if phase.serves() {
                primary.paths = sidecar::paths_of(args).or(primary.paths.take());
                primary.release.clone_from(&self.start.release);
                primary.is_unproven = !self.machine.admits_workers();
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

    async fn begin_scan(&mut self) {
        let (app, (end, ended)) = (self.app, oneshot::channel());
        let mut scan: Task<'a, ()> =
            Box::pin(app.monitor.observe(app.report, async move { _ = ended.await }));
        // The scan reads the clock when it is first polled.
        poll_fn(|context| Poll::Ready(_ = scan.as_mut().poll(context))).await;
        self.start.scan = Some((end, scan));
    }

    /// Starts the process of the current phase.
    pub(super) async fn spawn(&mut self) {
        let app = self.app;
        let kind = if self.machine.phase() == AppPhase::Releasing {
            note!("running the release command of {}", app.name);
            ProcessKind::ReleaseCommand
        } else {
            self.begin_scan().await;
            ProcessKind::Main
        };
        match RunningApp::spawn(app.args, &app.launcher, kind, self.start.claim) {
            Ok(process) => {
                self.start.began.get_or_insert(process.began);
                self.start.process = Some(process);
                self.update_report(|report| report.since = report.since.or(Some(unix_millis())));
                if kind == ProcessKind::Main {
                    self.start.release = app.launcher.started_release();
                    self.start.probes = ProbeHistory::new(app.launcher.warms_up());
                    self.probe(Duration::ZERO);
                }
                let DeploymentState { deploys, is_pinned, .. } = *app.launcher.deployed.borrow();
                self.step(AppEvent::Spawned(SpawnedApp { deploys, is_pinned, has_served: app.has_served() }));
            }
            Err(error) => {
                self.update_report(|report| report.since = None);
                self.fail(error);
                self.step(AppEvent::Exited(AppExit::Stopped(Ending::Failed)));
            }
        }
    }

    fn record_exit(&mut self, outcome: StartOutcome) {
        let (uptime, reason) = (self.start.uptime, self.exit_reason());
        match outcome {
            StartOutcome::Stopped => note!("{} was stopped on this node: {reason}", self.app.name),
            // Another attempt to take the files over may write much.
            StartOutcome::NotSpawned => self.backoff = files::RETRY_BACKOFF,
            StartOutcome::FailedStart | StartOutcome::Crash => {
                let last = if uptime >= BACKOFF_RESET_UPTIME { Duration::ZERO } else { self.backoff };
                self.backoff = doubled(last, MAX_RESTART_BACKOFF).max(MIN_RESTART_BACKOFF);
            }
        }
        let cause = match outcome {
            StartOutcome::NotSpawned | StartOutcome::FailedStart => ExitCause::FailedStart,
            StartOutcome::Stopped | StartOutcome::Crash => self.start.cause,
        };
        let (uptime_ms, failed) = (uptime.as_millis() as u64, outcome != StartOutcome::Stopped);
        let exit = ExitRecord { time: unix_millis(), uptime_ms, failed, cause, reason, remedy: None };
        output::record_exit(&exit);
        self.update_report(|report| report.record_exit(exit));
    }
}
