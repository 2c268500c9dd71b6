//! Publishes each committed transaction on this node exactly once.
//!
//! | who publishes | when |
//! |---|---|
//! | the app that wrote it | the app awaits the outcome; once notified, its SQLite writes the commit frame |
//! | the worker, through the applier | the transaction is pipelined, no local app awaits it, or its app died first |
//! | the worker, in a batch ([`super::merge`]) | several transactions are queued that no local app would publish |
//!
//! Before publication, the replica must have the transaction's base and parts, and the resulting checksum must match
//! the log. The gate lock keeps the app and the worker from publishing at the same time: an app holds the lock until it
//! has published, and the kernel releases the lock if the app dies.
//!
//! In the common case, where one app waits for its own transaction, no worker is needed:
//! `Database::dispatch_commit` notifies the app, and `Database::confirm_publication` checks the publication once the
//! app has released the gate lock. Neither function waits. If something blocks them (earlier entries, the gate lock, a
//! checkpoint that uses the files), the worker does the same work and waits.

use super::worker::Worker;
use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::applier::{AppliedPublication, Applier};
use crate::db::apply::commit::{Advanced, Commit, Unpublished};
use crate::db::repair::offline::OfflineChange;
use crate::db::storage::files::LockedFiles;
use crate::db::storage::side_file::Record;
use crate::runtime::{blocking, clock, holds};
use quire_vfs::fault;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::Outcome;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// The largest transaction that the dispatching thread writes to the WAL itself.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// How often a worker tries to get the gate lock.
const GATE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a worker waits for the gate lock before it logs a warning.
const GATE_WARNING_DELAY: Duration = Duration::from_secs(5);

impl Database {
    /// Checks without blocking whether the app has published its transaction. If this returns false, the worker must
    /// check.
    pub(super) fn confirm_publication(self: &Arc<Self>, state: &mut State) -> bool {
        let Some((record, entry)) = state.apply.publishing() else { return false };
        let Some(mut files) = self.storage.try_files() else { return false };
        if state.apply.is_worker_running() || !matches!(self.storage.try_lock_gate(), Ok(true)) {
            return false;
        }
        let is_seen = self.applier().confirm(&mut files, &record, entry);
        self.storage.unlock_gate();
        drop(files);
        if is_seen {
            let index = entry.index();
            state.apply.clear_publishing();
            self.record_publish_result(state, index, Ok(()));
            self.start_due_checkpoint(state);
            self.wake(state);
        }
        is_seen
    }

    /// Publishes a small transaction on the caller's thread, unless that could block. Returns false if the worker must
    /// publish it. This saves a lone pipelined writer the worker's wake-up; with several, the worker merges their
    /// transactions.
    pub(super) fn try_publish(self: &Arc<Self>, state: &mut State, commit: &Commit) -> bool {
        let is_ready = state.apply.is_idle() && !state.health.is_fenced() && state.applied.is_readable();
        let Some(files) = self.storage.try_files().filter(|_| is_ready && commit.bytes() <= MAX_INLINE_BYTES)
        else {
            return false;
        };
        if files.may_block() || !matches!(self.storage.try_lock_gate(), Ok(true)) {
            return false;
        }
        let advanced = state.verify_and_advance(&self.storage, commit);
        let published = match &advanced {
            Ok(Some(entry)) => Some(self.applier().apply_with(files, entry)),
            _ => None,
        };
        self.storage.unlock_gate();
        match published {
            Some(published) => {
                self.record_applier_result(state, commit.index(), published.map(|it| it.record))
            }
            None => drop(self.finish_unless_publishable(state, commit.index(), advanced)),
        }
        self.start_due_checkpoint(state);
        true
    }

    /// Whether an app holds the gate lock, other than to publish its commit.
    pub(super) fn is_gate_locked_by_app(&self, state: &State) -> bool {
        state.apply.publishing().is_none() && matches!(self.storage.is_gate_locked_by_other(), Ok(true))
    }

    pub(super) fn applier(&self) -> Applier<'_> {
        Applier::new(&self.storage, self.context.commands.get())
    }

    /// Verifies a transaction and advances the applied state. Returns the transaction if it must be published.
    pub(super) fn advance(self: &Arc<Self>, state: &mut State, commit: &Commit) -> Option<Unpublished> {
        let advanced = state.verify_and_advance(&self.storage, commit);
        self.finish_unless_publishable(state, commit.index(), advanced)
    }

    /// Returns the transaction if it must be published; otherwise records the result and finishes the entry.
    pub(super) fn finish_unless_publishable(
        self: &Arc<Self>,
        state: &mut State,
        index: u64,
        advanced: Advanced,
    ) -> Option<Unpublished> {
        match advanced {
            Ok(Some(entry)) => return Some(entry),
            Ok(None) => self.finish_entry(state, index),
            Err(error) => self.fail(state, index, &error),
        }
        None
    }

    /// Notifies the app that waits for this transaction that it is committed. False if no app waits.
    pub(super) fn notify_committer(
        &self,
        state: &mut State,
        files: &mut LockedFiles<'_>,
        entry: &Unpublished,
    ) -> bool {
        let Some(app) = state.write.take_committer(entry.id()) else { return false };
        let record = entry.record(app.target);
        // Recorded before the app can publish, so that a restarted node recognizes the WAL's content.
        if let Err(error) = files.record(&record) {
            warn!(database = self.name, "{error}");
            let _ = app
                .reply
                .send(Outcome::Unknown(format!("committed at index {}, but {error}", entry.index())));
            return false;
        }
        fault::point("gate.decided");
        if app.reply.send(Outcome::Committed(entry.index())).is_err() {
            return false; // The app is gone, or gave up, before the notification.
        }
        state.apply.begin_publishing(app.session, record, entry.clone(), clock::now());
        true
    }

    /// Records the result of publishing an entry by the applier.
    pub(super) fn record_applier_result(
        self: &Arc<Self>,
        state: &mut State,
        index: u64,
        result: Result<Record, DbError>,
    ) {
        let result = result.map(|record| state.apply.record_publication(record));
        self.record_publish_result(state, index, result);
    }

    /// Records the result of publishing an entry.
    fn record_publish_result(self: &Arc<Self>, state: &mut State, index: u64, result: Result<(), DbError>) {
        let is_in_order = !state.applied.is_published(index) && index <= state.applied.last();
        match result.and_then(|()| DbError::check(is_in_order, "an entry was published twice, or unverified"))
        {
            Ok(()) => {
                state.applied.mark_published(index);
                self.finish_entry(state, index);
            }
            Err(error) => self.fail(state, index, &error),
        }
    }

    fn fail(self: &Arc<Self>, state: &mut State, index: u64, error: &DbError) {
        self.fence(state, error);
        self.finish_entry(state, index);
    }
}

impl Worker {
    /// Verifies and publishes a committed transaction.
    pub(super) fn apply_commit(&self, commit: &Commit) {
        if self.publish_merged(commit) {
            return;
        }
        let unpublished = self.database.advance(&mut self.database.state(), commit);
        if let Some(entry) = unpublished {
            self.publish(&entry);
        }
    }

    /// Makes a transaction visible: through its app if the app is waiting, otherwise through the applier.
    pub(super) fn publish(&self, entry: &Unpublished) {
        loop {
            if self.notify_if_awaited(entry) {
                return;
            }
            // The app may reconnect while the worker waits for the lock that the app itself holds.
            if self.lock_gate(Some(entry.id())) {
                break;
            }
        }
        let result = self.database.applier().apply(entry).and_then(|published| self.unhide_wal(published));
        self.database.storage.unlock_gate();
        self.database.record_applier_result(&mut self.database.state(), entry.index(), result);
    }

    /// Publishes a transaction whose app has finished or disconnected, unless the app has already published it.
    pub(super) fn finish_publication(&self, record: Record, entry: &Unpublished) {
        self.lock_gate(None);
        let result = self.complete(&record, entry);
        self.database.storage.unlock_gate();
        let mut state = self.database.state();
        state.apply.clear_publishing();
        self.database.record_publish_result(&mut state, entry.index(), result);
    }

    /// Completes a publication that the app may have begun. The caller holds the gate lock.
    fn complete(&self, record: &Record, entry: &Unpublished) -> Result<(), DbError> {
        let (applier, name) = (self.database.applier(), &self.database.name);
        if applier.complete(record, entry)? {
            return Ok(());
        }
        info!(database = name, transaction = %entry.id(), "the app did not publish its committed transaction; the node publishes it instead");
        self.unhide_wal(applier.apply(entry)?).map(drop)
    }

    /// Notifies the transaction's app, if it waits. Takes the files' lock only then, and before the state lock, so
    /// that a sync of the files doesn't block threads that need the state.
    fn notify_if_awaited(&self, entry: &Unpublished) -> bool {
        if !self.database.state().write.is_commit_pending(entry.id()) {
            return false;
        }
        let mut files = self.database.storage.files();
        self.database.notify_committer(&mut self.database.state(), &mut files, entry)
    }

    /// Takes the gate lock. Gives up and returns false as soon as an app waits for the transaction `unless`, if one is
    /// given.
    pub(super) fn lock_gate(&self, unless: Option<TxnId>) -> bool {
        let (began, mut has_warned) = (clock::now(), false);
        let mut state = self.database.state();
        loop {
            let locked = !holds!(GateLock)
                || self.database.storage.try_lock_gate().unwrap_or_else(|error| {
                    warn!(database = self.database.name, "gate lock: {error}");
                    false
                });
            if locked || unless.is_some_and(|id| state.write.is_awaited(id)) {
                state.apply.end_gate_wait();
                return locked;
            }
            state.apply.begin_gate_wait(began);
            if !has_warned && clock::since(began) > GATE_WARNING_DELAY {
                has_warned = true;
                warn!(
                    database = self.database.name,
                    "this node's replica lags: a paused app holds the gate lock"
                );
            }
            state = blocking::wait_timeout(
                &self.database.state,
                &self.database.app_returned,
                state,
                GATE_POLL_INTERVAL,
            );
        }
    }

    /// Writes the WAL's hidden header once the offline change is resolved. Returns the publication's record.
    pub(super) fn unhide_wal(&self, published: AppliedPublication) -> Result<Record, DbError> {
        if published.is_wal_hidden
            && self.database.state().applied.offline_change().is_none_or(OfflineChange::is_known)
        {
            let was_hidden = self.database.storage.files().unhide_wal()?;
            if was_hidden {
                self.database.record_resolved()?;
            }
        }
        Ok(published.record)
    }
}

#[cfg(test)]
mod tests {
    use crate::db::database::regressions::{created, dispatch_at, pages};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_violated_invariant_fences_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        dispatch_at(&database, 10, 1, &pages(database.path(), 10));
        database.wait_until_applied().await;
        assert_eq!(database.fenced(), None);
        assert!(database.storage.check_gate_lock().is_err(), "the applier has released the lock");

        database.record_publish_result(&mut database.state(), 11, Ok(()));
        assert!(database.fenced().is_some_and(|why| why.contains("invariant")));
        assert_eq!(database.state().applied.published(), 10);
    }
}
