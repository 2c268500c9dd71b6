//! Dispatches entries to a database in log order, queues work for its worker, and tracks the worker's progress.

use super::worker::Worker;
use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::commit::Commit;
use crate::db::apply::entry::{Entry, Logged};
use crate::db::apply::parts::PartPages;
use crate::db::apply::queue::Work;
use quire_node_core::heads::HeadAt;
use quire_vfs::fault;
use quire_vfs::format::transaction::{Piece, Transaction};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

impl Database {
    /// Dispatches the next entry in log order, and the head after it. Never blocks, so it can run on an async thread.
    pub(crate) fn dispatch(self: &Arc<Self>, entry: Entry, head: Option<HeadAt>) {
        // A part's pages are hashed before the lock is taken.
        let pages =
            if let Entry::Part(logged) = &entry { PartPages::hash(&self.storage, logged) } else { None };
        let state = &mut *self.state();
        match entry {
            Entry::Transaction(logged) => {
                self.dispatch_commit(state, logged);
                state.apply.set_head_after_commit(head);
            }
            Entry::Part(logged) => {
                if let Ok(txn) = Transaction::decode(&logged.body)
                    && let Piece::Part { sequence } = txn.piece()
                {
                    state.apply.add_part(txn.id(), sequence, pages);
                    fault::point("part.validated");
                    self.step(state, |path| path.on_part(logged.position.index, txn.id(), sequence));
                }
                state.apply.skip(logged.position.index);
                state.apply.set_head(head);
            }
            Entry::Skipped { index, id, is_part, decision } => {
                self.step(state, |path| path.on_skipped(index, id, is_part, decision));
                state.apply.set_head(head);
                self.check_head(state);
                state.apply.skip(index);
            }
            Entry::Void { index } => {
                state.apply.set_head(head);
                state.apply.skip(index);
            }
            Entry::Verify { index, files, scrub } => {
                state.apply.set_head(head);
                self.check_head(state);
                state.apply.push(Work::Verify { index, files, scrub });
            }
        }
        // Local or remote writers may have been waiting for this entry.
        self.step(state, |path| path.poll());
        self.wake(state);
    }

    /// Handles the first entry of a term: older proposals that aren't in the log by now never will be.
    pub(in crate::db) fn begin_term(self: &Arc<Self>, term: u64) {
        let state = &mut *self.state();
        self.step(state, |path| path.on_term(term));
        self.sync_head_locked(state);
    }

    /// Dispatches the next committed transaction.
    fn dispatch_commit(self: &Arc<Self>, state: &mut State, logged: Logged) {
        let (index, base) = (logged.position.index, logged.head.base);
        self.context.leadership.record_commit(logged.head.origin);
        let txn = match Transaction::decode(&logged.body) {
            Ok(txn) => txn,
            Err(error) => return self.fence(state, &DbError::Format { path: self.path().to_owned(), error }),
        };
        let (id, is_large) = (txn.id(), txn.piece() != Piece::Complete);
        let before = state.apply.end_large_txn(&txn);
        let needs_record = logged.head.origin == self.context.node_id && !state.write.is_pipelined(id);
        let commit = Commit::new(logged, before, !is_large && !needs_record);
        self.step(state, |path| path.on_commit(index, id, base));
        // A large transaction takes too long for this thread, and a fenced database's entries may have to
        // wait for its repair.
        if state.apply.is_idle()
            && !state.health.is_fenced()
            && !is_large
            && state.write.is_awaited(id)
            && let Some(mut files) = self.storage.try_files()
        {
            if let Some(entry) = self.advance(state, &commit)
                && !self.notify_committer(state, &mut files, &entry)
            {
                state.apply.push(Work::Publish(entry));
            }
        } else if !(state.write.is_sole_link(id) && !is_large && self.try_publish(state, &commit)) {
            state.apply.limit_hold(&commit);
            self.queue_commit(state, commit);
        }
    }
}

impl Database {
    /// Queues work for the worker, in log order.
    pub(super) fn enqueue(self: &Arc<Self>, work: Work) {
        let mut state = self.state();
        state.apply.push(work);
        self.wake(&mut state);
    }

    /// Queues work; if the database is fenced, the work goes ahead of the entries that are held for the repair.
    pub(super) fn enqueue_before_held(self: &Arc<Self>, work: Work) {
        let mut state = self.state();
        if state.health.is_fenced() {
            state.apply.push_first(work);
        } else {
            state.apply.push(work);
        }
        self.wake(&mut state);
    }

    /// Starts the worker if it has work and isn't running.
    pub(super) fn wake(self: &Arc<Self>, state: &mut State) {
        if state.apply.claim_worker(state.health.is_fenced()) {
            let worker = Worker { database: self.clone() };
            self.context.run_blocking(move || worker.run());
        }
    }

    /// Watches the last processed entry.
    pub fn progress(&self) -> watch::Receiver<u64> {
        self.progress.subscribe()
    }

    /// The last entry that was processed.
    pub fn processed_index(&self) -> u64 {
        *self.progress.borrow()
    }

    /// Waits until all current work in the queue is done, and the replica was compared with the head.
    pub async fn wait_until_applied(self: &Arc<Self>) {
        let (done, settled) = oneshot::channel();
        self.check_head(&mut self.state());
        self.enqueue(Work::Signal(done));
        let _ = settled.await;
    }

    /// Whether no entry is queued, being applied or being published.
    pub fn is_idle(&self) -> bool {
        self.state().apply.is_idle()
    }

    /// Waits until readers see every entry that was dispatched to this database, or the database is fenced because an
    /// entry is missing.
    pub async fn caught_up(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if state.apply.is_idle() {
                return self.check_head(&mut state);
            }
        }
        self.wait_until_applied().await;
    }

    /// Records that everything up to an entry was processed. Never moves back: entries may be replayed after an
    /// install.
    pub(super) fn mark_processed(&self, index: u64) {
        self.progress.send_if_modified(|at| std::mem::replace(at, index.max(*at)) < index);
    }

    /// Records that an entry was processed.
    pub(super) fn finish_entry(&self, state: &mut State, index: u64) {
        // An offline change is resolved once the log has reached the same state.
        state.applied.forget_known_change();
        self.mark_processed(index);
        if state.applied.is_readable() && !state.health.is_fenced() {
            self.storage.holder().admit_readers();
        }
    }
}
