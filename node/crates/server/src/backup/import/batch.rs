//! Inserts rows in batches. Many rows share one INSERT, as each statement has an overhead and other writers wait until
//! the import ends.

use super::{ImportTarget, line_error};
use crate::backup::input::Input;
use serde_json::Value;

/// The maximum number of parameters in a multi-row statement.
const MAX_PARAMETERS: usize = 1000;
/// The maximum number of rows in one request.
const MAX_ROWS: usize = 5000;
/// A request is sent once it has this many bytes of text.
const MAX_BYTES: usize = 1 << 20;

/// Escapes a string that looks like a BLOB literal, which the node would convert to a BLOB. The string gets a prefix
/// character that the INSERT strips with `substr`, and is wrapped in an array to mark it as escaped.
pub(super) fn escape_blob_literal(text: &str) -> Value {
    Value::from(vec![format!("-{text}")])
}

/// The placeholders of a row with escaped values; `None` if no value is escaped.
fn placeholders(row: &[Value]) -> Option<String> {
    let placeholder = |value: &Value| if value.is_array() { "substr(?,2)" } else { "?" };
    let is_plain = !row.iter().any(Value::is_array);
    (!is_plain).then(|| format!("({})", row.iter().map(placeholder).collect::<Vec<_>>().join(",")))
}

/// The rows of the next request.
#[derive(Debug)]
pub(super) struct RowBatch {
    /// The INSERT statement, up to and including `VALUES`.
    insert: String,
    width: usize,
    rows: Vec<(u64, Vec<Value>)>,
    bytes: usize,
}

impl RowBatch {
    /// Creates an empty batch for these columns.
    pub(super) fn new(table: &str, columns: &[String]) -> RowBatch {
        let insert = format!("INSERT INTO {table}({}) VALUES", columns.join(","));
        RowBatch { insert, width: columns.len(), rows: Vec::new(), bytes: 0 }
    }

    /// Adds a row, which begins on this line.
    pub(super) fn push(&mut self, line: u64, row: Vec<Value>) {
        self.bytes += row.iter().filter_map(Value::as_str).map(str::len).sum::<usize>();
        self.rows.push((line, row));
    }

    pub(super) fn is_full(&self) -> bool {
        self.rows.len() >= MAX_ROWS || self.bytes >= MAX_BYTES
    }

    /// A statement that inserts these rows.
    pub(super) fn statement(&self, rows: &[(u64, Vec<Value>)]) -> Value {
        let plain = format!("({})", vec!["?"; self.width].join(","));
        let placeholders: Vec<_> =
            rows.iter().map(|(_, row)| placeholders(row).unwrap_or_else(|| plain.clone())).collect();
        let sql = format!("{}{}", self.insert, placeholders.join(","));
        let values = rows.iter().flat_map(|(_, row)| row).map(|value| value.get(0).unwrap_or(value).clone());
        std::iter::once(Value::from(sql)).chain(values).collect()
    }

    /// Inserts the batch, and returns its number of rows. A row that is rejected fails the import.
    pub(super) fn send<T: ImportTarget>(&mut self, target: &mut T, input: &Input) -> Result<u64, T::Error> {
        if self.rows.is_empty() {
            return Ok(0);
        }
        let rows_per_statement = (MAX_PARAMETERS / self.width.max(1)).max(1);
        let statements: Vec<Value> =
            self.rows.chunks(rows_per_statement).map(|rows| self.statement(rows)).collect();
        if let Some((at, why)) = target.run(&statements)? {
            // The failed statement had no effect. To find the offending row, insert its rows one by one.
            let rows = self.rows.chunks(rows_per_statement).nth(at).unwrap_or_default();
            let single_rows: Vec<Value> =
                rows.iter().map(|row| self.statement(std::slice::from_ref(row))).collect();
            let (at, why) = target.run(&single_rows)?.unwrap_or((0, why));
            let line = rows.get(at).map_or(0, |(line, _)| *line);
            return Err(line_error(input, line, &why).into());
        }
        let count = self.rows.len() as u64;
        self.rows.clear();
        self.bytes = 0;
        Ok(count)
    }
}
