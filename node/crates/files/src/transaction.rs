//! The active machine's transactions on the database. Each begins by checking that the database is still its own.

use super::chunks::MaintenanceStep;
use super::progress::WorkProgress;
use super::root::Root;
use super::table::FileTable;
use super::version::Sha256;
use anyhow::ensure;
use std::collections::HashSet;

/// A transaction of chunks stays below this size, so that the node needn't send it in parts.
const MAX_BATCH_BYTES: u64 = 832 << 10;
/// What a row adds to a transaction besides its data: it may change a page of an index.
const ROW_BYTES: u64 = 4096;
/// Chunks of up to this size wait in memory, up to a total. They are then written in the order of their hashes, so that they
/// share those pages.
const MAX_BUFFERED_CHUNK_BYTES: usize = 32 << 10;
const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// What such a chunk takes in memory besides its data.
const ENTRY_BYTES: usize = 100;

/// The directory and the database no longer belong together, so the app has to stop.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Diverged(pub String);

/// What the active machine has committed under its claim.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnerState {
    pub claim: i64,
    /// The last change. The indexes have the database's rows as of then.
    pub seq: i64,
    /// False if a change was found to equal the local replica, which may be outdated, and nothing was committed since.
    pub is_confirmed: bool,
}

impl OwnerState {
    /// Returns the database's last change. Fails with [`Diverged`] if someone else has changed the database.
    pub(super) fn verify(self, roots: &[Root], table: &FileTable) -> anyhow::Result<i64> {
        let (owners, seq) = (table.owners()?, table.last_change()?);
        let is_owner = |root: &Root| owners.get(&root.label).is_some_and(|owner| owner.claim == self.claim);
        if !roots.iter().all(is_owner) || seq < self.seq || table.is_legacy()? {
            return Err(
                Diverged("the database of its files was reverted, replaced or taken over".into()).into()
            );
        }
        Ok(seq)
    }
}

/// Begins a transaction at the first write. After an error, the caller must close the database.
pub(super) struct FileTransaction<'a> {
    roots: &'a [Root],
    pub table: &'a FileTable,
    pub position: &'a mut OwnerState,
    pub progress: &'a WorkProgress,
    /// The chunks of the open transaction, and their size.
    staged: Vec<Sha256>,
    bytes: u64,
    /// The chunks that wait in memory, and their size.
    buffered: Vec<(Sha256, Vec<u8>)>,
    buffered_hashes: HashSet<Sha256>,
    buffered_bytes: usize,
}

impl<'a> FileTransaction<'a> {
    pub(super) fn new(
        roots: &'a [Root],
        table: &'a FileTable,
        position: &'a mut OwnerState,
        progress: &'a WorkProgress,
    ) -> Self {
        FileTransaction {
            roots,
            table,
            position,
            progress,
            staged: Vec::new(),
            bytes: 0,
            buffered: Vec::new(),
            buffered_hashes: HashSet::new(),
            buffered_bytes: 0,
        }
    }

    /// Makes sure that a transaction is open, and returns the number of its change.
    pub(super) fn begin(&mut self) -> anyhow::Result<i64> {
        if !self.table.is_in_transaction() {
            self.progress.wait_for_node(|| self.table.execute("BEGIN IMMEDIATE"))?;
            let seq = self.position.verify(self.roots, self.table)?;
            ensure!(seq == self.position.seq, "an earlier commit of files has completed only now");
        }
        Ok(self.position.seq + 1)
    }

    /// Stores a chunk, unless the database has it; at the latest in [`Self::write_buffered`]. It is unused until an extent
    /// names it.
    pub(super) fn stage(&mut self, hash: Sha256, data: &[u8]) -> anyhow::Result<()> {
        if self.buffered_hashes.contains(&hash) || self.table.has_chunk(&hash)? {
            return Ok(());
        }
        if data.len() > MAX_BUFFERED_CHUNK_BYTES {
            return self.write_chunk(hash, data);
        }
        self.buffered.push((hash, data.to_vec()));
        self.buffered_hashes.insert(hash);
        self.buffered_bytes += data.len() + ENTRY_BYTES;
        if self.buffered_bytes >= MAX_BUFFERED_BYTES { self.write_buffered() } else { Ok(()) }
    }

    /// Writes the chunks that wait in memory.
    pub(super) fn write_buffered(&mut self) -> anyhow::Result<()> {
        // Within one transaction, the order changes nothing.
        if self.buffered_bytes as u64 + self.buffered.len() as u64 * ROW_BYTES > MAX_BATCH_BYTES {
            self.buffered.sort_unstable_by_key(|(hash, _)| *hash);
        }
        self.buffered_hashes.clear();
        self.buffered_bytes = 0;
        for (hash, data) in std::mem::take(&mut self.buffered) {
            self.progress.advance()?;
            self.write_chunk(hash, &data)?;
        }
        Ok(())
    }

    fn write_chunk(&mut self, hash: Sha256, data: &[u8]) -> anyhow::Result<()> {
        let bytes = data.len() as u64 + ROW_BYTES;
        if self.bytes + bytes > MAX_BATCH_BYTES {
            self.list_written()?;
            self.commit()?;
        }
        self.begin()?;
        self.table.add_chunk(&hash, data)?;
        self.staged.push(hash);
        self.bytes += bytes;
        Ok(())
    }

    /// Has the staged chunks deleted later, unless they are used by then.
    pub(super) fn list_staged(&mut self) -> anyhow::Result<()> {
        self.write_buffered()?;
        Ok(self.list_written()?)
    }

    fn list_written(&mut self) -> rusqlite::Result<()> {
        self.staged.drain(..).try_for_each(|hash| self.table.add_candidate(&hash))
    }

    /// Commits the open transaction, if any. Its chunks are either used or [listed](Self::list_staged).
    pub(super) fn commit(&mut self) -> anyhow::Result<()> {
        if self.table.is_in_transaction() {
            let seq = self.table.last_change()?;
            self.progress.wait_for_node(|| self.table.execute("COMMIT"))?;
            self.position.seq = seq;
        }
        self.staged.clear();
        self.bytes = 0;
        Ok(())
    }

    /// Runs one short step that frees space, if any is due. Returns whether there was one.
    pub(super) fn maintain(&mut self) -> anyhow::Result<bool> {
        let (table, Some(step)) = (self.table, self.table.due_maintenance()?) else { return Ok(false) };
        self.begin()?;
        match step {
            MaintenanceStep::Collect => table.collect()?,
            MaintenanceStep::Vacuum => table.vacuum(false)?,
            MaintenanceStep::Split => {
                while self.bytes < MAX_BATCH_BYTES / 2
                    && let Some(bytes) = table.split_member()?
                {
                    self.bytes += bytes + ROW_BYTES;
                }
            }
            MaintenanceStep::Rebuild => {
                self.commit()?;
                self.progress.wait_for_node(|| table.enable_auto_vacuum())?;
            }
        }
        self.commit().map(|()| true)
    }
}
