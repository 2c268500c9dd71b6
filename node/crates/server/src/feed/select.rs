//! Selects the events that a reader gets from the stored records.

use super::segment::{FeedRecord, RecordKind};
use super::values::ValueFormat;
use crate::sql::words::{Word, words};
use serde::Deserialize;
use std::borrow::Cow;
use std::io;

/// How the event of a schema change begins.
const SCHEMA_EVENT: &[u8] = br#"{"op":"SCHEMA""#;

/// What a reader has requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct FeedFilter {
    /// The selected tables; empty selects all tables.
    pub(crate) tables: Vec<String>,
    pub(crate) values: ValueFormat,
}

/// A record can't be served as requested.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectError {
    #[error("entry {index} renames the table {old} to {new}, and the feed doesn't hold all rows of {new}")]
    Renamed { index: u64, old: String, new: String },
    #[error("entry {0} was stored by an earlier version of Quire, without exact types")]
    Untyped(u64),
    #[error(transparent)]
    Corrupt(#[from] io::Error),
}

impl FeedFilter {
    fn wants(&self, table: &str) -> bool {
        self.tables.is_empty() || self.tables.iter().any(|name| name.eq_ignore_ascii_case(table))
    }

    /// The record's events that pass the filter, as comma-separated JSON; often empty.
    pub(crate) fn events<'r>(&self, record: &'r FeedRecord) -> Result<Cow<'r, [u8]>, SelectError> {
        Ok(if self.selects(record)? { self.values.render(&record.events)? } else { Cow::default() })
    }

    /// Whether the beginning of a record shows that the reader needs none of its events.
    pub(crate) fn skips(&self, beginning: &FeedRecord) -> bool {
        let FeedRecord { kind, events, .. } = beginning;
        let may_rename = *kind == RecordKind::Version1
            && (events.len() < SCHEMA_EVENT.len() || events.starts_with(SCHEMA_EVENT));
        !may_rename && matches!(self.selects(beginning), Ok(false))
    }

    fn selects(&self, record: &FeedRecord) -> Result<bool, SelectError> {
        let FeedRecord { index, table, other, .. } = record;
        let renamed = |old: &str| SelectError::Renamed { index: *index, old: old.into(), new: table.clone() };
        Ok(match record.kind {
            RecordKind::Changes | RecordKind::LargeRows => self.wants(table),
            RecordKind::Reference => {
                return Err(io::Error::other("the change feed has an unresolved reference").into());
            }
            RecordKind::Renamed => self.wants(table) && self.wants(other),
            RecordKind::View => self.wants(table) && !self.wants(other),
            RecordKind::Truncated if self.wants(table) && !self.wants(other) => return Err(renamed(other)),
            RecordKind::Truncated => false,
            RecordKind::Version1 => {
                if let Some(old) = old_name(record).filter(|old| self.wants(old) != self.wants(table)) {
                    return Err(renamed(&old));
                }
                let is_selected = !record.events.is_empty() && self.wants(table);
                if is_selected && self.values != ValueFormat::default() {
                    return Err(SelectError::Untyped(*index));
                }
                is_selected
            }
        })
    }
}

/// A table's name before a schema change. A version 1 record has that name only in its SQL text.
fn old_name(record: &FeedRecord) -> Option<String> {
    #[derive(Deserialize)]
    struct Schema {
        before: String,
    }
    if !record.events.starts_with(SCHEMA_EVENT) {
        return None;
    }
    let event = serde_json::Deserializer::from_slice(&record.events).into_iter::<Schema>().next()?.ok()?;
    // SQLite stores `CREATE TABLE name`, without other words between them.
    let name = words(&event.before).nth(2).map(Word::name)?;
    // A name that contains quotes isn't parsed as one word, so its old name is unknown.
    Some(name).filter(|_| !record.table.contains(['"', '\'', '`']))
}
