//! Tracks a database's state after the last applied entry, and how far its published and durable states lag.
//!
//! ```text
//! durable ──── in the database file, synced ─────┐ checkpoint
//! published ── in the WAL, readers see it ───────┤ applier, or the app that wrote it
//! position ─── checksum verified ────────────────┘
//! ```
//!
//! After a restart, the files may be ahead of `position`. The node replays the log from the durable entry; up to
//! `consistent_from`, the replay hashes pages that the files already contain.

use crate::db::repair::offline::{FileChange, OfflineChange};
use crate::db::storage::incoming::Incoming;
use crate::db::storage::side_file::Durable;
use crate::db::storage::stamp::FileHistory;
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, HashDelta, PageHashes};
use quire_vfs::format::{PageNo, PageSize};
use std::collections::BTreeSet;

/// A database's state after its last applied entry.
#[derive(Debug)]
pub struct Applied {
    /// Position of the last entry that changed the database.
    position: LogPosition,
    hashes: PageHashes,
    /// Pages whose hashes the side file doesn't have yet.
    dirty: BTreeSet<PageNo>,
    /// Dirty pages that a running checkpoint is copying.
    copying: BTreeSet<PageNo>,
    /// The index of the last entry that is in the WAL or the database file.
    published: u64,
    /// The database file may contain pages of entries up to this index, so it is unreadable until they are applied.
    consistent_from: u64,
    /// The side file's record of the database file.
    durable: Durable,
    /// An installed state that the database file doesn't have yet.
    installed: Option<Incoming>,
    /// An unresolved change to the database file that was detected when the file was opened.
    offline_change: Option<OfflineChange>,
    /// Set while nothing proves that the files are as the node left them (`database/unproven.rs`).
    unproven: Option<FileHistory>,
}

impl Applied {
    /// The state of a database that was just opened: hashes as of the durable entry, and files that may be ahead.
    pub(crate) fn new(durable: Durable, hashes: PageHashes, published: u64, consistent_from: u64) -> Applied {
        Applied {
            position: durable.position,
            hashes,
            dirty: BTreeSet::new(),
            copying: BTreeSet::new(),
            published,
            consistent_from,
            durable,
            installed: None,
            offline_change: None,
            unproven: None,
        }
    }

    /// Records the unresolved findings of the inspection at open.
    pub(crate) fn set_inspection_findings(
        &mut self,
        change: Option<OfflineChange>,
        unproven: Option<FileHistory>,
    ) {
        (self.offline_change, self.unproven) = (change, unproven);
    }

    pub(crate) fn position(&self) -> LogPosition {
        self.position
    }

    /// The index of the entry that must be applied before the database's files are consistent.
    pub(crate) fn consistent_from(&self) -> u64 {
        self.consistent_from
    }

    /// The pages that no checkpoint has copied yet.
    pub(crate) fn dirty(&self) -> &BTreeSet<PageNo> {
        &self.dirty
    }

    pub(crate) fn durable(&self) -> Durable {
        self.durable
    }

    /// Records the durable slot that was written to the side file.
    pub(crate) fn set_durable(&mut self, durable: Durable) {
        self.durable = durable;
    }

    /// Records that readers see this entry.
    pub(crate) fn mark_published(&mut self, index: u64) {
        self.published = index;
    }

    pub(crate) fn installed(&self) -> Option<&Incoming> {
        self.installed.as_ref()
    }

    /// Keeps the incoming file of a state that equals the current state, until a checkpoint has copied all its pages.
    pub(crate) fn keep_installed(&mut self, incoming: &Incoming) {
        self.installed = Some(incoming.clone());
    }

    /// Takes the installed state if a checkpoint up to `index` has made it durable.
    pub(crate) fn take_installed(&mut self, index: u64) -> Option<Incoming> {
        self.installed.take_if(|incoming| incoming.target.position.index <= index)
    }

    pub(crate) fn offline_change(&self) -> Option<&OfflineChange> {
        self.offline_change.as_ref()
    }

    pub(crate) fn offline_change_mut(&mut self) -> Option<&mut OfflineChange> {
        self.offline_change.as_mut()
    }

    pub(crate) fn take_offline_change(&mut self) -> Option<OfflineChange> {
        self.offline_change.take()
    }

    /// Forgets the offline change if the changed file equals the state after an applied entry.
    pub(crate) fn forget_known_change(&mut self) {
        self.offline_change.take_if(|change| change.is_known());
    }

    /// Size in pages and checksum of an offline change that the log doesn't account for.
    pub(crate) fn unresolved_size_and_checksum(&self) -> Option<(u32, DbChecksum)> {
        let hashes = self.offline_change.as_ref().filter(|change| !change.is_known())?.hashes();
        Some((hashes.len(), hashes.checksum()))
    }

    /// Decides what to do about an offline change. The caller holds the lease, so no other node has a later entry for
    /// this database.
    pub(crate) fn decide_offline_change(&self) -> FileChange {
        let unresolved = self.offline_change.as_ref().filter(|change| !change.is_known());
        unresolved.map_or(FileChange::Known, |change| change.decide(self.last(), &self.hashes))
    }

    pub(crate) fn unproven(&self) -> Option<FileHistory> {
        self.unproven
    }

    pub(crate) fn take_unproven(&mut self) -> Option<FileHistory> {
        self.unproven.take()
    }

    /// The checksum after the last entry, unless an interrupted checkpoint has left hashes of later entries.
    pub(crate) fn checksum(&self) -> Option<DbChecksum> {
        self.awaited_entry().is_none().then(|| self.hashes.checksum())
    }

    /// Returns, for each given page, whether its current hash equals the given hash.
    pub(crate) fn has_pages(&self, pages: &[(PageNo, u64)]) -> Vec<bool> {
        pages.iter().map(|(page, hash)| self.hashes.get(*page) == Some(*hash)).collect()
    }

    /// Index of the last entry that changed the database: the base of the next transaction.
    pub fn last(&self) -> u64 {
        self.position.index
    }

    /// The hash of each page after the last entry.
    pub fn hashes(&self) -> &PageHashes {
        &self.hashes
    }

    pub(crate) fn pages(&self) -> u32 {
        self.hashes.len()
    }

    /// Returns the pages of a transaction that the log can omit, as the database file already has the same images.
    /// Pages that no checkpoint has copied yet are never omitted: SQLite's checkpoint skips a page that is rewritten
    /// meanwhile, even if its content is unchanged.
    pub(crate) fn omittable_pages(&self, delta: &HashDelta) -> Vec<PageNo> {
        let mut known = self.hashes.unchanged_pages(delta);
        known.retain(|page| !self.dirty.contains(page) && !self.copying.contains(page));
        known
    }

    /// The entry that the replay must reach before the database can be read; `None` once it has.
    pub(crate) fn awaited_entry(&self) -> Option<u64> {
        (self.last() < self.consistent_from).then_some(self.consistent_from)
    }

    /// The last entry that readers see.
    pub(crate) fn published(&self) -> u64 {
        self.published
    }

    /// Whether readers see an entry.
    pub(crate) fn is_published(&self, index: u64) -> bool {
        index <= self.published
    }

    /// Whether the database may be read: the replay is complete, and the file is neither changed offline nor unproven.
    pub(crate) fn is_readable(&self) -> bool {
        self.awaited_entry().is_none() && self.offline_change.is_none() && self.unproven.is_none()
    }

    /// Whether the files are expected to match the page hashes, so that a mismatch means corruption.
    pub(crate) fn is_comparable(&self) -> bool {
        self.awaited_entry().is_none() && self.offline_change.is_none() && self.published <= self.last()
    }

    /// Whether the files are known to match the page hashes.
    pub(crate) fn is_consistent(&self) -> bool {
        self.is_comparable() && self.unproven.is_none()
    }

    /// Whether the database file has the last entry.
    pub(crate) fn is_durable(&self) -> bool {
        self.durable.position.index == self.last() && self.installed.is_none()
    }

    /// Whether the database file is exactly at the last entry, and the side file has all page hashes.
    pub(crate) fn is_complete(&self) -> bool {
        self.durable.position == self.position
            && self.durable.target == self.last()
            && self.published == self.last()
            && self.is_readable()
            && self.dirty.is_empty()
            && self.installed.is_none()
    }

    /// Advances to the state after an entry, which isn't published yet.
    pub(crate) fn advance(&mut self, position: LogPosition, delta: &HashDelta) {
        let old_size = self.hashes.len();
        self.position = position;
        self.hashes.apply(delta);
        if let Some(change) = &mut self.offline_change {
            change.follow(position.index, &self.hashes);
        }
        mark_dirty(&mut self.dirty, delta.pages());
        mark_dirty(&mut self.dirty, (old_size.min(delta.new_len())..delta.new_len()).map(|n| PageNo(n + 1)));
        self.drop_dirty_beyond_end();
    }

    /// Advances to an installed state. The caller tracks whether that state is published.
    pub(crate) fn install(&mut self, incoming: &Incoming) {
        self.position = incoming.target.position;
        let old = std::mem::replace(&mut self.hashes, incoming.hashes.clone());
        mark_dirty(&mut self.dirty, incoming.pages().map(|(page, _)| page));
        // Other pages may have changed, too: the WAL of a fenced database may have entries that it skipped.
        let all_pages = (1..=self.hashes.len()).map(PageNo);
        let changed: Vec<_> = all_pages.filter(|&page| old.get(page) != self.hashes.get(page)).collect();
        mark_dirty(&mut self.dirty, changed.into_iter());
        self.drop_dirty_beyond_end();
        self.installed = Some(incoming.clone());
        // The state's pages were selected against the file's actual content, so they overwrite any external change.
        (self.offline_change, self.unproven) = (None, None);
    }

    /// Begins a checkpoint. Returns the hashes of the dirty pages, which the checkpoint must write to the side file.
    pub(crate) fn begin_copying(&mut self) -> Vec<(PageNo, u64)> {
        self.copying = std::mem::take(&mut self.dirty);
        self.copying.iter().filter_map(|&page| Some((page, self.hashes.get(page)?))).collect()
    }

    /// Ends a checkpoint. If it didn't write the hashes, the pages that it was copying become dirty again.
    pub(crate) fn end_copying(&mut self, is_written: bool) {
        let copied = std::mem::take(&mut self.copying);
        if !is_written {
            self.dirty.extend(copied);
        }
    }

    /// Frees the hashes when the database is about to be reopened with new files.
    pub(crate) fn discard_hashes(&mut self, page_size: PageSize) {
        self.hashes = PageHashes::new(page_size);
    }

    fn drop_dirty_beyond_end(&mut self) {
        self.dirty.split_off(&PageNo(self.hashes.len() + 1));
    }
}

/// Marks pages as dirty. They must be in ascending order; a bulk merge is much faster than inserting many one by one.
fn mark_dirty(dirty: &mut BTreeSet<PageNo>, pages: impl ExactSizeIterator<Item = PageNo>) {
    if pages.len() > 1024.max(dirty.len() / 8) {
        dirty.append(&mut pages.collect());
    } else {
        dirty.extend(pages);
    }
}
