//! Fetches and installs the databases of a Raft snapshot. The snapshot is the manifest, which only names them. Their
//! pages are streamed from the leader ([`crate::transfer`]), in the state that they have by then.
//!
//! 1. Databases that the snapshot doesn't name are dropped. Those that it names and this node lacks are marked as
//!    *arriving*, which `/status` and `/readyz` report (`db/registry/arriving.rs`).
//! 2. Each database in turn fetches its state, and installs it as a repair does (`db/repair/install.rs`). The files of an
//!    arriving database are created first. So a node that fetches thousands of databases keeps no more of them open
//!    than usual.
//! 3. Once a database has its state, apps may open it and entries are dispatched to it. Before that, apps would find it
//!    empty.
//! 4. Once all databases have their state, the manifest is installed, with the heads.
//!
//! If the snapshot is abandoned, some databases are ahead of this node's log. That is safe: their state was committed,
//! and stays in a synced staging file until it is checkpointed into the database file.
//!
//! One database doesn't delay the others, or this node's vote. If it can't get its state, because of a
//! stalled app or of corruption, it is left behind: fenced, and repaired later (`db/database/lag.rs`).

use super::Machine;
use crate::db::database::Database;
use crate::db::repair::install::InstallError;
use crate::db::storage::behind;
use crate::db::storage::creation::RestoredFile;
use crate::db::storage::database_path;
use crate::node::manifest::Manifest;
use crate::runtime::blocking;
use crate::runtime::clock;
use crate::runtime::consensus::Consensus;
use crate::transfer::{self, TransferError};
use bytes::Bytes;
use quire_node_core::command::{DbDescriptor, DbId};
use quire_node_core::head::Head;
use quire_node_core::head_table::HeadTable;
use quire_node_core::settings::ClusterSettings;
use quire_node_util::lock::lock;
use quire_raft::{AppliedState, LogPosition, NodeId};
use quire_vfs::fault;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Delay between attempts to store a snapshot's manifest on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A database that can't fetch its state for this long is left behind, so that the snapshot can be installed.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the node checks for an app that prevents an installation.
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The results of fetching databases' states.
#[derive(Debug, Default)]
pub(super) struct Fetches {
    /// Databases that have their state for a snapshot that isn't installed yet, and the entry up to which
    /// they are complete.
    pub(super) done: BTreeMap<DbId, u64>,
    /// Databases whose fetches are failing, each with the time of the first failure.
    failing: BTreeMap<DbId, Instant>,
}

impl Fetches {
    fn has(&self, id: DbId, at: u64) -> bool {
        self.done.get(&id).is_some_and(|as_of| *as_of >= at)
    }
}

/// Why a database didn't get its state for a snapshot.
#[derive(Debug)]
enum FetchError {
    /// The other node is gone, or this node is stopping.
    Lost(String),
    /// The other node can't send the state, or this node can't install it.
    Failed(String),
}

impl From<TransferError> for FetchError {
    fn from(error: TransferError) -> FetchError {
        let why = error.to_string();
        match error {
            TransferError::Network(_) | TransferError::Stopping => FetchError::Lost(why),
            _ => FetchError::Failed(why),
        }
    }
}

impl Machine {
    /// Fetches the state of each of a snapshot's databases from the node `from`, unless it was fetched already.
    pub(super) async fn fetch_all(self: &Arc<Self>, from: NodeId, snapshot: &Bytes) -> io::Result<()> {
        let consensus = self.consensus.get().and_then(Weak::upgrade);
        let consensus = consensus.ok_or_else(|| io::Error::other("the node is starting or stopping"))?;
        let manifest = Manifest::decode(snapshot).map_err(io::Error::other)?;
        let position =
            manifest.position.ok_or_else(|| io::Error::other("the snapshot has no log position"))?;
        // If the snapshot doesn't list a database, it was dropped by an entry that this node will never receive.
        let named = manifest.ids();
        self.drop_unnamed(position.index, &named);
        let (machine, databases) = (self.clone(), manifest.databases.clone());
        let expected = self.context.on_thread(move || machine.mark_arriving(&databases, position.index));
        expected.await.map_err(io::Error::other)??;
        for database in &manifest.databases {
            let (id, at) = (database.id, position.index);
            // Check again: this node keeps applying its log, and may have dropped the database during earlier fetches.
            self.ensure_not_dropped(database, at)?;
            // Skip a database that an earlier attempt has already brought up to the snapshot's index.
            if !self.registry.contains(id) || !lock(&self.fetches).has(id, at) {
                let fetched = self.fetch_one(&consensus, from, at, database).await;
                self.handle_fetch_result(id, &database.name, at, fetched).await?;
            }
        }
        Ok(())
    }

    /// Marks the snapshot's databases that this node lacks as arriving. `at` is the snapshot's index. Blocks.
    fn mark_arriving(&self, named: &[DbDescriptor], at: u64) -> io::Result<()> {
        self.registry.register_arrivals(named);
        // The log is applied concurrently, so mark first and check for dropped databases second. If a database is
        // dropped after this check, the drop clears its mark.
        if let Err(error) = named.iter().try_for_each(|database| self.ensure_not_dropped(database, at)) {
            self.registry.register_arrivals(&[]);
            return Err(error);
        }
        // Wait until dropped databases are removed, as an arriving database may reuse one's name.
        self.registry.wait_dropped();
        Ok(())
    }

    /// Fails if this node has already applied the log up to the snapshot's index `at`, and the database `named` has been
    /// dropped since.
    fn ensure_not_dropped(&self, named: &DbDescriptor, at: u64) -> io::Result<()> {
        // While the lock is held, no batch of entries is half applied.
        let state = lock(&self.state);
        let is_passed = state.dispatched.is_some_and(|dispatched| dispatched.index >= at);
        if is_passed && !self.registry.contains(named.id) {
            return Err(io::Error::other(format!(
                "this node has later entries, which dropped {}",
                named.name
            )));
        }
        Ok(())
    }

    /// Handles the result of fetching a database's state as of `at`. A failure is returned for a retry until
    /// [`FETCH_TIMEOUT`] has passed; then the database is left behind.
    async fn handle_fetch_result(
        &self,
        id: DbId,
        name: &str,
        at: u64,
        fetched: Result<u64, FetchError>,
    ) -> io::Result<()> {
        let as_of = match fetched {
            Ok(as_of) => as_of,
            // The fetch is retried with the next leader's snapshot.
            Err(FetchError::Lost(why)) => return Err(io::Error::other(format!("{name}: {why}"))),
            Err(FetchError::Failed(why)) => {
                let since = *lock(&self.fetches).failing.entry(id).or_insert_with(clock::now);
                if clock::since(since) < FETCH_TIMEOUT {
                    return Err(io::Error::other(format!("{name}: {why}")));
                }
                self.leave_behind(id, name, at, &why).await?;
                at
            }
        };
        // From now on, apps and requests may open the database.
        self.registry.admit(id);
        // A database that was fenced earlier requests its repair again.
        if let Some(database) = self.registry.get(id).filter(|database| database.fenced().is_some()) {
            database.storage.request_repair();
        }
        let mut fetches = lock(&self.fetches);
        fetches.failing.remove(&id);
        fetches.done.insert(id, as_of);
        Ok(())
    }

    /// Fetches a database's state as of `at_least` or later, and installs it. Returns the log index up to which the
    /// installed database is complete.
    async fn fetch_one(
        self: &Arc<Self>,
        consensus: &Arc<dyn Consensus>,
        from: NodeId,
        at_least: u64,
        described: &DbDescriptor,
    ) -> Result<u64, FetchError> {
        let existing =
            self.registry.open(described.id).await.map_err(|error| FetchError::Failed(error.to_string()))?;
        let database = match existing {
            Some(database) => database,
            None => {
                let (registry, described) = (self.registry.clone(), described.clone());
                let prepared = self.context.on_thread(move || registry.prepare(&described)).await;
                let prepared = prepared.map_err(|_| FetchError::Lost("the node is shutting down".into()))?;
                prepared.map_err(|error| FetchError::Failed(error.to_string()))?
            }
        };
        let (machine, consensus, task_database) = (self.clone(), consensus.clone(), database.clone());
        // Spawn a task: this function doesn't wait for a stalled app, but the installation must run to completion.
        let mut fetching = self
            .context
            .spawn(async move { machine.install_one(&*consensus, &task_database, from, at_least).await });
        loop {
            tokio::select! {
                fetched = &mut fetching => {
                    return fetched.unwrap_or_else(|_| Err(FetchError::Lost("the node is shutting down".into())));
                }
                () = tokio::time::sleep(BLOCKED_POLL_INTERVAL) => {}
            }
            if database.has_stalled_app() {
                let why = "an app on this node has stopped in the middle of a transaction; the database is fetched from another \
                           node once the app resumes or exits";
                let left = database.leave_behind(at_least, why.into()).await;
                return left.map(|()| at_least).map_err(|error| FetchError::Failed(error.to_string()));
            }
        }
    }

    /// Fetches a state and installs it. If entries were applied meanwhile, fetches the difference to a newer state.
    /// Returns the log index up to which the installed database is complete.
    async fn install_one(
        &self,
        consensus: &dyn Consensus,
        database: &Arc<Database>,
        from: NodeId,
        at_least: u64,
    ) -> Result<u64, FetchError> {
        const MAX_ATTEMPTS: usize = 20;
        for _ in 0..MAX_ATTEMPTS {
            let at_least = at_least.max(database.processed_index());
            match transfer::get(consensus, database, from, at_least, transfer::Purpose::Snapshot).await {
                Ok(as_of) => {
                    // Checkpoint now, so that the database can be closed, and needs no second installation.
                    let checkpointed = database.clone();
                    if !matches!(
                        database.context.on_thread(move || checkpointed.checkpoint()).await,
                        Ok(Ok(true))
                    ) {
                        let _ = self.context.checkpoints.send(database.id);
                    }
                    return Ok(as_of);
                }
                Err(TransferError::Install(error)) if !matches!(error, InstallError::Db(_)) => {
                    info!(database = database.name, "not installed: {error}");
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(FetchError::Failed("the replica changed before each attempt to install the state".into()))
    }

    /// Continues without a database's state up to `last`: the database stays fenced, even across restarts, until a
    /// repair has fetched the state.
    async fn leave_behind(&self, id: DbId, name: &str, last: u64, why: &str) -> io::Result<()> {
        warn!(database = name, "database not received with this snapshot; continuing with the others: {why}");
        if let Some(database) = self.registry.prepared(id).or_else(|| self.registry.get(id)) {
            let why = format!("it was not received with a snapshot ({why}); a repair gets it later");
            return database.leave_behind(last, why).await.map_err(io::Error::other);
        }
        // The database can't be opened now. Leave a marker that fences it when it is opened.
        let path = database_path(self.registry.directory(), name);
        let recorded = self.context.on_thread(move || behind::record(&path)).await;
        recorded.map_err(io::Error::other)?
    }

    /// Drops the databases that a snapshot as of this entry doesn't name.
    fn drop_unnamed(&self, at: u64, named: &BTreeSet<DbId>) {
        let gone = |id: &DbId| id.0 <= at && !named.contains(id);
        self.registry.ids().into_iter().filter(gone).for_each(|id| self.drop_early(id));
    }

    /// Opens databases whose files were restored as of `position`, instead of fetching them. Returns the snapshot that
    /// names them. Blocks.
    pub fn open_restored(
        &self,
        position: LogPosition,
        databases: &[(DbDescriptor, RestoredFile)],
        settings: ClusterSettings,
    ) -> Bytes {
        let LogPosition { term, index, .. } = position;
        let mut table = HeadTable { term, decided: index, since: index, ..HeadTable::default() };
        for (database, file) in databases {
            self.registry.start(database);
            lock(&self.fetches).done.insert(database.id, index);
            table.heads.insert(database.id, Head::created(index, file.checksum));
        }
        let manifest = Manifest {
            position: Some(position),
            databases: databases.iter().map(|(database, _)| database.clone()).collect(),
            heads: Some(table),
            settings: ClusterSettings { index, ..settings },
            ..Manifest::default()
        };
        manifest.encode().into()
    }

    /// Installs the fetched state.
    pub(super) async fn install_all(
        self: &Arc<Self>,
        state: AppliedState,
        snapshot: &Bytes,
    ) -> io::Result<()> {
        let at = state.position.map_or(0, |position| position.index);
        let manifest = Manifest::decode(snapshot).map_err(io::Error::other)?;
        let lacks = |id: &&DbId| !lock(&self.fetches).has(**id, at) || !self.registry.contains(**id);
        if let Some(id) = manifest.ids().iter().find(lacks) {
            let why = format!("the snapshot's databases were not all received: {id} is missing");
            return Err(io::Error::other(why));
        }
        loop {
            let (machine, state, manifest) = (self.clone(), state.clone(), manifest.clone());
            let adopted = self.context.on_thread(move || machine.adopt(state, manifest)).await;
            match adopted.map_err(io::Error::other)? {
                // Any error stops Raft, but a node waits for free space.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    warn!("can't install a snapshot until the disk has free space: {error}");
                    tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Advances the manifest to a snapshot, once all databases have at least its state.
    pub(super) fn adopt(&self, applied: AppliedState, snapshot: Manifest) -> io::Result<()> {
        // The log may have created databases meanwhile, and this node skips the entries that drop them.
        let at = applied.position.map_or(0, |position| position.index);
        self.drop_unnamed(at, &snapshot.ids());
        // The manifest must not name a dropped database.
        self.registry.wait_dropped();
        let _guard = blocking::lock(&self.storing);
        let databases = self.registry.manifest_entries();
        let removed = snapshot.removed.union(&lock(&self.state).removed).copied().collect();
        let manifest = Manifest {
            position: applied.position,
            membership: applied.membership.map(|bytes| bytes.to_vec()).unwrap_or_default(),
            databases: databases.into_iter().map(|db| db.database).collect(),
            dropped: snapshot.dropped,
            removed,
            ahead: true,
            heads: Some(snapshot.heads.unwrap_or_else(|| self.seeds(applied.position))),
            settings: std::cmp::max_by_key(snapshot.settings, self.settings.borrow().clone(), |settings| {
                settings.index
            }),
        };
        manifest.store(&self.manifest_path)?;
        self.registry.prune_tombstones(&manifest.ids());
        fault::point("install.stored");
        let mut state = lock(&self.state);
        state.dispatched = manifest.position;
        state.memberships.clear();
        state.dropped.clone_from(&manifest.dropped);
        state.removed.clone_from(&manifest.removed);
        self.settings.send_replace(manifest.settings.clone());
        state.manifest = manifest;
        self.restore_heads(&state);
        self.dispatched.send_replace(state.dispatched.map(|p| p.index));
        state.dispatched.iter().for_each(|at| self.begin_term(at.term));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{apply, create, drop_of, machine};
    use super::*;
    use quire_raft::LogPosition;
    use quire_vfs::format::PageSize;

    /// If the node expected a database that the log drops while a snapshot is fetched, it would never become ready.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_database_that_the_log_has_dropped_does_not_arrive() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        let named = [DbDescriptor { id: DbId(1), name: "x".into(), page_size: PageSize::DEFAULT }];
        apply(&machine, &[(1, create())]);
        machine.mark_arriving(&named, 1).unwrap();
        apply(&machine, &[(2, drop_of(1))]);
        machine.registry.wait_dropped();
        assert!(machine.registry.prepare(&named[0]).is_err(), "dropped after the snapshot came");
        assert!(machine.mark_arriving(&named, 1).is_err(), "dropped before");
        assert!(machine.registry.arriving().is_empty());
    }

    /// A new database whose files can't be opened is left behind. It must still be admitted: until a snapshot is
    /// installed, the node can't vote.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_database_that_cannot_be_opened_does_not_keep_a_snapshot_from_being_installed() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Arc::new(machine(dir.path()));
        let (id, obstacle) = (DbId(3), dir.path().join("db/x.db-gate"));
        std::fs::create_dir(&obstacle).unwrap();
        let position = Some(LogPosition { term: 1, leader: 1, index: 5 });
        let database = DbDescriptor { id, name: "x".into(), page_size: PageSize::DEFAULT };
        let manifest = Manifest { position, databases: vec![database.clone()], ..Manifest::default() };
        machine.registry.register_arrivals(&manifest.databases);
        let why = machine.registry.prepare(&database).unwrap_err().to_string();
        assert!(
            machine.handle_fetch_result(id, "x", 5, Err(FetchError::Failed(why.clone()))).await.is_err(),
            "at first"
        );
        lock(&machine.fetches).failing.insert(id, clock::now() - FETCH_TIMEOUT);
        machine.handle_fetch_result(id, "x", 5, Err(FetchError::Failed(why))).await.unwrap();
        machine.install_all(manifest.applied(), &manifest.encode().into()).await.unwrap();
        assert_eq!(machine.durable_position(), position);
        assert!(machine.registry.open(id).await.is_err());
        // Without the obstacle, the database opens fenced, and a repair gets its state.
        std::fs::remove_dir(&obstacle).unwrap();
        let database = machine.registry.open(id).await.unwrap().unwrap();
        assert!(database.fenced().is_some());
    }

    /// An error from the installation would stop Raft until the node is restarted.
    #[tokio::test(start_paused = true)]
    async fn the_installation_of_a_snapshot_waits_for_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Arc::new(machine(dir.path()));
        let unwritable = machine.manifest_path.with_extension("new");
        std::os::unix::fs::symlink("/dev/full", &unwritable).unwrap();
        let position = Some(LogPosition { term: 1, leader: 1, index: 5 });
        let manifest = Manifest { position, ..Manifest::default() };
        let snapshot = manifest.encode().into();
        let mut install = std::pin::pin!(machine.install_all(manifest.applied(), &snapshot));
        assert!(tokio::time::timeout(DISK_FULL_RETRY_DELAY / 2, &mut install).await.is_err());
        assert_eq!(machine.durable_position(), None);
        std::fs::remove_file(&unwritable).unwrap();
        install.await.unwrap();
        assert_eq!(machine.durable_position(), position);
    }
}
