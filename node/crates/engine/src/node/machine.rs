//! The state machine: takes committed entries from Raft and hands each to its database's own queue, so that
//! no database waits for another. Keeps the manifest.
//!
//! `apply` decides each entry ([`quire_node_core::heads`]) and queues it. The manifest names the *durable* position, up
//! to which all databases have everything in their files. After a restart, later entries are replayed, and each
//! database skips the entries that it already has.
//!
//! A Raft snapshot is the manifest (`fetch.rs`). A member that needs one gets each database's present state
//! from the leader ([`crate::transfer`]), which may be newer than the manifest's position. The entries in
//! between are replayed, and are skipped as after a restart.

mod abridged;
mod fetch;

use crate::db::DbError;
use crate::db::apply::entry::{Entry, Logged};
use crate::db::context::Context;
use crate::db::database::Database;
use crate::db::registry::{ManifestEntry, Registry};
use crate::node::commit_clock::CommitClock;
use crate::node::manifest::{Dropped, Manifest, ManifestError};
use crate::runtime::blocking;
use crate::runtime::consensus::Consensus;
use bytes::Bytes;
use fetch::Fetches;
use futures_util::future::BoxFuture;
use quire_node_core::command::{Command, DbDescriptor, DbId, timestamp_of};
use quire_node_core::head::Head;
use quire_node_core::head_table::HeadTable;
use quire_node_core::heads::Heads;
use quire_node_core::settings::ClusterSettings;
use quire_node_util::lock::lock;
use quire_raft::{
    AppliedState, Commands, Committed, LogPosition, NodeId, PageLayout, Payload, StateMachine, members_of,
};
use quire_vfs::format::FormatError;
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::transaction::{Piece, Transaction};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tracing::{error, info, warn};

/// How long a manifest write waits for the log to flush the entries that the manifest depends on.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The state machine can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The manifest can't be loaded.
    #[error("{}: {error}", path.display())]
    Manifest {
        /// The manifest's path.
        path: PathBuf,
        /// The cause.
        error: ManifestError,
    },
    /// The databases' directory can't be read or cleaned up.
    #[error(transparent)]
    Database(#[from] DbError),
}

#[derive(Debug, Default)]
struct State {
    manifest: Manifest,
    /// The last entry dispatched.
    dispatched: Option<LogPosition>,
    /// Memberships since the manifest's position, each with its index.
    memberships: Vec<(u64, Vec<u8>)>,
    /// Ids of members that were removed.
    removed: BTreeSet<NodeId>,
    /// Dropped databases, for as long as earlier entries may be replayed.
    dropped: Vec<Dropped>,
}

/// The node's state machine.
#[derive(Debug)]
pub struct Machine {
    manifest_path: PathBuf,
    registry: Arc<Registry>,
    context: Arc<Context>,
    state: Mutex<State>,
    /// Serializes manifest writes, without blocking the dispatch of entries.
    storing: Mutex<()>,
    dispatched: watch::Sender<Option<u64>>,
    /// Modified only while `state` is locked.
    settings: watch::Sender<ClusterSettings>,
    commit_clock: CommitClock,
    /// Raft, for transfers.
    consensus: OnceLock<Weak<dyn Consensus>>,
    fetches: Mutex<Fetches>,
}

impl Machine {
    /// Opens all databases of the manifest.
    pub fn open(
        directory: &Path,
        registry: Arc<Registry>,
        context: Arc<Context>,
    ) -> Result<Machine, MachineError> {
        let manifest_path = directory.join("manifest");
        let manifest = Manifest::load(&manifest_path)
            .map_err(|error| MachineError::Manifest { path: manifest_path.clone(), error })?;
        registry.sweep(&manifest.ids())?;
        let mut dropped = manifest.dropped.clone();
        for database in &manifest.databases {
            let DbDescriptor { id, name, .. } = database;
            if registry.was_dropped(*id, name)? {
                dropped.push(Dropped { id: *id, by: None, name: name.clone() });
            } else {
                registry.start(database);
            }
        }
        let (dispatched, removed) = (manifest.position, manifest.removed.clone());
        let settings = watch::Sender::new(manifest.settings.clone());
        let state = State { dispatched, manifest, memberships: Vec::new(), removed, dropped };
        let dispatched = watch::Sender::new(state.dispatched.map(|p| p.index));
        let machine = Machine {
            manifest_path,
            registry,
            context,
            state: Mutex::new(state),
            storing: Mutex::default(),
            dispatched,
            settings,
            commit_clock: CommitClock::default(),
            consensus: OnceLock::new(),
            fetches: Mutex::default(),
        };
        machine.restore_heads(&lock(&machine.state));
        Ok(machine)
    }

    /// Loads the heads from the manifest. If the manifest has none, seeds them from this node's replicas.
    fn restore_heads(&self, state: &State) {
        let table = state.manifest.heads.clone().unwrap_or_else(|| self.seeds(state.dispatched));
        self.replace_heads(state, table);
    }

    /// Seeds heads from this node's replicas. Databases created after `at` get their heads when the log is replayed.
    fn seeds(&self, at: Option<LogPosition>) -> HeadTable {
        let LogPosition { term, index, .. } = at.unwrap_or_default();
        let replicas = self.registry.last_entries().into_iter().filter(|(id, _)| id.0 <= index);
        let heads = replicas.map(|(id, last)| (id, Head::seeded(last))).collect();
        HeadTable { term, decided: index, since: index, heads, ..HeadTable::default() }
    }

    fn replace_heads(&self, state: &State, table: HeadTable) {
        let dispatched = state.dispatched.map_or(0, |at| at.index);
        *self.context.heads() = Heads::new(self.context.node_id, table, dispatched);
        self.registry.ids().into_iter().for_each(|id| self.registry.sync_head(id));
    }

    /// Verifies a seeded head by the state of the members' replicas; see [`Heads::verify_against_replicas`].
    pub(crate) fn verify_head(&self, id: DbId, since: u64, last: u64, checksum: DbChecksum) -> bool {
        // Hold the lock, so that no entry is dispatched concurrently.
        let _state = lock(&self.state);
        let is_agreed = self.context.heads().verify_against_replicas(id, since, last, checksum);
        self.registry.sync_head(id);
        is_agreed
    }

    /// Called once Raft has started.
    pub(crate) fn attach(&self, consensus: Weak<dyn Consensus>) {
        self.consensus.get_or_init(|| consensus);
    }

    /// The manifest's position: all databases have everything up to it in their files.
    pub fn durable_position(&self) -> Option<LogPosition> {
        lock(&self.state).manifest.position
    }

    pub(crate) fn has_removed_members(&self) -> bool {
        !lock(&self.state).removed.is_empty()
    }

    pub(crate) fn was_removed(&self, id: NodeId) -> bool {
        lock(&self.state).removed.contains(&id)
    }

    /// Drops a database that a snapshot doesn't name. If the snapshot isn't installed after all, the entry
    /// that drops the database comes later.
    pub(crate) fn drop_early(&self, id: DbId) {
        let mut state = lock(&self.state);
        if let Some(database) = self.registry.get(id) {
            // A transaction may have committed before the drop, in entries that this node lacks.
            database.write_path(|path| {
                path.report_unknown(
                    "the database was dropped, and this node lacks the entries before the drop",
                )
            });
        }
        if let Some(name) = self.registry.drop_database(id) {
            state.dropped.push(Dropped { id, by: None, name });
        }
    }

    /// The index of the last entry that was dispatched, as a watch channel.
    pub fn watch_dispatched(&self) -> watch::Receiver<Option<u64>> {
        self.dispatched.subscribe()
    }

    /// The cluster's settings, as they change.
    pub fn settings(&self) -> watch::Receiver<ClusterSettings> {
        self.settings.subscribe()
    }

    /// When transactions were committed.
    pub fn commit_clock(&self) -> &CommitClock {
        &self.commit_clock
    }

    /// Runs `work` while no entry is dispatched. It must not block.
    pub fn between_entries(&self, work: &mut dyn FnMut()) {
        let _state = lock(&self.state);
        work();
    }

    /// Records the term of the next entry.
    fn begin_term(&self, term: u64) {
        if self.context.leadership.record_term(term) {
            self.context.heads().new_term(term);
            self.registry.begin_term(term);
        }
    }

    fn dispatch(&self, state: &mut State, entry: Committed) -> Result<(), DbError> {
        let Committed { position, payload } = entry;
        if self.context.heads().is_contradicted_by(position) {
            warn!(%position, "the log differs from the log that the last snapshot was based on");
            self.replace_heads(state, self.seeds(state.dispatched));
        }
        self.begin_term(position.term);
        let malformed =
            |error| DbError::Format { path: PathBuf::from(format!("log entry {position}")), error };
        match payload {
            Payload::Blank => {}
            Payload::Membership(bytes) => {
                let before = state.memberships.last().map_or(&state.manifest.membership, |(_, bytes)| bytes);
                let malformed = |error: io::Error| {
                    malformed(FormatError { what: "membership", offset: 0, reason: error.to_string() })
                };
                if !before.is_empty() {
                    let before = members_of(&before.clone().into()).map_err(malformed)?;
                    let now = members_of(&bytes).map_err(malformed)?;
                    state.removed.extend(before.difference(&now));
                }
                state.memberships.push((position.index, bytes.to_vec()));
            }
            Payload::Command(bytes) => match Command::decode(&bytes) {
                Ok(Command::Transaction { head, body } | Command::Part { head, body }) => {
                    let txn = Transaction::decode(&body).map_err(malformed)?;
                    if !matches!(txn.piece(), Piece::Part { .. }) {
                        self.commit_clock.record(position.index, timestamp_of(&bytes));
                    }
                    let logged = Logged { position, head, body: body.clone() };
                    self.registry.dispatch(head.database, state.dispatched, |heads| {
                        Entry::decide(heads, logged, &txn)
                    });
                }
                Ok(Command::Void { database, transaction }) => {
                    self.registry.dispatch(database, state.dispatched, |heads| {
                        heads.void_transaction(position, database, transaction);
                        Entry::Void { index: position.index }
                    });
                }
                Ok(Command::CreateDatabase { name, page_size }) => {
                    let is_taken = state.dropped.iter().any(|gone| gone.has_name(&name, position.index));
                    if is_taken || !self.registry.create(position, &name, page_size) {
                        info!(database = name, "not created: the database exists already");
                    }
                }
                Ok(Command::DropDatabase { database }) => {
                    if let Some(gone) = state.dropped.iter_mut().find(|gone| gone.id == database) {
                        gone.by = gone.by.or(Some(position.index));
                    }
                    if let Some(name) = self.registry.drop_database(database) {
                        state.dropped.push(Dropped { id: database, by: Some(position.index), name });
                    }
                    self.context.heads().remove(database);
                    // Wake the checkpointer, so that it stores a manifest without this database.
                    let _ = self.context.checkpoints.send(database);
                }
                Ok(Command::Configure(change)) => {
                    self.settings.send_modify(|settings| settings.apply(position.index, change));
                }
                Ok(Command::Barrier { .. }) => {}
                Ok(Command::Verify { files, scrub, .. }) => {
                    self.registry.verify(position.index, files, scrub);
                }
                Err(error) => return Err(malformed(error)),
            },
        }
        self.context.heads().advance(position);
        state.dispatched = Some(position);
        Ok(())
    }

    /// Moves the manifest to the last position that all databases have in their files.
    pub(crate) fn store_manifest(&self) -> io::Result<()> {
        let _guard = blocking::lock(&self.storing);
        let purged = self.context.leadership.status().and_then(|status| status.purged_index);
        self.context.heads().forget(purged.unwrap_or_default());
        let (manifest, dispatched) = {
            let state = lock(&self.state);
            match self.next_manifest(&state) {
                Some(manifest) if manifest != state.manifest => (manifest, state.dispatched),
                _ => return Ok(()),
            }
        };
        // Neither the position nor a head may come from an entry that this log can still lose.
        if !self.context.wait_flushed(dispatched.map_or(0, |at| at.index), FLUSH_TIMEOUT) {
            return Ok(());
        }
        let index = manifest.position.map_or(0, |position| position.index);
        manifest.store(&self.manifest_path)?;
        self.registry.prune_tombstones(&manifest.ids());
        let mut state = lock(&self.state);
        // The manifest has the newest membership at or below the position, so older ones aren't needed.
        state.memberships.retain(|(at, _)| *at > index);
        state.dropped.retain(|gone| gone.by.is_none_or(|by| by > index));
        state.manifest = manifest;
        Ok(())
    }

    /// The manifest for the present state; `None` if there is no position yet.
    fn next_manifest(&self, state: &State) -> Option<Manifest> {
        let mut position = state.dispatched?;
        let mut databases = self.registry.manifest_entries();
        // If a database's files couldn't be created, a restart must replay the entry that creates it.
        let stored = state.manifest.position;
        let must_replay =
            |db: &ManifestEntry| db.needs_creation && stored.is_none_or(|at| at.index < db.database.id.0);
        if databases.iter().any(must_replay) {
            position = stored?;
            databases.retain(|db| !must_replay(db));
        }
        for complete in databases.iter().filter_map(|database| database.lacks_after) {
            if complete.index < position.index {
                position = complete;
            }
        }
        // The manifest never moves back, even if a database doesn't know its own position after a restart.
        if let Some(stored) = stored.filter(|stored| stored.index > position.index) {
            position = stored;
        }
        let membership = state.memberships.iter().rev().find(|(at, _)| *at <= position.index);
        let membership = membership.map_or(&state.manifest.membership, |(_, bytes)| bytes);
        // A dropped database whose files are still in use stays in the manifest's list of databases, as the manifest's
        // position precedes the drop.
        let is_gone = |gone: &&Dropped| databases.iter().all(|db| db.database.id != gone.id);
        let dropped = state.dropped.iter().filter(|gone| gone.by.is_none_or(|by| by > position.index));
        let dropped = dropped.filter(is_gone).cloned().collect();
        Some(Manifest {
            position: Some(position),
            membership: membership.clone(),
            databases: databases.into_iter().map(|db| db.database).collect(),
            dropped,
            removed: state.removed.clone(),
            ahead: false,
            heads: Some(self.context.heads().table().clone()),
            settings: self.settings.borrow().clone(),
        })
    }
}

impl StateMachine for Machine {
    fn applied(&self) -> io::Result<AppliedState> {
        Ok(lock(&self.state).manifest.applied())
    }

    fn log_opened(&self, commands: Commands) {
        self.context.commands.get_or_init(|| commands);
    }

    fn recently_applied(&self) -> Vec<u64> {
        let published = |database: &Arc<Database>| database.with_health(|it| it.published_before().to_vec());
        let mut all: Vec<_> =
            self.registry.open_databases().iter().flat_map(published).map(|(index, _)| index).collect();
        all.sort_unstable_by_key(|index| std::cmp::Reverse(*index));
        all
    }

    fn has_applied(&self, entry: &Committed) -> bool {
        let Payload::Command(bytes) = &entry.payload else { return false };
        let Ok(Command::Transaction { head, body }) = Command::decode(bytes) else { return false };
        let (database, txn) = (self.registry.get(head.database), Transaction::decode(&body));
        database.zip(txn.ok()).is_some_and(|(database, txn)| {
            database.with_health(|it| it.published_before().contains(&(entry.position.index, txn.id())))
        })
    }

    fn snapshot(&self) -> io::Result<(AppliedState, Bytes)> {
        let state = lock(&self.state);
        Ok((state.manifest.applied(), state.manifest.encode().into()))
    }

    fn page_layout(&self, command: &Bytes) -> Option<PageLayout> {
        let Ok(Command::Transaction { head, body }) = Command::decode(command) else { return None };
        let transaction = Transaction::decode(&body).ok()?;
        let pages = transaction.pages().map(|(page, _)| page.0).collect();
        Some(PageLayout { file: head.database.0, page_size: transaction.page_size().bytes(), pages })
    }

    fn abridge(&self, command: &Bytes) -> Option<Bytes> {
        self.abridged(command)
    }

    fn restore_abridged(&self, abridged: &Bytes, max: usize) -> Option<Bytes> {
        self.complete_abridged(abridged, max)
    }

    fn wait_for_capacity(&self) -> BoxFuture<'static, ()> {
        let context = self.context.clone();
        Box::pin(async move { context.wait_for_capacity().await })
    }

    fn fetch(self: Arc<Self>, from: NodeId, snapshot: Bytes) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move { self.fetch_all(from, &snapshot).await })
    }

    fn install(self: Arc<Self>, state: AppliedState, snapshot: Bytes) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move { self.install_all(state, &snapshot).await })
    }

    fn abandon(&self) {
        lock(&self.fetches).done.clear();
    }

    fn apply(&self, batch: Vec<Committed>) -> io::Result<()> {
        let mut state = lock(&self.state);
        for entry in batch {
            let position = entry.position;
            self.dispatch(&mut state, entry).map_err(|why| {
                error!(%position, "can't apply: {why}");
                io::Error::other(why.to_string())
            })?;
        }
        self.dispatched.send_replace(state.dispatched.map(|p| p.index));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::registry::OpenLimits;
    use quire_node_core::command::TransactionHead;
    use quire_vfs::format::checksum::PageHashes;
    use quire_vfs::format::transaction::{TxnId, encode_head};
    use quire_vfs::format::{PageNo, PageSize, database};
    use std::time::Duration;

    pub(super) fn machine(dir: &Path) -> Machine {
        crate::db::sql::register().unwrap();
        let context = Arc::new(Context::alone());
        let keep = OpenLimits { max_open: 16, idle_timeout: Duration::from_secs(60) };
        let registry = Arc::new(Registry::new(&dir.join("db"), context.clone(), keep).unwrap());
        Machine::open(dir, registry, context).unwrap()
    }

    /// Applies entries, and returns the id of the database named `x` afterwards.
    pub(super) fn apply(machine: &Machine, entries: &[(u64, Command)]) -> Option<u64> {
        let committed = |(index, command): &(u64, Command)| Committed {
            position: LogPosition { term: 1, leader: 1, index: *index },
            payload: Payload::Command(command.encode()),
        };
        machine.apply(entries.iter().map(committed).collect()).unwrap();
        machine.registry.id_of("x").map(|id| id.0)
    }

    pub(super) fn create() -> Command {
        Command::CreateDatabase { name: "x".into(), page_size: PageSize::DEFAULT }
    }

    pub(super) fn drop_of(id: u64) -> Command {
        Command::DropDatabase { database: DbId(id) }
    }

    /// Two apps create a database at the same time; the second entry does nothing. When it is replayed after the
    /// database was dropped, it must still do nothing: otherwise this node's database of that name would differ from
    /// the other nodes'.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_create_that_did_nothing_does_nothing_when_it_is_read_again() {
        let rest = [(2, create()), (3, drop_of(1)), (4, create())];
        for (case, restart_after) in [(0, 0), (1, 1), (2, 2), (3, 3)] {
            let dir = tempfile::tempdir().unwrap();
            let first = machine(dir.path());
            assert_eq!(apply(&first, &[(1, create())]), Some(1));
            // Something else keeps the manifest's position at 1. It is stored before or after the drop.
            let stored = |machine: &Machine| {
                let position = Some(LogPosition { term: 1, leader: 1, index: 1 });
                let manifest = machine.next_manifest(&lock(&machine.state)).unwrap();
                let dropped = lock(&machine.state).dropped.clone();
                Manifest { position, dropped, ..manifest }.store(&machine.manifest_path).unwrap();
            };
            stored(&first);
            apply(&first, &rest[..restart_after]);
            if case != 2 {
                stored(&first);
            }
            drop(first);
            let second = machine(dir.path());
            assert_ne!(apply(&second, &rest[..1]), Some(2), "case {case}: the name was taken");
            assert_eq!(apply(&second, &rest[1..]), Some(4), "case {case}");
        }
    }

    /// A stock SQLite writer can delay the opening of a snapshot's database indefinitely. That must block neither the
    /// entries of other databases nor `/status`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn entries_do_not_wait_for_another_database_to_be_opened_for_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Arc::new(machine(dir.path()));
        machine.registry.insert_arriving(DbId(2), "y", true);
        assert_eq!(apply(&machine, &[(1, create())]), Some(1));
        assert_eq!(machine.registry.arriving(), [("y".to_owned(), None)]);
        // An entry of the same database does wait, or two threads would access its files.
        let ours = machine.clone();
        let other = Command::CreateDatabase { name: "y".into(), page_size: PageSize::DEFAULT };
        let created = tokio::task::spawn_blocking(move || apply(&ours, &[(2, other)]));
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!created.is_finished());
        machine.registry.insert_arriving(DbId(2), "y", false);
        created.await.unwrap();
        assert_eq!(machine.registry.id_of("y"), Some(DbId(2)));
    }

    /// The log creates a database while a snapshot is fetched, and the snapshot skips the entry that drops it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_drops_a_database_that_it_does_not_name() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        assert_eq!(apply(&machine, &[(1, create())]), Some(1));
        let position = Some(LogPosition { term: 1, leader: 1, index: 5 });
        let snapshot = Manifest { position, ..Manifest::default() };
        machine.adopt(snapshot.applied(), snapshot).unwrap();
        assert_eq!(machine.registry.id_of("x"), None);
    }

    /// A snapshot prepares the files of a database, but isn't installed. The log then creates and drops an older
    /// database of that name. The newer one must not continue in the deleted files.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_database_that_a_snapshot_prepared_makes_way_for_an_older_one_of_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let first = machine(dir.path());
        let named = [DbDescriptor { id: DbId(3), name: "x".into(), page_size: PageSize::DEFAULT }];
        first.registry.register_arrivals(&named);
        first.registry.prepare(&named[0]).unwrap();
        assert_eq!(apply(&first, &[(1, create()), (2, drop_of(1)), (3, create())]), Some(3));
        let database = first.registry.open(DbId(3)).await.unwrap().unwrap();
        assert_eq!(database.find_lost_file(), None);
    }

    /// A transaction of one page on a database that has one, on top of `base`.
    fn write(id: u64, base: u64, version: u8) -> Command {
        let size = PageSize::DEFAULT;
        let mut page = database::empty_database(size);
        page[63] = version;
        let mut hashes = PageHashes::new(size);
        hashes.apply(&PageHashes::delta(1, [(PageNo(1), page.as_slice())]));
        let checksum = hashes.checksum();
        let mut body = Vec::new();
        encode_head(&mut body, TxnId([version; 16]), size, 1, &[PageNo(1)], 0);
        body.extend_from_slice(&page);
        let head = TransactionHead {
            database: DbId(id),
            base,
            lease_term: 1,
            checksum,
            origin: 1,
            is_chained: false,
        };
        Command::Transaction { head, body: body.into() }
    }

    /// A database with changes that aren't checkpointed must retain the log only from its first such change, not from
    /// its previous write. Otherwise, the log grows without bound when many databases are written rarely.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_database_that_was_idle_for_long_keeps_no_more_log_than_it_needs() {
        let dir = tempfile::tempdir().unwrap();
        crate::db::sql::register().unwrap();
        let context = Context { flushed: OnceLock::from(watch::channel(1000).1), ..Context::alone() };
        let context = Arc::new(context);
        let keep = OpenLimits { max_open: 16, idle_timeout: Duration::from_secs(60) };
        let open = || {
            let registry = Arc::new(Registry::new(&dir.path().join("db"), context.clone(), keep).unwrap());
            Machine::open(dir.path(), registry, context.clone()).unwrap()
        };
        let machine = open();
        let create = |name: &str| Command::CreateDatabase { name: name.into(), page_size: PageSize::DEFAULT };
        apply(&machine, &[(1, create("busy")), (2, create("a")), (3, create("b"))]);
        let checkpoint = async |machine: &Machine, id: u64| {
            let database = machine.registry.open(DbId(id)).await.unwrap().unwrap();
            database.wait_until_applied().await;
            assert_eq!(database.fenced(), None);
            tokio::task::spawn_blocking(move || while !database.checkpoint().unwrap() {}).await.unwrap();
        };
        let stored = |machine: &Machine| {
            machine.store_manifest().unwrap();
            machine.durable_position().unwrap().index
        };
        // Whether an entry is only dispatched or already published, the log is retained from that entry on.
        let mut base = 1;
        let mut busy = async |machine: &Machine, index: u64| {
            apply(machine, &[(index, write(1, std::mem::replace(&mut base, index), index as u8))]);
            checkpoint(machine, 1).await;
        };
        busy(&machine, 4).await;
        assert_eq!(stored(&machine), 4);
        apply(&machine, &[(5, write(2, 2, 5))]);
        assert_eq!(stored(&machine), 4);
        busy(&machine, 6).await;
        assert_eq!(stored(&machine), 4, "one that lacks an entry of the file needs it from the log");
        apply(&machine, &[(7, write(3, 3, 7))]);
        checkpoint(&machine, 2).await;
        busy(&machine, 8).await;
        assert_eq!(stored(&machine), 6);
        apply(&machine, &[(9, write(2, 5, 9))]);
        let b = machine.registry.open(DbId(3)).await.unwrap().unwrap();
        b.wait_until_applied().await;
        drop(b);
        assert_eq!(stored(&machine), 6);
        checkpoint(&machine, 3).await;
        busy(&machine, 10).await;
        assert_eq!(stored(&machine), 8);

        // After a restart, the log has every entry that the files lack.
        drop(machine);
        let machine = open();
        assert_eq!(machine.durable_position().unwrap().index, 8);
        apply(&machine, &[(9, write(2, 5, 9)), (10, write(1, 8, 10))]);
        for id in 1..=3 {
            checkpoint(&machine, id).await;
        }
        assert_eq!(stored(&machine), 10);

        // A fenced database, which may stay fenced forever, retains the log only from its next entry on.
        let b = machine.registry.open(DbId(3)).await.unwrap().unwrap();
        let ours = b.clone();
        tokio::task::spawn_blocking(move || ours.report_corrupt_page(PageNo(1), 7)).await.unwrap();
        assert!(b.fenced().is_some());
        busy(&machine, 11).await;
        assert_eq!(stored(&machine), 11);
        apply(&machine, &[(12, write(3, 7, 12))]);
        b.wait_until_applied().await;
        busy(&machine, 13).await;
        assert_eq!(stored(&machine), 11);
    }

    /// A membership in Raft's encoding (`raft/src/encode.rs`): these nodes, and all of them vote.
    fn membership(ids: &[u64]) -> Bytes {
        let mut out = vec![1, 0, 1, 0, 0, 0];
        out.extend_from_slice(&(ids.len() as u32).to_le_bytes());
        ids.iter().for_each(|id| out.extend_from_slice(&id.to_le_bytes()));
        out.extend_from_slice(&(ids.len() as u32).to_le_bytes());
        for id in ids {
            out.extend_from_slice(&id.to_le_bytes());
            out.extend_from_slice(b"\x03\0h:1\x03\0h:2");
        }
        out.into()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn removed_members_are_remembered_across_restarts_and_in_snapshots() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let at = |index| LogPosition { term: 1, leader: 1, index };
        let change = |machine: &Machine, index, ids: &[u64]| {
            machine
                .apply(vec![Committed { position: at(index), payload: Payload::Membership(membership(ids)) }])
                .unwrap();
        };
        let removed = |machine: &Machine| (1..=5).filter(|id| machine.was_removed(*id)).collect::<Vec<_>>();
        let flushed = |machine: &Machine| {
            let _ = machine.context.flushed.set(watch::channel(1000).1);
        };
        let first = machine(dir.path());
        flushed(&first);
        change(&first, 0, &[1, 2, 3]);
        change(&first, 1, &[1, 2, 3, 4]);
        assert!(removed(&first).is_empty());
        change(&first, 2, &[1, 3, 4]);
        assert_eq!(removed(&first), [2]);
        first.store_manifest().unwrap();
        change(&first, 3, &[1, 3]);
        assert_eq!(removed(&first), [2, 4]);
        drop(first);
        // Whatever the manifest lacks is replayed from the log.
        let again = machine(dir.path());
        flushed(&again);
        assert_eq!(removed(&again), [2]);
        change(&again, 3, &[1, 3]);
        assert_eq!(removed(&again), [2, 4]);
        again.store_manifest().unwrap();

        let (applied, snapshot) = again.snapshot().unwrap();
        let member = machine(other.path());
        member.adopt(applied, Manifest::decode(&snapshot).unwrap()).unwrap();
        assert_eq!(removed(&member), [2, 4]);
        change(&member, 4, &[3]);
        drop(member);
        assert_eq!(removed(&machine(other.path())), [2, 4]);
    }
}
