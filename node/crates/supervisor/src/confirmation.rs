//! Decides when the snapshot of a write transaction is confirmed, which matters only if it changes nothing.
//!
//! SQLite makes no system call by which the supervisor could fail such a `COMMIT`. It can only delay the unlock.
//!
//! | the program | a transaction waits for a quorum | if its snapshot is stale, or no quorum responds |
//! |---|---|---|
//! | runs under a claim | once: for its commit, or else at its unlock | its process is killed, and the app is restarted |
//! | any other | before it begins, and for its commit | it gets a new snapshot, or "database is locked" |
//!
//! The node applies the second rule whenever that kill seems likely (`engine/src/gate/confirm.rs`). A signal must not end
//! the delay, so a program also gets it on kernels that can interrupt a call in progress,
//! and after a signal has kept one of its unlocks from arriving ([`super::locks`]).

use super::SupervisorSettings;
use super::notification::Notification;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_vfs::gate::proto::RefusalCode;
use quire_vfs::shim::connection::Connection;
use quire_vfs::shim::report;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Called with the reason, before the supervisor kills a process of the program.
pub type KillHandler = Arc<dyn Fn(String) + Send + Sync>;

/// The rule for one program.
pub(super) struct ConfirmationPolicy {
    is_deferred: AtomicBool,
    /// How many of the program's deletions and renames of databases have begun, and how many have ended.
    begun_changes: AtomicU64,
    ended_changes: AtomicU64,
    on_kill: KillHandler,
}

/// The confirmation that a transaction still needs if it ends without a change.
pub(super) struct DeferredConfirmation {
    ended_changes: u64,
}

impl ConfirmationPolicy {
    pub(super) fn new(settings: &SupervisorSettings, is_interruptible: bool) -> ConfirmationPolicy {
        ConfirmationPolicy {
            is_deferred: (settings.claim.is_some() && !is_interruptible).into(),
            begun_changes: 0.into(),
            ended_changes: 0.into(),
            on_kill: settings.on_kill.clone(),
        }
    }

    /// For a transaction that is about to request its grant. `None` if the grant must be confirmed.
    pub(super) fn defer(&self) -> Option<DeferredConfirmation> {
        let ended_changes = self.ended_changes.load(SeqCst);
        self.is_deferred.load(SeqCst).then_some(DeferredConfirmation { ended_changes })
    }

    pub(super) fn record_lost_unlock(&self) {
        self.is_deferred.store(false, SeqCst);
    }

    /// Runs the program's deletion or rename of databases.
    pub(super) fn change_directory<T>(&self, change: impl FnOnce() -> T) -> T {
        self.begun_changes.fetch_add(1, SeqCst);
        let result = change();
        self.ended_changes.fetch_add(1, SeqCst);
        result
    }

    /// Ends a transaction of process `pid` that has written nothing. The process sees the result only if it is confirmed.
    pub(super) fn confirm(
        &self,
        deferred: DeferredConfirmation,
        connection: &mut Connection,
        notification: &Notification<'_>,
        (pid, database): (u32, &Path),
    ) {
        notification.yield_listener();
        let Err(refusal) = connection.confirm_unchanged() else { return };
        // The program's own deletion of the database hadn't ended when the transaction began.
        let has_deleted = self.begun_changes.load(SeqCst) != deferred.ended_changes;
        if refusal.code == RefusalCode::NotFound && has_deleted || !notification.is_pending() {
            return;
        }
        let why = format!("a transaction without changes on {} was refused: {refusal}", database.display());
        report::log(&format!("{why}. Process {pid} is killed, as it would take that for a success"));
        (self.on_kill)(why);
        // This fails only if the process has exited.
        let _ = kill(Pid::from_raw(pid as i32), Signal::SIGKILL);
    }
}
