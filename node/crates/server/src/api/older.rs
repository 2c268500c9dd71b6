//! Fetches changes that this node's feed no longer retains: from another member that still has them, or else
//! from the archive.

use super::common::{ARCHIVE_TIMEOUT, Api};
use super::refused::Refused;
use crate::feed::member::PeerFeed;
use crate::feed::records::{Events, RecordSink};
use quire_node_archive::history::changes::{ChangeFilter, Changes, ChangesError, Event};
use quire_node_archive::history::diff::CancelCheck;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_core::command::DbId;
use quire_node_engine::db::memory::budget::Exhausted;
use quire_node_engine::node::archived::HistoryError;
use std::io;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// Why changes that the feed no longer retains can't be fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum OlderChangesError {
    #[error("no member has these changes, and there is no archive")]
    NoSource,
    #[error("the last transaction is incomplete")]
    MidTransaction,
    #[error(transparent)]
    Busy(#[from] Refused),
    #[error(transparent)]
    Archive(#[from] HistoryError),
    /// A member has the changes.
    #[error(transparent)]
    Memory(#[from] Exhausted),
}

pub(super) enum OlderChanges {
    Member(PeerFeed),
    Archive(ArchivedChanges),
}

impl OlderChanges {
    /// Finds a database's changes after the first entry of `range`, up to and including the second. They
    /// include at least those of `tables`, or all if that is empty.
    pub(super) async fn find(
        api: &Arc<Api>,
        (name, id): (&str, DbId),
        range: (u64, u64),
        tables: &[String],
    ) -> Result<OlderChanges, OlderChangesError> {
        match PeerFeed::find(&api.node, id, range, tables).await? {
            Some(member) => Ok(OlderChanges::Member(member)),
            None => Box::pin(ArchivedChanges::new(api, name, range)).await.map(OlderChanges::Archive),
        }
    }
}

pub(super) struct ArchivedChanges {
    api: Arc<Api>,
    changes: Changes,
    _permit: OwnedSemaphorePermit,
}

impl ArchivedChanges {
    async fn new(
        api: &Arc<Api>,
        name: &str,
        (from, to): (u64, u64),
    ) -> Result<ArchivedChanges, OlderChangesError> {
        if api.node.archive().url().is_none() {
            return Err(OlderChangesError::NoSource);
        }
        let permit = api.compare_permit()?;
        let time_range = (PointInTime::Entry(from), PointInTime::Entry(to));
        let changes = api.sql.views.changes(&api.node, name, time_range, None, ARCHIVE_TIMEOUT).await?;
        Ok(ArchivedChanges { api: api.clone(), changes, _permit: permit })
    }

    /// Passes the changes of `tables`, or of all tables if it is empty, to `take`. Blocks.
    pub(super) fn read(
        &self,
        tables: Vec<String>,
        check_cancelled: CancelCheck<'_>,
        take: RecordSink<'_>,
    ) -> io::Result<()> {
        let mut events: Option<Events> = None;
        let filter = ChangeFilter { tables, ..ChangeFilter::default() };
        let read = self.changes.read(&filter, &self.api.staging, check_cancelled, &mut |at, event| {
            if let Some(last) = events.take_if(|events| events.index() != at.index) {
                last.end(take)?;
            }
            let events = events.get_or_insert_with(|| Events::new(at.index, at.time));
            match event {
                Event::Schema(pair) => events.add(pair, None, take),
                Event::Row(pair, change) => events.add(pair, Some(change), take),
                Event::Dropped => Ok(()),
            }
        });
        match read {
            // The table may be created later.
            Ok(()) | Err(ChangesError::NoTable(_)) => events.map_or(Ok(()), |last| last.end(take)),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}
