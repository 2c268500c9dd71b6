//! Connects [`AppMachine`] to the world: turns signals, exits, the claim's states and the node's summaries into its
//! events, and performs its effects. The machine decides; this module keeps the timers, the messages and the report.
//!
//! | module | what it does |
//! |---|---|
//! | `events` | observes signals, the claim, the node's summaries, the tasks and the app's exit |
//! | `probes` | observes the app's health |
//! | `effects` | performs the effects, and publishes the machine's state |

mod effects;
mod events;
mod probes;

use super::app::{App, Preparation};
use super::child::{RunningApp, if_some};
use super::signals::{Signals, is_interrupt};
use crate::cluster::claim::ClaimRequest;
use crate::cluster::neighbors;
use crate::cluster::node_process::NodeProcess;
use crate::system::systemd;
use nix::sys::signal::Signal;
use quire_node_apps::health::ProbeHistory;
use quire_node_apps::heartbeat::LinkedRelease;
use quire_node_apps::machine::{AppEvent, AppMachine, RunPolicy};
use quire_node_apps::probe::{AddressCheck, HealthFailure};
use quire_node_apps::{AppPhase, Ending, ExitCause, RunReport, printable};
use quire_node_files::FlushServer;
use quire_node_local::faults::RaisedFault;
use quire_node_proxy::AppLocation;
use std::pin::Pin;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// After this uptime, the restart backoff is reset.
pub(super) const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);
/// How long the standbys get to take a free claim. They request it twice a second.
const HANDOVER_DELAY: Duration = Duration::from_secs(2);

type Task<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The result of a task.
enum TaskResult {
    Hook(Result<(), String>),
    Prepared(anyhow::Result<Preparation>),
    /// The response to `--health`, and who listens at the app's addresses.
    Probed(Result<Option<u16>, HealthFailure>, Vec<AddressCheck>),
    Flushed(anyhow::Result<()>),
    Waited,
}

/// What belongs to one start of the app, from the claim on.
#[derive(Default)]
struct Start<'a> {
    claim: Option<u64>,
    flush_server: Option<FlushServer>,
    /// The app, or before that its release command.
    process: Option<RunningApp>,
    /// When the first of those was spawned.
    began: Option<Instant>,
    release: Option<LinkedRelease>,
    probes: ProbeHistory,
    /// Why the last probe has failed.
    failure: Option<String>,
    /// The fault that the start takes too long.
    overdue: Option<RaisedFault>,
    /// The search for unreplicated files, which finishes once the sender is dropped.
    scan: Option<(oneshot::Sender<()>, Task<'a, ()>)>,
    is_evicted: bool,
    is_claim_lost: bool,
    /// The hint that the app has never passed `--health` with a 2xx.
    unproven: Option<RaisedFault>,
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
    task: Option<Task<'a, TaskResult>>,
    start: Start<'a>,
    /// The last delay after a failure.
    backoff: Duration,
    /// The length of the last round, and its end.
    round: Option<(Duration, Instant)>,
    is_in_round: bool,
    /// When a node last had the claim, as far as this runner knows.
    held_at: Instant,
    /// The holder that the user was told of.
    reported_holder: Option<u64>,
    /// The last failure of a hook.
    hook_error: Option<String>,
    /// That of the running app, or else of the next start.
    variables_hash: Option<Vec<u8>>,
    /// How often the app has exited.
    exits: u64,
    code: Option<u8>,
    error: Option<anyhow::Error>,
}

pub(super) fn ending_of(signal: Signal) -> Ending {
    if is_interrupt(signal) { Ending::Retired } else { Ending::Stopped }
}

impl<'a> Driver<'a> {
    /// Runs the app until the runner has to end. Returns why, and the exit status.
    pub(super) async fn run(
        app: &'a App<'a>,
        node: &mut NodeProcess,
        signals: &mut Signals,
    ) -> anyhow::Result<(Ending, u8)> {
        let was_active = app.hooks.was_active() && !neighbors::is_active(&app.summaries, &app.name);
        let policy = RunPolicy {
            single: app.args.single.is_some(),
            restarts: app.args.restart,
            has_health: app.args.health.is_some(),
            has_release_id: app.args.release_id().is_some(),
            has_release_command: app.args.release_command.is_some(),
        };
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
            hook_error: None,
            variables_hash: None,
            exits: 0,
            code: None,
            error: None,
        };
        this.perform(effects);
        let (mut summaries, mut kills) = (app.summaries.clone(), app.launcher.kill_reason.subscribe());
        while this.machine.phase() != AppPhase::Ended {
            let files = app.files.as_ref().filter(|_| this.start.process.is_some() && !this.start.is_evicted);
            let round_end = this.round.filter(|_| this.is_in_round).map(|(_, end)| end);
            let deadline = this.start.began.zip(this.machine.next_deadline()).map(|(began, age)| began + age);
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
                () = if_some(deadline.map(sleep_until)) => this.step(AppEvent::DeadlinePassed),
                () = if_some(round_end.map(sleep_until)) => this.end_round(),
                () = if_some(this.start.scan.as_mut().map(|(_, scan)| scan)) => {}
            }
            if let Some(status) =
                this.start.process.as_mut().and_then(|process| process.poll_exit(node.pid()))
            {
                let has_sidecars = app.stop_sidecars().await;
                this.on_exit(status, has_sidecars);
            }
            if this.machine.phase().is_starting() && this.start.process.is_none() {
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

    fn set_task(&mut self, task: impl Future<Output = TaskResult> + 'a) {
        self.task = Some(Box::pin(task));
    }

    fn wait_for(&mut self, task: impl Future<Output = ()> + 'a) {
        self.set_task(async move {
            task.await;
            TaskResult::Waited
        });
    }

    fn exit_reason(&self) -> String {
        let status = || self.start.status.map(|status| status.to_string());
        printable(&self.start.reason.clone().or_else(status).unwrap_or_default())
    }

    /// Ends the runner with an error.
    fn fail(&mut self, error: anyhow::Error) {
        self.error.get_or_insert(error);
        self.step(AppEvent::Stop(Ending::Failed));
    }
}

/// Otherwise a service manager would time out a service that stands by.
pub(super) fn notify_standby() {
    let _ = systemd::notify(b"READY=1\nSTATUS=standing by");
}
