//! The state of one run of the app: why it ends, and what happens to its orphans. This module does no I/O.
//!
//! | the app | its orphans |
//! |---|---|
//! | exited successfully | keep running, and so does the node: the app has daemonized |
//! | failed | are stopped, so that a service manager or `--restart` can start afresh. At a terminal they keep running, as a shell exits with the status of its last command |
//! | was asked to stop, or lost its node or claim | are stopped |

use nix::sys::signal::Signal;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::Instant;

/// The delay before the app's orphans are reported to the user.
const ORPHAN_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// A signal that asks the app to stop.
#[derive(Clone, Copy, Debug)]
struct StopRequest {
    signal: Signal,
    at: Instant,
}

/// Whether many programs keep running after a forwarded signal: they reload on SIGHUP, and redraw on SIGWINCH.
pub(crate) fn is_ambiguous(signal: Signal) -> bool {
    matches!(signal, Signal::SIGHUP | Signal::SIGWINCH)
}

/// The state of an instance of the app.
#[derive(Debug, Default)]
pub(crate) struct InstanceState {
    /// The app's exit status, once it has ended.
    pub status: Option<ExitStatus>,
    /// Whether this runner has sent its signal to stop.
    pub is_terminated: bool,
    /// When the remaining processes are killed.
    pub deadline: Option<Instant>,
    /// When the remaining processes are reported to the user.
    pub orphan_notice_at: Option<Instant>,
    stop_request: Option<StopRequest>,
}

impl InstanceState {
    /// Records a stop signal. Returns whether the signal must stop the orphans too; background processes ignore the
    /// terminal's SIGHUP.
    pub(crate) fn record_signal(&mut self, signal: Signal) -> bool {
        let is_stop = self.status.is_none() || !is_ambiguous(signal);
        if is_stop {
            self.stop_request = Some(StopRequest { signal, at: Instant::now() });
        }
        is_stop
    }

    /// Records that this runner has sent its signal to stop. An app that has survived a signal other than SIGINT until then
    /// wasn't asked to stop: it has reloaded, or printed its threads.
    pub(crate) fn record_termination(&mut self) {
        self.is_terminated = true;
        self.stop_request.take_if(|request| self.status.is_none() && request.signal != Signal::SIGINT);
    }

    pub(crate) fn record_exit(&mut self, status: ExitStatus) {
        self.status = Some(status);
        self.deadline = None;
        self.orphan_notice_at = Some(Instant::now() + ORPHAN_NOTICE_DELAY);
    }

    /// Sets the deadline for killing the processes, unless there is one.
    pub(crate) fn set_deadline(&mut self, timeout: Duration) {
        self.deadline.get_or_insert_with(|| Instant::now() + timeout);
    }

    /// The signal that asked the app to stop. One that [is ambiguous](is_ambiguous) counts only within the timeout.
    pub(crate) fn stop_request(&self, timeout: Duration) -> Option<Signal> {
        let is_stop = |request: &StopRequest| !is_ambiguous(request.signal) || request.at.elapsed() < timeout;
        self.stop_request.filter(is_stop).map(|request| request.signal)
    }

    /// Whether the app was told to end, by this runner or by the user.
    pub(crate) fn was_stopped(&self, timeout: Duration) -> bool {
        self.is_terminated || self.stop_request(timeout).is_some()
    }

    /// The signal for the orphans, if they must stop.
    pub(crate) fn orphan_signal(&self, timeout: Duration, is_at_terminal: bool) -> Option<Signal> {
        let has_failed = !self.status?.success() && !is_at_terminal;
        let request = self.stop_request(timeout).filter(|_| !self.is_terminated);
        request.or((has_failed || self.is_terminated).then_some(Signal::SIGTERM))
    }
}

/// The exit status, by the convention of shells.
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    u8::try_from(code).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STOP_TIMEOUT: Duration = Duration::from_secs(10);

    fn ended(code: i32) -> InstanceState {
        let mut state = InstanceState::default();
        state.record_exit(ExitStatus::from_raw(code << 8));
        state
    }

    #[test]
    fn orphans_keep_running_only_if_the_app_succeeded() {
        assert_eq!(InstanceState::default().orphan_signal(STOP_TIMEOUT, false), None);
        assert_eq!(ended(0).orphan_signal(STOP_TIMEOUT, false), None);
        assert_eq!(ended(3).orphan_signal(STOP_TIMEOUT, false), Some(Signal::SIGTERM));
        assert_eq!(ended(3).orphan_signal(STOP_TIMEOUT, true), None);
        let moved = InstanceState { is_terminated: true, ..ended(0) };
        assert_eq!(moved.orphan_signal(STOP_TIMEOUT, true), Some(Signal::SIGTERM));
        let mut stopped = ended(0);
        assert!(
            !stopped.record_signal(Signal::SIGHUP) && stopped.orphan_signal(STOP_TIMEOUT, true).is_none()
        );
        assert!(stopped.record_signal(Signal::SIGINT));
        assert_eq!(stopped.orphan_signal(STOP_TIMEOUT, true), Some(Signal::SIGINT));
    }

    /// A move after a reload must not end the runner, and with it the node.
    #[test]
    fn a_signal_that_the_app_survives_until_sigterm_is_not_a_stop_request() {
        for (signal, is_request) in
            [(Signal::SIGHUP, false), (Signal::SIGQUIT, false), (Signal::SIGINT, true)]
        {
            let mut state = InstanceState::default();
            state.record_signal(signal);
            state.record_termination();
            assert_eq!(state.stop_request(Duration::MAX).is_some(), is_request);
        }
    }

    /// Gunicorn and others reload on SIGHUP, and must still be restarted if they fail later.
    #[tokio::test(start_paused = true)]
    async fn a_hangup_that_the_app_survives_is_not_a_stop_request() {
        let mut state = InstanceState::default();
        assert!(state.record_signal(Signal::SIGHUP));
        assert_eq!(state.stop_request(STOP_TIMEOUT), Some(Signal::SIGHUP));
        tokio::time::advance(STOP_TIMEOUT).await;
        assert_eq!(state.stop_request(STOP_TIMEOUT), None);
        assert!(state.record_signal(Signal::SIGTERM));
        tokio::time::advance(STOP_TIMEOUT).await;
        assert_eq!(state.stop_request(STOP_TIMEOUT), Some(Signal::SIGTERM));
    }
}
