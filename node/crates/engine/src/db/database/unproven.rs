//! Verifies a database file when startup can't determine whether another program has changed it.
//!
//! After an interrupted checkpoint, the database file has pages of several entries, so neither its stamp nor the
//! stored hashes can vouch for it. Such a replica is *unproven*: once the log has been replayed, the node compares
//! all its pages with their hashes. Until then it admits no writer, serves no fresh read, and records only blank
//! stamps, so that the next start verifies it again.

use super::{Database, scrub};
use crate::db::DbError;
use crate::db::repair::offline::inspection::keep_file;
use crate::db::repair::offline::kept::KeptFile;
use crate::db::storage::side_file::Durable;
use crate::db::storage::stamp::{FileHistory, Stamp};
use crate::runtime::boot::Boot;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info};

/// How often the verification is retried while the log is replayed.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

impl Database {
    /// Requests a check of the file if it was or may have been changed. Call it when the database enters the registry,
    /// as the checking task looks the database up there.
    pub(in crate::db) fn request_file_check(&self) {
        let applied = &self.state().applied;
        if applied.offline_change().is_some() || applied.unproven().is_some() {
            let _ = self.context.changed.send(self.id);
        }
    }

    /// Whether the replica waits for its verification.
    pub(crate) fn is_unproven(&self) -> bool {
        let state = self.state();
        state.applied.unproven().is_some() && !state.health.is_fenced()
    }

    /// Whether the file may contain entries that this node doesn't know to be committed. That is the case if a program
    /// wrote the file after a reboot: it may have checkpointed commits whose records were lost.
    pub(crate) fn may_be_ahead(&self) -> bool {
        let is_written = self.state().applied.unproven() == Some(FileHistory::Written);
        is_written && self.is_unproven() && self.context.boot.get().is_some_and(Boot::is_other)
    }

    /// Verifies all pages of an unproven replica, which is then either served or fenced.
    pub(crate) async fn prove(self: &Arc<Self>) {
        while self.is_unproven() && !self.is_dropped() && self.storage.retired().is_none() {
            let is_replayed = self.state().applied.awaited_entry().is_none();
            if is_replayed {
                match self.try_prove().await {
                    Ok(()) => return,
                    Err(error) => {
                        debug!(database = self.name, "verifying its pages failed; retrying: {error}")
                    }
                }
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    async fn try_prove(self: &Arc<Self>) -> Result<(), DbError> {
        // Take the stamp first, so that it can't hide a write during the verification.
        let stamp = self.storage.stamp()?;
        scrub::all(self).await?;
        let shared = self.clone();
        self.context.on_thread(move || shared.finish_proof(stamp)).await.map_err(DbError::from)
    }

    fn finish_proof(self: &Arc<Self>, stamp: Stamp) {
        let _no_checkpoint = self.storage.lock_checkpoints();
        {
            let state = &mut *self.state();
            if state.health.is_fenced() || state.applied.take_unproven().is_none() {
                return;
            }
            info!(database = self.name, "all pages match the log");
            self.storage.holder().admit_readers();
            self.step(state, |path| path.poll());
        }
        // If recording the stamp fails, the next start merely verifies the file again.
        if let Err(error) = self.update_durable(|durable| Durable { stamp, ..durable }) {
            self.warn(error);
        }
    }

    /// Saves a copy of an unproven replica's file, as it may contain deliberate changes by its owner. Blocks.
    pub(super) fn save_unproven_copy(&self) -> Result<Option<KeptFile>, DbError> {
        let history = self.state().applied.unproven();
        match history {
            None | Some(FileHistory::Unwritten) => Ok(None),
            Some(FileHistory::Written | FileHistory::Unknown) => {
                keep_file(self.storage.holder(), self.page_size)
            }
        }
    }
}
