//! Offline changes: what other programs do to a database file while the node doesn't have it open.
//!
//! The node copies a foreign WAL into the file, as SQLite would, hashes the pages, and compares them with the state
//! after each entry that it applies. If they match once, a program has only checkpointed the node's WAL. Otherwise:
//!
//! | the file | the node |
//! |---|---|
//! | was not written ([`crate::db::storage::stamp`]) | marks it corrupt, and repairs it |
//! | was written on top of the database's last entry, by the node's records, and is intact | commits the difference (`crate::gate::takeover`) |
//! | anything else | sets it aside ([`kept`]) if it is intact, and repairs it |
//!
//! Until then the database can't be read, and no checkpoint changes its file. The evidence is recorded before the
//! node touches the files ([`FileMark::Changed`]), so a restart reaches the same decision. A file without any
//! evidence is verified after the replay (`unproven`).

mod frames;
pub(in crate::db) mod inspection;
pub(crate) mod kept;

use crate::core::holds;
use crate::db::DbError;
use crate::db::database::Database;
use crate::db::storage::side_file::Durable;
use crate::db::storage::stamp::{FileMark, Stamp};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, PageHashes, page_hash};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The reason shown while a change of a database's file is compared with the log.
pub(crate) const IS_COMPARED: &str = "is being compared with the log";

/// A changed database file, compared with the log.
#[derive(Debug)]
pub struct Found {
    hashes: PageHashes,
    /// The hashes of the last checkpoint.
    checkpointed: PageHashes,
    /// As in [`FileMark::Changed`].
    base: Option<u64>,
    proposed: Option<DbChecksum>,
    is_known: bool,
}

impl Found {
    /// The pages that are not as the log has them.
    fn differing(&self, log: &PageHashes) -> impl Iterator<Item = PageNo> {
        let all = (1..=self.hashes.len().max(log.len())).map(PageNo);
        all.filter(|page| self.hashes.get(*page) != log.get(*page))
    }

    /// An entry has been applied; `log` has the hashes after it.
    pub(in crate::db) fn follow(&mut self, index: u64, log: &PageHashes) {
        if let Some(proposed) = self.proposed {
            // The file has been in the proposed state, so a match with an earlier one is a change that undoes it.
            if Some(index) <= self.base || log.checksum() != proposed {
                return;
            }
            self.base = Some(index);
        }
        self.is_known |= (self.hashes.checksum(), self.hashes.len()) == (log.checksum(), log.len());
    }

    /// Whether the log had this state.
    pub(in crate::db) fn is_known(&self) -> bool {
        self.is_known
    }
}

/// The decision about a change.
#[derive(Debug)]
pub(crate) enum FileChange {
    /// Nothing has to be done, as the log had this state.
    Known,
    /// Why it must not be adopted.
    Doubtful(&'static str),
    /// These pages turn the database into the changed one, which has this many pages.
    Pages(Vec<PageNo>, u32),
}

impl Database {
    /// Whether a change was found that isn't resolved yet. Until then, the database can't be read.
    pub(crate) fn is_changed(&self) -> bool {
        let state = self.state();
        state.applied.found.is_some() && state.fenced.is_none()
    }

    /// Decides what to do about a change. The caller holds the lease, so this copy's last entry is the cluster's.
    pub(crate) fn change(&self) -> FileChange {
        let state = self.state();
        let Some(found) = state.applied.found.as_ref().filter(|found| !found.is_known) else {
            return FileChange::Known;
        };
        let (pages, lock) = (found.hashes.len(), self.page_size.lock_page());
        let differing = found.differing(state.applied.hashes());
        let mut differing: Vec<_> = differing.filter(|page| page.0 <= pages && *page != lock).collect();
        // Page contents never prove that the file had a commit, but they can show that its WAL was removed.
        let is_stale = |page: &PageNo| found.hashes.get(*page) == found.checkpointed.get(*page);
        match found.base {
            None => {
                FileChange::Doubtful("nothing proves that a program wrote this to an intact, current copy")
            }
            Some(base) if base != state.applied.last() && holds!(Proof) => {
                FileChange::Doubtful("the database has commits that the file is not known to contain")
            }
            Some(_) if found.proposed.is_none() && differing.iter().any(is_stale) && holds!(Proof) => {
                FileChange::Doubtful("the file seems to lack commits that were in its WAL")
            }
            Some(_) => {
                if differing.is_empty() {
                    // A transaction needs at least one page.
                    differing.push(PageNo(1));
                }
                FileChange::Pages(differing, pages)
            }
        }
    }

    /// Records that the change is about to be proposed, so that a restart recognizes its entry. Blocks.
    pub(crate) fn record_proposal(&self) -> Result<(), DbError> {
        let mark = {
            let mut state = self.state();
            let Some(found) = state.applied.found.as_mut() else { return Ok(()) };
            found.proposed = Some(found.hashes.checksum());
            Some(FileMark::Changed { base: found.base, proposed: found.proposed })
        };
        self.put_on_record(|durable| Durable { stamp: Stamp { mark, ..durable.stamp }, ..durable })
    }

    /// Records that the log has accounted for the change: the file has pages of entries up to the last one, as after
    /// an interrupted checkpoint. Blocks.
    pub(in crate::db) fn record_resolved(&self) -> Result<(), DbError> {
        let (last, stamp) = (self.last(), self.stamp()?);
        self.put_on_record(|durable| Durable { target: durable.target.max(last), stamp, ..durable })
    }

    pub(crate) fn found_page(&self, page: PageNo, image: &mut [u8]) -> Result<(), DbError> {
        self.holder.read_page(page, self.page_size, image)?;
        let hash = self.state().applied.found.as_ref().and_then(|found| found.hashes.get(page));
        match hash == Some(page_hash(page, image)) {
            true => Ok(()),
            false => Err(DbError::io(self.path(), "reading what was found")(io::Error::other(format!(
                "page {page} is another one by now"
            )))),
        }
    }

    /// Size in pages and checksum of an unresolved change.
    fn unresolved(&self) -> Option<(u32, DbChecksum)> {
        let state = self.state();
        let found = state.applied.found.as_ref().filter(|found| !found.is_known)?;
        Some((found.hashes.len(), found.hashes.checksum()))
    }

    /// Whether the changed state, if there is one, passes the integrity check. Blocks.
    pub(crate) fn is_found_intact(&self) -> Result<bool, DbError> {
        self.unresolved().map_or(Ok(true), |(pages, _)| kept::is_intact(&self.holder, self.page_size, pages))
    }

    /// Sets the changed state aside. `None`: there is no change, or it is corrupt. Blocks.
    pub(crate) fn keep_found(&self) -> Result<Option<PathBuf>, DbError> {
        let Some((pages, checksum)) = self.unresolved() else { return Ok(None) };
        // The same state gets the same name at the next start.
        kept::keep(&self.holder, self.page_size, pages, checksum)
    }

    /// Fences the database, as the change in its file can't be taken over.
    pub(crate) fn give_up_found(self: &Arc<Self>, why: &str) {
        let mut state = self.state();
        let page = match state.applied.found.as_ref() {
            Some(found) if !found.is_known => found.differing(state.applied.hashes()).next(),
            _ => return,
        };
        if state.fenced.is_none() {
            let page = page.map_or(0, |page| page.0);
            self.fence(
                &mut state,
                format!("page {page} of the file was changed while the node was down; {why}"),
            );
        }
    }
}
