//! Repairs databases whose files another program has changed: prepares closed databases to be opened, and rebuilds the
//! files of open databases. Meanwhile the node serves its other databases.

use super::slots::{Moving, Slot, Step};
use super::{FILES_RETRY_DELAY, Registry};
use crate::db::DbError;
use crate::db::database::Database;
use crate::db::registry::closed::Closed;
use crate::db::repair::on_open::{is_side_file_error, rebuild_side_file, repair_files};
use crate::db::storage::database_path;
use crate::db::storage::side_file::SideFile;
use crate::runtime::blocking;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_util::files::{beside, may_exist};
use quire_node_util::lock::lock;
use quire_raft::LogPosition;
use std::sync::Arc;
use tracing::{error, warn};

/// The maximum number of databases that one call of `check_closed` checks.
const MAX_CHECKED_PER_PASS: usize = 256;

impl Registry {
    /// Opens a database's files, and repairs or rebuilds them if necessary.
    pub(super) fn open_files(&self, described: &DbDescriptor) -> Result<Arc<Database>, DbError> {
        let &DbDescriptor { id, ref name, page_size } = described;
        let path = database_path(&self.directory, name);
        let open = || Database::open(self.context.clone(), &path, described);
        let is_new = quire_node_util::lock::lock(&self.created).remove(&id);
        let mut missing = repair_files(&path, page_size, is_new)?;
        let mut database = match open() {
            Err(error) if is_side_file_error(&path, &error) => {
                missing = rebuild_side_file(&path, id, page_size, &error)?.or(missing);
                open()?
            }
            opened => opened?,
        };
        // Apps that outlived the previous node process may use a WAL or wal-index that has since been replaced.
        if let Some(why) = database.find_lost_file() {
            warn!(database = name, "{why}; rebuilding its files");
            let old = database;
            old.storage.retire(&why);
            let lost = old.rebuild(0)?;
            drop(old);
            database = open()?;
            if let Some(lost) = lost {
                database.fence_now(format!("{why}: {lost}"));
            }
        }
        if let Some(why) = missing {
            database.fence_for_missing_pages(why);
        }
        Ok(database)
    }

    /// Registers a database that can't be opened now.
    pub(super) fn insert_unopened(&self, database: &DbDescriptor, why: String) {
        error!(database = database.name, "{why}");
        let path = database_path(&self.directory, &database.name);
        let position = LogPosition { index: database.id.0, ..LogPosition::default() };
        let closed = match SideFile::read_summary(&path, database.id, database.page_size) {
            Ok((durable, _, scrub)) => Closed::new(database.clone(), durable, scrub),
            Err(_) => Closed::before_creation(position, database.clone()),
        };
        self.insert_closed(Closed { failure: Some(why), ..closed });
    }

    /// Gives a database new files if the old ones were removed or replaced. Blocks.
    pub(crate) fn rebuild(self: &Arc<Self>, id: DbId) {
        let Some(database) = self.get(id) else { return };
        let Some(why) = database.find_lost_file().filter(|_| !database.is_dropped()) else { return };
        // From here on, new entries are buffered, and callers of `open` wait.
        let (last, described) = {
            let mut slots = lock(&self.slots);
            if !matches!(slots.get(id), Some(Slot::Open(open)) if Arc::ptr_eq(&open.database, &database)) {
                return;
            }
            database.storage.retire(&why);
            let closed = Closed { failure: Some(why.clone()), ..database.summary().into() };
            let described = closed.database.clone();
            let moving = Moving { lacks_entries: true, ..Moving::new(closed, Step::Busy) };
            slots.put(id, Slot::Moving(moving));
            (slots.retention.last(id), described)
        };
        warn!(database = database.name, "{why}; rebuilding its files");
        database.poll_writers();
        let mut last_error = String::new();
        let missing = loop {
            match database.rebuild(last) {
                Ok(missing) => break missing,
                Err(error) => {
                    let error = error.to_string();
                    if last_error != error {
                        warn!(database = database.name, "can't rebuild the database's files yet: {error}");
                        last_error = error;
                    }
                }
            }
            // The old files may be the only copy, so they stay open until there are new ones.
            let is_wanted = lock(&self.slots).moving(id).is_some();
            if !is_wanted || self.context.leases().is_none() {
                return self.finish_drop(id);
            }
            blocking::sleep(FILES_RETRY_DELAY);
        };
        // The old worker has exited by now, and may have recorded more verification results.
        let verifications =
            database.summary().verifications.into_iter().map(|found| found.interrupt(&why)).collect();
        if let Some(moving) = lock(&self.slots).moving(id) {
            moving.closed.verifications = verifications;
        }
        match self.open_files(&described) {
            Ok(new) => {
                if let Some(missing) = missing {
                    new.fence_now(format!("{why}: {missing}"));
                }
                self.finish_open(id, new, true);
            }
            Err(error) => self.fail_open(id, error),
        }
    }

    /// Whether this node's replica of a database with this name is fenced, or can't be opened.
    pub fn is_unusable(&self, name: &str) -> bool {
        let slots = lock(&self.slots);
        let database = match slots.names.get(name).and_then(|id| slots.get(*id)) {
            Some(Slot::Open(open)) => open.database.clone(),
            slot => {
                return slot.and_then(Slot::unopened).is_some_and(|closed| closed.failure.is_some());
            }
        };
        drop(slots);
        database.fenced().is_some()
    }

    /// Opens closed databases whose files were changed, or that failed to open earlier. Checks at most
    /// `MAX_CHECKED_PER_PASS` databases per call. Blocks.
    pub(crate) fn check_closed(self: &Arc<Self>) {
        let batch: Vec<_> = {
            let mut slots = lock(&self.slots);
            let all: Vec<_> = slots
                .iter()
                .filter_map(|(_, slot)| match slot {
                    Slot::Closed(closed) => Some(closed),
                    _ => None,
                })
                .collect();
            let after =
                slots.last_checked.filter(|last| all.last().is_some_and(|closed| closed.database.id > *last));
            let closed =
                all.into_iter().filter(|closed| after.is_none_or(|after| closed.database.id > after));
            let stamp = |closed: &Closed| closed.failure.is_none().then_some(closed.durable.stamp);
            let batch: Vec<_> = closed
                .take(MAX_CHECKED_PER_PASS)
                .map(|closed| (closed.database.id, closed.database.name.clone(), stamp(closed)))
                .collect();
            slots.last_checked = batch.last().map(|(id, ..)| *id);
            batch
        };
        for (id, name, stamp) in batch {
            let path = database_path(&self.directory, &name);
            if stamp.is_none_or(|stamp| !stamp.matches_file(&path) || may_exist(&beside(&path, "-journal"))) {
                let mut slots = lock(&self.slots);
                self.request_open(&mut slots, id);
            }
        }
    }
}
