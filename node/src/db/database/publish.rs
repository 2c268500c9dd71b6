//! Publishes each committed transaction on this node exactly once.
//!
//! | who publishes | when |
//! |---|---|
//! | the app that wrote it | it waits for the outcome: it is told, writes its own commit frame, and SQLite publishes |
//! | the worker, through the applier | no app of this node waits for it, or the app died between being told and publishing |
//! | the worker, with others as one ([`crate::db::database::merge`]) | several transactions of other nodes wait |
//!
//! Before that, the replica must have the transaction's base and parts, and reach the checksum that the log names. The gate lock
//! keeps the two from publishing at the same time: an app has it until it has published, and the kernel releases it if
//! the app dies.
//!
//! In the common case, one app that waits for its own transaction, the caller's thread is enough:
//! `Database::take_transaction` tells the app, and `Database::see_published` sees that it was published when the app
//! has released the gate lock. Neither waits. If something is in the way (earlier entries, the gate lock, a checkpoint
//! that uses the files), the worker does the same work and waits.

use crate::core::blocking;
use crate::core::clock;
use crate::core::holds;
use crate::core::recovery::Publication;
use crate::db::DbError;
use crate::db::apply::entry::Logged;
use crate::db::apply::parts::{self, PartPages};
use crate::db::database::{Database, Files, Publishing, State, Work, remember};
use crate::db::repair::offline::Found;
use crate::db::storage::side_file::Record;
use bytes::Bytes;
use quire_vfs::fault;
use quire_vfs::format::FormatError;
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::gate::proto::{Outcome, WalTarget};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tracing::{info, warn};

/// A committed transaction on its way to the worker.
#[derive(Debug)]
pub struct Commit {
    pub(in crate::db) logged: Logged,
    /// The parts before the last one; `None` if this replica lacks some.
    before: Option<Vec<Arc<PartPages>>>,
}

impl Commit {
    /// Bytes that it keeps in memory.
    pub(in crate::db) fn bytes(&self) -> usize {
        self.logged.body.len() + self.before.iter().flatten().map(|part| part.bytes()).sum::<usize>()
    }
}

/// A transaction that is in the database's state, but not in its files yet.
#[derive(Clone, Debug)]
pub struct Unpublished {
    id: TxnId,
    pub(in crate::db) index: u64,
    /// The entry that it was written on.
    base: u64,
    /// Size of the database before it, in pages.
    pub(in crate::db) old_size: u32,
    /// The transaction, or its last part.
    pub(in crate::db) body: Bytes,
    /// The parts before the last one.
    pub(in crate::db) before: Vec<Arc<PartPages>>,
}

/// What is to be published of a commit: nothing if the replica is fenced, or has it in its files already.
pub(in crate::db) type Advanced = Result<Option<Unpublished>, DbError>;

/// How often a worker tries to get the gate lock.
const LOCK_POLL: Duration = Duration::from_millis(2);
/// How long it waits before it logs that.
const LOCK_COMPLAINT: Duration = Duration::from_secs(5);

impl Database {
    /// Takes the next committed transaction.
    pub(in crate::db) fn take_transaction(self: &Arc<Self>, state: &mut State, logged: Logged) {
        let (index, base) = (logged.position.index, logged.head.base);
        let txn = match Transaction::decode(&logged.body) {
            Ok(txn) => txn,
            Err(error) => return self.fence(state, &DbError::Format { path: self.path().to_owned(), error }),
        };
        let (id, is_large) = (txn.id(), txn.piece() != Piece::Whole);
        let before = std::mem::take(&mut state.large).before(&txn);
        let commit = Commit { logged, before };
        self.step(state, |path| path.on_commit(id, base));
        // A large transaction takes too long for this thread, and a fenced database's entries may have to
        // wait for its repair.
        if state.is_quiet()
            && state.fenced.is_none()
            && !is_large
            && state.write.is_awaited(id)
            && let Ok(mut files) = self.files.try_lock()
        {
            if let Some(entry) = self.admit(state, &commit)
                && !self.tell(state, &mut files, &entry)
            {
                state.queue.push(Work::Publish(entry));
            }
        } else {
            state.queue.make_room(index, commit.bytes());
            self.keep(state, Work::Commit(commit));
        }
    }

    /// Handles a committed transaction, on the worker.
    pub(in crate::db) fn transaction(self: &Arc<Self>, commit: &Commit) {
        if self.publish_merged(commit) {
            return;
        }
        let admitted = self.admit(&mut self.state(), commit);
        if let Some(entry) = admitted {
            self.publish(&entry);
        }
    }

    /// Makes a transaction visible, on the worker: by its app if that waits for it, else by the applier.
    pub(in crate::db) fn publish(self: &Arc<Self>, entry: &Unpublished) {
        loop {
            if self.tell_if_awaited(entry) {
                return;
            }
            // The app may come back while the worker waits for the lock that the app itself holds.
            if self.lock_gate(Some(entry.id)) {
                break;
            }
        }
        let result = self.apply(entry);
        self.unlock_gate();
        self.settle_applied(&mut self.state(), entry.index, result);
    }

    /// Publishes a transaction whose app has ended, unless the app did, on the worker.
    pub(in crate::db) fn finish(self: &Arc<Self>, record: Record, entry: &Unpublished) {
        self.lock_gate(None);
        let result = self.complete(record, entry);
        self.unlock_gate();
        let mut state = self.state();
        state.publishing = None;
        self.settle(&mut state, entry.index, result);
    }

    /// Checks without a wait whether the app has published its transaction. False: the worker has to do it.
    pub(in crate::db) fn see_published(self: &Arc<Self>, state: &mut State) -> bool {
        let Some(publishing) = &state.publishing else { return false };
        let Ok(mut files) = self.files.try_lock() else { return false };
        if state.running || !matches!(self.gate_lock.try_lock(), Ok(true)) {
            return false;
        }
        let (record, entry) = (publishing.record, &publishing.entry);
        let is_simple =
            entry.before.is_empty() && self.decode(&entry.body).is_ok_and(|txn| txn.fill_count() == 0);
        let seen = is_simple
            && self.is_published(&mut files, &record).unwrap_or(false)
            && files.side.mark_seen(&record).is_ok();
        self.unlock_gate();
        drop(files);
        if seen {
            let index = entry.index;
            state.publishing = None;
            self.settle(state, index, Ok(()));
            self.watch_wal(state);
            self.wake(state);
        }
        seen
    }

    /// Makes a transaction part of the database's state. Returns what is to be published.
    fn admit(self: &Arc<Self>, state: &mut State, commit: &Commit) -> Option<Unpublished> {
        let advanced = self.advance_by(state, commit);
        self.admitted(state, commit.logged.position.index, advanced)
    }

    /// Ends the work on an entry, unless it is to be published.
    pub(in crate::db) fn admitted(
        self: &Arc<Self>,
        state: &mut State,
        index: u64,
        advanced: Advanced,
    ) -> Option<Unpublished> {
        match advanced {
            Ok(Some(entry)) => return Some(entry),
            Ok(None) => self.has_dealt_with(state, index),
            Err(error) => self.fail(state, index, &error),
        }
        None
    }

    pub(in crate::db) fn advance_by(&self, state: &mut State, commit: &Commit) -> Advanced {
        let Logged { position, head, body } = &commit.logged;
        let (index, base, last) = (position.index, head.base, state.applied.last());
        let verify = |state: &State, found| {
            if found == head.checksum || index < state.applied.consistent_from {
                return Ok(());
            }
            Err(DbError::Diverged { path: self.path().to_owned(), index, found, expected: head.checksum })
        };
        if state.fenced.is_some() || index < last {
            return Ok(None);
        }
        if index == last {
            return verify(state, state.applied.hashes().checksum()).map(|()| None);
        }
        if base != last {
            return Err(DbError::Missing { path: self.path().to_owned(), index, base, last });
        }
        let before = commit.before.clone();
        let before = before.ok_or_else(|| DbError::MissingParts { path: self.path().to_owned(), index })?;
        let txn = self.decode(body)?;
        let id = txn.id();
        let delta = state.write.take_delta(id).unwrap_or_else(|| parts::delta(&before, &txn));
        verify(state, state.applied.hashes().checksum_after(&delta))?;
        let old_size = state.applied.pages();
        state.applied.advance(*position, &delta);
        if !before.is_empty() {
            fault::point("run.admitted");
        }
        // It may be in the files already; then only the hashes had to follow.
        let is_new = !state.applied.is_published(index);
        Ok(is_new.then(|| Unpublished { id, index, base, old_size, body: body.clone(), before }))
    }

    pub(in crate::db) fn decode<'a>(&self, body: &'a Bytes) -> Result<Transaction<'a>, DbError> {
        let damaged = |error: FormatError| DbError::Format { path: self.path().to_owned(), error };
        let txn = Transaction::decode(body).map_err(damaged)?;
        if txn.page_size() != self.page_size {
            let reason = format!("its pages are not of {} bytes", self.page_size);
            return Err(damaged(FormatError { what: "transaction", offset: 4, reason }));
        }
        Ok(txn)
    }

    /// Tells the app, on the worker. Locks the files before the state, as a sync of the files must not block
    /// threads that need the state; and only if an app waits.
    fn tell_if_awaited(&self, entry: &Unpublished) -> bool {
        if !self.state().write.is_commit_pending(entry.id) {
            return false;
        }
        let mut files = self.files();
        self.tell(&mut self.state(), &mut files, entry)
    }

    /// Tells the app that waits for this transaction that it is committed. False if no app waits.
    fn tell(&self, state: &mut State, files: &mut Files, entry: &Unpublished) -> bool {
        let Some(app) = state.write.take_committer(entry.id) else { return false };
        let record = entry.record(app.target);
        // Recorded before the app can publish, so that a restarted node recognizes the WAL's content.
        if let Err(error) = files.side.record(&record) {
            warn!(database = self.name, "{error}");
            let _ =
                app.reply.send(Outcome::Unknown(format!("committed at index {}, but {error}", entry.index)));
            return false;
        }
        fault::point("gate.decided");
        if app.reply.send(Outcome::Committed(entry.index)).is_err() {
            return false; // The app is gone, or gave up, before it was told.
        }
        remember(&mut state.recent, record);
        let (entry, since) = (entry.clone(), clock::now());
        state.publishing = Some(Publishing { session: app.session, since, ended: false, record, entry });
        true
    }

    /// Takes the gate lock. With `unless`, gives up if an app comes that waits for that transaction: false.
    pub(in crate::db) fn lock_gate(&self, unless: Option<TxnId>) -> bool {
        let (began, mut complained) = (clock::now(), false);
        let mut state = self.state();
        loop {
            let locked = !holds!(GateLock)
                || self.gate_lock.try_lock().unwrap_or_else(|error| {
                    warn!(database = self.name, "gate lock: {error}");
                    false
                });
            if locked || unless.is_some_and(|id| state.write.is_awaited(id)) {
                state.stuck = None;
                return locked;
            }
            state.stuck = state.stuck.or(Some(began));
            if !complained && clock::since(began) > LOCK_COMPLAINT {
                complained = true;
                warn!(database = self.name, "this node's copy lags: a paused app holds the gate lock");
            }
            state = blocking::pause(&self.state, &self.changed, state, LOCK_POLL);
        }
    }

    pub(in crate::db) fn unlock_gate(&self) {
        if let Err(error) = self.gate_lock.unlock() {
            warn!(database = self.name, "gate lock: {error}");
        }
    }

    /// With the gate lock: whether the wal-index shows a publication.
    fn is_published(&self, files: &mut Files, record: &Record) -> Result<bool, DbError> {
        let Publication { salts, frame, .. } = record.publication;
        let header = files.wal.tidy(&self.holder, Some((salts, frame)))?;
        let is_published = files.wal.ends_with(&header, (salts, frame));
        if is_published {
            files.wal.saw(header);
        }
        Ok(is_published)
    }

    /// With the gate lock: completes a publication that the app may have begun.
    fn complete(&self, record: Record, entry: &Unpublished) -> Result<(), DbError> {
        let txn = self.decode(&entry.body)?;
        {
            let mut files = self.files();
            if self.is_published(&mut files, &record)? {
                let mut fills = self.fills_before(entry)?;
                fills.extend(txn.fills(entry.old_size).map(|(page, _)| page));
                if !fills.is_empty() {
                    let zeros = vec![0; self.page_size.bytes()];
                    let pages = fills.into_iter().map(|page| (page, zeros.as_slice()));
                    let prepared = files.wal.prepare(&self.holder, pages, txn.db_size())?;
                    files.wal.publish(&self.holder, prepared)?;
                }
                return files.side.mark_seen(&record);
            }
        }
        info!(database = self.name, transaction = %entry.id, "its app did not publish; the applier does");
        self.apply(entry).map(drop)
    }

    /// With the gate lock: writes the transaction into the WAL and publishes it.
    fn apply(&self, entry: &Unpublished) -> Result<Record, DbError> {
        let txn = self.decode(&entry.body)?;
        let mut files = self.files();
        let prepared = match entry.before.is_empty() {
            true => files.wal.prepare(&self.holder, txn.pages(), txn.db_size())?,
            false => self.prepare_large(&mut files.wal, entry, &txn)?,
        };
        self.show(files, entry, prepared)
    }

    /// With the gate lock: records and publishes prepared frames, which end with this transaction.
    pub(in crate::db) fn show(
        &self,
        mut files: MutexGuard<'_, Files>,
        entry: &Unpublished,
        prepared: IndexHeader,
    ) -> Result<Record, DbError> {
        let record = entry.record(WalTarget { salts: prepared.salts, frame: prepared.max_frame });
        files.side.record(&record)?;
        files.wal.publish(&self.holder, prepared)?;
        files.side.mark_seen(&record)?;
        let is_hidden = files.wal.is_hidden();
        drop(files);
        if is_hidden && self.state().applied.found.as_ref().is_none_or(Found::is_known) {
            self.show_wal()?;
        }
        Ok(record)
    }

    /// Shows the WAL's header again, as the change in the file is resolved.
    pub(in crate::db) fn show_wal(&self) -> Result<(), DbError> {
        let was_hidden = self.files().wal.show()?;
        if was_hidden { self.record_resolved() } else { Ok(()) }
    }

    /// Notes the result of publishing an entry by the applier.
    pub(in crate::db) fn settle_applied(
        self: &Arc<Self>,
        state: &mut State,
        index: u64,
        result: Result<Record, DbError>,
    ) {
        let result = result.map(|record| remember(&mut state.recent, record));
        self.settle(state, index, result);
    }

    /// Notes the result of publishing an entry.
    fn settle(self: &Arc<Self>, state: &mut State, index: u64, result: Result<(), DbError>) {
        match result {
            Ok(()) => {
                state.applied.published = index;
                self.has_dealt_with(state, index);
            }
            Err(error) => self.fail(state, index, &error),
        }
    }

    fn fail(self: &Arc<Self>, state: &mut State, index: u64, error: &DbError) {
        self.fence(state, error);
        self.has_dealt_with(state, index);
    }

    /// Notes that everything up to an entry was handled. After an installed state, the entry may come again.
    pub(in crate::db) fn dealt_with_up_to(&self, index: u64) {
        self.progress.send_if_modified(|at| std::mem::replace(at, index.max(*at)) < index);
    }

    /// Notes that an entry was handled.
    pub(in crate::db) fn has_dealt_with(&self, state: &mut State, index: u64) {
        // What a start has found is over once the log had it.
        state.applied.found.take_if(|found| found.is_known());
        self.dealt_with_up_to(index);
        if state.applied.is_readable() && state.fenced.is_none() {
            self.holder.admit_readers();
        }
    }
}

impl Unpublished {
    fn record(&self, target: WalTarget) -> Record {
        let publication =
            Publication { index: self.index, salts: target.salts, frame: target.frame, seen: false };
        Record { publication, base: self.base, txn: self.id }
    }
}
