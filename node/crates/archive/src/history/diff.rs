//! Compares two states of a database: rows, and the SQL of tables, indexes, views and triggers.
//!
//! It reads only the pages that may differ, and their ancestors. [`Diff::differences`] compares rows as multisets
//! of values, ignoring rowids. [`Diff::changes`] pairs the old and new version of each row by its key.

use super::view::HistoricalView;
use crate::ArchiveError;
use bytes::Bytes;
use quire_node_rowdiff::schema;
use quire_node_rowdiff::{
    self as rowdiff, Change, Comparison, Object, Pages, Pair, Parents, Row, ScanControl, Side, Table,
    TablesAt,
};
use quire_vfs::format::PageNo;
use rusqlite::Connection;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Memory limit for a table's differing rows; once it is reached, the rest of the table isn't read.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// The caller has cancelled the work, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Cancelled(String);

impl Cancelled {
    /// A cancellation whose reason is shown to the user.
    pub fn new(reason: impl std::fmt::Display) -> Cancelled {
        Cancelled(reason.to_string())
    }
}

/// Lets a caller end the work. A plain function only checks for cancellation.
pub trait WorkLimit {
    /// Fails if the work was cancelled. Called before each page is read.
    fn check(&self) -> Result<(), Cancelled>;

    /// Fails if there is no memory to handle a record of this size.
    fn admit(&self, _bytes: usize) -> Result<(), Cancelled> {
        Ok(())
    }
}

impl<F: Fn() -> Result<(), Cancelled>> WorkLimit for F {
    fn check(&self) -> Result<(), Cancelled> {
        self()
    }
}

/// A caller's [`WorkLimit`].
pub type CancelCheck<'a> = &'a dyn WorkLimit;

/// A historical view whose reads fail once the request is cancelled.
pub(super) struct CancellableView<'a> {
    pub(super) view: &'a HistoricalView,
    pub(super) check_cancelled: CancelCheck<'a>,
}

impl Pages for CancellableView<'_> {
    fn count(&self) -> u32 {
        self.view.pages()
    }

    fn admit(&self, bytes: usize) -> Result<(), rowdiff::RowsError> {
        self.check_cancelled.admit(bytes).map_err(|Cancelled(reason)| rowdiff::RowsError::Read(reason))
    }

    fn read(&self, page: u32) -> Result<Bytes, rowdiff::RowsError> {
        self.check_cancelled.check().map_err(|Cancelled(reason)| rowdiff::RowsError::Read(reason))?;
        self.view.image(PageNo(page)).map_err(|error| rowdiff::RowsError::Read(error.to_string()))
    }
}

/// Two states, the earlier one first, and the pages that may differ between them.
pub struct Diff {
    states: [Arc<HistoricalView>; 2],
    changed: Vec<u32>,
    is_backwards: bool,
}

/// The result of [`Diff::look_up`].
#[derive(Debug, Default)]
pub struct TableLookup {
    /// The names that are no ordinary table in either state.
    pub without_rows: Vec<String>,
    /// The names that are a virtual table in one state or both.
    pub virtual_tables: Vec<String>,
}

/// Receives a table whose SQL differs, or one of its changed rows.
pub(crate) type DifferenceVisitor<'a> =
    &'a mut dyn FnMut(&Pair, Option<&Change>) -> Result<ScanControl, rowdiff::RowsError>;

/// The schemas and pages of the two states.
struct ComparedStates<'s> {
    was: &'s [Object],
    is: &'s [Object],
    tables: &'s [Arc<Table>],
    new_tables: &'s [Arc<Table>],
    comparison: Comparison<'s>,
    parents: Parents,
}

impl Diff {
    /// Finds the pages that may differ.
    pub async fn new(from: Arc<HistoricalView>, to: Arc<HistoricalView>) -> Result<Diff, ArchiveError> {
        let is_backwards = from.index > to.index;
        let states = if is_backwards { [to, from] } else { [from, to] };
        let changed = states[1].changed_since(&states[0]).await?;
        Ok(Diff { states, changed, is_backwards })
    }

    /// The `from` state, which may be the later one.
    pub fn from(&self) -> &Arc<HistoricalView> {
        &self.states[usize::from(self.is_backwards)]
    }

    /// The `to` state.
    pub fn to(&self) -> &Arc<HistoricalView> {
        &self.states[usize::from(!self.is_backwards)]
    }

    /// Reads both schemas, prepares the comparison, and passes them to `work`.
    fn compare<T>(
        &self,
        check_cancelled: CancelCheck<'_>,
        work: impl FnOnce(ComparedStates<'_>) -> Result<T, rowdiff::RowsError>,
    ) -> Result<T, rowdiff::RowsError> {
        let [old, new] = self.states.each_ref().map(|view| CancellableView { view, check_cancelled });
        let (old, new) = (Side::new(&old)?, Side::new(&new)?);
        let (was, is) = (old.schema()?, new.schema()?);
        let tables = schema::tables(&was)?;
        let new_tables = if was == is { tables.clone() } else { schema::tables(&is)? };
        let is_comparable = self.states[0].page_size() == self.states[1].page_size();
        let (mut parents, comparison);
        if is_comparable {
            parents = Parents::build(&old, &tables)?;
            let state = TablesAt { side: &old, tables: &tables };
            comparison = Comparison::new(state, &new, &self.changed, &mut parents)?;
        } else {
            parents = Parents::default();
            comparison = Comparison::of_all(&old, &new);
        }
        work(ComparedStates {
            was: &was,
            is: &is,
            tables: &tables,
            new_tables: &new_tables,
            comparison,
            parents,
        })
    }

    /// Passes to `take` the tables whose SQL differs, and the changed rows, paired by primary key. `take` can skip
    /// the rest of a table. Rows of dropped tables are omitted. Returns the indexes, views and triggers whose SQL
    /// differs, as JSON: `{KIND: NAME, "was": SQL, "is": SQL}`. Blocks.
    pub fn changes(
        &self,
        check_cancelled: CancelCheck<'_>,
        take: DifferenceVisitor<'_>,
    ) -> Result<Vec<Value>, rowdiff::RowsError> {
        self.compare(check_cancelled, |mut compared| {
            for pair in compared.comparison.pairs(compared.tables, compared.new_tables)? {
                let oriented = match self.is_backwards {
                    true => pair.reversed(),
                    false => pair.clone(),
                };
                let [old, new] = [&pair.old, &pair.new].map(|table| table.as_ref().map(|table| &table.sql));
                if old != new && take(&oriented, None)? == ScanControl::Stop {
                    continue;
                }
                compared.comparison.rows(&pair, &mut compared.parents, |change| {
                    let change = if self.is_backwards { invert(change) } else { change };
                    take(&oriented, Some(&change))
                })?;
            }
            let non_tables =
                objects(compared.was, compared.is).into_iter().filter(|((_, kind, _), _)| *kind != "table");
            Ok(non_tables.filter_map(|(object, sql)| self.altered(object, sql)).collect())
        })
    }

    /// Finds those of `names` whose rows can't be compared. Blocks.
    pub fn look_up(
        &self,
        names: &[String],
        check_cancelled: CancelCheck<'_>,
    ) -> Result<TableLookup, rowdiff::RowsError> {
        if names.is_empty() {
            return Ok(TableLookup::default());
        }
        let (mut ordinary, mut virtual_tables) = (Vec::new(), Vec::new());
        for view in &self.states {
            let objects = Side::new(&CancellableView { view, check_cancelled })?.schema()?;
            ordinary.extend(schema::tables(&objects)?.iter().map(|table| table.name.clone()));
            virtual_tables.extend(objects.into_iter().filter(Object::is_virtual_table).map(|it| it.name));
        }
        let mut lookup = TableLookup::default();
        for name in names {
            let is_in = |tables: &[String]| tables.iter().any(|table| table.eq_ignore_ascii_case(name));
            if !is_in(&ordinary) {
                lookup.without_rows.push(name.clone());
            }
            if is_in(&virtual_tables) {
                lookup.virtual_tables.push(name.clone());
            }
        }
        Ok(lookup)
    }

    /// Describes a schema object if its SQL differs.
    fn altered(&self, (_, kind, name): Key<'_>, (was, is): Sql<'_>) -> Option<Value> {
        let (was, is) = if self.is_backwards { (is, was) } else { (was, is) };
        (was != is).then(|| json!({ kind: name, "was": was, "is": is }))
    }

    /// Returns the differences as JSON. Changed rows are `{"table": NAME, "rows": [["-", VALUE…], ["+", VALUE…]]}`,
    /// with the values as SQL literals. If more than `limit` rows differ, `limit + 1` are listed; `"more": true` means
    /// that the memory limit was reached. A changed schema object is `{KIND: NAME, "was": SQL, "is": SQL}`. Blocks.
    pub fn differences(
        &self,
        limit: usize,
        check_cancelled: CancelCheck<'_>,
    ) -> Result<Vec<Value>, rowdiff::RowsError> {
        self.compare(check_cancelled, |compared| self.list_differences(compared, limit, check_cancelled))
    }

    fn list_differences(
        &self,
        compared: ComparedStates<'_>,
        limit: usize,
        work_limit: CancelCheck<'_>,
    ) -> Result<Vec<Value>, rowdiff::RowsError> {
        let ComparedStates { was, is, tables, new_tables, comparison, mut parents } = compared;
        let of = |tables: &[Arc<Table>], name: &str| tables.iter().find(|table| table.name == name).cloned();
        let formatter = Connection::open_in_memory()?;
        let (mut all, mut rendered_bytes) = (Vec::new(), 0);
        // These sizes count both states of a row, and a record is one.
        let admit = |bytes: usize| {
            work_limit.admit(bytes / 2).map_err(|Cancelled(reason)| rowdiff::RowsError::Read(reason))
        };
        for (object, sql) in objects(was, is) {
            let (_, kind, name) = object;
            let altered = self.altered(object, sql);
            let is_altered = altered.is_some();
            all.extend(altered);
            let pair = comparison.pair(of(tables, name), of(new_tables, name))?;
            let (true, Some(old), Some(new)) = (kind == "table", &pair.old, &pair.new) else { continue };
            let mut found = RowDifferences {
                limit,
                matches_by_values: !is_altered && new.alias.is_none(),
                ..RowDifferences::default()
            };
            let mut take = |change: Change| {
                let next = found.take(if self.is_backwards { invert(change) } else { change });
                // A row that is only buffered takes a fraction of what a rendered one does.
                admit(rendered_bytes + found.size / 4).map(|()| next)
            };
            if is_altered {
                comparison.rows(&pair, &mut parents, &mut take)?;
            } else {
                comparison.changed_records(&pair, &mut parents, &mut take)?;
            }
            let is_truncated = found.size > MAX_BUFFERED_BYTES;
            let [removed, added] = found.finish();
            let (from, to) = if self.is_backwards { (new, old) } else { (old, new) };
            let removed = removed.iter().map(|row| ("-", from, row));
            let rows = removed.chain(added.iter().map(|row| ("+", to, row))).take(limit + 1);
            rendered_bytes += rows.clone().map(|(_, _, row)| row.size()).sum::<usize>();
            admit(rendered_bytes)?;
            let rows: Vec<Value> = rows
                .map(|(mark, table, row)| format_row(&formatter, mark, table, row))
                .collect::<Result<_, _>>()?;
            if !rows.is_empty() {
                let mut found = json!({ "table": name, "rows": rows });
                if is_truncated {
                    found["more"] = json!(true);
                }
                all.push(found);
            }
        }
        Ok(all)
    }
}

/// The inverse change.
fn invert(change: Change) -> Change {
    Change { before: change.after, after: change.before }
}

/// A schema object's sort key: a flag that sorts tables first, the kind, and the name.
type Key<'a> = (bool, &'a str, &'a str);
/// A schema object's SQL in the old state and in the new state.
type Sql<'a> = (Option<&'a str>, Option<&'a str>);

/// The objects of both schemas.
fn objects<'a>(was: &'a [Object], is: &'a [Object]) -> BTreeMap<Key<'a>, Sql<'a>> {
    let mut all = BTreeMap::<Key<'a>, Sql<'a>>::new();
    let is_user_object = |object: &&Object| !object.name.starts_with("sqlite_");
    let key = |object: &'a Object| (object.kind != "table", object.kind.as_str(), object.name.as_str());
    for object in was.iter().filter(is_user_object) {
        all.entry(key(object)).or_default().0 = object.sql.as_deref();
    }
    for object in is.iter().filter(is_user_object) {
        all.entry(key(object)).or_default().1 = object.sql.as_deref();
    }
    all
}

/// The rows of a table that exist in only one of the two states.
#[derive(Default)]
struct RowDifferences {
    limit: usize,
    /// Whether rows are matched by their values alone, as equal rows may have different rowids in the two states.
    matches_by_values: bool,
    removed: Vec<Row>,
    added: Vec<Row>,
    /// For each unmatched row: its order of first appearance, and its count in the new state minus its count in the old
    /// state.
    unmatched: HashMap<Row, (u64, i64)>,
    number: u64,
    size: usize,
}

impl RowDifferences {
    fn take(&mut self, change: Change) -> ScanControl {
        // Equal rows can have different bytes.
        if change.before == change.after {
            return ScanControl::Continue;
        }
        if !self.matches_by_values {
            // Deleted rows are shown first.
            let after = change.after.filter(|_| self.added.len() <= self.limit);
            self.size += change.before.iter().chain(&after).map(Row::size).sum::<usize>();
            self.removed.extend(change.before);
            self.added.extend(after);
            return if self.removed.len() > self.limit || self.size > MAX_BUFFERED_BYTES {
                ScanControl::Stop
            } else {
                ScanControl::Continue
            };
        }
        for (row, surplus) in [(change.before, -1), (change.after, 1)] {
            let Some(row) = row else { continue };
            let row = Row { rowid: 0, ..row };
            let size = row.size();
            self.number += 1;
            match self.unmatched.get_mut(&row) {
                Some((_, count)) if *count == -surplus => {
                    self.unmatched.remove(&row);
                    self.size -= size;
                }
                Some((_, count)) => *count += surplus,
                None => {
                    self.unmatched.insert(row, (self.number, surplus));
                    self.size += size;
                }
            }
        }
        if self.size > MAX_BUFFERED_BYTES { ScanControl::Stop } else { ScanControl::Continue }
    }

    /// The removed and the added rows.
    fn finish(self) -> [Vec<Row>; 2] {
        let (mut removed, mut added) = (self.removed, self.added);
        let mut unmatched: Vec<_> = self.unmatched.into_iter().collect();
        unmatched.sort_by_key(|(_, (number, _))| *number);
        for (row, (_, surplus)) in unmatched {
            let side = if surplus < 0 { &mut removed } else { &mut added };
            let count = usize::try_from(surplus.unsigned_abs()).unwrap_or(usize::MAX);
            side.extend(std::iter::repeat_n(row, count.min(self.limit + 1)));
        }
        [removed, added]
    }
}

/// Formats a row as a JSON array: `mark`, then the values as SQL literals.
fn format_row(
    formatter: &Connection,
    mark: &str,
    table: &Table,
    row: &Row,
) -> Result<Value, rowdiff::RowsError> {
    let mut cells = vec![json!(mark)];
    for column in table.declared() {
        if !table.columns[column].is_generated {
            cells.push(json!(quoted(formatter, &row.values[column])?));
        }
    }
    Ok(Value::Array(cells))
}

/// Formats a value as an SQL literal.
pub(super) fn quoted(formatter: &Connection, value: &rowdiff::Value) -> Result<String, rowdiff::RowsError> {
    let value = schema::value_ref(value);
    let text = formatter.prepare_cached("SELECT quote(?)")?.query_row([value], |row| {
        Ok(String::from_utf8_lossy(row.get_ref(0)?.as_bytes().unwrap_or_default()).into_owned())
    })?;
    Ok(text)
}
