//! Tracks *arriving* databases: databases that a Raft snapshot lists and this node doesn't have yet. They can't be
//! found by name or id until their state has been fetched (`node/machine/fetch.rs`).
//!
//! The snapshot may never be installed. In that case, a log entry either creates the same database, whose files may
//! exist already, or creates an older database with the same name, which replaces the arriving database
//! ([`Registry::create`]). A later snapshot that doesn't name an arriving database discards it.

use super::slots::{Open, Slot, Slots};
use super::{Registry, clock};
use crate::db::DbError;
use crate::db::database::Database;
use crate::db::registry::tombstone;
use crate::db::repair::Health;
use crate::db::repair::Progress;
use crate::db::storage::database_path;
use crate::runtime::blocking;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_util::lock::lock;
use quire_raft::LogPosition;
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tracing::warn;

/// How often a thread checks whether another thread has finished with a database's files.
pub(super) const FILES_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A database that a snapshot names, and that this node doesn't have yet.
#[derive(Debug)]
pub(super) struct Arrival {
    pub database: DbDescriptor,
    files: Files,
}

#[derive(Clone, Debug)]
enum Files {
    /// No thread has opened or created the files yet.
    None,
    /// A thread is opening or creating the files.
    Busy,
    /// The files are open, and wait for the state.
    Open(Arc<Database>),
}

impl Registry {
    /// Registers as arriving each database that a snapshot names and this node lacks. Discards arriving databases that
    /// the snapshot doesn't name. Blocks.
    pub(crate) fn register_arrivals(&self, named: &[DbDescriptor]) {
        let ids: BTreeSet<_> = named.iter().map(|database| database.id).collect();
        let stale: Vec<_> = {
            let mut slots = self.wait_for_arriving_files(|_| true);
            let stale = slots.arriving().map(|(id, _)| id).filter(|id| !ids.contains(id)).collect::<Vec<_>>();
            let stale = stale.into_iter().filter_map(|id| slots.remove(id)).collect();
            for database in named.iter().cloned() {
                if slots.get(database.id).is_none() {
                    slots.put(database.id, Slot::Arriving(Arrival { database, files: Files::None }));
                }
            }
            stale
        };
        for slot in stale {
            if let Slot::Arriving(Arrival { files: Files::Open(database), .. }) = slot {
                self.discard(&database);
            }
        }
    }

    /// Opens the files of an arriving database, and creates them if necessary. Blocks.
    pub(crate) fn prepare(self: &Arc<Self>, described: &DbDescriptor) -> Result<Arc<Database>, DbError> {
        let &DbDescriptor { id, ref name, .. } = described;
        self.evict_lru();
        let path = database_path(&self.directory, name);
        let arrival = |files| Slot::Arriving(Arrival { database: described.clone(), files });
        {
            // A cancelled fetch may still be using the files.
            let mut slots = self.wait_for_arriving_files(|arrival| arrival.database.name == *name);
            let refused = |why| Err(DbError::io(&path, "creating it")(io::Error::other(why)));
            match slots.get(id) {
                Some(Slot::Arriving(Arrival { files: Files::Open(database), .. })) => {
                    return Ok(database.clone());
                }
                _ if slots.names.contains_key(name) || slots.is_being_dropped(name) => {
                    return refused("there is another database of that name");
                }
                Some(Slot::Arriving(_)) => {}
                _ => return refused("a log entry has dropped or replaced the database"),
            }
            slots.put(id, arrival(Files::Busy));
        }
        // Open the files without the lock, as that may be slow.
        let position = LogPosition { index: id.0, ..LogPosition::default() };
        let files = self.ensure_files(described, position);
        let context = self.context.clone();
        let opened = files.and_then(|_| Database::open(context, &path, described));

        let files = opened.as_ref().map_or(Files::None, |database| Files::Open(database.clone()));
        lock(&self.slots).put(id, arrival(files));
        self.files_released.notify_all();
        opened
    }

    /// Makes an arriving database a regular database of this node. If its files couldn't be opened, opening is retried
    /// later.
    pub(crate) fn admit(&self, id: DbId) {
        let mut slots = lock(&self.slots);
        slots.admit(id);
        if let Some(Slot::Arriving(Arrival { database, .. })) = slots.get(id) {
            let database = database.clone();
            drop(slots);
            let why = "it could not be opened while a snapshot was installed";
            self.insert_unopened(&database, why.to_owned());
        }
    }

    /// An arriving database, if its files are open.
    pub(crate) fn prepared(&self, id: DbId) -> Option<Arc<Database>> {
        match lock(&self.slots).get(id)? {
            Slot::Arriving(Arrival { files: Files::Open(database), .. }) => Some(database.clone()),
            _ => None,
        }
    }

    /// The arriving databases, with the progress of their transfers.
    pub fn arriving(&self) -> Vec<(String, Option<Progress>)> {
        let all: Vec<_> = {
            let slots = lock(&self.slots);
            slots
                .arriving()
                .map(|(_, arrival)| (arrival.database.name.clone(), arrival.files.clone()))
                .collect()
        };
        let progress = |files| match files {
            Files::Open(database) => database.with_health(Health::transfer),
            _ => None,
        };
        all.into_iter().map(|(name, files)| (name, progress(files))).collect()
    }

    /// Waits until no thread uses the files of an arriving database that matches `is_relevant`.
    pub(super) fn wait_for_arriving_files(
        &self,
        is_relevant: impl Fn(&Arrival) -> bool,
    ) -> MutexGuard<'_, Slots> {
        let mut slots = lock(&self.slots);
        while slots
            .arriving()
            .any(|(_, arrival)| matches!(arrival.files, Files::Busy) && is_relevant(arrival))
        {
            slots = blocking::wait_timeout(&self.slots, &self.files_released, slots, FILES_POLL_INTERVAL);
        }
        slots
    }

    /// Registers an arriving database; `is_busy` simulates a thread that is using its files.
    #[cfg(test)]
    pub(crate) fn insert_arriving(&self, id: DbId, name: &str, is_busy: bool) {
        let files = if is_busy { Files::Busy } else { Files::None };
        let page_size = quire_vfs::format::PageSize::DEFAULT;
        let arrival = Arrival { database: DbDescriptor { id, name: name.to_owned(), page_size }, files };
        lock(&self.slots).put(id, Slot::Arriving(arrival));
        self.files_released.notify_all();
    }

    /// Removes an arriving database that was never admitted.
    pub(super) fn discard(&self, database: &Arc<Database>) {
        database.mark_dropped();
        // No manifest names the database, so its tombstone can be removed at once.
        match tombstone::remove_database(database.path(), database.id) {
            Ok(tombstone) => tombstone.remove(),
            // The next database with this name moves the files aside.
            Err(error) => warn!(database = database.name, "its files were not removed: {error}"),
        }
    }
}

impl Slots {
    fn arriving(&self) -> impl Iterator<Item = (DbId, &Arrival)> {
        self.iter().filter_map(|(id, slot)| match slot {
            Slot::Arriving(arrival) => Some((id, arrival)),
            _ => None,
        })
    }

    /// Moves an arriving database with open files to the open state atomically: a thread that found it in neither state
    /// would open the files a second time.
    pub(super) fn admit(&mut self, id: DbId) {
        if let Some(Slot::Arriving(Arrival { files: Files::Open(database), .. })) = self.get(id) {
            let database = database.clone();
            database.sync_head();
            database.request_file_check();
            self.put(id, Slot::Open(Open { database, used: clock::now() }));
        }
    }

    /// Takes the open files of the arriving database with this name, as a database created by the log needs their
    /// paths.
    pub(super) fn take_arriving_files(&mut self, name: &str) -> Option<Arc<Database>> {
        let arrived = self.arriving().find_map(|(_, arrival)| match &arrival.files {
            Files::Open(database) if arrival.database.name == name => {
                Some((arrival.database.clone(), database.clone()))
            }
            _ => None,
        });
        let (described, database) = arrived?;
        self.put(described.id, Slot::Arriving(Arrival { database: described, files: Files::None }));
        Some(database)
    }
}
