//! Interprets the records of a table, and identifies its rows.

use super::page::Value;
use std::cmp::Ordering;

/// A table, as its SQL defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Its name.
    pub name: String,
    /// The table's root page.
    pub(crate) root: u32,
    /// The table's CREATE statement.
    pub sql: String,
    /// The stored columns, in the order of the record.
    pub columns: Vec<Column>,
    /// The column that is an alias of the rowid, if there is one.
    pub alias: Option<usize>,
    /// The columns of the primary key.
    pub key: Vec<usize>,
    /// For a WITHOUT ROWID table, the sort order of each key column. The key columns come first in the record.
    pub order: Option<Vec<SortOrder>>,
}

/// A stored column of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// The declared type; empty if the column has none.
    pub declared_type: String,
    /// The column's position in the record. A key may store a column twice, with different collations.
    pub(crate) field: usize,
    /// Whether the column has REAL affinity: SQLite stores integral values as integers, and reads them as reals.
    pub(crate) is_real: bool,
    /// Whether this is a stored generated column.
    pub is_generated: bool,
    /// The column's position in the table definition. A WITHOUT ROWID table stores its columns in a different order.
    pub(crate) position: u32,
    /// The value in rows that were written before the column was added.
    pub default: Value,
}

/// How a column of a key sorts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortOrder {
    pub(crate) collation: String,
    /// Whether the column sorts in descending order.
    pub(crate) is_descending: bool,
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Row {
    /// 0 in a table without rowids.
    pub rowid: i64,
    /// One value for each column in [`Table::columns`].
    pub values: Vec<Value>,
}

/// A row that was changed, inserted or deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The old row; `None` if it was inserted.
    pub before: Option<Row>,
    /// The new row; `None` if it was deleted.
    pub after: Option<Row>,
}

/// Identifies a row: its primary key, or the rowid.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Key {
    Rowid(i64),
    Columns(Vec<Value>),
}

impl Key {
    /// The approximate size of its values in memory.
    pub(super) fn size(&self) -> usize {
        match self {
            Key::Rowid(_) => 0,
            Key::Columns(values) => values.iter().map(Value::size).sum(),
        }
    }
}

/// Compares strings by one of SQLite's built-in collations. An app's own collation is treated as BINARY, so more of the
/// table may be read than necessary.
fn collate(collation: &str, a: &[u8], b: &[u8]) -> Ordering {
    let lower = |text: &[u8]| text.to_ascii_lowercase();
    let trimmed = |text: &[u8]| text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    match collation {
        _ if collation.eq_ignore_ascii_case("NOCASE") => lower(a).cmp(&lower(b)),
        _ if collation.eq_ignore_ascii_case("RTRIM") => a[..trimmed(a)].cmp(&b[..trimmed(b)]),
        _ => a.cmp(b),
    }
}

impl Table {
    /// Whether the table's rows are identified by rowid alone.
    pub(super) fn is_by_rowid(&self) -> bool {
        self.order.is_none() && (self.alias.is_some() || self.key.is_empty())
    }

    /// Compares two records of a table without rowids.
    pub(super) fn compare(&self, a: &[Value], b: &[Value]) -> Ordering {
        let mut orders = self.order.iter().flatten().zip(a.iter().zip(b)).map(|(sorted, (a, b))| {
            let order = a.order(b, |a, b| collate(&sorted.collation, a, b));
            if sorted.is_descending { order.reverse() } else { order }
        });
        orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    }

    pub(super) fn row(&self, rowid: i64, mut record: Vec<Value>) -> Row {
        let mut take =
            |field: usize| record.get_mut(field).map(|value| std::mem::replace(value, Value::Null));
        let values = self.columns.iter().enumerate().map(|(n, column)| match take(column.field) {
            _ if self.alias == Some(n) => Value::Integer(rowid),
            Some(Value::Integer(number)) if column.is_real => Value::real(number as f64),
            Some(value) => value,
            None => column.default.clone(),
        });
        Row { rowid, values: values.collect() }
    }

    pub(super) fn key_of(&self, row: &Row) -> Key {
        let key: Vec<_> = self.key.iter().filter_map(|column| row.values.get(*column).cloned()).collect();
        // A primary key may be NULL in more than one row.
        if key.is_empty() || key.contains(&Value::Null) { Key::Rowid(row.rowid) } else { Key::Columns(key) }
    }

    /// A row's columns in the order of their declaration, as indexes into [`Row::values`].
    pub fn declared(&self) -> Vec<usize> {
        let mut columns: Vec<usize> = (0..self.columns.len()).collect();
        columns.sort_by_key(|column| self.columns[*column].position);
        columns
    }
}

impl Row {
    /// The row's approximate size in memory.
    pub fn size(&self) -> usize {
        self.values.iter().map(Value::size).sum()
    }
}
