//! Signals that a service manager, a terminal or another process sends to `quire run`.
//!
//! This runner performs a [stop](crate::system::stop) itself, and forwards all other signals.
//!
//! While no app runs, as on a standby, any signal to stop ends this runner. A service of systemd 248 or later
//! ignores SIGHUP then, so that a reload doesn't end a standby. Signals of job control are forwarded unless this
//! runner is a job of an interactive shell.

use crate::system::signal_queue::{self, SignalQueue};
use crate::system::{stop, systemd};
use nix::libc;
use nix::sys::signal::Signal;
use nix::unistd::{getpgrp, getsid};
use quire_node_local::note;
use std::fs::File;

/// Signals that ask a program to stop.
const STOP: [Signal; 4] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT];
/// Signals whose meaning only the app knows, as with the real-time signals.
const APP_DEFINED: [Signal; 4] = [Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGALRM, Signal::SIGPWR];
/// Signals that a terminal sends to a whole job, and that must suspend this runner with its app. Elsewhere they are
/// forwarded: Apache stops on SIGWINCH, and Gunicorn scales on SIGTTIN and SIGTTOU.
const JOB_CONTROL: [Signal; 5] =
    [Signal::SIGWINCH, Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU, Signal::SIGCONT];

/// Signals that a key sends.
const KEYS: [Signal; 2] = [Signal::SIGINT, Signal::SIGQUIT];

/// The signals that are forwarded to the app, by number.
pub(crate) struct Signals {
    queue: SignalQueue,
    was_asked_to_stop: bool,
}

impl Signals {
    pub(crate) fn new() -> std::io::Result<Signals> {
        // A shell gives each job a process group of its own.
        let is_job = File::open("/dev/tty").is_ok() && getsid(None) != Ok(getpgrp());
        let named = STOP.iter().chain(&APP_DEFINED).chain(JOB_CONTROL.iter().filter(|_| !is_job));
        let mut queue = SignalQueue::catch(named.map(|signal| *signal as i32))?;
        for number in libc::SIGRTMIN()..=libc::SIGRTMAX() {
            // An emulator may reserve real-time signals.
            let _ = queue.add(number);
        }
        Ok(Signals { queue, was_asked_to_stop: false })
    }

    pub(crate) async fn next(&mut self) -> i32 {
        let number = self.queue.next().await;
        let signal = as_stop_signal(number);
        if signal == Some(Signal::SIGWINCH) && !self.was_asked_to_stop {
            note!("stopping on SIGWINCH; see `quire manual run signals`");
        }
        self.was_asked_to_stop |= signal.is_some();
        number
    }

    /// Whether a signal that asks a program to stop has arrived.
    pub(crate) fn was_asked_to_stop(&self) -> bool {
        self.was_asked_to_stop
    }

    /// The next signal that asks a program to stop. For a service, SIGHUP is a reload.
    pub(crate) async fn next_stop(&mut self) -> Signal {
        loop {
            if let Some(signal) = as_stop_signal(self.next().await)
                && !(signal == Signal::SIGHUP && systemd::is_main_process())
            {
                return signal;
            }
        }
    }
}

/// The signal with this number, if it asks a program to stop.
pub(crate) fn as_stop_signal(number: i32) -> Option<Signal> {
    Signal::try_from(number).ok().filter(|signal| STOP.contains(signal) || stop::is_stop(*signal))
}

/// The signal with this number, if the app may exit on it because it was asked to. At a terminal, only that tells the
/// manager's SIGWINCH from a resized window.
pub(crate) fn as_stop_request(number: i32) -> Option<Signal> {
    if number == libc::SIGWINCH && signal_queue::was_from_manager(number) {
        return Some(Signal::SIGWINCH);
    }
    as_stop_signal(number)
}

/// Whether the user has sent a signal as Ctrl-C, or in its place.
pub(crate) fn is_interrupt(signal: Signal) -> bool {
    signal == Signal::SIGINT && !(stop::is_stop(signal) && signal_queue::was_from_manager(libc::SIGINT))
}

/// Sends a signal by its number. The process may have just exited.
pub(crate) fn forward(number: i32, pid: u32) {
    // SAFETY: takes only integers.
    unsafe { libc::kill(pid.cast_signed(), number) };
}

/// Whether the terminal has sent the signal to the app as well, as to all programs in the foreground.
pub(crate) fn is_from_terminal(signal: Signal) -> bool {
    KEYS.contains(&signal) && signal_queue::is_from_terminal(signal as i32)
}
