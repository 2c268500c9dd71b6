//! Lists all databases, open or not.

use super::Registry;
use super::slots::{Open, Slot};
use crate::db::apply::applied::Applied;
use crate::db::database::{Database, DatabaseStatus};
use crate::db::registry::closed::Closed;
use crate::db::repair::verification::Verification;
use crate::db::storage::side_file::Durable;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_core::head::UNVERIFIED;
use quire_node_core::heads::Fate;
use quire_node_util::lock::lock;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::TxnId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A database in the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestEntry {
    pub database: DbDescriptor,
    /// The last entry up to which the database file is complete, if later entries were dispatched to the database.
    pub(crate) lacks_after: Option<LogPosition>,
    /// Whether creating its files has failed.
    pub(crate) needs_creation: bool,
}

/// Tracks the log entries that each database still needs: entries that were dispatched but aren't in its file yet.
#[derive(Debug, Default)]
pub(super) struct LogRetention(BTreeMap<DbId, Dispatched>);

/// The entries that were dispatched to a database since the node was started.
#[derive(Clone, Copy, Debug)]
struct Dispatched {
    /// An entry up to which the database file was complete.
    complete: Option<LogPosition>,
    /// The index of the last dispatched entry that may change the database.
    last: u64,
}

impl LogRetention {
    /// Notes that the entry `last` was dispatched to a database. `before`, if given, is an entry up to which the
    /// database file is complete.
    pub(super) fn record(&mut self, id: DbId, before: Option<LogPosition>, last: u64) {
        let complete = before.or_else(|| self.0.get(&id)?.complete);
        self.0.insert(id, Dispatched { complete, last });
    }

    pub(super) fn forget(&mut self, id: DbId) {
        self.0.remove(&id);
    }

    /// The last entry that was dispatched to a database.
    pub(super) fn last(&self, id: DbId) -> u64 {
        self.0.get(&id).map_or(0, |dispatched| dispatched.last)
    }

    /// The position after which the log must be kept for a database; `None` if its file has all dispatched entries.
    fn after(&self, id: DbId, durable: LogPosition) -> Option<LogPosition> {
        let dispatched = self.0.get(&id).filter(|dispatched| dispatched.last > durable.index)?;
        Some(dispatched.complete.filter(|at| at.index > durable.index).unwrap_or(durable))
    }
}

impl Registry {
    /// Collects a value for each database: from `open` if it is open, otherwise from `unopened`. Calls `open` after
    /// releasing the slots' lock.
    pub(super) fn all<T>(
        &self,
        unopened: impl Fn(&Slot) -> Option<T>,
        open: impl Fn(&Arc<Database>) -> Option<T>,
    ) -> Vec<T> {
        let slots = lock(&self.slots);
        let mut all: Vec<_> = slots.iter().filter_map(|(_, slot)| unopened(slot)).collect();
        let open_databases = slots.open_databases();
        drop(slots);
        all.extend(open_databases.iter().filter_map(open));
        all
    }

    /// Each database's entry in `/status`, ordered by id.
    pub fn statuses(&self) -> Vec<DatabaseStatus> {
        let unopened = |slot: &Slot| {
            let queued = if let Slot::Moving(moving) = slot { moving.waiting.entries.len() } else { 0 };
            Some(DatabaseStatus { queued, ..slot.unopened()?.status() })
        };
        let mut all = self.all(unopened, |database| Some(database.status()));
        all.sort_by_key(|status| status.id);
        let unverified = self.context.heads().unverified();
        for status in all.iter_mut().filter(|status| unverified.binary_search(&DbId(status.id)).is_ok()) {
            status.unreadable.get_or_insert_with(|| UNVERIFIED.to_owned());
        }
        let mut kept = lock(&self.kept_files).list(&self.directory);
        for status in &mut all {
            status.kept = kept.remove(&status.name).unwrap_or_default();
            status.repairs = self.context.repair_stats.of(DbId(status.id));
        }
        all
    }

    /// The recorded state of a database's file, and whether the database is open. `None` while it is being
    /// opened or closed.
    pub fn stored(&self, id: DbId) -> Option<(Durable, bool)> {
        match lock(&self.slots).get(id)? {
            Slot::Open(open) => Some((open.database.stored(), true)),
            Slot::Closed(closed) => Some((closed.durable, false)),
            _ => None,
        }
    }

    /// The ids of databases that are open, or will be soon.
    pub fn in_use(&self) -> Vec<DbId> {
        let slots = lock(&self.slots);
        let in_use = slots.iter().filter(|(_, slot)| matches!(slot, Slot::Open(_) | Slot::Moving(_)));
        in_use.map(|(id, _)| id).collect()
    }

    /// The names of the databases whose files are being compared with the log.
    pub(crate) fn compared(&self) -> Vec<String> {
        self.all(|_| None, |database| database.is_compared().then(|| database.name.clone()))
    }

    /// Databases that can't be read, with the reason.
    pub fn faults(&self) -> Vec<(String, String)> {
        let unopened = |slot: &Slot| {
            let closed = slot.unopened()?;
            Some((closed.database.name.clone(), closed.failure.clone()?))
        };
        self.all(unopened, |database| Some((database.name.clone(), database.unreadable()?)))
    }

    /// The manifest's entry for each database, by id.
    pub fn manifest_entries(&self) -> Vec<ManifestEntry> {
        let slots = lock(&self.slots);
        let of = |id, slot: &Slot| {
            let (name, page_size) = slot.name_and_page_size()?;
            let (durable, is_dirty) = match slot {
                Slot::Open(Open { database, .. }) => {
                    let requirement = database.log_requirement();
                    (requirement.durable, requirement.needs_later_entries)
                }
                // A database without files can't be listed, and needn't be: the manifest names its dropped predecessor,
                // so a restart replays both the drop and the creation.
                Slot::Moving(moving) if !moving.has_files() => return None,
                Slot::Moving(moving) => (moving.closed.durable.position, !moving.is_durable()),
                _ => (slot.unopened()?.durable.position, false),
            };
            let lacks_after = if is_dirty { slots.retention.after(id, durable) } else { None };
            Some(ManifestEntry {
                database: DbDescriptor { id, name: name.to_owned(), page_size },
                lacks_after,
                needs_creation: slot.unopened().is_some_and(|closed| closed.needs_creation),
            })
        };
        let mut all: Vec<_> = slots.iter().filter_map(|(id, slot)| of(id, slot)).collect();
        for dropped in slots.dropped() {
            // Of two databases with the same name, list the older, as the newer has no files yet.
            if !all.iter().any(|known| known.database.name == dropped.database.name) {
                // Hold the manifest's position back, so that a restart replays the drop.
                let lacks_after = Some(dropped.durable.position);
                all.push(ManifestEntry {
                    database: dropped.database.clone(),
                    lacks_after,
                    needs_creation: false,
                });
            }
        }
        all.sort_by_key(|known| known.database.id);
        all
    }

    /// Returns the name, id and verification result of each database that existed at the entry `index`.
    pub(crate) fn verifications(&self, index: u64) -> Vec<(String, DbId, Option<Verification>)> {
        let unopened = |slot: &Slot| {
            let Closed { database, verifications, .. } = slot.unopened()?;
            let verification = verifications.iter().find(|verification| verification.index == index).cloned();
            Some((database.name.clone(), database.id, verification))
        };
        let mut all = self.all(unopened, |db| {
            Some((db.name.clone(), db.id, db.with_health(|health| health.verification(index))))
        });
        all.retain(|(_, id, _)| id.0 <= index);
        all.sort_by_key(|(_, id, _)| *id);
        all
    }

    /// Looks up a transaction in every database, or only in the database `one`. Returns for each database its name, the
    /// outcome (`None` if unknown), and whether all transactions based on the entry `base` are still remembered.
    pub(crate) fn fates(
        &self,
        id: TxnId,
        base: Option<u64>,
        one: Option<DbId>,
    ) -> Vec<(String, Option<Fate>, Option<bool>)> {
        let slots = lock(&self.slots);
        let heads = self.context.heads();
        let wanted = slots.names.iter().filter(|(_, database)| one.is_none_or(|one| one == **database));
        let fate = |(name, database): (&String, &DbId)| {
            (
                name.clone(),
                heads.fate(*database, id),
                base.map(|base| heads.remembers_commits_on(*database, base)),
            )
        };
        wanted.map(fate).collect()
    }

    /// The last entry of each replica.
    pub(crate) fn last_entries(&self) -> Vec<(DbId, u64)> {
        let unopened =
            |slot: &Slot| slot.unopened().map(|closed| (closed.database.id, closed.durable.position.index));
        self.all(unopened, |database| Some((database.id, database.with_applied(Applied::last))))
    }

    /// The names of the databases whose heads aren't verified yet.
    pub fn unverified(&self) -> Vec<String> {
        let unverified = self.context.heads().unverified();
        unverified.into_iter().filter_map(|id| self.name_of(id)).collect()
    }
}
