//! Connects [`AppMachine`] to the world: turns signals, exits, the claim's states and the node's summaries into its
//! events, and performs its effects. The machine decides; this module keeps the timers, the messages and the report.

use super::app::App;
use super::child::{RunningApp, if_some};
use super::probe::{self, HealthError};
use super::sidecar;
use super::signals::{Signals, as_stop_signal};
use super::state::exit_code;
use crate::cluster::claim::ClaimRequest;
use crate::cluster::forward::AppLocation;
use crate::cluster::listener::{self, AddressOwner, ListenerGuard};
use crate::cluster::neighbors;
use crate::cluster::node_process::{MAX_RESTART_BACKOFF, MIN_RESTART_BACKOFF, NodeProcess};
use crate::faults::{self, RaisedFault};
use crate::files::{self, FlushServer};
use crate::system::systemd;
use nix::sys::signal::Signal;
use quire_node_apps::health::{PROBE_INTERVAL, PROBE_TIMEOUT, ProbeHistory, ProbeVerdict};
use quire_node_apps::machine::{
    AppDestination, AppEffect, AppEvent, AppExit, AppMachine, AppObservation, RestartPolicy,
};
use quire_node_apps::revert::REVERT_REQUESTED;
use quire_node_apps::{
    AppPhase, CRASH_LOOP_FAILURES, Ending, ExitCause, ExitRecord, PassedStart, Placement, RunReport,
    Whereabouts, printable,
};
use quire_node_core::faults::{FaultCause, Severity};
use quire_node_engine::runtime::clock::unix_millis;
use quire_vfs::gate::proto::ClaimState;
use std::future::poll_fn;
use std::pin::Pin;
use std::process::ExitStatus;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// After this uptime, the restart backoff is reset.
pub(super) const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);
/// How long the standbys get to take a free claim. They request it twice a second.
const HANDOVER_DELAY: Duration = Duration::from_secs(2);
/// Outside a move, an app gets requests after this long even if it isn't healthy, as some of its pages may work.
/// That leaves a slow app the time for three errors, and is less than the proxy holds a request.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// The length of the first round. It doubles for as long as rounds follow each other.
const FIRST_ROUND: Duration = Duration::from_secs(600);
const MAX_ROUND: Duration = Duration::from_secs(86_400);

type Task<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The result of a task.
enum TaskResult<'a> {
    Activated(Result<(), String>),
    Deactivated(Result<(), String>),
    Prepared(anyhow::Result<Option<FlushServer>>),
    /// The status is `None` without `--health`. Then who listens at each address where that matters.
    Probed(Result<Option<u16>, HealthError>, Vec<(&'a ListenerGuard, AddressOwner)>),
    Flushed(anyhow::Result<()>),
    Waited,
}

/// What belongs to one start of the app, from the claim on.
#[derive(Default)]
struct Start<'a> {
    claim: Option<u64>,
    flush_server: Option<FlushServer>,
    process: Option<RunningApp>,
    probes: ProbeHistory,
    /// The search for unreplicated files, which finishes once the sender is dropped.
    scan: Option<(oneshot::Sender<()>, Task<'a, ()>)>,
    is_evicted: bool,
    is_claim_lost: bool,
    /// Whether the app passes `--health`, and whether it has ever responded to that with a 2xx.
    responds: bool,
    has_succeeded: bool,
    /// The hint that it hasn't.
    unproven: Option<RaisedFault>,
    /// Whether it has yet to listen at one of its addresses, whatever has responded there.
    must_listen: bool,
    /// The hint that another program gets its requests.
    other_listener: Option<RaisedFault>,
    cause: ExitCause,
    /// Why it ends, unless the app's status says so.
    reason: Option<String>,
    status: Option<ExitStatus>,
    uptime: Duration,
}

pub(super) struct Driver<'a> {
    app: &'a App<'a>,
    machine: AppMachine,
    claim: Option<ClaimRequest>,
    task: Option<Task<'a, TaskResult<'a>>>,
    start: Start<'a>,
    /// The last delay after a failure.
    backoff: Duration,
    /// The length of the last round, and its end.
    round: Option<(Duration, Instant)>,
    is_in_round: bool,
    /// When a node last had the claim, as far as this command knows.
    held_at: Instant,
    /// The holder that the user was told of.
    reported_holder: Option<u64>,
    has_failed_to_deactivate: bool,
    /// How many deploys there had been at the last start or retry.
    deploys: u64,
    /// How often the app has exited.
    exits: u64,
    code: Option<u8>,
    error: Option<anyhow::Error>,
}

pub(super) fn ending_of(signal: Signal) -> Ending {
    if signal == Signal::SIGINT { Ending::Retired } else { Ending::Stopped }
}

impl<'a> Driver<'a> {
    /// Runs the app until the command has to end. Returns why, and the exit status.
    pub(super) async fn run(
        app: &'a App<'a>,
        node: &mut NodeProcess,
        signals: &mut Signals,
    ) -> anyhow::Result<(Ending, u8)> {
        let (single, has_health) = (app.args.single.is_some(), app.args.health.is_some());
        let was_active = app.hooks.was_active() && !neighbors::is_active(&app.summaries, &app.name);
        let policy = RestartPolicy { single, restarts: app.args.restart, has_health };
        let (machine, effects) = AppMachine::start(policy, was_active);
        let mut this = Driver {
            app,
            machine,
            claim: None,
            task: None,
            start: Start::default(),
            backoff: Duration::ZERO,
            round: None,
            is_in_round: false,
            held_at: Instant::now(),
            reported_holder: None,
            has_failed_to_deactivate: false,
            deploys: 0,
            exits: 0,
            code: None,
            error: None,
        };
        this.perform(effects);
        let (mut summaries, mut kills) = (app.summaries.clone(), app.launcher.kill_reason.subscribe());
        while this.machine.phase() != AppPhase::Ended {
            let files = app.files.as_ref().filter(|_| this.start.process.is_some() && !this.start.is_evicted);
            let round_end = this.round.filter(|_| this.is_in_round).map(|(_, end)| end);
            let held = app.heartbeats.as_ref().zip(this.start.claim).filter(|_| !this.start.is_claim_lost);
            tokio::select! {
                biased;
                number = signals.next() => this.on_signal(number),
                error = node.keep_running(), if this.error.is_none() => this.fail(error),
                state = if_some(this.claim.as_mut().map(ClaimRequest::next)) => this.on_claim(state),
                () = if_some(held.map(|(heartbeats, claim)| heartbeats.wait_lost(claim))) => {
                    this.lose_claim("its node hasn't renewed it");
                }
                why = if_some(files.map(|files| files.wait_diverged())) => this.evict(why),
                Ok(()) = kills.changed() => this.on_kill(),
                changed = if_some(this.start.process.as_mut().map(RunningApp::changed)) => {
                    changed?;
                }
                result = if_some(this.task.as_mut()) => this.on_result(result),
                Ok(()) = summaries.changed() => this.on_summary(),
                () = if_some(round_end.map(sleep_until)) => this.end_round(),
                () = if_some(this.start.scan.as_mut().map(|(_, scan)| scan)) => {}
            }
            if let Some(status) =
                this.start.process.as_mut().and_then(|process| process.poll_exit(node.pid()))
            {
                let has_sidecars = app.stop_sidecars().await;
                this.on_exit(status, has_sidecars);
            }
            if this.machine.phase() == AppPhase::Starting && this.start.process.is_none() {
                this.spawn().await;
            }
        }
        let ending = this.machine.ending().unwrap_or(Ending::Failed);
        this.error.map_or(Ok((ending, this.code.unwrap_or(1))), Err)
    }

    fn step(&mut self, event: AppEvent) {
        let effects = self.machine.step(event);
        self.perform(effects);
    }

    fn update_report(&self, update: impl FnOnce(&mut RunReport)) {
        self.app.report.send_if_modified(|report| {
            let before = report.clone();
            update(report);
            *report != before
        });
    }

    fn set_location(&self, location: AppLocation) {
        self.app.location.send_if_modified(|last| std::mem::replace(last, location.clone()) != location);
    }

    fn set_task(&mut self, task: impl Future<Output = TaskResult<'a>> + 'a) {
        self.task = Some(Box::pin(task));
    }

    fn wait_for(&mut self, task: impl Future<Output = ()> + 'a) {
        self.set_task(async move {
            task.await;
            TaskResult::Waited
        });
    }

    fn uptime(&self) -> Duration {
        self.start.process.as_ref().map_or(Duration::ZERO, |process| process.began.elapsed())
    }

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

    fn perform(&mut self, effects: Vec<AppEffect>) {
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

    async fn spawn(&mut self) {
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

    fn probe(&mut self, delay: Duration) {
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

    fn exit_reason(&self) -> String {
        let status = || self.start.status.map(|status| status.to_string());
        printable(&self.start.reason.clone().or_else(status).unwrap_or_default())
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

    /// Ends the command with an error.
    fn fail(&mut self, error: anyhow::Error) {
        self.error.get_or_insert(error);
        self.step(AppEvent::Stop(Ending::Failed));
    }

    fn evict(&mut self, why: String) {
        self.start.is_evicted = true;
        if self.start.status.is_none() {
            self.start.reason.get_or_insert(why);
        }
        self.step(AppEvent::Evicted);
    }

    /// Ends the app before another node can start it.
    fn lose_claim(&mut self, why: &str) {
        self.start.is_claim_lost = true;
        if let Some((process, heartbeats)) = self.start.process.as_mut().zip(self.app.heartbeats.as_ref()) {
            process.kill_at = heartbeats.state().kill_at;
        }
        self.evict(format!("lost its claim: {why}"));
    }

    fn on_signal(&mut self, number: i32) {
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

    fn on_claim(&mut self, state: anyhow::Result<ClaimState>) {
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

    fn on_summary(&mut self) {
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

    fn end_round(&mut self) {
        self.is_in_round = false;
        if self.machine.phase().stands_by() && !self.has_failed_to_deactivate {
            self.update_report(|report| report.hook_error = None);
        }
        self.step(AppEvent::RoundOver);
    }

    fn on_result(&mut self, result: TaskResult<'_>) {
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

    fn on_probe(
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

    /// Restarts the whole app if the supervisor has killed one of its processes.
    fn on_kill(&mut self) {
        let reason = self.app.launcher.kill_reason.borrow().clone();
        if let Some(why) = reason.filter(|_| self.start.process.is_some() && !self.start.is_evicted) {
            self.evict(why);
        }
    }

    fn on_exit(&mut self, status: ExitStatus, has_sidecars: bool) {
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

/// Otherwise a service manager would time out a service that stands by.
pub(super) fn notify_standby() {
    let _ = systemd::notify(b"READY=1\nSTATUS=standing by");
}
