//! Connects one process to one database: passes the system calls of the program's SQLite to the shim's own
//! [`Connection`].
//!
//! SQLite takes each kernel lock once for all connections of a process, and only one of them can write at a
//! time. So one connection of the shim is enough for all of them.
//!
//! | SQLite's lock of `-shm` | answer |
//! |---|---|
//! | a reader's slot, shared | the kernel takes it, and keeps it if this process ends |
//! | the same exclusively, to give the slot another mark or to begin the WAL anew | the kernel takes it |
//! | WRITE | the node's grant and the gate lock, of which the program gets a copy |
//! | CKPT, RECOVER | refused: the node has them |
//! | the one that says who maps the file | shared, by the kernel. Exclusively it would have the program make a new index |

use super::kernel::SyscallReply;
use super::paths::{DbFile, FileKind};
use super::process::{OpenFile, Process, read_all};
use super::question::Question;
use crate::core::files::beside;
use crate::core::lock::lock;
use memmap2::{MmapOptions, MmapRaw};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, EAGAIN, EIO, ENOSPC};
use quire_vfs::capture::Action;
use quire_vfs::format::wal::HEADER_SIZE;
use quire_vfs::format::wal_index::{REGION_SIZE, Region};
use quire_vfs::shim::connection::{Connection, Verdict};
use quire_vfs::shim::ffi::*;
use quire_vfs::shim::plain::PlainFile;
use quire_vfs::shim::reads::{ReadLevel, Reads};
use quire_vfs::shim::vfs::{OpenRequest, open_gate};
use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::{Duration, Instant};

/// Where SQLite's locks begin in `-shm` (`UNIX_SHM_BASE`).
const FIRST_LOCK: i64 = 120;
/// After the eight locks comes the one of every process that maps the index (`UNIX_SHM_DMS`).
const MAPPED: i64 = 8;
/// How long a writer waits for others of its process. SQLite calls no busy handler for a transaction that has read.
const PATIENCE: Duration = Duration::from_millis(100);
/// How long a transaction waits for the WAL to become shorter. SQLite gives up looking for a place to begin after 9 s.
const ROOM: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(1);
/// The reader lock that the shim sees, whichever one the program has.
const READER: c_int = WAL_READ_LOCK0;

pub(super) struct SupervisedDb {
    state: Mutex<State>,
    target: DbFile,
}

struct State {
    connection: Connection,
    wal: Box<PlainFile>,
    /// The descriptor number of the gate lock in the program, once it has one.
    gate: Option<u32>,
    /// Where the program has written to the WAL itself since the last write that came here.
    passed: Range<u64>,
    /// Dropped after the connection, which uses it.
    _region: MmapRaw,
}

impl SupervisedDb {
    /// Opens or creates a database at the node, for this process and under this claim.
    pub(super) fn open(
        api: Api,
        target: DbFile,
        create: bool,
        (pid, claim): (u32, Option<u64>),
    ) -> Result<SupervisedDb, String> {
        let path = target.path();
        let reads = ReadLevel::Local;
        let request = OpenRequest { path: path.clone(), create, reads, ..OpenRequest::default() };
        let gate = open_gate(&request, pid, claim)?;
        let open = |kind: FileKind| {
            let path = beside(&path, kind.ending());
            let opened = File::options().read(true).write(true).open(&path);
            opened.map_err(|error| format!("{}: {error}", path.display()))
        };
        let (index, wal) = (open(FileKind::Index)?, open(FileKind::Wal)?);
        let region = MmapOptions::new().len(REGION_SIZE).map_raw(&index);
        let region = region.map_err(|error| format!("the wal-index: {error}"))?;
        // SAFETY: it is mapped with the size of a region, which is made of atomics, and the connection that gets the reference is
        // dropped first.
        let first: &'static Region = unsafe { &*region.as_mut_ptr().cast() };
        let mut connection = Connection::new(api, gate, Reads::new(reads, 0));
        connection.mapped(first, false);
        connection.guard(first.into());
        let state = State { connection, wal: PlainFile::new(wal), gate: None, passed: 0..0, _region: region };
        Ok(SupervisedDb { state: Mutex::new(state), target })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.target.path()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The state, if no other thread uses it.
    fn free_state(&self) -> Option<MutexGuard<'_, State>> {
        match self.state.try_lock() {
            Ok(state) => Some(state),
            Err(TryLockError::Poisoned(state)) => Some(state.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// The state for a call. Another thread may use it until a quorum has answered.
    fn state_for(&self, question: &Question<'_>) -> MutexGuard<'_, State> {
        self.free_state().unwrap_or_else(|| {
            question.pass_on();
            self.state()
        })
    }

    /// The state, once no other connection of the process writes, if that happens in time.
    fn turn(&self) -> Option<MutexGuard<'_, State>> {
        let began = Instant::now();
        loop {
            match self.free_state() {
                Some(state) if !state.connection.is_writing() => return Some(state),
                _ if began.elapsed() >= PATIENCE => return None,
                _ => std::thread::sleep(PAUSE),
            }
        }
    }

    /// Whether another database has replaced it. False during a commit, so that opening a connection needn't
    /// wait for that.
    pub(super) fn is_replaced(&self) -> bool {
        self.free_state().is_some_and(|state| state.connection.is_replaced())
    }

    /// A lock call on `-shm`, by way of `open`. `keep` puts the gate lock into the program, and returns its number there.
    pub(super) fn lock_index(
        &self,
        question: &Question<'_>,
        process: &Process,
        open: &OpenFile,
        lock: &libc::flock,
        keep: impl FnOnce(BorrowedFd<'_>) -> io::Result<u32>,
    ) -> SyscallReply {
        let (first, end) = (lock.l_start - FIRST_LOCK, lock.l_start - FIRST_LOCK + lock.l_len);
        let covers = |number: c_int| first <= number.into() && i64::from(number) < end;
        let slots = (WAL_READ_LOCK0..SQLITE_SHM_NLOCK).filter(|slot| covers(*slot));
        let slots = slots.fold(0u8, |all, slot| all | 1 << slot);
        match c_int::from(lock.l_type) {
            libc::F_UNLCK => {
                open.slots.fetch_and(!slots, Relaxed);
                if covers(WAL_WRITE_LOCK) && open.writes.swap(false, Relaxed) {
                    let mut state = self.state_for(question);
                    state.connection.shm_lock(WAL_WRITE_LOCK, 1, SQLITE_SHM_UNLOCK | SQLITE_SHM_EXCLUSIVE, 0);
                    state.end_read();
                    if first == i64::from(WAL_WRITE_LOCK) && lock.l_len == 1 {
                        return SyscallReply::Done(0);
                    }
                }
                SyscallReply::GoOn
            }
            libc::F_RDLCK if slots != 0 => {
                if let Some(mut state) = self.free_state().filter(|state| !state.connection.lets_read()) {
                    // SQLite has a mutex during the call, and none while it waits to look again. Where another connection of the process
                    // reads, the WAL couldn't start anew.
                    let is_alone = open.slots.load(Relaxed) == 0;
                    if first > READER.into() && is_alone && state.connection.lacks_room(ROOM) {
                        return SyscallReply::Fail(EAGAIN);
                    }
                    // A writer without pauses sometimes waits here for a checkpoint, so that the WAL can
                    // restart.
                    question.pass_on();
                    let how = SQLITE_SHM_LOCK | SQLITE_SHM_SHARED;
                    if state.connection.shm_lock(first as c_int, 1, how, 0) != Verdict::Forward {
                        return SyscallReply::Fail(EAGAIN);
                    }
                }
                open.slots.fetch_or(slots, Relaxed);
                SyscallReply::GoOn
            }
            libc::F_WRLCK if first == i64::from(WAL_WRITE_LOCK) && lock.l_len == 1 => {
                question.pass_on();
                let is_ready = open.slots.load(Relaxed) != 0 && process.has_wal(&open.database);
                // A reader that found a torn header tries again. A writer without a guarded WAL must not go
                // on, as its commit would bypass the node.
                let reply =
                    if is_ready { self.lock_write(process, keep) } else { SyscallReply::Fail(EAGAIN) };
                open.writes.store(reply == SyscallReply::Done(0), Relaxed);
                reply
            }
            libc::F_WRLCK if covers(WAL_WRITE_LOCK) || covers(WAL_CKPT_LOCK) || covers(WAL_RECOVER_LOCK) => {
                SyscallReply::Fail(EAGAIN)
            }
            libc::F_WRLCK if first <= MAPPED && MAPPED < end => SyscallReply::Fail(EAGAIN),
            _ => SyscallReply::GoOn,
        }
    }

    fn lock_write(
        &self,
        process: &Process,
        keep: impl FnOnce(BorrowedFd<'_>) -> io::Result<u32>,
    ) -> SyscallReply {
        let Some(mut state) = self.turn() else { return SyscallReply::Fail(EAGAIN) };
        let state = &mut *state;
        // The present header is that of the program's snapshot or a newer one; SQLite compares them itself.
        state.connection.shm_locked(READER, SQLITE_SHM_LOCK | SQLITE_SHM_SHARED, SQLITE_OK);
        let how = SQLITE_SHM_LOCK | SQLITE_SHM_EXCLUSIVE;
        let verdict = state.connection.shm_lock(WAL_WRITE_LOCK, 1, how, 0);
        if verdict != Verdict::Answer(SQLITE_OK) {
            state.end_read();
            return SyscallReply::Fail(if verdict == Verdict::Answer(SQLITE_FULL) { ENOSPC } else { EAGAIN });
        }
        // The program gets the gate lock, too, so that the lock lasts until the program has stopped writing
        // or is gone, even if this process dies. It is always the same open file.
        let has_gate = state.gate.is_some_and(|number| process.held(number).is_some());
        if !has_gate {
            state.gate = state.connection.gate_lock().and_then(|gate| keep(gate).ok());
            if state.gate.is_none() {
                state.connection.abandon();
                state.end_read();
                return SyscallReply::Fail(EAGAIN);
            }
        }
        SyscallReply::Done(0)
    }

    /// Called when the program closes the index through which it had WRITE, which ends all its locks.
    pub(super) fn close_index(&self, question: &Question<'_>) {
        question.pass_on();
        let mut state = self.state();
        state.connection.abandon();
        state.end_read();
    }

    /// Handles a write to the WAL from this address in the program's memory. The program makes the write
    /// itself, except for a commit frame: the call with its second half is answered when the outcome is
    /// known.
    pub(super) fn write_wal(
        &self,
        question: &Question<'_>,
        from: u64,
        len: usize,
        at: u64,
    ) -> io::Result<SyscallReply> {
        let State { connection, wal, passed, .. } = &mut *self.state_for(question);
        let end = at.saturating_add(len as u64);
        // The disk was full within the last write, so the program gets that error for the rest.
        if passed.start < at && at < passed.end && end == passed.end {
            return Ok(SyscallReply::GoOn);
        }
        let mut head = [0; HEADER_SIZE];
        let head = head.get_mut(..len).unwrap_or_default();
        if !head.is_empty() {
            read_all(question.thread(), from, head)?;
        }
        let action = match connection.wal_passes(at, len, head) {
            Ok(None) => {
                *passed = at..end;
                return Ok(SyscallReply::GoOn);
            }
            Ok(Some(Action::Hold)) => return Ok(SyscallReply::Done(len as i64)),
            Ok(Some(action)) => action,
            Err(_) => return Ok(SyscallReply::Fail(EIO)),
        };
        question.pass_on();
        let mut data = vec![0; len];
        read_all(question.thread(), from, &mut data)?;
        Ok(match wal.act(connection, action, &data, at) {
            SQLITE_OK => SyscallReply::Done(len as i64),
            SQLITE_FULL => SyscallReply::Fail(ENOSPC),
            _ => SyscallReply::Fail(EIO),
        })
    }

    pub(super) fn truncate_wal(&self, question: &Question<'_>) -> SyscallReply {
        match self.state_for(question).connection.wal_truncate() {
            Verdict::Forward => SyscallReply::GoOn,
            Verdict::Answer(_) => SyscallReply::Fail(EIO),
        }
    }

    /// The process is gone. The node must see a broken connection, so nothing is sent. But the gate lock is
    /// released, as a forked child may have a copy.
    pub(super) fn end(&self) {
        let state = self.state();
        let Some(gate) = state.connection.gate_lock() else { return };
        let all = libc::flock {
            l_type: libc::F_UNLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        // It fails for no lock that is there.
        let _: Result<_, Errno> = fcntl(gate, FcntlArg::F_OFD_SETLK(&all));
    }
}

impl State {
    /// The transaction that the shim was told of is over.
    fn end_read(&mut self) {
        self.connection.leave_room_to_next();
        self.connection.shm_locked(READER, SQLITE_SHM_UNLOCK | SQLITE_SHM_SHARED, SQLITE_OK);
    }
}
