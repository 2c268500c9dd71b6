//! Reads the pages of WAL and file from the disk, and compares them with their hashes. Fences a database with
//! a damaged page, which is then repaired from another node.

use crate::db::DbError;
use crate::db::database::view::View;
use crate::db::database::{Database, Scrubbed};
use crate::db::storage::side_file::{Durable, ScrubMark, Stamp};
use quire_vfs::format::checksum::{PageHashes, page_hash};
use quire_vfs::format::{PageNo, PageSize};
use quire_vfs::holder::Holder;
use std::io;
use std::sync::Arc;
use tracing::{debug, warn};

/// Bytes that a scrub reads at once.
pub const PIECE_BYTES: u64 = 1 << 20;

impl Database {
    /// Reads `count` pages from `from` on, and fences the database if one is damaged. Returns the next page;
    /// `None` at the end. Blocks.
    pub fn scrub(self: &Arc<Self>, from: PageNo, count: u32) -> Result<Option<PageNo>, DbError> {
        if self.fenced().is_some() {
            return Ok(None);
        }
        let view = match self.wait_view_of(from, count) {
            Ok(view) => view,
            Err(DbError::Sqlite { error, .. }) if is_damage(&error) => {
                self.damaged(PageNo(1), self.dealt_with());
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if !view.comparable {
            let busy = io::Error::from(io::ErrorKind::ResourceBusy);
            return Err(DbError::io(self.path(), "scrubbing it while the log is read again")(busy));
        }
        let last = from.0.saturating_add(count - 1).min(view.pages);
        let mut page = vec![0; self.page_size.bytes()];
        for number in (from.0..=last).map(PageNo) {
            // An unreadable page counts as damaged.
            let sound = view.is_sound(number, &mut page).unwrap_or_else(|error| {
                warn!(database = self.name, page = number.0, "{error}");
                false
            });
            if !sound {
                self.damaged(number, view.position.index);
                return Ok(None);
            }
        }
        Ok((last < view.pages).then_some(PageNo(last + 1)))
    }

    /// The progress of the background scrub, which survives restarts.
    pub fn scrub_mark(&self) -> ScrubMark {
        self.state().scrub
    }

    /// Records the progress of the background scrub.
    pub fn set_scrub_mark(&self, mark: ScrubMark) -> Result<(), DbError> {
        self.files().side.set_scrub_mark(mark)?;
        self.state().scrub = mark;
        Ok(())
    }

    /// Handles a page that doesn't match its hash. Blocks.
    pub fn damaged(self: &Arc<Self>, page: PageNo, index: u64) {
        let kept = match self.keep_unproven() {
            Ok(kept) => kept.map(|kept| format!("; {kept}")).unwrap_or_default(),
            Err(error) => format!("; it can't be kept: {error}"),
        };
        // Held until the fence is up, so that no checkpoint records a stamp without the mark.
        let mut files = self.files();
        let durable = {
            let state = self.state();
            // Changes by another program aren't taken over yet.
            if state.applied.found.is_some() {
                return;
            }
            state.applied.durable
        };
        // A restart loses the fence, and must not take the page for an offline change.
        let durable = Durable { stamp: self.stamp().unwrap_or_default().corrupt(), ..durable };
        if let Err(error) = files.side.set_durable(&durable) {
            warn!(database = self.name, "{error}");
        }
        let mut state = self.state();
        state.applied.durable = durable;
        if state.fenced.is_none() {
            let why =
                format!("page {page} is not what it was at entry {index}: it was changed or damaged{kept}");
            self.fence(&mut state, why);
        }
    }

    /// The actual hashes of the view's pages; 0 for an unreadable page.
    pub fn true_hashes(&self, view: &View) -> Vec<u64> {
        let mut page = vec![0; self.page_size.bytes()];
        let mut hashes = Vec::with_capacity(view.hashes.len());
        let mut damaged = 0;
        for number in (1..=view.pages).map(PageNo) {
            let hash = match view.read(number, &mut page) {
                Ok(()) => page_hash(number, &page),
                Err(error) => {
                    warn!(database = self.name, page = number.0, "can't be read: {error}");
                    0
                }
            };
            damaged += u32::from(view.hashes[number.0 as usize - 1] != hash);
            hashes.push(hash);
        }
        debug!(database = self.name, damaged, pages = view.pages, "read all pages");
        hashes
    }
}

/// Scrubs a piece of a database, and returns the next page.
pub async fn piece(database: &Arc<Database>, from: PageNo) -> Result<Option<PageNo>, String> {
    let count = (PIECE_BYTES / u64::from(database.page_size.get())).max(1) as u32;
    let ours = database.clone();
    let scrubbed = database.context.on_thread(move || ours.scrub(from, count)).await;
    scrubbed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Scrubs a database without a pause.
pub(in crate::db) async fn all(database: &Arc<Database>) -> Result<(), String> {
    let mut next = Some(PageNo(1));
    while let Some(from) = next {
        next = piece(database, from).await?;
    }
    Ok(())
}

/// Scrubs a database whose file another process has changed. If all pages match, the file's new stamp is
/// recorded.
pub(in crate::db) async fn after_touch(database: Arc<Database>) {
    let read = async {
        let ours = database.clone();
        let begun = database.context.on_thread(move || ours.begin_reading()).await;
        begun.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        all(&database).await
    };
    let is_complete = read.await.inspect_err(|why| warn!(database = database.name, "{why}")).is_ok();
    let ours = database.clone();
    let settled = database.context.on_thread(move || ours.end_reading(is_complete)).await;
    let settled =
        settled.map_err(|error| error.to_string()).and_then(|result| result.map_err(|e| e.to_string()));
    if let Err(why) = settled {
        warn!(database = database.name, "{why}");
    }
}

/// Scrubs a database without a pause, for the verification at `index`.
pub(in crate::db) async fn for_verification(database: Arc<Database>, index: u64) {
    let read = all(&database).await;
    let found = match (database.fenced(), read) {
        (Some(why), _) => Scrubbed::Damaged(why),
        (None, Err(why)) => Scrubbed::Damaged(format!("not read: {why}")),
        (None, Ok(())) => Scrubbed::Sound,
    };
    database.verified(index, |verification| verification.scrubbed = found);
}

/// Whether a database file still has this stamp.
pub(in crate::db) fn bears(holder: &Holder, size: PageSize, stamp: &Stamp) -> Result<bool, DbError> {
    let mut page = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut page)?;
    Ok(stamp.is_of(holder.path()) && Stamp::of(holder.path(), &page)?.counter == stamp.counter)
}

/// Whether SQLite finds damage in the file.
pub(in crate::db) fn is_damage(error: &rusqlite::Error) -> bool {
    use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
    matches!(error.sqlite_error_code(), Some(DatabaseCorrupt | NotADatabase))
}

/// Why a database file differs from its hashes, if it does. Reads the whole file. Cuts off bytes that were
/// added at its end.
pub(in crate::db) fn first_difference(
    holder: &Holder,
    hashes: &PageHashes,
) -> Result<Option<String>, DbError> {
    let size = hashes.page_size();
    let expected = u64::from(hashes.len()) * u64::from(size.get());
    let found = holder.file_size()?;
    if found < expected {
        return Ok(Some(format!(
            "the file has {found} bytes, not {expected}: it was changed while the node was down"
        )));
    }
    let mut page = vec![0; size.bytes()];
    for number in (1..=hashes.len()).map(PageNo) {
        holder.read_page(number, size, &mut page)?;
        if hashes.get(number) != Some(page_hash(number, &page)) {
            return Ok(Some(format!("page {number} of the file was changed while the node was down")));
        }
    }
    if found > expected {
        holder.cut_and_sync(hashes.len(), size)?;
    }
    Ok(None)
}
