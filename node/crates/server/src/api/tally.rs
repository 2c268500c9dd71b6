//! Counts the rows that each transaction has changed, by table, for `GET /db/changes` with `counts`.
//!
//! ```text
//! {"index":1207,"commit_timestamp":1777630830123,"tables":[{"table":"orders","inserted":0,"updated":2,"deleted":40}]}
//! ```
//!
//! A table whose SQL has changed also has `"schema"`: `created`, `altered` or `dropped`. The line for the
//! drop of the database has `"dropped":true`.

use quire_node_archive::history::changes::{At, Event};
use quire_node_archive::history::paired::name;
use quire_node_rowdiff::Pair;
use serde::Serialize;
use serde_json::json;

/// The row counts of the current transaction.
#[derive(Debug, Default)]
pub(super) struct Tally {
    at: Option<At>,
    tables: Vec<Table>,
    is_dropped: bool,
}

#[derive(Debug, Default, Serialize)]
struct Table {
    table: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: Option<&'static str>,
    inserted: u64,
    updated: u64,
    deleted: u64,
}

impl Tally {
    /// Counts a change. Returns the line of the previous transaction, if the change begins a new transaction.
    pub(super) fn add_event(&mut self, at: At, event: &Event<'_>) -> Option<Vec<u8>> {
        let before = if self.at == Some(at) { None } else { self.end() };
        self.at = Some(at);
        match event {
            Event::Dropped => self.is_dropped = true,
            Event::Schema(pair) => {
                self.table(pair).schema = Some(match (&pair.old, &pair.new) {
                    (None, _) => "created",
                    (_, None) => "dropped",
                    _ => "altered",
                });
            }
            Event::Row(pair, change) => {
                let table = self.table(pair);
                let number = match (&change.before, &change.after) {
                    (None, _) => &mut table.inserted,
                    (_, None) => &mut table.deleted,
                    _ => &mut table.updated,
                };
                *number += 1;
            }
        }
        before
    }

    /// Returns the counts of a table. Rows arrive grouped by table, so only the last entry can match.
    fn table(&mut self, pair: &Pair) -> &mut Table {
        let name = name(pair);
        if self.tables.last().is_none_or(|last| last.table != name) {
            self.tables.push(Table { table: name.to_owned(), ..Table::default() });
        }
        let last = self.tables.len() - 1;
        &mut self.tables[last]
    }

    /// Ends the current transaction, and returns its line.
    pub(super) fn end(&mut self) -> Option<Vec<u8>> {
        let at = self.at.take()?;
        let tables = std::mem::take(&mut self.tables);
        let mut line = json!({ "index": at.index, "commit_timestamp": at.time, "tables": tables });
        if std::mem::take(&mut self.is_dropped) {
            line["dropped"] = json!(true);
        }
        Some(line.to_string().into_bytes())
    }
}
