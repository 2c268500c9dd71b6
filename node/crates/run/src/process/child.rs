//! One run of the app: its process and its orphans, until all have exited.

use super::diagnosis::Diagnosis;
use super::group::GroupGuard;
use super::launcher::{Launcher, ProcessKind};
use super::orphans::{Orphans, send_signal};
use super::output;
use super::probe::{self, AwaitedListener};
use super::signals::{as_stop_request, forward, is_from_terminal};
use super::state::{InstanceState, is_ambiguous};
use crate::config::RunConfig;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid};
use quire_node_local::faults::RaisedFault;
use quire_node_local::note;
use quire_node_local::procfs::with_descendants;
use quire_node_util::process::is_stopped;
use std::io::{self, IsTerminal};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub(super) struct RunningApp {
    kind: ProcessKind,
    child: Child,
    _group: GroupGuard,
    orphans: Orphans,
    state: InstanceState,
    diagnosis: Diagnosis,
    /// The supervisor's fault, which ends with this run.
    _refusal: Arc<Mutex<Option<RaisedFault>>>,
    /// Checks that the app listens, wherever `--health` doesn't.
    listening: JoinSet<()>,
    listeners: Vec<Arc<AwaitedListener>>,
    stop_timeout: Duration,
    /// SIGTERM, or the signal that stops this runner. An image names the one on which its server stops gracefully.
    pub stop_signal: Signal,
    has_terminal: bool,
    /// Whether the orphans of a failed app keep running.
    is_interactive: bool,
    pub began: Instant,
    /// When all processes are killed, as their claim is about to expire.
    pub kill_at: Option<Instant>,
    is_killed: bool,
}

/// Awaits a future if there is one, and otherwise never returns.
pub(super) async fn if_some<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl RunningApp {
    pub(super) fn spawn(
        args: &RunConfig,
        launcher: &Launcher<'_>,
        kind: ProcessKind,
        claim: Option<u64>,
    ) -> anyhow::Result<RunningApp> {
        let (orphans, diagnosis, has_terminal) =
            (Orphans::new()?, launcher.diagnosis(kind), io::stdin().is_terminal());
        let (refusal, mut listening) = (Arc::default(), JoinSet::new());
        let mut listeners = Vec::new();
        for (flag, address) in probe::listeners(args).into_iter().filter(|_| kind == ProcessKind::Main) {
            let listener = Arc::new(AwaitedListener::new(flag, address));
            listening.spawn(listener.clone().watch());
            listeners.push(listener);
        }
        let spawn = |group| launcher.spawn(kind, claim, group, Arc::downgrade(&refusal));
        let (child, group) = match claim {
            Some(_) => GroupGuard::spawn(spawn)?,
            None => (spawn(None)?, GroupGuard::default()),
        };
        Ok(RunningApp {
            kind,
            child,
            _group: group,
            kill_at: None,
            is_killed: false,
            _refusal: refusal,
            listening,
            listeners,
            orphans,
            state: InstanceState::default(),
            diagnosis,
            stop_timeout: Duration::from_secs(args.stop_timeout),
            stop_signal: Signal::SIGTERM,
            has_terminal,
            is_interactive: has_terminal && !args.restart && claim.is_none(),
            began: Instant::now(),
        })
    }

    /// Describes a port that the app has yet to open.
    pub(super) fn missing_listener(&self) -> Option<&str> {
        self.listeners
            .iter()
            .find(|listener| !listener.has_listened())
            .map(|listener| listener.problem.as_str())
    }

    fn pids(&self) -> Vec<u32> {
        self.child.id().into_iter().chain(self.orphans.pids()).collect()
    }

    /// Whether one of the app's processes is stopped by a signal, or frozen.
    pub(super) fn is_frozen(&self) -> bool {
        with_descendants(&self.pids()).into_iter().any(is_stopped)
    }

    /// Whether a process is provably none of the app's. An id from another namespace proves nothing.
    pub(super) fn is_foreign(&self, pid: u32) -> bool {
        let is_own = pid == std::process::id() || with_descendants(&self.pids()).contains(&pid);
        !is_own && pid > 0 && getpgid(Some(Pid::from_raw(pid.cast_signed()))).is_ok()
    }

    /// Sends the stop signal, and SIGKILL after the timeout.
    pub(super) fn terminate(&mut self) {
        self.orphans.forget_signals();
        if let Some(pid) = self.child.id() {
            self.orphans.stop(pid, self.stop_signal);
        }
        self.listening.abort_all();
        self.state.record_termination();
        self.state.set_deadline(self.stop_timeout);
    }

    /// Passes on a signal that is no stop.
    pub(super) fn forward(&mut self, number: i32) {
        let app = self.child.id();
        let Some(signal) = as_stop_request(number) else {
            let orphans = self.orphans.pids().filter(|_| app.is_none());
            return app.into_iter().chain(orphans).for_each(|pid| forward(number, pid));
        };
        app.into_iter().for_each(|pid| send_signal(pid, signal, is_from_terminal(signal)));
        if self.state.record_signal(signal) {
            self.orphans.forget_signals();
        } else if app.is_none() && !(signal == Signal::SIGHUP && self.has_terminal) {
            // Background processes outlive their terminal.
            self.orphans.signal_all(signal);
        }
    }

    /// Whether the app's background processes have outlived it.
    pub(super) fn was_daemon(&self) -> bool {
        self.state.status.is_some() && self.state.orphan_notice_at.is_none()
    }

    /// The forwarded signal that has asked the app to stop.
    pub(super) fn stop_request(&self) -> Option<Signal> {
        self.state.stop_request(self.stop_timeout)
    }

    /// Returns when [`RunningApp::poll_exit`] is due. Cancel safe.
    pub(super) async fn changed(&mut self) -> io::Result<()> {
        tokio::select! {
            status = self.child.wait(), if self.state.status.is_none() => self.state.record_exit(status?),
            () = self.orphans.changed() => {}
            () = if_some(self.kill_at.map(sleep_until)), if !self.is_killed => {
                note!("the app is killed, as another node may start it now");
                self.is_killed = true;
            }
            () = if_some(self.state.deadline.map(sleep_until)) => {
                let app = self.child.id();
                let processes = app.map_or_else(|| self.orphans.names(), |_| "the app".into());
                let (timeout, signal) = (self.stop_timeout, self.stop_signal);
                note!("{processes} did not end within {timeout:?} after {signal}, and is killed");
                self.state.deadline = None;
                match app {
                    Some(_) => self.child.start_kill()?,
                    None => self.orphans.signal_all(Signal::SIGKILL),
                }
            }
            () = if_some(self.state.orphan_notice_at.map(sleep_until)) => {
                self.state.orphan_notice_at = None;
                note!(
                    "the app has ended, and has left {} in the background. The node stays until that has ended, too; SIGTERM \
                     or Ctrl-C ends all",
                    self.orphans.names()
                );
            }
            () = self.diagnosis.due() => {
                let pids = self.pids();
                self.diagnosis.inspect(&pids);
            }
        }
        Ok(())
    }

    /// Reaps and signals the orphans. Returns the app's status once all have exited. `node` is this runner's other child.
    pub(super) fn poll_exit(&mut self, node: Option<u32>) -> Option<ExitStatus> {
        self.orphans.update(&[self.child.id(), node]);
        if let Some(status) = self.state.status.filter(|_| self.orphans.is_empty()) {
            output::record_status(status, self.state.was_stopped(self.stop_timeout));
            self.diagnosis.conclude(status);
            return Some(status);
        }
        if self.is_killed {
            with_descendants(&self.pids()).into_iter().for_each(|pid| forward(Signal::SIGKILL as i32, pid));
        }
        // The app can't start beside what its release command has left behind.
        let must_end = self.kind == ProcessKind::ReleaseCommand && self.state.status.is_some();
        let signal = self.state.orphan_signal(self.stop_timeout, self.is_interactive);
        let signal = signal.or(must_end.then_some(Signal::SIGTERM))?;
        if self.state.is_terminated {
            self.orphans.stop_new(self.stop_signal);
        } else {
            self.orphans.signal_new(signal, is_from_terminal(signal));
        }
        // A process that ignores such a signal is meant to keep running.
        if !is_ambiguous(signal) {
            self.state.orphan_notice_at = None;
            self.state.set_deadline(self.stop_timeout);
        }
        None
    }
}
