//! The app's orphans: a daemon that `pm2 start` has put into the background, or the children of a script that
//! didn't forward a signal. As a subreaper, this runner adopts and reaps them in place of process 1.

use super::output;
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgid, getpgrp};
use quire_node_local::procfs::{catches, children, ignores, process, with_descendants};
use std::collections::BTreeSet;
use tokio::signal::unix::{self, SignalKind, signal};

/// Maximum number of processes that a message names.
const MAX_NAMED: usize = 3;

/// The running orphans.
pub(crate) struct Orphans {
    sigchld: unix::Signal,
    all: BTreeSet<u32>,
    /// Processes that were sent a signal.
    signalled: BTreeSet<u32>,
    /// Processes that got SIGINT with an ancestor. A second one makes many servers abandon their work.
    interrupted: BTreeSet<u32>,
}

fn pid(id: u32) -> Pid {
    Pid::from_raw(id as i32)
}

fn is_running(child: u32) -> bool {
    matches!(waitpid(pid(child), Some(WaitPidFlag::WNOHANG)), Ok(WaitStatus::StillAlive))
}

/// Sends a signal, unless the terminal has already sent it to the foreground group. The process may have just exited.
pub(crate) fn send_signal(process: u32, signal: Signal, is_from_terminal: bool) {
    if !is_from_terminal || getpgid(Some(pid(process))) != Ok(getpgrp()) {
        let _ = kill(pid(process), signal);
    }
}

impl Orphans {
    pub(crate) fn new() -> anyhow::Result<Orphans> {
        set_child_subreaper(true)?;
        Ok(Orphans {
            sigchld: signal(SignalKind::child())?,
            all: BTreeSet::new(),
            signalled: BTreeSet::new(),
            interrupted: BTreeSet::new(),
        })
    }

    /// Returns after a child has exited.
    pub(crate) async fn changed(&mut self) {
        self.sigchld.recv().await;
    }

    /// Reaps orphans, and updates the list. `own` lists the children that this runner started itself; those are reaped
    /// elsewhere.
    pub(crate) fn update(&mut self, own: &[Option<u32>]) {
        // In this order, a copier that starts meanwhile isn't missed.
        let (children, copiers) = (children(std::process::id()), output::copier_pids());
        let is_orphan = |child: &u32| !own.contains(&Some(*child)) && !copiers.contains(child);
        self.all = children.into_iter().filter(is_orphan).filter(|&child| is_running(child)).collect();
        self.signalled.retain(|process| self.all.contains(process));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.all.iter().copied()
    }

    pub(crate) fn signal_all(&self, signal: Signal) {
        self.all.iter().for_each(|&process| send_signal(process, signal, false));
    }

    /// Lets `signal_new` and `stop_new` signal every orphan again.
    pub(crate) fn forget_signals(&mut self) {
        self.signalled.clear();
        self.interrupted.clear();
    }

    /// Signals the orphans that this method hasn't signalled yet.
    pub(crate) fn signal_new(&mut self, signal: Signal, is_from_terminal: bool) {
        self.all
            .difference(&self.signalled)
            .for_each(|&process| send_signal(process, signal, is_from_terminal));
        self.signalled.clone_from(&self.all);
    }

    /// Stops the app's process or an orphan: with this signal if it has a handler for it, and otherwise with SIGTERM. So a
    /// script that would ignore SIGWINCH exits, and its server gets that signal as an orphan.
    pub(crate) fn stop(&mut self, process: u32, signal: Signal) {
        let signal = if catches(process, signal as i32) { signal } else { Signal::SIGTERM };
        if signal != Signal::SIGINT {
            return send_signal(process, signal, false);
        }
        // A shell catches SIGINT and waits for its command, as a terminal would have sent it to the whole group.
        let group = getpgid(Some(pid(process)));
        for member in with_descendants(&[process]) {
            let is_due = getpgid(Some(pid(member))) == group && !ignores(member, signal as i32);
            if is_due && self.interrupted.insert(member) {
                send_signal(member, signal, false);
            }
        }
    }

    /// Stops the orphans that haven't been signalled yet.
    pub(crate) fn stop_new(&mut self, signal: Signal) {
        for process in &(&self.all - &self.signalled) - &self.interrupted {
            self.stop(process, signal);
        }
        self.signalled.clone_from(&self.all);
    }

    /// The orphans' names, formatted for a message.
    pub(crate) fn names(&self) -> String {
        let names: Vec<String> = self.pids().take(MAX_NAMED).map(|pid| process(pid).to_string()).collect();
        match self.all.len() - names.len() {
            0 => names.join(", "),
            more => format!("{} and {more} more", names.join(", ")),
        }
    }
}
