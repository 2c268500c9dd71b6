//! Waits until the local replica is fresh enough for a read. [`Reads`] decides what that takes.

use super::{Connection, Verdict};
use crate::format::wal_index::{self, Region};
use crate::gate::proto::{ReadGoal, Refusal, RefusalCode};
use crate::shim::ffi::*;
use crate::shim::reads::{ReadLevel, Reads};
use std::ffi::c_int;
use std::time::Instant;

impl Connection {
    /// Called before a read transaction begins: waits until the local replica is fresh enough for it.
    ///
    /// SQLite reads the header before this call, and again once it has the lock (`walTryBeginRead`). If the header has
    /// changed, it releases the lock and tries again, at most 100 times. While other connections write, a request to
    /// the node takes longer than the time between two commits. So this method contacts the node only once for all
    /// attempts of one transaction.
    pub(super) fn begin_read(&mut self) -> Verdict {
        // A writer that restarts the WAL takes another reader slot during COMMIT (`walRestartLog`), for the same
        // snapshot.
        if self.writer.is_some() || std::mem::take(&mut self.is_read_confirmed) {
            return Verdict::Forward;
        }
        let waited = self.header_before_reservation.take();
        if waited.is_none() && self.reads.level() == ReadLevel::Local {
            return Verdict::Forward;
        }
        let header = |region0: Option<&Region>| region0.map(wal_index::raw_header);
        let before = waited.or_else(|| header(self.region0));
        if let Err(code) = self.confirm_freshness() {
            return Verdict::Return(code);
        }
        self.is_read_confirmed = header(self.region0) != before;
        Verdict::Forward
    }

    /// Waits until the local replica is fresh enough for the connection's read level.
    pub(super) fn confirm_freshness(&mut self) -> Result<(), c_int> {
        if self.reads.level() == ReadLevel::Local {
            return Ok(());
        }
        let deadline = Instant::now() + self.gate.info().commit_deadline;
        for goal in self.reads.goals(Instant::now()) {
            if let Err(refusal) = self.wait_for_goal(goal, deadline) {
                let (name, level) = (&self.gate.info().name, self.reads.level());
                self.log(SQLITE_IOERR_SHMLOCK, &format!("can't read {name} with reads={level}: {refusal}"));
                return Err(SQLITE_IOERR_SHMLOCK);
            }
        }
        Ok(())
    }

    /// Waits until the local replica has reached `goal`.
    fn wait_for_goal(&mut self, goal: ReadGoal, deadline: Instant) -> Result<u64, Refusal> {
        let requested_at = Instant::now();
        let (index, age) = self.gate.read(goal, deadline.saturating_duration_since(requested_at))?;
        self.reads.record_confirmation(goal, requested_at, index, age);
        Ok(index)
    }

    /// The connection's read consistency state.
    pub fn reads(&mut self) -> &mut Reads {
        self.is_read_confirmed = false;
        &mut self.reads
    }

    /// Waits until this node has everything that was committed before the call. Returns the replica's log index.
    pub fn barrier(&mut self) -> Result<u64, Refusal> {
        if self.writer.is_some() {
            let why = "quire_barrier inside a write transaction: end the transaction first";
            return Err(Refusal::new(RefusalCode::Invalid, why));
        }
        let deadline = Instant::now() + self.gate.info().commit_deadline;
        self.wait_for_goal(ReadGoal::Newest, deadline)
    }
}
