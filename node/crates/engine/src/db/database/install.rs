//! Installs a state that came from another node ([`crate::db::storage::incoming`]).
//!
//! On a running database, the worker writes the pages that differ as one WAL transaction, so that readers see
//! the change at once. That transaction isn't durable, but the sealed incoming file is, and stays until a
//! checkpoint has copied the state to the database file. If the node restarts before that, it finds the
//! incoming file: if no process has the database open, it writes the pages to the database file; otherwise
//! the WAL has the state already, and only the hashes are updated.

use super::checkpoint::CHECKPOINT_TIMEOUT;
use super::view::retry_while_busy;
use super::worker::Worker;
use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::queue::Work;
use crate::db::repair::install::{InstallError, Received};
use crate::db::storage::incoming::{Incoming, Target};
use crate::db::storage::side_file::Record;
use quire_node_core::recovery::Publication;
use quire_vfs::fault;
use quire_vfs::format::transaction::TxnId;
use std::io;
use std::sync::Arc;
use tokio::sync::oneshot;
use tracing::info;

const OUTCOME_UNKNOWN: &str =
    "this node installed another node's state, which doesn't show this transaction's outcome";

impl Database {
    /// Installs another node's state. Returns the index up to which the database is then complete.
    pub(crate) async fn install_incoming(self: &Arc<Self>, received: Received) -> Result<u64, InstallError> {
        let (done, installed) = oneshot::channel();
        self.enqueue_before_held(Work::Install { received, done });
        installed.await.unwrap_or_else(|_| {
            Err(DbError::io(self.path(), "installing a state")(io::ErrorKind::Other.into()).into())
        })
    }

    /// Copies the last installed state into the database file, which frees the incoming file for the next transfer.
    pub(crate) fn flush_installed(self: &Arc<Self>) -> Result<(), DbError> {
        let pending = || self.state().applied.installed().is_some();
        let done = retry_while_busy(|| {
            if pending() && !self.checkpoint_installed()? {
                self.checkpoint_now(CHECKPOINT_TIMEOUT)?;
            }
            Ok((!pending()).then_some(()))
        })?;
        let why = "the last installed state is not checkpointed yet; does a reader hold an old snapshot?";
        done.ok_or_else(|| DbError::Busy {
            path: self.path().into(),
            what: "checkpointing it",
            why: Some(why),
        })
    }
}

impl Worker {
    /// Installs a state, and releases the transfer lock. Returns the index up to which the database is then complete.
    pub(super) fn install(&self, received: Received) -> Result<u64, InstallError> {
        let result = self.try_install(&received).map(|()| received.incoming.target.as_of);
        // After an I/O error, the WAL may contain the state, so its file must stay sealed.
        if let Err(InstallError::Moved(_) | InstallError::Behind(_) | InstallError::Fenced) = result {
            received.incoming.unseal(self.database.id)?;
        }
        result
    }

    fn try_install(&self, received: &Received) -> Result<(), InstallError> {
        let Received { incoming, since, read, .. } = received;
        let mut state = self.database.state();
        let Target { position, as_of, .. } = incoming.target;
        let index = position.index;
        // An offline change blocks checkpoints, so a state that isn't durable yet has to overwrite the change.
        let is_blocked = state.applied.offline_change().is_some() && !state.applied.is_durable();
        if state.applied.position() == position && !state.health.is_fenced() && !is_blocked {
            // The replica already has this state, but perhaps only in the WAL.
            self.database.mark_processed(as_of);
            if state.applied.is_durable() {
                return Ok(incoming.remove()?);
            }
            // Keep the incoming file until a checkpoint has copied all pages.
            state.applied.keep_installed(incoming);
            let _ = self.database.context.checkpoints.send(self.database.id);
            return Ok(());
        }
        let at = state.applied.last();
        if !state.health.is_fenced() && at != *since {
            return Err(InstallError::Moved(at));
        }
        let processed = self.database.processed_index();
        if as_of < processed {
            return Err(InstallError::Behind(processed));
        }
        // This also keeps pipelined writers from combining uncommitted pages with the new state.
        self.database.step(&mut state, |path| path.abandon_writers(OUTCOME_UNKNOWN));
        drop(state);
        self.lock_gate(None);
        let result = self.write_incoming(incoming, *read);
        self.database.storage.unlock_gate();
        result?;
        let pages = (incoming.pages().len(), incoming.hashes.len());
        info!(
            database = self.database.name,
            index,
            pages = pages.0,
            of = pages.1,
            "installed a state from another node"
        );
        self.database.context.repair_stats.record_install(self.database.id, pages.0 as u64);
        self.adopt(&mut self.database.state(), incoming);
        Ok(())
    }

    /// Writes the incoming pages as one transaction, and publishes it. The caller holds the gate lock.
    fn write_incoming(&self, incoming: &Incoming, read: bool) -> Result<(), InstallError> {
        let Target { position, as_of, base, .. } = incoming.target;
        {
            let state = self.database.state();
            if state.health.is_fenced() && !read {
                return Err(InstallError::Fenced);
            }
            // While an app held the gate lock, entries after this state may have been discarded.
            if let Some(last) = state.apply.behind().map(|behind| behind.last).filter(|last| as_of < *last) {
                return Err(InstallError::Behind(last));
            }
        }
        incoming.check()?;
        let pages = incoming.pages();
        if pages.len() == 0 {
            return Ok(());
        }
        let mut files = self.database.storage.files();
        let prepared = files.prepare(pages, incoming.hashes.len())?;
        let (salts, frame) = (prepared.salts, prepared.max_frame);
        let publication = Publication { index: position.index, salts, frame, seen: false };
        let record = Record { publication, base, txn: TxnId::default() };
        files.record(&record)?;
        fault::point("install.prepared");
        files.unhide_wal()?;
        files.publish(prepared)?;
        fault::point("install.published");
        Ok(files.mark_seen(&record)?)
    }

    /// Updates the in-memory state to the installed state, and lifts the fence.
    fn adopt(&self, state: &mut State, incoming: &Incoming) {
        let position = incoming.target.position;
        self.database.step(state, |path| path.report_unknown(OUTCOME_UNKNOWN));
        state.applied.install(incoming);
        state.applied.mark_published(position.index);
        state.health.lift_fence();
        state.apply.resume_after_install();
        self.database.mark_processed(incoming.target.as_of.max(position.index));
        let _ = self.database.context.checkpoints.send(self.database.id);
        if state.applied.awaited_entry().is_none() {
            self.database.storage.holder().admit_readers();
        }
        self.database.check_head(state);
    }
}
