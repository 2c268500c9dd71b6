//! Undoes the changes of one table's rows.
//!
//! A row is identified by its primary key, or by its rowid if it has none. An inserted or updated row is undone only if
//! it still has exactly the values that the change gave it, and a deleted row only if its key is free. All other rows
//! are skipped. Every changed row is removed before any is restored, so the undo works even if rows have swapped unique
//! values.

use super::catalog::{Columns, column_list, display_key, values};
use super::{EARLIER, MAIN, RevertError, UNTIL};
use crate::sql::words::words;
use quire_node_rowdiff::schema::value_ref;
use quire_node_rowdiff::{Change, Row, Table, Value};
use quire_node_util::keywords::identifier;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, params_from_iter};
use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

/// The maximum number of skipped rows that are listed for a table.
const MAX_LISTED: usize = 1000;

/// The result for a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Undone {
    pub table: String,
    /// The number of rows that were undone.
    pub rows: u64,
    /// The number of rows that stay as they are.
    pub skipped: u64,
    /// The keys of the first skipped rows, each with the reason.
    pub skipped_rows: Vec<(Vec<Value>, SkipReason)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    Changed,
    Deleted,
    KeyReused,
    AlreadyUndone,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SkipReason::Changed => "changed again since",
            SkipReason::Deleted => "deleted since",
            SkipReason::KeyReused => "a later row has its key",
            SkipReason::AlreadyUndone => "already as it was",
        })
    }
}

/// The next step in undoing a change. Each step is a pass over the changes of all tables, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UndoStep {
    /// Compares the changed row with the current row, before any trigger can modify it.
    Compare,
    Delete,
    /// Changes the row in place, as triggers expect.
    Update,
    Insert,
    /// Inserts a row whose rowid is taken. This step comes last, as SQLite might assign a rowid that another row needs.
    Relocate,
    Done,
}

/// A table whose rows are undone.
pub(super) struct UndoTarget {
    table: Arc<Table>,
    /// The positions in a [`Row`] of the columns that aren't generated.
    columns: Vec<usize>,
    sql: Statements,
    has_triggers: bool,
    /// The next step of each change. Every pass delivers the same changes in the same order.
    steps: Vec<UndoStep>,
    position: usize,
    /// Hashes of the undo's own writes to this table, to tell them from those of triggers; `None` if no trigger writes
    /// it.
    own_writes: Option<(RandomState, HashSet<u64>)>,
    /// The number of rows that were restored with a new rowid.
    pub(super) relocated: u64,
    /// Whether the primary key's collation may differ from the app's.
    pub(super) has_suspect_key: bool,
    /// Such a key, for which a search has found no row, or one with other text.
    pub(super) unmatched_key: Option<String>,
    pub(super) undone: Undone,
    pub(super) insertions: UndoProgress,
    pub(super) deletions: UndoProgress,
}

/// The outcome of undoing a table's insertions, or its deletions.
#[derive(Default)]
pub(super) struct UndoProgress {
    pub(super) is_any_undone: bool,
    pub(super) is_any_changed: bool,
    /// The key of a row that a later write kept from being undone.
    pub(super) blocked: Option<String>,
}

struct Statements {
    /// Statements that still need a condition: `by_key` or `by_rowid`.
    select: String,
    update: String,
    delete: String,
    by_key: String,
    by_rowid: String,
    /// The first parameter is the rowid, unless a column is the rowid's alias or the table has no rowid.
    insert: String,
    insert_with_new_rowid: String,
}

impl UndoTarget {
    /// `has_triggers` is true if the table's triggers will fire, and `is_logged` if a `TriggerLog` watches the table.
    pub(super) fn new(
        db: &Connection,
        table: Arc<Table>,
        has_triggers: bool,
        is_logged: bool,
    ) -> Result<UndoTarget, RevertError> {
        let columns: Vec<usize> =
            table.declared().into_iter().filter(|at| !table.columns[*at].is_generated).collect();
        let names: Vec<String> = columns.iter().map(|at| table.columns[*at].name.clone()).collect();
        let rowid = match Columns::of(db, MAIN, &table.name)?.rowid {
            None if has_hidden_rowid(&table) => return Err(RevertError::NoRowid(table.name.clone())),
            rowid => rowid.unwrap_or_default(),
        };
        // Override the table's own ON CONFLICT clauses, which could replace a later row or ignore the restored one.
        // `OR ABORT` also overrides the clauses of statements in triggers, so it is left out where it isn't needed.
        let has_conflict_clause = words(&table.sql)
            .zip(words(&table.sql).skip(1))
            .any(|(on, conflict)| on.is("on") && conflict.is("conflict"));
        let abort = if has_conflict_clause { " OR ABORT" } else { "" };
        let (name, list, placeholders) = (
            format!("{MAIN}.{}", identifier(&table.name)),
            column_list("", &names),
            vec!["?"; names.len()].join(", "),
        );
        let insert_with_new_rowid = format!("INSERT{abort} INTO {name}({list}) VALUES ({placeholders})");
        let term = |at: &usize| format!("{} = ?", identifier(&table.columns[*at].name));
        let sql = Statements {
            select: format!("SELECT {list} FROM {name}"),
            update: format!(
                "UPDATE{abort} {name} SET {}",
                columns.iter().map(term).collect::<Vec<_>>().join(", ")
            ),
            delete: format!("DELETE FROM {name}"),
            by_key: key_condition(db, &table)?,
            by_rowid: format!("{rowid} = ?"),
            insert: match has_hidden_rowid(&table) {
                true => format!("INSERT{abort} INTO {name}({rowid}, {list}) VALUES (?, {placeholders})"),
                false => insert_with_new_rowid.clone(),
            },
            insert_with_new_rowid,
        };
        let (undone, own_writes) =
            (Undone { table: table.name.clone(), ..Undone::default() }, is_logged.then(Default::default));
        Ok(UndoTarget {
            table,
            columns,
            sql,
            has_triggers,
            steps: Vec::new(),
            position: 0,
            own_writes,
            relocated: 0,
            has_suspect_key: false,
            unmatched_key: None,
            undone,
            insertions: UndoProgress::default(),
            deletions: UndoProgress::default(),
        })
    }

    /// Whether the rowids of a table without a primary key may have changed since the undone commits. `VACUUM`
    /// renumbers the rows of a table without indexes, and its only trace is a new schema version.
    pub(super) fn may_be_renumbered(&self, db: &Connection) -> rusqlite::Result<bool> {
        let version = |schema: &str| {
            db.query_row(&format!("PRAGMA {schema}.schema_version"), [], |row| row.get::<_, i64>(0))
        };
        let has_index = |schema: &str| {
            db.prepare("SELECT 1 FROM pragma_index_list(?1, ?2)")?.exists([&self.table.name, schema])
        };
        if !self.table.key.is_empty()
            || version(EARLIER)? == version(MAIN)?
            || has_index(UNTIL)? && has_index(MAIN)?
        {
            return Ok(false);
        }
        let Columns { mut writable, rowid, .. } = Columns::of(db, MAIN, &self.table.name)?;
        writable.extend(rowid.map(str::to_owned));
        let equal: Vec<String> =
            writable.iter().map(|name| format!("n.{0} IS u.{0} COLLATE BINARY", identifier(name))).collect();
        let (table, equal) = (identifier(&self.table.name), equal.join(" AND "));
        let moved = format!(
            "SELECT 1 FROM {UNTIL}.{table} AS u WHERE NOT EXISTS (SELECT 1 FROM {MAIN}.{table} AS n WHERE {equal})"
        );
        db.prepare(&moved)?.exists([])
    }

    /// Starts the pass for `step`. Returns whether any change needs that step.
    pub(super) fn begin_pass(&mut self, step: UndoStep) -> bool {
        self.position = 0;
        step == UndoStep::Compare || self.steps.contains(&step)
    }

    /// Advances to the next change, and runs `step` if it is that change's next step.
    pub(super) fn apply(
        &mut self,
        db: &Connection,
        step: UndoStep,
        change: &Change,
    ) -> Result<(), RevertError> {
        if step == UndoStep::Compare {
            self.steps.push(step);
        }
        let at = self.position;
        self.position += 1;
        if self.steps.get(at) != Some(&step) {
            return Ok(());
        }
        let Some(row) = change.after.as_ref().or(change.before.as_ref()) else { return Ok(()) };
        if self.has_suspect_key && !self.is_search_exact(db, step, change, row)? {
            self.unmatched_key = Some(display_key(&self.key(row)));
        }
        let result = self.run_step(db, step, change, row)?;
        let blocked = result
            .is_err_and(|reason| reason != SkipReason::AlreadyUndone)
            .then(|| display_key(&self.key(row)));
        if change.before.is_none() || change.after.is_none() {
            let progress = if change.before.is_none() { &mut self.insertions } else { &mut self.deletions };
            progress.is_any_undone |= result == Ok(UndoStep::Done);
            progress.is_any_changed |= result == Err(SkipReason::Changed);
            progress.blocked = progress.blocked.take().or(blocked);
        }
        self.steps[at] = match result {
            Ok(next) => {
                self.undone.rows += u64::from(next == UndoStep::Done);
                next
            }
            Err(reason) => {
                self.undone.skipped += 1;
                if self.undone.skipped_rows.len() < MAX_LISTED {
                    self.undone.skipped_rows.push((self.key(row), reason));
                }
                UndoStep::Done
            }
        };
        Ok(())
    }

    /// Returns the next step, or why the change is skipped. `last` is the change's last version of the row.
    fn run_step(
        &mut self,
        db: &Connection,
        step: UndoStep,
        change: &Change,
        last: &Row,
    ) -> Result<Result<UndoStep, SkipReason>, RevertError> {
        let before = change.before.as_ref();
        Ok(Ok(match (step, before) {
            (UndoStep::Compare, _) if change.after.is_none() => UndoStep::Insert,
            (UndoStep::Compare, _) => match self.find(db, last)? {
                Some(now) if !self.matches_row(&now, last) => {
                    let is_undone = before.is_some_and(|before| self.matches_row(&now, before));
                    return Ok(Err(if is_undone { SkipReason::AlreadyUndone } else { SkipReason::Changed }));
                }
                Some(_) if self.has_triggers && before.is_some() => UndoStep::Update,
                Some(_) => UndoStep::Delete,
                None => return Ok(Err(SkipReason::Deleted)),
            },
            (UndoStep::Delete, _) => {
                let (condition, key) = self.condition(last);
                let sql = format!("{} WHERE {condition}", self.sql.delete);
                // A trigger may have deleted the row already.
                if self.write(db, "delete", &sql, key, last)? == 0 && self.find(db, last)?.is_some() {
                    return Err(self.prevented_error(last));
                }
                if before.is_some() { UndoStep::Insert } else { UndoStep::Done }
            }
            (UndoStep::Update, Some(before)) => {
                let (condition, key) = self.condition(last);
                let sql = format!("{} WHERE {condition}", self.sql.update);
                self.restore(db, "update", &sql, self.values(before).into_iter().chain(key).collect(), last)?
            }
            (UndoStep::Insert, Some(before)) => {
                let is_deleted = change.after.is_none();
                match self.find(db, before)? {
                    Some(now) if is_deleted && self.matches_row(&now, before) => {
                        return Ok(Err(SkipReason::AlreadyUndone));
                    }
                    Some(_) if is_deleted && self.primary_key(before).is_some() => {
                        return Ok(Err(SkipReason::KeyReused));
                    }
                    _ if !has_hidden_rowid(&self.table) => {
                        self.restore(db, "insert", &self.sql.insert.clone(), self.values(before), before)?
                    }
                    _ if self.select(db, &self.sql.by_rowid, &[Value::Integer(before.rowid)])?.is_some() => {
                        UndoStep::Relocate
                    }
                    _ => {
                        let values =
                            [Value::Integer(before.rowid)].into_iter().chain(self.values(before)).collect();
                        self.restore(db, "insert", &self.sql.insert.clone(), values, before)?
                    }
                }
            }
            (UndoStep::Relocate, Some(before)) => {
                self.relocated += 1;
                self.restore(
                    db,
                    "insert",
                    &self.sql.insert_with_new_rowid.clone(),
                    self.values(before),
                    before,
                )?
            }
            _ => UndoStep::Done,
        }))
    }

    /// Runs a statement that must write the row.
    fn restore(
        &mut self,
        db: &Connection,
        action: &str,
        sql: &str,
        values: Vec<Value>,
        row: &Row,
    ) -> Result<UndoStep, RevertError> {
        if self.write(db, action, sql, values, row)? == 0 {
            Err(self.prevented_error(row))
        } else {
            Ok(UndoStep::Done)
        }
    }

    fn write(
        &mut self,
        db: &Connection,
        action: &str,
        sql: &str,
        values: Vec<Value>,
        row: &Row,
    ) -> Result<usize, RevertError> {
        let written = db.prepare_cached(sql)?.execute(parameters(&values)).map_err(|error| {
            match error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) {
                true => RevertError::Conflict {
                    table: self.table.name.clone(),
                    key: display_key(&self.key(row)),
                    error,
                },
                false => error.into(),
            }
        })?;
        if written > 0 && self.own_writes.is_some() {
            let key = match action == "insert" && self.table.key.is_empty() {
                true => vec![Value::Integer(db.last_insert_rowid())],
                false => self.key(row),
            };
            if let Some((hasher, hashes)) = &mut self.own_writes {
                hashes.insert(hasher.hash_one((action, key.as_slice())));
            }
        }
        Ok(written)
    }

    /// Whether the undo itself made a logged change. Returns true only once for each write.
    pub(super) fn take_own_write(&mut self, action: &str, key: &[Value]) -> bool {
        self.own_writes
            .as_mut()
            .is_some_and(|(hasher, hashes)| hashes.remove(&hasher.hash_one((action, key))))
    }

    fn prevented_error(&self, row: &Row) -> RevertError {
        RevertError::Prevented { table: self.table.name.clone(), key: display_key(&self.key(row)) }
    }

    /// The current row with the same key or rowid as `row`.
    fn find(&self, db: &Connection, row: &Row) -> rusqlite::Result<Option<Vec<Value>>> {
        let (condition, key) = self.condition(row);
        self.select(db, condition, &key)
    }

    /// Whether the search by key that `step` makes has the same result under any collation. A row that an insertion
    /// misses would be a duplicate in the key's index, which is checked later.
    fn is_search_exact(
        &self,
        db: &Connection,
        step: UndoStep,
        change: &Change,
        row: &Row,
    ) -> rusqlite::Result<bool> {
        if step == UndoStep::Compare && change.after.is_none() {
            return Ok(true);
        }
        let Some(found) = self.find(db, row)? else {
            return Ok(matches!(step, UndoStep::Insert | UndoStep::Relocate));
        };
        let mut key = self.columns.iter().zip(found).filter(|(at, _)| self.table.key.contains(at));
        Ok(key.all(|(at, value)| value == row.values[*at]))
    }

    fn select(
        &self,
        db: &Connection,
        condition: &str,
        key: &[Value],
    ) -> rusqlite::Result<Option<Vec<Value>>> {
        let mut select = db.prepare_cached(&format!("{} WHERE {condition}", self.sql.select))?;
        select.query_row(parameters(key), |row| values(row, 0..self.columns.len())).optional()
    }

    fn condition(&self, row: &Row) -> (&str, Vec<Value>) {
        match self.primary_key(row) {
            Some(key) => (&self.sql.by_key, key),
            None => (&self.sql.by_rowid, vec![Value::Integer(row.rowid)]),
        }
    }

    /// The primary key, if it identifies the row: SQLite allows several rows to have NULL in the key.
    fn primary_key(&self, row: &Row) -> Option<Vec<Value>> {
        Some(self.key(row)).filter(|key| !self.table.key.is_empty() && !key.contains(&Value::Null))
    }

    /// The primary key or rowid that identifies a row in messages.
    fn key(&self, row: &Row) -> Vec<Value> {
        match self.table.key.as_slice() {
            [] => vec![Value::Integer(row.rowid)],
            key => key.iter().map(|at| row.values[*at].clone()).collect(),
        }
    }

    fn values(&self, row: &Row) -> Vec<Value> {
        self.columns.iter().map(|at| row.values[*at].clone()).collect()
    }

    /// Compares values and their types; in SQL, 1 equals 1.0.
    fn matches_row(&self, values: &[Value], row: &Row) -> bool {
        values.iter().eq(self.columns.iter().map(|at| &row.values[*at]))
    }
}

/// Whether rows have a rowid that isn't one of their columns.
fn has_hidden_rowid(table: &Table) -> bool {
    table.order.is_none() && table.alias.is_none()
}

/// Builds the condition that matches a primary key. It uses the collations of the key's index, which may differ from
/// those of the columns.
fn key_condition(db: &Connection, table: &Table) -> rusqlite::Result<String> {
    let mut select = db.prepare_cached(
        "SELECT c.coll FROM pragma_index_list(?1, 'main') AS i, pragma_index_xinfo(i.name, 'main') AS c \
         WHERE i.origin = 'pk' AND c.key AND c.name = ?2",
    )?;
    let mut terms = Vec::new();
    for name in table.key.iter().map(|at| &table.columns[*at].name) {
        let collation: Option<String> = select.query_row([&table.name, name], |row| row.get(0)).optional()?;
        let collate = collation.map(|name| format!(" COLLATE {}", identifier(&name))).unwrap_or_default();
        terms.push(format!("{} = ?{collate}", identifier(name)));
    }
    Ok(terms.join(" AND "))
}

fn parameters(values: &[Value]) -> impl rusqlite::Params {
    params_from_iter(values.iter().map(value_ref))
}
