//! Carries out a verification entry: records the replica's checksum at that entry, and on request hashes its file and
//! scrubs its pages.

use super::checkpoint::{CHECKPOINT_TIMEOUT, try_until};
use super::worker::Worker;
use super::{Database, State, scrub};
use crate::db::DbError;
use crate::db::repair::verification::{Hashed, Verification};
use crate::runtime::{blocking, clock};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

/// The delay between checkpoint attempts on the worker. It is short, as writers are blocked meanwhile.
const CHECKPOINT_RETRY_DELAY: Duration = Duration::from_millis(20);

impl Worker {
    /// Records the checksum at an entry; with `files`, hashes the file, too, and with `scrub`, starts a scrub.
    pub(super) fn verify(&self, index: u64, files: bool, scrub: bool) {
        let was_compared = self.database.is_compared();
        let needs_hash = {
            let State { applied, health, .. } = &mut *self.database.state();
            let verification =
                Verification::new(index, applied.last(), applied.hashes().checksum(), applied.pages());
            health.begin_verification(Verification { was_compared, ..verification }, files, scrub)
        };
        if needs_hash {
            self.begin_hashing(index);
        }
        if scrub {
            // The scrub runs asynchronously, so it sees the state at `index` or a later state.
            self.database.context.spawn(scrub::for_verification(self.database.clone(), index));
        }
        self.database.mark_processed(index);
    }

    /// Checkpoints everything up to `index`, and hashes the database file in the background for the verification at
    /// that index. The worker continues once the hashing thread holds the checkpoint lock.
    fn begin_hashing(&self, index: u64) {
        if let Err(error) = self.checkpoint_for_verification(index) {
            return record_hash(&self.database, index, Err(error));
        }
        let (locked, is_locked) = sync_channel(1);
        let database = self.database.clone();
        self.database.context.run_blocking(move || {
            let checkpointing = database.storage.lock_checkpoints();
            // If the worker has timed out and continued, the file may contain later entries.
            if locked.send(()).is_ok() {
                let hash = database.storage.hash_file();
                drop(checkpointing);
                record_hash(&database, index, hash);
            }
        });
        if blocking::receive(&is_locked, CHECKPOINT_TIMEOUT).is_err() {
            record_hash(
                &self.database,
                index,
                Err(self.database.storage.error("hashing it", "no thread was available")),
            );
        }
    }

    /// Checkpoints everything up to `index`, the last entry.
    fn checkpoint_for_verification(&self, index: u64) -> Result<(), DbError> {
        if let Some(why) = self.database.unreadable() {
            return Err(self.database.storage.error("hashing it", &format!("it {why}")));
        }
        if !try_until(clock::now() + CHECKPOINT_TIMEOUT, CHECKPOINT_RETRY_DELAY, || self.checkpoint_all())? {
            return Err(self.database.storage.error(
                "checkpointing it for a verification",
                "blocked by a reader of an old snapshot, or by another checkpoint",
            ));
        }
        let size = self.database.storage.holder().file_size()?;
        let expected = u64::from(self.database.pages()) * u64::from(self.database.page_size.get());
        if size != expected {
            let why = format!("the file has {size} bytes, but should have {expected} at entry {index}");
            return Err(self.database.storage.error("hashing it", &why));
        }
        Ok(())
    }
}

fn record_hash(database: &Database, index: u64, hash: Result<String, DbError>) {
    let file = hash.map_or_else(|error| Hashed::Failed(error.to_string()), Hashed::Sha256);
    database.state().health.update_verification(index, |verification| verification.file = file);
}
