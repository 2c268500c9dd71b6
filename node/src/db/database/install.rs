//! Installs a state that came from another node ([`crate::db::storage::incoming`]).
//!
//! On a running database, the worker writes the pages that differ as one WAL transaction, so that readers see
//! the change at once. That transaction isn't durable, but the sealed incoming file is, and stays until a
//! checkpoint has copied the state to the database file. If the node restarts before that, it finds the
//! incoming file: if no process has the database open, it writes the pages to the database file; otherwise
//! the WAL has the state already, and only the hashes are updated.

use crate::core::recovery::Publication;
use crate::db::DbError;
use crate::db::database::checkpoint::{PATIENCE, stamp};
use crate::db::database::lag;
use crate::db::database::view::patiently;
use crate::db::database::{Database, Files, State};
use crate::db::storage::incoming::{Incoming, Target};
use crate::db::storage::side_file::{Durable, Record, SideFile, Stamp};
use crate::db::storage::wal::Wal;
use quire_vfs::fault;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::holder::Holder;
use std::io;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;
use tracing::{info, warn};

/// Why a state was not installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// Entries were applied since the state was requested, so it has to be requested again.
    #[error("the database has moved on to entry {0} meanwhile")]
    Moved(u64),
    /// The database has skipped entries that the state doesn't contain.
    #[error("it ends before entry {0}")]
    Behind(u64),
    /// The pages were chosen by hashes that aren't reliable any more.
    #[error("the database was fenced meanwhile")]
    Fenced,
    #[error(transparent)]
    Db(#[from] DbError),
}

/// A complete state, and the right to install it. No other transfer begins before this is dropped.
#[derive(Debug)]
pub struct Received {
    pub incoming: Incoming,
    /// The database's last entry when the state was requested.
    pub since: u64,
    /// Whether its pages were chosen by the actual content of this node's files.
    pub read: bool,
    /// The database's turn ([`Database::transfers`]).
    pub _turn: OwnedMutexGuard<()>,
}

impl Database {
    /// Installs a state, on the worker.
    pub(in crate::db) fn install(self: &Arc<Self>, received: &Received) -> Result<(), InstallError> {
        let Received { incoming, since, read, .. } = received;
        let mut state = self.state();
        let Target { position, as_of, .. } = incoming.target;
        let index = position.index;
        // An offline change blocks checkpoints, so a state that needs one has to overwrite the change.
        let is_blocked = state.applied.found.is_some() && !state.applied.is_durable();
        if state.applied.position == position && state.fenced.is_none() && !is_blocked {
            // The same entry means the same state, but it may be only in the WAL.
            self.dealt_with_up_to(as_of);
            if state.applied.is_durable() {
                return Ok(incoming.remove()?);
            }
            // Its file stays until a checkpoint has all pages.
            state.applied.installed = Some(incoming.clone());
            let _ = self.context.checkpoints.send(self.id);
            return Ok(());
        }
        let at = state.applied.last();
        if state.fenced.is_none() && at != *since {
            return Err(InstallError::Moved(at));
        }
        let dealt_with = *self.progress.borrow();
        if as_of < dealt_with {
            return Err(InstallError::Behind(dealt_with));
        }
        drop(state);
        self.lock_gate(None);
        let result = self.write_incoming(incoming, *read);
        self.unlock_gate();
        result?;
        let pages = (incoming.pages().len(), incoming.hashes.len());
        info!(database = self.name, index, pages = pages.0, of = pages.1, "state of another node installed");
        self.context.repair_stats.record_install(self.id, pages.0 as u64);
        self.adopt(&mut self.state(), incoming);
        Ok(())
    }

    /// With the gate lock: writes the pages as one transaction and publishes it.
    fn write_incoming(&self, incoming: &Incoming, read: bool) -> Result<(), InstallError> {
        let Target { position, as_of, base, .. } = incoming.target;
        {
            let state = self.state();
            if state.fenced.is_some() && !read {
                return Err(InstallError::Fenced);
            }
            // While an app kept the lock, entries after this state may have been discarded.
            if let Some(last) = state.behind.map(|behind| behind.last).filter(|last| as_of < *last) {
                return Err(InstallError::Behind(last));
            }
        }
        incoming.check()?;
        let pages = incoming.pages();
        if pages.len() == 0 {
            return Ok(());
        }
        let mut files = self.files();
        let Files { wal, side } = &mut *files;
        let prepared = wal.prepare(&self.holder, pages, incoming.hashes.len())?;
        let (salts, frame) = (prepared.salts, prepared.max_frame);
        let publication = Publication { index: position.index, salts, frame, seen: false };
        let record = Record { publication, base, txn: TxnId::default() };
        side.record(&record)?;
        fault::point("install.prepared");
        wal.show()?;
        wal.publish(&self.holder, prepared)?;
        fault::point("install.published");
        Ok(side.mark_seen(&record)?)
    }

    /// Moves the database to the installed state.
    fn adopt(self: &Arc<Self>, state: &mut State, incoming: &Incoming) {
        let position = incoming.target.position;
        let why = "this node got the database's state from another one, without this transaction's outcome";
        self.step(state, |path| path.report_unknown(why));
        state.applied.take_over(incoming);
        state.applied.published = position.index;
        state.fenced = None;
        state.queue.hold = None;
        state.behind = None;
        self.dealt_with_up_to(incoming.target.as_of.max(position.index));
        let _ = self.context.checkpoints.send(self.id);
        if state.applied.lacks().is_none() {
            self.holder.admit_readers();
        }
        self.check_head(state);
    }

    /// Copies the last installed state into the database file, so that its own file is free for the next one.
    pub(crate) fn settle_installed(self: &Arc<Self>) -> Result<(), DbError> {
        let pending = || self.state().applied.installed.is_some();
        let done = patiently(|| {
            if pending() && !self.checkpoint_installed()? {
                self.checkpoint_now(PATIENCE)?;
            }
            Ok((!pending()).then_some(()))
        })?;
        let why =
            "the state that was installed last is not in the file yet; does a reader hold an old snapshot?";
        let busy = || io::Error::new(io::ErrorKind::ResourceBusy, why);
        done.ok_or_else(|| DbError::io(self.path(), "checkpointing it")(busy()))
    }

    /// Called when a checkpoint has everything up to `index` in the database file: removes the file of an
    /// earlier installed state.
    pub(in crate::db) fn installed_is_durable(&self, index: u64) -> Result<(), DbError> {
        let mut state = self.state();
        let is_before = |incoming: &mut Incoming| incoming.target.position.index <= index;
        let Some(incoming) = state.applied.installed.take_if(is_before) else { return Ok(()) };
        if state.behind.is_none() {
            lag::forget(self.path());
        }
        drop(state);
        incoming.remove()
    }
}

/// At the start: writes an incoming state to the database file, which no process has open. Returns the
/// durable state then. A corruption mark stays, as the state's pages were chosen before the file was inspected.
pub(in crate::db) fn install_into_file(
    holder: &Holder,
    side: &mut SideFile,
    wal: &mut Wal,
    before: &Durable,
    incoming: &Incoming,
) -> Result<Durable, DbError> {
    let position = incoming.target.position;
    warn!(database = %holder.path().display(), index = position.index, "completing a state of another node");
    incoming.check()?;
    let (hashes, size) = (&incoming.hashes, incoming.hashes.page_size());
    // From now on the file may hold pages of either state.
    let target = before.target.max(position.index);
    let mark = before.stamp.mark;
    side.set_durable(&Durable { target, stamp: Stamp { mark, ..Stamp::default() }, ..*before })?;
    for (page, image) in incoming.pages() {
        holder.write_page(page, size, image)?;
    }
    holder.cut_and_sync(hashes.len(), size)?;
    wal.reset(holder, hashes.len())?;
    let all: Vec<_> = (1u32..).zip(hashes.as_slice()).map(|(page, hash)| (PageNo(page), *hash)).collect();
    side.write_hashes(&all)?;
    let stamp = match mark {
        Some(_) => stamp(holder, size)?.corrupt(),
        // The file stays unproven.
        None if before.stamp.is_blank() => Stamp::default(),
        None => stamp(holder, size)?,
    };
    let durable = Durable { stamp, ..Durable::of(position, target, hashes) };
    side.set_durable(&durable)?;
    incoming.remove()?;
    Ok(durable)
}
