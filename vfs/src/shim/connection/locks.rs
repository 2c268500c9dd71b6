//! The locks of the wal-index (`xShmLock`): which go to the gate, and which to the host's VFS.

use super::{Connection, Verdict};
use crate::format::wal_index;
use crate::shim::caller::Caller;
use crate::shim::ffi::*;
use std::ffi::c_int;

impl Connection {
    /// `xShmLock`. The gate grants WRITE, and only the node holds CKPT and RECOVER. The readers' slots are real locks.
    /// `handle` is the address of the `sqlite3` that is calling, or 0.
    pub fn shm_lock(&mut self, offset: c_int, n: c_int, flags: c_int, handle: usize) -> Verdict {
        if flags & SQLITE_SHM_LOCK != 0
            && let Err(code) = self.check_current()
        {
            return Verdict::Return(code);
        }
        if flags & SQLITE_SHM_EXCLUSIVE == 0 {
            let locking = flags & SQLITE_SHM_LOCK != 0;
            if locking && offset > WAL_READ_LOCK0 && self.await_checkpoint() {
                return Verdict::Return(SQLITE_BUSY);
            }
            if locking && offset >= WAL_READ_LOCK0 && self.read_locks == 0 {
                return self.begin_read();
            }
            return Verdict::Forward;
        }
        let locking = flags & SQLITE_SHM_LOCK != 0;
        let covers = |lock: c_int| offset <= lock && lock < offset + n;
        if covers(WAL_WRITE_LOCK) {
            if !locking {
                self.release();
                return Verdict::Return(SQLITE_OK);
            }
            return Verdict::Return(self.acquire(handle));
        }
        if covers(WAL_CKPT_LOCK) || covers(WAL_RECOVER_LOCK) {
            // The real lock is held by the node's `Holder`.
            let granted = !locking || self.gate.is_checkpointer();
            return Verdict::Return(if granted { SQLITE_OK } else { SQLITE_BUSY });
        }
        Verdict::Forward
    }

    /// Handles `xShmLock` for a SQLite library in this process.
    #[inline]
    pub(in crate::shim) fn local_shm_lock(
        &mut self,
        offset: c_int,
        n: c_int,
        flags: c_int,
        caller: &Caller<'_>,
    ) -> Verdict {
        if flags & SQLITE_SHM_EXCLUSIVE != 0
            && let Some(code) = self.checkpoint_lock((offset, n), flags & SQLITE_SHM_LOCK != 0, caller)
        {
            return Verdict::Return(code);
        }
        if self.pipelined.is_some() {
            return Verdict::Return(self.pipelined_lock(offset, flags, caller).err().unwrap_or(SQLITE_OK));
        }
        if offset == WAL_WRITE_LOCK && flags & SQLITE_SHM_LOCK != 0 {
            // The commit would be written without being captured. A request without a read lock isn't a writer's.
            if self.read_locks != 0 && !self.has_wal() {
                self.log_refusal(SQLITE_READONLY, "a write, as another VFS has opened the WAL without Quire");
                return Verdict::Return(SQLITE_READONLY);
            }
            self.choose_confirmation(caller);
        }
        let ends_write = offset == WAL_WRITE_LOCK && flags == SQLITE_SHM_UNLOCK | SQLITE_SHM_EXCLUSIVE;
        if let Some(writer) = self.writer.take_if(|writer| ends_write && writer.capture.is_empty()) {
            self.release_unchanged(writer, caller);
        }
        self.shm_lock(offset, n, flags, caller.address())
    }

    /// Records the host's result for a forwarded lock call.
    pub fn record_shm_lock(&mut self, offset: c_int, flags: c_int, code: c_int) {
        if flags & SQLITE_SHM_SHARED == 0 || offset < WAL_READ_LOCK0 {
            return;
        }
        if code != SQLITE_OK {
            self.is_read_confirmed &= code == SQLITE_BUSY;
            return;
        }
        let bit = 1u8 << (offset - WAL_READ_LOCK0);
        if flags & SQLITE_SHM_LOCK != 0 {
            self.read_locks |= bit;
            // SQLite reads the header again after taking the lock (walTryBeginRead), so this is the header
            // that it uses.
            if let Some(region0) = self.region0 {
                self.snapshot = wal_index::raw_header(region0);
            }
        } else {
            self.read_locks &= !bit;
            if self.read_locks == 0 {
                if !self.is_read_confirmed {
                    self.release_reservation();
                }
                self.apply_backpressure();
            }
        }
    }
}
