//! Acts as the init process if `quire` is a container's process 1.
//!
//! The kernel gives process 1 no default signal actions, and makes it the parent of all orphans. So process 1 forks: the
//! child runs the command as anywhere else, and the parent only forwards signals and reaps processes.

use nix::libc;
use nix::sys::signal::{SigSet, SigmaskHow};
use nix::unistd::{ForkResult, Pid, fork};
use quire_node_run::exit_code;
use quire_node_run::system::systemd;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

/// Returns in a process other than process 1. Must be called before any thread starts.
pub(super) fn leave_process_1() -> nix::Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    // SAFETY: installs no handler. An inherited `SIG_IGN` would discard the command's exit status.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
    // SAFETY: the process has one thread.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        std::process::exit(exit_code(serve(child)).into());
    }
    // SAFETY: the child has one thread, too.
    unsafe { systemd::inherit_pid_variables() };
    mask.thread_set_mask()
}

/// Serves until the command exits.
fn serve(command: Pid) -> ExitStatus {
    loop {
        // SAFETY: zeros are a valid `siginfo_t`, and both pointers outlive the call.
        let (signal, origin) = unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            (libc::sigwaitinfo(SigSet::all().as_ref(), &raw mut info), info.si_code)
        };
        // A terminal signals the whole process group, but reports a hangup only to the session's leader.
        if signal > 0 && signal != libc::SIGCHLD && (origin != libc::SI_KERNEL || signal == libc::SIGHUP) {
            // SAFETY: takes only integers.
            unsafe { libc::kill(command.as_raw(), signal) };
        }
        let mut status = 0;
        // SAFETY: the pointer outlives the call.
        while let reaped @ 1.. = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            if reaped == command.as_raw() {
                return ExitStatus::from_raw(status);
            }
        }
    }
}
