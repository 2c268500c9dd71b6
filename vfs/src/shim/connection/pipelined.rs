//! Pipelined commits: a transaction begins on the *tip*, the state after the transactions of this node that still wait
//! for their quorum.
//!
//! SQLite sees a private WAL, and a virtual database file that holds the transaction's snapshot. The connection changes
//! no shared file and takes no write lock, so a stale or stopped connection can do no harm. The node publishes its
//! commits.
//!
//! ```text
//! SQLite ──read page──► undecided pages, from the turn ──else──► the real WAL ──else──► the real database file
//!        ──write─────► private WAL ──commit frame──► Submit ──► the next writer's turn
//! ```
//!
//! 1. **Predict.** SQLite takes its snapshot before it requests WRITE. So a statement that has written before waits for
//!    its turn at the read lock. Any other statement waits at WRITE, and fails with BUSY if its snapshot is not the
//!    tip.
//! 2. **Begin.** The VFS takes a real snapshot, and checks that the turn's pages replace every page that was published
//!    since the turn was granted. If the resulting state differs from SQLite's page cache, the VFS changes the private
//!    wal-index header. SQLite then clears its cache, and takes the read lock again.
//! 3. **Until WRITE**, a read of an undecided page waits for the outcome, so a wrong prediction never exposes an
//!    uncommitted row. Page 1 is exempt: a commit that changes more of page 1 than its counters drains the pipeline.
//! 4. **Commit.** The VFS submits the pages, and waits until they are published.
//! 5. **Without a change**, the end of the transaction waits for the undecided transactions that it has read. If they
//!    fail, the snapshot is *void*: an empty `COMMIT` fails, and so do open cursors. That `COMMIT` also needs the node's
//!    confirmation (`empty_commit`).

use super::Connection;
use super::grant::{UPGRADE_TIMEOUT, Writer, result_code};
use super::reservation::PendingReservation;
use crate::capture::{Action, Capture, Commit};
use crate::fault;
use crate::format::transaction::TxnId;
use crate::format::wal::{self, FRAME_HEADER_SIZE};
use crate::format::wal_index::{self, IndexHeader, Region};
use crate::format::{FrameNo, PageNo};
use crate::gate::proto::{Decided, Outcome, Overlap, Pipelining, Refusal, RefusalCode, Turn, UndecidedPages};
use crate::gate::{Gate, Grant, PipelineGate};
use crate::pace::Pace;
use crate::shim::busy_timeout::Attempt;
use crate::shim::caller::Caller;
use crate::shim::ffi::*;
use crate::shim::host::HostFile;
use crate::shim::private_wal::PrivateWal;
use crate::shim::snapshot::{SharedFiles, Snapshot};
use crate::shim::write_intent::{self, Fingerprint, predictor};
use crate::shim::writers::ReservationGuard;
use std::ffi::c_int;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

/// The fields of the database header that commits change routinely: change counter, size and freelist; and the version
/// of the last writer.
const HEADER_COUNTERS: [Range<usize>; 2] = [24..40, 92..100];
/// On a connection that has never written, a prediction examines only this many of the newest statements.
const READER_SCAN_LIMIT: usize = 4;
/// How many attempts at a snapshot may fail in a row. SQLite gives up after 100 attempts. A successful attempt may
/// change the private header, which forces a retry, so this limit must leave SQLite some attempts.
const MAX_SNAPSHOT_ATTEMPTS: u32 = 90;

/// The inputs that decide whether a connection pipelines its commits. The mode is fixed at the first read.
#[derive(Debug, Default)]
pub(super) struct Options {
    /// The directory of the database; `None` if the connection can't pipeline.
    pub directory: Option<PathBuf>,
    /// The app's choice, which overrides the cluster's setting.
    pub requested: Option<bool>,
    /// The host's file of the real WAL, while it is open.
    pub wal: Option<HostFile>,
    /// How many `sqlite3` handles have used this connection. More than one means that they share a page cache.
    pub handles: u32,
    /// Whether SQLite may ignore the failure of a commit without changes (`empty_commit`).
    pub ignores_failures: bool,
}

/// The state of a connection whose commits are pipelined.
pub(super) struct Pipelined {
    pub shared: SharedFiles,
    private: PrivateWal,
    /// The shared wal-index header that matches SQLite's page cache exactly; `None` if no published header does.
    cached: Option<IndexHeader>,
    /// Whether the connection has ever requested WRITE.
    has_written: bool,
    /// Whether the last request for WRITE failed because the snapshot was not the tip.
    was_stale: bool,
    /// The result of confirming the freshness of the next read transaction.
    freshness: Option<Result<(), c_int>>,
    /// The turn that the next read transaction begins with.
    granted: Option<(Turn, Prediction)>,
    failed_attempts: u32,
    /// Whether SQLite is about to unlock and lock again, as its header has changed.
    is_rereading: bool,
    read: Option<ReadTransaction>,
}

/// Why a transaction got its turn early, before it requested WRITE.
struct Prediction {
    fingerprint: Fingerprint,
    reads_first: bool,
    _reserving: ReservationGuard,
}

/// The state from SQLite's read lock to its release. With an open cursor, a read transaction may span several commits.
#[derive(Default)]
struct ReadTransaction {
    /// Released once nothing more will be read, so that waiting for a commit doesn't block checkpoints.
    snapshot: Option<Snapshot>,
    undecided: UndecidedPages,
    /// Page 1 before the commit, which SQLite reads again if the commit fails.
    first_page: Option<Vec<u8>>,
    /// `tip` and `header` identify the state that SQLite sees: its last transaction and its shared wal-index header,
    /// each if known.
    tip: Option<TxnId>,
    header: Option<IndexHeader>,
    /// The base and the id of the last transaction in the snapshot, until that transaction is known to be committed.
    dependency: Option<(u64, TxnId)>,
    /// Whether the snapshot contains a transaction that has failed.
    is_void: bool,
    /// The predicted turn, held until SQLite requests WRITE.
    turn: Option<(Grant, Prediction)>,
    /// The last frame of this connection's last commit in the private WAL.
    commit_frame: Option<FrameNo>,
    /// Whether the node has ended the turn, as its transaction has committed.
    has_ended_turn: bool,
}

/// The error is a SQLite result code.
type SqliteResult<T> = Result<T, c_int>;

impl Pipelined {
    /// The state of the WAL that SQLite sees.
    pub(super) fn private_header(&self) -> IndexHeader {
        self.private.header()
    }

    #[inline]
    fn end_snapshot(&mut self) {
        if let Some(snapshot) = self.read.as_mut().and_then(|read| read.snapshot.take()) {
            self.shared.release(snapshot);
        }
    }
}

/// Choosing the mode.
impl Connection {
    /// Lets this connection pipeline its commits, if its app or its node requests that. `directory` holds the database.
    pub fn allow_pipelining(&mut self, directory: PathBuf, requested: Option<bool>) {
        (self.options.directory, self.options.requested) = (Some(directory), requested);
    }

    /// Records the host's file of the WAL, or that it was closed.
    pub fn attach_wal(&mut self, wal: Option<HostFile>) {
        self.options.wal = wal;
    }

    pub(super) fn has_wal(&self) -> bool {
        self.options.wal.is_some()
    }

    /// Whether this connection's transactions may begin on undecided transactions.
    pub fn is_pipelining(&mut self) -> bool {
        let is_possible = self.pipelined.is_some() || self.region0.is_none();
        if is_possible
            && self.options.requested.is_none()
            && let Some(gate) = self.gate.pipeline()
        {
            gate.refresh_pipelining();
        }
        is_possible && self.wants_pipelining() && self.options.handles < 2
    }

    /// Handles `PRAGMA quire_pipeline=...`. Returns false if it is too late to enable pipelining.
    pub fn request_pipelining(&mut self, is_on: bool) -> bool {
        let is_possible = !is_on || self.pipelined.is_some() || self.region0.is_none();
        if is_possible {
            self.options.requested = Some(is_on);
        }
        is_possible
    }

    fn wants_pipelining(&mut self) -> bool {
        let offered = self.gate.pipeline().map_or(Pipelining::Unsupported, |gate| gate.pipelining());
        let can_pipeline =
            offered != Pipelining::Unsupported && self.options.directory.is_some() && !self.is_read_only;
        can_pipeline && self.options.requested.unwrap_or(offered == Pipelining::On)
    }

    /// Decides whether this connection pipelines its commits. Called when SQLite has mapped the first region of the
    /// real wal-index through the file `main`.
    pub fn choose_mode(&mut self, main: HostFile) {
        let (true, Some(region0), Some(wal), Some(directory)) =
            (self.wants_pipelining(), self.region0, self.options.wal, self.options.directory.clone())
        else {
            return;
        };
        let page_size = self.gate.info().page_size;
        self.pipelined = Some(Pipelined {
            shared: SharedFiles::new(main, wal, page_size, region0),
            private: PrivateWal::new(page_size, directory),
            cached: None,
            has_written: false,
            was_stale: false,
            freshness: None,
            granted: None,
            failed_attempts: 0,
            is_rereading: false,
            read: None,
        });
    }

    /// `xShmMap` of a pipelined connection. The region stays valid until [`Connection::detach_index`].
    pub fn private_region(&mut self, n: usize) -> Option<&Region> {
        Some(self.pipelined.as_mut()?.private.region(n))
    }

    fn overlap(&self) -> Overlap {
        match self.options.requested {
            // The other handles would find undecided pages in the shared cache.
            _ if self.options.handles > 1 => Overlap::Never,
            // A void snapshot couldn't be reported.
            _ if self.options.ignores_failures => Overlap::Never,
            Some(false) => Overlap::Never,
            Some(true) => Overlap::Always,
            None => Overlap::BySetting,
        }
    }
}

/// Locks.
impl Connection {
    /// Implements [`Connection::poll_reservation`] for a pipelined connection.
    pub(super) fn poll_turn(&mut self, caller: &Caller<'_>) -> bool {
        let Some(mut pending) = self.pending.take().or_else(|| self.predict(caller)) else { return false };
        let PendingReservation { fingerprint, reads_first, .. } = pending;
        let keep_waiting = if pending.is_cancelled {
            false
        } else if let Some(attempt) = self.busy_timeout.begin_attempt(Instant::now()) {
            match self.request_turn(attempt, reads_first) {
                Ok(turn) => {
                    let prediction = Prediction { fingerprint, reads_first, _reserving: pending.reserving };
                    if let Some(pipelined) = &mut self.pipelined {
                        pipelined.granted = Some((turn, prediction));
                    }
                    return false;
                }
                Err(refusal) => {
                    // A transaction that reads first can continue without a turn: reads don't need the node.
                    let is_retried = match reads_first {
                        true => pending.is_retried(attempt, &refusal),
                        false => result_code(refusal.code) == SQLITE_BUSY,
                    };
                    if is_retried {
                        std::thread::sleep(self.busy_timeout.record_failure(attempt, Instant::now()));
                    }
                    if !reads_first {
                        self.report_refusal(refusal);
                    }
                    is_retried
                }
            }
        } else {
            true
        };
        if keep_waiting {
            self.pending = Some(pending);
        } else if reads_first {
            predictor().record_reservation_timeout(fingerprint);
        }
        keep_waiting
    }

    /// Returns a pending reservation if the transaction that is about to begin should wait for a turn first.
    fn predict(&mut self, caller: &Caller<'_>) -> Option<PendingReservation> {
        let pipelined = self.pipelined.as_ref().filter(|it| it.read.is_none())?;
        let confirmed = pipelined.freshness;
        let scan_limit = if pipelined.has_written { usize::MAX } else { READER_SCAN_LIMIT };
        let name = &self.gate.info().name;
        self.fingerprint = caller.first_read_fingerprint();
        let (fingerprint, reads_first) = match self.fingerprint {
            Some(first_read) => (Some(first_read).filter(|it| predictor().predicts_write(*it))?, true),
            None => match write_intent::known_writer(name, || caller.write_fingerprint(scan_limit)) {
                Some(statement) => (statement, false),
                // DDL, blob writes and backups are never recorded as writers. So the retry after a stale snapshot gets
                // a reservation, which expires if the transaction only reads.
                None if pipelined.was_stale && !caller.is_running_query() => (Fingerprint::of(b""), true),
                None => return None,
            },
        };
        let reserving = ReservationGuard::begin(caller.address(), name)?;
        self.choose_confirmation(caller);
        // Confirm freshness before requesting the turn, as confirmation may take a round trip.
        let freshness = confirmed.unwrap_or_else(|| self.confirm_freshness());
        let pipelined = self.pipelined.as_mut()?;
        (pipelined.freshness, pipelined.was_stale) = (Some(freshness), false);
        freshness.ok()?;
        Some(PendingReservation {
            fingerprint,
            reads_first,
            began: Instant::now(),
            has_met_failover: false,
            is_cancelled: false,
            reserving,
        })
    }

    fn request_turn(&mut self, attempt: Attempt, reserves: bool) -> Result<Turn, Refusal> {
        // A transaction that reads first may never write, and must not depend on a quorum for its reads.
        let overlap = if reserves { Overlap::Never } else { self.overlap() };
        let turn = pipeline(&mut *self.gate)?.begin(attempt.wait, reserves, overlap)?;
        self.record_grant();
        Ok(turn)
    }

    /// `xShmLock` of a pipelined connection. SQLite's locks are not forwarded to the host: the snapshot locks its own
    /// reader slot.
    #[inline]
    pub(super) fn pipelined_lock(
        &mut self,
        offset: c_int,
        flags: c_int,
        caller: &Caller<'_>,
    ) -> SqliteResult<()> {
        let (is_locking, is_shared) = (flags & SQLITE_SHM_LOCK != 0, flags & SQLITE_SHM_SHARED != 0);
        let pipelined = self.pipelined.as_mut().ok_or(SQLITE_IOERR_SHMLOCK)?;
        match (offset, is_locking) {
            (WAL_WRITE_LOCK, true) => return self.begin_write(caller),
            (WAL_WRITE_LOCK, false) => self.end_write(caller),
            (..WAL_READ_LOCK0, true) => return Err(SQLITE_BUSY),
            // A writer changes its slot when it restarts the WAL, for the same snapshot.
            _ if !is_shared || offset < WAL_READ_LOCK0 || self.writer.is_some() => {}
            (_, true) if pipelined.read.is_none() => return self.begin_pipelined_read(),
            (_, false) if !std::mem::take(&mut pipelined.is_rereading) => self.end_pipelined_read(),
            _ => {}
        }
        Ok(())
    }

    #[inline]
    fn begin_pipelined_read(&mut self) -> SqliteResult<()> {
        let freshness = self.pipelined.as_mut().and_then(|pipelined| pipelined.freshness.take());
        let ready = freshness.unwrap_or_else(|| self.confirm_freshness()).and_then(|()| self.check_current());
        let pipelined = self.pipelined.as_mut().ok_or(SQLITE_IOERR_SHMLOCK)?;
        let granted = pipelined.granted.take();
        let turn = granted.as_ref().map(|(turn, _)| turn);
        let snapshot = match ready.and_then(|()| take_snapshot(&mut pipelined.shared, turn)) {
            Ok(snapshot) => snapshot,
            Err(code) => {
                turn.into_iter().for_each(|turn| self.gate.release(turn.grant(), false));
                pipelined.failed_attempts = (pipelined.failed_attempts + 1) % MAX_SNAPSHOT_ATTEMPTS;
                pipelined.freshness =
                    (code == SQLITE_BUSY && pipelined.failed_attempts > 0).then_some(Ok(()));
                let gives_up = code == SQLITE_BUSY && pipelined.failed_attempts == 0;
                self.request_index();
                return Err(if gives_up { SQLITE_PROTOCOL } else { code });
            }
        };
        let header = turn.is_none_or(|turn| turn.is_published).then_some(snapshot.header);
        if header.is_none() || header != pipelined.cached {
            pipelined.private.reset(turn.map_or(snapshot.header.pages, |turn| turn.pages));
            pipelined.is_rereading = true;
        }
        (pipelined.cached, pipelined.failed_attempts, self.read_locks) = (header, 0, 1);
        let mut read = ReadTransaction { snapshot: Some(snapshot), header, ..ReadTransaction::default() };
        if let Some((turn, prediction)) = granted {
            read.dependency = turn.tip.filter(|_| !turn.is_published).map(|tip| (turn.base, tip));
            (read.tip, read.turn, read.undecided) =
                (turn.tip, Some((turn.grant(), prediction)), turn.undecided);
        }
        pipelined.read = Some(read);
        Ok(())
    }

    /// Ends the read transaction, and any turn that it has not used.
    #[inline]
    pub(super) fn end_pipelined_read(&mut self) {
        self.release_unused_turn();
        let Some(pipelined) = &mut self.pipelined else { return };
        pipelined.end_snapshot();
        pipelined.private.discard_frames();
        (pipelined.read, pipelined.is_rereading, self.read_locks) = (None, false, 0);
        self.apply_backpressure();
    }

    /// Gives up a turn that was predicted wrongly.
    fn release_unused_turn(&mut self) {
        let Some((grant, prediction)) = self.read_transaction().ok().and_then(|read| read.turn.take()) else {
            return;
        };
        self.gate.release(grant, false);
        match prediction.reads_first {
            true => predictor().record_unused_reservation(prediction.fingerprint),
            false => write_intent::forget_writer(prediction.fingerprint),
        }
    }

    fn read_transaction(&mut self) -> SqliteResult<&mut ReadTransaction> {
        self.pipelined.as_mut().and_then(|pipelined| pipelined.read.as_mut()).ok_or(SQLITE_BUSY)
    }

    fn begin_write(&mut self, caller: &Caller<'_>) -> SqliteResult<()> {
        self.check_current()?;
        if self.writer.is_some() || self.read_transaction()?.is_void {
            return Err(SQLITE_BUSY_SNAPSHOT);
        }
        let writing = self.register_writer(caller.address())?;
        let grant = match self.read_transaction()?.turn.take() {
            Some((grant, Prediction { reads_first: false, .. })) => grant,
            reserved => {
                if let Some(statement) = caller.write_fingerprint(usize::MAX) {
                    write_intent::learn_writer(&self.gate.info().name, statement);
                }
                self.choose_confirmation(caller);
                let acquired = self.acquire_turn(reserved.map(|(grant, _)| grant));
                let pipelined = self.pipelined.as_mut().ok_or(SQLITE_IOERR_SHMLOCK)?;
                (pipelined.has_written, pipelined.was_stale) = (true, acquired == Err(SQLITE_BUSY_SNAPSHOT));
                acquired?
            }
        };
        let frames = self.wal_state().map(|wal| wal.length);
        let pipelined = self.pipelined.as_mut().ok_or(SQLITE_IOERR_SHMLOCK)?;
        let capture = Capture::new(self.gate.info().page_size, &pipelined.private.header());
        (pipelined.has_written, self.frames_before_write) = (true, frames);
        self.writer = Some(Writer { grant, _writing: writing, capture, stale: false, pace: Pace::default() });
        Ok(())
    }

    /// Gets a turn for a transaction that already has its snapshot. `reserved` is its reservation, if it has one.
    fn acquire_turn(&mut self, reserved: Option<Grant>) -> SqliteResult<Grant> {
        let published = self.region0.and_then(wal_index::read_header);
        let &mut ReadTransaction { tip, header, .. } = self.read_transaction()?;
        let attempt = match self.fingerprint {
            Some(fingerprint) if tip.is_none() && reserved.is_none() && published != header => {
                return Err(self.fail_stale_snapshot(fingerprint, false));
            }
            // SQLite calls no busy handler for a transaction that has read.
            Some(_) => Attempt::single(Instant::now(), UPGRADE_TIMEOUT),
            None => self.busy_timeout.begin_attempt(Instant::now()).ok_or(SQLITE_BUSY)?,
        };
        let turn = self.outlast_restart(|this| this.request_turn(attempt, false)).map_err(|refusal| {
            let code = self.report_refusal(refusal);
            match self.fingerprint {
                Some(fingerprint)
                    if code == SQLITE_BUSY && self.region0.and_then(wal_index::read_header) != header =>
                {
                    return self.fail_stale_snapshot(fingerprint, reserved.is_some());
                }
                None if code == SQLITE_BUSY => {
                    std::thread::sleep(self.busy_timeout.record_failure(attempt, Instant::now()));
                }
                _ => {}
            }
            code
        })?;
        if tip.is_some() && tip == turn.tip || turn.is_published && header == Some(turn.header) {
            self.record_reservation_use(reserved, turn.token);
            return Ok(turn.grant());
        }
        self.gate.release(turn.grant(), false);
        Err(match self.fingerprint {
            Some(fingerprint) => self.fail_stale_snapshot(fingerprint, reserved.is_some()),
            None => {
                self.busy_timeout.record_stale_grant(Instant::now());
                SQLITE_BUSY_SNAPSHOT
            }
        })
    }

    fn end_write(&mut self, caller: &Caller<'_>) {
        let (Some(writer), Some(pipelined)) = (self.writer.take(), &mut self.pipelined) else { return };
        let published = pipelined.private.header();
        writer.exit_if_bypassed(&published, &self.gate.info().name);
        let Some(read) = &mut pipelined.read else { return };
        // Without a snapshot, the commit itself has reported any failure.
        let has_snapshot = read.snapshot.is_some();
        if writer.capture.is_empty() {
            self.release_unchanged(writer, caller);
        } else if !std::mem::take(&mut read.has_ended_turn) {
            self.gate.release(writer.grant, false);
        } else if read.commit_frame != Some(published.max_frame) {
            // SQLite has failed after the commit, and rolled its cache back.
            (read.tip, read.header, pipelined.cached) = (None, None, None);
        }
        if has_snapshot && !self.await_dependency() && caller.has_open_cursors() {
            // Open cursors could otherwise keep reading void pages from the page cache.
            caller.interrupt();
        }
    }

    /// Waits for the undecided transactions in the snapshot. Returns false if they have failed, which voids the
    /// snapshot.
    pub(super) fn await_dependency(&mut self) -> bool {
        let Ok(read) = self.read_transaction() else { return false };
        let Some((base, id)) = read.dependency.take() else { return !read.is_void };
        let outcome = pipeline(&mut *self.gate).map(|gate| gate.await_transaction(base, id));
        let (Ok(Outcome::Refused(why) | Outcome::Unknown(why)) | Err(Refusal { message: why, .. })) = outcome
        else {
            return true;
        };
        let name = &self.gate.info().name;
        let text = format!(
            "a transaction on {name} began on transaction {id}, which may never commit: {why}; what it has read is \
             void, so retry it"
        );
        self.log(SQLITE_IOERR_READ, &text);
        self.read_transaction().into_iter().for_each(|read| read.is_void = true);
        false
    }

    /// Whether the transaction that is ending has read data from a transaction that may never commit.
    pub(super) fn has_void_snapshot(&mut self) -> bool {
        self.read_transaction().is_ok_and(|read| read.is_void)
    }
}

/// Reads and writes.
impl Connection {
    /// `xRead` on the main file. Returns `None` if the caller must read from the host's file.
    pub fn read_snapshot(&mut self, out: &mut [u8], offset: u64) -> Option<c_int> {
        let is_writing = self.writer.is_some();
        let size = u64::from(self.gate.info().page_size.get());
        let read = self.pipelined.as_mut()?.read.as_mut()?;
        let (page, within) = (PageNo(u32::try_from(offset / size + 1).ok()?), offset % size);
        if !is_writing && page != PageNo(1) {
            let is_undecided = read.undecided.get(page).is_some();
            if read.turn.as_ref().is_some_and(|(_, prediction)| !prediction.reads_first) {
                self.release_unused_turn();
            }
            if is_undecided && !self.await_dependency() {
                return Some(SQLITE_IOERR_READ);
            }
        }
        Some(self.pipelined.as_ref()?.read_page(page, within as usize, out))
    }

    /// Whether `xFetch` may map this part of the main file.
    pub fn allows_fetch(&self, offset: u64) -> bool {
        let Some(Pipelined { shared, read, .. }) = &self.pipelined else { return true };
        let page = u32::try_from(offset / u64::from(self.gate.info().page_size.get()) + 1).map(PageNo);
        let (Some(read), Ok(page)) = (read, page) else { return false };
        let is_in_file = |snapshot| shared.find(snapshot, page) == Ok(None);
        !read.is_void && read.undecided.get(page).is_none() && read.snapshot.as_ref().is_some_and(is_in_file)
    }

    /// `xRead` on the WAL. Returns `None` if the caller must read from the host's file.
    pub fn read_private_wal(&self, out: &mut [u8], offset: u64) -> Option<c_int> {
        Some(self.pipelined.as_ref()?.private.read(out, offset))
    }

    /// `xWrite` on the WAL of a pipelined connection.
    pub(super) fn write_private_wal(
        &mut self,
        data: &[u8],
        offset: u64,
        caller: &Caller<'_>,
    ) -> SqliteResult<()> {
        let action = self.capture_write(offset, data)?;
        if matches!(action, Action::Forward | Action::Commit(_)) {
            self.store_in_private_wal(data, offset)?;
        }
        match action {
            Action::Forward | Action::Hold => Ok(()),
            Action::Commit(commit) | Action::HoldAndCommit(commit) => self.submit(&commit, caller),
        }
    }

    fn store_in_private_wal(&mut self, data: &[u8], offset: u64) -> SqliteResult<()> {
        let written = self.pipelined.as_mut().ok_or(SQLITE_IOERR_WRITE)?.private.write(data, offset);
        written.map_err(|(code, error)| {
            self.log(code, &format!("can't write a large transaction to a temporary file: {error}"));
            code
        })
    }

    fn submit(&mut self, commit: &Commit, caller: &Caller<'_>) -> SqliteResult<()> {
        let grant = self.writer.as_ref().ok_or(SQLITE_IOERR_WRITE)?.grant;
        let page_size = self.gate.info().page_size;
        let (id, Decided { header, .. }) = self.send_transaction(
            grant,
            commit,
            |connection, out, offset| connection.read_private_wal(out, offset).unwrap_or(SQLITE_IOERR_READ),
            |connection, id, message| {
                let pipelined = connection.pipelined.as_mut().ok_or(SQLITE_IOERR_WRITE)?;
                let drains = match commit.pages.first() {
                    Some(&(PageNo(1), frame)) => {
                        let offset = wal::frame_offset(frame, page_size) + FRAME_HEADER_SIZE as u64;
                        pipelined.changes_schema_page(offset, page_size.bytes())
                    }
                    _ => false,
                };
                if !caller.has_open_cursors() && connection.options.handles < 2 {
                    pipelined.end_snapshot();
                }
                let gate = pipeline(&mut *connection.gate).map_err(|_| SQLITE_IOERR_WRITE)?;
                gate.submit(&grant, id, drains, message).or_else(|Refusal { code, message, .. }| match code {
                    RefusalCode::Full => Err(connection.log_not_proposed(&(SQLITE_FULL, message))),
                    _ => Ok(Outcome::Refused(message).into()),
                })
            },
        )?;
        let read = self.read_transaction()?;
        (read.tip, read.header, read.dependency, read.first_page) = (Some(id), header, None, None);
        (read.commit_frame, read.has_ended_turn) = (Some(commit.frame), true);
        self.pipelined.iter_mut().for_each(|pipelined| pipelined.cached = header);
        let held = self.writer.as_mut().and_then(|writer| writer.capture.take_held());
        let stored = held
            .map_or(Err(SQLITE_IOERR_WRITE), |(offset, header)| self.store_in_private_wal(&header, offset));
        fault::point("commit.framed");
        stored
    }
}

impl Pipelined {
    /// Reads from a page of the state that the read transaction began on.
    fn read_page(&self, page: PageNo, within: usize, out: &mut [u8]) -> c_int {
        let Some(read) = self.read.as_ref().filter(|read| !read.is_void) else { return SQLITE_IOERR_READ };
        let image = read.undecided.get(page).or(read.first_page.as_deref().filter(|_| page == PageNo(1)));
        match (image.map(|image| image.get(within..within + out.len())), &read.snapshot) {
            (Some(Some(bytes)), _) => {
                out.copy_from_slice(bytes);
                SQLITE_OK
            }
            (None, Some(snapshot)) => self.shared.read(snapshot, page, within as u64, out),
            _ => SQLITE_IOERR_READ,
        }
    }

    /// Whether the new image of page 1, at `offset` in the private WAL, may differ from the previous image outside
    /// [`HEADER_COUNTERS`]. Such a commit must drain the pipeline: SQLite identifies a schema by its cookie, and the
    /// next schema change would reuse the cookie if this commit failed.
    fn changes_schema_page(&mut self, offset: u64, size: usize) -> bool {
        let (mut before, mut after) = (vec![0; size], vec![0; size]);
        if self.read_page(PageNo(1), 0, &mut before) != SQLITE_OK
            || self.private.read(&mut after, offset) != SQLITE_OK
        {
            return true;
        }
        HEADER_COUNTERS.into_iter().for_each(|range| after[range.clone()].copy_from_slice(&before[range]));
        // After an earlier commit under the same read lock, `before` is outdated.
        let Some(read) = self.read.as_mut().filter(|read| read.commit_frame.is_none()) else { return true };
        after != *read.first_page.insert(before)
    }
}

/// Takes a snapshot. With a turn, fails unless the turn's pages overlaid on the snapshot yield exactly the tip.
#[inline]
fn take_snapshot(shared: &mut SharedFiles, turn: Option<&Turn>) -> SqliteResult<Snapshot> {
    /// This function retries by itself, because SQLite's retry would give up the turn.
    const ATTEMPTS: usize = 4;
    for _ in 0..ATTEMPTS {
        match shared.acquire() {
            Err(SQLITE_BUSY) => {}
            Ok(snapshot) if turn.is_some_and(|turn| !turn.covers(shared, &snapshot.header)) => {
                shared.release(snapshot);
                break;
            }
            result => return result,
        }
    }
    Err(SQLITE_BUSY)
}

pub(super) fn pipeline(gate: &mut dyn Gate) -> Result<&mut dyn PipelineGate, Refusal> {
    gate.pipeline()
        .ok_or_else(|| Refusal::new(RefusalCode::Invalid, "this connection can't pipeline its commits"))
}
