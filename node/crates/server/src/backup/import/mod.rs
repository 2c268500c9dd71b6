//! Imports text files such as CSV into a table, atomically, for `.import`, `quire db import` and the console.
//!
//! The file is read twice. The first pass detects its format and its columns, and checks that all rows fit
//! ([`Plan::new`]), while other writers continue. The second pass inserts the rows, a few thousand at a time
//! ([`Plan::load`]). An unquoted field with the text that printed results use for NULL is read as NULL, so that a table
//! that was printed as CSV is read back unchanged.

mod batch;
mod columns;
mod dialect;
mod numbers;
mod plan;
mod rows;
mod staged;

use crate::backup::input::Input;
use crate::sql::bindings::blob_literal;
use batch::RowBatch;
use encoding_rs::Encoding;
pub use numbers::Commas;
pub use plan::{Plan, looks_like_rows};
use quire_node_util::keywords::quoted;
use rows::{Field, TextRow, TextRows};
use serde_json::{Value, json};
pub(crate) use staged::{ImportJob, import};
use std::io::BufRead;

/// Why an import has failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file can't be read or imported. The message is for the user.
    #[error("{0}")]
    Invalid(String),
    /// The import was cancelled or timed out.
    #[error("interrupted")]
    Interrupted,
}

impl ImportError {
    fn invalid(text: impl Into<String>) -> ImportError {
        ImportError::Invalid(text.into())
    }
}

/// The transaction into which rows are imported.
pub trait ImportTarget {
    /// The target's error type, which can also hold an [`ImportError`].
    type Error: From<ImportError>;

    /// Runs statements with their parameters. If a statement fails, it has no effect, and its index and error are
    /// returned.
    fn run(&mut self, statements: &[Value]) -> Result<Option<(usize, String)>, Self::Error>;
}

/// The user's options for a file.
#[derive(Debug, Default)]
pub struct ImportOptions {
    /// The destination table.
    pub table: String,
    /// The column separator; detected if not given.
    pub separator: Option<u8>,
    /// Whether the first row has headings; detected if not given.
    pub has_header: Option<bool>,
    /// Rows to skip at the beginning.
    pub skip: u64,
    /// The file's encoding; UTF-8 if not given. A byte-order mark overrides it.
    pub encoding: Option<&'static Encoding>,
    /// The meaning of commas in numbers; detected if not given.
    pub commas: Option<Commas>,
    /// The text that means NULL when it is unquoted.
    pub null: String,
    /// Whether to delete the table's existing rows first.
    pub does_replace: bool,
    /// Whether a file without rows adds nothing to an existing table, as in SQLite's shell, instead of failing.
    pub may_be_empty: bool,
}

/// An invalid option of an import.
#[derive(Debug, thiserror::Error)]
pub enum ImportOptionError {
    /// The separator is neither one ASCII character nor `tab`.
    #[error("columns can't be separated by {0:?}; give one ASCII character, or tab")]
    Separator(String),
    /// The name of the encoding is unknown.
    #[error("there is no encoding {0:?}; give one such as utf-8, utf-16le or windows-1252")]
    Encoding(String),
}

/// Parses a column separator.
pub fn separator(given: &str) -> Result<u8, ImportOptionError> {
    match given.as_bytes() {
        b"\\t" | b"tab" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !matches!(byte, b'"' | b'\n' | b'\r') => Ok(*byte),
        _ => Err(ImportOptionError::Separator(given.to_owned())),
    }
}

/// Looks up an encoding by name.
pub fn encoding(name: &str) -> Result<&'static Encoding, ImportOptionError> {
    let found = Encoding::for_label(name.as_bytes());
    found.ok_or_else(|| ImportOptionError::Encoding(name.to_owned()))
}

/// A column of the table that receives the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportColumn {
    /// The name, without quotes.
    pub name: String,
    /// The column's declared type.
    pub kind: String,
    /// The meaning of commas in the column's numbers, if they contain commas.
    pub commas: Option<Commas>,
}

impl ImportColumn {
    /// Whether the column converts text to numbers, by SQLite's affinity rules.
    fn is_number(&self) -> bool {
        let kind = self.kind.to_ascii_uppercase();
        let has = |words: &[&str]| words.iter().any(|word| kind.contains(word));
        has(&["INT"]) || !(kind.is_empty() || has(&["CHAR", "CLOB", "TEXT", "BLOB"]))
    }
}

fn line_error(input: &Input, line: u64, why: &dyn std::fmt::Display) -> ImportError {
    ImportError::invalid(format!("{}: line {line}: {why}; nothing is imported", input.name))
}

fn next_row(input: &Input, rows: &mut TextRows<impl BufRead>) -> Result<Option<TextRow>, ImportError> {
    rows.next().map_err(|error| ImportError::invalid(format!("{}: {error}", input.name)))
}

impl Plan<'_> {
    /// Inserts all rows, and reports the size of each batch to `progress`. Returns the total.
    pub fn load<T: ImportTarget>(&self, target: &mut T, progress: &dyn Fn(u64)) -> Result<u64, T::Error> {
        let table = quoted(&self.options.table);
        let mut setup = Vec::new();
        if self.is_new {
            let column =
                |(_, column): &(usize, ImportColumn)| format!("{} {}", quoted(&column.name), column.kind);
            let columns: Vec<_> = self.columns.iter().map(column).collect();
            setup.push(json!(format!("CREATE TABLE {table}({})", columns.join(", "))));
        } else if self.options.does_replace {
            setup.push(json!(format!("DELETE FROM {table}")));
        }
        if !setup.is_empty()
            && let Some((_, why)) = target.run(&setup)?
        {
            return Err(
                ImportError::invalid(format!("{}: {why}; nothing is imported", self.input.name)).into()
            );
        }
        if self.rows == 0 {
            return Ok(0);
        }
        let names: Vec<_> = self.columns.iter().map(|(_, column)| quoted(&column.name)).collect();
        let mut batch = RowBatch::new(&table, &names);

        let read_error =
            |error: std::io::Error| ImportError::invalid(format!("{}: {error}", self.input.name));
        let mut rows = TextRows::new(self.input.text(self.encoding).map_err(read_error)?, self.dialect);
        for _ in 0..self.leading_rows {
            next_row(self.input, &mut rows)?;
        }
        let mut count = 0;
        loop {
            let row = next_row(self.input, &mut rows)?;
            let is_end = row.is_none();
            if let Some(row) = row.filter(|row| !self.width.skips(row)) {
                // The file may have changed since the first pass.
                self.width.check(&row).map_err(|why| line_error(self.input, row.line, &why))?;
                batch.push(row.line, self.values(row));
            }
            if is_end || batch.is_full() {
                let sent = batch.send(target, self.input)?;
                count += sent;
                progress(sent);
            }
            if is_end {
                return Ok(count);
            }
        }
    }

    /// Converts a row's fields to the values of the table's columns.
    fn values(&self, mut row: TextRow) -> Vec<Value> {
        let value = |(at, column): &(usize, ImportColumn)| match row.fields.get_mut(*at) {
            Some(field) => self.value(*at, field, column),
            None => Value::Null,
        };
        self.columns.iter().map(value).collect()
    }

    fn value(&self, at: usize, field: &mut Field, column: &ImportColumn) -> Value {
        let mut text = std::mem::take(&mut field.text);
        let is_quoted = field.is_quoted && !self.style.quotes_all();
        if at > 0 && !field.is_quoted && self.style.spaces {
            text = text.trim_start_matches(' ').to_owned();
        }
        if let Some(number) = column.commas.and_then(|commas| commas.read(&text)) {
            return Value::String(number);
        }
        // In a numeric column, an empty field means NULL.
        let is_missing = text.is_empty() && column.is_number();
        if is_missing || (!is_quoted && text == self.options.null) {
            Value::Null
        } else if field.is_quoted && blob_literal(&text).is_some() {
            // Unescaped, this string would become a BLOB on the node, like an unquoted BLOB literal.
            batch::escape_blob_literal(&text)
        } else {
            Value::String(text)
        }
    }
}
