//! Waits for processes that fail instead of hanging.

use crate::{poll, scaled_timeout};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

/// How long a process may take. It may itself wait for a timeout, or work on the data of a long form.
pub fn process_timeout() -> Duration {
    let is_long = std::env::vars_os().any(|(name, _)| name.to_str().is_some_and(crate::is_long));
    scaled_timeout() * if is_long { 30 } else { 2 }
}

/// [`Command::output`] with a deadline.
pub trait OutputInTime {
    /// Runs the command without input. After [`process_timeout`], kills it and fails.
    fn output_in_time(&mut self) -> io::Result<Output>;
}

impl OutputInTime for Command {
    fn output_in_time(&mut self) -> io::Result<Output> {
        output_within(self, process_timeout())
    }
}

fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Output> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pid = Pid::from_raw(child.id() as i32);
    let (sender, receiver) = channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        kill(pid, Signal::SIGKILL)?;
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("{command:?} still ran after {timeout:?}")))
    })
}

/// [`Child::wait`] with a deadline.
pub trait WaitInTime {
    /// Waits for the exit. Fails after [`process_timeout`].
    fn wait_in_time(&mut self) -> io::Result<ExitStatus>;
}

impl WaitInTime for Child {
    fn wait_in_time(&mut self) -> io::Result<ExitStatus> {
        drop(self.stdin.take());
        let timeout = process_timeout();
        let status = poll(timeout, || Ok(self.try_wait()?)).map_err(io::Error::other)?;
        let why = || format!("process {} still runs after {timeout:?}", self.id());
        status.ok_or_else(|| io::Error::new(io::ErrorKind::TimedOut, why()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_hangs_is_an_error_that_names_it() {
        let error = output_within(Command::new("sleep").arg("60"), Duration::from_millis(10)).unwrap_err();
        assert!(error.to_string().starts_with(r#""sleep" "60" still ran"#), "{error}");
    }
}
