//! Connects one process to one database: passes the system calls of the program's SQLite to the shim's own
//! [`Connection`].
//!
//! SQLite takes each kernel lock once for all connections of a process, and only one of those connections can write at
//! a time. So one shim connection is enough for the whole process.
//!
//! | SQLite's lock of `-shm` | handling |
//! |---|---|
//! | a reader's slot, shared | left to the kernel, so it outlives the supervisor |
//! | a reader's slot, exclusive (new read mark, WAL restart) | held by the supervisor, in case the unlock is lost |
//! | WRITE | the node's grant and the gate lock, of which the program gets a copy |
//! | CKPT | granted without the lock, once the node has checkpointed (`checkpoint`) |
//! | RECOVER, and reader slot 0 exclusively | refused: only the node builds the index, and writes the database file |
//! | DMS | shared: left to the kernel. Exclusive: refused, as the program would rebuild the index |
//!
//! **Each call is idempotent.** A signal can make the kernel discard a reply that it has accepted, and restart the
//! call. The restarted call gets the same reply and has no further effect.
//!
//! **No signal fails a transaction that has committed.** If the handler lacks `SA_RESTART`, an interrupted call fails with
//! `EINTR` instead. These are SQLite's calls from the commit frame on:
//!
//! | call | after `EINTR` |
//! |---|---|
//! | a write: the commit frame, checksums, padding, or to extend the wal-index | SQLite repeats it, which is like a restart |
//! | `ftruncate`, for `journal_size_limit` | SQLite repeats it |
//! | `fsync`, `fdatasync` | can't happen, as they aren't intercepted |
//! | an unlock | SQLite ignores the error, and the watchdog releases the lock ([`super::locks`]) |
//! | a lock for an automatic checkpoint, `close` | SQLite ignores the error |

mod checkpoint;

use super::confirmation::{ConfirmationPolicy, DeferredConfirmation};
use super::kernel::SyscallReply;
use super::locks::{CommitPhase, ReadMarks, ReaderSlots, iter_slots};
use super::notification::Notification;
use super::paths::{DbFile, FileKind};
use super::process::{OpenFile, Process, last_pid};
use super::refusals::Refusals;
use checkpoint::Checkpoints;
use memmap2::{MmapOptions, MmapRaw};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, EAGAIN, EIO, ENOSPC};
use quire_node_util::files::beside;
use quire_node_util::lock::{lock, try_lock};
use quire_vfs::capture::Action;
use quire_vfs::format::wal::FRAME_HEADER_SIZE;
use quire_vfs::format::wal_index::{self, REGION_SIZE, Region};
use quire_vfs::holder::used_by_others;
use quire_vfs::shim::connection::{Connection, Verdict};
use quire_vfs::shim::ffi::*;
use quire_vfs::shim::plain::PlainFile;
use quire_vfs::shim::reads::{ReadLevel, Reads};
use quire_vfs::shim::report;
use quire_vfs::shim::vfs::{OpenError, OpenRequest, checkpoint, open_gate};
use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Where SQLite's locks begin in `-shm` (`UNIX_SHM_BASE`).
const SHM_LOCK_BASE: i64 = 120;
/// The dead-man switch lock, which follows the eight WAL locks. It is held by every process that maps the index
/// (`UNIX_SHM_DMS`).
const DMS_LOCK: i64 = 8;
/// How long a writer waits for other writers in its process. SQLite calls no busy handler for a transaction that has
/// already read.
const WRITER_WAIT_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a process's writers fail without waiting after one was denied the write lock. The next commit ends this
/// backoff. During a lock call, SQLite holds a mutex that all connections share, so a waiting writer blocks readers.
const BUSY_BACKOFF: Duration = Duration::from_millis(80);
/// How long a transaction waits for the WAL to be checkpointed.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one lock call blocks during that wait, which delays the thread's signal handlers. SQLite gives up after 100
/// calls, and signals can shorten its own sleeps between them to nothing.
const BACKPRESSURE_PER_CALL: Duration = Duration::from_millis(250);
/// The reader slot that is reported to the shim, whichever slot the program really holds.
const READER: c_int = WAL_READ_LOCK0;

/// Why a process can't be connected to a database.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttachError {
    #[error(transparent)]
    Gate(#[from] OpenError),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("can't map the wal-index: {0}")]
    MapIndex(io::Error),
}

pub(super) struct SupervisedDb {
    state: Mutex<State>,
    target: DbFile,
    confirmations: Arc<ConfirmationPolicy>,
    refusals: Arc<Refusals>,
    /// The inode of the mapped wal-index.
    index_inode: u64,
    /// Whether the process has loaded the extension, whose connections get their grants themselves.
    has_extension: AtomicBool,
    /// Whether the process may have a descriptor of the WAL whose writes are not intercepted.
    has_unintercepted_wal: AtomicBool,
    /// `None` if a connection has closed since.
    exclusive_refusal: Mutex<Option<ExclusiveRefusal>>,
    has_logged_mode: AtomicBool,
    checkpoints: Mutex<Checkpoints>,
    index: &'static Region,
    /// Dropped after `state` and `index`, which use it.
    _region: MmapRaw,
}

/// A refusal of the file's exclusive lock, which isn't explained yet.
struct ExclusiveRefusal {
    at: Instant,
    /// Whether a transaction needed the lock, unlike a change of the journal mode.
    fails_transaction: bool,
    has_written_since: bool,
}

struct State {
    connection: Connection,
    wal: Box<PlainFile>,
    /// The transaction's last write to the WAL.
    last_write: Option<WalWrite>,
    /// Set once a commit has succeeded: the wal-index header from before SQLite publishes that commit.
    header_before_commit: Option<[u32; 12]>,
    /// The system's newest pid when the program got its copy of the gate lock. If there is a newer pid now, the program
    /// may have forked.
    gate_lock_installed_at: Option<u32>,
    /// Set if the node hasn't confirmed the transaction's grant.
    deferred: Option<DeferredConfirmation>,
    /// Whether a signal has interrupted the call that requested the grant.
    awaits_restart: bool,
    /// When a writer was last refused, and the wal-index header then.
    refused: Option<(Instant, [u32; 12])>,
    /// Whether the watchdog (`locks`) revoked the last grant. All writes fail until the next grant.
    is_revoked: bool,
    index: &'static Region,
}

/// A write to the WAL. It is remembered because the call may be restarted.
struct WalWrite {
    range: Range<u64>,
    data: Vec<u8>,
    /// `Ok` has the reply once the write is done; until then, `Err` has the pending action.
    progress: Result<SyscallReply, Action>,
}

/// The file offset of a write.
#[derive(Clone, Copy, Debug)]
pub(super) enum WriteOffset {
    Given(u64),
    /// The file's position, which the caller advances if the supervisor performs the write.
    Position(u64),
}

impl SupervisedDb {
    /// Opens or creates a database at the node, for process `pid` and under `claim`.
    pub(super) fn open(
        api: Api,
        target: DbFile,
        create: bool,
        (pid, claim): (u32, Option<u64>),
        confirmations: &Arc<ConfirmationPolicy>,
        refusals: &Arc<Refusals>,
    ) -> Result<SupervisedDb, AttachError> {
        let path = target.path();
        let reads = ReadLevel::Local;
        let request = OpenRequest {
            path: path.clone(),
            create,
            reads,
            is_supervised: true,
            defers_confirmation: confirmations.defer().is_some(),
            ..OpenRequest::default()
        };
        let gate = open_gate(&request, pid, claim)?;
        let open = |kind: FileKind| {
            let path = beside(&path, kind.suffix());
            let opened = File::options().read(true).write(true).open(&path);
            opened.map_err(|error| AttachError::File { path, error })
        };
        let (index, wal) = (open(FileKind::Index)?, open(FileKind::Wal)?);
        let index_inode = index.metadata().map_err(AttachError::MapIndex)?.ino();
        let region = MmapOptions::new().len(REGION_SIZE).map_raw(&index);
        let region = region.map_err(AttachError::MapIndex)?;
        // SAFETY: the mapping has the size of a `Region`, which consists of atomics. Only `SupervisedDb` uses the
        // reference, and it drops the mapping last.
        let index: &'static Region = unsafe { &*region.as_mut_ptr().cast() };
        let mut connection = Connection::new(api, gate, Reads::new(reads, 0));
        connection.attach_index(index, false);
        connection.guard(index.into());
        let state = Mutex::new(State {
            connection,
            wal: PlainFile::new(wal),
            last_write: None,
            header_before_commit: None,
            gate_lock_installed_at: None,
            deferred: None,
            awaits_restart: false,
            refused: None,
            is_revoked: false,
            index,
        });
        Ok(SupervisedDb {
            state,
            target,
            confirmations: confirmations.clone(),
            refusals: refusals.clone(),
            index_inode,
            has_extension: false.into(),
            has_unintercepted_wal: false.into(),
            exclusive_refusal: Mutex::default(),
            has_logged_mode: false.into(),
            checkpoints: Mutex::default(),
            index,
            _region: region,
        })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.target.path()
    }

    /// Records that the process has loaded the extension.
    pub(super) fn allow_extension(&self) {
        self.has_extension.store(true, Relaxed);
    }

    /// Refuses all writers, as a commit could bypass the node.
    pub(super) fn refuse_writers(&self) {
        self.has_unintercepted_wal.store(true, Relaxed);
    }

    /// Locks the state. Another thread may hold the lock until a commit reaches a quorum, so yield the listener before
    /// blocking.
    fn state_for(&self, notification: &Notification<'_>) -> MutexGuard<'_, State> {
        try_lock(&self.state).unwrap_or_else(|| {
            notification.yield_listener();
            lock(&self.state)
        })
    }

    /// Locks the state once no other connection of the process is writing. Returns `None` on timeout.
    fn wait_for_writer(&self) -> Option<MutexGuard<'_, State>> {
        let began = Instant::now();
        loop {
            match try_lock(&self.state) {
                Some(state) if !state.connection.is_writing() => return Some(state),
                _ if began.elapsed() >= WRITER_WAIT_TIMEOUT => return None,
                other => drop(other),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether another database has replaced this one, or the node has removed its wal-index by closing it. Returns
    /// false during a commit, so that opening a connection needn't wait for the commit.
    pub(super) fn is_replaced(&self) -> bool {
        let index = beside(&self.path(), FileKind::Index.suffix());
        let has_index = || index.metadata().is_ok_and(|found| found.ino() == self.index_inode);
        try_lock(&self.state).is_some_and(|state| state.connection.is_replaced() || !has_index())
    }

    /// Handles a lock call on the database file.
    pub(super) fn lock_file(
        self: &Arc<Self>,
        notification: &Notification<'_>,
        process: &Process,
        open: &OpenFile,
        request: &libc::flock,
    ) -> SyscallReply {
        match c_int::from(request.l_type) {
            libc::F_WRLCK if !process.has_wal(self) => {
                // Either the locking mode needs the lock before the WAL, or a forked child closes its parent's connection.
                if lock(&open.awaits_wal).is_some() {
                    self.log_refused_mode(true);
                }
                SyscallReply::Fail(EAGAIN)
            }
            libc::F_WRLCK => {
                // Only SQLite's own file code uses `F_SETLK`; other drivers retry. A signal may restart the call.
                if notification.call().1[1] as c_int == libc::F_SETLK && notification.is_pending() {
                    self.report_refused_mode(|_| true);
                }
                let refused = notification.is_pending().then(|| ExclusiveRefusal {
                    at: Instant::now(),
                    fails_transaction: process.is_reading(self),
                    has_written_since: false,
                });
                *lock(&self.exclusive_refusal) = refused;
                SyscallReply::Fail(EAGAIN)
            }
            libc::F_RDLCK if !self.has_index(notification) => SyscallReply::Fail(EAGAIN),
            _ => SyscallReply::Continue,
        }
    }

    /// Explains a refused exclusive lock, if `is_due` for the time since then. A connection that closes requests that lock
    /// once, to delete the WAL, and then closes the WAL. Any other request is for a mode that a replicated database
    /// can't have.
    pub(super) fn report_refused_mode(&self, is_due: impl FnOnce(Duration) -> bool) {
        let refusal = lock(&self.exclusive_refusal).take_if(|it| is_due(it.at.elapsed()));
        if let Some(refusal) = refusal {
            self.log_refused_mode(refusal.fails_transaction);
            if refusal.has_written_since {
                self.refusals.record_write(|| self.path());
            }
        }
    }

    fn log_refused_mode(&self, fails_transaction: bool) {
        let text = format!(
            "{} must stay in WAL mode, so PRAGMA journal_mode=DELETE (or TRUNCATE, PERSIST, MEMORY, OFF) and \
             locking_mode=EXCLUSIVE fail with \"database is locked\". Set the app's journal mode to WAL, and its locking \
             mode to NORMAL",
            self.path().display()
        );
        if !self.has_logged_mode.swap(true, Relaxed) {
            report::log(&text);
        }
        self.refusals.record_mode(&self.path(), text, fails_transaction);
    }

    /// Called when a connection closes its WAL.
    pub(super) fn close_wal(&self, notification: &Notification<'_>) {
        *lock(&self.exclusive_refusal) = None;
        if try_lock(&self.state).is_some_and(|mut state| state.connection.take_rewritten()) {
            notification.yield_listener();
            checkpoint(&self.path());
        }
    }

    /// Whether a connection that begins to read will find a wal-index, which the program may not build. A node that has
    /// restarted must open the database before the program locks it, or it would take the index for removed.
    fn has_index(&self, notification: &Notification<'_>) -> bool {
        let is_detached = |connection: &Connection| !connection.is_writing() && !connection.is_connected();
        let Some(mut state) = try_lock(&self.state).filter(|state| is_detached(&state.connection)) else {
            return true;
        };
        notification.yield_listener();
        state.connection.reconnect() || used_by_others(&self.path()).is_ok_and(|(_, is_mapped)| is_mapped)
    }

    /// Handles a lock call on the `-shm` file `open`.
    pub(super) fn lock_index(
        &self,
        notification: &Notification<'_>,
        process: &Process,
        open: &OpenFile,
        request: &libc::flock,
    ) -> SyscallReply {
        let first = request.l_start.saturating_sub(SHM_LOCK_BASE);
        let end = if request.l_len == 0 { i64::MAX } else { first.saturating_add(request.l_len) };
        let covers = |number: c_int| first <= number.into() && i64::from(number) < end;
        let slots = iter_slots(ReaderSlots::MAX).filter(|slot| covers(READER + *slot as c_int));
        let slots = slots.fold(0, |all: ReaderSlots, slot| all | 1 << slot);
        let is_write_lock = first == i64::from(WAL_WRITE_LOCK) && request.l_len == 1;
        match c_int::from(request.l_type) {
            libc::F_UNLCK => {
                unlock_exclusive(open, slots);
                lock(&open.locks).unlock_shared(slots);
                if covers(WAL_WRITE_LOCK) {
                    self.unlock_write(notification, process, open);
                }
                if covers(WAL_CKPT_LOCK) {
                    self.unlock_checkpoint();
                }
                if is_write_lock { SyscallReply::Done(0) } else { SyscallReply::Continue }
            }
            libc::F_RDLCK if slots != 0 => self.lock_shared(notification, open, first as c_int, slots),
            libc::F_WRLCK if is_write_lock => self.lock_write(notification, process, open),
            libc::F_WRLCK if first == i64::from(WAL_CKPT_LOCK) && request.l_len == 1 => {
                self.lock_checkpoint(notification)
            }
            libc::F_WRLCK if first <= READER.into() && end > 0 || first <= DMS_LOCK && DMS_LOCK < end => {
                SyscallReply::Fail(EAGAIN)
            }
            libc::F_WRLCK if slots != 0 => {
                let mut locks = lock(&open.locks);
                // SQLite locks several slots to restart the WAL. The watchdog may have ended its right to that.
                if request.l_len != 1 && !locks.is_writing() {
                    return SyscallReply::Fail(EAGAIN);
                }
                let locked = open
                    .file
                    .as_ref()
                    .map(|file| set_lock(file, libc::F_WRLCK, request.l_start, request.l_len));
                if locked != Some(Ok(())) {
                    return SyscallReply::Fail(EAGAIN);
                }
                locks.lock_exclusive(slots, notification.interrupted());
                SyscallReply::Done(0)
            }
            _ => SyscallReply::Continue,
        }
    }

    fn lock_shared(
        &self,
        notification: &Notification<'_>,
        open: &OpenFile,
        first: c_int,
        slots: ReaderSlots,
    ) -> SyscallReply {
        unlock_exclusive(open, slots);
        self.record_read(notification);
        // Waiting is useless if another connection of the process is reading: the WAL couldn't restart.
        let is_only_reader = !lock(&open.locks).is_reading();
        if first > READER && is_only_reader && self.apply_backpressure(notification) {
            return SyscallReply::Fail(EAGAIN);
        }
        if let Some(mut state) = try_lock(&self.state).filter(|state| !state.connection.allows_direct_read())
        {
            // A continuous writer sometimes waits here for a checkpoint, so that the WAL can restart.
            notification.yield_listener();
            if state.connection.shm_lock(first, 1, SQLITE_SHM_LOCK | SQLITE_SHM_SHARED, 0) != Verdict::Forward
            {
                return SyscallReply::Fail(EAGAIN);
            }
        }
        lock(&open.locks).lock_shared(slots);
        SyscallReply::Continue
    }

    /// Waits for the node's checkpoint if the last transaction requires it, and returns whether it waited. The lock call
    /// must then fail, so that SQLite chooses a reader slot again.
    fn apply_backpressure(&self, notification: &Notification<'_>) -> bool {
        let must_wait = || {
            try_lock(&self.state)
                .is_some_and(|mut state| state.connection.has_backpressure(BACKPRESSURE_TIMEOUT))
        };
        if !must_wait() {
            return false;
        }
        notification.yield_listener();
        let began = Instant::now();
        while began.elapsed() < BACKPRESSURE_PER_CALL && must_wait() {
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    fn lock_write(
        &self,
        notification: &Notification<'_>,
        process: &Process,
        open: &OpenFile,
    ) -> SyscallReply {
        notification.yield_listener();
        // Without a read lock or a checkpoint, the caller is a reader that found a torn header, and must retry. A
        // writer whose WAL writes aren't intercepted must not proceed, as its commit would bypass the node.
        let is_reading = lock(&open.locks).is_reading();
        let is_checkpoint = self.is_checkpointing(notification, is_reading);
        let is_intercepted = process.has_wal(&open.database) && !self.has_unintercepted_wal.load(Relaxed);
        if !(is_reading || is_checkpoint) || !is_intercepted {
            return SyscallReply::Fail(EAGAIN);
        }
        // SQLite never requests a lock that it holds. If WRITE is held, the call was restarted or the unlock was lost.
        let is_held = lock(&open.locks).is_writing();
        let Some(mut state) = (if is_held { Some(lock(&self.state)) } else { self.wait_for_writer() }) else {
            return SyscallReply::Fail(EAGAIN);
        };
        if !lock(&open.locks).unlock_write() && state.connection.is_writing() {
            return SyscallReply::Fail(EAGAIN);
        }
        // A grant serves only the restart of the call that requested it: its snapshot isn't confirmed for any later
        // transaction.
        if state.connection.is_writing() && (state.last_write.is_some() || !state.awaits_restart) {
            self.confirmations.record_lost_unlock();
            state.release();
        }
        if !state.connection.is_writing()
            && let Err(error) = state.acquire(self.confirmations.defer(), is_checkpoint)
        {
            return SyscallReply::Fail(error);
        }
        // The program gets the gate lock, too, so that the lock lasts until the program has stopped writing or is gone,
        // even if the supervisor dies.
        if state.gate_lock_installed_at.is_none() || !process.has_gate(&open.database) {
            let newest = last_pid();
            let installed = state
                .connection
                .gate_lock()
                .map(|gate| process.install_gate_lock(notification, &open.database, gate));
            if let Some(Err(error)) = &installed
                && error.raw_os_error() == Some(libc::EMFILE)
            {
                report::log(&format!(
                    "can't write to {}: {error}; raise the limit with LimitNOFILE= or ulimit -Hn",
                    self.path().display()
                ));
            }
            state.gate_lock_installed_at = matches!(installed, Some(Ok(()))).then_some(newest);
        }
        // An interrupted call keeps the grant for its restart. Otherwise the restart would wait for a new grant, and
        // could be interrupted again.
        state.awaits_restart = !notification.is_pending();
        if state.gate_lock_installed_at.is_none() && !state.awaits_restart {
            state.release();
            return SyscallReply::Fail(EAGAIN);
        }
        let marks = std::array::from_fn(|slot| wal_index::read_mark(state.index, slot));
        let is_backfilled = wal_index::backfilled(state.index) == wal_index::raw_max_frame(&state.header());
        lock(&open.locks).lock_write(ReadMarks { marks, is_backfilled }, notification.interrupted());
        lock(&self.exclusive_refusal).iter_mut().for_each(|refusal| refusal.has_written_since = true);
        self.refusals.record_write(|| self.path());
        SyscallReply::Done(0)
    }

    /// Ends the transaction that holds WRITE through this index descriptor, if any.
    pub(super) fn unlock_write(&self, notification: &Notification<'_>, process: &Process, open: &OpenFile) {
        if lock(&open.locks).is_writing() {
            let mut state = self.state_for(notification);
            if lock(&open.locks).unlock_write() {
                if let Some(deferred) = state.deferred.take().filter(|_| state.header_before_commit.is_none())
                {
                    let user = (process.pid, &*self.path());
                    self.confirmations.confirm(deferred, &mut state.connection, notification, user);
                }
                if state.header_before_commit.is_some() {
                    lock(&self.checkpoints).requests.record_commit();
                }
                state.release();
            }
        }
    }

    /// Learns whether a long transaction is confirmed, so that it can still be rolled back once the node has stopped.
    pub(super) fn poll_confirmation(&self) {
        if let Some(mut state) = try_lock(&self.state).filter(|state| state.deferred.is_some())
            && state.connection.is_confirmed()
        {
            state.deferred = None;
        }
    }

    /// A tick of the watchdog: releases the locks of a descriptor whose unlock was lost. Returns whether it released
    /// any. `interrupted` counts the program's interrupted calls.
    pub(super) fn release_lost(&self, open: &OpenFile, interrupted: u64) -> bool {
        let state = try_lock(&self.state);
        let phase = state.as_ref().map_or(CommitPhase::Uncommitted, |state| state.commit_phase());
        let mut locks = lock(&open.locks);
        let lost = locks.tick(interrupted, phase);
        unlock_slots(open, locks.unlock_exclusive(lost.exclusive));
        let Some(mut state) = state.filter(|_| lost.write) else { return lost.exclusive != 0 };
        locks.unlock_write();
        drop(locks);
        self.confirmations.record_lost_unlock();
        state.release();
        state.is_revoked = matches!(phase, CommitPhase::Uncommitted);
        true
    }

    /// Handles a write to the WAL; `from` is the data's address in the program. The program performs the write itself,
    /// except for a commit frame: the call that writes that frame's page returns once the commit's outcome is known.
    /// Returns the reply, and the file's new position if the caller has to set it.
    pub(super) fn write_wal(
        &self,
        notification: &Notification<'_>,
        from: u64,
        len: usize,
        offset: WriteOffset,
    ) -> io::Result<(SyscallReply, Option<u64>)> {
        let state = &mut *self.state_for(notification);
        if self.is_extension_writing(state) {
            return Ok((SyscallReply::Continue, None));
        }
        let (WriteOffset::Given(at) | WriteOffset::Position(at)) = offset;
        let range = at..at.saturating_add(len as u64);
        if let Some(WalWrite { range: last, progress: Ok(reply), .. }) = &state.last_write {
            // The disk filled up during the last write. Let the kernel report that error for the remainder.
            let is_remainder = *reply == SyscallReply::Continue && last.start < at && range.end == last.end;
            // Headers and pages alternate, so a second write of the same length is a restarted call whose position has
            // already advanced.
            let has_advanced = matches!(offset, WriteOffset::Position(_)) && at == last.end;
            if is_remainder || has_advanced && *reply == SyscallReply::Done(len as i64) {
                return Ok((*reply, None));
            }
        }
        let mut data = vec![0; len];
        notification.read(from, &mut data)?;
        // SQLite may really write a page twice in a row. If the program does that write, the capture can see it again.
        let is_restart = |last: &WalWrite| {
            let is_own_page = last.progress == Ok(SyscallReply::Continue) && len != FRAME_HEADER_SIZE;
            last.range == range && last.data == data && !is_own_page
        };
        let progress = match state.last_write.take().filter(is_restart) {
            Some(restarted) => restarted.progress,
            None => match state.wal.classify(&mut state.connection, at, &data) {
                Ok(None) => Ok(SyscallReply::Continue),
                Ok(Some(Action::Hold)) => Ok(SyscallReply::Done(len as i64)),
                Ok(Some(action)) => Err(action),
                Err(_) => return Ok((SyscallReply::Fail(EIO), None)),
            },
        };
        let end = range.end;
        let write = WalWrite { range, data, progress };
        let reply = match write.progress {
            Ok(reply) => {
                state.last_write = Some(write);
                reply
            }
            Err(_) => state.perform_write(notification, write),
        };
        let moves = matches!((offset, reply), (WriteOffset::Position(_), SyscallReply::Done(_)));
        Ok((reply, moves.then_some(end)))
    }

    /// Whether a WAL write comes from the extension. Any other SQLite must first get WRITE from the supervisor.
    fn is_extension_writing(&self, state: &State) -> bool {
        self.has_extension.load(Relaxed) && !state.connection.is_writing() && !state.is_revoked
    }

    pub(super) fn truncate_wal(&self, notification: &Notification<'_>) -> SyscallReply {
        let state = self.state_for(notification);
        let is_allowed =
            self.is_extension_writing(&state) || state.connection.wal_truncate() == Verdict::Forward;
        if is_allowed { SyscallReply::Continue } else { SyscallReply::Fail(EIO) }
    }

    /// Called when the process has exited. The node must see a broken connection, so nothing is sent. But the gate lock
    /// is released, as a forked child may have a copy.
    pub(super) fn end(&self) {
        if let Some(gate) = lock(&self.state).connection.gate_lock() {
            // Unlocking can't fail.
            let _ = set_lock(gate, libc::F_UNLCK, 0, 0);
        }
    }
}

impl State {
    fn header(&self) -> [u32; 12] {
        wal_index::raw_header(self.index)
    }

    fn commit_phase(&self) -> CommitPhase {
        let Some(before) = self.header_before_commit else { return CommitPhase::Uncommitted };
        let is_published = before != self.header() && wal_index::read_header(self.index).is_some();
        if is_published { CommitPhase::Published } else { CommitPhase::Committed }
    }

    /// Gets the node's grant and the gate lock. The error is the errno for the program's call.
    fn acquire(&mut self, deferred: Option<DeferredConfirmation>, is_checkpoint: bool) -> Result<(), i32> {
        if self.refused.is_some_and(|(at, header)| at.elapsed() < BUSY_BACKOFF && header == self.header()) {
            return Err(EAGAIN);
        }
        // Reopen the gate file if the program may have forked. The child would have a copy of the descriptor, and would
        // keep the lock if the program and the supervisor were killed.
        if self.gate_lock_installed_at.take_if(|newest| *newest != last_pid()).is_some() {
            self.connection.close_gate_lock();
        }
        if deferred.is_none() {
            self.connection.confirm_grants();
        }
        self.deferred = deferred.filter(|_| !is_checkpoint);
        // The current header may be newer than the program's snapshot; SQLite detects that itself.
        self.connection.record_shm_lock(READER, SQLITE_SHM_LOCK | SQLITE_SHM_SHARED, SQLITE_OK);
        let verdict = if is_checkpoint {
            Verdict::Return(self.connection.acquire_for_checkpoint())
        } else {
            self.connection.shm_lock(WAL_WRITE_LOCK, 1, SQLITE_SHM_LOCK | SQLITE_SHM_EXCLUSIVE, 0)
        };
        if verdict == Verdict::Return(SQLITE_OK) {
            (self.refused, self.is_revoked) = (None, false);
            return Ok(());
        }
        self.release();
        if verdict == Verdict::Return(SQLITE_FULL) {
            return Err(ENOSPC);
        }
        self.refused = Some((Instant::now(), self.header()));
        Err(EAGAIN)
    }

    /// Ends the shim's current transaction.
    fn release(&mut self) {
        (self.last_write, self.header_before_commit) = (None, None);
        if self.connection.is_writing() {
            self.connection.shm_lock(WAL_WRITE_LOCK, 1, SQLITE_SHM_UNLOCK | SQLITE_SHM_EXCLUSIVE, 0);
        }
        self.connection.defer_backpressure();
        self.connection.record_shm_lock(READER, SQLITE_SHM_UNLOCK | SQLITE_SHM_SHARED, SQLITE_OK);
    }

    /// Performs a write on the program's behalf, and commits if it completes the transaction.
    fn perform_write(&mut self, notification: &Notification<'_>, mut write: WalWrite) -> SyscallReply {
        notification.yield_listener();
        let action = match std::mem::replace(&mut write.progress, Err(Action::Forward)) {
            Ok(reply) => return reply,
            Err(action) => action,
        };
        let commits = action != Action::Forward;
        let reply = match self.wal.act(&mut self.connection, action, &write.data, write.range.start) {
            SQLITE_OK => SyscallReply::Done(write.data.len() as i64),
            SQLITE_FULL => SyscallReply::Fail(ENOSPC),
            _ => SyscallReply::Fail(EIO),
        };
        let is_done = matches!(reply, SyscallReply::Done(_));
        // A failed write may be tried again, unless it has decided the transaction.
        if is_done || commits {
            write.progress = Ok(reply);
        }
        if commits {
            self.header_before_commit = is_done.then(|| self.header());
        }
        self.last_write = Some(write);
        reply
    }
}

/// Sets or releases a lock of an open file description.
fn set_lock(file: impl AsFd, kind: c_int, start: i64, len: i64) -> Result<(), Errno> {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    let request = libc::flock { l_type, l_whence, l_start: start, l_len: len, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_SETLK(&request)).map(drop)
}

/// Releases whichever of these slots the supervisor holds for the program.
fn unlock_exclusive(open: &OpenFile, slots: ReaderSlots) {
    let mut locks = lock(&open.locks);
    unlock_slots(open, locks.unlock_exclusive(slots));
}

fn unlock_slots(open: &OpenFile, slots: ReaderSlots) {
    for (file, slot) in iter_slots(slots).filter_map(|slot| Some((open.file.as_ref()?, slot))) {
        // Unlocking can't fail.
        let _ = set_lock(file, libc::F_UNLCK, SHM_LOCK_BASE + i64::from(READER) + slot as i64, 1);
    }
}
