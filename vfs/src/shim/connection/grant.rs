//! The right to write. SQLite's WRITE lock becomes a grant of the gate, and the transaction is captured until its release.

use super::Connection;
use crate::capture::Capture;
use crate::fault;
use crate::format::wal_index::{self, IndexHeader};
use crate::gate::Grant;
use crate::gate::proto::{Refusal, RefusalCode};
use crate::pace::Pace;
use crate::shim::busy_timeout::Attempt;
use crate::shim::checkpoints::READER_TIMEOUT;
use crate::shim::ffi::*;
use crate::shim::report;
use crate::shim::write_intent::{Fingerprint, predictor};
use crate::shim::writers::WriteGuard;
use std::ffi::c_int;
use std::time::{Duration, Instant};

/// How long a writer waits for the node to write the frame checksums that SQLite has omitted.
const CHECKSUM_REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a transaction that has already read waits for the write lock. SQLite calls no busy handler in that case.
pub(super) const UPGRADE_TIMEOUT: Duration = Duration::from_millis(100);
/// How often such a transaction checks whether its node is back from a restart.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why SQLite requests WRITE.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Transaction,
    Checkpoint,
}

/// The state of a write transaction, from grant to release.
pub(super) struct Writer {
    pub(super) grant: Grant,
    /// Keeps the handle from writing another replicated database meanwhile.
    pub(super) _writing: Option<WriteGuard>,
    pub(super) capture: Capture,
    /// Whether the snapshot was stale when the grant came. SQLite then returns BUSY_SNAPSHOT, and may retry.
    pub(super) stale: bool,
    pub(super) pace: Pace,
}

impl Writer {
    /// Called when SQLite releases WRITE. If it has published a commit that wasn't captured, `COMMIT` must not return.
    pub(super) fn exit_if_bypassed(&self, published: &IndexHeader, database: &str) {
        if self.capture.is_bypassed_by(published) {
            report::exit(&format!(
                "this SQLite has committed to {database} in a way that Quire can't replicate"
            ));
        }
    }
}

impl Connection {
    /// Handles SQLite's request for the WRITE lock: gets a grant from the gate, and starts capturing.
    pub(super) fn acquire(&mut self, handle: usize) -> c_int {
        // Without a read lock, the caller is not a writer but a reader that found a torn header and wants to read it
        // under the lock, or to recover the WAL (walIndexReadHdr). BUSY makes it retry.
        if self.read_locks == 0 || self.is_checkpointer() || self.writer.is_some() {
            self.is_read_confirmed = false;
            self.request_index();
            return SQLITE_BUSY;
        }
        self.request_grant(handle, Purpose::Transaction)
    }

    pub(super) fn request_grant(&mut self, handle: usize, purpose: Purpose) -> c_int {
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

    /// Requests the right to write. A transaction that has read waits here while its node restarts, as SQLite calls no
    /// busy handler for it.
    pub(super) fn outlast_restart<T>(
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

    /// Registers the calling handle as writing to this database. Fails if the handle is already writing to another
    /// replicated database.
    pub(super) fn register_writer(&self, handle: usize) -> Result<Option<WriteGuard>, c_int> {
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

    pub(super) fn record_grant(&mut self) {
        self.busy_timeout.record_grant();
        self.unconfirmed = None;
        self.last_logged.clear();
        self.error.take();
    }

    /// Records why the node has refused the right to write, and returns SQLite's result code.
    pub(super) fn report_refusal(&mut self, refusal: Refusal) -> c_int {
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

    /// Whether another transaction has committed since the open transaction began to read.
    fn is_stale(&self) -> bool {
        self.region0.is_some_and(|region0| wal_index::raw_header(region0) != self.snapshot)
    }

    /// Fails a transaction that read first and now wants to write on a stale snapshot, and updates the predictor.
    pub(super) fn fail_stale_snapshot(&self, fingerprint: Fingerprint, had_reservation: bool) -> c_int {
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

    pub(super) fn release(&mut self) {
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
    pub(super) fn release_grant(&mut self, grant: Grant, was_stale: bool) {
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
}

/// SQLite's result code for a refusal of the right to write.
pub(super) fn result_code(refusal: RefusalCode) -> c_int {
    match refusal {
        RefusalCode::Full => SQLITE_FULL,
        RefusalCode::Busy | RefusalCode::NotLeader | RefusalCode::Unavailable | RefusalCode::Fenced => {
            SQLITE_BUSY
        }
        RefusalCode::Invalid | RefusalCode::NotFound => SQLITE_IOERR_WRITE,
    }
}
