//! Drops databases. The thread that applies the log doesn't wait while another thread works on a database's files: that
//! other thread removes the files when it is done. Until then the database is *dropped*, and can't be found by name or
//! id.
//!
//! A new database with the same name is registered at once. Its files need the same paths, so they are created once the
//! old files are gone; opening the new database waits until then.
//!
//! While the old files exist, the manifest keeps naming the old database, and the manifest's position stays before the
//! drop entry. So a restart finds the files, and replays the entries that drop the database and create its successor.

use super::arriving::FILES_POLL_INTERVAL;
use super::slots::{Moving, Open, Slot, Slots, Step};
use super::{FILES_RETRY_DELAY, Registry};
use crate::db::DbError;
use crate::db::registry::closed::Closed;
use crate::db::registry::tombstone;
use crate::db::storage::creation::create_files;
use crate::db::storage::database_path;
use crate::runtime::blocking;
use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use quire_raft::LogPosition;
use quire_vfs::format::PageSize;
use std::sync::Arc;
use tracing::warn;

impl Registry {
    /// Drops a database, if it exists, and returns its name. Its files are removed before this returns, by the thread
    /// that uses them, or by a retry.
    pub(crate) fn drop_database(self: &Arc<Self>, id: DbId) -> Option<String> {
        let mut slots = lock(&self.slots);
        if !slots.has(id) {
            return None;
        }
        let (closed, has_files) = match slots.remove(id)? {
            Slot::Open(Open { database, .. }) => {
                database.mark_dropped();
                (database.summary().into(), true)
            }
            Slot::Closed(closed) => (closed, true),
            Slot::Moving(Moving { closed, step, .. }) => {
                if matches!(step, Step::Busy | Step::Creating) {
                    slots.put(id, Slot::Dropped(closed.clone()));
                }
                (closed, matches!(step, Step::Queued | Step::Backoff))
            }
            Slot::Dropped(_) | Slot::Arriving(_) => return None,
        };
        let name = closed.database.name.clone();
        slots.names.remove(&name);
        slots.catalogs.remove(&name);
        slots.retention.forget(id);
        drop(slots);
        if has_files {
            match tombstone::remove_database(&database_path(&self.directory, &name), id) {
                Ok(tombstone) => lock(&self.tombstones).push(tombstone),
                Err(error) => {
                    lock(&self.slots).put(id, Slot::Dropped(closed));
                    self.retry_drop(id, &name, &error);
                }
            }
        }
        Some(name)
    }

    fn retry_drop(self: &Arc<Self>, id: DbId, name: &str, error: &DbError) {
        warn!(database = name, "dropped, but removing or replacing its files failed; retrying: {error}");
        let registry = self.clone();
        self.context.spawn(async move {
            tokio::time::sleep(FILES_RETRY_DELAY).await;
            let context = registry.context.clone();
            context.run_blocking(move || registry.finish_drop(id));
        });
    }

    /// Called when a thread has finished with the files of a database that was dropped meanwhile. Blocks.
    pub(super) fn finish_drop(self: &Arc<Self>, id: DbId) {
        let name = match lock(&self.slots).get(id) {
            Some(Slot::Dropped(closed)) => closed.database.name.clone(),
            _ => return,
        };
        let next = match self.replace(id, &name) {
            Ok(next) => next,
            Err(error) => return self.retry_drop(id, &name, &error),
        };
        // Request a new manifest, which no longer names the database.
        let _ = self.context.checkpoints.send(id);
        if let Some(next) = next {
            self.finish_drop(next);
        }
    }

    /// Removes the files of a dropped database, and creates those of its successor with the same name. Returns the
    /// successor's id if it has been dropped meanwhile, too.
    fn replace(self: &Arc<Self>, id: DbId, name: &str) -> Result<Option<DbId>, DbError> {
        let path = database_path(&self.directory, name);
        let tombstone = match tombstone::find(&path, id)? {
            Some(tombstone) => tombstone,
            None => tombstone::remove_database(&path, id)?,
        };
        {
            let mut tombstones = lock(&self.tombstones);
            tombstones.retain(|tombstone| tombstone.id != id);
            tombstones.push(tombstone);
        }
        let Some((next, position, page_size)) = self.claim_successor(id, name) else { return Ok(None) };
        let created = create_files(&path, position, page_size);
        let mut slots = lock(&self.slots);
        let Some(moving) = slots.moving(next) else {
            if let Err(error) = created {
                // The successor's files were not created, so there is nothing to remove.
                slots.remove(next);
                return Err(error);
            }
            self.forget_dropped(&mut slots, id);
            return Ok(Some(next));
        };
        match created {
            Ok(durable) => (moving.closed.durable, moving.closed.failure) = (durable, None),
            Err(error) => moving.closed.fail_creation(&error),
        }
        self.release_files(&mut slots, next);
        self.forget_dropped(&mut slots, id);
        Ok(None)
    }

    fn forget_dropped(&self, slots: &mut Slots, id: DbId) {
        slots.remove(id);
        self.files_released.notify_all();
    }

    /// Claims the creation of a dropped database's successor. If there is no successor, forgets the dropped database.
    fn claim_successor(&self, id: DbId, name: &str) -> Option<(DbId, LogPosition, PageSize)> {
        let mut slots = lock(&self.slots);
        let next = slots.names.get(name).copied();
        if let Some(next) = next
            && let Some(moving) = slots.moving(next)
            && moving.step == Step::Blocked
        {
            moving.step = Step::Creating;
            return Some((next, moving.closed.durable.position, moving.closed.database.page_size));
        }
        self.forget_dropped(&mut slots, id);
        None
    }

    /// Waits until the files of all dropped databases are removed. Blocks.
    pub(crate) fn wait_dropped(&self) {
        let mut slots = lock(&self.slots);
        while slots.dropped().next().is_some() {
            slots = blocking::wait_timeout(&self.slots, &self.files_released, slots, FILES_POLL_INTERVAL);
        }
    }
}

impl Slots {
    /// Dropped databases whose files still exist.
    pub(super) fn dropped(&self) -> impl Iterator<Item = &Closed> {
        self.iter().filter_map(|(_, slot)| match slot {
            Slot::Dropped(closed) => Some(closed),
            _ => None,
        })
    }

    pub(super) fn is_being_dropped(&self, name: &str) -> bool {
        self.dropped().any(|closed| closed.database.name == name)
    }
}

#[cfg(test)]
mod tests {
    use super::super::OpenLimits;
    use super::*;
    use crate::db::context::Context;
    use crate::db::storage::side_file::SideFile;
    use crate::node::machine::Machine;
    use quire_node_core::command::Command;
    use quire_raft::{Committed, Payload, StateMachine};
    use std::path::Path;
    use std::time::Duration;
    use tokio::time::timeout;

    fn registry(dir: &Path) -> Arc<Registry> {
        crate::db::sql::register().unwrap();
        let limits = OpenLimits { max_open: 16, idle_timeout: Duration::from_secs(60) };
        Arc::new(Registry::new(&dir.join("db"), Arc::new(Context::alone()), limits).unwrap())
    }

    fn at(index: u64) -> LogPosition {
        LogPosition { term: 1, leader: 1, index }
    }

    /// Simulates a thread that has begun to open a closed database.
    fn begin_opening(registry: &Registry, id: u64) {
        let mut slots = lock(&registry.slots);
        let Some(Slot::Closed(closed)) = slots.remove(DbId(id)) else { panic!("{id} is not closed") };
        slots.put(DbId(id), Slot::Moving(Moving::new(closed, Step::Busy)));
    }

    fn create(registry: &Arc<Registry>, id: u64, page_size: PageSize) {
        assert!(registry.create(at(id), "x", page_size));
    }

    fn identity(registry: &Registry) -> Option<u64> {
        let path = database_path(&registry.directory, "x");
        SideFile::identify(&path).unwrap().map(|(id, _)| id.0)
    }

    /// The ids that the manifest may name, and whether each holds the manifest's position back.
    fn named(registry: &Registry) -> Vec<(u64, bool)> {
        registry
            .manifest_entries()
            .iter()
            .map(|known| (known.database.id.0, known.lacks_after.is_some()))
            .collect()
    }

    /// Opening a database can block for as long as a stock writer has it locked. The thread that applies the log serves
    /// all databases, so it must drop the locked database and create its successor without waiting.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_drop_does_not_wait_for_an_open() {
        let dir = tempfile::tempdir().unwrap();
        let registry = registry(dir.path());
        let other = PageSize::new(1024).unwrap();
        create(&registry, 1, PageSize::DEFAULT);
        begin_opening(&registry, 1);
        let shared = registry.clone();
        let dropped = tokio::task::spawn_blocking(move || shared.drop_database(DbId(1)));
        let dropped = timeout(Duration::from_secs(60), dropped).await.expect("it doesn't wait").unwrap();
        assert_eq!(dropped.as_deref(), Some("x"));
        assert_eq!((registry.id_of("x"), registry.contains(DbId(1))), (None, false));
        create(&registry, 5, other);
        assert_eq!(registry.id_of("x"), Some(DbId(5)));
        let opening = tokio::spawn({
            let registry = registry.clone();
            async move { registry.open(DbId(5)).await }
        });
        // The files are still the old database's, so the manifest names it and doesn't advance.
        assert_eq!((identity(&registry), named(&registry)), (Some(1), vec![(1, true)]));
        // The opening thread finishes.
        let shared = registry.clone();
        tokio::task::spawn_blocking(move || shared.finish_close(DbId(1))).await.unwrap();
        let opened = timeout(Duration::from_secs(60), opening).await.unwrap().unwrap().unwrap().unwrap();
        assert_eq!((opened.id, opened.page_size), (DbId(5), other));
        assert_eq!(identity(&registry), Some(5));
        registry.wait_dropped();
        assert_eq!(named(&registry).iter().map(|(id, _)| *id).collect::<Vec<_>>(), [5]);
        assert_eq!(
            lock(&registry.tombstones).iter().map(|tombstone| tombstone.id).collect::<Vec<_>>(),
            [DbId(1)]
        );
    }

    /// Successors with the same name are dropped, too, before the first database's files are removed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_the_last_database_with_a_name_remains() {
        let dir = tempfile::tempdir().unwrap();
        let registry = registry(dir.path());
        create(&registry, 1, PageSize::DEFAULT);
        begin_opening(&registry, 1);
        for id in [1, 3, 5] {
            registry.drop_database(DbId(id)).unwrap();
            create(&registry, id + 2, PageSize::DEFAULT);
        }
        assert_eq!(named(&registry), [(1, true)]);
        let shared = registry.clone();
        tokio::task::spawn_blocking(move || shared.finish_close(DbId(1))).await.unwrap();
        registry.wait_dropped();
        assert_eq!((identity(&registry), named(&registry)), (Some(7), vec![(7, false)]));
        // The last database can be dropped normally.
        registry.drop_database(DbId(7)).unwrap();
        assert_eq!((identity(&registry), named(&registry)), (None, vec![]));
    }

    /// The node is killed before the opening thread finishes. Replaying the log gives the same outcome.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restart_finishes_a_drop() {
        let dir = tempfile::tempdir().unwrap();
        let before = registry(dir.path());
        let machine = Machine::open(dir.path(), before.clone(), before.context.clone()).unwrap();
        let apply = |machine: &Machine, entries: &[(u64, Command)]| {
            let committed = |(index, command): &(u64, Command)| Committed {
                position: at(*index),
                payload: Payload::Command(command.encode()),
            };
            machine.apply(entries.iter().map(committed).collect()).unwrap();
        };
        let create = || Command::CreateDatabase { name: "x".into(), page_size: PageSize::DEFAULT };
        let log = [(1, create()), (2, Command::DropDatabase { database: DbId(1) }), (3, create())];
        apply(&machine, &log[..1]);
        begin_opening(&before, 1);
        apply(&machine, &log[1..]);
        before.context.flushed.set(tokio::sync::watch::Sender::new(3).subscribe()).unwrap();
        let stored = tokio::task::spawn_blocking(move || {
            machine.store_manifest().unwrap();
            machine.durable_position()
        });
        assert_eq!(stored.await.unwrap(), Some(at(1)));
        drop(before);
        let after = registry(dir.path());
        let machine = Machine::open(dir.path(), after.clone(), after.context.clone()).unwrap();
        assert_eq!(after.id_of("x"), Some(DbId(1)));
        apply(&machine, &log[1..]);
        assert_eq!((after.id_of("x"), identity(&after)), (Some(DbId(3)), Some(3)));
    }
}
