//! Opens a database: takes its locks, recovers its WAL after a crash, and checks its file.

use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::ApplyState;
use crate::db::apply::applied::Applied;
use crate::db::context::Context;
use crate::db::repair::Health;
use crate::db::repair::external::ExternalWrites;
use crate::db::repair::fence::Fence;
use crate::db::repair::install::{install_into_file, is_in_file};
use crate::db::repair::offline::inspection::{FileCondition, Inspection};
use crate::db::storage::Storage;
use crate::db::storage::behind::behind_path;
use crate::db::storage::creation::remove_guard;
use crate::db::storage::growth::WalGrowth;
use crate::db::storage::incoming::Incoming;
use crate::db::storage::side_file::{Contents, RING_LEN, Record, SideFile};
use crate::db::storage::wal::Wal;
use crate::runtime::boot::Boot;
use crate::runtime::holds;
use quire_node_core::command::DbDescriptor;
use quire_node_core::recovery::{self, WalPlan};
use quire_node_writers::{ClusterView, WritePath};
use quire_vfs::format::transaction::TxnId;
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::gate::lock::GateLock;
use quire_vfs::holder::{Holder, IndexLock};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::{info, warn};

impl Database {
    /// Opens a database whose files exist: takes its locks, and recovers its WAL as [`recovery`] decides.
    pub(crate) fn open(
        context: Arc<Context>,
        path: &Path,
        database: &DbDescriptor,
    ) -> Result<Arc<Database>, DbError> {
        let &DbDescriptor { id, ref name, page_size } = database;
        let gate_lock = GateLock::open(path, true).map_err(DbError::io(path, "opening the gate file"))?;
        // SAFETY: the functions are those of the SQLite that is linked into this program.
        let holder = unsafe { Holder::open(&crate::db::sql::api(), path)? };
        take_node_locks(&holder)?;
        let (mut side, contents) = SideFile::open(path, id, page_size)?;
        // A command may have guarded the path while the node was creating the database.
        remove_guard(path).map_err(DbError::io(path, "removing its guard"))?;
        let Contents { mut durable, records, scrub, mut hashes } = contents;
        // An unreadable incoming state may already have been acknowledged, so the database is fenced until it has been
        // fetched again.
        let (incoming, mut fenced) = match Incoming::find(path, id, page_size) {
            Ok(incoming) => (incoming, None),
            Err(error) => (None, Some(error.to_string())),
        };
        let is_behind =
            behind_path(path).try_exists().map_err(DbError::io(path, "looking for its marker"))?;
        let attached = holder.others_attached()?;
        #[cfg(test)]
        let attached = attached || context.sim.is_attached(path);
        let header = wal_index::recover_header(holder.region(0)?);
        let boot = context.boot.get();
        // After a power cut, a stock SQLite reader may have recovered an index from the remains of the WAL.
        let is_recovered = boot.is_some_and(Boot::is_other);
        let publications: Vec<_> = records.iter().map(|r| r.publication).collect();
        let plan =
            recovery::plan(attached && !is_recovered, header.as_ref(), durable.position.index, &publications);
        // If another node's state is waiting, or apps have the files open, the log alone doesn't define the
        // right state.
        let is_defined_by_log =
            plan == WalPlan::Rebuild && !attached && incoming.is_none() && !is_behind && fenced.is_none();
        let index = header.filter(|_| attached);
        let is_wal_in_use = plan == WalPlan::Rebuild && index.is_some_and(|index| index.max_frame.0 > 0);
        if is_wal_in_use {
            // Fails during a read, as dropping the WAL would corrupt that read. The registry retries the open.
            holder.lock(IndexLock::Readers)?;
        }
        let files =
            Inspection { holder: &holder, boot, side: &mut side, durable: &mut durable, hashes: &hashes };
        let (mut offline_change, mut unproven) = (None, None);
        match if is_defined_by_log {
            files.inspect(&records)?
        } else {
            files.verify(&records, index.as_ref(), plan)?
        } {
            FileCondition::Unchanged => {}
            FileCondition::Changed(change) => offline_change = Some(change),
            FileCondition::Corrupt(why) => fenced = fenced.or(Some(why)),
            FileCondition::Unproven(history) => unproven = Some(history),
        }
        if plan == WalPlan::Rebuild {
            if holds!(Void) {
                side.void(&records)?;
            }
            // A process with the old WAL open would continue to read it, so no other process may have the
            // database open.
            if holder.exclude_readers()? {
                if !holder.others_attached()? {
                    Wal::discard(path)?;
                }
                holder.admit_readers();
            }
        }
        let mut wal = Wal::open(path, page_size)?;
        // A sealed state that was never installed may be stale, as the file may be newer than its base.
        let mut incoming = incoming.filter(|incoming| {
            let (base, index) = (incoming.target.base, incoming.target.position.index);
            let may_have_newer_pages = durable.target > base && durable.target < index;
            durable.position.index == index || (durable.position.index <= base && !may_have_newer_pages)
        });
        let published = match plan {
            WalPlan::Rebuild => {
                // After an interrupted checkpoint, the file may have pages of later entries, so even a stock SQLite
                // reader must wait until those entries are replayed.
                let is_file_ahead = durable.target > durable.position.index || offline_change.is_some();
                if (is_file_ahead || unproven.is_some() || incoming.is_some()) && !holder.exclude_readers()? {
                    warn!(
                        database = name,
                        "a reader without the quire VFS has the database open during recovery"
                    );
                }
                holder.lock(IndexLock::Recover)?;
                if let Some(incoming) = incoming.take() {
                    durable = install_into_file(&holder, &mut side, &mut wal, &durable, &incoming)?;
                    hashes = incoming.hashes;
                    if durable.stamp.is_corrupt() {
                        fenced = fenced.or(Some("its file was changed while the node was down".into()));
                    }
                    if durable.target == durable.position.index && unproven.is_none() {
                        holder.admit_readers();
                    }
                }
                wal.reset(&holder, durable.pages)?;
                if offline_change.is_some() {
                    // The log's pages are older than those in the changed file.
                    wal.hide();
                }
                holder.unlock(IndexLock::Recover);
                if is_wal_in_use {
                    holder.unlock(IndexLock::Readers);
                }
                durable.position.index
            }
            WalPlan::Resume { published } => published,
        };
        if is_behind {
            let why = "it missed commits while an app was stopped; its state comes from another node";
            fenced = fenced.or(Some(why.into()));
        }
        info!(
            database = name,
            durable = durable.position.index,
            target = durable.target,
            published,
            ?plan,
            "opened"
        );
        // Recorded publications are committed, and readers may have seen them, so no older state is served. If the WAL
        // is kept, readers needn't wait for a newest record that is still unpublished: its app resolves it.
        let newest = publications.iter().map(|p| p.index).max().unwrap_or(0);
        let void = publications.iter().filter(|p| p.is_void()).map(|p| p.index).max().unwrap_or(0);
        let served_index = if plan == WalPlan::Rebuild { newest } else { published.max(void) };
        // If apps were attached, the WAL and its index may already contain the incoming state.
        let has_state = incoming.as_ref().is_some_and(|incoming| {
            let index = incoming.target.position.index;
            let current_records: Vec<_> = records.iter().filter(|r| !r.publication.is_void()).collect();
            let is_install = |r: &&Record| r.publication.index == index && r.txn == TxnId::default();
            let is_recorded = current_records.iter().any(is_install);
            let publications: Vec<_> = current_records.iter().map(|r| r.publication).collect();
            recovery::has_state(published, index, is_recorded, &publications, RING_LEN as usize)
        });
        // A state from another node belongs to no transaction, and may be ahead of this node's log.
        let published_here = records.iter().filter(|r| r.txn != TxnId::default());
        let mut transactions: Vec<_> = published_here.map(|r| (r.publication.index, r.txn)).collect();
        transactions.retain(|(index, _)| *index > durable.position.index);
        transactions.dedup();
        let recent = match plan {
            WalPlan::Rebuild => VecDeque::new(),
            WalPlan::Resume { published } => {
                records.into_iter().filter(|r| r.publication.index <= published).collect()
            }
        };
        let mut applied =
            Applied::new(durable, hashes, published, served_index.max(durable.target).max(published));
        if let Some(incoming) = incoming {
            if has_state {
                applied.install(&incoming);
            } else if durable.position.index == incoming.target.position.index {
                // A Raft snapshot may bring a state that the replica has also reached through the log.
                if incoming.hashes.checksum() == applied.hashes().checksum() && is_in_file(&holder, &incoming)
                {
                    incoming.remove()?;
                } else {
                    fenced = Some("a repair was interrupted".to_owned());
                }
            }
        }
        applied.set_inspection_findings(offline_change, unproven);
        if let Some(why) = &fenced {
            context.repair_stats.record_fence(id, why);
        }
        let (index, settings) = (applied.last(), context.settings);
        let state = State {
            write: WritePath::new(
                database.clone(),
                context.node_id,
                context.first_token(),
                context.lease_timeouts(),
            ),
            apply: ApplyState::new(recent, is_behind),
            applied,
            health: Health::new(fenced.map(Fence::from), scrub, transactions),
            growth: WalGrowth::new(page_size, settings.checkpoint_bytes, settings.checkpoint_idle),
            gate_held: None,
        };
        Ok(Arc::new(Database {
            id,
            name: name.to_owned(),
            page_size,
            storage: Storage::new(database, (holder, gate_lock), (wal, side), context.repairs.clone()),
            context,
            state: Mutex::new(state),
            file_backlog: Default::default(),
            app_returned: Condvar::new(),
            progress: watch::Sender::new(index),
            external: ExternalWrites::default(),
            lease_requests: tokio::sync::Semaphore::new(super::MAX_LEASE_REQUESTS),
            transfers: Arc::default(),
            is_snapshot_waiting: false.into(),
        }))
    }
}

/// Takes the locks that only the node may have. A stock writer may have begun a transaction before the node
/// started; it gets some time to end it.
fn take_node_locks(holder: &Holder) -> Result<(), DbError> {
    const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
    let deadline = Instant::now() + LOCK_TIMEOUT;
    for lock in [IndexLock::Write, IndexLock::Checkpoint] {
        while !holder.try_lock(lock)? {
            if Instant::now() >= deadline {
                holder.lock(lock)?;
                break;
            }
            warn!(database = %holder.path().display(), ?lock, "waiting for a lock that another process holds");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(())
}
