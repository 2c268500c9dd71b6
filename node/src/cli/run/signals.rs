//! Signals that a service manager, a terminal or another process sends to `quire run`.

use nix::sys::signal::Signal;
use nix::unistd::{getpgrp, tcgetpgrp};
use std::fs::File;
use std::future::poll_fn;
use std::task::Poll;
use tokio::signal::unix::{self, SignalKind, signal};

const FORWARDED: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2];

/// The signals that are forwarded to the app.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn new() -> std::io::Result<Signals> {
        let streams = FORWARDED.iter().map(|&kind| Ok((kind, signal(SignalKind::from_raw(kind as i32))?)));
        Ok(Signals(streams.collect::<std::io::Result<_>>()?))
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let received = self
                .0
                .iter_mut()
                .find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// The next signal that asks a program to stop.
    pub(super) async fn next_stop(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if is_stop_signal(signal) {
                return signal;
            }
        }
    }
}

pub(super) fn is_stop_signal(signal: Signal) -> bool {
    !matches!(signal, Signal::SIGUSR1 | Signal::SIGUSR2)
}

/// Whether the terminal has sent the signal to the app as well, as to all programs in the foreground.
pub(super) fn is_from_terminal(signal: Signal) -> bool {
    let is_key = matches!(signal, Signal::SIGINT | Signal::SIGQUIT);
    is_key && File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}
