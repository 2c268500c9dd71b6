//! The app's process: started on the node, sent the signals that come, started again if that was asked for.

use super::claim::ClaimRequest;
use super::course::{Course, code};
use super::keeper::{FIRST_PAUSE, Keeper, MAX_PAUSE};
use super::launcher::Launcher;
use super::left::Left;
use super::signals::{Signals, is_from_terminal};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::IsTerminal;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// After so long a run, the app is restarted without a pause.
const STEADY: Duration = Duration::from_secs(10);

pub(super) struct App<'a> {
    pub launcher: Launcher<'a>,
    pub restarts: bool,
    /// Timeout of its end.
    pub patience: Duration,
}

/// How a run of the app ended, with its restarts.
pub(super) enum AppExit {
    /// It has ended with this status.
    Ended(u8),
    /// The claim is lost, for this reason.
    Moved(String),
    /// It has failed, and needs a new claim to be started again: only then is all decided that it had sent.
    Failed,
}

/// State that is kept between two starts of the app.
#[derive(Default)]
pub(super) struct Restarts {
    /// The last pause.
    pause: Duration,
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

impl App<'_> {
    /// Runs the app, as long as it has its claim if it needs one.
    pub(super) async fn run(
        &self,
        keeper: &mut Keeper,
        signals: &mut Signals,
        mut claim: Option<&mut ClaimRequest>,
        Restarts { pause }: &mut Restarts,
    ) -> anyhow::Result<AppExit> {
        loop {
            let began = Instant::now();
            let (status, course) = self.once(keeper, signals, &mut claim).await?;
            let was_asked = course.wish(self.patience).is_some();
            if let Some(fault) = course.fault {
                return Err(fault);
            }
            if let Some(why) = course.moved.filter(|_| !was_asked) {
                return Ok(AppExit::Moved(why));
            }
            if !self.restarts || was_asked || status.success() {
                return Ok(AppExit::Ended(code(status)));
            }
            let last = if began.elapsed() >= STEADY { Duration::ZERO } else { *pause };
            *pause = (2 * last).clamp(FIRST_PAUSE, MAX_PAUSE);
            note!("the app has ended ({status}), and is started again in {pause:?}");
            tokio::select! {
                signal = signals.end() => return Ok(AppExit::Ended(128 + signal as u8)),
                why = keeper.keep() => return Err(why),
                why = lost(&mut claim) => return Ok(AppExit::Moved(why)),
                () = sleep(*pause) => {}
            }
            if claim.is_some() {
                return Ok(AppExit::Failed);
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
                        course.limit(self.patience);
                    }
                }
                why = keeper.keep(), if course.fault.is_none() => {
                    course.fault = Some(why);
                    tell(Signal::SIGTERM);
                    course.limit(self.patience);
                }
                why = lost(claim), if course.moved.is_none() => {
                    course.moved = Some(why);
                    tell(Signal::SIGTERM);
                    course.limit(self.patience);
                }
                () = at(course.deadline) => {
                    let who = app.map_or_else(|| left.names(), |_| "the app".into());
                    note!("{who} did not end within {:?} after SIGTERM, and is killed", self.patience);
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
            if let Some(signal) = course.last_signal(self.patience, has_terminal && !self.restarts) {
                left.tell_new(signal, is_from_terminal(signal));
                // A process that ignores the end of its terminal is meant to run on.
                if signal != Signal::SIGHUP {
                    course.hint = None;
                    course.limit(self.patience);
                }
            }
        }
    }
}
