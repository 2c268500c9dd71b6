//! The app's process: started on the node, sent the signals that come, started again if that was asked for.

use super::super::node::PARENT;
use super::claim::ClaimRequest;
use super::course::{Course, code};
use super::hooks::{self, Way};
use super::keeper::{FIRST_PAUSE, Keeper, MAX_PAUSE};
use super::left::Left;
use super::look;
use super::signals::{Signals, is_from_terminal};
use crate::db::side_file::side_path;
use crate::db::sql;
use crate::supervisor::{self, Launch, SupervisorSettings};
use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_vfs::gate::client::CLAIM_VARIABLE;
use quire_vfs::shim::report;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until};

/// After so long a run, the app is restarted without a pause.
const STEADY: Duration = Duration::from_secs(10);
/// First interval between two looks at the app's open files. Each later one is longer by a quarter, up to
/// `MAX_LOOK`.
const FIRST_LOOK: Duration = Duration::from_millis(100);
const MAX_LOOK: Duration = Duration::from_secs(5);

pub(super) struct App<'a> {
    pub command: &'a [OsString],
    pub program: PathBuf,
    /// How its writes reach the node.
    pub way: Way,
    /// The links to its databases.
    pub links: Vec<PathBuf>,
    pub environment: Vec<(&'static str, OsString)>,
    /// The databases of the node.
    pub databases: PathBuf,
    pub extension: PathBuf,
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
    has_warned: bool,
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
        Restarts { pause, has_warned }: &mut Restarts,
    ) -> anyhow::Result<AppExit> {
        if let Way::Extension(why) = &self.way
            && !*has_warned
            && hooks::is_out_of_reach(&self.program)
        {
            *has_warned = true;
            note!(
                "{} has a SQLite that only the app itself can load the extension into: {why}. {}",
                self.program.display(),
                self.way_out()
            );
        }
        loop {
            let began = Instant::now();
            let (status, course) = self.once(keeper, signals, &mut claim, has_warned).await?;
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

    /// Starts the app, by way of [`super::become_app`].
    fn spawn(&self, claim: Option<u64>) -> anyhow::Result<Child> {
        let mut command = Command::new("/proc/self/exe");
        command.args(["app", "--"]).args(self.command).envs(self.environment.iter().cloned());
        // Only the node may see the invitation.
        command.env_remove("QUIRE_JOIN").env(PARENT, std::process::id().to_string());
        // The claim of an outer `quire run` isn't this app's.
        command.env_remove(CLAIM_VARIABLE).envs(claim.map(|claim| (CLAIM_VARIABLE, claim.to_string())));
        if self.way != Way::Supervisor {
            command.env_remove(supervisor::VARIABLE);
            return command.spawn().context("can't start the app");
        }
        let offer = Launch::new(command.as_std_mut()).context("can't start the app")?;
        let child = command.spawn().context("can't start the app")?;
        // Database drivers often hide the reason of an error, so the extension prints it.
        report::begin_with(Some(std::env::var_os(report::VARIABLE).unwrap_or_else(|| "stderr".into())));
        let settings = SupervisorSettings {
            api: sql::api(),
            claim,
            links: self.links.clone(),
            tell: |text| note!("{text}"),
        };
        let (program, way_out) = (self.program.display().to_string(), self.way_out());
        offer.supervise(settings, move |why| {
            note!("{program} can read databases, and not write them: {why}. {way_out}");
        });
        Ok(child)
    }

    /// Runs the app once, until it has ended, and what it has left.
    async fn once(
        &self,
        keeper: &mut Keeper,
        signals: &mut Signals,
        claim: &mut Option<&mut ClaimRequest>,
        has_warned: &mut bool,
    ) -> anyhow::Result<(ExitStatus, Course)> {
        let mut left = Left::new()?;
        let mut child = self.spawn(claim.as_ref().map(|claim| claim.number))?;
        let mut course = Course::default();
        let mut look = Some(FIRST_LOOK);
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
                () = sleep(look.unwrap_or_default()), if look.is_some() => {
                    let all: Vec<u32> = app.into_iter().chain(left.pids()).collect();
                    look = match self.look(&all, has_warned) {
                        true => None,
                        false => look.map(|pause| (pause + pause / 4).min(MAX_LOOK)),
                    };
                }
            }
            left.update(&[child.id(), keeper.pid()]);
            match course.status {
                Some(status) if left.is_empty() => return Ok((status, course)),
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

    /// Looks whether the app has opened a database, and tells the user if it did so without the extension.
    fn look(&self, app: &[u32], has_warned: &mut bool) -> bool {
        if self.way == Way::Supervisor {
            return true; // It needs no extension.
        }
        let name = self.extension.file_name().unwrap_or_default().to_string_lossy();
        // `watch` reports an ordinary file in the place of the link.
        let found =
            look::opened(app, &self.databases, &name).filter(|found| side_path(&found.database).exists());
        let Some(found) = found else { return false };
        if !found.is_loaded && !std::mem::replace(has_warned, true) {
            let (process, database) = (found.process, found.database.display());
            note!(
                "{process} has opened {database} without the extension: it can read, and its writes fail with \
                 \"database is locked\". {}",
                self.way_out()
            );
        }
        true
    }

    fn way_out(&self) -> String {
        format!(
            "Before the app opens a database, have it load {}, as docs/hosts.md shows for each language; QUIRE_EXTENSION in its \
             environment has that path",
            self.extension.display()
        )
    }
}
