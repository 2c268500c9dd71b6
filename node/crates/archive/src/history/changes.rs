//! Lists the rows that each transaction changed between two points in time, by replaying journals on a historical
//! view. It needs only the archive.

use super::diff::{CancelCheck, CancellableView};
use super::overlay::NextPages;
use super::replay::{Replay, ReplayedState};
use super::summary::find_gaps;
use super::view::HistoricalView;
use crate::ArchiveError;
use crate::format::chain::{File, cover};
use crate::format::journal;
use crate::store::Folder;
use crate::store::reader::Journal;
use quire_node_rowdiff::changed::ChangeTracker;
use quire_node_rowdiff::schema;
use quire_node_rowdiff::{self as rowdiff, Change, Object, Pair, Row, Side, Table, Value};
use quire_node_util::text::hex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The maximum number of consecutive retries after compaction has removed a listed file.
const MAX_ATTEMPTS: u32 = 5;

/// The transactions of a database between two points in time.
pub struct Changes {
    folder: Folder,
    /// The state before the first transaction; `None` if the database didn't exist then.
    base: Option<Arc<HistoricalView>>,
    /// The last entry that is included.
    pub through: u64,
}

/// Selects tables and rows.
#[derive(Clone, Debug, Default)]
pub struct ChangeFilter {
    /// Selects rows of these tables, or of all tables if the list is empty.
    pub tables: Vec<String>,
    /// Selects rows with this primary key, or all rows if the list is empty. Each item is the value of one key column;
    /// a BLOB is written as `x'6869'`.
    pub key: Vec<String>,
}

/// A change that a transaction has made.
#[derive(Debug)]
pub enum Event<'a> {
    /// A table was created, altered or dropped.
    Schema(&'a Pair),
    /// A row of this table was inserted, updated or deleted.
    Row(&'a Pair, &'a Change),
    /// The database was dropped.
    Dropped,
}

/// The log index and time of the commit that made a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct At {
    /// The log index of the commit.
    pub index: u64,
    /// The commit time, in milliseconds since 1970.
    pub time: u64,
}

pub(crate) type EventVisitor<'a> = &'a mut dyn FnMut(At, Event<'_>) -> io::Result<()>;

/// Why row changes can't be read from the archive.
#[derive(Debug, thiserror::Error)]
pub enum ChangesError {
    /// The archive can't be read, or lacks the requested transactions.
    #[error("the archive: {0}")]
    Archive(#[from] ArchiveError),
    /// The rows of the commit at this log index can't be compared.
    #[error("can't compare the rows at entry {0}: {1}")]
    Rows(u64, rowdiff::RowsError),
    /// A requested table didn't exist anywhere in the requested range.
    #[error("there was no table {0} in the requested period")]
    NoTable(String),
    /// The pages can't be spilled to disk, or the consumer has stopped.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Changes {
    /// The transactions after `base`, up to entry `through`. Fails if the archive lacks some.
    pub async fn new(
        folder: &Folder,
        base: Option<Arc<HistoricalView>>,
        through: u64,
    ) -> Result<Changes, ArchiveError> {
        let after = base.as_ref().map_or(0, |base| base.index);
        let last = folder.archive.manifest().await?.map_or(0, |head| head.last_of(&folder.database));
        let files = folder.list().await?;
        let is_in_range = |(from, to): &(u64, Option<u64>)| *from < through && to.is_none_or(|to| to > after);
        if let Some((from, to)) = find_gaps(&files, last).into_iter().find(is_in_range) {
            let alternative = to.map_or_else(String::new, |to| format!(", or from entry {to} on"));
            return Err(ArchiveError::Gap(format!(
                "the archive lacks transactions of {} after entry {from}: request the changes up to \
                 that entry{alternative}",
                folder.database
            )));
        }
        Ok(Changes { folder: folder.clone(), base, through })
    }

    /// The entry of the base state; 0 if the database didn't exist.
    pub fn after(&self) -> u64 {
        self.base.as_ref().map_or(0, |base| base.index)
    }

    /// Passes the changes to `take` in order. Written pages are spilled to `directory`. Blocks.
    ///
    /// [`ChangesError::NoTable`] is returned only after all changes were delivered.
    pub fn read(
        &self,
        filter: &ChangeFilter,
        directory: &Path,
        check_cancelled: CancelCheck<'_>,
        take: EventVisitor<'_>,
    ) -> Result<(), ChangesError> {
        let base = self.base.as_deref().map(|view| CancellableView { view, check_cancelled });
        let at = self.base.as_ref().map_or(0, |base| base.index);
        let replay = Replay::new(base, check_cancelled, directory)?;
        let missing = filter.tables.clone();
        let mut reader = Reader {
            changes: self,
            filter,
            replay,
            at,
            time: 0,
            missing,
            changed: ChangeTracker::default(),
            take,
        };
        let (mut attempts, mut reached) = (0, at);
        loop {
            match reader.read(check_cancelled) {
                Err(ChangesError::Archive(why))
                    if why.is_listing_stale() && (attempts < MAX_ATTEMPTS || reader.at > reached) =>
                {
                    attempts = if reader.at > reached { 0 } else { attempts + 1 };
                    reached = reader.at;
                }
                read => {
                    read?;
                    break;
                }
            }
        }
        // If no transaction was replayed, no schema was read yet. Look for the requested tables in the base state.
        if !reader.changed.is_known() && !reader.missing.is_empty() {
            let Some(view) = self.base.as_deref() else { return Ok(()) };
            let schema = Side::new(&CancellableView { view, check_cancelled }).and_then(|side| side.schema());
            let found = schema.and_then(|schema| filter.tables(&schema, &mut reader.missing));
            found.map_err(|error| ChangesError::Rows(at, error))?;
        }
        reader.missing.pop().map_or(Ok(()), |table| Err(ChangesError::NoTable(table)))
    }

    /// The journals that have the transactions after an entry, in order.
    async fn journals(&self, mut at: u64) -> Result<Vec<File>, ArchiveError> {
        let (files, mut all) = (self.folder.list().await?, Vec::new());
        while at < self.through {
            let next = cover(files.journals.iter(), at, self.through);
            // If no journal follows, continue with the next incarnation's first journal.
            let incarnation = files.incarnations_after(at).next().filter(|_| next.is_empty());
            let Some(last) = next.last().copied().or(incarnation) else { break };
            all.extend(next.into_iter().chain(incarnation));
            at = last.max;
        }
        Ok(all)
    }
}

struct Reader<'a> {
    changes: &'a Changes,
    filter: &'a ChangeFilter,
    replay: Replay<'a>,
    /// The last entry that was read, and its time.
    at: u64,
    time: u64,
    /// Requested tables that weren't found in any schema so far.
    missing: Vec<String>,
    changed: ChangeTracker,
    take: EventVisitor<'a>,
}

impl Reader<'_> {
    fn read(&mut self, check_cancelled: CancelCheck<'_>) -> Result<(), ChangesError> {
        let runtime = Handle::current();
        let folder = &self.changes.folder;
        for file in runtime.block_on(self.changes.journals(self.at))? {
            if file.is_tombstone() {
                self.drop_database(At { index: file.max, time: file.changed.max(self.time) })?;
                continue;
            }
            let mut journal = runtime.block_on(Journal::open(folder, &file))?;
            let (mut is_first, mut next, mut record) = (file.is_initial(), NextPages::default(), None);
            while let Some(found) = runtime.block_on(journal.next())? {
                match found {
                    journal::JournalItem::Record(found) => {
                        check_cancelled.check().map_err(io::Error::other)?;
                        if found.index > self.changes.through {
                            return Ok(());
                        }
                        if std::mem::take(&mut is_first) && found.index > self.at {
                            self.reset();
                        }
                        record = Some((found, found.pieces)).filter(|_| found.index > self.at);
                    }
                    journal::JournalItem::Piece(_, txn) => {
                        let Some((record, left)) = &mut record else { continue };
                        self.replay.take(&mut next, &txn)?;
                        *left -= 1;
                        if *left == 0 {
                            let at = At { index: record.index, time: record.time };
                            self.transaction(at, std::mem::take(&mut next))?;
                            (self.at, self.time) = (at.index, at.time);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Resets the state, as later transactions belong to a new incarnation.
    fn reset(&mut self) {
        self.replay.clear();
        self.changed = ChangeTracker::empty();
    }

    fn drop_database(&mut self, at: At) -> Result<(), ChangesError> {
        if at.index <= self.changes.through {
            (self.take)(at, Event::Dropped)?;
            self.reset();
            self.at = at.index;
        }
        Ok(())
    }

    fn transaction(&mut self, at: At, next: NextPages) -> Result<(), ChangesError> {
        self.compare(at, &next).map_err(|error| match error {
            rowdiff::RowsError::Visitor(error) => ChangesError::Io(error),
            error => ChangesError::Rows(at.index, error),
        })?;
        self.replay.apply(next);
        Ok(())
    }

    fn compare(&mut self, at: At, next: &NextPages) -> Result<(), rowdiff::RowsError> {
        let [before, after] = [None, Some(next)].map(|next| ReplayedState { replay: &self.replay, next });
        let Reader { filter, missing, changed, take, .. } = self;
        changed.compare(
            (&before, &after),
            &next.pages(),
            &mut |schema| filter.tables(schema, missing),
            &mut |pair, change| match change {
                Some(change) if filter.has(pair, change) => take(at, Event::Row(pair, change)),
                // A dropped table loses all its rows.
                None if filter.key.is_empty() || pair.new.is_none() => take(at, Event::Schema(pair)),
                _ => Ok(()),
            },
        )
    }
}

impl ChangeFilter {
    /// Returns the tables of `schema` that the filter selects, and removes their names from `missing`.
    pub fn tables(
        &self,
        schema: &[Object],
        missing: &mut Vec<String>,
    ) -> Result<Vec<Arc<Table>>, rowdiff::RowsError> {
        let mut all = schema::tables(schema)?;
        let matches = |table: &Table, name: &String| name.eq_ignore_ascii_case(&table.name);
        missing.retain(|name| !all.iter().any(|table| matches(table, name)));
        all.retain(|table| self.tables.is_empty() || self.tables.iter().any(|name| matches(table, name)));
        Ok(all)
    }

    /// Whether the filter selects a table.
    pub(crate) fn has_table(&self, pair: &Pair) -> bool {
        let matches =
            |table: &Arc<Table>| self.tables.iter().any(|name| name.eq_ignore_ascii_case(&table.name));
        self.tables.is_empty() || pair.old.iter().chain(&pair.new).any(matches)
    }

    /// Whether the filter selects a row.
    pub fn has(&self, pair: &Pair, change: &Change) -> bool {
        let has = |table: &Option<Arc<Table>>, row: &Option<Row>| {
            table.as_ref().zip(row.as_ref()).is_some_and(|(table, row)| is_key(table, row, &self.key))
        };
        self.key.is_empty() || has(&pair.old, &change.before) || has(&pair.new, &change.after)
    }
}

/// Whether a row has this primary key, or this rowid if its table has no primary key.
fn is_key(table: &Table, row: &Row, key: &[String]) -> bool {
    let is_value = |value: &Value, text: &String| match value {
        Value::Null => false,
        Value::Integer(number) => text.parse() == Ok(*number),
        Value::Real(bits) => text.parse() == Ok(f64::from_bits(*bits)),
        Value::Text(bytes) => bytes == text.as_bytes(),
        Value::Blob(bytes) => {
            let is_literal = || text.eq_ignore_ascii_case(&format!("x'{}'", hex(bytes)));
            bytes == text.as_bytes() || text.len() == 2 * bytes.len() + 3 && is_literal()
        }
    };
    let columns: Vec<&Value> = table.key.iter().filter_map(|column| row.values.get(*column)).collect();
    match columns.is_empty() {
        true => key.len() == 1 && is_value(&Value::Integer(row.rowid), &key[0]),
        false => {
            columns.len() == key.len() && columns.iter().zip(key).all(|(value, text)| is_value(value, text))
        }
    }
}
