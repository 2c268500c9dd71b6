//! Formats changes as JSON, in the form of rqlite's change data capture. Values are tagged, so the output
//! must pass through [`values::ValueFormat::render`] before it is sent to a client.

use super::values;
use crate::sql::json::Json;
use quire_node_archive::history::paired::name;
use quire_node_rowdiff::{Change, Pair, Row, Table};
use std::sync::Arc;

/// Begins the JSON line of a transaction, up to the opening of its array of events.
pub fn begin_line(index: u64, time: u64) -> Json {
    let mut line = Json::new(false);
    line.begin_object();
    line.key("index");
    line.integer(index as i64);
    line.key("commit_timestamp");
    line.integer(time as i64);
    line.key("events");
    line.begin_array();
    line
}

/// Ends a transaction's line, and sets the key `mark` to true: `"more"` if the transaction continues on the next
/// line, or `"dropped"` if it dropped the database.
pub fn end_line(line: &mut Json, mark: Option<&str>) {
    line.end_array();
    if let Some(mark) = mark {
        line.key(mark);
        line.bool(true);
    }
    line.end_object();
}

/// Writes the event for an inserted, updated or deleted row.
pub(crate) fn row(line: &mut Json, pair: &Pair, change: &Change) {
    let op = match (&change.before, &change.after) {
        (None, _) => "INSERT",
        (_, None) => "DELETE",
        _ => "UPDATE",
    };
    begin(line, op, pair);
    write_row_image(line, ("old_row_id", "before"), &pair.old, &change.before);
    write_row_image(line, ("new_row_id", "after"), &pair.new, &change.after);
    line.end_object();
}

/// Writes the event for an existing row, for clients that start with a snapshot.
pub fn read(line: &mut Json, pair: &Pair, row: &Change) {
    begin(line, "READ", pair);
    write_row_image(line, ("new_row_id", "after"), &pair.new, &row.after);
    line.end_object();
}

/// Writes the event for a table that was created, altered or dropped.
pub fn schema(line: &mut Json, pair: &Pair) {
    begin(line, "SCHEMA", pair);
    for (key, table) in [("before", &pair.old), ("after", &pair.new)] {
        line.key(key);
        match table {
            Some(table) => line.string(&table.sql),
            None => line.null(),
        }
    }
    if let Some(old) = pair.renamed_from() {
        line.key("renamed_from");
        line.string(old);
    }
    write_definition(line, "old_schema", pair.old.as_deref(), |_, _| {});
    write_definition(line, "new_schema", pair.new.as_deref(), |line, at| {
        let (Some(old), Some(new)) = (&pair.old, &pair.new) else { return };
        match pair.sources[at].map(|source| &old.columns[source].name) {
            None => {
                line.key("default");
                values::write(line, &new.columns[at].default);
            }
            Some(name) if *name != new.columns[at].name => {
                line.key("renamed_from");
                line.string(name);
            }
            Some(_) => {}
        }
    });
    line.end_object();
}

/// Writes a table's columns. `origin` is called for each column, to add where the column's values come from.
fn write_definition(line: &mut Json, key: &str, table: Option<&Table>, origin: impl Fn(&mut Json, usize)) {
    line.key(key);
    let Some(table) = table else { return line.null() };
    line.begin_object();
    line.key("rowid");
    line.bool(table.order.is_none());
    line.key("columns");
    line.begin_array();
    for at in table.declared() {
        let column = &table.columns[at];
        line.begin_object();
        line.key("name");
        line.string(&column.name);
        line.key("type");
        line.string(&column.declared_type);
        line.key("key");
        line.integer(table.key.iter().position(|key| *key == at).map_or(0, |position| position as i64 + 1));
        line.key("generated");
        line.bool(column.is_generated);
        origin(line, at);
        line.end_object();
    }
    line.end_array();
    line.end_object();
}

fn begin(line: &mut Json, op: &str, pair: &Pair) {
    line.begin_object();
    line.key("op");
    line.string(op);
    line.key("table");
    line.string(name(pair));
}

fn write_row_image(
    line: &mut Json,
    (id, values): (&str, &str),
    table: &Option<Arc<Table>>,
    row: &Option<Row>,
) {
    let Some((table, row)) = table.as_ref().zip(row.as_ref()) else { return };
    if table.order.is_none() {
        line.key(id);
        line.integer(row.rowid);
    }
    line.key(values);
    line.begin_object();
    for column in table.declared() {
        line.key(&table.columns[column].name);
        values::write(line, &row.values[column]);
    }
    line.end_object();
}
