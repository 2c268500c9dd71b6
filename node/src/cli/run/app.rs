//! The app's process: started on the node, sent the signals that come, started again if that was asked for.

use super::banner::Banner;
use super::claim::ClaimRequest;
use super::course::{Course, code};
use super::keeper::{FIRST_PAUSE, Keeper, MAX_PAUSE};
use super::launcher::Launcher;
use super::left::Left;
use super::report::{self, Summaries};
use super::signals::{Signals, is_from_terminal};
use super::unreplicated::FileMonitor;
use crate::config::Config;
use crate::config::args::RunArgs;
use crate::core::apps::{CRASH_LOOP_FAILURES, ExitRecord, RunReport};
use crate::core::clock::unix_millis;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_vfs::shim::vfs::SOCKET;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// After so long a run, the app is restarted without a pause.
const STEADY: Duration = Duration::from_secs(10);
/// A command that hands its app over asks for it again after this long at the earliest: standbys ask twice a second.
pub(super) const HANDOVER_DELAY: Duration = Duration::from_secs(2);

pub(super) struct App<'a> {
    /// Its name in the cluster.
    pub name: String,
    launcher: Launcher<'a>,
    restarts: bool,
    stop_timeout: Duration,
    report: watch::Sender<RunReport>,
    files: FileMonitor,
}

/// How a run of the app ended, with its restarts.
pub(super) enum AppExit {
    /// It has ended with this status.
    Ended(u8),
    /// The claim is lost, for this reason.
    Moved(String),
    /// It has failed, and needs a new claim to be started again: only then is all decided that it had sent.
    Failed {
        /// How long to leave the claim to other nodes.
        backoff: Duration,
    },
}

/// State that is kept between two starts of the app.
#[derive(Default)]
pub(super) struct Restarts {
    /// The last delay before a restart.
    backoff: Duration,
}

/// Returns once a claim is lost, if the app has one.
async fn lost(claim: &mut Option<&mut ClaimRequest>) -> String {
    match claim {
        Some(claim) => claim.lost().await,
        None => std::future::pending().await,
    }
}

/// Returns at a time, if there is one.
async fn at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// The name of the app in the cluster: as given, or that of its database, or of its program.
fn name(args: &RunArgs) -> String {
    let stem = |path: &Path| path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
    let given = args.single.clone().filter(|name| !name.is_empty());
    let database = || args.name.clone().or_else(|| stem(args.db.first().or(args.dir.as_ref())?));
    let program = || Path::new(args.app.first()?).file_name().map(|name| name.to_string_lossy().into_owned());
    given.or_else(database).or_else(program).unwrap_or_default()
}

impl<'a> App<'a> {
    pub(super) fn new(args: &RunArgs, config: &Config, launcher: Launcher<'a>) -> anyhow::Result<App<'a>> {
        let name = name(args);
        let report = RunReport { app: name.clone(), single: args.single.is_some(), ..RunReport::default() };
        Ok(App {
            name,
            launcher,
            restarts: args.restart,
            stop_timeout: Duration::from_secs(args.stop_timeout),
            report: watch::Sender::new(report),
            files: FileMonitor::new(args, &config.data_dir)?,
        })
    }

    /// Prints the banner, and reports the app's state to the node from now on.
    pub(super) async fn start_reporting(&self, args: &RunArgs, config: &Config) -> Summaries {
        let socket = config.data_dir.join("db").join(SOCKET);
        report::start(socket, self.report.subscribe(), Banner::new(args, &config.data_dir)).await
    }

    /// Runs the app, as long as it has its claim if it needs one.
    pub(super) async fn run(
        &self,
        keeper: &mut Keeper,
        signals: &mut Signals,
        mut claim: Option<&mut ClaimRequest>,
        Restarts { backoff }: &mut Restarts,
    ) -> anyhow::Result<AppExit> {
        loop {
            let began = Instant::now();
            let run = async {
                self.report.send_modify(|report| report.since = Some(unix_millis()));
                let outcome = self.once(keeper, signals, &mut claim).await;
                self.report.send_modify(|report| report.since = None);
                outcome.map(|(status, course)| (status, course, began.elapsed()))
            };
            let (status, course, uptime) = self.files.observe(&self.report, Box::pin(run)).await?;
            let was_asked = course.wish(self.stop_timeout).is_some();
            if let Some(fault) = course.fault {
                return Err(fault);
            }
            let record = |failed, reason| {
                let exit =
                    ExitRecord { time: unix_millis(), uptime_ms: uptime.as_millis() as u64, failed, reason };
                self.report.send_modify(|report| report.record_exit(exit));
            };
            if let Some(why) = course.moved.filter(|_| !was_asked) {
                record(false, format!("lost its claim: {why}"));
                return Ok(AppExit::Moved(why));
            }
            // A command with a claim outlives its app's failure, as the cluster needs its node.
            if was_asked || status.success() || !self.restarts && claim.is_none() {
                return Ok(AppExit::Ended(code(status)));
            }
            record(true, status.to_string());
            let last = if uptime >= STEADY { Duration::ZERO } else { *backoff };
            *backoff = (2 * last).clamp(FIRST_PAUSE, MAX_PAUSE);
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
                signal = signals.end() => return Ok(AppExit::Ended(128 + signal as u8)),
                why = keeper.keep() => return Err(why),
                why = lost(&mut claim) => return Ok(AppExit::Moved(why)),
                () = sleep(*backoff) => {}
            }
            if claim.is_some() {
                return Ok(AppExit::Failed { backoff: Duration::ZERO });
            }
        }
    }

    /// Runs the app once, until it has ended, and what it has left.
    async fn once(
        &self,
        keeper: &mut Keeper,
        signals: &mut Signals,
        claim: &mut Option<&mut ClaimRequest>,
    ) -> anyhow::Result<(ExitStatus, Course)> {
        let mut left = Left::new()?;
        let mut course = Course::default();
        let mut diagnosis = self.launcher.diagnosis();
        let mut child = self.launcher.spawn(claim.as_ref().map(|claim| claim.number))?;
        let has_terminal = std::io::stdin().is_terminal();
        loop {
            let app = child.id();
            let tell = |signal| {
                // It may have just ended.
                let _ = app.map(|pid| kill(Pid::from_raw(pid as i32), signal));
            };
            tokio::select! {
                status = child.wait(), if course.status.is_none() => course.end(status?),
                () = left.changed() => {}
                signal = signals.next() => {
                    if !is_from_terminal(signal) {
                        tell(signal);
                    }
                    if course.hear(signal) {
                        left.forget_signals();
                    } else if app.is_none() && !(signal == Signal::SIGHUP && has_terminal) {
                        // Background processes outlive their terminal.
                        left.tell_all(signal);
                    }
                    if signal == Signal::SIGTERM {
                        course.limit(self.stop_timeout);
                    }
                }
                why = keeper.keep(), if course.fault.is_none() => {
                    course.fault = Some(why);
                    tell(Signal::SIGTERM);
                    course.limit(self.stop_timeout);
                }
                why = lost(claim), if course.moved.is_none() => {
                    course.moved = Some(why);
                    tell(Signal::SIGTERM);
                    course.limit(self.stop_timeout);
                }
                () = at(course.deadline) => {
                    let who = app.map_or_else(|| left.names(), |_| "the app".into());
                    note!("{who} did not end within {:?} after SIGTERM, and is killed", self.stop_timeout);
                    match app {
                        Some(_) => child.kill().await?,
                        None => left.tell_all(Signal::SIGKILL),
                    }
                    course.deadline = None;
                }
                () = at(course.hint) => {
                    course.hint = None;
                    note!(
                        "the app has ended, and has left {} in the background. The node stays until that has ended, too; SIGTERM \
                         or Ctrl-C ends all",
                        left.names()
                    );
                }
                () = diagnosis.due() => diagnosis.inspect(&app.into_iter().chain(left.pids()).collect::<Vec<_>>()),
            }
            left.update(&[child.id(), keeper.pid()]);
            match course.status {
                Some(status) if left.is_empty() => {
                    diagnosis.conclude(status);
                    return Ok((status, course));
                }
                _ => {}
            }
            let is_interactive = has_terminal && !self.restarts && claim.is_none();
            if let Some(signal) = course.last_signal(self.stop_timeout, is_interactive) {
                left.tell_new(signal, is_from_terminal(signal));
                // A process that ignores the end of its terminal is meant to run on.
                if signal != Signal::SIGHUP {
                    course.hint = None;
                    course.limit(self.stop_timeout);
                }
            }
        }
    }
}
