//! A command at a terminal of its own.

use crate::deadline::WaitInTime as _;
use crate::scaled_timeout;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::process::{Child, Command};

/// A running command, which is killed when this is dropped.
#[derive(Debug)]
pub struct Terminal {
    child: Child,
    master: File,
    screen: Vec<u8>,
}

impl Terminal {
    /// Starts a command with the terminal as its standard input, output and error.
    pub fn start(mut command: Command) -> Terminal {
        let pty = nix::pty::openpty(None, None).unwrap();
        // The clones are closed on exec, so the commands of other tests don't keep this terminal open.
        let (master, slave) = (pty.master.try_clone().unwrap(), pty.slave.try_clone().unwrap());
        drop(pty);
        command.stdin(slave.try_clone().unwrap()).stdout(slave.try_clone().unwrap()).stderr(slave);
        Terminal { child: command.spawn().unwrap(), master: master.into(), screen: Vec::new() }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.screen).replace("\r\n", "\n")
    }

    /// Reads more output; false at its end.
    fn read(&mut self) -> bool {
        let timeout = PollTimeout::try_from(scaled_timeout()).unwrap();
        let ready = poll(&mut [PollFd::new(self.master.as_fd(), PollFlags::POLLIN)], timeout).unwrap();
        assert!(ready > 0, "no more output after: {}", self.text());
        let mut buffer = [0; 4096];
        let length = self.master.read(&mut buffer).unwrap_or(0);
        self.screen.extend(&buffer[..length]);
        length > 0
    }

    /// Waits for a prompt, and types an answer. Returns the output since the last answer.
    pub fn answer(&mut self, prompt: &str, answer: &str) -> String {
        while !self.text().contains(prompt) {
            assert!(self.read(), "it ended without asking {prompt:?}: {}", self.text());
        }
        let text = self.text();
        self.screen.clear();
        self.master.write_all(answer.as_bytes()).unwrap();
        text
    }

    /// Waits for the end. Returns whether the command succeeded, and the output since the last answer.
    pub fn finish(mut self) -> (bool, String) {
        while self.read() {}
        (self.child.wait_in_time().unwrap().success(), self.text())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
