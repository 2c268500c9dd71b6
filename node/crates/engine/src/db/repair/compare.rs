//! Compares a database file, while no process writes it, with its recorded stamp and page hashes.

use crate::db::DbError;
use crate::db::storage::stamp::Stamp;
use quire_vfs::format::checksum::{PageHashes, page_hash};
use quire_vfs::format::{PageNo, PageSize};
use quire_vfs::holder::Holder;
use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};

/// Whether a database file still has this stamp.
pub(crate) fn has_stamp(holder: &Holder, size: PageSize, stamp: &Stamp) -> Result<bool, DbError> {
    let mut page = vec![0; size.bytes()];
    holder.read_page(PageNo(1), size, &mut page)?;
    Ok(stamp.matches_file(holder.path()) && Stamp::of(holder.path(), &page)?.counter == stamp.counter)
}

/// Whether SQLite reports the file as corrupt.
pub(crate) fn is_corruption(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(DatabaseCorrupt | NotADatabase))
}

/// Describes the first difference between a database file and its hashes, if any. Reads the entire file, and truncates
/// bytes that were appended to it.
pub(crate) fn first_difference(holder: &Holder, hashes: &PageHashes) -> Result<Option<String>, DbError> {
    let size = hashes.page_size();
    let expected = u64::from(hashes.len()) * u64::from(size.get());
    let actual = holder.file_size()?;
    if actual < expected {
        return Ok(Some(format!(
            "the file has {actual} bytes, not {expected}: it was changed while the node was down"
        )));
    }
    let mut page = vec![0; size.bytes()];
    for number in (1..=hashes.len()).map(PageNo) {
        holder.read_page(number, size, &mut page)?;
        if hashes.get(number) != Some(page_hash(number, &page)) {
            return Ok(Some(format!("page {number} of the file was changed while the node was down")));
        }
    }
    if actual > expected {
        holder.truncate_and_sync(hashes.len(), size)?;
    }
    Ok(None)
}
