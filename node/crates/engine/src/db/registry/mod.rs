//! The registry of this node's databases: looks them up by id or name, and opens and closes them. `slots` holds each
//! database's state.
//!
//! The registry closes a database when nothing else refers to it, its file contains all commits, and it has been idle
//! for a while or too many databases are open. The most recently used databases stay open however long they are idle,
//! so a node with few databases never closes any.
//!
//! Applying an entry never fails because of one database's files. If they can't be created, opened or removed, that
//! database alone is unavailable, the operation is retried, and the log keeps the entries that the files lack.

mod arriving;
mod closed;
mod dropped;
mod eviction;
mod for_scrub;
mod kept_files;
mod listing;
mod repair;
mod slots;
mod tombstone;
mod waiting;

pub(crate) use for_scrub::Scrubbable;
pub(crate) use listing::ManifestEntry;

use crate::db::DbError;
use crate::db::apply::entry::Entry;
use crate::db::context::Context;
use crate::db::database::Database;
use crate::db::recent::remember;
use crate::db::registry::closed::Closed;
use crate::db::repair::rebuild::has_files;
use crate::db::storage::creation::{self, create_files, empty_state, move_aside};
use crate::db::storage::database_path;
use crate::db::storage::side_file::{Durable, ScrubMark};
use crate::runtime::boot::Boot;
use crate::runtime::clock;
use kept_files::KeptFiles;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_core::heads::Heads;
use quire_node_util::files::sync_dir;
use quire_node_util::lock::lock;
use quire_raft::LogPosition;
use quire_vfs::format::PageSize;
use quire_vfs::shim::vfs::MARKER;
use slots::{Moving, Open, Slot, Slots, Step};
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use tombstone::Tombstone;
use tracing::{info, warn};
use waiting::Waiting;

/// The maximum number of threads that open databases.
const MAX_OPENERS: usize = 4;
/// The delay before retrying to open, rebuild or remove a database's files.
const FILES_RETRY_DELAY: Duration = Duration::from_secs(1);

/// An attempt to open a database failed. All callers that waited for it share the error.
#[derive(Clone, Debug, thiserror::Error)]
#[error("it can't be opened: {0}")]
pub struct OpenFailed(Arc<DbError>);

/// Limits on unused databases that stay open.
#[derive(Clone, Copy, Debug)]
pub struct OpenLimits {
    /// The number of open databases at which opening another evicts the least recently used one.
    pub max_open: usize,
    /// How long an unused database stays open. The most recently used ones, a quarter of `max_open`, are exempt.
    pub idle_timeout: Duration,
}

impl OpenLimits {
    /// Lowers `max_open` so that open databases use at most a quarter of `descriptors` file descriptors.
    pub fn within(self, descriptors: u64) -> OpenLimits {
        const DESCRIPTORS_PER_DATABASE: u64 = 6;
        let limit = usize::try_from(descriptors / 4 / DESCRIPTORS_PER_DATABASE).unwrap_or(usize::MAX);
        OpenLimits { max_open: self.max_open.min(limit).max(1), ..self }
    }

    /// The number of databases that stay open however long they are idle.
    fn min_open(&self) -> usize {
        self.max_open.div_ceil(4)
    }
}

/// All databases of the node.
#[derive(Debug)]
pub struct Registry {
    directory: PathBuf,
    context: Arc<Context>,
    limits: OpenLimits,
    /// When the node started. Serves as the last-use time of a database that is open only for the scrub.
    began: Instant,
    slots: Mutex<Slots>,
    /// Notified when a thread has finished with the files of a dropped or arriving database.
    files_released: Condvar,
    /// Tombstones of dropped databases that the stored manifest may name.
    tombstones: Mutex<Vec<Tombstone>>,
    /// The databases whose files this process has created, and not opened yet.
    created: Mutex<BTreeSet<DbId>>,
    kept_files: Mutex<KeptFiles>,
    /// The latest verification entries that this process has dispatched.
    verified: Mutex<VecDeque<u64>>,
}

impl Registry {
    /// Returns an empty registry for `DIR/db`, creating the directory and its marker file if necessary.
    pub fn new(directory: &Path, context: Arc<Context>, limits: OpenLimits) -> Result<Registry, DbError> {
        std::fs::create_dir_all(directory).map_err(DbError::io(directory, "creating it"))?;
        let marker = directory.join(MARKER);
        let text =
            "The databases in this directory belong to a Quire node. Open them through the quire VFS.\n";
        if !marker.exists() {
            std::fs::write(&marker, text).map_err(DbError::io(&marker, "writing it"))?;
            sync_dir(&marker).map_err(DbError::io(&marker, "syncing its directory"))?;
        }
        let boot = Boot::of(directory).map_err(DbError::io(directory, "replacing its file .boot"))?;
        context.boot.get_or_init(|| boot);
        let (directory, slots) = (directory.to_owned(), Mutex::default());
        let (files_released, tombstones) = (Condvar::new(), Mutex::default());
        let began = clock::now();
        Ok(Registry {
            directory,
            context,
            limits,
            began,
            slots,
            files_released,
            tombstones,
            created: Mutex::default(),
            kept_files: Mutex::default(),
            verified: Mutex::default(),
        })
    }

    pub(crate) fn node_id(&self) -> u64 {
        self.context.node_id
    }

    /// The directory of the database files, `DIR/db`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Device and inode of the directory, used to check that an app sees the same files as the node.
    pub(crate) fn directory_identity(&self) -> std::io::Result<(u64, u64)> {
        std::fs::metadata(&self.directory).map(|m| (m.dev(), m.ino()))
    }

    /// Whether this node has the database, open or not. False for dropped and arriving ones.
    pub fn contains(&self, id: DbId) -> bool {
        lock(&self.slots).has(id)
    }

    /// The id of the database with this name, if this node has one.
    pub fn id_of(&self, name: &str) -> Option<DbId> {
        lock(&self.slots).names.get(name).copied()
    }

    /// The databases whose names are those of directories' catalogs, each with the result of `inspect` for its name.
    pub(crate) fn catalogs<T>(&self, inspect: impl Fn(&str) -> T) -> Vec<(DbId, T)> {
        lock(&self.slots).catalogs.iter().map(|(name, id)| (*id, inspect(name))).collect()
    }

    /// Returns a database only if it is open already. Doesn't count as a use; see [`Registry::open`].
    pub fn get(&self, id: DbId) -> Option<Arc<Database>> {
        match lock(&self.slots).get(id)? {
            Slot::Open(open) => Some(open.database.clone()),
            _ => None,
        }
    }

    /// The open databases, by id.
    pub fn open_databases(&self) -> Vec<Arc<Database>> {
        lock(&self.slots).open_databases()
    }

    /// The name of the database with this id, if this node has it.
    pub fn name_of(&self, id: DbId) -> Option<String> {
        lock(&self.slots).get(id)?.name_and_page_size().map(|(name, _)| name.to_owned())
    }

    pub(crate) fn page_size_of(&self, id: DbId) -> Option<PageSize> {
        lock(&self.slots).get(id)?.name_and_page_size().map(|(_, page_size)| page_size)
    }

    /// The ids of all databases of this node, open or not.
    pub fn ids(&self) -> BTreeSet<DbId> {
        lock(&self.slots).names.values().copied().collect()
    }
}

impl Registry {
    /// Returns a database, and opens it if necessary. `None` if it doesn't exist; an error if it can't be
    /// opened now.
    pub async fn open(self: &Arc<Self>, id: DbId) -> Result<Option<Arc<Database>>, OpenFailed> {
        loop {
            let mut last_open_error = {
                let mut slots = lock(&self.slots);
                slots.mark_used(id);
                if let Some(database) = slots.use_open(id) {
                    return Ok(Some(database));
                }
                self.request_open(&mut slots, id);
                let Some(moving) = slots.moving(id) else { return Ok(None) };
                moving.last_open_error.subscribe()
            };
            // `changed` fails when the slot has left the moving state; the loop then checks the slot again.
            if last_open_error.changed().await.is_ok()
                && let Some(error) = last_open_error.borrow().clone()
            {
                return Err(error);
            }
        }
    }

    /// As [`Registry::open`], by name.
    pub async fn find(self: &Arc<Self>, name: &str) -> Result<Option<Arc<Database>>, OpenFailed> {
        match self.id_of(name) {
            Some(id) => self.open(id).await,
            None => Ok(None),
        }
    }

    /// Accepts or rejects an entry with `decide`, and dispatches it to its database, if that exists. `before` is the
    /// position of the preceding log entry.
    /// Doesn't wait for file I/O.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        id: DbId,
        before: Option<LogPosition>,
        decide: impl FnOnce(&mut Heads) -> Entry,
    ) {
        // Hold the lock, so that a database that is being opened receives the entry before it sees the resulting head.
        let mut slots = lock(&self.slots);
        let (entry, head) = {
            let mut heads = self.context.heads();
            (decide(&mut heads), heads.current(id))
        };
        if let Some(last) = entry.replay_index().filter(|_| slots.has(id)) {
            let before = before.filter(|_| slots.is_durable(id));
            slots.retention.record(id, before, last);
        }
        if let Some(database) = slots.use_open(id) {
            slots.mark_used(id);
            drop(slots);
            return database.dispatch(entry, head);
        }
        let can_stay_closed = |closed: &mut Closed| closed.failure.is_none() && closed.matches(head);
        if slots
            .closed(id)
            .is_some_and(|closed| can_stay_closed(closed) && closed.try_handle_without_files(&entry))
        {
            return;
        }
        slots.mark_used(id);
        self.request_open(&mut slots, id);
        slots.buffer(id, entry);
    }

    /// Dispatches a verification to all databases.
    pub(crate) fn verify(self: &Arc<Self>, index: u64, files: bool, scrub: bool) {
        remember(&mut lock(&self.verified), index);
        for id in self.ids() {
            self.dispatch(id, None, |_| Entry::Verify { index, files, scrub });
        }
    }

    /// Whether the databases have got this verification. A snapshot skips the entries that it covers.
    pub(crate) fn has_dispatched_verification(&self, index: u64) -> bool {
        lock(&self.verified).contains(&index)
    }

    /// Notifies the open databases that the next entry is the first of this term.
    pub(crate) fn begin_term(&self, term: u64) {
        self.open_databases().iter().for_each(|database| database.begin_term(term));
    }

    /// Checks a database against its head, which has changed without an entry. No entry may be dispatched concurrently.
    pub(crate) fn sync_head(self: &Arc<Self>, id: DbId) {
        let mut slots = lock(&self.slots);
        let head = self.context.heads().current(id);
        match slots.get(id) {
            Some(Slot::Open(open)) => open.database.sync_head(),
            Some(Slot::Closed(closed)) if !closed.matches(head) => self.request_open(&mut slots, id),
            _ => {}
        }
    }

    /// Starts to open a database, if it is closed.
    fn request_open(self: &Arc<Self>, slots: &mut Slots, id: DbId) {
        if slots.closed(id).is_some()
            && let Some(Slot::Closed(closed)) = slots.remove(id)
        {
            slots.put(id, Slot::Moving(Moving::new(closed, Step::Queued)));
            self.queue(slots, id);
        }
    }

    /// Queues a moving database for a thread that opens it.
    fn queue(self: &Arc<Self>, slots: &mut Slots, id: DbId) {
        let Some(moving) = slots.moving(id) else { return };
        moving.step = Step::Queued;
        slots.queue.push_back(id);
        if slots.openers < MAX_OPENERS {
            slots.openers += 1;
            let registry = self.clone();
            self.context.run_blocking(move || registry.open_queued());
        }
    }

    /// Opens the queued databases, until there are no more.
    fn open_queued(self: Arc<Self>) {
        loop {
            let needs_capacity = {
                let mut slots = lock(&self.slots);
                let Some(next) = slots.queue.front() else {
                    slots.openers -= 1;
                    return;
                };
                slots.for_scrub != Some(*next)
            };
            if needs_capacity {
                // Evict before dequeuing: this may be slow, and a queued database can still be dropped like a closed
                // one.
                self.evict_lru();
            }
            let (id, database, uncreated) = {
                let mut slots = lock(&self.slots);
                let Some(id) = slots.queue.pop_front() else { continue };
                let Some(moving) = slots.moving(id) else { continue };
                moving.step = Step::Busy;
                let Closed { database, durable, needs_creation, .. } = &moving.closed;
                (id, database.clone(), needs_creation.then_some(durable.position))
            };
            let created = uncreated.map(|position| self.ensure_files(&database, position)).transpose();
            match created.and_then(|_| self.open_files(&database)) {
                Ok(database) => self.finish_open(id, database, true),
                Err(error) => self.fail_open(id, error),
            }
        }
    }

    /// Registers a database as open, after a thread has opened it or failed to close it.
    fn finish_open(self: &Arc<Self>, id: DbId, database: Arc<Database>, is_new: bool) {
        let mut slots = lock(&self.slots);
        let Some(moving) = slots.take_moving(id) else {
            drop(slots);
            drop(database);
            return self.finish_drop(id);
        };
        if is_new {
            database.resume(moving.closed.verifications, moving.closed.large);
        }
        let Waiting { entries, has_discarded, .. } = moving.waiting;
        entries.into_iter().for_each(|entry| database.dispatch(entry, None));
        if has_discarded {
            database
                .fence_now("too many entries arrived while it could not be opened, and they were discarded");
        } else if database.fenced().is_some() {
            database.storage.request_repair();
        }
        database.sync_head();
        database.request_file_check();
        let used = if slots.for_scrub == Some(id) { self.began } else { clock::now() };
        slots.put(id, Slot::Open(Open { database, used }));
    }

    fn fail_open(self: &Arc<Self>, id: DbId, error: DbError) {
        let error = OpenFailed(Arc::new(error));
        let why = error.to_string();
        let mut slots = lock(&self.slots);
        let Some(moving) = slots.moving(id) else {
            drop(slots);
            return self.finish_drop(id);
        };
        if moving.closed.failure.as_ref() != Some(&why) {
            warn!(database = moving.closed.database.name, "{why}");
        }
        moving.closed.failure = Some(why);
        moving.last_open_error.send_replace(Some(error));
        if !moving.is_durable() {
            moving.step = Step::Backoff;
            let registry = self.clone();
            self.context.spawn(async move {
                tokio::time::sleep(FILES_RETRY_DELAY).await;
                let mut slots = lock(&registry.slots);
                if slots.moving(id).is_some_and(|moving| moving.step == Step::Backoff) {
                    registry.queue(&mut slots, id);
                }
            });
        } else if let Some(moving) = slots.take_moving(id) {
            slots.put(id, Slot::Closed(moving.closed));
        }
    }
}

impl Registry {
    /// Registers a database at startup. It stays closed only if it was closed cleanly, its files are unchanged, and the
    /// minimum number of databases is already open. A failure to open it is retried later.
    pub(crate) fn start(&self, database: &DbDescriptor) {
        let path = database_path(&self.directory, &database.name);
        // Ignore errors, as opening the files reports them.
        let closed = Closed::find(&path, database).ok().flatten();
        match closed.filter(|_| lock(&self.slots).open().nth(self.limits.min_open() - 1).is_some()) {
            Some(closed) => self.insert_closed(closed),
            None => match self.open_files(database) {
                Ok(open) => {
                    lock(&self.slots)
                        .put(database.id, Slot::Open(Open { database: open.clone(), used: clock::now() }));
                    open.request_file_check();
                    if open.fenced().is_some() {
                        open.storage.request_repair();
                    }
                }
                Err(error) => {
                    self.insert_unopened(database, OpenFailed(Arc::new(error)).to_string());
                }
            },
        }
    }

    fn insert_closed(&self, closed: Closed) {
        lock(&self.slots).put(closed.database.id, Slot::Closed(closed));
    }

    /// Whether a database that the manifest names was dropped after the manifest was stored.
    pub(crate) fn was_dropped(&self, id: DbId, name: &str) -> Result<bool, DbError> {
        let tombstone = tombstone::find(&database_path(&self.directory, name), id)?;
        let found = tombstone.is_some();
        lock(&self.tombstones).extend(tombstone);
        Ok(found)
    }

    /// Removes the tombstones that the manifest just stored no longer needs. `named` holds that manifest's databases.
    pub(crate) fn prune_tombstones(&self, named: &BTreeSet<DbId>) {
        lock(&self.tombstones).retain(|tombstone| {
            let stays = named.contains(&tombstone.id);
            if !stays {
                tombstone.remove();
            }
            stays
        });
    }

    /// At startup, removes the tombstones of databases that the manifest doesn't name.
    pub(crate) fn sweep(&self, named: &BTreeSet<DbId>) -> Result<(), DbError> {
        tombstone::sweep(&self.directory, named)
    }

    /// Before a node begins a log: sets aside the side files of databases that it doesn't have, such as those of an
    /// interrupted restore. Their positions are of another history, and would make the node skip entries. Without its side
    /// file, a database file is set aside once its name is needed. Blocks.
    pub(crate) fn disown_files(&self) -> Result<(), DbError> {
        let failed = || DbError::io(&self.directory, "reading it");
        for entry in std::fs::read_dir(&self.directory).map_err(failed())? {
            let path = entry.map_err(failed())?.path();
            let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".db-quire"));
            if let Some(name) = name.filter(|name| self.id_of(name).is_none()) {
                warn!(database = name, "this node has no log, so it doesn't use the files that it has found");
                move_aside(&path)?;
            }
        }
        File::open(&self.directory)
            .and_then(|it| it.sync_all())
            .map_err(DbError::io(&self.directory, "syncing it"))
    }

    /// Creates a database for the entry at `position`, initially closed. Its files may exist already, from a snapshot
    /// or because the log is being replayed. Returns false if an older database has the name.
    pub fn create(self: &Arc<Self>, position: LogPosition, name: &str, page_size: PageSize) -> bool {
        let exists = self.register(position, name, page_size);
        if exists {
            let (.., Durable { checksum, .. }) = empty_state(position, page_size);
            self.context.heads().create(position, checksum);
            self.sync_head(DbId(position.index));
        }
        exists
    }

    fn register(&self, position: LogPosition, name: &str, page_size: PageSize) -> bool {
        let id = DbId(position.index);
        let mut slots = self.wait_for_arriving_files(|arrival| arrival.database.name == name);
        slots.admit(id);
        if slots.has(id) {
            return true;
        }
        if slots.names.contains_key(name) {
            return false;
        }
        let step = if slots.is_being_dropped(name) { Step::Blocked } else { Step::Creating };
        let database = DbDescriptor { id, name: name.to_owned(), page_size };
        let mut closed = Closed::before_creation(position, database.clone());
        slots.put(id, Slot::Moving(Moving::new(closed.clone(), step)));
        let other = slots.take_arriving_files(name);
        drop(slots);
        other.iter().for_each(|other| self.discard(other));
        if step == Step::Creating {
            match self.ensure_files(&database, position) {
                Ok(None) => self.start(&database),
                Ok(Some(durable)) => self.insert_closed(Closed::new(database, durable, ScrubMark::default())),
                Err(error) => {
                    closed.fail_creation(&error);
                    self.insert_closed(closed);
                }
            }
        }
        info!(database = name, %id, %page_size, "created");
        true
    }

    /// Creates the files of a database that this node doesn't have yet, and returns their state; `None` if they exist.
    fn ensure_files(
        &self,
        database: &DbDescriptor,
        position: LogPosition,
    ) -> Result<Option<Durable>, DbError> {
        let path = database_path(&self.directory, &database.name);
        match has_files(&path, database.id, database.page_size) {
            Ok(true) => Ok(None),
            // Files with a corrupt side file are moved aside, like those of another database.
            Ok(false) | Err(DbError::Format { .. }) => {
                let durable = create_files(&path, position, database.page_size)?;
                lock(&self.created).insert(database.id);
                Ok(Some(durable))
            }
            Err(error) => Err(error),
        }
    }

    /// Puts an empty file at the path of a database that doesn't exist ([`creation::reserve`]). Blocks.
    pub(crate) fn reserve(&self, name: &str) -> std::io::Result<()> {
        // While the lock is held, no thread begins to create the database.
        let slots = self.wait_for_arriving_files(|arrival| arrival.database.name == name);
        if slots.names.contains_key(name) || slots.is_being_dropped(name) {
            return Ok(());
        }
        creation::reserve(&database_path(&self.directory, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptor_limit_bounds_idle_databases() {
        let limits = OpenLimits { max_open: 256, idle_timeout: Duration::from_secs(300) };
        let limit = |descriptors| limits.within(descriptors).max_open;
        assert_eq!((limit(65_536), limit(6144), limit(1024), limit(10)), (256, 256, 42, 1));
    }
}
