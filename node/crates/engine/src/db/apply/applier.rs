//! The applier: publishes verified transactions that no app publishes, and checks the publications of apps. Each
//! publication is recorded in the side file before readers can see it. The caller holds the gate lock.

use super::commit::Unpublished;
use crate::db::DbError;
use crate::db::storage::Storage;
use crate::db::storage::files::LockedFiles;
use crate::db::storage::side_file::Record;
use quire_raft::Commands;
use quire_vfs::format::PageNo;
use quire_vfs::format::transaction::Transaction;
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::gate::proto::WalTarget;
use std::collections::BTreeMap;

/// Writes transactions into a database's WAL.
pub(crate) struct Applier<'a> {
    storage: &'a Storage,
    /// The log, which holds the pages of large transactions; `None` until it is open.
    log: Option<&'a Commands>,
}

/// The result of a publication by the applier.
pub(crate) struct AppliedPublication {
    pub record: Record,
    /// Whether the WAL's header is still hidden because of an offline change.
    pub is_wal_hidden: bool,
}

/// Consecutive transactions merged into one, with the last image of each page.
pub(crate) struct MergedBatch<'a> {
    newest: &'a Unpublished,
    pages: BTreeMap<PageNo, &'a [u8]>,
    db_size: u32,
    /// The number of WAL frames that the transactions would need without merging.
    frames: usize,
}

impl MergedBatch<'_> {
    pub(crate) fn saved_frames(&self) -> u64 {
        (self.frames - self.pages.len()) as u64
    }
}

impl<'a> Applier<'a> {
    pub(crate) fn new(storage: &'a Storage, log: Option<&'a Commands>) -> Applier<'a> {
        Applier { storage, log }
    }

    /// Writes a transaction into the WAL and publishes it.
    pub(crate) fn apply(&self, entry: &Unpublished) -> Result<AppliedPublication, DbError> {
        self.apply_with(self.storage.files(), entry)
    }

    /// As `apply`, for a caller that has locked the files.
    pub(crate) fn apply_with(
        &self,
        mut files: LockedFiles<'_>,
        entry: &Unpublished,
    ) -> Result<AppliedPublication, DbError> {
        self.storage.check_gate_lock()?;
        let txn = self.storage.decode(&entry.body)?;
        let prepared = match entry.before.is_empty() {
            true => files.prepare(txn.pages(), txn.db_size())?,
            false => self.prepare_large(&mut files, entry, &txn)?,
        };
        publish(files, entry, prepared)
    }

    pub(crate) fn merge<'b>(
        &self,
        older: &'b [Unpublished],
        newest: &'b Unpublished,
    ) -> Result<MergedBatch<'b>, DbError> {
        let db_size = self.storage.decode(&newest.body)?.db_size();
        let (mut pages, mut frames) = (BTreeMap::new(), 0);
        for entry in older.iter().chain([newest]) {
            let txn = self.storage.decode(&entry.body)?;
            frames += txn.page_count();
            pages.extend(txn.pages().filter(|(page, _)| page.0 <= db_size));
        }
        Ok(MergedBatch { newest, pages, db_size, frames })
    }

    /// Writes the pages of a merged batch into the WAL, and publishes them.
    pub(crate) fn apply_merged(&self, batch: &MergedBatch<'_>) -> Result<AppliedPublication, DbError> {
        self.storage.check_gate_lock()?;
        let mut files = self.storage.files();
        let prepared = files.prepare(batch.pages.iter().map(|(page, data)| (*page, *data)), batch.db_size)?;
        publish(files, batch.newest, prepared)
    }

    /// Marks an app's publication as seen and returns true, if the app has published and no fills need to be written.
    pub(crate) fn confirm(&self, files: &mut LockedFiles<'_>, record: &Record, entry: &Unpublished) -> bool {
        let is_simple = entry.before.is_empty()
            && self.storage.decode(&entry.body).is_ok_and(|txn| txn.fill_count() == 0);
        is_simple && files.confirm_published(record).unwrap_or(false) && files.mark_seen(record).is_ok()
    }

    /// Completes an app's publication by writing its fills. Returns false if the app hasn't published.
    pub(crate) fn complete(&self, record: &Record, entry: &Unpublished) -> Result<bool, DbError> {
        self.storage.check_gate_lock()?;
        let txn = self.storage.decode(&entry.body)?;
        let mut files = self.storage.files();
        if !files.confirm_published(record)? {
            return Ok(false);
        }
        let mut fills = self.fills_in_parts(entry)?;
        fills.extend(txn.fills(entry.old_size).map(|(page, _)| page));
        if !fills.is_empty() {
            let zeros = vec![0; self.storage.page_size().bytes()];
            let pages = fills.into_iter().map(|page| (page, zeros.as_slice()));
            let prepared = files.prepare(pages, txn.db_size())?;
            files.publish(prepared)?;
        }
        files.mark_seen(record).map(|()| true)
    }

    /// Writes a large transaction into the WAL, unpublished.
    fn prepare_large(
        &self,
        files: &mut LockedFiles<'_>,
        entry: &Unpublished,
        txn: &Transaction<'_>,
    ) -> Result<IndexHeader, DbError> {
        let mut numbers: Vec<_> = entry.before.iter().flat_map(|part| part.numbers()).collect();
        numbers.extend(txn.pages().map(|(page, _)| page));
        files.prepare_from(numbers.into_iter(), txn.db_size(), |frame| {
            entry
                .before
                .iter()
                .try_for_each(|part| part.for_each_page(self.storage.path(), self.log, frame))?;
            txn.pages().try_for_each(|(page, data)| frame(page, data))
        })
    }

    /// Returns the pages in a large transaction's parts that may be fills: all-zero pages beyond the database's old
    /// size.
    fn fills_in_parts(&self, entry: &Unpublished) -> Result<Vec<PageNo>, DbError> {
        let mut fills = Vec::new();
        for part in entry.before.iter().filter(|part| part.has_fills()) {
            part.for_each_page(self.storage.path(), self.log, &mut |page, data| {
                if page.0 > entry.old_size && data.iter().all(|&byte| byte == 0) {
                    fills.push(page);
                }
                Ok(())
            })?;
        }
        Ok(fills)
    }
}

/// Records and publishes prepared frames, which end with this transaction.
fn publish(
    mut files: LockedFiles<'_>,
    entry: &Unpublished,
    prepared: IndexHeader,
) -> Result<AppliedPublication, DbError> {
    let record = entry.record(WalTarget { salts: prepared.salts, frame: prepared.max_frame });
    files.record(&record)?;
    files.publish(prepared)?;
    files.mark_seen(&record)?;
    Ok(AppliedPublication { record, is_wal_hidden: files.is_wal_hidden() })
}
