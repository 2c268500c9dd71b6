//! Formats the difference between two states as JSON: each changed row once, with its old and new values.

use super::changes::ChangeFilter;
use super::diff::{CancelCheck, Diff, quoted};
use quire_node_rowdiff::{self as rowdiff, Change, Pair, Row, ScanControl, Table, Value};
use quire_node_util::text::hex;
use rusqlite::Connection;
use serde_json::{Value as Json, json};
use std::sync::Arc;

/// The maximum total size of the rows in the output; further rows are only counted.
const MAX_ROW_BYTES: usize = 16 << 20;

/// A table that differs.
struct TableDiff {
    pair: Pair,
    is_altered: bool,
    inserted: u64,
    updated: u64,
    deleted: u64,
    rows: Vec<Json>,
}

impl Diff {
    /// Returns the differences as JSON. Each table is
    /// `{"table", "columns", "inserted", "updated", "deleted", "rows": [{"key", "was", "is"}]}`, with at most `limit`
    /// rows and the values as SQL literals, plus `"sql": {"was", "is"}` if its definition differs. Any other schema
    /// object is `{KIND: NAME, "was": SQL, "is": SQL}`. Blocks.
    pub fn paired(
        &self,
        filter: &ChangeFilter,
        limit: usize,
        check_cancelled: CancelCheck<'_>,
    ) -> Result<Vec<Json>, rowdiff::RowsError> {
        let formatter = Connection::open_in_memory()?;
        let (mut all, mut row_bytes) = (Vec::<TableDiff>::new(), 0);
        let non_tables = self.changes(check_cancelled, &mut |pair, change| {
            if !filter.has_table(pair) {
                return Ok(ScanControl::Stop);
            }
            if change.is_some_and(|change| !filter.has(pair, change)) {
                return Ok(ScanControl::Continue);
            }
            let name = |pair: &Pair| name(pair).to_owned();
            if all.last().is_none_or(|last| name(&last.pair) != name(pair)) {
                all.push(TableDiff::new(pair, change.is_none()));
            }
            let (Some(found), Some(change)) = (all.last_mut(), change) else {
                return Ok(ScanControl::Continue);
            };
            found.count(change);
            if found.rows.len() < limit && row_bytes < MAX_ROW_BYTES {
                row_bytes +=
                    [&change.before, &change.after].into_iter().flatten().map(Row::size).sum::<usize>();
                // Rendering takes a little over twice the memory of comparing, and `row_bytes` counts both states.
                let admitted = check_cancelled.admit(row_bytes + row_bytes / 10);
                admitted.map_err(|why| rowdiff::RowsError::Read(why.to_string()))?;
                found.rows.push(row(&formatter, pair, change)?);
            }
            Ok(ScanControl::Continue)
        })?;
        let mut found: Vec<Json> = all.into_iter().map(TableDiff::finish).collect();
        if filter.tables.is_empty() {
            found.extend(non_tables);
        }
        Ok(found)
    }
}

/// A table's name in the new state, or in the old state if it was dropped.
pub fn name(pair: &Pair) -> &str {
    pair.new.as_ref().or(pair.old.as_ref()).map_or("", |table| &table.name)
}

impl TableDiff {
    fn new(pair: &Pair, is_altered: bool) -> TableDiff {
        TableDiff { pair: pair.clone(), is_altered, inserted: 0, updated: 0, deleted: 0, rows: Vec::new() }
    }

    fn count(&mut self, change: &Change) {
        let number = match (&change.before, &change.after) {
            (None, _) => &mut self.inserted,
            (_, None) => &mut self.deleted,
            _ => &mut self.updated,
        };
        *number += 1;
    }

    fn finish(self) -> Json {
        let Pair { old, new, .. } = &self.pair;
        let mut found = json!({
            "table": name(&self.pair),
            "columns": new.as_ref().or(old.as_ref()).map_or_else(Vec::new, |table| columns(table)),
            "inserted": self.inserted, "updated": self.updated, "deleted": self.deleted, "rows": self.rows,
        });
        if self.is_altered {
            let sql = |table: &Option<Arc<Table>>| table.as_ref().map(|table| table.sql.clone());
            found["sql"] = json!({ "was": sql(old), "is": sql(new) });
        }
        found
    }
}

/// The names of a table's columns, except generated columns.
fn columns(table: &Table) -> Vec<&str> {
    let ordinary_columns =
        table.declared().into_iter().map(|at| &table.columns[at]).filter(|column| !column.is_generated);
    ordinary_columns.map(|column| column.name.as_str()).collect()
}

fn row(formatter: &Connection, pair: &Pair, change: &Change) -> Result<Json, rowdiff::RowsError> {
    let Some(latest) = pair.new.as_ref().or(pair.old.as_ref()) else { return Ok(Json::Null) };
    // Show both versions of the row with the latest columns, as the table may have been altered.
    let side = |row: &Option<Row>, is_mapped: bool| -> Result<Json, rowdiff::RowsError> {
        let Some(row) = row else { return Ok(Json::Null) };
        let ordinary_columns = latest.declared().into_iter().filter(|at| !latest.columns[*at].is_generated);
        let values = ordinary_columns.map(|at| {
            let at = if is_mapped { pair.sources[at] } else { Some(at) };
            at.map(|at| quoted(formatter, &row.values[at])).transpose()
        });
        Ok(json!(values.collect::<Result<Vec<_>, _>>()?))
    };
    let (was, is) = (side(&change.before, pair.new.is_some())?, side(&change.after, false)?);
    Ok(json!({ "key": key_of(pair, change), "was": was, "is": is }))
}

/// A changed row's key after the change, or before it if the row was deleted.
pub(crate) fn key_of(pair: &Pair, change: &Change) -> Option<Vec<String>> {
    let last = pair.new.as_ref().zip(change.after.as_ref());
    let (table, row) = last.or(pair.old.as_ref().zip(change.before.as_ref()))?;
    key(table, row)
}

/// The `key` by which a request identifies this row; `None` if no text can express it.
fn key(table: &Table, row: &Row) -> Option<Vec<String>> {
    if table.key.is_empty() {
        return Some(vec![row.rowid.to_string()]);
    }
    table.key.iter().map(|column| key_text(row.values.get(*column)?)).collect()
}

/// Formats the value of one key column, as requests write it.
pub fn key_text(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Integer(number) => Some(number.to_string()),
        Value::Real(bits) => Some(f64::from_bits(*bits).to_string()),
        Value::Text(bytes) => String::from_utf8(bytes.clone()).ok(),
        Value::Blob(bytes) => Some(format!("x'{}'", hex(bytes))),
    }
}
