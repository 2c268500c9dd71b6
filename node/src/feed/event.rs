//! Formats changes as JSON, in the form of rqlite's change data capture, and collects them in records.

use super::segment::FeedRecord;
use crate::archive::history::paired::name;
use crate::core::rows::{Change, Pair, Row, Table};
use crate::db::schema::value_ref;
use crate::sql::json::{Json, infinity};
use std::io;
use std::sync::Arc;

/// Approximate bytes of events in a record.
const RECORD: usize = 1 << 20;

/// Begins the line of a transaction: its events come next.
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

/// Ends such a line. `"more"`: the transaction goes on in the next one. `"dropped"`: it has dropped the database.
pub fn end_line(line: &mut Json, mark: Option<&str>) {
    line.end_array();
    if let Some(mark) = mark {
        line.key(mark);
        line.bool(true);
    }
    line.end_object();
}

pub fn row(line: &mut Json, pair: &Pair, change: &Change) {
    let op = match (&change.before, &change.after) {
        (None, _) => "INSERT",
        (_, None) => "DELETE",
        _ => "UPDATE",
    };
    begin(line, op, pair);
    side(line, ("old_row_id", "before"), &pair.old, &change.before);
    side(line, ("new_row_id", "after"), &pair.new, &change.after);
    line.end_object();
}

/// A present row, for readers that begin with all rows.
pub fn read(line: &mut Json, pair: &Pair, row: &Change) {
    begin(line, "READ", pair);
    side(line, ("new_row_id", "after"), &pair.new, &row.after);
    line.end_object();
}

/// A table that was created, altered or dropped.
pub fn schema(line: &mut Json, pair: &Pair) {
    begin(line, "SCHEMA", pair);
    for (key, table) in [("before", &pair.old), ("after", &pair.new)] {
        line.key(key);
        match table {
            Some(table) => line.string(&table.sql),
            None => line.null(),
        }
    }
    line.end_object();
}

fn begin(line: &mut Json, op: &str, pair: &Pair) {
    line.begin_object();
    line.key("op");
    line.string(op);
    line.key("table");
    line.string(name(pair));
}

fn side(line: &mut Json, (id, values): (&str, &str), table: &Option<Arc<Table>>, row: &Option<Row>) {
    let Some((table, row)) = table.as_ref().zip(row.as_ref()) else { return };
    if table.order.is_none() {
        line.key(id);
        line.integer(row.rowid);
    }
    line.key(values);
    line.begin_object();
    for column in table.declared() {
        line.key(&table.columns[column].name);
        let value = value_ref(&row.values[column]);
        // Many parsers refuse a line with such a number.
        match value.as_f64().ok().and_then(infinity) {
            Some(text) => line.string(text),
            None => line.value(value, false),
        }
    }
    line.end_object();
}

/// Collects the changes of a transaction.
#[derive(Debug)]
pub(crate) struct Events {
    /// The record that is being made, without its events.
    record: FeedRecord,
    events: Json,
}

fn events() -> Json {
    let mut events = Json::new(false);
    events.begin_array();
    events
}

pub(crate) type TakeRecord<'a> = &'a mut dyn FnMut(&FeedRecord) -> io::Result<()>;

impl Events {
    /// For the transaction in this entry.
    pub(crate) fn new(index: u64, time: u64) -> Events {
        Events { record: FeedRecord { index, time, ..FeedRecord::default() }, events: events() }
    }

    pub(crate) fn index(&self) -> u64 {
        self.record.index
    }

    /// A row has changed, or the table's SQL.
    pub(crate) fn add(
        &mut self,
        pair: &Pair,
        change: Option<&Change>,
        take: TakeRecord<'_>,
    ) -> io::Result<()> {
        let name = name(pair);
        if self.record.table != name || self.events.out.len() >= RECORD {
            if !self.record.table.is_empty() {
                self.hand_over(true, take)?;
            }
            name.clone_into(&mut self.record.table);
        }
        match change {
            Some(change) => row(&mut self.events, pair, change),
            None => schema(&mut self.events, pair),
        }
        Ok(())
    }

    /// Ends the transaction.
    pub(crate) fn end(mut self, take: TakeRecord<'_>) -> io::Result<()> {
        self.hand_over(false, take)
    }

    fn hand_over(&mut self, more: bool, take: TakeRecord<'_>) -> io::Result<()> {
        self.record.events = std::mem::replace(&mut self.events, events()).out;
        // The bracket.
        self.record.events.remove(0);
        self.record.more = more;
        take(&self.record)
    }
}
