//! Collects the events of a transaction in records.
//!
//! When a table is renamed, a reader that follows only the old name sees the table dropped. A reader that follows only
//! the new name sees it created with all its rows. The feed can't read those rows later, so each rename is also stored
//! in both forms, as a drop and as a creation. These records are called *rename views*.

use super::event;
use super::segment::{FeedRecord, RecordKind};
use crate::sql::json::Json;
use quire_node_archive::history::paired::name;
use quire_node_rowdiff::changed::ChangeTracker;
use quire_node_rowdiff::schema;
use quire_node_rowdiff::{Change, Pages, Pair, RowsError, ScanControl, Side};
use std::io;

/// Approximate bytes of events in a record.
const RECORD_BYTES: usize = 1 << 20;
/// The updates of rows of this size get records of their own; see [`super::store::large`].
const LARGE_ROW_BYTES: usize = 32 << 10;

pub(crate) type RecordSink<'a> = &'a mut dyn FnMut(&FeedRecord) -> io::Result<()>;

/// The records of one transaction.
#[derive(Debug)]
pub(crate) struct Events {
    /// The record that is being built, without its events.
    record: FeedRecord,
    events: Json,
    /// The bytes of events in the records that were already delivered.
    delivered: usize,
}

fn new_event_array() -> Json {
    let mut events = Json::new(false);
    events.begin_array();
    events
}

fn has_large_row(change: &Change) -> bool {
    change.before.iter().chain(&change.after).any(|row| row.size() >= LARGE_ROW_BYTES)
}

impl Events {
    /// Starts the records of the transaction in entry `index`.
    pub(crate) fn new(index: u64, time: u64) -> Events {
        Events {
            record: FeedRecord { index, time, ..FeedRecord::default() },
            events: new_event_array(),
            delivered: 0,
        }
    }

    pub(crate) fn index(&self) -> u64 {
        self.record.index
    }

    /// Adds all changes of a transaction that wrote the pages in `written`. `rename_view_limit()` returns the
    /// approximate size limit for the rows of renamed tables; it is called only if a table was renamed.
    pub(super) fn compare(
        &mut self,
        changed: &mut ChangeTracker,
        (before, after, written): (&dyn Pages, &dyn Pages, &[u32]),
        rename_view_limit: impl FnOnce() -> usize,
        sink: RecordSink<'_>,
    ) -> Result<(), RowsError> {
        let mut renamed = Vec::new();
        changed.compare((before, after), written, &mut schema::tables, &mut |pair, change| {
            if change.is_none()
                && pair.renamed_from().is_some_and(|old| !old.eq_ignore_ascii_case(name(pair)))
            {
                renamed.push(pair.clone());
            }
            self.add(pair, change, sink)
        })?;
        if renamed.is_empty() {
            return Ok(());
        }
        let (side, limit) = (Side::new(after)?, self.size() + rename_view_limit());
        for pair in renamed {
            let (Some(old), Some(new)) = (pair.old, pair.new) else { continue };
            let dropped = Pair::new(Some(old.clone()), None);
            event::schema(self.buffer_for(RecordKind::View, &old.name, &new.name, sink)?, &dropped);
            let created = Pair::new(None, Some(new.clone()));
            event::schema(self.buffer_for(RecordKind::View, &new.name, &old.name, sink)?, &created);
            let read = side.rows(&new, |row| {
                if self.size() + row.size() > limit {
                    return Ok(ScanControl::Stop);
                }
                let events = self.buffer_for(RecordKind::View, &new.name, &old.name, sink)?;
                event::row(events, &created, &Change { before: None, after: Some(row) });
                Ok(ScanControl::Continue)
            })?;
            if read == ScanControl::Stop {
                self.buffer_for(RecordKind::Truncated, &new.name, &old.name, sink)?;
            }
        }
        Ok(())
    }

    /// Adds a changed row, or the table's schema change if `change` is `None`.
    pub(crate) fn add(
        &mut self,
        pair: &Pair,
        change: Option<&Change>,
        sink: RecordSink<'_>,
    ) -> io::Result<()> {
        let events = match pair.renamed_from() {
            Some(old) => self.buffer_for(RecordKind::Renamed, name(pair), old, sink)?,
            None if change.is_some_and(has_large_row) => {
                self.buffer_for(RecordKind::LargeRows, name(pair), "", sink)?
            }
            None => self.buffer_for(RecordKind::Changes, name(pair), "", sink)?,
        };
        match change {
            Some(change) => event::row(events, pair, change),
            None => event::schema(events, pair),
        }
        Ok(())
    }

    /// Ends the transaction.
    pub(crate) fn end(mut self, sink: RecordSink<'_>) -> io::Result<()> {
        self.deliver(false, sink)
    }

    fn size(&self) -> usize {
        self.delivered + self.events.out.len()
    }

    /// The buffer for the next event, in a record of this kind.
    fn buffer_for(
        &mut self,
        kind: RecordKind,
        table: &str,
        other: &str,
        sink: RecordSink<'_>,
    ) -> io::Result<&mut Json> {
        let record = &self.record;
        if (record.kind, &*record.table, &*record.other) != (kind, table, other)
            || self.events.out.len() >= RECORD_BYTES
        {
            // The buffer always begins with `[`.
            if self.events.out.len() > 1 || record.kind == RecordKind::Truncated {
                self.deliver(true, sink)?;
            }
            (self.record.kind, self.record.table, self.record.other) = (kind, table.into(), other.into());
        }
        Ok(&mut self.events)
    }

    fn deliver(&mut self, more: bool, sink: RecordSink<'_>) -> io::Result<()> {
        self.record.events = std::mem::replace(&mut self.events, new_event_array()).out;
        self.record.events.remove(0);
        self.record.more = more;
        self.delivered += self.record.events.len();
        sink(&self.record)
    }
}
