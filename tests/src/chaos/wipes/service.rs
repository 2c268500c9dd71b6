//! A process that is restarted with the same flags whenever it exits, as systemd and Kubernetes do.

use nix::libc::{SIGKILL, SIGTERM};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

/// systemd's default.
const RESTART_DELAY: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PANIC_EXIT_CODE: i32 = 101;

/// Dropping it kills the process.
#[derive(Debug)]
pub(super) struct Service {
    state: Arc<Mutex<ServiceState>>,
    supervisor: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct ServiceState {
    /// Not reaped yet, so its id is still its own.
    child: Option<Child>,
    is_stopping: bool,
    exits: Vec<ExitStatus>,
}

impl Service {
    pub(super) fn start(command: Command) -> Service {
        let state = Arc::<Mutex<ServiceState>>::default();
        let shared = state.clone();
        Service { state, supervisor: Some(std::thread::spawn(move || supervise(command, &shared))) }
    }

    /// Signals the process, if one is running. It is restarted after it exits.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(child) = &self.state.lock().unwrap().child {
            kill(Pid::from_raw(child.id() as i32), signal).unwrap();
        }
    }

    /// Signals the process, and doesn't restart it.
    pub(super) fn stop(&self, signal: Signal) {
        self.state.lock().unwrap().is_stopping = true;
        self.signal(signal);
    }

    /// Whether the process has exited after [`Service::stop`].
    pub(super) fn is_stopped(&self) -> bool {
        self.supervisor.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// How often the process has exited with an error.
    pub(super) fn failures(&self) -> usize {
        self.state
            .lock()
            .unwrap()
            .exits
            .iter()
            .filter(|exit| exit.code().is_some_and(|code| code != 0))
            .count()
    }

    /// The first exit by a panic, or by a signal that no test sends.
    pub(super) fn crash(&self) -> Option<ExitStatus> {
        let is_crash = |exit: &ExitStatus| {
            exit.code() == Some(PANIC_EXIT_CODE) || !matches!(exit.signal(), None | Some(SIGKILL | SIGTERM))
        };
        self.state.lock().unwrap().exits.iter().copied().find(is_crash)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.stop(Signal::SIGKILL);
        if let Some(supervisor) = self.supervisor.take() {
            let _ = supervisor.join();
        }
    }
}

fn supervise(mut command: Command, state: &Mutex<ServiceState>) {
    loop {
        let mut state = state.lock().unwrap();
        let mut delay = POLL_INTERVAL;
        if let Some(child) = &mut state.child {
            if let Some(exit) = child.try_wait().unwrap() {
                state.exits.push(exit);
                (state.child, delay) = (None, RESTART_DELAY);
            }
        } else if state.is_stopping {
            return;
        } else {
            state.child = Some(command.spawn().unwrap());
        }
        drop(state);
        sleep(delay);
    }
}
