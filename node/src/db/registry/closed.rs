//! A closed database: no app on this node uses it, and its file has everything that was committed. It takes
//! no descriptor, lock or thread. Memory only has its description.
//!
//! While it is closed, a process without the quire VFS can write it. The node notices that when it opens the
//! database again, and takes the change over, as after a start (`crate::db::repair::offline`). If the change is in a WAL
//! that its writer still has open, the database is fenced, and the repair overwrites the change.

use crate::core::command::Described;
use crate::core::files::remove_if_there;
use crate::core::heads::HeadAt;
use crate::db::DbError;
use crate::db::apply::entry::Entry;
use crate::db::apply::parts::Large;
use crate::db::database::lag::behind_path;
use crate::db::database::{Database, DatabaseStatus, Verification, remember};
use crate::db::storage::creation::empty;
use crate::db::storage::incoming::incoming_path;
use crate::db::storage::side_file::{Durable, ScrubMark, SideFile};
use crate::db::storage::wal::wal_path;
use quire_raft::LogPosition;
use quire_vfs::format::wal_index::{self, WalIndex};
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use tracing::{debug, warn};

/// A closed database, without its files.
#[derive(Clone, Debug)]
pub(in crate::db) struct Closed {
    pub database: Described,
    pub durable: Durable,
    /// How far the background scrub has come.
    pub scrub: ScrubMark,
    pub verifications: VecDeque<Verification>,
    /// The parts of the open run, while the database gets new files.
    pub large: Large,
    /// Why the last attempt to open it failed.
    pub trouble: Option<String>,
}

impl Closed {
    /// A database whose file has exactly the durable state.
    pub(in crate::db) fn new(database: Described, durable: Durable, scrub: ScrubMark) -> Closed {
        Closed {
            database,
            durable,
            scrub,
            verifications: VecDeque::new(),
            large: Large::default(),
            trouble: None,
        }
    }

    /// A database whose files the entry at `position` creates, before they are there.
    pub(in crate::db) fn to_come(position: LogPosition, database: Described) -> Closed {
        let (.., durable) = empty(position, database.page_size);
        Closed::new(database, durable, ScrubMark::default())
    }

    /// Reads the files of a database that this process doesn't have open. `None` if it wasn't closed
    /// properly, or if somebody has changed it; opening it finds out more.
    pub(in crate::db) fn find(path: &Path, database: &Described) -> Result<Option<Closed>, DbError> {
        let (durable, published, scrub) = SideFile::glance(path, database.id, database.page_size)?;
        let index = durable.position.index;
        let has_wal = match std::fs::metadata(wal_path(path)) {
            Ok(metadata) => metadata.len() > 0,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(DbError::io(path, "looking at its WAL")(error)),
        };
        let is_whole = durable.target == index && published <= index;
        if !is_whole
            || has_wal
            || incoming_path(path).exists()
            || behind_path(path).exists()
            || !durable.stamp.is_of(path)
        {
            return Ok(None);
        }
        Ok(Some(Closed::new(database.clone(), durable, scrub)))
    }

    /// Whether its file has the state of the head, as far as that is known.
    pub(in crate::db) fn matches(&self, head: Option<HeadAt>) -> bool {
        let Durable { position, checksum, .. } = self.durable;
        head.is_none_or(|head| head.difference(position.index, Some(checksum)).is_none())
    }

    /// Handles an entry that changes nothing. False: the database has to be opened for it.
    pub(in crate::db) fn knows(&mut self, entry: &Entry) -> bool {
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

    pub(in crate::db) fn status(&self) -> DatabaseStatus {
        let index = self.durable.position.index;
        DatabaseStatus {
            id: self.database.id.0,
            name: self.database.name.clone(),
            page_size: self.database.page_size.get(),
            pages: self.durable.pages,
            index,
            durable_index: index,
            checksum: self.durable.checksum.to_string(),
            fenced: self.trouble.clone(),
            unreadable: self.trouble.clone(),
            scrub_page: self.scrub.next.map_or(0, |page| page.0),
            scrubbed_at: self.scrub.ended,
            ..DatabaseStatus::default()
        }
    }
}

impl Database {
    /// Whether the file has everything that was committed, and nothing is in progress. Only the caller may
    /// have a reference.
    pub(in crate::db) fn is_at_rest(&self) -> bool {
        let Ok(_no_transfer) = self.transfers.try_lock() else { return false };
        let state = self.state();
        let is_quiet = state.is_quiet() && state.write.is_idle();
        let is_whole = state.applied.is_whole()
            && state.head.is_none_or(|at| at.head.last == state.applied.last())
            && state.behind.is_none()
            && state.large.parts() == 0;
        is_quiet
            && is_whole
            && state.fenced.is_none()
            && state.queue.hold.is_none()
            && state.transfer.is_none()
    }

    /// The part that stays in memory when it is closed.
    pub(in crate::db) fn summary(&self) -> Closed {
        let state = self.state();
        let durable = state.applied.durable;
        Closed {
            database: Described { id: self.id, name: self.name.clone(), page_size: self.page_size },
            durable: Durable { stamp: self.lasting_stamp(durable.stamp), ..durable },
            scrub: state.scrub,
            verifications: state.verifications.clone(),
            large: state.large.clone(),
            trouble: None,
        }
    }

    /// Continues from the remembered state.
    pub(in crate::db) fn resume(&self, closed: Closed) {
        let mut state = self.state();
        (state.verifications, state.large) = (closed.verifications, closed.large);
    }

    /// Closes an idle database. Returns it instead if another process has it open: a stock reader, or an app
    /// that has lost its connection to the node.
    pub(in crate::db) fn close(mut self) -> Result<(), Box<Database>> {
        // The same as SQLite does when the last connection closes. No other process can open the database
        // meanwhile.
        match self.holder.exclude_readers() {
            Ok(true) => {}
            Ok(false) => return Err(Box::new(self)),
            Err(error) => {
                warn!(database = self.name, "not closed: {error}");
                return Err(Box::new(self));
            }
        }
        if !self.has_empty_wal() {
            self.holder.admit_readers();
            return Err(Box::new(self));
        }
        let wal = wal_path(self.path());
        // If it stays, it is emptied when the database is opened.
        if let Err(error) = remove_if_there(&wal) {
            warn!("{}: {error}", wal.display());
        }
        self.holder.remove_index();
        debug!(database = self.name, "closed");
        Ok(())
    }

    /// Whether all frames of the WAL are in the file.
    fn has_empty_wal(&self) -> bool {
        let Ok(region0) = self.holder.region(0) else { return false };
        wal_index::read_header(region0)
            .is_some_and(|header| wal_index::backfilled(region0) >= header.max_frame)
    }
}
