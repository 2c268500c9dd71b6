//! Resolves a change that was made to the database file while no node had it open ([`crate::db::repair::offline`]):
//! provides its pages for a proposal, or sets it aside.

use super::Database;
use crate::db::DbError;
use crate::db::apply::applied::Applied;
use crate::db::repair::offline::kept;
use crate::db::storage::side_file::Durable;
use crate::db::storage::stamp::Stamp;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::page_hash;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

impl Database {
    /// Whether the database has an unresolved offline change, which makes it unreadable.
    pub(crate) fn has_offline_change(&self) -> bool {
        let state = self.state();
        state.applied.offline_change().is_some() && !state.health.is_fenced()
    }

    /// Records that the change is about to be proposed, so that a restart recognizes its entry. Blocks.
    pub(crate) fn record_proposal(&self) -> Result<(), DbError> {
        let mark = {
            let mut state = self.state();
            let Some(change) = state.applied.offline_change_mut() else { return Ok(()) };
            Some(change.mark_proposed())
        };
        self.update_durable(|durable| Durable { stamp: Stamp { mark, ..durable.stamp }, ..durable })
    }

    /// Records that the log has accounted for the change: the file has pages of entries up to the last one, as after
    /// an interrupted checkpoint. Blocks.
    pub(super) fn record_resolved(&self) -> Result<(), DbError> {
        let (last, stamp) = (self.with_applied(Applied::last), self.storage.stamp()?);
        self.update_durable(|durable| Durable { target: durable.target.max(last), stamp, ..durable })
    }

    pub(crate) fn read_changed_page(&self, page: PageNo, image: &mut [u8]) -> Result<(), DbError> {
        self.storage.holder().read_page(page, self.page_size, image)?;
        let hash = self.state().applied.offline_change().and_then(|change| change.hashes().get(page));
        match hash == Some(page_hash(page, image)) {
            true => Ok(()),
            false => Err(DbError::io(self.path(), "reading its offline change")(io::Error::other(format!(
                "page {page} has changed again"
            )))),
        }
    }

    /// Whether the changed file passes the integrity check; true if there is no unresolved change. Blocks.
    pub(crate) fn is_offline_change_intact(&self) -> Result<bool, DbError> {
        self.with_applied(Applied::unresolved_size_and_checksum)
            .map_or(Ok(true), |(pages, _)| kept::is_intact(self.storage.holder(), self.page_size, pages))
    }

    /// Saves a copy of the changed file, and returns its path; `None` if there is no change or the file is corrupt.
    /// Blocks.
    pub(crate) fn keep_offline_change(&self) -> Result<Option<PathBuf>, DbError> {
        let Some((pages, checksum)) = self.with_applied(Applied::unresolved_size_and_checksum) else {
            return Ok(None);
        };
        // Naming the copy by its checksum avoids a duplicate after a restart.
        kept::keep(self.storage.holder(), self.page_size, pages, checksum)
    }

    /// Fences the database, as the change in its file can't be imported.
    pub(crate) fn reject_offline_change(self: &Arc<Self>, why: &str) {
        let mut state = self.state();
        let page = match state.applied.offline_change() {
            Some(change) if !change.is_known() => change.differing(state.applied.hashes()).next(),
            _ => return,
        };
        if !state.health.is_fenced() {
            let page = page.map_or(0, |page| page.0);
            self.fence(
                &mut state,
                format!("page {page} of the file was changed while the node was down; {why}"),
            );
        }
    }
}
