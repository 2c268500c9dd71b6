//! Restarts a process with `--ephemeral` in place, after its node has handed the archive over. If it exited, its platform would
//! start it again, and it would ask for the archive back.
//!
//! The node of a `quire run` sends it a *queued* SIGTERM. So the runner drains and stops its app as at any stop, and can still
//! tell afterwards whether its platform has asked it to exit, too.

use super::parent::PARENT_PID_VARIABLE;
use super::{signal_queue, stop};
use anyhow::Context as _;
use nix::libc::{self, SIGINT, SIGTERM};
use nix::sys::prctl::set_child_subreaper;
use quire_node_engine::node::ephemeral::STANDBY_VARIABLE;
use quire_node_local::note;
use quire_node_util::limits::restore_open_file_limit;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

/// What a process was started with.
#[derive(Debug)]
pub struct Invocation {
    directory: Option<PathBuf>,
    variables: Vec<(OsString, OsString)>,
}

impl Invocation {
    /// Call it before the process changes its directory or its environment.
    pub fn record() -> Invocation {
        Invocation { directory: std::env::current_dir().ok(), variables: std::env::vars_os().collect() }
    }

    /// Executes the same command as a standby. Returns `Ok` only if the process has been asked to exit.
    pub fn restart(self) -> anyhow::Result<()> {
        for signal in stop::SIGNALS {
            // SAFETY: installs no handler. A later signal has its default action.
            unsafe { libc::signal(signal as i32, libc::SIG_DFL) };
        }
        let is_stopped = |signal| signal_queue::was_sent(signal as i32) && stop::is_stop(signal);
        if signal_queue::was_sent(SIGINT) || stop::SIGNALS.into_iter().any(is_stopped) {
            return Ok(());
        }
        note!("this node has handed its archive over; standing by in case its successor ends");
        let mut command = Command::new(std::env::current_exe().context("can't find this program")?);
        let mut words = std::env::args_os();
        command.arg0(words.next().unwrap_or_default()).args(words);
        command.env_clear().envs(self.variables).env(STANDBY_VARIABLE, "1");
        if let Some(directory) = self.directory {
            command.current_dir(directory);
        }
        // Both would outlast the exec. A subreaper takes the workers' manager for one of the app's processes.
        restore_open_file_limit(&mut command);
        set_child_subreaper(false)?;
        Err(command.exec()).context("can't restart after the handover")
    }
}

/// In the node of a `quire run`: has that stop its app and this node, and then restart.
pub fn ask_runner() {
    let Some(runner) = std::env::var(PARENT_PID_VARIABLE).ok().and_then(|pid| pid.parse().ok()) else {
        return;
    };
    if nix::unistd::getppid().as_raw() == runner {
        // SAFETY: the pointer is only a value, which the receiver ignores.
        unsafe { libc::sigqueue(runner, SIGTERM, libc::sigval { sival_ptr: std::ptr::null_mut() }) };
    }
}

/// In `quire run`: whether its node has called [`ask_runner`].
pub fn was_asked() -> bool {
    signal_queue::was_queued(SIGTERM)
}
