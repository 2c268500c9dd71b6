//! `quire run --with APP`: a job or a worker that runs only beside the active instance of a `--single` app, with its
//! paths and under its claim ([`quire_node_apps::heartbeat`]). It never starts a node, and imports nothing.

use super::child::{RunningApp, if_some};
use super::deployment::{self, Deployment};
use super::driver::{BACKOFF_RESET_UPTIME, ending_of, notify_standby};
use super::hooks;
use super::launcher::{Launcher, ProcessKind};
use super::output::{self, OutputCapture};
use super::signals::{Signals, as_stop_signal};
use super::state::exit_code;
use crate::cluster::banner::Banner;
use crate::cluster::heartbeat::{self, HeartbeatState, Heartbeats};
use crate::cluster::identity;
use crate::cluster::node_process::{MAX_RESTART_BACKOFF, MIN_RESTART_BACKOFF, WAIT_NOTICE_DELAY};
use crate::cluster::report::{self, Reporting};
use crate::config::RunConfig;
use crate::databases::directory::AppDirectory;
use crate::system::stop;
use crate::system::systemd::Relay;
use crate::unreplicated::FileMonitor;
use anyhow::{Context as _, anyhow, bail};
use nix::sys::signal::Signal;
use quire_node_apps::heartbeat::{AppHeartbeat, AppPaths, LinkedRelease, PrimaryState};
use quire_node_apps::release::{AppVariables, StartOrigin};
use quire_node_apps::{AppPhase, Ending, ExitRecord, RunReport, Whereabouts, printable};
use quire_node_engine::config::Config;
use quire_node_engine::runtime::clock::unix_millis;
use quire_node_files as files;
use quire_node_local::{ignore, note};
use quire_node_util::backoff::doubled;
use quire_vfs::gate::proto::MAX_REPORT;
use quire_vfs::shim::vfs::SOCKET;
use std::cell::Cell;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How long a job waits for an app that runs nowhere. That covers a failover.
const JOB_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay before a worker that has exited with 0 starts again.
const RESPAWN_DELAY: Duration = Duration::from_secs(1);

/// What the primary's flags give its sidecars.
pub(super) fn paths_of(args: &RunConfig) -> Option<AppPaths> {
    let release = deployment::PATH.clone().unwrap_or_default();
    let in_release = |path: &PathBuf| path.strip_prefix(&release).unwrap_or(path).to_owned();
    let paths = AppPaths {
        directory: std::env::current_dir().ok()?,
        release: release.clone(),
        db: args.db.iter().map(in_release).collect(),
        dir: args.dir.as_ref().map(in_release),
        files: args.files.iter().map(in_release).collect(),
        ignore: args.ignore.iter().map(|pattern| ignore::anchored(pattern)).collect::<Result<_, _>>().ok()?,
        name: args.name.clone(),
        supervise: args.supervise,
    };
    serde_json::to_vec(&paths).is_ok_and(|json| json.len() <= MAX_REPORT / 2).then_some(paths)
}

struct Sidecar<'a> {
    args: &'a RunConfig,
    config: &'a Config,
    app: &'a str,
    heartbeats: Heartbeats,
    report: watch::Sender<RunReport>,
    /// The variable through which the process notifies a service manager.
    relay: Option<(&'static str, OsString)>,
    /// The instance of the app at the last start, and that start's variables.
    last_start: Cell<Option<(PrimaryInstance, AppVariables)>>,
}

/// The instance of the app that a process belongs to.
#[derive(Clone, Copy, PartialEq)]
struct PrimaryInstance {
    claim: u64,
    exits: u64,
}

impl PrimaryInstance {
    fn of(heartbeat: &AppHeartbeat) -> Option<PrimaryInstance> {
        Some(PrimaryInstance { claim: heartbeat.running_claim()?, exits: heartbeat.primary.as_ref()?.exits })
    }
}

/// How one run of the process has ended.
struct SidecarExit {
    status: ExitStatus,
    /// The signal by which the user has stopped it.
    signal: Option<Signal>,
    /// Why Quire has stopped it, or why its files may be lost.
    interruption: Option<String>,
}

fn primary(state: &HeartbeatState) -> Option<&AppHeartbeat> {
    state.response.as_ref()?.primary.as_ref()
}

/// Fails if this user may not use the node, or the node is too old. Doesn't wait for one that is down.
async fn check_node(data_dir: &Path, first: &AppHeartbeat) -> anyhow::Result<()> {
    let Ok(sent) = timeout(WAIT_NOTICE_DELAY, heartbeat::send_once(data_dir, first)).await else {
        return Ok(());
    };
    match sent.map_err(anyhow::Error::downcast::<std::io::Error>) {
        Err(Ok(error)) if error.kind() == ErrorKind::PermissionDenied => {
            bail!(
                "can't use the node in {}: {error}. Run this as the user of {}",
                data_dir.display(),
                first.app
            )
        }
        Err(Ok(_)) => Ok(()),
        _ => Ok(timeout(WAIT_NOTICE_DELAY, report::check_node(data_dir)).await.unwrap_or(Ok(()))?),
    }
}

/// Runs a job once, or a worker whenever the app is here. Returns the exit status. If `checked` is an error, this only
/// reports that.
pub(crate) async fn run(
    args: &RunConfig,
    app: &str,
    config: &Config,
    checked: anyhow::Result<()>,
) -> anyhow::Result<u8> {
    let (mut signals, relay) = (Signals::new()?, Relay::new()?);
    let first = AppHeartbeat { app: app.to_owned(), ..AppHeartbeat::default() };
    check_node(&config.data_dir, &first).await?;
    let name = format!("{app}.{}", if args.restart { "worker" } else { "job" });
    let report = watch::Sender::new(RunReport {
        app: args.app_name.clone().unwrap_or(name),
        with: Some(app.to_owned()),
        is_service: args.restart,
        is_optional: false,
        has_program_name: false,
        phase: Some(AppPhase::Standby),
        ..identity::describe(args)
    });
    let banner = Banner::new(&RunConfig { quiet: true, ..args.clone() }, &config.data_dir);
    let reporting =
        Reporting::start(config.data_dir.join("db").join(SOCKET), report.subscribe(), banner, None).await;
    let mut output = OutputCapture::start(&report.borrow().app, args, &config.data_dir)?;
    let heartbeats = Heartbeats::start(&config.data_dir, first);
    let (variable, last_start) = (relay.as_ref().map(Relay::variable), Cell::default());
    let sidecar = Sidecar { args, config, app, heartbeats, report, relay: variable, last_start };
    relay.into_iter().for_each(|relay| drop(tokio::spawn(relay.run())));
    let (ended, counts) = match checked {
        Ok(()) => (Box::pin(sidecar.supervise(&mut signals)).await, true),
        Err(mistake) => (Err(mistake), !sidecar.runs_elsewhere().await),
    };
    output.flush(&mut signals).await;
    if let Err(error) = &ended
        && counts
    {
        sidecar.record_exit(Duration::ZERO, true, files::describe(error));
    }
    output.publish().await;
    let ending = ended.as_ref().map_or(Ending::Failed, |(ending, _)| *ending);
    sidecar.report.send_modify(|report| report.ending = Some(ending));
    reporting.finish().await;
    ended.map(|(_, code)| code)
}

impl Sidecar<'_> {
    async fn supervise(&self, signals: &mut Signals) -> anyhow::Result<(Ending, u8)> {
        let (is_worker, mut backoff) = (self.args.restart, Duration::ZERO);
        loop {
            let joined = tokio::select! {
                signal = signals.next_stop() => return Ok((ending_of(signal), 128 + signal as u8)),
                joined = async { sleep(backoff).await; self.join().await } => joined?,
            };
            let Some((instance, paths, release)) = joined else { return Ok((Ending::Retired, 0)) };
            // The link may already lead to a release that hasn't had its release command, or that has failed.
            let kept_release = deployment::shared_release(release.filter(|it| is_worker || it.has_command));
            let args = RunConfig { kept_release, ..self.args.clone() };
            let began = Instant::now();
            let exit = self.run_process(&args, instance, paths, signals).await;
            self.heartbeats.update(|next| next.claim = None);
            let (failed, reason) = match exit {
                Ok(SidecarExit { status, signal: Some(signal), interruption }) => {
                    let code = exit_code(status).max((interruption.is_some() && !is_worker).into());
                    if code != 0 && !is_worker {
                        self.record_exit(began.elapsed(), true, format!("it was stopped by {signal}"));
                    }
                    return Ok((ending_of(signal), code));
                }
                Ok(SidecarExit { interruption: Some(why), .. }) if is_worker => (false, why),
                Ok(SidecarExit { interruption: Some(why), .. }) => {
                    bail!("the job may be incomplete: {}", printable(&why))
                }
                // Many workers exit with 0 after some work, to be started afresh. They count as running meanwhile.
                Ok(SidecarExit { status, .. }) if is_worker && status.success() => {
                    backoff = RESPAWN_DELAY;
                    continue;
                }
                Ok(SidecarExit { status, .. }) if is_worker => (true, status.to_string()),
                Ok(SidecarExit { status, .. }) if status.success() => return Ok((Ending::Retired, 0)),
                Ok(SidecarExit { status, .. }) => {
                    self.record_exit(began.elapsed(), true, status.to_string());
                    return Ok((Ending::Failed, exit_code(status)));
                }
                Err(error) if is_worker => (true, format!("can't start: {}", files::describe(&error))),
                Err(error) => return Err(error),
            };
            let is_repeated = failed && began.elapsed() < BACKOFF_RESET_UPTIME;
            let last = if is_repeated { backoff } else { Duration::ZERO };
            backoff = doubled(last, MAX_RESTART_BACKOFF).max(MIN_RESTART_BACKOFF);
            note!(
                "the worker has ended ({}); it starts again while {} runs here",
                printable(&reason),
                self.app
            );
            self.record_exit(began.elapsed(), failed, reason);
        }
    }

    /// Whether a job would be skipped here.
    async fn runs_elsewhere(&self) -> bool {
        self.heartbeats.update(|next| next.locates = true);
        let located = self.heartbeats.wait_for(|state| state.response.as_ref()?.holder);
        matches!(timeout(WAIT_NOTICE_DELAY, located).await, Ok(Whereabouts::Elsewhere))
    }

    fn record_exit(&self, uptime: Duration, failed: bool, reason: String) {
        let (time, since) = (unix_millis(), self.report.borrow().since);
        // The start identifies a job's run. That of a worker outlasts its exits with 0.
        let since = since.filter(|_| !self.args.restart);
        let uptime_ms = since.map_or(uptime.as_millis() as u64, |since| time.saturating_sub(since));
        let exit = ExitRecord { time, uptime_ms, failed, reason, ..ExitRecord::default() };
        output::record_exit(&exit);
        self.report.send_modify(|report| {
            (report.since, report.phase) =
                (None, Some(if failed { AppPhase::Restarting } else { AppPhase::Standby }));
            report.record_exit(exit);
        });
    }

    /// Waits until the primary admits this runner. Returns its instance, paths and release; `None` if a job is skipped.
    async fn join(&self) -> anyhow::Result<Option<(PrimaryInstance, AppPaths, Option<LinkedRelease>)>> {
        let (heartbeats, is_worker) = (&self.heartbeats, self.args.restart);
        let admitted = async {
            loop {
                let offer = |state: &HeartbeatState| {
                    primary(state).filter(|_| state.sent.claim.is_none())?.admits(is_worker)
                };
                let claim = match offer(&heartbeats.state()) {
                    Some(claim) => claim,
                    None => {
                        self.report.send_modify(|report| {
                            (report.since, report.phase) = (None, Some(AppPhase::Standby))
                        });
                        heartbeats.wait_for(offer).await
                    }
                };
                heartbeats.update(|next| (next.claim, next.locates) = (Some(claim), false));
                let state = heartbeats
                    .wait_for(|state| (state.sent.claim == Some(claim)).then(|| state.clone()))
                    .await;
                match primary(&state).filter(|it| it.admits(is_worker) == Some(claim) && !state.is_lost) {
                    Some(primary) => break (claim, primary.primary.clone().unwrap_or_default()),
                    None => heartbeats.update(|next| (next.claim, next.locates) = (None, !is_worker)),
                }
                sleep(MIN_RESTART_BACKOFF).await;
            }
        };
        heartbeats.update(|next| next.locates = true);
        let (claim, PrimaryState { paths, exits, release, .. }) = tokio::select! {
            biased;
            admitted = admitted => admitted,
            skipped = self.explain_wait() => return skipped.map(|()| None),
        };
        let paths = paths
            .with_context(|| format!("the paths of {} are too many for --with, or aren't UTF-8", self.app))?;
        Ok(Some((PrimaryInstance { claim, exits }, paths, release)))
    }

    /// Says why the process doesn't start. Returns only for a job: it is skipped, or fails.
    async fn explain_wait(&self) -> anyhow::Result<()> {
        let app = self.app;
        let located = self.heartbeats.wait_for(|state| {
            let response = state.response.as_ref()?;
            match response.holder? {
                Whereabouts::Elsewhere => Some(Ok(response.holder_name.clone())),
                Whereabouts::Nowhere if !response.is_recorded && response.primary.is_none() => {
                    Some(Err(anyhow!("no app with --single is named {app}; `quire status` lists the apps")))
                }
                _ => None,
            }
        });
        let located = timeout(JOB_TIMEOUT, located).await.unwrap_or_else(|_| {
            Err(match self.heartbeats.state().response.map(|it| it.holder) {
                None => anyhow!(
                    "no node responds in {}; start it, or give its --data-dir",
                    self.config.data_dir.display()
                ),
                Some(None) => anyhow!("no leader says where {app} runs; see `quire status`"),
                Some(_) => anyhow!("{app} runs on no node; see `quire status`"),
            })
        });
        let place = |name: Option<String>| {
            name.map_or("another node".into(), |name| format!("node {}", printable(&name)))
        };
        match (located, self.args.restart) {
            (Err(error), false) => return Err(error),
            (Err(error), true) => note!("the worker waits: {error}"),
            (Ok(_), _) if self.args.quiet => {}
            (Ok(name), false) => note!("{app} runs on {}, so this job is skipped here", place(name)),
            (Ok(name), true) => note!("{app} runs on {}; standing by", place(name)),
        }
        if !self.args.restart {
            return Ok(());
        }
        notify_standby();
        self.heartbeats.update(|next| next.locates = false);
        std::future::pending().await
    }

    /// Runs the process until it ends or the app leaves, and has its files stored.
    async fn run_process(
        &self,
        own: &RunConfig,
        instance: PrimaryInstance,
        paths: AppPaths,
        signals: &mut Signals,
    ) -> anyhow::Result<SidecarExit> {
        let (claim, data_dir) = (instance.claim, &self.config.data_dir);
        Deployment::new(own, data_dir).refresh(StartOrigin::Other)?;
        let args = &RunConfig {
            db: deployment::link_releases(&paths)?,
            dir: paths
                .dir
                .map(|it| paths.directory.join(it).canonicalize())
                .transpose()
                .context("the app's --dir")?,
            files: paths.files.iter().map(|it| paths.directory.join(it)).collect(),
            ignore: [paths.ignore, own.ignore.clone()].concat(),
            name: paths.name,
            supervise: paths.supervise || own.supervise,
            ..own.clone()
        };
        let program = hooks::find(args.app.first().context("no command to run was given")?)?;
        let write_mode = hooks::choose_write_mode(args, &program)?;
        let directory = args
            .dir
            .as_ref()
            .map(|root| AppDirectory::new(root, args, data_dir).map(Arc::new))
            .transpose()?;
        let mut launcher = Launcher::new(args, self.config, program, write_mode, directory)?;
        // Variables that were saved since belong to the next deploy.
        let kept =
            self.last_start.take().filter(|(last, _)| *last == instance).map(|(_, variables)| variables);
        self.last_start.set(Some((instance, launcher.refresh_with(kept).await?)));
        self.relay.iter().for_each(|variable| launcher.set_variable(variable.clone()));
        tokio::select! {
            biased;
            why = self.wait_evicted(instance) => bail!(why),
            () = launcher.refresh_links() => {}
        }
        let monitor = FileMonitor::new(args, data_dir, launcher.unpacked())?;
        let mut exit = monitor.observe(&self.report, self.drive(instance, args, &launcher, signals)).await?;
        if !args.files.is_empty() {
            let flush = AppHeartbeat {
                app: self.app.to_owned(),
                claim: Some(claim),
                flushes: true,
                ..AppHeartbeat::default()
            };
            let error = tokio::select! {
                response = heartbeat::send_once(data_dir, &flush) => {
                    response.map_or(Some("the node has ended".into()), |response| response.flush_error)
                }
                () = self.heartbeats.wait_lost(claim) => Some("the app has lost its claim".into()),
            };
            exit.interruption =
                exit.interruption.or(error.map(|why| format!("its files weren't stored: {why}")));
        }
        Ok(exit)
    }

    /// Returns once the process must end, with the reason. Cancel safe.
    async fn wait_evicted(&self, instance: PrimaryInstance) -> String {
        let is_over = |state: &HeartbeatState| {
            state.is_lost || primary(state).and_then(PrimaryInstance::of) != Some(instance)
        };
        self.heartbeats
            .wait_for(|state| is_over(state).then(|| format!("{} has stopped on this machine", self.app)))
            .await
    }

    async fn drive(
        &self,
        instance: PrimaryInstance,
        args: &RunConfig,
        launcher: &Launcher<'_>,
        signals: &mut Signals,
    ) -> anyhow::Result<SidecarExit> {
        let mut kills = launcher.kill_reason.subscribe();
        let mut process = RunningApp::spawn(args, launcher, ProcessKind::Main, Some(instance.claim))?;
        self.report.send_modify(|report| {
            (report.since, report.phase) = (report.since.or(Some(unix_millis())), Some(AppPhase::Healthy))
        });
        let (mut signal, mut interruption, mut is_lost) = (None, None, false);
        loop {
            let interrupted = async {
                tokio::select! {
                    why = self.wait_evicted(instance) => Some(why),
                    Ok(why) = kills.wait_for(Option::is_some) => why.clone(),
                }
            };
            tokio::select! {
                biased;
                number = signals.next() => match as_stop_signal(number) {
                    Some(received) if stop::is_stop(received) => {
                        (signal, process.stop_signal) = (Some(received), received);
                        process.terminate();
                    }
                    _ => process.forward(number),
                },
                changed = process.changed() => changed?,
                why = if_some(interruption.is_none().then_some(interrupted)) => {
                    interruption = why;
                    // A second SIGTERM makes many workers abandon their work.
                    if signal.is_none() {
                        process.terminate();
                    }
                }
                () = self.heartbeats.wait_lost(instance.claim), if !is_lost => {
                    is_lost = true;
                    process.kill_at = self.heartbeats.state().kill_at;
                }
            }
            if let Some(status) = process.poll_exit(None) {
                return Ok(SidecarExit { status, signal: signal.or(process.stop_request()), interruption });
            }
        }
    }
}
