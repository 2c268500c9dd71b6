//! Opens databases for the scrub, one at a time. Such an open doesn't count as a use: it evicts no other database, and
//! a database that was closed is closed again afterwards.

use super::OpenFailed;
use super::Registry;
use super::slots::{Slot, Slots};
use crate::db::database::Database;
use crate::db::repair::Health;
use crate::db::storage::side_file::ScrubMark;
use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use std::sync::Arc;

/// A database that can be scrubbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scrubbable {
    pub id: DbId,
    /// Whether the database is closed.
    pub is_closed: bool,
    /// The progress of its scrub.
    pub mark: ScrubMark,
}

impl Registry {
    /// All databases that can be scrubbed now. Opens none.
    pub(crate) fn scrubbable(&self) -> Vec<Scrubbable> {
        let closed = |slot: &Slot| match slot {
            Slot::Closed(closed) => {
                Some(Scrubbable { id: closed.database.id, is_closed: true, mark: closed.scrub })
            }
            _ => None,
        };
        self.all(closed, |database| {
            Some(Scrubbable {
                id: database.id,
                is_closed: false,
                mark: database.with_health(Health::scrub_mark),
            })
        })
    }

    /// As [`Registry::open`], but for the scrub; pass the result to [`Registry::put_back`] afterwards. Also returns
    /// `None` while another thread opens or closes the database.
    pub(crate) async fn open_for_scrub(
        self: &Arc<Self>,
        id: DbId,
    ) -> Result<Option<Arc<Database>>, OpenFailed> {
        let mut last_open_error = {
            let mut slots = lock(&self.slots);
            match slots.get(id) {
                Some(Slot::Open(open)) => return Ok(Some(open.database.clone())),
                Some(Slot::Closed(_)) => {}
                _ => return Ok(None),
            }
            slots.for_scrub = Some(id);
            self.request_open(&mut slots, id);
            let Some(moving) = slots.moving(id) else { return Ok(None) };
            moving.last_open_error.subscribe()
        };
        let attempt = last_open_error.changed().await;
        let mut slots = lock(&self.slots);
        if let Some(Slot::Open(open)) = slots.get(id) {
            return Ok(Some(open.database.clone()));
        }
        slots.mark_used(id);
        match attempt {
            Ok(()) => last_open_error.borrow().clone().map_or(Ok(None), Err),
            Err(_) => Ok(None),
        }
    }

    /// Ends the scrub of a database. If it was opened only for the scrub and not used meanwhile, closes it. Blocks.
    pub(crate) fn put_back(self: &Arc<Self>, database: Arc<Database>) {
        let id = database.id;
        drop(database);
        if lock(&self.slots).for_scrub == Some(id) {
            self.close(id, Some(self.began));
            lock(&self.slots).mark_used(id);
        }
    }
}

impl Slots {
    /// The number of open databases, excluding a database that is open only for the scrub.
    pub(super) fn occupied(&self) -> usize {
        self.open().filter(|open| self.for_scrub != Some(open.database.id)).count()
    }

    /// Stops treating a database as open only for the scrub, as it is in use or its scrub has ended.
    pub(super) fn mark_used(&mut self, id: DbId) {
        self.for_scrub = self.for_scrub.filter(|open| *open != id);
    }
}

#[cfg(test)]
mod tests {
    use super::super::OpenLimits;
    use super::*;
    use crate::db::context::Context;
    use quire_raft::LogPosition;
    use quire_vfs::format::{PageNo, PageSize};
    use std::path::Path;
    use std::time::Duration;

    fn registry(dir: &Path, databases: u64) -> Arc<Registry> {
        crate::db::sql::register().unwrap();
        let limits = OpenLimits { max_open: 2, idle_timeout: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(&dir.join("db"), Arc::new(Context::alone()), limits).unwrap());
        for index in 1..=databases {
            let position = LogPosition { term: 1, leader: 1, index };
            assert!(registry.create(position, &format!("db{index}"), PageSize::DEFAULT));
        }
        registry
    }

    async fn put_back(registry: &Arc<Registry>, database: Arc<Database>) {
        let registry = registry.clone();
        tokio::task::spawn_blocking(move || registry.put_back(database)).await.unwrap();
    }

    fn open_databases(registry: &Registry) -> Vec<u64> {
        registry.open_databases().iter().map(|database| database.id.0).collect()
    }

    fn mark(registry: &Registry, id: u64) -> Scrubbable {
        registry.scrubbable().into_iter().find(|scrubbable| scrubbable.id == DbId(id)).unwrap()
    }

    /// During a scrub of all databases, as after a start, the most recently used databases stay open, and at most one
    /// more is open at a time.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scrub_evicts_no_database() {
        let dir = tempfile::tempdir().unwrap();
        let registry = registry(dir.path(), 6);
        for id in [2, 5] {
            registry.open(DbId(id)).await.unwrap().unwrap();
        }
        for id in 1..=6 {
            let database = registry.open_for_scrub(DbId(id)).await.unwrap().unwrap();
            database.set_scrub_mark(ScrubMark { next: Some(PageNo(7)), ended: id }).unwrap();
            assert!(open_databases(&registry).len() <= 3, "{:?}", open_databases(&registry));
            put_back(&registry, database).await;
            assert_eq!(open_databases(&registry), [2, 5], "after {id}");
            // The scrub's progress is known without opening the database again.
            let is_closed = ![2, 5].contains(&id);
            let mark_now = ScrubMark { next: Some(PageNo(7)), ended: id };
            assert_eq!(mark(&registry, id), Scrubbable { id: DbId(id), is_closed, mark: mark_now });
        }
    }

    /// An app uses the database while it is scrubbed: from then on it is open like any other.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_database_that_is_used_while_it_is_scrubbed_stays_open() {
        let dir = tempfile::tempdir().unwrap();
        let registry = registry(dir.path(), 3);
        registry.open(DbId(1)).await.unwrap().unwrap();
        let database = registry.open_for_scrub(DbId(2)).await.unwrap().unwrap();
        drop(registry.open(DbId(2)).await.unwrap().unwrap());
        put_back(&registry, database).await;
        assert_eq!(open_databases(&registry), [1, 2]);
        // Database 2 now counts towards the limit, so the least recently used database is evicted.
        drop(registry.open(DbId(3)).await.unwrap().unwrap());
        assert_eq!(open_databases(&registry), [2, 3]);
    }
}
