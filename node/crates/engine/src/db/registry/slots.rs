//! The state of each database of this node, by id:
//!
//! ```text
//!          it is requested, or an entry needs its files
//! Closed ──────────────────────► Moving ──────────────────────► Open
//!    ▲                             │  ▲                           │ ▲
//!    └──── no request meanwhile ───┤  └── it is idle ─────────────┘ │
//!                                  │                                │
//!                                  ▼ it was dropped                 │ its state was fetched
//!                               Dropped                          Arriving ◄── a snapshot names it
//! ```
//!
//! Dropped and arriving databases can't be looked up by name or id.

use super::OpenFailed;
use super::arriving::Arrival;
use super::listing::LogRetention;
use super::waiting::Waiting;
use crate::db::database::Database;
use crate::db::registry::closed::Closed;
use crate::runtime::clock;
use quire_node_core::command::DbId;
use quire_node_util::name::CATALOG_SUFFIX;
use quire_vfs::format::PageSize;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

/// The state of a database.
#[derive(Debug)]
pub(super) enum Slot {
    /// None of the database's files is open.
    Closed(Closed),
    /// The files are being opened, closed or created, or are queued for that. Entries are buffered meanwhile.
    Moving(Moving),
    /// The files are open and locked.
    Open(Open),
    /// The database was dropped while a thread used its files; that thread removes them (`dropped.rs`).
    Dropped(Closed),
    /// A snapshot names the database, and its state hasn't arrived yet (`arriving.rs`).
    Arriving(Arrival),
}

#[derive(Debug)]
pub(super) struct Open {
    pub database: Arc<Database>,
    pub used: Instant,
}

/// A database that is being opened, closed or created. Only one thread may use its files, as closing any descriptor of
/// a file drops the process's POSIX locks on that file.
#[derive(Debug)]
pub(super) struct Moving {
    pub closed: Closed,
    pub step: Step,
    pub waiting: Waiting,
    /// Whether the files lack entries that were dispatched before the database entered this state.
    pub lacks_entries: bool,
    /// The error of the last open attempt. Dropping the sender notifies waiters that the slot has changed.
    pub last_open_error: watch::Sender<Option<OpenFailed>>,
}

/// The stage of a moving database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The database waits for a thread to open its files.
    Queued,
    /// A thread is opening or closing its files.
    Busy,
    /// Its files couldn't be opened; a timer starts another attempt.
    Backoff,
    /// A dropped database with the same name still has files; the new files are created once those are gone.
    Blocked,
    /// A thread is creating its files.
    Creating,
}

impl Moving {
    pub(super) fn new(closed: Closed, step: Step) -> Moving {
        let (waiting, last_open_error) = (Waiting::default(), watch::Sender::default());
        Moving { closed, step, waiting, lacks_entries: false, last_open_error }
    }

    pub(super) fn has_files(&self) -> bool {
        !matches!(self.step, Step::Blocked | Step::Creating)
    }

    /// Whether the database was closed with all commits in its file, and has received no entries since.
    pub(super) fn is_durable(&self) -> bool {
        self.waiting.is_empty() && !self.lacks_entries
    }

    pub(super) fn is_wanted(&self) -> bool {
        !self.waiting.is_empty() || self.last_open_error.receiver_count() > 0
    }
}

impl Slot {
    /// The description of a closed or moving database; `None` in any other state.
    pub(super) fn unopened(&self) -> Option<&Closed> {
        match self {
            Slot::Closed(closed) | Slot::Moving(Moving { closed, .. }) => Some(closed),
            Slot::Open(_) | Slot::Dropped(_) | Slot::Arriving(_) => None,
        }
    }

    /// The database's name and page size, unless it is dropped or arriving.
    pub(super) fn name_and_page_size(&self) -> Option<(&str, PageSize)> {
        match self {
            Slot::Open(Open { database, .. }) => Some((&database.name, database.page_size)),
            _ => self.unopened().map(|closed| (closed.database.name.as_str(), closed.database.page_size)),
        }
    }
}

/// The slots of all databases, and the state that the registry's lock protects with them.
#[derive(Debug, Default)]
pub(super) struct Slots {
    all: BTreeMap<DbId, Slot>,
    /// The ids of this node's databases, by name.
    pub names: BTreeMap<String, DbId>,
    /// Those of `names` that may be catalogs of directories.
    pub catalogs: BTreeMap<String, DbId>,
    /// The log entries that each database still needs.
    pub retention: LogRetention,
    /// The closed database that was checked last (`repair.rs`).
    pub last_checked: Option<DbId>,
    /// The database that is only open for the scrub (`for_scrub.rs`).
    pub for_scrub: Option<DbId>,
    /// The total size of the entries buffered for moving databases, in bytes (`waiting.rs`).
    pub(super) waiting: usize,
    /// Databases to be opened, in order.
    pub queue: VecDeque<DbId>,
    /// The number of threads that are opening databases.
    pub openers: usize,
}

impl Slots {
    pub(super) fn get(&self, id: DbId) -> Option<&Slot> {
        self.all.get(&id)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (DbId, &Slot)> {
        self.all.iter().map(|(id, slot)| (*id, slot))
    }

    /// Replaces a database's slot. Dropping a moving slot wakes the tasks that wait for it.
    pub(super) fn put(&mut self, id: DbId, slot: Slot) {
        self.remove(id);
        if let Some((name, _)) = slot.name_and_page_size().filter(|(name, _)| !self.names.contains_key(*name))
        {
            self.names.insert(name.to_owned(), id);
            if name.ends_with(CATALOG_SUFFIX) {
                self.catalogs.insert(name.to_owned(), id);
            }
        }
        self.all.insert(id, slot);
    }

    /// Removes a database from its slot. Its name stays reserved.
    pub(super) fn remove(&mut self, id: DbId) -> Option<Slot> {
        let slot = self.all.remove(&id);
        if let Some(Slot::Moving(moving)) = &slot {
            self.waiting -= moving.waiting.bytes;
        }
        slot
    }

    /// Whether this node has a database of this id.
    pub(super) fn has(&self, id: DbId) -> bool {
        self.get(id).is_some_and(|slot| slot.name_and_page_size().is_some())
    }

    /// Whether a database's file contains all entries that were dispatched to the database.
    pub(super) fn is_durable(&self, id: DbId) -> bool {
        match self.get(id) {
            Some(Slot::Open(open)) => open.database.is_durable(),
            Some(Slot::Moving(moving)) => moving.is_durable(),
            _ => true,
        }
    }

    /// Returns an open database, and notes its use.
    pub(super) fn use_open(&mut self, id: DbId) -> Option<Arc<Database>> {
        let Some(Slot::Open(open)) = self.all.get_mut(&id) else { return None };
        open.used = clock::now();
        Some(open.database.clone())
    }

    pub(super) fn closed(&mut self, id: DbId) -> Option<&mut Closed> {
        match self.all.get_mut(&id) {
            Some(Slot::Closed(closed)) => Some(closed),
            _ => None,
        }
    }

    pub(super) fn moving(&mut self, id: DbId) -> Option<&mut Moving> {
        match self.all.get_mut(&id) {
            Some(Slot::Moving(moving)) => Some(moving),
            _ => None,
        }
    }

    pub(super) fn all_moving(&mut self) -> impl Iterator<Item = (DbId, &mut Moving)> {
        self.all.iter_mut().filter_map(|(id, slot)| match slot {
            Slot::Moving(moving) => Some((*id, moving)),
            _ => None,
        })
    }

    pub(super) fn take_moving(&mut self, id: DbId) -> Option<Moving> {
        self.moving(id)?;
        match self.remove(id) {
            Some(Slot::Moving(moving)) => Some(moving),
            _ => None,
        }
    }

    /// The open databases, by id.
    pub(super) fn open(&self) -> impl Iterator<Item = &Open> {
        self.all.values().filter_map(|slot| match slot {
            Slot::Open(open) => Some(open),
            _ => None,
        })
    }

    /// The open databases as a list, for use after the lock is released.
    pub(super) fn open_databases(&self) -> Vec<Arc<Database>> {
        self.open().map(|open| open.database.clone()).collect()
    }
}
