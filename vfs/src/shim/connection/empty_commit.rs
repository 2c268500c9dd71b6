//! Commits that change no page. Such a transaction has no log entry, so the commit rule never checks its snapshot. Its
//! lease proves nothing either, as the leader may have ended it. So the node confirms the snapshot with a quorum before
//! `COMMIT` returns.
//!
//! SQLite ends such a transaction with two calls (`pager_end_transaction`):
//!
//! 1. It releases WRITE, and ignores the result. The confirmation happens here, while the lease keeps other writers from
//!    committing: afterwards, their commits couldn't be told from those that the snapshot has missed.
//! 2. If this is a commit and not a rollback, it sends `SQLITE_FCNTL_COMMIT_PHASETWO`, which reports the result.
//!
//! A supervised program makes no system call for the second step, and a commit with a super-journal ignores its result
//! (`vdbeCommit`). For such connections, the node confirms each snapshot before the grant, and a pipelined
//! transaction doesn't begin on undecided ones. Only the supervisor of an app with a claim confirms at the first step, as
//! it can end that app ([`Connection::confirm_unchanged`]).

use super::Connection;
use super::grant::Writer;
use crate::gate::Grant;
use crate::gate::proto::Refusal;
use crate::shim::caller::Caller;
use crate::shim::ffi::{SQLITE_IOERR_WRITE, SQLITE_OK};
use std::ffi::c_int;

/// A write transaction that has released WRITE without a change, and isn't confirmed.
pub(super) enum Unconfirmed {
    /// No confirmation was requested, as the transaction appeared not to commit.
    Skipped(Grant),
    Refused(Refusal),
}

impl Connection {
    /// Has the next grant confirmed if SQLite might ignore the failure of a commit. Precedes a request to write.
    pub(super) fn choose_confirmation(&mut self, caller: &Caller<'_>) {
        if self.writer.is_none() {
            self.options.ignores_failures = caller.may_use_super_journal();
            self.gate.confirm_grants(self.options.ignores_failures);
        }
    }

    /// Releases the grant of a transaction that has written nothing, and confirms its snapshot if it may be committing.
    pub(super) fn release_unchanged(&mut self, Writer { grant, stale, .. }: Writer, caller: &Caller<'_>) {
        self.unconfirmed = if stale || caller.is_rolling_back() {
            self.release_grant(grant, stale);
            Some(Unconfirmed::Skipped(grant))
        } else {
            self.gate.confirm(grant).err().map(Unconfirmed::Refused)
        };
    }

    /// For a supervisor: has the node confirm each later snapshot before its grant.
    pub fn confirm_grants(&mut self) {
        self.gate.confirm_grants(true);
    }

    /// For a supervisor: whether a transaction is open, has written nothing yet, and is confirmed already.
    pub fn is_confirmed(&mut self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.capture.is_empty()) && self.gate.is_confirmed()
    }

    /// For a supervisor: if the open transaction has written nothing, releases its grant and confirms its snapshot.
    /// SQLite itself rejects a snapshot that was stale at the grant.
    pub fn confirm_unchanged(&mut self) -> Result<(), Refusal> {
        let unchanged = self.writer.take_if(|writer| writer.capture.is_empty() && !writer.stale);
        unchanged.map_or(Ok(()), |writer| self.gate.confirm(writer.grant))
    }

    /// Handles `SQLITE_FCNTL_COMMIT_PHASETWO`: fails a commit whose snapshot isn't known to be committed and current.
    pub fn finish_commit(&mut self) -> c_int {
        let confirmed = match self.unconfirmed.take() {
            _ if self.has_void_snapshot() => return SQLITE_IOERR_WRITE,
            None => Ok(()),
            Some(Unconfirmed::Skipped(grant)) => self.gate.confirm(grant),
            Some(Unconfirmed::Refused(refusal)) => Err(refusal),
        };
        let Err(refusal) = confirmed else { return SQLITE_OK };
        let name = &self.gate.info().name;
        self.log(SQLITE_IOERR_WRITE, &format!("a transaction without changes on {name} refused: {refusal}"));
        SQLITE_IOERR_WRITE
    }
}
