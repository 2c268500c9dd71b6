//! The VFS's logic for one open database: which locks go to the gate, which writes are captured, and when the
//! transaction commits. Safe code; the trampolines in [`super::file`] only convert arguments and results.
//!
//! This file has the state. The modules follow a transaction:
//!
//! | module | what it handles |
//! |---|---|
//! | `locks` | `xShmLock`, where each transaction begins and ends |
//! | `reservation`, `freshness` | what a transaction waits for before its first read |
//! | `grant` | the right to write |
//! | `writes` | `xWrite` and `xTruncate` |
//! | `commit`, `empty_commit` | the outcome |
//! | `wal_limit` | waits for the node's checkpoint |
//! | `pipelined` | the same steps on a private WAL |
//! | `checkpoint`, `auto_vacuum` | an app's checkpoints, and `PRAGMA auto_vacuum` |

mod auto_vacuum;
mod checkpoint;
mod commit;
mod empty_commit;
mod freshness;
mod grant;
mod locks;
mod pipelined;
mod reservation;
mod wal_limit;
mod writes;

use super::backpressure::Backpressure;
use super::busy_timeout::BusyTimeout;
use super::caller::HandleSlot;
use super::ffi::*;
use super::reads::{ReadLevel, Reads};
use super::write_intent::Fingerprint;
use super::{checkpoints, error_log};
use crate::format::wal_index::{self, Region};
use crate::gate::Gate;
use crate::gate::proto::{NodeStatus, Refusal};
use crate::guard::{self, Guarded};
use crate::pace::Pace;
use empty_commit::Unconfirmed;
use grant::Writer;
use pipelined::{Options, Pipelined};
use reservation::{PendingReservation, Reservation};
use std::cell::RefCell;
use std::ffi::c_int;
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::time::Instant;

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
        error_log::log(&self.api, code, message);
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

    /// The state of the node and this database.
    pub fn status(&mut self) -> Result<NodeStatus, Refusal> {
        self.gate.status()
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
}
