//! The app's process: starts it, forwards signals to it, and restarts it if requested.

use super::launcher::Launcher;
use super::orphans::Orphans;
use super::signals::{Signals, as_stop_signal, forward, is_from_terminal};
use super::state::{RunState, exit_code};
use crate::cluster::banner::Banner;
use crate::cluster::catch_up::CatchUpWaiter;
use crate::cluster::claim::ClaimRequest;
use crate::cluster::node_process::{MAX_RESTART_BACKOFF, MIN_RESTART_BACKOFF, NodeProcess};
use crate::cluster::report::{self, SummaryReceiver};
use crate::config::RunConfig;
use crate::files::unreplicated::FileMonitor;
use crate::files::{self, Files, FlushServer};
use nix::sys::signal::Signal;
use quire_node_core::apps::{CRASH_LOOP_FAILURES, ExitRecord, RunReport, printable};
use quire_node_engine::config::Config;
use quire_node_engine::runtime::clock::unix_millis;
use quire_vfs::shim::vfs::SOCKET;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// After this uptime, the restart backoff is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);
/// After handing its app over, `quire run` waits at least this long before it requests the claim again. Standbys
/// request the claim twice a second, so they get it first.
pub(crate) const HANDOVER_DELAY: Duration = Duration::from_secs(2);

/// How long a node may take to catch up while it has the claim. After that, a standby gets its chance.
const CLAIMED_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct App<'a> {
    /// The app's name in the cluster.
    pub name: String,
    launcher: Launcher<'a>,
    waiter: CatchUpWaiter<'a>,
    restarts: bool,
    stop_timeout: Duration,
    report: watch::Sender<RunReport>,
    monitor: FileMonitor,
    data_dir: PathBuf,
    pub files: Option<Arc<Files>>,
}

/// Why [`App::run`] returned.
pub(crate) enum AppExit {
    /// The app exited with this status.
    Ended(u8),
    /// The claim is lost, for this reason.
    Moved(String),
    /// The app failed. It needs a new claim to restart, as that ensures that all its earlier transactions are decided.
    Failed {
        /// How long to wait before restarting, so that another node can take the claim.
        backoff: Duration,
    },
}

/// State that is kept between two starts of the app.
#[derive(Default)]
pub(crate) struct Restarts {
    /// The last delay before a restart.
    backoff: Duration,
}

/// Waits until the claim is lost, and returns the reason. Never returns if the app has no claim.
async fn wait_claim_lost(claim: &mut Option<&mut ClaimRequest>) -> String {
    match claim {
        Some(claim) => claim.wait_lost().await,
        None => std::future::pending().await,
    }
}

/// Sleeps until a time; forever if there is none.
async fn sleep_until_some(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// The name of the app in the cluster: the value of `--single`, or else the name of its database or its program.
pub(crate) fn name(args: &RunConfig) -> String {
    let stem = |path: &Path| path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
    let given = args.single.clone().filter(|name| !name.is_empty());
    let database = || args.name.clone().or_else(|| stem(args.db.first().or(args.dir.as_ref())?));
    let program = || Path::new(args.app.first()?).file_name().map(|name| name.to_string_lossy().into_owned());
    given.or_else(database).or_else(program).unwrap_or_default()
}

impl<'a> App<'a> {
    pub(crate) fn new(
        args: &RunConfig,
        config: &Config,
        launcher: Launcher<'a>,
        waiter: CatchUpWaiter<'a>,
    ) -> anyhow::Result<App<'a>> {
        let name = name(args);
        let report = RunReport { app: name.clone(), single: args.single.is_some(), ..RunReport::default() };
        let report = watch::Sender::new(report);
        let files = Files::start(args, &name, &config.data_dir, report.clone())?;
        Ok(App {
            name,
            monitor: FileMonitor::new(args, &config.data_dir, launcher.unpacked())?,
            launcher,
            waiter,
            restarts: args.restart,
            stop_timeout: Duration::from_secs(args.stop_timeout),
            report,
            files,
            data_dir: config.data_dir.clone(),
        })
    }

    /// Prints the banner, and reports the app's state to the node from now on.
    pub(crate) async fn start_reporting(&self, args: &RunConfig, config: &Config) -> SummaryReceiver {
        let socket = config.data_dir.join("db").join(SOCKET);
        report::start(socket, self.report.subscribe(), Banner::new(args, &config.data_dir)).await
    }

    /// Runs the app, with restarts, until it ends or loses its claim.
    pub(crate) async fn run(
        &self,
        node: &mut NodeProcess,
        signals: &mut Signals,
        mut claim: Option<&mut ClaimRequest>,
        Restarts { backoff }: &mut Restarts,
    ) -> anyhow::Result<AppExit> {
        loop {
            let give_up_at = claim.is_some().then(|| Instant::now() + CLAIMED_CATCH_UP_TIMEOUT);
            tokio::select! {
                biased;
                signal = signals.next_stop() => return Ok(AppExit::Ended(128 + signal as u8)),
                why = wait_claim_lost(&mut claim) => return Ok(AppExit::Moved(why)),
                waited = self.catch_up(node) => waited?,
                () = sleep_until_some(give_up_at) => {
                    note!("this node has not caught up yet, so another one may take the app over");
                    return Ok(AppExit::Failed { backoff: HANDOVER_DELAY });
                }
            }
            let _flush_server = match claim.as_ref().map(|claim| claim.number) {
                None => None,
                Some(number) => tokio::select! {
                    biased;
                    signal = signals.next_stop() => return Ok(AppExit::Ended(128 + signal as u8)),
                    why = wait_claim_lost(&mut claim) => return Ok(AppExit::Moved(why)),
                    why = node.keep_running() => return Err(why),
                    server = self.prepare_files(number) => match server {
                        Ok(server) => server,
                        Err(error) => return Ok(self.fail_start(&error)),
                    },
                },
            };
            let began = Instant::now();
            let run = async {
                self.report.send_modify(|report| report.since = Some(unix_millis()));
                let outcome = self.run_once(node, signals, &mut claim).await;
                self.report.send_modify(|report| report.since = None);
                outcome.map(|(status, state)| (status, state, began.elapsed()))
            };
            let (status, state, uptime) = self.monitor.observe(&self.report, Box::pin(run)).await?;
            let was_stopped = state.stop_request(self.stop_timeout).is_some();
            let flushed = match &self.files {
                Some(files) => files.stand_by(state.claim_loss.is_none() && state.node_error.is_none()).await,
                None => Ok(()),
            };
            if let Some(fault) = state.node_error {
                return Err(fault);
            }
            let record = |failed, reason| {
                let exit =
                    ExitRecord { time: unix_millis(), uptime_ms: uptime.as_millis() as u64, failed, reason };
                self.report.send_modify(|report| report.record_exit(exit));
            };
            if let Some(why) = state.claim_loss.filter(|_| !was_stopped) {
                record(false, format!("lost its claim: {why}"));
                return Ok(AppExit::Moved(why));
            }
            // With a claim, `quire run` keeps running after its app fails, as the cluster needs this node.
            if was_stopped || status.success() || !self.restarts && claim.is_none() {
                return flushed.map(|()| AppExit::Ended(exit_code(status)));
            }
            record(true, status.to_string());
            let last = if uptime >= BACKOFF_RESET_UPTIME { Duration::ZERO } else { *backoff };
            *backoff = (2 * last).clamp(MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF);
            let is_looping = self.report.borrow().recent_failures(unix_millis()) >= CRASH_LOOP_FAILURES;
            if claim.is_some() && (is_looping || !self.restarts) {
                *backoff = HANDOVER_DELAY.max(*backoff);
                note!(
                    "the app has failed ({status}); unless another node takes it over, it restarts in {backoff:?}"
                );
                return Ok(AppExit::Failed { backoff: *backoff });
            }
            note!("the app has ended ({status}), and is started again in {backoff:?}");
            tokio::select! {
                signal = signals.next_stop() => return Ok(AppExit::Ended(128 + signal as u8)),
                why = node.keep_running() => return Err(why),
                why = wait_claim_lost(&mut claim) => return Ok(AppExit::Moved(why)),
                () = sleep(*backoff) => {}
            }
            if claim.is_some() {
                return Ok(AppExit::Failed { backoff: Duration::ZERO });
            }
        }
    }

    /// Waits until the node and the links are current, and no files are being written.
    async fn catch_up(&self, node: &mut NodeProcess) -> anyhow::Result<()> {
        self.waiter.wait(node).await?;
        if let Some(files) = &self.files {
            files.wait_idle().await;
        }
        tokio::select! {
            why = node.keep_running() => Err(why),
            () = self.launcher.refresh_links() => Ok(()),
        }
    }

    async fn prepare_files(&self, claim: u64) -> anyhow::Result<Option<FlushServer>> {
        match &self.files {
            Some(files) => {
                let server = files.take_over(claim).await?;
                self.launcher.refresh_links().await;
                Ok(Some(server))
            }
            None => files::check_none(&self.name, &self.data_dir).map(|()| None),
        }
    }

    fn fail_start(&self, error: &anyhow::Error) -> AppExit {
        let reason = format!("can't start: {}", files::describe(error));
        note!("the app {}. Another node may take it over", printable(&reason));
        let exit = ExitRecord { time: unix_millis(), uptime_ms: 0, failed: true, reason };
        self.report.send_modify(|report| report.record_exit(exit));
        AppExit::Failed { backoff: files::RETRY_BACKOFF }
    }

    /// Waits until the app has to leave this node, and returns the reason.
    async fn wait_evicted(&self, claim: &mut Option<&mut ClaimRequest>) -> String {
        let Some(files) = &self.files else { return wait_claim_lost(claim).await };
        tokio::select! {
            why = wait_claim_lost(claim) => why,
            why = files.wait_diverged() => why,
        }
    }

    /// Runs the app once, until it and all its orphans have exited.
    async fn run_once(
        &self,
        node: &mut NodeProcess,
        signals: &mut Signals,
        claim: &mut Option<&mut ClaimRequest>,
    ) -> anyhow::Result<(ExitStatus, RunState)> {
        let mut orphans = Orphans::new()?;
        let mut state = RunState::default();
        let mut diagnosis = self.launcher.diagnosis();
        let mut child = self.launcher.spawn(claim.as_ref().map(|claim| claim.number))?;
        let has_terminal = std::io::stdin().is_terminal();
        loop {
            let app = child.id();
            let signal_app = |signal: Signal| app.into_iter().for_each(|pid| forward(signal as i32, pid));
            tokio::select! {
                status = child.wait(), if state.status.is_none() => state.record_exit(status?),
                () = orphans.changed() => {}
                number = signals.next() => if let Some(signal) = as_stop_signal(number) {
                    if !is_from_terminal(signal) {
                        signal_app(signal);
                    }
                    if state.record_signal(signal) {
                        orphans.forget_signals();
                    } else if app.is_none() && !(signal == Signal::SIGHUP && has_terminal) {
                        // Background processes outlive their terminal.
                        orphans.signal_all(signal);
                    }
                    if signal == Signal::SIGTERM {
                        state.set_deadline(self.stop_timeout);
                    }
                } else {
                    app.into_iter().chain(orphans.pids().filter(|_| app.is_none())).for_each(|pid| forward(number, pid));
                },
                why = node.keep_running(), if state.node_error.is_none() => {
                    state.node_error = Some(why);
                    signal_app(Signal::SIGTERM);
                    state.set_deadline(self.stop_timeout);
                }
                why = self.wait_evicted(claim), if state.claim_loss.is_none() => {
                    state.claim_loss = Some(why);
                    signal_app(Signal::SIGTERM);
                    state.set_deadline(self.stop_timeout);
                }
                () = sleep_until_some(state.deadline) => {
                    let processes = app.map_or_else(|| orphans.names(), |_| "the app".into());
                    note!("{processes} did not end within {:?} after SIGTERM, and is killed", self.stop_timeout);
                    match app {
                        Some(_) => child.kill().await?,
                        None => orphans.signal_all(Signal::SIGKILL),
                    }
                    state.deadline = None;
                }
                () = sleep_until_some(state.orphan_notice_at) => {
                    state.orphan_notice_at = None;
                    note!(
                        "the app has ended, and has left {} in the background. The node stays until that has ended, too; SIGTERM \
                         or Ctrl-C ends all",
                        orphans.names()
                    );
                }
                () = diagnosis.due() => diagnosis.inspect(&app.into_iter().chain(orphans.pids()).collect::<Vec<_>>()),
            }
            orphans.update(&[child.id(), node.pid()]);
            match state.status {
                Some(status) if orphans.is_empty() => {
                    diagnosis.conclude(status);
                    return Ok((status, state));
                }
                _ => {}
            }
            let is_interactive = has_terminal && !self.restarts && claim.is_none();
            if let Some(signal) = state.orphan_signal(self.stop_timeout, is_interactive) {
                orphans.signal_new(signal, is_from_terminal(signal));
                // A process that ignores SIGHUP is meant to keep running.
                if signal != Signal::SIGHUP {
                    state.orphan_notice_at = None;
                    state.set_deadline(self.stop_timeout);
                }
            }
        }
    }
}
