//! The files that change too fast to be [read in one state](super::content).
//!
//! The database marks such content in the transaction that stores it, so the mark outlives a failover. It ends when the
//! content changes, or when the same run of the app turns out to have exactly that content.

use super::content::Consistency;
use super::table::FileTable;
use super::transaction::FileTransaction;
use super::version::StoredFile;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// After this many torn reads, a file is a fault. Fewer also happen while a large file is rewritten once.
const MIN_TORN_READS: u32 = 3;
/// A torn read is remembered for this long, as the next one may come at any moment.
const MEMORY: Duration = Duration::from_secs(30);

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS torn(node INTEGER PRIMARY KEY, hash BLOB, token INT)";

/// When a file's stored content was torn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TornSince {
    ThisTakeover,
    /// The local file is a copy of that content, so reading it proves nothing.
    EarlierTakeover,
}

/// The nodes whose stored content is torn.
pub(super) fn marks(table: &FileTable) -> rusqlite::Result<BTreeMap<i64, TornSince>> {
    if !table.has_table("torn")? {
        return Ok(BTreeMap::new());
    }
    let sql = "SELECT node, token = ? FROM torn CROSS JOIN nodes ON id = node AND nodes.hash = torn.hash";
    let mut marks = table.db.prepare_cached(sql)?;
    let rows = marks.query_map([table.token()?], |row| {
        Ok((row.get(0)?, if row.get(1)? { TornSince::ThisTakeover } else { TornSince::EarlierTakeover }))
    })?;
    rows.collect()
}

/// Updates the marks of these files, whose rows the transaction already has.
pub(super) fn update_marks(
    files: &[(&StoredFile, Consistency)],
    transaction: &mut FileTransaction<'_>,
) -> anyhow::Result<()> {
    let table = transaction.table;
    let marks = marks(table)?;
    for (file, consistency) in files {
        let is_torn = !matches!(consistency, Consistency::Inspected | Consistency::Later);
        let mark = marks.get(&file.id);
        if is_torn && mark.is_none() {
            transaction.begin()?;
            table.change(SCHEMA, [])?;
            table
                .change("REPLACE INTO torn VALUES (?, ?, ?)", (file.id, file.content.hash, table.token()?))?;
        } else if !is_torn && mark == Some(&TornSince::ThisTakeover) {
            transaction.begin()?;
            table.change("DELETE FROM torn WHERE node = ?", [file.id])?;
        }
    }
    if table.is_in_transaction() && table.has_table("torn")? {
        table.change("DELETE FROM torn WHERE hash IS NOT (SELECT hash FROM nodes WHERE id = node)", [])?;
    }
    Ok(())
}

/// Counts this machine's torn reads.
#[derive(Default)]
pub(super) struct TornFiles(BTreeMap<PathBuf, TornReads>);

struct TornReads {
    count: u32,
    last_at: Instant,
    /// Whether the stored content is from such a read.
    is_stored: bool,
}

impl TornFiles {
    /// Records how the committed content of a name was read.
    pub(super) fn record(&mut self, name: &Path, consistency: Consistency, now: Instant) {
        let added = match consistency {
            Consistency::Mixed | Consistency::Truncated => 1,
            // No earlier data is at risk.
            Consistency::Filled => 0,
            Consistency::Inspected | Consistency::Later => {
                if let Some(reads) = self.0.get_mut(name) {
                    reads.is_stored = false;
                }
                return;
            }
        };
        let count = self.0.get(name).map_or(0, |reads| reads.count).saturating_add(added);
        self.0.insert(name.to_owned(), TornReads { count, last_at: now, is_stored: true });
    }

    pub(super) fn forget_old(&mut self, now: Instant) {
        self.0.retain(|_, reads| reads.is_stored || now.saturating_duration_since(reads.last_at) < MEMORY);
    }

    /// The files that keep being torn.
    pub(super) fn recurring(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|(_, reads)| reads.count >= MIN_TORN_READS).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_a_fault_while_its_reads_keep_being_torn() {
        let (mut files, name, now) = (TornFiles::default(), Path::new("f"), Instant::now());
        let mut record = |is_torn, now| {
            files.record(name, if is_torn { Consistency::Mixed } else { Consistency::Later }, now);
            files.forget_old(now);
            files.recurring().count()
        };
        let found = [true, false, true, true, false].map(|is_torn| record(is_torn, now));
        assert_eq!(found, [0, 0, 0, 1, 1]);
        assert_eq!(record(false, now + MEMORY), 0);
    }
}
