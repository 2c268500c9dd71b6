//! A closed database: no app on this node uses it, and its file contains all commits. It holds no descriptor, lock or
//! thread; only its description stays in memory.
//!
//! While a database is closed, a process without the quire VFS can write it. The node detects that when it reopens the
//! database, and adopts the change, as after a restart (`crate::db::repair::offline`). If the change is in a WAL that
//! its writer still has open, the database is fenced, and the repair overwrites the change.

use crate::db::DbError;
use crate::db::apply::entry::Entry;
use crate::db::apply::parts::LargeTxnParts;
use crate::db::database::DatabaseStatus;
use crate::db::database::lifecycle::DatabaseSummary;
use crate::db::recent::remember;
use crate::db::repair::verification::Verification;
use crate::db::storage::behind::behind_path;
use crate::db::storage::creation::empty_state;
use crate::db::storage::incoming::incoming_path;
use crate::db::storage::side_file::{Durable, ScrubMark, SideFile};
use crate::db::storage::wal::wal_path;
use quire_node_core::command::DbDescriptor;
use quire_node_core::heads::HeadAt;
use quire_node_util::files::may_exist;
use quire_raft::LogPosition;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use tracing::error;

/// A closed database, without its files.
#[derive(Clone, Debug)]
pub(super) struct Closed {
    pub database: DbDescriptor,
    pub durable: Durable,
    /// The progress of the background scrub.
    pub scrub: ScrubMark,
    pub verifications: VecDeque<Verification>,
    /// The parts of the open large transaction, kept while the database's files are rebuilt.
    pub large: LargeTxnParts,
    /// Why the last attempt to open the database failed.
    pub failure: Option<String>,
    /// Whether creating the files has failed, so that opening the database must create them first.
    pub needs_creation: bool,
}

impl Closed {
    /// A database whose file has exactly the durable state.
    pub(super) fn new(database: DbDescriptor, durable: Durable, scrub: ScrubMark) -> Closed {
        Closed {
            database,
            durable,
            scrub,
            verifications: VecDeque::new(),
            large: LargeTxnParts::default(),
            failure: None,
            needs_creation: false,
        }
    }

    /// The initial state of the database that the entry at `position` creates, for use before its files exist.
    pub(super) fn before_creation(position: LogPosition, database: DbDescriptor) -> Closed {
        let (.., durable) = empty_state(position, database.page_size);
        Closed::new(database, durable, ScrubMark::default())
    }

    /// Records why the files couldn't be created.
    pub(super) fn fail_creation(&mut self, error: &DbError) {
        let why = format!("it can't be created: {error}");
        error!(database = self.database.name, "fenced: {why}");
        (self.failure, self.needs_creation) = (Some(why), true);
    }

    /// Reads the files of a database that this process doesn't have open. `None` if it wasn't closed cleanly, or if
    /// another program has changed it: then it has to be opened and inspected.
    pub(super) fn find(path: &Path, database: &DbDescriptor) -> Result<Option<Closed>, DbError> {
        let (durable, published, scrub) = SideFile::read_summary(path, database.id, database.page_size)?;
        let index = durable.position.index;
        let has_wal = match std::fs::metadata(wal_path(path)) {
            Ok(metadata) => metadata.len() > 0,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(DbError::io(path, "reading its WAL's metadata")(error)),
        };
        let is_complete = durable.target == index && published <= index;
        if !is_complete
            || has_wal
            || may_exist(&incoming_path(path))
            || may_exist(&behind_path(path))
            || !durable.stamp.matches_file(path)
        {
            return Ok(None);
        }
        Ok(Some(Closed::new(database.clone(), durable, scrub)))
    }

    /// Whether the database file matches the head; true if no head is known.
    pub(super) fn matches(&self, head: Option<HeadAt>) -> bool {
        let Durable { position, checksum, .. } = self.durable;
        head.is_none_or(|head| head.difference(position.index, Some(checksum)).is_none())
    }

    /// Handles an entry without opening the database. Returns false if the entry needs the database's files.
    pub(super) fn try_handle_without_files(&mut self, entry: &Entry) -> bool {
        match entry {
            Entry::Transaction(logged) | Entry::Part(logged) => {
                logged.position.index <= self.durable.position.index
            }
            Entry::Skipped { .. } | Entry::Void { .. } => true,
            Entry::Verify { index, files: false, scrub: false } => {
                let Durable { position, checksum, pages, .. } = self.durable;
                remember(&mut self.verifications, Verification::new(*index, position.index, checksum, pages));
                true
            }
            Entry::Verify { .. } => false,
        }
    }

    pub(super) fn status(&self) -> DatabaseStatus {
        let index = self.durable.position.index;
        DatabaseStatus {
            id: self.database.id.0,
            name: self.database.name.clone(),
            page_size: self.database.page_size.get(),
            pages: self.durable.pages,
            index,
            durable_index: index,
            checksum: self.durable.checksum.to_string(),
            fenced: self.failure.clone(),
            unreadable: self.failure.clone(),
            scrub_page: self.scrub.next.map_or(0, |page| page.0),
            scrubbed_at: self.scrub.ended,
            ..DatabaseStatus::default()
        }
    }
}

impl From<DatabaseSummary> for Closed {
    fn from(DatabaseSummary { database, durable, scrub, verifications, large }: DatabaseSummary) -> Closed {
        Closed { database, durable, scrub, verifications, large, failure: None, needs_creation: false }
    }
}
