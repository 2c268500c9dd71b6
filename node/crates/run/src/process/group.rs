//! The process group of an app that runs under a claim.
//!
//! Apache and many start scripts signal their whole group when they stop, which must not reach this runner. And if this
//! runner is killed, the app's workers must not run on beside the next instance. The kernel sees to that: when one end
//! of a pipe is closed, it signals the owner of the other end (`F_SETOWN` and `F_SETSIG` in fcntl(2)).
//!
//! At a terminal, the app stays in the shell's job instead. So stopping Apache there ends this runner too.

use nix::errno::Errno;
use nix::libc;
use nix::unistd::{getpgrp, tcgetpgrp};
use std::fs::File;
use std::io::{self, IsTerminal as _, PipeReader, PipeWriter};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use tokio::process::Child;

/// The libc crate lacks this for glibc.
const F_SETSIG: libc::c_int = 10;

/// Kills the app's processes when it is dropped, or when this process dies.
#[derive(Default)]
pub(super) struct GroupGuard(Vec<(PipeReader, PipeWriter)>);

impl GroupGuard {
    /// Passes the id of a new group to `spawn`, unless the app needs this runner's group to use a terminal.
    pub(super) fn spawn(
        spawn: impl FnOnce(Option<i32>) -> anyhow::Result<Child>,
    ) -> anyhow::Result<(Child, GroupGuard)> {
        let mut guard = GroupGuard::default();
        if File::open("/dev/tty")
            .is_ok_and(|tty| io::stdin().is_terminal() || tcgetpgrp(tty) == Ok(getpgrp()))
        {
            return Ok((spawn(None)?, guard));
        }
        // A group's leader can't call `setsid`, as some servers do. So another process creates the group, and exits.
        let mut leader = Command::new("/proc/self/exe");
        let mut leader = leader.arg("--version").stdout(Stdio::null()).process_group(0).spawn()?;
        let group = leader.id().cast_signed();
        let child = guard.add(group).map_err(Into::into).and_then(|()| spawn(Some(group)));
        leader.kill()?;
        leader.wait()?;
        let child = child?;
        // Such a server's group will have its id.
        child.id().map_or(Ok(()), |pid| guard.add(pid.cast_signed()))?;
        Ok((child, guard))
    }

    fn add(&mut self, group: i32) -> io::Result<()> {
        let (reader, writer) = io::pipe()?;
        // Either end may be closed first.
        for end in [reader.as_raw_fd(), writer.as_raw_fd()] {
            for (command, value) in
                [(libc::F_SETOWN, -group), (F_SETSIG, libc::SIGKILL), (libc::F_SETFL, libc::O_ASYNC)]
            {
                // SAFETY: these commands take an integer, and the descriptor is open.
                Errno::result(unsafe { libc::fcntl(end, command, value) })?;
            }
        }
        self.0.push((reader, writer));
        Ok(())
    }
}
