//! Receives a node's SIGTERM and SIGINT through a socket pair.
//!
//! Tokio installs its handler before it records the receiver, and drops a signal that arrives in between. A node's API responds
//! at that moment, so whoever waits for it and then stops the node could wait forever.

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use std::io;
use std::os::fd::IntoRawFd;
use std::sync::atomic::{AtomicI32, Ordering::SeqCst};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

/// The socket to which the handler sends each signal's number. It is never closed.
static SENDER: AtomicI32 = AtomicI32::new(-1);

extern "C" fn forward(signal: libc::c_int) {
    let (errno, number) = (Errno::last_raw(), signal as u8);
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: `send` is async-signal-safe, and reads one byte that outlives the call.
    unsafe { libc::send(SENDER.load(SeqCst), (&raw const number).cast(), 1, flags) };
    Errno::set_raw(errno);
}

/// The signals that have arrived. A process has at most one.
pub(super) struct StopSignals(UnixStream);

impl StopSignals {
    pub(super) fn install() -> io::Result<StopSignals> {
        let (sender, receiver) = UnixStream::pair()?;
        SENDER.store(sender.into_std()?.into_raw_fd(), SeqCst);
        let action = SigAction::new(SigHandler::Handler(forward), SaFlags::SA_RESTART, SigSet::empty());
        for signal in [Signal::SIGTERM, Signal::SIGINT] {
            // SAFETY: the handler is async-signal-safe, and the previous one isn't used.
            unsafe { sigaction(signal, &action) }?;
        }
        Ok(StopSignals(receiver))
    }

    /// Waits for one of the `wanted` signals, and discards the others.
    pub(super) async fn wait_for(&mut self, wanted: &[Signal]) -> io::Result<()> {
        loop {
            if wanted.contains(&Signal::try_from(i32::from(self.0.read_u8().await?))?) {
                return Ok(());
            }
        }
    }
}
