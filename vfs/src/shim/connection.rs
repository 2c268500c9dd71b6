//! The VFS's logic for one open database: which locks go to the gate, which writes are captured, and when the
//! transaction commits. Safe code; the trampolines in [`super::file`] only convert arguments and results.

mod auto_vacuum;
mod checkpoint;
mod commit;
mod empty_commit;
mod pipelined;

use super::backpressure::{Backpressure, WalState};
use super::busy_timeout::{Attempt, BusyTimeout};
use super::caller::{Caller, HandleSlot};
use super::checkpoints::{self, READER_TIMEOUT};
use super::ffi::*;
use super::host::HostFile;
use super::reads::{ReadLevel, Reads};
use super::report;
use super::write_intent::{Fingerprint, predictor};
use super::writers::{ReservationGuard, WriteGuard};
use crate::capture::{Action, Capture};
use crate::fault;
use crate::format::wal_index::{self, IndexHeader, Region};
use crate::gate::proto::{NodeStatus, ReadGoal, Refusal, RefusalCode};
use crate::gate::{Gate, Grant};
use crate::guard::{self, Guarded};
use crate::pace::Pace;
use empty_commit::Unconfirmed;
use pipelined::{Options, Pipelined};
use std::cell::RefCell;
use std::ffi::{CString, c_int};
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::time::{Duration, Instant};

/// How long a writer waits for the node to write the frame checksums that SQLite has omitted.
const CHECKSUM_REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a transaction waits for a reservation before it reads without one.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the leader is changing. Otherwise all such transactions would read the same state, and all but one fail.
const FAILOVER_RESERVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A node exceeds the requested wait by this much only while it waits for a leader.
const FAILOVER_OVERRUN: Duration = Duration::from_millis(1600);
/// How long a transaction that has already read waits for the write lock. SQLite calls no busy handler in that case.
const UPGRADE_TIMEOUT: Duration = Duration::from_millis(100);

/// How often such a transaction checks whether its node is back from a restart.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How to handle a call from SQLite.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Forward the call to the host's file.
    Forward,
    /// Return this result code to SQLite.
    Return(c_int),
}

/// One open database file: the state that its main file and its WAL share.
pub struct Connection {
    api: Api,
    gate: Box<dyn Gate>,
    /// The first region of the wal-index, once SQLite has mapped it.
    region0: Option<&'static Region>,
    /// All mapped regions.
    regions: Vec<Guarded>,
    /// A bit mask of the reader slots that this connection has locked.
    read_locks: u8,
    /// The wal-index header when the read lock was taken: the snapshot that SQLite reads.
    snapshot: [u32; 12],
    /// The connection's read consistency state.
    reads: Reads,
    /// Freshness is already confirmed for the next read transaction, which SQLite retries because the header has
    /// changed.
    is_read_confirmed: bool,
    /// The fingerprint of the open transaction's first statement, if that was a read after `BEGIN`.
    fingerprint: Option<Fingerprint>,
    /// The reservation that the transaction is waiting for.
    pending: Option<PendingReservation>,
    /// The wal-index header when the wait for the reservation began. SQLite had read this header before the wait.
    header_before_reservation: Option<[u32; 12]>,
    /// The reservation that the transaction holds.
    reservation: Option<Reservation>,
    writer: Option<Writer>,
    /// Set if the last write transaction changed nothing, and its snapshot isn't confirmed.
    unconfirmed: Option<Unconfirmed>,
    /// The end of the backoff after a failed [`Connection::reconnect`].
    next_reconnect: Option<Instant>,
    checkpoint_requests: checkpoints::Requests,
    /// Whether SQLite believes that it holds CKPT.
    is_checkpointing: bool,
    /// When a transaction last waited for a checkpoint.
    last_checkpoint_wait: Option<Instant>,
    /// The WAL's length in frames when the current write transaction began.
    frames_before_write: Option<u64>,
    /// Set while the next transaction must wait for the WAL to be checkpointed.
    backpressure: Option<Backpressure>,
    /// Computes how long a writer waits at the gate.
    busy_timeout: BusyTimeout,
    /// Whether this process can only read the files. This condition is logged once.
    is_read_only: bool,
    /// The last refusal that was logged, so that a busy handler's retries don't flood the log.
    last_logged: String,
    /// The last error, for `PRAGMA quire_error`.
    error: RefCell<String>,
    /// Paces the writes of the node's checkpointer.
    pace: Pace,
    /// Where SQLite stores the calling `sqlite3*` handle.
    handle_slot: Option<HandleSlot>,
    options: Options,
    /// Whether a transaction has written the entire database.
    has_rewritten: bool,
    /// Set if commits are pipelined. SQLite then sees neither the real WAL nor its index.
    pipelined: Option<Pipelined>,
}

/// Why SQLite requests WRITE.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Transaction,
    Checkpoint,
}

/// A transaction that is waiting for a reservation before its first read.
struct PendingReservation {
    fingerprint: Fingerprint,
    /// Whether the transaction reads before it writes. False only for a pipelined statement that writes immediately.
    reads_first: bool,
    began: Instant,
    /// Whether an attempt has ended during a leader change.
    has_met_failover: bool,
    /// The busy handler has given up.
    is_cancelled: bool,
    reserving: ReservationGuard,
}

impl PendingReservation {
    /// Whether a transaction that reads first tries again. Otherwise it reads without a reservation.
    fn is_retried(&mut self, attempt: Attempt, refusal: &Refusal) -> bool {
        let is_failover = attempt.overrun(Instant::now()) >= FAILOVER_OVERRUN;
        self.has_met_failover |= is_failover;
        let timeout = if self.has_met_failover { FAILOVER_RESERVATION_TIMEOUT } else { RESERVATION_TIMEOUT };
        (is_failover || refusal.code == RefusalCode::Busy) && self.began.elapsed() < timeout
    }
}

/// A granted reservation, which briefly blocks other writers.
struct Reservation {
    grant: Grant,
    _reserving: ReservationGuard,
}

/// The state of a write transaction, from grant to release.
struct Writer {
    grant: Grant,
    /// Keeps the handle from writing another replicated database meanwhile.
    _writing: Option<WriteGuard>,
    capture: Capture,
    /// Whether the snapshot was stale when the grant came. SQLite then returns BUSY_SNAPSHOT, and may retry.
    stale: bool,
    pace: Pace,
}

impl Writer {
    /// Called when SQLite releases WRITE. If it has published a commit that wasn't captured, `COMMIT` must not return.
    fn exit_if_bypassed(&self, published: &IndexHeader, database: &str) {
        if self.capture.is_bypassed_by(published) {
            report::exit(&format!(
                "this SQLite has committed to {database} in a way that Quire can't replicate"
            ));
        }
    }
}

impl Connection {
    /// Creates a connection that writes through `gate`.
    pub fn new(api: Api, gate: Box<dyn Gate>, reads: Reads) -> Connection {
        Connection {
            api,
            gate,
            region0: None,
            regions: Vec::new(),
            read_locks: 0,
            snapshot: [0; 12],
            reads,
            is_read_confirmed: false,
            fingerprint: None,
            pending: None,
            header_before_reservation: None,
            reservation: None,
            writer: None,
            unconfirmed: None,
            next_reconnect: None,
            checkpoint_requests: checkpoints::Requests::default(),
            is_checkpointing: false,
            last_checkpoint_wait: None,
            frames_before_write: None,
            backpressure: None,
            busy_timeout: BusyTimeout::new(),
            is_read_only: false,
            last_logged: String::new(),
            error: RefCell::default(),
            pace: Pace::default(),
            handle_slot: None,
            options: Options::default(),
            has_rewritten: false,
            pipelined: None,
        }
    }

    /// Whether a transaction has written the entire database since the last call, as SQLite's backup does.
    pub fn take_rewritten(&mut self) -> bool {
        std::mem::take(&mut self.has_rewritten)
    }

    /// Records that a handle has opened the database. With a shared cache, several handles use one `Connection`.
    pub(super) fn attach_handle(&mut self, slot: HandleSlot) {
        self.handle_slot = Some(slot);
        self.options.handles = self.options.handles.saturating_add(1);
        // The new handle must not find undecided pages in the cache.
        self.await_dependency();
    }

    pub(super) fn handle_slot(&self) -> Option<HandleSlot> {
        self.handle_slot
    }

    /// Writes a line to the host's error log (`sqlite3_log`).
    pub fn log(&self, code: c_int, message: &str) {
        message.clone_into(&mut self.error.borrow_mut());
        log(&self.api, code, message);
    }

    fn log_refusal(&self, code: c_int, what: &str) {
        self.log(code, &format!("{}: refused {what}", self.gate.info().name));
    }

    /// The reason for the last refusal; empty if the connection has written since.
    pub fn error(&self) -> String {
        self.error.borrow().clone()
    }

    /// Whether the opened database has been replaced by another with the same name.
    pub fn is_replaced(&self) -> bool {
        self.gate.is_replaced()
    }

    /// Records the first region of the wal-index, which SQLite has just mapped.
    pub fn attach_index(&mut self, region0: &'static Region, is_read_only: bool) {
        self.region0 = Some(region0);
        if is_read_only {
            self.set_read_only();
        }
    }

    /// Records that this process can read the files but not write them. SQLite refuses writes with `SQLITE_READONLY`;
    /// this method logs the reason.
    pub fn set_read_only(&mut self) {
        if !std::mem::replace(&mut self.is_read_only, true) {
            let name = &self.gate.info().name;
            let text = format!(
                "{name} is read-only here: its directory is mounted read-only, or this user may not write \
                 its files"
            );
            self.log(SQLITE_READONLY, &text);
        }
    }

    /// Guards a newly mapped region of the wal-index against truncation.
    pub fn guard(&mut self, region: NonNull<Region>) {
        self.regions.push(Guarded::new(region));
    }

    /// Forgets the regions before SQLite unmaps them.
    pub fn detach_index(&mut self) {
        self.abandon();
        (self.region0, self.pipelined) = (None, None);
        self.regions.clear();
    }

    /// Whether the wal-index was truncated, so that reads may return the wrong pages.
    pub fn has_lost_index(&self) -> bool {
        let is_cleared = self.read_locks != 0 && self.region0.is_some_and(wal_index::is_cleared);
        let is_lost = || {
            self.regions.iter().any(Guarded::is_lost)
                || self.pipelined.as_ref().is_some_and(|it| it.shared.is_lost())
        };
        is_cleared || (guard::any_lost() && is_lost())
    }

    /// Whether the files that this connection has open are still the database's.
    fn is_current(&self) -> bool {
        !self.has_lost_index() && !self.region0.is_some_and(wal_index::is_retired)
    }

    /// Whether a reader may take its slot without going through [`Connection::shm_lock`].
    pub fn allows_direct_read(&self) -> bool {
        self.reads.level() == ReadLevel::Local
            && self.is_current()
            && self.backpressure.is_none()
            && !self.is_checkpoint_due()
    }

    /// Fails if the database has moved to new files since this connection opened it.
    fn check_current(&mut self) -> Result<(), c_int> {
        if self.is_current() {
            return Ok(());
        }
        let text = format!(
            "the files of {} were emptied, removed or replaced under this connection; close it and open it again",
            self.gate.info().name
        );
        if self.last_logged != text {
            self.log(SQLITE_IOERR_SHMLOCK, &text);
            self.last_logged = text;
        }
        Err(SQLITE_IOERR_SHMLOCK)
    }

    /// Whether this connection has the right to write.
    pub fn is_writing(&self) -> bool {
        self.writer.is_some()
    }

    /// The open gate file; `None` until this connection first takes the gate lock.
    pub fn gate_lock(&self) -> Option<BorrowedFd<'_>> {
        self.gate.lock_file()
    }

    /// Closes the gate file, so that the next transaction reopens it. No transaction may be active.
    pub fn close_gate_lock(&mut self) {
        self.gate.close_lock_file();
    }

    /// Whether this is the node's own checkpointer, which may write the database file.
    pub fn is_checkpointer(&self) -> bool {
        self.gate.is_checkpointer()
    }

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
    pub(super) fn local_shm_lock(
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

    /// Called before a read transaction begins: waits until the local replica is fresh enough for it.
    ///
    /// SQLite reads the header before this call, and again once it has the lock (`walTryBeginRead`). If the header has
    /// changed, it releases the lock and tries again, at most 100 times. While other connections write, a request to
    /// the node takes longer than the time between two commits. So this method contacts the node only once for all
    /// attempts of one transaction.
    fn begin_read(&mut self) -> Verdict {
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
    fn confirm_freshness(&mut self) -> Result<(), c_int> {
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

    /// Called before SQLite takes a read lock. If the transaction is predicted to write, it requests a reservation
    /// before it reads. It waits through its busy handler, as `BEGIN IMMEDIATE` does, but gives up sooner and then
    /// reads without a reservation. If this returns true, the caller must call the busy handler, pass the result to
    /// [`Connection::record_busy_handler_result`], and call this again.
    pub fn poll_reservation(&mut self, caller: &Caller<'_>) -> bool {
        if self.pipelined.is_some() {
            return self.poll_turn(caller);
        }
        if self.writer.is_some() || self.is_read_confirmed || self.read_locks != 0 {
            return false;
        }
        let pending = self.pending.take().or_else(|| {
            self.header_before_reservation = None;
            self.fingerprint = caller.first_read_fingerprint();
            let is_ready = self.reservation.is_some() || self.is_read_only;
            let fingerprint = self
                .fingerprint
                .filter(|fingerprint| !is_ready && predictor().predicts_write(*fingerprint))?;
            let reserving = ReservationGuard::begin(caller.address(), &self.gate.info().name)?;
            self.header_before_reservation = self.region0.map(wal_index::raw_header);
            Some(PendingReservation {
                fingerprint,
                reads_first: true,
                began: Instant::now(),
                has_met_failover: false,
                is_cancelled: false,
                reserving,
            })
        });
        self.pending = pending.and_then(|pending| self.reserve(pending));
        self.pending.is_some()
    }

    /// Tries to get the reservation. Returns the request if it has to keep waiting.
    fn reserve(&mut self, mut pending: PendingReservation) -> Option<PendingReservation> {
        if !pending.is_cancelled
            && let Some(attempt) = self.busy_timeout.begin_attempt(Instant::now())
        {
            match self.gate.reserve(attempt.wait) {
                None => return None,
                Some(Ok(grant)) => {
                    self.busy_timeout.record_grant();
                    self.reservation = Some(Reservation { grant, _reserving: pending.reserving });
                    return None;
                }
                Some(Err(refusal)) if pending.is_retried(attempt, &refusal) => {
                    std::thread::sleep(self.busy_timeout.record_failure(attempt, Instant::now()));
                    return Some(pending);
                }
                Some(Err(_)) => {} // Read without a reservation: reads don't need the node.
            }
        } else if !pending.is_cancelled {
            return Some(pending);
        }
        predictor().record_reservation_timeout(pending.fingerprint);
        None
    }

    /// Requests the right to write. A transaction that has read waits here while its node restarts, as SQLite calls no
    /// busy handler for it.
    fn outlast_restart<T>(
        &mut self,
        request: impl Fn(&mut Self) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        loop {
            match request(self) {
                Err(refusal) if self.fingerprint.is_some() && self.gate.is_restarting(&refusal) => {
                    std::thread::sleep(RESTART_POLL_INTERVAL);
                }
                response => return response,
            }
        }
    }

    /// Records whether the busy handler wants to keep waiting.
    pub fn record_busy_handler_result(&mut self, keep_waiting: bool) {
        if let Some(pending) = &mut self.pending {
            pending.is_cancelled = !keep_waiting;
        }
    }

    /// Releases a reservation that was not used for a write.
    fn release_reservation(&mut self) {
        if let Some(Reservation { grant, .. }) = self.reservation.take() {
            self.gate.release(grant, false);
            if let Some(fingerprint) = self.fingerprint {
                predictor().record_unused_reservation(fingerprint);
            }
        }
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

    /// The state of the node and this database.
    pub fn status(&mut self) -> Result<NodeStatus, Refusal> {
        self.gate.status()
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

    fn wal_state(&self) -> Option<WalState> {
        let (region0, info) = (self.region0?, self.gate.info());
        let header = wal_index::read_header(region0)?;
        let [_, _, _, _, random_salt @ ..] = header.salts.0;
        Some(WalState {
            generation: u32::from_be_bytes(random_salt),
            limit: info.wal_limit / u64::from(info.page_size.get()),
            length: header.max_frame.0.into(),
            remaining: header.max_frame.0.saturating_sub(wal_index::backfilled(region0).0).into(),
            attempted: wal_index::backfill_attempted(region0).0.into(),
        })
    }

    /// Whether a transaction that begins now must wait for a checkpoint ([`Connection::await_checkpoint`]).
    fn is_checkpoint_due(&self) -> bool {
        const CHECKPOINT_WAIT_INTERVAL: Duration = Duration::from_millis(500);
        self.wal_state().is_some_and(|wal| wal.length >= wal.limit && wal.is_nearly_copied())
            && self.last_checkpoint_wait.is_none_or(|at| at.elapsed() >= CHECKPOINT_WAIT_INTERVAL)
    }

    /// Called before a transaction takes a snapshot that includes WAL frames. SQLite restarts the WAL only for a writer
    /// that began when the WAL was fully checkpointed, so an unbroken sequence of writers would let it grow forever. If
    /// the WAL is too long, and the node's checkpoint is nearly complete, this method waits for the checkpoint. Returns
    /// true if the checkpoint completed: SQLite then gets BUSY for its reader slot, reads the header again
    /// (`walTryBeginRead`), and reads only the database file.
    fn await_checkpoint(&mut self) -> bool {
        const CHECKPOINT_WAIT_TIMEOUT: Duration = Duration::from_millis(50);
        if !self.is_checkpoint_due() {
            return false;
        }
        let began = *self.last_checkpoint_wait.insert(Instant::now());
        while began.elapsed() < CHECKPOINT_WAIT_TIMEOUT {
            if self.wal_state().is_some_and(|wal| wal.remaining == 0) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }

    /// Called when a transaction has released its locks. If it has written, waits for the node's checkpoint as long as
    /// [`Backpressure`] requires.
    #[inline]
    fn apply_backpressure(&mut self) {
        const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(10);
        if self.frames_before_write.is_some() {
            self.defer_backpressure();
            while self.has_backpressure(BACKPRESSURE_TIMEOUT) {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    /// Skips the checkpoint wait at the end of this transaction. The next transaction must poll
    /// [`Connection::has_backpressure`] instead.
    pub fn defer_backpressure(&mut self) {
        if let (Some(before), Some(wal)) = (self.frames_before_write.take(), self.wal_state()) {
            self.backpressure = Backpressure::begin(before, wal);
        }
    }

    /// Whether the caller must keep waiting for the node's checkpoint. A running checkpoint is given `timeout` to
    /// finish.
    pub fn has_backpressure(&mut self, timeout: Duration) -> bool {
        self.backpressure = self.backpressure.take().and_then(|mut wait| {
            let continues = self.wal_state().is_some_and(|wal| wait.poll(wal, timeout, Instant::now()));
            continues.then_some(wait)
        });
        self.backpressure.is_some()
    }

    /// Handles SQLite's request for the WRITE lock: gets a grant from the gate, and starts capturing.
    fn acquire(&mut self, handle: usize) -> c_int {
        // Without a read lock, the caller is not a writer but a reader that found a torn header and wants to read it
        // under the lock, or to recover the WAL (walIndexReadHdr). BUSY makes it retry.
        if self.read_locks == 0 || self.is_checkpointer() || self.writer.is_some() {
            self.is_read_confirmed = false;
            self.request_index();
            return SQLITE_BUSY;
        }
        self.request_grant(handle, Purpose::Transaction)
    }

    fn request_grant(&mut self, handle: usize, purpose: Purpose) -> c_int {
        if self.is_read_only {
            return SQLITE_READONLY; // The code below writes to the mapping, which is read-only.
        }
        if let Some(fingerprint) = self.fingerprint.filter(|_| self.is_stale()) {
            let reserved = self.reservation.take().map(|reservation| reservation.grant);
            reserved.into_iter().for_each(|grant| self.gate.release(grant, false));
            return self.fail_stale_snapshot(fingerprint, reserved.is_some());
        }
        let writing = match self.register_writer(handle) {
            Ok(writing) => writing,
            Err(code) => return code,
        };
        // SQLite calls no busy handler for a transaction that has read, so there are no sleeps to account for.
        let attempt = match self.fingerprint {
            Some(_) => Attempt::single(Instant::now(), UPGRADE_TIMEOUT),
            None => match self.busy_timeout.begin_attempt(Instant::now()) {
                Some(attempt) => attempt,
                None => return SQLITE_BUSY,
            },
        };
        let reserved = self.reservation.take().map(|reservation| reservation.grant);
        let grant = match self.outlast_restart(|this| this.gate.acquire(attempt.wait)) {
            Ok(grant) => grant,
            Err(refusal) => {
                let code = self.report_refusal(refusal);
                match self.fingerprint {
                    Some(fingerprint) if code == SQLITE_BUSY && self.is_stale() => {
                        return self.fail_stale_snapshot(fingerprint, reserved.is_some());
                    }
                    None if code == SQLITE_BUSY => {
                        std::thread::sleep(self.busy_timeout.record_failure(attempt, Instant::now()));
                    }
                    _ => {}
                }
                return code;
            }
        };
        let is_ready = purpose == Purpose::Transaction || self.checkpoint(READER_TIMEOUT);
        let index = self.region0.filter(|_| is_ready);
        let Some((region0, header)) = index.and_then(|r| Some((r, wal_index::read_header(r)?))) else {
            self.gate.release(grant, false);
            std::thread::sleep(self.busy_timeout.record_failure(attempt, Instant::now()));
            return SQLITE_BUSY;
        };
        self.record_grant();
        // The node completes an interrupted WAL restart when a writer dies, but the node may have been down then.
        let header = wal_index::finish_restart(region0, header);
        let page_size = self.gate.info().page_size;
        let capture = Capture::new(page_size, &header);
        let stale = purpose == Purpose::Transaction && wal_index::raw_header(region0) != self.snapshot;
        if let Some(fingerprint) = self.fingerprint.filter(|_| stale) {
            self.gate.release(grant, false);
            return self.fail_stale_snapshot(fingerprint, reserved.is_some());
        }
        self.record_reservation_use(reserved, grant.token);
        if purpose == Purpose::Transaction {
            self.frames_before_write = Some(u64::from(wal_index::raw_max_frame(&self.snapshot).0));
        }
        self.writer = Some(Writer { grant, _writing: writing, capture, stale, pace: Pace::default() });
        SQLITE_OK
    }

    /// Called when SQLite finds no valid wal-index header. A torn header is soon valid again, but only the node can
    /// build a missing one.
    fn request_index(&mut self) {
        if self.region0.is_none_or(wal_index::is_cleared) && !self.is_connected() {
            self.reconnect();
        }
    }

    /// Whether the connection to the node is intact, so that the node has the database open.
    pub fn is_connected(&self) -> bool {
        self.gate.is_connected()
    }

    /// Reconnects, which makes a node that has restarted open the database. Returns whether that succeeded.
    pub fn reconnect(&mut self) -> bool {
        let began = Instant::now();
        if self.next_reconnect.is_some_and(|at| began < at) {
            return false;
        }
        let Err(refusal) = self.gate.reconnect() else { return true };
        // SQLite retries 100 times, so a node that doesn't respond must not delay each attempt.
        self.next_reconnect = Some(Instant::now() + 10 * began.elapsed());
        if self.last_logged != refusal.message {
            self.log(SQLITE_BUSY, &format!("can't reconnect to {}: {refusal}", self.gate.info().name));
            self.last_logged = refusal.message;
        }
        false
    }

    /// Registers the calling handle as writing to this database. Fails if the handle is already writing to another
    /// replicated database.
    fn register_writer(&self, handle: usize) -> Result<Option<WriteGuard>, c_int> {
        let name = &self.gate.info().name;
        WriteGuard::begin(handle, name).map_err(|conflict| {
            let text = format!(
                "can't write to {name}: {conflict}, and can't write to two replicated \
                 databases; BEGIN IMMEDIATE writes to all that are attached: attach those that are only read with \
                 mode=ro, or use BEGIN"
            );
            self.log(SQLITE_READONLY, &text);
            SQLITE_READONLY
        })
    }

    fn record_grant(&mut self) {
        self.busy_timeout.record_grant();
        self.unconfirmed = None;
        self.last_logged.clear();
        self.error.take();
    }

    /// Records why the node has refused the right to write, and returns SQLite's result code.
    fn report_refusal(&mut self, refusal: Refusal) -> c_int {
        let code = result_code(refusal.code);
        let text = format!("can't write to {}: {refusal}", self.gate.info().name);
        if !refusal.is_ordinary() && self.last_logged != refusal.message {
            self.log(code, &text);
            self.last_logged = refusal.message;
        } else {
            self.error.replace(text);
        }
        code
    }

    /// Updates the predictor after a grant with `token`. A reservation with the same token was used; any other
    /// reservation had expired.
    fn record_reservation_use(&self, reserved: Option<Grant>, token: u64) {
        match self.fingerprint.zip(reserved) {
            Some((fingerprint, reserved)) if reserved.token == token => predictor().record_write(fingerprint),
            Some((fingerprint, _)) => predictor().record_expired_reservation(fingerprint),
            None => {}
        }
    }

    /// Whether another transaction has committed since the open transaction began to read.
    fn is_stale(&self) -> bool {
        self.region0.is_some_and(|region0| wal_index::raw_header(region0) != self.snapshot)
    }

    /// Fails a transaction that read first and now wants to write on a stale snapshot, and updates the predictor.
    fn fail_stale_snapshot(&self, fingerprint: Fingerprint, had_reservation: bool) -> c_int {
        match had_reservation {
            true => predictor().record_expired_reservation(fingerprint),
            false => predictor().record_conflict(fingerprint),
        }
        let name = &self.gate.info().name;
        self.error.replace(format!(
            "can't write to {name}: another transaction has committed since this one began to read; retry it with \
             BEGIN IMMEDIATE"
        ));
        SQLITE_BUSY_SNAPSHOT
    }

    fn release(&mut self) {
        fault::point("release.published");
        if let Some(writer) = self.writer.take() {
            if let Some(published) = self.region0.and_then(wal_index::read_header) {
                writer.exit_if_bypassed(&published, &self.gate.info().name);
            }
            // With an open cursor, SQLite keeps its read lock, and now reads the state after its own commit.
            if let Some(region0) = self.region0.filter(|_| !writer.capture.is_empty()) {
                self.snapshot = wal_index::raw_header(region0);
            }
            let incomplete = self.region0.filter(|_| writer.capture.has_committed_without_checksums());
            let incomplete = incomplete.map(|region0| (region0, wal_index::raw_header(region0)));
            self.release_grant(writer.grant, writer.stale && writer.capture.is_empty());
            // The node now writes the checksums, and publishes the header again. A snapshot taken before that would be
            // stale, and this connection's next write would fail with BUSY.
            if let Some((region0, header)) = incomplete {
                let began = Instant::now();
                while wal_index::raw_header(region0) == header && began.elapsed() < CHECKSUM_REPAIR_TIMEOUT {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        }
    }

    /// Releases a grant. If the snapshot `was_stale`, SQLite is about to request another one.
    fn release_grant(&mut self, grant: Grant, was_stale: bool) {
        if was_stale {
            self.busy_timeout.record_stale_grant(Instant::now());
        }
        self.gate.release(grant, was_stale);
    }

    /// Releases the grant and any reservation when the file is closed or unmapped inside a transaction.
    pub fn abandon(&mut self) {
        self.release_reservation();
        if let Some(writer) = self.writer.take() {
            self.gate.release(writer.grant, false);
        }
        self.end_pipelined_read();
    }

    /// `xWrite` on the WAL. The second half of a commit frame blocks until the outcome is known.
    pub(super) fn wal_write(
        &mut self,
        wal: HostFile,
        data: &[u8],
        offset: u64,
        caller: &Caller<'_>,
    ) -> c_int {
        if self.pipelined.is_some() {
            return self.write_private_wal(data, offset, caller).err().unwrap_or(SQLITE_OK);
        }
        match self.check_wal_length(wal, offset).and_then(|()| self.capture_write(offset, data)) {
            Ok(action) => self.perform_wal_write(wal, action, data, offset),
            Err(code) => code,
        }
    }

    /// Refuses a write beyond the end of a truncated WAL. It would restore the file's length, and the lost frames would
    /// read as zeros. [`Pages::encode`](super::pages::Pages::encode) detects a truncation between this check and the write.
    ///
    /// Reads a byte rather than call `xFileSize`. Since Linux 6.13, a write after `fstat` advances the timestamps of all
    /// files, so the next sync of a log on this machine may have to write its inode too.
    fn check_wal_length(&self, wal: HostFile, offset: u64) -> Result<(), c_int> {
        let needed = self.writer.as_ref().map_or(0, |writer| writer.capture.length_before(offset));
        match needed.checked_sub(1).map_or(SQLITE_OK, |last| wal.read(&mut [0], last)) {
            SQLITE_OK => return Ok(()),
            _ if wal.file_size()? >= needed => return Err(SQLITE_IOERR_WRITE),
            _ => {}
        }
        self.log_refusal(
            SQLITE_IOERR_WRITE,
            "a write to a WAL that another program has truncated; retry the transaction",
        );
        Err(SQLITE_IOERR_WRITE)
    }

    /// Passes a write to the WAL to [`Capture::write`].
    fn capture_write(&mut self, offset: u64, data: &[u8]) -> Result<Action, c_int> {
        let captured = match &mut self.writer {
            Some(writer) => {
                writer.capture.write(offset, data).map_err(|error| format!("a write to the WAL: {error}"))
            }
            None => Err("a write to the WAL without the node's grant".to_owned()),
        };
        captured.map_err(|why| {
            self.log_refusal(SQLITE_IOERR_WRITE, &why);
            SQLITE_IOERR_WRITE
        })
    }

    /// Classifies a WAL write of a SQLite in another process. Returns `None` if that process may do the write itself;
    /// otherwise the caller passes the action to [`Connection::perform_wal_write`].
    pub fn classify_wal_write(
        &mut self,
        wal: HostFile,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Action>, c_int> {
        self.check_wal_length(wal, offset)?;
        let (action, len) = (self.capture_write(offset, data)?, data.len());
        let pace = self.writer.as_mut().map(|writer| &mut writer.pace);
        match pace.filter(|pace| action == Action::Forward && offset != 0 && !pace.is_due(len)) {
            Some(pace) => pace.record_write(len, || Ok(())).map(|()| None),
            None => Ok(Some(action)),
        }
    }

    /// Carries out the action for a write to the WAL.
    pub fn perform_wal_write(&mut self, wal: HostFile, action: Action, data: &[u8], offset: u64) -> c_int {
        match action {
            Action::Forward => {
                let pace = self.writer.as_mut().map_or(&mut self.pace, |writer| &mut writer.pace);
                match write_paced(pace, wal, data, offset) {
                    // The header of a restarted WAL is synced, so that a power cut can't leave new frames after the old
                    // header.
                    SQLITE_OK if offset == 0 => wal.sync(SQLITE_SYNC_NORMAL),
                    code => code,
                }
            }
            Action::Hold => SQLITE_OK,
            // The page is written first, so that a full disk is noticed before anything is proposed.
            Action::Commit(commit) => match wal.write(data, offset) {
                SQLITE_OK => self.commit(wal, &commit).err().unwrap_or(SQLITE_OK),
                code => code,
            },
            Action::HoldAndCommit(commit) => self.commit(wal, &commit).err().unwrap_or(SQLITE_OK),
        }
    }

    /// `xTruncate` on the WAL: SQLite truncates it after a commit or a checkpoint that has restarted it.
    pub fn wal_truncate(&self) -> Verdict {
        if self.pipelined.is_some() {
            return Verdict::Return(SQLITE_OK); // The call refers to the private WAL.
        }
        if self.writer.is_some() || self.is_checkpointer() {
            return Verdict::Forward;
        }
        self.log_refusal(SQLITE_IOERR_TRUNCATE, "to truncate the WAL without the node's grant");
        Verdict::Return(SQLITE_IOERR_TRUNCATE)
    }

    /// `xWrite` on the main file.
    pub fn main_write(&mut self, main: HostFile, data: &[u8], offset: u64) -> c_int {
        match self.check_main_write() {
            Verdict::Forward => write_paced(&mut self.pace, main, data, offset),
            Verdict::Return(code) => code,
        }
    }

    /// `xWrite` or `xTruncate` on the main file: only the node's checkpointer writes there.
    pub fn check_main_write(&self) -> Verdict {
        if self.is_checkpointer() {
            return Verdict::Forward;
        }
        self.log_refusal(SQLITE_IOERR_WRITE, "a write to the database file: only its node writes it");
        Verdict::Return(SQLITE_IOERR_WRITE)
    }
}

/// SQLite's result code for a refusal of the right to write.
fn result_code(refusal: RefusalCode) -> c_int {
    match refusal {
        RefusalCode::Full => SQLITE_FULL,
        RefusalCode::Busy | RefusalCode::NotLeader | RefusalCode::Unavailable | RefusalCode::Fenced => {
            SQLITE_BUSY
        }
        RefusalCode::Invalid | RefusalCode::NotFound => SQLITE_IOERR_WRITE,
    }
}

/// Writes a message to the host's error log, in several lines if it is long: `sqlite3_log` truncates lines after some
/// 200 bytes.
pub fn log(api: &Api, code: c_int, message: &str) {
    report::log(message);
    for line in split_log_lines(message) {
        if let Ok(text) = CString::new(line.replace('\0', " ")) {
            // SAFETY: `sqlite3_log` takes a format and its arguments; "%s" with one C string is complete.
            unsafe { (api.log)(code, c"%s".as_ptr(), text.as_ptr()) };
        }
    }
}

/// Writes to a file, with pacing ([`crate::pace`]).
fn write_paced(pace: &mut Pace, file: HostFile, data: &[u8], offset: u64) -> c_int {
    match file.write(data, offset) {
        SQLITE_OK => {
            let sync = || match file.sync(SQLITE_SYNC_NORMAL) {
                SQLITE_OK => Ok(()),
                code => Err(code),
            };
            pace.record_write(data.len(), sync).err().unwrap_or(SQLITE_OK)
        }
        code => code,
    }
}

/// Splits a message between words, so that each line fits into SQLite's log buffer (`renderLogMsg`).
fn split_log_lines(message: &str) -> Vec<String> {
    const MAX_LINE_BYTES: usize = 190;
    let (mut lines, mut rest, mut prefix) = (Vec::new(), message, "quire: ");
    while rest.len() > MAX_LINE_BYTES {
        let mut end = MAX_LINE_BYTES;
        while !rest.is_char_boundary(end) {
            end -= 1;
        }
        let end = rest[..end].rfind(' ').filter(|at| *at > 0).unwrap_or(end);
        let (line, more) = rest.split_at(end);
        lines.push(format!("{prefix}{line}"));
        (rest, prefix) = (more.strip_prefix(' ').unwrap_or(more), "quire: ... ");
    }
    lines.push(format!("{prefix}{rest}"));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_are_split_between_words() {
        assert_eq!(split_log_lines("short"), ["quire: short"]);
        let long = "word ".repeat(100);
        let split = split_log_lines(long.trim_end());
        assert!(split.len() == 3 && split.iter().all(|line| line.len() <= 201), "{split:?}");
        let words: Vec<_> =
            split.iter().map(|line| line.trim_start_matches("quire: ").trim_start_matches("... ")).collect();
        assert_eq!(words.join(" "), long.trim_end());
        // No spaces to split at, and multi-byte characters.
        let split = split_log_lines(&"ä".repeat(300));
        assert_eq!(split.iter().map(|line| line.matches('ä').count()).sum::<usize>(), 300);
    }
}
