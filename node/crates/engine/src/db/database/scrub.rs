//! Reads the pages of WAL and file from the disk, and compares them with their hashes. Fences a database with
//! a corrupt page, which is then repaired from another node.

use super::Database;
use crate::db::DbError;
use crate::db::repair::compare::is_corruption;
use crate::db::repair::verification::Scrubbed;
use crate::db::storage::side_file::{Durable, ScrubMark};
use quire_vfs::format::PageNo;
use std::sync::Arc;

/// Bytes that a scrub reads at once.
pub(crate) const PIECE_BYTES: u64 = 1 << 20;

impl Database {
    /// Reads `count` pages starting at `from`, and fences the database if any is corrupt. Returns the next page to
    /// scrub, or `None` at the end. Blocks.
    pub(crate) fn scrub(self: &Arc<Self>, from: PageNo, count: u32) -> Result<Option<PageNo>, DbError> {
        if self.fenced().is_some() {
            return Ok(None);
        }
        let view = match self.wait_view_of(from, count) {
            Ok(view) => view,
            Err(DbError::Sqlite { error, .. }) if is_corruption(&error) => {
                self.report_corrupt_page(PageNo(1), self.processed_index());
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if !view.should_match_hashes {
            let what = "scrubbing it while the log is being replayed";
            return Err(DbError::Busy { path: self.path().into(), what, why: None });
        }
        let last = from.0.saturating_add(count - 1).min(view.pages);
        let mut page = vec![0; self.page_size.bytes()];
        for number in (from.0..=last).map(PageNo) {
            // An unreadable page counts as corrupt.
            let is_valid = view.read_verified(number, &mut page).unwrap_or_else(|error| {
                self.warn(format_args!("page {number}: {error}"));
                false
            });
            if !is_valid {
                self.report_corrupt_page(number, view.position.index);
                return Ok(None);
            }
        }
        Ok((last < view.pages).then_some(PageNo(last + 1)))
    }

    /// Records the progress of the background scrub.
    pub(crate) fn set_scrub_mark(&self, mark: ScrubMark) -> Result<(), DbError> {
        self.storage.files().set_scrub_mark(mark)?;
        self.state().health.set_scrub_mark(mark);
        Ok(())
    }

    /// Handles a page that doesn't match its hash. Blocks.
    pub fn report_corrupt_page(self: &Arc<Self>, page: PageNo, index: u64) {
        let kept = match self.save_unproven_copy() {
            Ok(kept) => kept.map(|kept| format!("; {kept}")).unwrap_or_default(),
            Err(error) => format!("; it can't be kept: {error}"),
        };
        // Hold the lock until the database is fenced, so that no checkpoint records a stamp without the corruption
        // mark.
        let mut files = self.storage.files();
        let durable = {
            let state = self.state();
            // A mismatch is expected while an offline change is unresolved.
            if state.applied.offline_change().is_some() {
                return;
            }
            state.applied.durable()
        };
        // The fence doesn't survive a restart, so mark the file as corrupt. Otherwise the next start would mistake the
        // page for an offline change.
        let durable = Durable { stamp: self.storage.stamp().unwrap_or_default().corrupt(), ..durable };
        if let Err(error) = files.set_durable(&durable) {
            self.warn(error);
        }
        let mut state = self.state();
        state.applied.set_durable(durable);
        if !state.health.is_fenced() {
            let why = format!(
                "page {page} does not match its hash at entry {index}: it is changed or corrupt{kept}"
            );
            self.fence(&mut state, why);
        }
    }
}

/// Scrubs up to `PIECE_BYTES` starting at page `from`, and returns the next page to scrub.
pub(crate) async fn piece(database: &Arc<Database>, from: PageNo) -> Result<Option<PageNo>, DbError> {
    let count = (PIECE_BYTES / u64::from(database.page_size.get())).max(1) as u32;
    let shared = database.clone();
    database.context.on_thread(move || shared.scrub(from, count)).await?
}

/// Scrubs an entire database without throttling.
pub(super) async fn all(database: &Arc<Database>) -> Result<(), DbError> {
    let mut next = Some(PageNo(1));
    while let Some(from) = next {
        next = piece(database, from).await?;
    }
    Ok(())
}

/// Scrubs a database whose file another process has changed. If all pages match, the file's new stamp is
/// recorded.
pub(super) async fn after_external_write(database: Arc<Database>) {
    let read = async {
        let shared = database.clone();
        database.context.on_thread(move || shared.begin_scan()).await??;
        all(&database).await
    };
    let is_complete = read.await.inspect_err(|why| database.warn(why)).is_ok();
    let shared = database.clone();
    let ended = database.context.on_thread(move || shared.end_scan(is_complete)).await;
    if let Err(why) = ended.unwrap_or_else(|error| Err(error.into())) {
        database.warn(why);
    }
}

/// Scrubs an entire database without throttling, for the verification at `index`.
pub(super) async fn for_verification(database: Arc<Database>, index: u64) {
    let read = all(&database).await;
    let result = match (database.fenced(), read) {
        (Some(why), _) => Scrubbed::Corrupt(why),
        (None, Err(why)) => Scrubbed::Corrupt(format!("not read: {why}")),
        (None, Ok(())) => Scrubbed::Valid,
    };
    database.state().health.update_verification(index, |verification| verification.scrubbed = result);
}
